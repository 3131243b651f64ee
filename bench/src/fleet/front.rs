//! Starts routers and MemDS servers in front of a cluster, each in its own process.
//!
//! ```text
//!   DIR/m1, DIR/m2     MemDS servers: each may be killed, and comes back at its address
//!   DIR/r1, DIR/r2, …  routers, of one kind at a time: starting another kind ends them
//! ```

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use forebay_launcher::Process;
use forebay_launcher::cluster::role_config;
use forebay_launcher::metrics::Metrics;

use super::cluster::{Cluster, Node};
use super::forebay::{forebay, own_binary};
use super::ports::{attempts, free_address};
use super::process::OwnedDir;
use super::{Place, url};
use crate::error::BenchError;
use crate::protocols::TargetUrl;

/// Routers ask two for each key.
pub(crate) const MEMDS: usize = 2;

/// What routers do with the routes that they learn, and while they wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RouterKind {
    /// Forget all of them after so long; at once with 0. None: keep them, as users' routers do.
    pub(crate) forget_millis: Option<u64>,
    /// The control: ask MemDS servers for what is not known, and for nothing else. No `forebay` does: such routers are
    /// processes of this program ([`crate::figures::control_router`]).
    pub(crate) asks_on_miss_only: bool,
    /// Watch for events so long before sleeping.
    pub(crate) poll_micros: Option<u32>,
}

impl RouterKind {
    /// As users start them.
    pub(crate) const PLAIN: RouterKind =
        RouterKind { forget_millis: None, asks_on_miss_only: false, poll_micros: None };

    /// Its settings other than addresses, with the role first.
    fn lines(self) -> Vec<String> {
        let forget =
            self.forget_millis.map(|millis| format!("forget_routes_milliseconds = {millis}"));
        let poll = self.poll_micros.map(|micros| format!("busy_poll_microseconds = {micros}"));
        [Some("role = \"router\"".to_owned()), forget, poll].into_iter().flatten().collect()
    }

    /// What a command line does not say of its configuration.
    fn remark(self) -> String {
        match self.asks_on_miss_only {
            true => String::new(),
            false => format!("   # {}", self.lines().join(", ")),
        }
    }
}

/// The running routers and MemDS servers of a cluster.
#[derive(Debug)]
pub(crate) struct Front {
    program: String,
    place: Place,
    commands: Vec<String>,
    // In this order: the processes end before their directory goes.
    routers: Vec<Node>,
    memds: Vec<Node>,
    /// Routers that were started so far.
    started: usize,
    dir: OwnedDir,
}

fn pids(nodes: &[Node]) -> impl Iterator<Item = u32> {
    nodes.iter().filter_map(|node| node.process.as_ref()).map(Process::pid)
}

fn metrics(nodes: &[Node]) -> Result<Vec<Metrics>, BenchError> {
    Ok(Metrics::read_all(nodes.iter().map(|node| node.http))?)
}

impl Front {
    /// MemDS servers that know all of `cluster`, and no router yet.
    pub(crate) fn start(cluster: &Cluster, place: &Place) -> Result<Front, BenchError> {
        attempts(|| {
            let dir = OwnedDir::create(&place.data_dir, "front")?;
            let mut front = Front {
                program: forebay("memds", place)?,
                place: place.clone(),
                commands: Vec::new(),
                routers: Vec::new(),
                memds: Vec::new(),
                started: 0,
                dir,
            };
            for number in 1..=MEMDS {
                let [native, http] = [free_address()?, free_address()?];
                let text = role_config("memds", &cluster.natives(), [native, http]);
                let own = front.dir.path().join(format!("m{number}"));
                front.memds.push(Node::configured(&front.program, own, [native, http], &text)?);
            }
            front.run_memds()?;
            Ok(front)
        })
    }

    /// Ends the routers that run, and starts so many of this kind. When they began, about.
    pub(crate) fn route(&mut self, count: usize, kind: RouterKind) -> Result<Instant, BenchError> {
        self.routers.clear();
        let began = Instant::now();
        for _ in 0..count {
            let router = attempts(|| {
                self.started += 1;
                let mut router = self.router(kind)?;
                let command = router.run("router", &self.place)?;
                let command = command + &kind.remark();
                if !self.commands.contains(&command) {
                    self.commands.push(command);
                }
                Ok(router)
            })?;
            self.routers.push(router);
        }
        Ok(began + began.elapsed() / 2)
    }

    fn router(&self, kind: RouterKind) -> Result<Node, BenchError> {
        let [native, http] = [free_address()?, free_address()?];
        let memds: Vec<SocketAddr> = self.memds.iter().map(|node| node.native).collect();
        let own = self.dir.path().join(format!("r{}", self.started));
        if kind.asks_on_miss_only {
            std::fs::create_dir(&own)
                .map_err(|source| BenchError::File { path: own.clone(), source })?;
            let mut words = vec![own_binary()?, "control-router".to_owned()];
            words.extend(memds.iter().flat_map(|at| ["--memds".to_owned(), at.to_string()]));
            words.extend(["--native".to_owned(), native.to_string()]);
            words.extend(["--http".to_owned(), http.to_string()]);
            let forget = kind.forget_millis.map(|millis| format!("--forget-routes={millis}ms"));
            words.extend(forget);
            return Ok(Node::of(own, [native, http], words));
        }
        let text = role_config("router", &memds, [native, http]) + &kind.lines()[1..].join("\n");
        Node::configured(&self.program, own, [native, http], &text)
    }

    /// Ends all MemDS servers with SIGKILL.
    pub(crate) fn kill_memds(&mut self) {
        self.memds.iter_mut().for_each(|node| node.process = None);
    }

    /// Starts all MemDS servers at once; how long it took until each knew everything.
    pub(crate) fn run_memds(&mut self) -> Result<Duration, BenchError> {
        let Front { memds, place, commands, .. } = self;
        let began = Instant::now();
        let starting: Result<Vec<_>, _> =
            memds.iter().map(|node| node.begin("memds", place)).collect();
        for (node, starting) in memds.iter_mut().zip(starting?) {
            let command = format!("{}   # role = \"memds\"", node.serves(starting)?);
            if !commands.contains(&command) {
                commands.push(command);
            }
        }
        Ok(began.elapsed())
    }

    /// Where the routers serve clients.
    pub(crate) fn natives(&self) -> Vec<SocketAddr> {
        self.routers.iter().map(|node| node.native).collect()
    }

    /// The same for load generators.
    pub(crate) fn url(&self) -> TargetUrl {
        let natives: Vec<String> = self.natives().iter().map(SocketAddr::to_string).collect();
        url(&format!("forebay://{}", natives.join(",")))
    }

    /// What each MemDS server counts.
    pub(crate) fn memds_metrics(&self) -> Result<Vec<Metrics>, BenchError> {
        metrics(&self.memds)
    }

    /// What each router counts.
    pub(crate) fn router_metrics(&self) -> Result<Vec<Metrics>, BenchError> {
        metrics(&self.routers)
    }

    /// The MemDS servers' processes.
    pub(crate) fn memds_pids(&self) -> impl Iterator<Item = u32> {
        pids(&self.memds)
    }

    /// The routers' processes.
    pub(crate) fn router_pids(&self) -> impl Iterator<Item = u32> {
        pids(&self.routers)
    }

    /// How all were started, as one would type it.
    pub(crate) fn commands(&self) -> &[String] {
        &self.commands
    }
}
