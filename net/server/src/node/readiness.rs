//! `/ready`: whether the node's replicas have been rebuilt and have caught up since it started.
//!
//! A "yes" is final. Otherwise the loss of one node, whose replicas all others rebuild, would take them all out of a
//! load balancer. Until then, requests cause the checks, one at a time, so a node that is not polled pays nothing.

use std::net::SocketAddr;
use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use forebay_net::client::availability::lock;
use forebay_net::node::Node;

use crate::address::local;
use crate::admin_client::describe;
use crate::redundancy::{self, Census};

/// The least pause between two checks. After a slower check, the pause is as long as the check.
/// A census of the whole cluster adds [`PAUSE_PER_SHARD`], which bounds the load when all nodes check at once.
const PAUSE: Duration = Duration::from_millis(500);
const PAUSE_PER_SHARD: Duration = Duration::from_millis(2);
/// How long the request that starts a check waits for it. It is below the operator port's timeout.
const WAIT: Duration = Duration::from_secs(3);

struct Checks {
    shards: Vec<SocketAddr>,
    was_empty: bool,
    verdict: Mutex<Result<(), String>>,
    /// The latest check, including its pause.
    thread: Mutex<Option<JoinHandle<()>>>,
}

/// Lets the node's operator port serve the page, unless it does already.
pub(super) fn show(node: &Node) {
    let Some(control) = node.control() else { return };
    control.show_readiness(|| {
        let checks = Arc::new(Checks {
            shards: node.native_addrs().iter().copied().map(local).collect(),
            was_empty: node.is_new(),
            verdict: Mutex::new(Err("the node's replicas are being checked".to_owned())),
            thread: Mutex::default(),
        });
        Box::new(move || checks.verdict())
    });
}

impl Checks {
    fn verdict(self: &Arc<Self>) -> Result<(), String> {
        let mut thread = lock(&self.thread);
        if thread.as_ref().is_none_or(JoinHandle::is_finished) && lock(&self.verdict).is_err() {
            let ((done, finished), own) = (channel::<()>(), Arc::clone(self));
            let check = move || {
                let (begun, mut asked_shards) = (Instant::now(), 0);
                let verdict = own.check(&mut asked_shards);
                *lock(&own.verdict) = verdict;
                drop(done);
                std::thread::sleep(begun.elapsed().max(PAUSE) + PAUSE_PER_SHARD * asked_shards);
            };
            *thread = std::thread::Builder::new().name("readiness".into()).spawn(check).ok();
            drop(thread);
            let _ = finished.recv_timeout(WAIT);
        }
        lock(&self.verdict).clone()
    }

    fn check(&self, asked_shards: &mut u32) -> Result<(), String> {
        let known = describe(self.shards[0]).map_err(|failure| failure.message)?;
        if !known.clustered {
            return Ok(());
        }
        let listed =
            known.topology.as_ref().and_then(|it| Some((it, it.place_of(&known.node_id)?)));
        let (list, place) = listed.ok_or("the node is in no cluster yet")?;
        let own = (place, &self.shards[..]);
        // A rebuild can take hours, in which the other nodes need not be asked.
        let mut objections = Census::take(list, &[own]).rebuilds_on(place);
        if objections.is_empty() {
            let mut sources = redundancy::sources(list);
            sources.retain(|(other, _)| *other != place);
            sources.push(own);
            *asked_shards = sources.iter().map(|(_, shards)| shards.len() as u32).sum();
            objections =
                redundancy::check(list, &sources, |it| it.against_readiness(place, self.was_empty));
        }
        if objections.is_empty() { Ok(()) } else { Err(objections.lines().join("; ")) }
    }
}
