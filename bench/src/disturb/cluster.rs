//! The cluster that `disturb` measures: its start, its tables, and the wait until it is idle.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

use forebay_launcher::metrics::total;
use forebay_launcher::process::none_has_died;
use forebay_launcher::procfs;

use super::overload::CpuSeconds;
use super::phases::Phase;
use super::{Connect, DisturbArgs, OTHER_TABLE, TABLE};
use crate::error::BenchError;
use crate::fleet::Place;
use crate::fleet::cluster::{Cluster, Shape};
use crate::fleet::ports::free_address;
use crate::generator::Plan;
use crate::protocols::{Setup, Target, TargetUrl, dynamodb};
use crate::run::loading::{LoadJob, load_told};
use crate::runner::foreground::Marks;
use crate::runner::observe::poll;
use crate::runner::production::{CREATE_TABLE, VALUE_BYTES, create_index, quiet};
use crate::sys;
use crate::workload::Sizes;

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
/// A long step is announced again this often.
const PROGRESS_EVERY: Duration = Duration::from_secs(15);

/// A running cluster, and the windows that have been measured on it.
pub(super) struct Bench<'a> {
    pub(super) args: &'a DisturbArgs,
    pub(super) cluster: Cluster,
    /// By name. None is the time between two windows.
    pub(super) windows: Marks<Option<&'static str>>,
    /// Of each node.
    pub(super) cache_bytes: f64,
    api: SocketAddr,
    began: Instant,
    /// To the thread that repeats the current step; None suspends it.
    steps: Sender<Option<String>>,
}

impl Bench<'_> {
    /// Starts the nodes, and creates the tables.
    pub(super) fn start(args: &DisturbArgs) -> Result<Bench<'_>, BenchError> {
        let began = Instant::now();
        say(began, "starting the nodes");
        let api = free_address()?;
        // The spare joins only for the rebuild, so that the other phases do not depend on that choice.
        let spares = usize::from(args.runs(Phase::Rebuild));
        let shape = Shape {
            nodes: NODES + spares,
            spares,
            api: Some(api),
            tls: args.tls,
            archived: true,
            bucket: Some(BUCKET),
            memory_mib: args.memory_mib,
            ..Shape::default()
        };
        let place = Place { program: args.forebay.clone(), ..Place::at(&args.data_dir, None) };
        let cluster = Cluster::start_of("forebay-disturb", &place, &shape)?;
        dynamodb::sign_with(api, cluster.create_key()?);
        cluster.client(CREATE_TABLE)?;
        cluster.client(&CREATE_TABLE.replace(TABLE, OTHER_TABLE))?;
        let cache_bytes = quiet(&cluster)?.shard("cache_capacity_bytes");
        let (windows, steps) = (Marks::new(), repeat_long_steps(began));
        Ok(Bench { args, cluster, windows, cache_bytes, api, began, steps })
    }

    /// Fills both tables, and adds the indexes. Returns their targets, and the first table's Puts per second.
    pub(super) async fn load<T: Target>(
        &self,
        connect: Connect<T>,
    ) -> Result<([Arc<T>; 2], f64), BenchError> {
        let [disturbed, other] = self.args.loaded_tables();
        let (disturbed, rate) = self.fill(connect, disturbed)?;
        let (other, _) = self.fill(connect, other)?;
        for field in 1..=self.args.indexes {
            self.say(&format!("backfilling index {field} of {}", self.args.indexes));
            self.cluster.client(&create_index(field))?;
        }
        self.settle().await?;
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
        let job = LoadJob {
            plan: Plan::plain(LOAD_CONNECTIONS, 1),
            records,
            sizes: Sizes::Fixed(VALUE_BYTES as usize),
            seed: 1,
            proofs: None,
            sequence: None,
        };
        // The load shows its own progress.
        let _ = self.steps.send(None);
        say(self.began, &format!("loading {records} items into {table}"));
        let seconds = load_told(&target, &job)?;
        Ok((target, records as f64 / seconds))
    }

    /// Waits until no job runs, the indexes have caught up, and the pages of deleted data are free.
    pub(super) async fn settle(&self) -> Result<(), BenchError> {
        self.say("waiting until the cluster is idle");
        let list_jobs = format!("jobs {} --json", self.cluster.natives()[0]);
        self.wait_for("waiting until the cluster is idle", || {
            let listed = self.cluster.with_certificates(&list_jobs)?;
            let listed: serde_json::Value = serde_json::from_str(&listed).unwrap_or_default();
            if let Some(job) = listed["jobs"].get(0) {
                return Ok(Some(format!("a job still runs: {job}")));
            }
            Ok(match self.index_lag_millis() {
                Some(lag) if lag < CAUGHT_UP_MILLIS => self.pages_to_free()?,
                Some(lag) => Some(format!("the index lags by {lag} ms")),
                None => Some("no node serves its metrics".to_owned()),
            })
        })
        .await
    }

    /// Describes the deleted data whose pages the nodes have yet to free, if there is any.
    pub(super) fn pages_to_free(&self) -> Result<Option<String>, BenchError> {
        let bytes = total(&self.cluster.metrics()?, "pages_dropped_bytes");
        Ok((bytes > 0.0).then(|| format!("{bytes} bytes of deleted items are not yet freed")))
    }

    /// Polls until `obstacle` finds none.
    pub(super) async fn wait_for(
        &self,
        what: &'static str,
        obstacle: impl Fn() -> Result<Option<String>, BenchError>,
    ) -> Result<(), BenchError> {
        let check = async || Ok(obstacle()?.map_or(Ok(()), Err));
        poll(what, Instant::now() + SETTLE_MAX, POLL_PAUSE, check).await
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

    /// Announces a step.
    pub(super) fn say(&self, step: &str) {
        say(self.began, step);
        let _ = self.steps.send(Some(step.to_owned()));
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

fn say(began: Instant, words: &str) {
    eprintln!("{:>6.1} s  {words}", began.elapsed().as_secs_f64());
}

/// Starts a thread that repeats the latest step while it lasts, because most steps block in a silent command.
fn repeat_long_steps(began: Instant) -> Sender<Option<String>> {
    let (sender, steps) = channel::<Option<String>>();
    std::thread::spawn(move || {
        let mut current = None;
        loop {
            match (steps.recv_timeout(PROGRESS_EVERY), &current) {
                (Ok(step), _) => current = step,
                (Err(RecvTimeoutError::Timeout), Some(step)) => {
                    say(began, &format!("  still {step}"))
                }
                (Err(RecvTimeoutError::Timeout), None) => {}
                (Err(RecvTimeoutError::Disconnected), _) => return,
            }
        }
    });
    sender
}
