//! `recover`: salvages one data directory.
//!
//! ```text
//!   recover DIR         ─► scan ─► report                        changes nothing
//!   recover --yes DIR   ─► scan ─► report ─► DIR/recovered.txt ─► rewrite the directory
//!   recover --undo DIR  ─► restore the directory                 only until the node has run
//!   recover --reinstate DIR ─► remove DIR/superseded             the old cluster may run again
//! ```
//!
//! A cluster's node becomes the only node of a new cluster. A standalone node stays standalone.
//!
//! Recovery works in place, because the data may be larger than the free space. It overwrites
//! nothing that the old node needs until the new one runs, so `--undo` needs no backup. This module
//! only prints; `forebay_net::node` and the store do the work.

use std::fmt::Write;
use std::path::PathBuf;

use forebay_core::ids::GroupId;
use forebay_core::plural::counted;
use forebay_net::node::salvage::{self, Found, Stage};
use forebay_server::exit::{Exit, Failure};
use forebay_server::logging::bytes_bar;
use forebay_server::node::cluster_node;
use forebay_server::{console, superseded};
use forebay_storage::directory::{Reassignment, replace_file};
use forebay_storage::store::SalvagedGroup;
use indicatif::ProgressBar;

const EXAMPLES: &str = "Use this command when most nodes of a cluster are permanently lost, or when a standalone node's data is corrupt.
If other nodes may still return with their data, wait for them instead. Stop the node first.
It keeps only this node's partitions. If a larger cluster has lost only some partitions, use `forebay admin recover`.

Without --yes, the command only reports what is readable and what may be missing, and exits with 22, whereas
`forebay admin recover` then exits with 0. With --yes, it keeps everything that is readable. A standalone node stays
standalone. A cluster's node becomes the only node of a new cluster, which rejects the old cluster's nodes. With
--replace, those nodes stop if they return, and clients change to the new cluster. Without it, the result is an
independent copy.

Examples:
  forebay recover /var/lib/forebay            report only; changes nothing
  forebay recover --yes --replace /var/lib/forebay
                                              recover; repeat the command if it is interrupted
  forebay node --config forebay.toml          start the node as before
  forebay admin join 10.0.0.2:4700 --node 10.0.0.1:4700
                                              in a cluster, add two empty nodes to restore three replicas
  forebay recover --undo /var/lib/forebay     undo the recovery, if the node has not run since";

/// The report, beside the data.
const REPORT: &str = "recovered.txt";
const REPORT_NEW: &str = "recovered.txt.new";

/// Recover a corrupt standalone node, or a cluster from its one surviving node
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// One node's data directory, or all of them if it has several drives; for `dev`, a subdirectory such as node-2
    #[arg(value_name = "DIR", required = true)]
    directories: Vec<PathBuf>,
    /// Give up the shards that are in none of these directories
    #[arg(long)]
    drives_lost: bool,
    /// Perform the recovery; without this flag, the command only prints a report
    #[arg(long)]
    yes: bool,
    /// Restore the directory to its state before --yes
    #[arg(long, conflicts_with = "yes")]
    undo: bool,
    /// Supersede the old cluster: its nodes stop if they return, and its clients follow. Never use it for a copy
    #[arg(long, conflicts_with = "undo")]
    replace: bool,
    /// Let a node that --replace has stopped run in its old cluster again; stop the new cluster first
    #[arg(long, conflicts_with_all = ["yes", "undo", "replace", "drives_lost"])]
    reinstate: bool,
}

/// Runs the command.
pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    let shown =
        Vec::from_iter(args.directories.iter().map(|it| it.display().to_string())).join(" ");
    // `dev` runs on such file systems.
    if forebay_storage::directory::direct_io_obstacle(&args.directories[0]).is_some() {
        forebay_storage::portable::use_page_cache();
    }
    let remaking = Reassignment::open_on(&args.directories)?;
    if args.reinstate {
        return reinstate(&args.directories, &shown);
    }
    let reported = args.directories.iter().find(|it| it.join(REPORT).exists());
    let directory = reported.cloned().unwrap_or_else(|| remaking.directory().path().to_owned());
    if args.undo {
        remaking.go_back()?;
        // The report describes the recovery that was just undone.
        match std::fs::remove_file(directory.join(REPORT)) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(Failure::new(Exit::Other, format!("{REPORT}: {error}")));
            }
            _ => {}
        }
        console::print(&format!("{shown} is restored to its state before `forebay recover`\n"));
        return Ok(());
    }
    if remaking.is_finished() {
        let lineage = cluster_node::lineage_of(remaking.directory().path())?;
        if args.yes && lineage.is_some_and(|it| it.predecessors.is_empty() == args.replace) {
            let with = if args.replace { "without" } else { "with" };
            let message = format!(
                "{shown} is already recovered, {with} --replace; to change that, run `forebay recover --undo {shown}` first"
            );
            return Err(Failure::new(Exit::Usage, message));
        }
        console::print(&format!(
            "{shown} is already recovered: start the node; {REPORT} in that directory lists what \
             may be missing\n"
        ));
        return Ok(());
    }
    let lost = remaking.directory().shards().find(|shard| remaking.is_lost(*shard));
    if let Some(shard) = lost.filter(|_| !args.drives_lost) {
        let message = format!(
            "shard {shard} is missing; it was in {}. Name all of the node's data directories, or add \
             --drives-lost to recover without it",
            remaking.directory().drive_path(shard).display()
        );
        return Err(Failure::new(Exit::Usage, message));
    }
    let mut bars = Bars::default();
    let found = salvage::look(&remaking, &mut |stage, done, total| bars.show(stage, done, total))?;
    bars.end();
    let report = report(&found);
    console::print(&report);
    if !args.yes {
        let effect = match found.clustered {
            true if args.replace => {
                "makes this node the only one of a new cluster, which stops the old cluster's nodes. If \
                 one of them may still return with its data, wait for it instead"
            }
            true => {
                "makes this node the only one of a new cluster, an independent copy. To take the old \
                 cluster's place and its clients, add --replace. If another node of the old cluster \
                 may still return with its data, wait for it instead"
            }
            false => "keeps everything that is readable, and drops the rest",
        };
        let flags = [(args.drives_lost, " --drives-lost"), (args.replace, " --replace")];
        let flag = String::from_iter(flags.iter().filter(|it| it.0).map(|it| it.1));
        let message =
            format!("nothing was changed; `forebay recover --yes{flag} {shown}` {effect}");
        return Err(Failure::new(Exit::NotAgreed, message));
    }
    // An interrupted run has seen more than this one. A report without such a run is an earlier recovery's.
    if remaking.plan().is_none() || !directory.join(REPORT).exists() {
        replace_file(&directory, REPORT_NEW, REPORT, report.as_bytes())?;
    }
    let plan = salvage::make(remaking, &found, args.replace, &mut |stage, done, total| {
        bars.show(stage, done, total)
    })?;
    bars.end();
    console::print(&finished(&found, plan.cluster_id, &shown, args));
    Ok(())
}

fn reinstate(directories: &[PathBuf], shown: &str) -> Result<(), Failure> {
    let mut was_stopped = false;
    for directory in directories {
        was_stopped |= superseded::lift(directory).map_err(|error| {
            Failure::new(Exit::Other, format!("{}: {error}", directory.display()))
        })?;
    }
    console::print(&match was_stopped {
        true => format!(
            "{shown} may run in its old cluster again. It stops again if a node of the new cluster runs. Restart the \
             clients and separate roles that have changed to the new cluster.\n"
        ),
        false => format!("no recovery has stopped {shown}; nothing was changed\n"),
    });
    Ok(())
}

/// The next steps after a recovery.
fn finished(found: &Found, cluster_id: u128, shown: &str, args: &Args) -> String {
    if !found.clustered {
        return format!("{shown} is recovered; start the node as before\n");
    }
    let az = found.az;
    let data = match &args.directories[..] {
        [only] => format!("{only:?}"),
        several => format!("{several:?}"),
    };
    let old = match args.replace {
        true => {
            "It supersedes the old cluster, whose nodes stop when they reach it. Keep them off all the same."
        }
        false => {
            "Stop all nodes of the old cluster and keep them stopped, or give this node other addresses.\n\
             Without --replace, it stops no old node, and clients that expect the old cluster reject it."
        }
    };
    format!(
        "{shown} is the only node of the new cluster {cluster_id:032x}.\n{old}\nStart this node with `forebay node`; \
         its configuration needs \
         data = {data}, and az = {az} in [cluster].\nThen add two or more empty nodes with `forebay admin join`, to \
         restore three replicas of every item.\n"
    )
}

/// The report of what is readable and what may be missing.
fn report(found: &Found) -> String {
    let mut text = String::new();
    let say = &mut text;
    let groups = || found.shards.iter().flat_map(|shard| &shard.groups);
    for shard in found.shards.iter().filter(|shard| shard.is_done) {
        line(say, format!("shard {}: already recovered by an earlier run", shard.shard));
    }
    for shard in &found.shards {
        if shard.is_lost {
            line(say, format!("shard {}: MISSING, its drive is lost", shard.shard));
        }
        if let Some(damage) = &shard.log_damage {
            line(say, format!("shard {}: {damage}", shard.shard));
            line(
                say,
                "  acknowledged writes in that range are missing; earlier and later ones are kept",
            );
            if shard.strays > 0 {
                let words = "of partitions that were deleted, or were created in the \
                     unreadable range";
                line(say, format!("  {} {words}", counted(shard.strays, "record")));
            }
        }
    }
    if found.lacks_partitions() && !found.has_list {
        line(
            say,
            "the table list is corrupt, or was on other nodes or drives: it is rebuilt from the \
             partitions in this directory",
        );
        line(say, "  tables without any partition in this directory are missing");
        for (record, _) in found.definitions.values() {
            if found.tables.iter().all(|table| table.description.id != record.id) {
                line(say, format!("  MISSING: table {}", record.name));
            }
        }
    }
    if let Some(system) = groups().find(|group| group.group == GroupId::SYSTEM) {
        describe(say, "table list", system);
    }
    for table in &found.tables {
        let name = &table.description.name;
        let partitions = &table.description.partitions;
        line(say, format!("table {name}: {}", counted(partitions.len(), "partition")));
        if !table.listed && found.has_list {
            line(say, "  the table is newer than this node's table list, or was being deleted");
        }
        if !found.definitions.contains_key(&table.description.id) {
            line(
                say,
                "  its settings are unknown: declare its indexes, stream, TTL and capacity again",
            );
        }
        for (index, partition) in partitions.iter().enumerate() {
            let what = format!("partition {index}");
            match groups().find(|group| group.group == partition.group) {
                Some(group) => describe(say, &what, group),
                None if found.lacks_partitions() => {
                    line(
                        say,
                        format!(
                            "  {what}: MISSING, this node has no replica; the partition starts empty"
                        ),
                    );
                }
                None => line(say, format!("  {what}: MISSING")),
            }
        }
    }
    let in_doubt: u64 = groups().map(|group| group.in_doubt).sum();
    let missing: u64 = groups().map(|group| group.missing).sum();
    let damaged: u64 = groups().map(|group| group.damaged_items).sum();
    line(say, "");
    line(
        say,
        format!(
            "kept, although they may not have been acknowledged: {}",
            counted(in_doubt, "write")
        ),
    );
    line(
        say,
        format!(
            "known to be missing: {}, {} on corrupt pages",
            counted(missing, "write"),
            counted(damaged, "item")
        ),
    );
    if found.clustered {
        line(
            say,
            "writes that other nodes acknowledged after the slots above, without this node, are \
             also missing, and cannot be counted",
        );
    }
    if let Some(archive) = &found.archive {
        let (url, folder) = (&archive.settings.url, u128::from_be_bytes(archive.cluster_id));
        line(
            say,
            format!(
                "the archive continues in a new folder; earlier times stay in {url}/{folder:032x}"
            ),
        );
    }
    text
}

fn line(text: &mut String, words: impl AsRef<str>) {
    let _ = writeln!(text, "{}", words.as_ref());
}

fn describe(text: &mut String, what: &str, group: &SalvagedGroup) {
    let SalvagedGroup { chosen_slot, in_doubt, missing, items, .. } = group;
    let mut words = format!(
        "  {what}: {} plus later WAL entries; known to be chosen up to slot \
         {chosen_slot}",
        counted(items, "item")
    );
    if *in_doubt > 0 {
        let _ = write!(
            words,
            "; keeps {} that may have been acknowledged",
            counted(in_doubt, "more write")
        );
    }
    line(text, words);
    if let Some(after) = group.log_only_after {
        let words = match items {
            0 => format!("everything up to slot {after}; this node had only a log replica"),
            _ => format!(
                "some writes up to slot {after}; this replica was being rebuilt, so its items are \
                 from different times, and some may be absent"
            ),
        };
        line(text, format!("    MISSING: {words}"));
    }
    if *missing > 0 {
        line(text, format!("    MISSING: {} that cannot be read", counted(missing, "write")));
    }
    if group.damaged_pages > 0 {
        let (pages, items) = (group.damaged_pages, group.damaged_items);
        line(
            text,
            format!(
                "    MISSING: {} on {}",
                counted(items, "item"),
                counted(pages, "corrupt page")
            ),
        );
    }
}

/// A bar for each stage, one after the other.
#[derive(Default)]
struct Bars {
    stage: Option<(Stage, ProgressBar)>,
}

impl Bars {
    fn show(&mut self, stage: Stage, done: u64, total: u64) {
        if self.stage.as_ref().is_none_or(|(before, _)| *before != stage) {
            self.end();
            let (what, bar) = match stage {
                Stage::Log(shard) => (format!("reading the WAL of shard {shard}"), bytes_bar("")),
                Stage::Pages(shard) => {
                    (format!("checking the items of shard {shard}"), items_bar())
                }
                Stage::Writing(shard) => (format!("writing shard {shard}"), items_bar()),
            };
            console::note(&what);
            self.stage = Some((stage, bar));
        }
        let (_, bar) = self.stage.as_ref().expect("just set");
        bar.set_length(total);
        bar.set_position(done);
    }

    fn end(&mut self) {
        if let Some((_, bar)) = self.stage.take() {
            bar.finish_and_clear();
        }
    }
}

fn items_bar() -> ProgressBar {
    let style = indicatif::ProgressStyle::with_template("[{bar:40}] {pos}/{len} {eta}");
    ProgressBar::new(0).with_style(style.expect("a constant template").progress_chars("=> "))
}
