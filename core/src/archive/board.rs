//! The *board* on which the system group's leader matches the tasks of large jobs with the nodes' workers.
//!
//! ```text
//!   coordinator ── Offer, again and again ──► Board ◄── Take, Hold …, End ── workers on all nodes
//! ```
//!
//! The board is only in memory. Tasks and results are in the archive, and a task may run twice, so a new leader
//! begins with an empty board.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::time::Nanos;

/// An offer or a lease lapses unless it is repeated within this time.
const LAPSE_NANOS: u64 = 8 * Nanos::PER_SECOND;

/// What workers need to know about a set of numbered tasks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Posting {
    /// Where the archive has the tasks and their results.
    pub folder: String,
    /// Their job's kind, as `forebay jobs` shows it.
    pub kind: String,
    /// Its table's name.
    pub table: String,
    /// Its target.
    pub target: String,
    /// It is about to miss its deadline.
    pub is_behind: bool,
}

/// What can be expected of a failed task's next attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TaskFault {
    /// It may succeed.
    Unavailable,
    /// It may succeed once a disk has space.
    DiskFull,
    /// It can succeed only on a node with other keys or settings.
    Invalid,
    /// It fails alike, because an object is missing or corrupt.
    Corrupt,
}

/// What a failure says about an object of the archive.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ObjectFault {
    /// The failure has another cause.
    #[default]
    None,
    /// The object store has rejected or failed a request.
    Store,
    /// The object with this path is missing or corrupt.
    Lost(String),
}

/// Each call can be repeated. Coordinators and workers identify themselves by random numbers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BoardCall {
    /// A coordinator's next unfinished tasks, in the order in which they should begin.
    Offer(u64, Posting, Vec<u32>),
    /// A worker is free.
    Take(u64),
    /// A worker still runs the task with this folder and number.
    Hold(u64, (String, u32)),
    /// It has stored the task's result. The last field is always None.
    End(u64, (String, u32), Option<(TaskFault, String)>),
    /// The worker's task has failed.
    Fail(u64, (String, u32), (TaskFault, String), ObjectFault),
    /// Lists the folders that are on offer.
    List,
}

/// Each call fills in what it has.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BoardReply {
    /// The offered tasks that have results.
    pub done: BTreeSet<u32>,
    /// How many of the offer's tasks are running.
    pub running: usize,
    /// The worst failure since the last offer.
    pub failure: Option<(TaskFault, String)>,
    /// That failure's cause.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cause: Option<ObjectFault>,
    /// Always true in the reply to [`BoardCall::Take`]. Without it, a worker of release 0.5.0 names no cause.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub takes_causes: bool,
    /// The task that the worker has taken, or may go on with.
    pub task: Option<(Posting, u32)>,
    /// For [`BoardCall::List`].
    pub folders: Vec<String>,
}

/// A task's fault and message, and its cause if the worker has named one.
type Failure = ((TaskFault, String), Option<ObjectFault>);

#[derive(Debug, Default)]
struct Offer {
    posting: Posting,
    wanted: Vec<u32>,
    done: BTreeSet<u32>,
    failure: Option<Failure>,
    /// The number of its last grant.
    granted: u64,
}

/// The offers by coordinator and the leases by worker, each with the time of its last call.
#[derive(Debug, Default)]
pub struct Board {
    offers: BTreeMap<u64, (Nanos, Offer)>,
    leases: BTreeMap<u64, (Nanos, (String, u32))>,
    grants: u64,
}

impl Board {
    /// Serves one call.
    pub fn call(&mut self, call: BoardCall, now: Nanos) -> BoardReply {
        self.offers.retain(|_, (at, _)| now.since(*at) < LAPSE_NANOS);
        self.leases.retain(|_, (at, _)| now.since(*at) < LAPSE_NANOS);
        let mut reply = BoardReply::default();
        match call {
            BoardCall::Offer(coordinator, posting, wanted) => {
                reply.running =
                    self.leases.values().filter(|(_, it)| it.0 == posting.folder).count();
                let known = self.offers.remove(&coordinator).map(|it| it.1).unwrap_or_default();
                reply.done = wanted.iter().copied().filter(|it| known.done.contains(it)).collect();
                if let Some((failure, cause)) = known.failure {
                    (reply.failure, reply.cause) = (Some(failure), cause);
                }
                let (done, granted) = (reply.done.clone(), known.granted);
                let offer = Offer { posting, wanted, done, failure: None, granted };
                self.offers.insert(coordinator, (now, offer));
            }
            BoardCall::Take(worker) => {
                (reply.task, reply.takes_causes) = (self.grant(worker, now), true)
            }
            BoardCall::Hold(worker, task) => {
                reply.task = self.offers_of(&task.0).next().map(|it| (it.posting.clone(), task.1));
                self.leases.insert(worker, (now, task));
            }
            BoardCall::End(worker, task, failure) => {
                self.end(worker, task, failure.map(|it| (it, None)))
            }
            BoardCall::Fail(worker, task, failure, cause) => {
                self.end(worker, task, Some((failure, Some(cause))))
            }
            BoardCall::List => {
                reply.folders = self.offers.values().map(|it| it.1.posting.folder.clone()).collect()
            }
        }
        reply
    }

    fn end(&mut self, worker: u64, (folder, number): (String, u32), failure: Option<Failure>) {
        self.leases.remove(&worker);
        for offer in self.offers_of(&folder) {
            offer.done.extend(failure.is_none().then_some(number));
            offer.failure = offer.failure.take().max(failure.clone());
        }
    }

    fn offers_of(&mut self, folder: &str) -> impl Iterator<Item = &mut Offer> {
        self.offers.values_mut().map(|it| &mut it.1).filter(move |it| it.posting.folder == folder)
    }

    /// The job with the fewest running tasks comes first, so a slow one cannot collect all workers.
    fn grant(&mut self, worker: u64, now: Nanos) -> Option<(Posting, u32)> {
        self.leases.remove(&worker);
        let mut running = BTreeMap::<&str, BTreeSet<u32>>::new();
        for (_, (folder, number)) in self.leases.values() {
            running.entry(folder).or_default().insert(*number);
        }
        let none = BTreeSet::new();
        let candidates = self.offers.values_mut().filter_map(|(_, offer)| {
            let running = running.get(offer.posting.folder.as_str()).unwrap_or(&none);
            let is_free = |it: &&u32| !running.contains(it) && !offer.done.contains(it);
            Some(((running.len(), offer.granted), *offer.wanted.iter().find(is_free)?, offer))
        });
        let (_, number, offer) = candidates.min_by_key(|it| it.0)?;
        self.grants += 1;
        offer.granted = self.grants;
        self.leases.insert(worker, (now, (offer.posting.folder.clone(), number)));
        Some((offer.posting.clone(), number))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jobs_take_turns_and_only_a_silent_workers_task_is_granted_again() {
        let mut board = Board::default();
        let mut call = |call, second| board.call(call, Nanos(second * Nanos::PER_SECOND));
        let offer = |id: u64| {
            BoardCall::Offer(
                id,
                Posting { folder: id.to_string(), ..Posting::default() },
                vec![0, 1],
            )
        };
        let name = |it: BoardReply| {
            it.task.map_or(String::new(), |it| format!("{}/{}", it.0.folder, it.1))
        };
        call(offer(1), 0);
        call(offer(2), 0);
        let taken = [0, 1, 2, 3, 4].map(|worker| name(call(BoardCall::Take(worker), 0)));
        assert_eq!(taken, ["1/0", "2/0", "1/1", "2/1", ""]);
        call(BoardCall::Hold(0, ("1".into(), 0)), 5);
        call(offer(1), 5);
        assert_eq!([4, 5].map(|worker| name(call(BoardCall::Take(worker), 9))), ["1/1", ""]);
        assert_eq!(call(BoardCall::Hold(1, ("2".into(), 0)), 9).task, None);
        call(BoardCall::End(0, ("1".into(), 0), None), 9);
        assert_eq!(call(offer(1), 9).done, [0].into());
        let (failure, cause) = ((TaskFault::Corrupt, String::new()), ObjectFault::Lost("a".into()));
        call(BoardCall::Fail(4, ("1".into(), 1), failure.clone(), cause.clone()), 9);
        let reply = call(offer(1), 9);
        assert_eq!((reply.failure, reply.cause), (Some(failure), Some(cause)));
    }
}
