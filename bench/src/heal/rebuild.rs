//! `heal --case restart` and `--case drain`: the time until a group has three complete replicas again.
//!
//! Neither has a time limit. In the end the new replica becomes the leader, so that the ledger is verified against it.

use std::time::{Duration, Instant};

use serde::Serialize;

use super::foreground::{COPYING, DEAD};
use crate::error::BenchError;
use crate::runner::Runner;
use crate::runner::observe::{self, Seen};
use crate::runner::testbed::Testbed;

const LOOK: Duration = Duration::from_millis(250);
/// Between two lines of progress.
const PROGRESS: Duration = Duration::from_secs(10);

/// What was measured.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct Rebuilt {
    /// The node that has the new replica, from 1.
    pub(super) node: usize,
    /// From the start of the node's process, or of the drain.
    pub(super) seconds: f64,
}

/// Kills the node, starts it again after `--absent`, and waits until its replica is complete.
pub(super) fn restart(
    runner: &Runner,
    testbed: &mut Testbed,
    node: usize,
    absent_s: u64,
) -> Result<Rebuilt, BenchError> {
    runner.windows.begin(DEAD);
    testbed.cluster.kill(node);
    runner.log(&format!("node {} is killed", node + 1));
    std::thread::sleep(Duration::from_secs(absent_s));
    runner.windows.begin(COPYING);
    let (returned, mut chosen_slot) = (Instant::now(), u64::MAX);
    testbed.cluster.run(node)?;
    runner.log(&format!("node {} is back", node + 1));
    let mut said = returned;
    loop {
        let seen = testbed.members()?;
        if is_complete(&seen, node, chosen_slot) {
            return Ok(Rebuilt { node: node + 1, seconds: returned.elapsed().as_secs_f64() });
        }
        chosen_slot = seen
            .iter()
            .find(|(_, seen)| seen.lease)
            .map_or(u64::MAX, |(_, leader)| leader.chosen_slot);
        if said.elapsed() >= PROGRESS {
            said = Instant::now();
            runner.log(&observe::in_words(&seen));
        }
        std::thread::sleep(LOOK);
    }
}

/// Whether the node's replica needs no snapshot, and has applied what was chosen at the previous look.
pub(super) fn is_complete(seen: &[(usize, Seen)], node: usize, chosen_slot: u64) -> bool {
    seen.iter().any(|(at, seen)| {
        let is_copying = seen.needs_snapshot || seen.snapshot_bytes.is_some();
        *at == node && !is_copying && seen.applied_slot >= chosen_slot
    })
}

/// Drains the node, and waits until it is empty.
pub(super) fn drain(
    runner: &Runner,
    testbed: &Testbed,
    node: usize,
) -> Result<Rebuilt, BenchError> {
    let holders = || {
        let seen = testbed.members();
        seen.map(|seen| seen.into_iter().map(|(node, _)| node).collect::<Vec<_>>())
    };
    let before = holders()?;
    runner.windows.begin(COPYING);
    runner.log(&format!("node {} is being drained", node + 1));
    let began = Instant::now();
    testbed.cluster.admin(["drain", &testbed.cluster.natives()[node].to_string()])?;
    let seconds = began.elapsed().as_secs_f64();
    let new = holders()?.into_iter().find(|node| !before.contains(node));
    let words = "no other node has taken the replica".to_owned();
    let new = new.ok_or(BenchError::Refused { what: "the drain", words })?;
    Ok(Rebuilt { node: new + 1, seconds })
}
