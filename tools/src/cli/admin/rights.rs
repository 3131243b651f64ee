//! `admin rights`: restricts and revokes certificates.

use std::path::Path;

use forebay_dynamodb::auth::Rights;
use forebay_net::admin::{AdminAnswer, AdminCommand};
use forebay_net::rights::{Limit, RightsCommand, check_name};
use forebay_net::tls;
use forebay_server::admin_client::{Cluster, describe, resolve, unexpected};
use forebay_server::console;
use forebay_server::exit::{Exit, Failure};

use super::keys::{PROPAGATION, pattern};
use crate::cli::connection::Connection;

const EXAMPLES: &str = "Examples:
  forebay admin rights restrict client.shop --read 'shop-*' --write 'shop-*'
  forebay admin rights revoke certificates/shop.pem --yes
  forebay admin rights list

Name a certificate as `forebay certs DIR --list` does, or by its .pem file. A command applies to all certificates of
that name, also to future ones. In a pattern, * stands for any characters; quote it. No right includes another.";

/// Give client certificates rights by table, and revoke certificates
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Replace a client certificate's rights, also on its open connections
    #[command(after_help = EXAMPLES)]
    #[command(group = clap::ArgGroup::new("rights").required(true).multiple(true))]
    Restrict {
        /// The certificate's name or file
        #[arg(value_parser = name)]
        certificate: String,
        /// Tables whose items, indexes and streams it may read; may be repeated
        #[arg(long, value_name = "PATTERN", group = "rights", value_delimiter = ',', value_parser = pattern)]
        read: Vec<String>,
        /// Tables whose items it may put, update and delete; may be repeated
        #[arg(long, value_name = "PATTERN", group = "rights", value_delimiter = ',', value_parser = pattern)]
        write: Vec<String>,
        /// Tables that it may create, change and delete; may be repeated
        #[arg(long, value_name = "PATTERN", group = "rights", value_delimiter = ',', value_parser = pattern)]
        admin: Vec<String>,
    },
    /// Give a restricted certificate all rights for all tables again
    Unrestrict {
        /// The certificate's name or file
        #[arg(value_parser = name)]
        certificate: String,
    },
    /// Revoke a client's, operator's or region's certificate permanently, and close its connections
    Revoke {
        /// The certificate's name or file
        #[arg(value_parser = name)]
        certificate: String,
        /// Confirm it
        #[arg(long)]
        yes: bool,
    },
    /// List the restricted and the revoked certificates
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
}

fn name(text: &str) -> Result<String, String> {
    let name = match text.ends_with(".pem") {
        true => tls::full_name(Path::new(text)).map_err(|it| it.to_string())?.unwrap_or_default(),
        false => text.to_owned(),
    };
    check_name(&name)?;
    Ok(name)
}

fn line(name: &str, limit: Option<&Limit>) -> String {
    match limit {
        Some(limit) => format!("{name}: {limit}\n"),
        None => format!("{name}: unrestricted\n"),
    }
}

fn has_certificate(directory: &Path, name: &str) -> bool {
    let paths = std::fs::read_dir(directory).into_iter().flatten().flatten().map(|it| it.path());
    paths
        .filter(|path| path.extension().is_some_and(|it| it == "pem"))
        .any(|path| tls::full_name(&path).is_ok_and(|it| it.as_deref() == Some(name)))
}

pub(super) fn run(args: &Args, connection: &Connection) -> Result<(), Failure> {
    let node = resolve(connection.any_node())?;
    let cluster = Cluster::of(node)?;
    if describe(node)?.certified.is_none() {
        console::note(&format!("{node} does not use TLS, so its clients have all rights"));
    }
    let (name, limit) = match &args.command {
        Command::List { json } => return list(&cluster, *json),
        Command::Restrict { certificate, read, write, admin } => {
            let rights = Rights { read: read.clone(), write: write.clone(), admin: admin.clone() };
            (certificate, Some(Limit::Restricted(rights)))
        }
        Command::Unrestrict { certificate } => (certificate, None),
        Command::Revoke { certificate, yes: true } => (certificate, Some(Limit::Revoked)),
        Command::Revoke { certificate, .. } => {
            let message = format!(
                "this permanently revokes every certificate named {certificate}; confirm with --yes"
            );
            return Err(Failure::new(Exit::NotAgreed, message));
        }
    };
    // The cluster does not know which certificates exist, and a typing error would leave one with all rights.
    if let Some(directory) = connection.certificates().filter(|it| !has_certificate(it, name)) {
        let directory = directory.display();
        console::note(&format!(
            "{directory} has no certificate named {name}; check the name with `forebay certs {directory} --list`"
        ));
    }
    let result = line(name, limit.as_ref());
    cluster.ask(&AdminCommand::Rights(RightsCommand::Set { name: name.clone(), limit }))?;
    std::thread::sleep(PROPAGATION);
    console::print(&result);
    Ok(())
}

fn list(cluster: &Cluster, json: bool) -> Result<(), Failure> {
    let limits = match cluster.ask(&AdminCommand::Rights(RightsCommand::List))? {
        (_, AdminAnswer::Rights(policy)) => policy.certificates,
        (leader, _) => return Err(unexpected(leader)),
    };
    console::print(&match json {
        true => serde_json::to_string_pretty(&limits).expect("plain data serializes") + "\n",
        false => {
            let lines = limits.iter().map(|(name, limit)| line(name, Some(limit)));
            lines.chain([line("any other certificate", None)]).collect()
        }
    });
    Ok(())
}
