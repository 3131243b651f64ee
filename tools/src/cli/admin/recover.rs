//! `admin recover`: prints or carries out the plan of a [`Recovery`].

use std::cell::Cell;
use std::collections::BTreeSet;
use std::fmt::Write;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, Instant};

use forebay_archive::{Guard, LocalBoxFuture};
use forebay_core::archive::ArchiveSettings;
use forebay_core::calendar::utc;
use forebay_core::key::KeyRef;
use forebay_net::admin::NodeDescription;
use forebay_net::recover::Source;
use forebay_net::replication::Topology;
use forebay_recovery::{Error, Event, Host, Recovery, Report, Request};
use forebay_server::admin_client::transport::{Identity, Nodes};
use forebay_server::admin_client::{describe, resolve};
use forebay_server::archive::{access, block_on};
use forebay_server::console;
use forebay_server::exit::{Exit, Failure};
use forebay_services::host::runtime;
use serde_json::json;

use super::cluster_changes::{find, list_of};
use super::drain::rebuild_outlook;
use crate::cli::backup::moment::HistoryArgs;
use crate::cli::connection::Connection;
use crate::common::ArchiveArgs;

const EXAMPLES: &str = "Examples:
  forebay admin recover --lost 10.0.0.4:4700 10.0.0.5:4700:/mnt/b/forebay          print the plan
  forebay admin recover --lost 10.0.0.4:4700 10.0.0.5:4700:/mnt/b/forebay --yes    carry it out

The last writes of the listed key ranges may be lost. If a node or a drive can still return with its data, bring it
back instead. Otherwise power it off for good. You can safely repeat the command; see docs/operate/recovery.md.

Without --yes, it prints the plan and exits with 0, whereas `forebay recover` exits with 22.";

const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Continue the partitions that have lost their quorum, while all others keep serving
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// A lost node's HOST:PORT or id. For one of its drives, add a colon and the data directory
    #[arg(long, value_name = "NODE[:DRIVE]", num_args = 1..)]
    lost: Vec<String>,
    /// Confirm that the lost nodes and drives are off for good, and carry out the plan
    #[arg(long)]
    yes: bool,
    /// Give up the items of key ranges that have neither a surviving replica nor an archive
    #[arg(long)]
    start_empty: bool,
    /// Use only the surviving replicas, because the archive is lost too
    #[arg(long, conflicts_with = "archive")]
    without_archive: bool,
    #[command(flatten)]
    store: ArchiveArgs,
    #[command(flatten)]
    history: HistoryArgs,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(super) fn run(args: &Args, connection: &Connection) -> Result<(), Failure> {
    let (survivor, certificates) = (connection.any_node(), connection.certificates());
    let address = resolve(survivor)?;
    let node = describe(address)?;
    let request = request(args, list_of(address, &node)?)?;
    block_on(async {
        let mut recovery =
            Recovery::check(host(args, &node, certificates), request).await.map_err(failure)?;
        let (result, report) = match args.yes {
            true => (recovery.run().await, recovery.report()),
            false => (Ok(()), recovery.plan().await.map_err(failure)?),
        };
        if result.is_ok() || !report.is_empty() {
            let is_done = args.yes && result.is_ok();
            console::print(&if args.json {
                to_json(&report, is_done)
            } else {
                to_text(&report, args, survivor, is_done)
            });
        }
        result.map_err(failure)
    })
}

fn request(args: &Args, topology: &Topology) -> Result<Request, Failure> {
    let (mut nodes, mut drives) = (BTreeSet::new(), BTreeSet::new());
    for lost in &args.lost {
        let (name, path) =
            lost.find(":/").map_or((&lost[..], None), |at| (&lost[..at], Some(&lost[at + 1..])));
        let id = find(topology, name)?;
        if topology.place_of(&id).is_none() {
            return Err(Failure::new(Exit::Usage, format!("the cluster has no node {name}")));
        }
        match path {
            Some(path) => drives.insert((id, path.to_owned())),
            None => nodes.insert(id),
        };
    }
    Ok(Request {
        topology: topology.clone(),
        nodes,
        drives,
        may_start_empty: args.start_empty,
        archive: args.store.settings(),
    })
}

fn host(args: &Args, node: &NodeDescription, certificates: Option<&Path>) -> Host {
    // Only the system group's leader knows the active key. Reading needs just to know that there is one, and
    // the records of recoveries get the node's newest key.
    let keys = args.store.keys_of_cluster(node.cluster_keys.last().copied(), certificates);
    let (named, is_unused) = (args.store.settings(), args.without_archive);
    let history = args.history.choice();
    let open_archive = move |stored: &ArchiveSettings| -> Result<_, Error> {
        if is_unused {
            return Ok(None);
        }
        let keys = keys.as_ref().map_err(|it| Error::Archive(it.message.clone()))?.clone();
        let settings = named.as_ref().unwrap_or(stored);
        let opened = access(settings.clone(), keys).open();
        let archive = opened.map_err(|it| Error::Archive(it.to_string()))?.choosing(history);
        let is_foreign = is_root_in_users_directory(Path::new(&settings.url));
        Ok(Some(if is_foreign { archive.guarded(Rc::new(OnlyOwnerWrites)) } else { archive }))
    };
    let shown_at = Cell::new(Instant::now());
    let observe = move |event: Event<'_>| match event {
        Event::Interrupted(report) => transactions(report)
            .for_each(|it| console::note(&format!("interrupted transaction {it}"))),
        Event::Step(words) | Event::Warning(words) => console::note(words),
        Event::RecreatingSystem => {
            console::note("no full replica of it survives: creating a new one")
        }
        Event::Releasing(loss) if loss.has_items() => {
            console::note(&format!("{}, {loss}", loss.table))
        }
        Event::Filled(loss, items) if shown_at.get().elapsed() >= PROGRESS_INTERVAL => {
            shown_at.set(Instant::now());
            console::note(&format!("refilling a range of {}: {items} items", loss.table));
        }
        Event::Releasing(_) | Event::Filled(..) => {}
    };
    Host {
        transport: Rc::new(Nodes::named(Vec::new(), Identity::Process)),
        runtime: runtime(),
        open_archive: Box::new(open_archive),
        observe: Box::new(observe),
    }
}

fn is_root_in_users_directory(path: &Path) -> bool {
    rustix::process::geteuid().is_root() && path.metadata().is_ok_and(|it| it.uid() != 0)
}

/// Keeps root from creating folders that the nodes can neither read nor delete.
struct OnlyOwnerWrites;

impl Guard for OnlyOwnerWrites {
    fn admit(&self) -> LocalBoxFuture<'_, Result<(), forebay_archive::Error>> {
        let words = "the command runs as root, and not as the owner of the archive's directory";
        Box::pin(std::future::ready(Err(forebay_archive::Error::Unclaimed(words.to_owned()))))
    }
}

fn failure(error: Error) -> Failure {
    match error {
        Error::Refused(message) => Failure::new(Exit::Usage, message),
        Error::Archive(_) => Failure::new(
            Exit::Other,
            format!("{error}\nName it with --archive, or add --without-archive if it is lost too."),
        ),
        _ => Failure::new(
            Exit::Unreachable,
            format!("{error}\nRepeat the command; it continues where it has stopped."),
        ),
    }
}

/// An item's partition key: as text if it is printable, and otherwise encoded, in hexadecimal digits.
fn partition_key(key: &[u8]) -> String {
    let bytes = KeyRef::validate(key).map_or(key, |it| it.partition_key());
    match str::from_utf8(bytes) {
        Ok(text) if !text.contains(char::is_control) => text.to_owned(),
        _ => bytes.iter().map(|byte| format!("{byte:02x}")).collect(),
    }
}

fn transactions(report: &Report) -> impl Iterator<Item = String> {
    report.transactions.iter().map(|((start, id), locks)| {
        let locks = locks.iter().map(|(table, key)| format!(", {table} {:?}", partition_key(key)));
        format!("{id:016x}, begun {}{}", utc(start / 1_000_000), String::from_iter(locks))
    })
}

fn to_json(report: &Report, is_done: bool) -> String {
    let ranges = report.losses.iter().map(|loss| {
        json!({
            "table": loss.table,
            "internal": !loss.has_items(),
            "first": format!("{:?}", loss.range.first()),
            "end": loss.range.end().map(|it| format!("{it:?}")),
            "source": loss.seal.source,
            "complete_until_unix_micros": loss.seal.complete_micros,
            "estimated": loss.seal.is_estimate,
        })
    });
    let transactions = report.transactions.iter().map(|((start, id), locks)| {
        let locks = locks.iter().map(|(table, key)| json!({"table": table, "partition_key": partition_key(key)}));
        json!({"id": format!("{id:016x}"), "began_unix_micros": start, "locks": Vec::from_iter(locks)})
    });
    let all = json!({
        "done": is_done,
        "system_group": report.system,
        "ranges": Vec::from_iter(ranges),
        "transactions": Vec::from_iter(transactions),
        "warnings": report.warnings,
    });
    format!("{all:#}\n")
}

fn to_text(report: &Report, args: &Args, survivor: &str, is_done: bool) -> String {
    let mut text = String::from(match report.system {
        Some(Source::Replica) => "The system group continues from a surviving replica.\n",
        Some(_) => "The system group is rebuilt from what the nodes hold.\n",
        None => "",
    });
    for losses in report.losses.chunk_by(|a, b| a.table == b.table) {
        let kind = if losses[0].has_items() { "Table" } else { "Internal table" };
        let _ = writeln!(text, "{kind} {}", losses[0].table);
        losses.iter().for_each(|loss| _ = writeln!(text, "  {loss}"));
    }
    if !report.transactions.is_empty() {
        text += "\nThe loss has interrupted these transactions, which may end partly applied:\n";
    }
    transactions(report).for_each(|it| _ = writeln!(text, "  {it}"));
    report.warnings.iter().for_each(|it| _ = write!(text, "\nWarning: {it}"));
    let outlook = || rebuild_outlook(survivor);
    let end = match (report.is_empty(), args.yes) {
        (true, _) => {
            &format!("Every table has its quorums, so nothing was changed.\n{}", outlook())
        }
        (_, false) if !report.emptied().is_empty() => {
            "Nothing was changed. Add --yes and --start-empty to carry out this plan."
        }
        (_, false) => "Nothing was changed. Add --yes to carry out this plan.",
        _ if is_done => &format!(
            "Every table has its quorums again.\n{}\n\
             `forebay audit` lists the recovered ranges, also those of an interrupted run.",
            outlook()
        ),
        _ => "The recovery is incomplete.",
    };
    format!("{}\n\n{end}\n", text.trim_end()).trim_start().to_owned()
}
