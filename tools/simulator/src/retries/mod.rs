//! Retried writes: an SDK that calls the DynamoDB API through both routers, and the check that each call is one operation.
//!
//! ```text
//!   SDK ─ attempts ─► routers ─► nodes ─ applied entries ─► each value's effects ─┐
//!    └─ the response that ends each call ─────────────────────────────────────────┴─► once, and linearizable
//! ```
//!
//! A write must not take effect twice, nor at all if its call was told that it had no effect. A call with one attempt
//! has no excuse, whatever its router has repeated. A call that the SDK has retried has the manual's two exceptions:
//!
//! - Its leader lacked some ids since the call began, or the cluster's upgrade was not finished.
//! - The retry wrote nothing, and a delayed attempt reached a later leader.
//!
//! These are counted, and their keys are left out of the linearizability check. The SDK moves on to new keys every
//! second, so that an exception hides little. It also reads the keys of the last seconds with [`eventual`] consistency.

mod eventual;
mod plan;
mod sdk;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use forebay_core::ids::{GroupId, Slot};
use forebay_core::item::{ItemRef, ValueRef};
use forebay_core::routing::KeyRange;
use forebay_net::machine::Machine;
use forebay_storage::store::ChosenEntry;

use super::checks::INSPECT_NANOS;
use super::history::History;
use super::linearizability::{self, Verdict};
use super::plan::HEALED_BEFORE_END_NANOS;
use super::staleness::Staleness;
use super::world::World;
use super::{FailureKind, Options, items, trace, upgrade};

const MILLI: u64 = 1_000_000;
const SECOND: u64 = 1_000_000_000;

/// The names of the SDK's keys begin with this.
pub(super) const KEY_PREFIX: &str = "sdk-";
const KEYS_PER_SECOND: usize = 6;
/// Routers send ids again this long after the last node has learned of the upgrade, also over slow links.
const UPGRADE_NANOS: u64 = 3 * SECOND;

/// The SDK's writes in a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Retries {
    /// All of them.
    pub writes: u64,
    /// Those that the SDK sent more than once.
    pub by_sdk: u64,
    /// Those that a router looked up after it had lost their response.
    pub by_routers: u64,
    /// Exceptions because a leader lacked ids.
    pub forgotten: u64,
    /// Exceptions because a delayed attempt reached a later leader.
    pub delayed: u64,
    /// Eventually consistent reads whose age was checked.
    pub eventual_reads: u64,
}

impl Retries {
    /// Adds those of another run.
    pub fn add(&mut self, other: &Retries) {
        self.writes += other.writes;
        self.by_sdk += other.by_sdk;
        self.by_routers += other.by_routers;
        self.forgotten += other.forgotten;
        self.delayed += other.delayed;
        self.eventual_reads += other.eventual_reads;
    }
}

impl std::fmt::Display for Retries {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Retries { writes, by_sdk, by_routers, forgotten, delayed, eventual_reads } = self;
        write!(
            f,
            "{writes} writes, {by_sdk} retried by the SDK and {by_routers} by routers; exceptions: \
             {forgotten} with forgotten ids, {delayed} delayed past an election; {eventual_reads} eventual reads"
        )
    }
}

/// One write of a call.
#[derive(Debug, Default)]
struct Write {
    key: usize,
    /// Empty until it has an effect.
    encoded_key: Vec<u8>,
    began_at: u64,
    /// When the SDK last retried it.
    retried_at: Option<u64>,
    ended_at: u64,
    /// The SDK was told that it had no effect.
    is_denied: bool,
    /// Its chosen entries, each with the time at which it was first applied.
    effects: BTreeMap<(GroupId, Slot), u64>,
}

/// Since when a leader has claimed to have all ids.
struct Window {
    group: GroupId,
    /// None if the group has never split.
    range: Option<KeyRange>,
    since: u64,
    seen_at: u64,
}

/// What the SDK records.
#[derive(Debug)]
struct Calls {
    history: History,
    /// A write stores its index here as its value.
    writes: Vec<Write>,
    eventual: eventual::EventualReads,
}

/// The SDK's calls, and what may excuse them.
pub(super) struct Retrying {
    calls: Rc<RefCell<Calls>>,
    stops_at: u64,
    windows: Vec<Window>,
    /// The leaders that served at the last sample, by node and group.
    leaders: BTreeSet<(usize, GroupId)>,
    /// Routers may send writes without ids until then.
    unstamped_until: u64,
    elected_at: Vec<u64>,
}

impl Retrying {
    pub(super) fn new(options: &Options) -> Retrying {
        let history = History::new((options.nanos / SECOND) as usize * KEYS_PER_SECOND);
        Retrying {
            calls: Rc::new(RefCell::new(Calls {
                history,
                writes: Vec::new(),
                eventual: Default::default(),
            })),
            stops_at: options.nanos - HEALED_BEFORE_END_NANOS + SECOND,
            windows: Vec::new(),
            leaders: BTreeSet::new(),
            unstamped_until: 0,
            elected_at: Vec::new(),
        }
    }

    /// Starts the SDK's process, whose clock must show the time of the run.
    pub(super) fn start_sdk(&self, seed: u64) -> Box<dyn Machine> {
        Box::new(sdk::Sdk::new(Rc::clone(&self.calls), seed, self.stops_at))
    }

    /// A member has applied this entry. Returns whether it is one of the SDK's writes.
    pub(super) fn applied(&self, entry: &ChosenEntry, now: u64) -> bool {
        let item = entry.item.as_deref().and_then(|item| ItemRef::validate(item).ok());
        match item.map(|item| (item.get(items::PK), item.get("v"))) {
            Some((Some(ValueRef::S(key)), Some(ValueRef::N(value))))
                if key.starts_with(KEY_PREFIX) =>
            {
                let value = value.to_number().to_u64().expect("it is an index");
                let write = &mut self.calls.borrow_mut().writes[value as usize];
                write.effects.entry((entry.group, entry.slot)).or_insert(now);
                write.encoded_key.clone_from(&entry.key);
                true
            }
            _ => false,
        }
    }

    /// Counts the write's exception. Returns false if none applies.
    fn excuse(&self, write: &Write, counts: &mut Retries) -> bool {
        let Some(retried_at) = write.retried_at else { return false };
        let applied_at = write.effects.values().copied().max().unwrap_or(0);
        let until = applied_at.max(write.ended_at) + INSPECT_NANOS;
        // A split may move the key out of the group that executed the write last, before the simulator next
        // samples that group's leader.
        let last_group = write.effects.iter().max_by_key(|(_, at)| **at).map(|(it, _)| it.0);
        let has_key = |it: &Window| match &it.range {
            Some(range) => range.contains(&write.encoded_key) || Some(it.group) == last_group,
            None => write.effects.keys().any(|(group, _)| *group == it.group),
        };
        let is_forgotten = write.began_at <= self.unstamped_until
            || self
                .windows
                .iter()
                .any(|it| it.seen_at <= until && it.since >= write.began_at && has_key(it));
        let is_delayed = write.effects.len() == 1
            && self.elected_at.iter().any(|at| (retried_at..=applied_at).contains(at));
        counts.forgotten += u64::from(is_forgotten);
        counts.delayed += u64::from(is_delayed && !is_forgotten);
        is_forgotten || is_delayed
    }

    fn check(
        &self,
        staleness: &Staleness,
        stats: &mut super::Stats,
    ) -> Result<(), (FailureKind, String)> {
        let (calls, mut excused_keys) = (self.calls.borrow(), BTreeSet::new());
        for (value, write) in calls.writes.iter().enumerate() {
            stats.retries.writes += 1;
            stats.retries.by_sdk += u64::from(write.retried_at.is_some());
            if write.effects.len() + usize::from(write.is_denied) <= 1 {
                continue;
            }
            if !self.excuse(write, &mut stats.retries) {
                let what = if write.is_denied {
                    "an effect that its response denied"
                } else {
                    "two effects"
                };
                return Err((
                    FailureKind::Repeated,
                    format!("the SDK's write {value} has {what}: {write:?}"),
                ));
            }
            excused_keys.insert(write.key);
        }
        for (key, ops) in
            calls.history.keys().enumerate().filter(|(key, _)| !excused_keys.contains(key))
        {
            match linearizability::check(ops) {
                Verdict::Linearizable => {}
                Verdict::Undecided(_) => stats.undecided_keys += 1,
                Verdict::Violation(index) => {
                    let (call, shown) = (trace::describe(&ops[index]), trace::around(ops, index));
                    let message = format!(
                        "{KEY_PREFIX}{key}: no order of the calls explains {call}\n{shown}"
                    );
                    return Err((FailureKind::Linearizability, message));
                }
            }
        }
        let checked = calls.eventual.check(staleness, &calls.history, &excused_keys);
        stats.retries.eventual_reads =
            checked.map_err(|message| (FailureKind::Staleness, message))?;
        Ok(())
    }
}

impl World {
    /// Records since when the leaders claim to have all ids. It runs five times a second, and at elections and crashes.
    pub(super) fn look_at_ids(&mut self, is_election: bool) {
        let Some(retrying) = &mut self.retrying else { return };
        let stale_reads = self.roles.iter().map(|it| it.stale_reads()).sum();
        retrying.calls.borrow_mut().eventual.note_stale_reads(stale_reads, self.now);
        retrying.elected_at.extend(is_election.then_some(self.now));
        if upgrade::who_is_old(&self.nodes).is_some() {
            retrying.unstamped_until = self.now + UPGRADE_NANOS;
        }
        let former_leaders = std::mem::take(&mut retrying.leaders);
        for (number, node) in self.nodes.iter().enumerate() {
            let Some(shard) = &node.shard else { continue };
            let (store, local) = (shard.store(), node.shell.clock.local(self.now));
            let members = shard.replication().into_iter().flat_map(|it| it.members.statuses());
            for leader in members.filter(|it| self.work.has_group(it.group)) {
                let ids_since = if leader.serves {
                    retrying.leaders.insert((number, leader.group));
                    store.memtable.ids_since(leader.ordinal, &store.groups)
                } else if former_leaders.contains(&(number, leader.group)) {
                    // It may have overwritten ids since the last sample, while it still served. Entries that it has
                    // skipped since then excuse nothing, because a serving leader skips none.
                    store.memtable.recent.complete_since()
                } else {
                    continue;
                };
                let nanos = ids_since.map_or(0, |at| local.since(at));
                // The node's clock may have run fast.
                let since = self.now.saturating_sub(nanos / 10 * 9);
                let range = store.groups.lineage(leader.ordinal).map(|it| it.range().clone());
                retrying.windows.push(Window {
                    group: leader.group,
                    range,
                    since,
                    seen_at: self.now,
                });
            }
        }
    }

    /// At the end of the run.
    pub(super) fn check_retries(&mut self) {
        let Some(retrying) = &self.retrying else { return };
        self.stats.retries.by_routers = self.roles.iter().map(|it| it.retried_writes()).sum();
        if let Err((kind, message)) = retrying.check(&self.work.staleness, &mut self.stats) {
            self.failure.take_if(|failure| failure.kind == FailureKind::Liveness);
            self.fail(kind, message);
        }
    }
}
