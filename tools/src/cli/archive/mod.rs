//! `archive`: shows, verifies and controls an archive, through its cluster or without one.

mod clean;
mod cost;
mod status;
mod verify;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::{Duration, Instant};

use forebay_archive::{Archive, ArchivedTable, ClusterId, Error, Keys, Remembered, TableKey};
use forebay_core::keyring::KeyId;
use forebay_core::message::{PartitionFeed, list_feeds};
use forebay_core::plural::counted;
use forebay_net::admin::{
    ArchiveCommand, ArchiveSettings, ArchiveState, ClusterArchive, NodeDescription,
};
use forebay_net::client::availability::is_internal_table;
use forebay_server::admin_client::transport::{all_shards, archived_cluster};
use forebay_server::admin_client::{Cluster, describe, resolve};
use forebay_server::archive::{block_on, bucket, open};
use forebay_server::console;
use forebay_server::exit::{Exit, Failure};
use forebay_services::archiver::Shards;

use crate::cli::connection::Connection;
use crate::common::ArchiveArgs;

const EXAMPLES: &str = "Examples:
  forebay archive status                                     the local cluster's archive, by table
  forebay archive status --archive s3://my-bucket/forebay    an archive without its cluster
  forebay archive verify orders                              rebuild a table from the archive, and compare it
  forebay archive exclude sessions                           stop archiving a table

`status` and `verify` read the archive from this machine, so it needs the directory or the AWS credentials. They exit
with code 17 if a table has a mismatch, or a missing or corrupt object. With --archive and without --node, they
need no cluster.";

/// How long `exclude` waits for the table's feeds to stop.
const EXCLUDE_TIMEOUT: Duration = Duration::from_secs(60);

/// Show, verify and control the archive
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(flatten)]
    connection: Connection,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Show each table's restorable times, lag, gaps, size and last verification, and the archive's cost
    #[command(after_help = EXAMPLES)]
    Status(Reading),
    /// Read every object, rebuild each table, and compare it with the digests that its partitions logged
    #[command(after_help = EXAMPLES)]
    Verify(Reading),
    /// Stop archiving a table; its past stays restorable until it expires
    Exclude {
        /// The table's name
        table: String,
    },
    /// Archive an excluded table again, beginning with a new copy of its items
    Include {
        /// The table's name
        table: String,
    },
    /// Forget a table's mismatches and corrupt objects, after you have dealt with them; retention then resumes
    Acknowledge {
        /// The table's name, or its id if `status` shows no name
        #[arg(required_unless_present = "all")]
        table: Option<String>,
        /// Every table that `status` shows with a finding
        #[arg(long, conflicts_with = "table")]
        all: bool,
        #[command(flatten)]
        archive: ArchiveArgs,
    },
    /// Delete the objects of backups that have no manifest, which `status` shows as UNEXPLAINED
    Clean {
        /// Only those of the backup with this id
        backup: Option<String>,
        /// Confirm the deletion
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        archive: ArchiveArgs,
    },
    /// Let a folder that the cluster has left at a fork expire, and allow the deletion of its backups
    Adopt {
        /// As in a FORK line of `status`
        folder: ClusterId,
        /// Confirm that no other cluster needs the folder
        #[arg(long)]
        yes: bool,
    },
    /// Stop archiving all tables, until a node with an `[archive]` section starts; nothing is deleted
    Stop {
        /// Confirm it
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Debug, clap::Args)]
struct Reading {
    /// Only the tables of this name
    table: Option<String>,
    #[command(flatten)]
    archive: ArchiveArgs,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Runs the command.
pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    match &args.command {
        Command::Status(how) => block_on(status::run(Source::new(args, &how.archive)?, how)),
        Command::Verify(how) => block_on(verify::run(Source::new(args, &how.archive)?, how)),
        Command::Acknowledge { table, archive, .. } => {
            block_on(acknowledge(Source::new(args, archive)?, table.as_deref()))
        }
        Command::Clean { backup, yes, archive } => {
            block_on(clean::run(Source::new(args, archive)?, backup.as_deref(), *yes))
        }
        Command::Exclude { table } => block_on(exclude(Live::connect(args)?, table)),
        Command::Include { table } if is_internal_table(table) => Err(Failure::new(
            Exit::Usage,
            format!("{table} is an internal table, and is never archived"),
        )),
        Command::Include { table } => {
            Live::connect(args)?
                .ask(ArchiveCommand::Table { name: table.clone(), is_archived: true })?;
            console::print(&format!(
                "table {table} is archived; `forebay archive status` shows from when\n"
            ));
            Ok(())
        }
        Command::Adopt { folder, yes } => adopt(&Live::connect(args)?, *folder, *yes),
        Command::Stop { yes } => stop(&Live::connect(args)?, *yes),
    }
}

async fn acknowledge(source: Source, table: Option<&str>) -> Result<(), Failure> {
    let archive = source.open()?;
    let mut is_clean = true;
    for found in source.tables(&archive, table).await? {
        // Healthy tables are skipped, because the cluster verifies a table again once its findings are cleared.
        if let (None, Ok(archived)) = (table, &found.1) {
            let status = archive.status(archived).await?;
            if status.mismatches.is_empty()
                && status.problems.is_empty()
                && status.verification.is_none_or(|it| it.is_ok())
            {
                continue;
            }
        }
        let (key, table) = (found.0, table.map_or_else(|| name_of(&found), str::to_owned));
        for change in Remembered::changes(key.id, None, None) {
            if let Some(live) =
                source.live.as_ref().filter(|it| it.archived.0.contains_key(&change.0))
            {
                live.ask(ArchiveCommand::Remember {
                    cluster_id: key.cluster.0,
                    changes: [change].into(),
                })?;
            }
        }
        archive.table_folder(key).clear_findings().await?;
        is_clean = false;
        console::print(&format!(
            "cleared the findings of table {table}; the next verification reports what is still wrong\n"
        ));
    }
    if is_clean {
        console::print("no table in `forebay archive status` has a finding\n");
    }
    Ok(())
}

/// Waits for the feeds to stop, so that an `include` right after it takes a new base.
async fn exclude(live: Live, table: &str) -> Result<(), Failure> {
    live.ask(ArchiveCommand::Table { name: table.to_owned(), is_archived: false })?;
    let is_running = |it: &PartitionFeed| {
        it.table_name == table && it.feed.as_ref().is_some_and(|it| it.state.is_running())
    };
    let deadline = Instant::now() + EXCLUDE_TIMEOUT;
    while live.partitions().await.iter().any(is_running) {
        if Instant::now() > deadline {
            let message = format!(
                "table {table} is excluded, but its feeds still run; see `forebay archive status`"
            );
            return Err(Failure::new(Exit::Other, message));
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    console::print(&format!("table {table} is excluded from the archive\n"));
    Ok(())
}

fn adopt(live: &Live, folder: ClusterId, is_confirmed: bool) -> Result<(), Failure> {
    let days = live.archive.settings.retention_days;
    let effect = format!(
        "the tables in the folder {folder} expire {} after its last upload",
        counted(days, "day")
    );
    if !is_confirmed {
        let message = format!(
            "this lets {effect}; if no other cluster needs them, not even a stopped or lost one, confirm with --yes"
        );
        return Err(Failure::new(Exit::NotAgreed, message));
    }
    live.ask(ArchiveCommand::Adopt { cluster_id: folder.0 })?;
    console::print(&format!("{effect}; its backups stay until you delete them\n"));
    Ok(())
}

fn stop(live: &Live, is_confirmed: bool) -> Result<(), Failure> {
    let url = &live.archive.settings.url;
    // Only a warning depends on them.
    let holds = block_on(async { Ok(live.shards.holds().await.unwrap_or_default()) })?;
    for hold in holds.iter().filter(|it| it.secured_micros.is_none()) {
        console::note(&format!("without the archive, {hold} fails, and its table can be deleted"));
    }
    if !is_confirmed {
        let message = format!(
            "this stops archiving to {url}, and later times cannot be restored; confirm with --yes"
        );
        return Err(Failure::new(Exit::NotAgreed, message));
    }
    live.ask(ArchiveCommand::Stop)?;
    console::print(&format!(
        "archiving to {url} is stopped; remove or change [archive] in the nodes' configurations before they restart\n"
    ));
    Ok(())
}

/// A running cluster that has, or had, an archive.
struct Live {
    address: SocketAddr,
    node: NodeDescription,
    archive: ClusterArchive,
    shards: Rc<Shards>,
    /// Some node takes tasks.
    has_workers: bool,
    /// The times that it has seen in the archive.
    archived: Remembered,
    active_key: Option<KeyId>,
}

impl Live {
    fn connect(args: &Args) -> Result<Live, Failure> {
        args.connection.use_operator_certificate()?;
        let address = resolve(args.connection.any_node())?;
        let node = describe(address)?;
        let is_member = !node.clustered || node.topology.is_some();
        let state = is_member.then(|| {
            Cluster::around(address, node.topology.as_ref()).ask_archive(ArchiveCommand::Describe)
        });
        let state = state.transpose()?;
        let active_key = state.as_ref().and_then(|state| state.encryption.key);
        let has_workers = state.iter().flat_map(|it| &it.reports).any(|it| it.verifies);
        let archive = state.and_then(|state| state.archive).ok_or_else(|| {
            let message = format!(
                "the cluster of {address} has no archive; add an [archive] section to its nodes, or start `forebay dev` \
                 with --archive. If you have, `forebay status` shows why it is not in use"
            );
            Failure::new(Exit::Usage, message)
        })?;
        let shards = archived_cluster(ClusterId(archive.cluster_id), all_shards(address, &node));
        let (shards, cluster_id, archived) =
            (Rc::new(shards), archive.cluster_id, Remembered::default());
        let mut live = Live { address, node, archive, shards, has_workers, archived, active_key };
        live.archived.0 =
            live.ask(ArchiveCommand::Remember { cluster_id, changes: BTreeMap::new() })?.archived;
        Ok(live)
    }

    fn ask(&self, command: ArchiveCommand) -> Result<ArchiveState, Failure> {
        Cluster::around(self.address, self.node.topology.as_ref()).ask_archive(command)
    }

    /// The partitions whose leaders respond.
    async fn partitions(&self) -> Vec<PartitionFeed> {
        let mut partitions = Vec::new();
        for shard in self.shards.shards() {
            partitions.extend(
                list_feeds(0, |it| self.shards.feed(shard, it))
                    .await
                    .unwrap_or_default()
                    .partitions,
            );
        }
        partitions
    }
}

/// An archive to read, and its cluster unless only `--archive` was given.
struct Source {
    settings: ArchiveSettings,
    live: Option<Live>,
    keys: Keys,
}

impl Source {
    fn new(args: &Args, named: &ArchiveArgs) -> Result<Source, Failure> {
        match named.settings() {
            Some(settings) if !args.connection.has_node_flag() => {
                Ok(Source { settings, live: None, keys: named.keys()? })
            }
            settings => {
                let mut live = Live::connect(args)?;
                if settings.as_ref().is_some_and(|it| it.url != live.archive.settings.url) {
                    (live.has_workers, live.archived) = Default::default();
                }
                Ok(Source {
                    keys: named.keys_of_cluster(live.active_key, args.connection.certificates())?,
                    settings: settings.unwrap_or_else(|| live.archive.settings.clone()),
                    live: Some(live),
                })
            }
        }
    }

    fn open(&self) -> Result<Archive, Failure> {
        let archived = self.live.as_ref().map(|it| it.archived.clone()).unwrap_or_default();
        Ok(open(bucket(&self.settings, None, false)?)
            .with_keys(self.keys.clone())
            .remembering(archived))
    }

    /// The archived tables, each with its definition or the reason why that is lost. An unknown name is an error.
    async fn tables(
        &self,
        archive: &Archive,
        name: Option<&str>,
    ) -> Result<Vec<FoundTable>, Failure> {
        let tables = self.tables_or_none(archive, name).await?;
        let missing = name.map_or("no table".to_owned(), |name| format!("no table {name}"));
        match tables.is_empty() && (name.is_some() || self.live.is_none()) {
            true => Err(Failure::new(
                Exit::Usage,
                format!("the archive {} has {missing}", self.settings.url),
            )),
            false => Ok(tables),
        }
    }

    /// The running cluster's folder, or else all folders.
    async fn folders(&self, archive: &Archive) -> Result<Vec<ClusterId>, Failure> {
        match &self.live {
            Some(live) => Ok(vec![live.shards.id()]),
            None => Ok(archive.clusters().await?),
        }
    }

    async fn tables_or_none(
        &self,
        archive: &Archive,
        name: Option<&str>,
    ) -> Result<Vec<FoundTable>, Failure> {
        // A table whose definition is lost has its name only in the cluster.
        let mut ids = Vec::new();
        if let Some((live, name)) = self.live.as_ref().zip(name) {
            ids.extend(
                live.partitions()
                    .await
                    .iter()
                    .filter(|it| it.table_name == name)
                    .map(|it| it.table),
            );
        }
        let mut tables = Vec::new();
        for cluster in self.folders(archive).await? {
            let mut keys = BTreeMap::from_iter(
                archive.folder(cluster).table_keys().await?.into_iter().map(|it| (it, false)),
            );
            let remembered = self.live.iter().flat_map(|it| it.archived.tables());
            keys.extend(remembered.map(|(id, _)| (TableKey { cluster, id }, true)));
            let others = archive.folder(cluster).tables_not_named(name).await?;
            keys.retain(|key, _| {
                !others.contains(&key.id) || name == Some(&format!("{:016x}", key.id))
            });
            let found = archive.tables_unless_empty(keys.keys().copied()).await;
            for ((key, is_remembered), table) in keys.into_iter().zip(found) {
                let vanished = is_remembered.then_some(Err(Error::UnknownTable(key.id)));
                let Some(table) = table.transpose().or(vanished) else { continue };
                match table {
                    Err(
                        error @ (Error::Store { .. } | Error::Newer { .. } | Error::Key { .. }),
                    ) => {
                        return Err(error.into());
                    }
                    Ok(table) if name.is_some_and(|name| name != table.name()) => {}
                    Err(_)
                        if name.is_some_and(|name| {
                            !ids.contains(&key.id) && name != format!("{:016x}", key.id)
                        }) => {}
                    table => tables.push((key, table)),
                }
            }
        }
        tables.sort_by_key(|(_, table)| {
            table
                .as_ref()
                .ok()
                .map(|it| (it.name().to_owned(), it.definition.record.created_unix_millis))
        });
        Ok(tables)
    }
}

type FoundTable = (TableKey, Result<ArchivedTable, Error>);

/// A table's name, or its id if its definition is lost.
fn name_of((key, table): &FoundTable) -> String {
    table.as_ref().map_or_else(|_| format!("{:016x}", key.id), |table| table.name().to_owned())
}

/// The result of a command that found `tables` tables with a mismatch or a bad object.
fn verdict(tables: usize) -> Result<(), Failure> {
    let message = format!(
        "there is a mismatch, or a missing or corrupt object, in {}; docs/operate/archive.md says what to do",
        counted(tables, "table")
    );
    if tables == 0 { Ok(()) } else { Err(Failure::new(Exit::Damage, message)) }
}
