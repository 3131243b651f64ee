//! The cluster that `disturb` measures: its start, its tables, and the wait until it is idle.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use forebay_launcher::metrics::total;
use forebay_launcher::process::none_has_died;
use forebay_launcher::procfs;

use super::overload::CpuSeconds;
use super::phases::Phase;
use super::{Connect, DisturbArgs, OTHER_TABLE, TABLE};
use crate::error::BenchError;
use crate::fleet::Place;
use crate::fleet::cluster::{Cluster, Layout};
use crate::fleet::ports::free_address;
use crate::generator::Plan;
use crate::protocols::{Setup, Target, TargetUrl, dynamodb};
use crate::run::loading::{LoadJob, load_told};
use crate::runner::Runner;
use crate::runner::observe::poll;
use crate::runner::production::{CREATE_TABLE, VALUE_BYTES, create_index, quiet, running_job};
use crate::sys;

/// The nodes that hold the data at first. A rebuild adds one.
pub(super) const NODES: usize = 3;
/// Where the nodes write exports.
pub(super) const BUCKET: &str = "exports";
const LOAD_CONNECTIONS: u32 = 64;
/// How long the cluster may take to finish its background work.
const SETTLE_MAX: Duration = Duration::from_secs(1800);
const POLL_PAUSE: Duration = Duration::from_millis(250);
/// An index with less lag has caught up.
const CAUGHT_UP_MILLIS: f64 = 500.0;

/// A running cluster with an archive and the DynamoDB API.
pub(super) struct Subject<'a> {
    pub(super) args: &'a DisturbArgs,
    pub(super) cluster: Cluster,
    pub(super) runner: &'a Runner,
    /// Of each node.
    pub(super) cache_bytes: f64,
    api: SocketAddr,
}

impl Subject<'_> {
    /// Starts the nodes, and creates the tables.
    pub(super) fn start<'a>(
        args: &'a DisturbArgs,
        runner: &'a Runner,
    ) -> Result<Subject<'a>, BenchError> {
        runner.log("starting the nodes");
        let api = free_address()?;
        // The spare joins only for the rebuild, so that the other phases do not depend on that choice.
        let spares = usize::from(args.runs(Phase::Rebuild));
        let shape = Layout {
            nodes: NODES + spares,
            spares,
            api: Some(api),
            tls: args.tls,
            archived: true,
            bucket: Some(BUCKET),
            memory_mib: args.memory_mib,
            ..Layout::default()
        };
        let place = Place { program: args.forebay.clone(), ..Place::at(&args.data_dir, None) };
        let cluster = Cluster::start_of("forebay-disturb", &place, &shape)?;
        dynamodb::sign_with(api, cluster.create_key()?);
        cluster.client(CREATE_TABLE)?;
        cluster.client(&CREATE_TABLE.replace(TABLE, OTHER_TABLE))?;
        let cache_bytes = quiet(&cluster)?.shard("cache_capacity_bytes");
        Ok(Subject { args, cluster, runner, cache_bytes, api })
    }

    /// Fills both tables, and adds the indexes. Returns their targets, and the first table's Puts per second.
    pub(super) fn load<T: Target>(
        &self,
        connect: Connect<T>,
    ) -> Result<([Arc<T>; 2], f64), BenchError> {
        let [disturbed, other] = self.args.loaded_tables();
        let (disturbed, rate) = self.fill(connect, disturbed)?;
        let (other, _) = self.fill(connect, other)?;
        for field in 1..=self.args.indexes {
            self.runner.step(&format!("backfilling index {field} of {}", self.args.indexes));
            self.cluster.client(&create_index(field))?;
        }
        self.settle()?;
        Ok(([disturbed, other], rate))
    }

    fn fill<T: Target>(
        &self,
        connect: Connect<T>,
        (table, records): (&str, u64),
    ) -> Result<(Arc<T>, f64), BenchError> {
        let scheme = if self.args.tls { "https" } else { "http" };
        let url = format!("dynamodb+{scheme}://{}?attributes=10", self.api);
        let url: TargetUrl = url.parse().expect("an address makes a URL");
        let ca_file = self.cluster.certificates().map(|dir| dir.join("authority.pem"));
        let ca_pem = crate::args::TrustArgs { ca_file }.read()?;
        let setup = Setup { ca_pem: ca_pem.as_deref().map(str::as_bytes), ..Setup::plain(table) };
        let target = Arc::new(connect(&url, &setup)?);
        let job = LoadJob::plain(Plan::plain(LOAD_CONNECTIONS, 1), records, VALUE_BYTES);
        // The load shows its own progress.
        self.runner.log(&format!("loading {records} items into {table}"));
        let seconds = load_told(&target, &job)?;
        Ok((target, records as f64 / seconds))
    }

    /// Waits until no job runs, the indexes have caught up, and the pages of deleted data are free.
    pub(super) fn settle(&self) -> Result<(), BenchError> {
        self.runner.step("waiting until the cluster is idle");
        self.wait_for("waiting until the cluster is idle", || {
            if let Some(job) = running_job(&self.cluster)? {
                return Ok(Some(job));
            }
            Ok(match self.index_lag_millis() {
                Some(lag) if lag < CAUGHT_UP_MILLIS => self.pages_to_free()?,
                Some(lag) => Some(format!("the index lags by {lag} ms")),
                None => Some("no node serves its metrics".to_owned()),
            })
        })
    }

    /// Describes the deleted data whose pages the nodes have yet to free, if there is any.
    pub(super) fn pages_to_free(&self) -> Result<Option<String>, BenchError> {
        let bytes = total(&self.cluster.metrics()?, "pages_dropped_bytes");
        Ok((bytes > 0.0).then(|| format!("{bytes} bytes of deleted items are not yet freed")))
    }

    /// Polls until `obstacle` finds none.
    pub(super) fn wait_for(
        &self,
        what: &'static str,
        obstacle: impl Fn() -> Result<Option<String>, BenchError>,
    ) -> Result<(), BenchError> {
        poll(what, SETTLE_MAX, POLL_PAUSE, || Ok(obstacle()?.map_or(Ok(()), Err)))
    }

    /// The highest index lag among the nodes; None if no node responds.
    pub(super) fn index_lag_millis(&self) -> Option<f64> {
        let nodes = self.cluster.available_metrics();
        nodes.iter().map(|node| node.of("indexer_lag_milliseconds")).reduce(f64::max)
    }

    /// The CPU time that each part has used so far.
    pub(super) fn cpu_seconds(&self) -> CpuSeconds {
        CpuSeconds {
            clients: sys::own_cpu_nanos() as f64 / 1e9,
            routers: procfs::cpu_nanos(self.cluster.pids(), "router") as f64 / 1e9,
            nodes: self.cluster.cpu_micros() as f64 / 1e6,
        }
    }

    /// The error for a failed step, whose evidence is kept. A node's death explains more than what it caused.
    pub(super) fn failed(&self, step: &str, error: BenchError) -> BenchError {
        let words = match none_has_died().map_or_else(BenchError::from, |()| error) {
            BenchError::DoesNotStart { words, command, .. } => {
                format!("{command}: {}", words.trim())
            }
            error => error.to_string(),
        };
        BenchError::StepFailed { step: step.to_owned(), words, dir: self.cluster.keep().to_owned() }
    }
}
