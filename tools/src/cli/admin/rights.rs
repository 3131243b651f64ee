//! `admin rights`: grants rights to certificates, and revokes certificates.

use std::path::Path;

use forebay_dynamodb::auth::Rights;
use forebay_net::admin::{AdminAnswer, AdminCommand};
use forebay_net::rights::{Limit, OPERATORS_CLIENT, RightsCommand, check_name};
use forebay_net::tls::{self, Role};
use forebay_server::admin_client::{Cluster, describe, resolve, unexpected};
use forebay_server::console;
use forebay_server::exit::{Exit, Failure};

use super::enforcement;
use super::keys::{PROPAGATION, pattern};
use crate::cli::connection::Connection;

const EXAMPLES: &str = "Examples:
  forebay admin rights grant client.shop --read 'shop-*' --write 'shop-*'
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
    /// Give a client certificate these rights instead of its present ones, also on its open connections
    #[command(after_help = EXAMPLES, alias = "restrict")]
    #[command(group = clap::ArgGroup::new("rights").required(true).multiple(true))]
    Grant {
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
    /// Grant a client certificate all rights for all tables
    Unrestrict {
        /// The certificate's name or file
        #[arg(value_parser = name)]
        certificate: String,
    },
    /// Revoke a client's, operator's or region's certificate permanently; fails unless every node confirms that within
    /// ten seconds
    Revoke {
        /// The certificate's name or file
        #[arg(value_parser = name)]
        certificate: String,
        /// Confirm it
        #[arg(long)]
        yes: bool,
    },
    /// List the certificates' rights, and the certificates that are in use with all rights and no grant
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
        Command::Grant { certificate, read, write, admin } => {
            let rights = Rights { read: read.clone(), write: write.clone(), admin: admin.clone() };
            (certificate, Some(Limit::Restricted(rights)))
        }
        // Without an entry in the policy, a certificate that needs a grant would have no rights.
        Command::Unrestrict { certificate }
            if certificate.starts_with(Role::Client.prefix())
                && certificate != OPERATORS_CLIENT =>
        {
            let [read, write, admin] = [(); 3].map(|()| vec!["*".to_owned()]);
            (certificate, Some(Limit::Restricted(Rights { read, write, admin })))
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
    // The cluster does not know which certificates exist, and a typing error would leave the real one as it is.
    if let Some(directory) = connection.certificates().filter(|it| !has_certificate(it, name)) {
        let directory = directory.display();
        console::note(&format!(
            "{directory} has no certificate named {name}; check the name with `forebay certs {directory} --list`"
        ));
    }
    let (result, is_revoked) = (line(name, limit.as_ref()), limit == Some(Limit::Revoked));
    cluster.ask(&AdminCommand::Rights(RightsCommand::Set { name: name.clone(), limit }))?;
    match is_revoked {
        true => enforcement::confirm(&cluster, name, None)?,
        false => std::thread::sleep(PROPAGATION),
    }
    console::print(&result);
    Ok(())
}

fn list(cluster: &Cluster, json: bool) -> Result<(), Failure> {
    let (leader, limits) = match cluster.ask(&AdminCommand::Rights(RightsCommand::List))? {
        (leader, AdminAnswer::Rights(policy)) => (leader, policy.certificates),
        (leader, _) => return Err(unexpected(leader)),
    };
    let mut in_use = enforcement::unrestricted(leader)?;
    in_use.retain(|name, _| !limits.contains_key(name));
    if json {
        let mut all = serde_json::json!(limits);
        for (name, idle_seconds) in in_use {
            all[name] = serde_json::json!({ "unrestricted": { "idle_seconds": idle_seconds } });
        }
        console::print(&format!("{all:#}\n"));
        return Ok(());
    }
    let mut text = String::from_iter(limits.iter().map(|(name, limit)| line(name, Some(limit))));
    for (name, idle_seconds) in in_use {
        let advice = match name.as_str() {
            OPERATORS_CLIENT => "it is for operators only",
            _ => "grant it only the rights that it needs",
        };
        text += &format!("{name}: unrestricted, last used {idle_seconds} s ago; {advice}\n");
    }
    console::print(&format!(
        "{text}any other client certificate: no rights if `forebay certs DIR --list` marks it, otherwise all\n"
    ));
    Ok(())
}
