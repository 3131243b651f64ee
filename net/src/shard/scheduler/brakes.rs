//! Holds clients' writes for a partition while its index or stream lags.
//!
//! The partition's [change log](forebay_core::changes::Queue::allowance) says how many writes each delivery allows.
//! The others wait in a queue of that partition, so that they block no other.

use std::collections::BTreeMap;

use forebay_core::changes::Allowance;
use forebay_core::message::Kind;
use forebay_core::message::transact::ArchivedTransactRequest;
use forebay_core::time::Nanos;
use forebay_storage::store::GroupOrdinal;

use super::{Class, group_named};
use crate::shard::groups::tables::Position;
use crate::shard::request::dispatch::{Payload, message};
use crate::shard::request::waiting::{Request, Then, Wait};
use crate::shard::{Caller, Shard};

#[derive(Debug)]
struct Brake {
    /// Writes that may still pass. A batch can overdraw it.
    credit: i64,
    until: Nanos,
}

/// The partitions whose writes are slowed.
#[derive(Debug, Default)]
pub(in crate::shard) struct Brakes {
    by_group: BTreeMap<GroupOrdinal, Brake>,
    /// When a brake next has new credit, or ends.
    pub(in crate::shard) due_at: Option<Nanos>,
}

impl Brakes {
    #[inline]
    pub(in crate::shard) fn is_empty(&self) -> bool {
        self.by_group.is_empty()
    }

    /// Sets how many writes the partition takes until the next delivery; None releases its brake.
    pub(in crate::shard) fn set(
        &mut self,
        group: GroupOrdinal,
        allowance: Option<Allowance>,
        now: Nanos,
    ) {
        if allowance.is_some() || self.by_group.contains_key(&group) {
            let (writes, hold_micros) = allowance.map_or((0, 0), |it| (it.writes, it.hold_micros));
            let until = now + hold_micros * Nanos::PER_MICRO;
            self.by_group.insert(group, Brake { credit: writes as i64, until });
            self.due_at = Some(now);
        }
    }

    pub(super) fn groups(&self) -> impl Iterator<Item = GroupOrdinal> {
        self.by_group.keys().copied()
    }

    fn is_open(&self, group: GroupOrdinal, now: Nanos) -> bool {
        self.by_group.get(&group).is_none_or(|it| it.credit > 0 || now >= it.until)
    }

    fn charge(&mut self, group: GroupOrdinal, writes: usize) {
        self.by_group.entry(group).and_modify(|it| it.credit -= writes as i64);
    }
}

impl Shard {
    /// The partition whose brake an arriving request has to wait for.
    pub(in crate::shard) fn braked_by(
        &mut self,
        caller: Caller,
        payload: &[u8],
    ) -> Option<GroupOrdinal> {
        if self.groups.brakes.is_empty() || Class::of(caller.kind, payload) != Class::Client {
            return None;
        }
        let (group, writes) = self.writes_of(caller, payload)?;
        if !self.groups.brakes.is_open(group, self.groups.now)
            || self.requests.waiting.has(Wait::Brake(group))
        {
            return Some(group);
        }
        self.groups.brakes.charge(group, writes);
        None
    }

    /// The partition of a request's first write, and its writes. A request whose number is unknown counts as one, and
    /// the next delivery settles the difference.
    fn writes_of(&mut self, caller: Caller, payload: &[u8]) -> Option<(GroupOrdinal, usize)> {
        let groups = &self.groups;
        match caller.kind {
            Kind::Change => Some((groups.running(group_named(caller.kind, payload)?)?, 1)),
            Kind::Transact => {
                let key = &message::<ArchivedTransactRequest>(payload).ok()?.key;
                let table = groups.tables.get(caller.table).ok()?;
                Some((table.partition_at(&groups.store, Position::At(key), 0).ok()?.0, 1))
            }
            _ => {
                let cost = self.items.request_cost(groups, caller, payload)?;
                Some((cost.target.group, cost.items))
            }
        }
    }

    /// Runs the writes that deliveries have allowed.
    pub(in crate::shard) fn resume_braked(&mut self) {
        let now = self.groups.now;
        if self.groups.brakes.due_at.is_none_or(|at| at > now && !self.groups.stopping) {
            return;
        }
        for group in Vec::from_iter(self.groups.brakes.groups()) {
            while (self.groups.brakes.is_open(group, now) || self.groups.stopping)
                && let Some(request) = self.requests.waiting.pop(Wait::Brake(group))
            {
                self.release(group, request);
            }
        }
        let Brakes { by_group, due_at } = &mut self.groups.brakes;
        by_group.retain(|_, it| now < it.until);
        *due_at = by_group.values().map(|it| it.until).min();
    }

    fn release(&mut self, group: GroupOrdinal, Request { caller, then }: Request) {
        let Then::Run(payload, progress) = then else {
            unreachable!("only requests are braked, never responses")
        };
        self.end_stall(caller);
        let writes = self.writes_of(caller, &payload).map_or(0, |(_, writes)| writes);
        self.groups.brakes.charge(group, writes);
        self.run(caller, Payload::Copied(payload), progress);
    }
}
