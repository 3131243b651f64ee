//! `certs`: creates, renews and lists certificates. [`crate::common::certs`] describes the files.

use std::path::{Path, PathBuf};

use forebay_core::calendar;
use forebay_net::client::availability::unix_seconds;
use forebay_net::tls::{self, ClientTls, Role, TlsFiles};
use forebay_server::admin_client::survey::take_survey;
use forebay_server::admin_client::{self, describe_all, resolve};
use forebay_server::console;
use forebay_server::exit::{Exit, Failure};

use crate::cli::connection::named_nodes;
use crate::common::certs::{
    AUTHORITY_DAYS, DAY, DAYS, Holder, ca, check_renewable, client_name, failed, folders, holder,
    host, make_for, needs_grant, operator_name, region_name,
};

const EXAMPLES: &str = "Examples:
  forebay certs certificates a b c                create a CA, and certificates for three nodes
                                                  and for operators
  forebay certs certificates d                    add a node's certificate later
  forebay certs certificates d --host 10.0.0.4    the same, also valid for HTTPS at that address
  forebay certs certificates a --renew            renew a node's certificate; then send the node SIGHUP
  forebay certs certificates client --renew       renew the operators' client.pem (or `operator`)
  forebay certs certificates --client shop        add an application's certificate, without rights
  forebay certs certificates --region us          add a certificate with which the region `us` replicates
  forebay certs certificates --list               list the certificates and their expiry
  forebay certs certificates --new-authority      start replacing the CA; prints the next steps

Give each node authority.pem and its own two files, and name them in the [tls] section of its configuration.
Give each application authority.pem and its own two files, renamed to client.pem and client.key, and grant it
rights with `forebay admin rights grant`. The client.pem in this directory has all rights, and is for operators only.
They also need operator.pem and operator.key, for admin commands.
Keep authority.key, the CA's key, off the servers.";

/// Create and renew the CA and the TLS certificates of a cluster
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// The directory for the certificates; created if it does not exist
    directory: PathBuf,
    /// A name for each node, of a-z, 0-9, '-' and '.'; `client` and `operator` name the shared
    /// client and operator certificates
    #[arg(value_name = "NODE", value_parser = holder,
          required_unless_present_any = ["clients", "operators", "regions", "list", "new_authority", "end_old_authority", "update_folders", "check_replaces"])]
    nodes: Vec<Holder>,
    /// Create a client certificate with this name, which has no rights until you grant some; may be repeated
    #[arg(long = "client", value_name = "NAME", value_parser = client_name)]
    clients: Vec<Holder>,
    /// Create an operator certificate with this name; may be repeated
    #[arg(long = "operator", value_name = "NAME", value_parser = operator_name)]
    operators: Vec<Holder>,
    /// Create a certificate that allows this other region to replicate global tables, and nothing else; may be
    /// repeated
    #[arg(long = "region", value_name = "NAME", value_parser = region_name)]
    regions: Vec<Holder>,
    /// A host name or IP address at which DynamoDB clients reach the named nodes by HTTPS; may be repeated
    /// [default with --renew: those of the old certificate]
    #[arg(long = "host", value_name = "HOST", value_parser = host, requires = "nodes")]
    hosts: Vec<String>,
    /// The lifetime of each certificate; the CA is valid for ten years
    #[arg(long, value_name = "DAYS", default_value_t = DAYS,
          value_parser = clap::value_parser!(u64).range(1..=AUTHORITY_DAYS))]
    days: u64,
    /// Replace the named certificates, which must exist; the CA stays
    #[arg(long)]
    renew: bool,
    /// List the certificates and when they expire
    #[arg(long, conflicts_with_all = ["nodes", "clients", "operators", "regions", "renew"])]
    list: bool,
    /// Create a new CA, which signs from now on; authority.pem then holds both, so that both are
    /// trusted
    #[arg(long, conflicts_with_all = ["nodes", "clients", "operators", "regions", "renew", "list"])]
    new_authority: bool,
    /// Remove the old CA from authority.pem, once the new CA has signed all certificates
    #[arg(long, conflicts_with_all = ["nodes", "clients", "operators", "regions", "renew", "list", "new_authority"])]
    end_old_authority: bool,
    /// Any nodes of the cluster; --end-old-authority first checks that all use their renewed certificates [default:
    /// $FOREBAY_NODE]
    #[arg(long, value_name = "HOST:PORT,…", requires = "end_old_authority")]
    node: Option<String>,
    /// Skip that check, as for a cluster that is stopped
    #[arg(long, requires = "end_old_authority", conflicts_with = "node")]
    unchecked: bool,
    /// Only copy the current files to the other folders of `generate cluster`, as every change does
    #[arg(long, conflicts_with_all = ["nodes", "clients", "operators", "regions", "renew", "list", "new_authority", "end_old_authority"])]
    update_folders: bool,
    /// Change nothing, and fail if this other directory has newer certificates or a newer cluster key
    #[arg(long, value_name = "DIR", conflicts_with_all = ["nodes", "clients", "operators", "regions", "renew", "list", "new_authority", "end_old_authority", "update_folders"])]
    check_replaces: Option<PathBuf>,
}

/// `forebay certs`.
pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    if args.list {
        return list(&args.directory);
    }
    if let Some(installed) = &args.check_replaces {
        return folders::check_replaces(&args.directory, installed);
    }
    if !args.update_folders {
        change(args)?;
    }
    for folder in folders::update(&args.directory, args.update_folders)? {
        console::note(&format!("updated the certificates in {}", folder.display()));
    }
    Ok(())
}

fn change(args: &Args) -> Result<(), Failure> {
    if args.new_authority {
        ca::add(&args.directory)?;
        console::note(
            "authority.pem now holds both CAs: install it on every node and client, and send the \
             nodes SIGHUP. Then renew all certificates (--renew), install them, and finish with \
             --end-old-authority",
        );
        return Ok(());
    }
    if args.end_old_authority {
        ca::end_old(&args.directory, |new_ca| {
            if args.unchecked { Ok(()) } else { check_nodes(args, new_ca) }
        })?;
        console::note(
            "install the new authority.pem on every node and client, and send the nodes SIGHUP",
        );
        return Ok(());
    }
    let bare =
        Vec::from_iter(args.nodes.iter().map(|it| it.clone().with_role_from(&args.directory)));
    let mut named = [&bare[..], &args.clients, &args.operators, &args.regions].concat();
    for node in named.iter_mut().filter(|holder| holder.role == Some(Role::Node)) {
        node.hosts.clone_from(&args.hosts);
    }
    if args.renew {
        check_renewable(&args.directory, &named)?;
    }
    let made = make_for(&args.directory, &named, args.days, args.renew)?;
    if let Some(note) = new_ca_note(&args.directory, &made) {
        console::note(&note);
    }
    if made.is_empty() {
        console::note("all these certificates already exist; --renew replaces them");
    }
    if args.renew && named.iter().any(|it| it.role.is_none()) {
        console::note(
            "a region keeps its key, and fetches region.NAME.pem from your servers: install it beside their \
             authority.pem. If the key may have leaked, delete region.NAME.key, renew again, and hand over the files",
        );
    }
    for path in made {
        console::print(&format!("{}\n", path.display()));
        if let Some(name) = tls::full_name(&path)?.filter(|_| !args.renew && needs_grant(&path)) {
            let tables = name.trim_start_matches(Role::Client.prefix());
            console::note(&format!(
                "{name} has no rights until you grant some, as in: forebay admin rights grant {name} \
                 --read '{tables}-*' --write '{tables}-*'"
            ));
        }
    }
    Ok(())
}

/// Fails unless every node of the cluster presents a certificate of the CA in the file `new_ca`. The others would reject
/// a node that has missed its renewal.
fn check_nodes(args: &Args, new_ca: &Path) -> Result<(), Failure> {
    let refuse = |words: String| Failure::new(Exit::Usage, format!("nothing was changed: {words}"));
    let named = named_nodes(args.node.as_deref()).ok_or_else(|| {
        let advice = "name the cluster with --node HOST:PORT, so that its certificates in use are checked, or add --unchecked";
        refuse(advice.to_owned())
    })?;
    admin_client::use_operator_certificate(&args.directory)?;
    let nodes = take_survey(&named.map(resolve).collect::<Result<Vec<_>, _>>()?)?.nodes;
    let operator = TlsFiles::in_directory(&args.directory, "operator");
    admin_client::use_certificate(ClientTls::read(&TlsFiles {
        authority: new_ca.to_owned(),
        ..operator
    })?);
    let responses = describe_all(&Vec::from_iter(nodes.iter().map(|it| it.shards[0])));
    let lines = nodes.iter().zip(responses).filter_map(|(node, response)| {
        Some(format!("\n  {}: {}", node.label, response.err()?.message))
    });
    match String::from_iter(lines) {
        lines if lines.is_empty() => Ok(()),
        lines => Err(refuse(format!(
            "these nodes have not shown a certificate of the new CA. Install their renewed certificates and send them \
             SIGHUP, or add --unchecked if they are down:{lines}"
        ))),
    }
}

/// A note if the files that were `made` include a CA, because the operator may have named the wrong directory.
fn new_ca_note(directory: &Path, made: &[PathBuf]) -> Option<String> {
    made.contains(&directory.join("authority.pem")).then(|| {
        format!(
            "created a new CA in {}, which no existing cluster trusts. To issue certificates for an existing \
             cluster, name the directory that has its authority.key, such as cluster/certificates",
            directory.display()
        )
    })
}

/// A line for each certificate: whose it is, and when it ends.
fn list(directory: &Path) -> Result<(), Failure> {
    let entries = std::fs::read_dir(directory).map_err(|error| failed(directory, error))?;
    let mut paths: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
    paths.retain(|path| path.extension().is_some_and(|end| end == "pem"));
    paths.sort();
    let now = unix_seconds();
    let mut text = format!("{:<24} {:<32} {:<20} {}\n", "file", "for", "expires", "left");
    for path in paths {
        let (_, ends_at) = tls::describe(&path)?;
        let holder = match tls::full_name(&path)? {
            Some(name) => name,
            None if ca::is_one_of_two(&path) => "the new CA and the old CA".to_owned(),
            None => "the CA".to_owned(),
        };
        let ends = ends_at.map_or_else(|| "?".to_owned(), calendar::utc);
        let left = match ends_at {
            Some(at) if at <= now => "expired: --renew replaces it".to_owned(),
            Some(at) => format!("{} days", (at - now) / DAY.as_secs()),
            None => "?".to_owned(),
        };
        let file = path.file_name().unwrap_or_default().to_string_lossy();
        let mark = if needs_grant(&path) { "; has only granted rights" } else { "" };
        text.push_str(&format!("{file:<24} {holder:<32} {ends:<20} {left}{mark}\n"));
    }
    console::print(&text);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_call_that_creates_the_ca_reports_a_new_ca() {
        let folder = tempfile::tempdir().unwrap();
        let notes = ["eu", "us"].map(|region| {
            let made = make_for(folder.path(), &[region_name(region).unwrap()], DAYS, false);
            new_ca_note(folder.path(), &made.unwrap()).is_some()
        });
        assert_eq!(notes, [true, false]);
    }
}
