//! Decides which partitions are idle, and vouches for them in one heartbeat (**Rule (idle)**).
//!
//! ```text
//!   ticks, a segment each interval ─► at rest: the archive has its last record ─► idle: its leader confirms that
//!        ▲                                                                          │
//!        └──── a record, a lock, a split, a new digest or definition, no lease ─────┘
//! ```
//!
//! A table's partitions on one node wake together, because they share a segment anyway.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::rc::Rc;

use forebay_archive::format::RunId;
use forebay_archive::{Heartbeat, Heartbeats, Idle, TableKey, contradicted, micros};
use forebay_core::message::{PartitionFeed, Standing};
use forebay_core::planted::{self, Bug};

use super::state::{Checked, Partition, State, Table};
use super::{Failure, Pump};

/// What a pump knows about heartbeats.
#[derive(Debug, Default)]
pub(super) struct Pulse {
    /// Every shard should report its standings in this round or a later one.
    pub(super) round: u64,
    /// Counts the confirmations, and those that the last stored heartbeat includes.
    confirmed: u64,
    stored: u64,
    /// The series and time of the last attempt, and the groups and hashes in it.
    name: (u64, u64),
    members: BTreeSet<(u64, u64)>,
    /// The heartbeats that were in the future when the pump started.
    ahead: Option<Rc<Heartbeats>>,
}

impl Partition {
    /// Its last record, if the archive has that, and it vouches for the partition's range without a lock.
    fn resting_at(&self) -> Option<&Checked> {
        let (head, last) = (self.feed.as_ref()?.head, self.delivery.uploaded.as_ref()?);
        let is_last = head.hash == last.mark.hash || planted::has(Bug::IdleDespiteWrite);
        let is_closed = last.control.as_ref()?.1 == last.mark && last.mark.open_micros == 0;
        (is_last && is_closed && self.is_running() && !self.is_copying()).then_some(last)
    }

    /// Whether the leader has seen nothing that the archive lacks.
    fn is_confirmed(&self, listed: &PartitionFeed, standing: &Standing) -> bool {
        let Some(last @ Checked { control: Some((range, _)), .. }) = self.resting_at() else {
            return false;
        };
        // Verification needs one digest from after the last write, and any that differs.
        let has_new_digest = standing.checkpoint.is_some_and(|(slot, digest)| {
            slot >= last.stable_slot
                && last.checkpoint.is_none_or(|it| it.0 < last.stable_slot || it.1 != digest)
        });
        let is_last = listed.feed.as_ref().is_some_and(|it| it.head.hash == last.mark.hash);
        (is_last && !has_new_digest || planted::has(Bug::IdleDespiteWrite))
            && (!standing.has_locks || planted::has(Bug::IdleDespiteLock))
            && (standing.range_hash == Standing::hash_of(range)
                || planted::has(Bug::IdleDespiteSplit))
    }

    fn claim(&self, group: u64) -> Option<Idle> {
        let until_micros = self.delivery.idle_micros?;
        let uploaded = self.delivery.uploaded.as_ref()?;
        let (range, mark) = uploaded.control.clone()?;
        Some(Idle {
            run: RunId { group, incarnation: self.incarnation()? },
            mark,
            range,
            until_micros,
            recovered_micros: uploaded.recovered_micros,
        })
    }
}

impl Table {
    /// Whether the archive has its definition and all its known records.
    pub(super) fn is_at_rest(&self) -> bool {
        self.stored.as_ref().map(|(stored, _)| stored) == self.definition.as_ref()
            && self.partitions.values().all(|it| it.resting_at().is_some())
    }
}

impl State {
    /// Takes the standings in a listing. A table with a partition that they do not confirm gets ticks instead.
    pub(super) fn confirm(&mut self, listed: &[PartitionFeed], standings: &[Standing]) {
        for listed in listed {
            let Some(table) = self.tables.get_mut(&listed.table) else { continue };
            let Some(partition) = table.partitions.get_mut(&listed.group) else { continue };
            let found = standings.binary_search_by_key(&listed.group, |it| it.group).ok();
            match found.map(|at| &standings[at]).filter(|it| partition.is_confirmed(listed, it)) {
                Some(_) if table.tick_round >= self.pulse.round => {}
                Some(standing) => {
                    let idle_micros = &mut partition.delivery.idle_micros;
                    *idle_micros = Some(standing.until_micros).max(*idle_micros);
                    self.pulse.confirmed += 1;
                }
                None => table.ask_for_ticks(self.pulse.round),
            }
        }
    }

    pub(super) fn needs_standings(&self, shard: SocketAddr) -> bool {
        self.listings.get(&shard).is_none_or(|it| it.standings_round < self.pulse.round)
    }

    /// One heartbeat waits for all shards that respond.
    pub(super) fn needs_heartbeat(&self, shards: &[SocketAddr]) -> bool {
        let is_awaited = |shard: &SocketAddr| {
            self.needs_standings(*shard) && self.listings.get(shard).is_none_or(|it| !it.has_failed)
        };
        self.pulse.confirmed > self.pulse.stored && !shards.iter().any(is_awaited)
    }

    /// The next heartbeat, with its series and time. `random` names a new series.
    fn next_heartbeat(&mut self, interval_micros: u64, random: u64) -> ((u64, u64), Heartbeat) {
        let mut heartbeat = Heartbeat { interval_micros, ..Heartbeat::default() };
        for (id, table) in &self.tables {
            for idle in table.partitions.iter().filter_map(|(group, it)| it.claim(*group)) {
                heartbeat.tables.entry(*id).or_default().push(idle);
            }
        }
        let claims = || heartbeat.tables.values().flatten();
        let members = BTreeSet::from_iter(claims().map(|it| (it.run.group, it.mark.hash)));
        let until_micros = claims().map(|it| it.until_micros).max().unwrap_or(0);
        let pulse = &mut self.pulse;
        pulse.name = match !pulse.members.is_empty() && pulse.members.is_subset(&members) {
            true => (pulse.name.0, until_micros.max(pulse.name.1 + 1)),
            false => (random, until_micros),
        };
        pulse.members = members;
        (pulse.name, heartbeat)
    }
}

impl Pump {
    pub(super) async fn heartbeat(&self) -> Result<(), Failure> {
        let (confirmed, random) =
            (self.state.borrow().pulse.confirmed, self.archive.runtime().random());
        let (name, heartbeat) =
            self.state.borrow_mut().next_heartbeat(micros(self.options.interval), random);
        if !heartbeat.tables.is_empty() {
            self.archive.folder(self.cluster.id()).put_heartbeat(name, &heartbeat).await?;
        }
        let mut state = self.state.borrow_mut();
        state.pulse.stored = confirmed;
        for (table, claims) in heartbeat.tables {
            for idle in claims {
                if let Some(partition) = state.partition((table, idle.run.group)) {
                    partition.archived_micros = partition.archived_micros.max(idle.until_micros);
                }
            }
        }
        Ok(())
    }

    /// **Rule (idle).** If the clocks fall during a restart of all nodes, writes can get times for which a heartbeat has
    /// vouched. Those times stop being restorable before the segment `body`, with changes from `from_micros` on, is stored.
    /// `runs` are those in the segment.
    pub(super) async fn note_fallen_clock(
        &self,
        id: u64,
        from_micros: u64,
        body: &[u8],
        runs: &[&Checked],
    ) -> Result<(), Failure> {
        let table = TableKey { cluster: self.cluster.id(), id };
        let (since_micros, claims) = match self.with_table(id, |it| it.old_claims.take())? {
            Some(known) if known.0 <= from_micros => known,
            _ => (from_micros, self.archive.idle_claims(table, from_micros).await?),
        };
        // **Rule (one history).** Lost members and the recovered range contradict each other with correct clocks.
        let is_same_history = |claim: &&Idle| {
            let others = runs.iter().filter(|it| it.recovered_micros != claim.recovered_micros);
            others
                .filter_map(|it| it.control.as_ref())
                .all(|(range, _)| !range.overlaps(&claim.range))
        };
        let reaching = claims.iter().filter(|it| it.until_micros >= from_micros);
        let reaching = Vec::from_iter(reaching.filter(is_same_history).cloned());
        if !reaching.is_empty()
            && !planted::has(Bug::IgnoreFallenClock)
            && let Some(mut period) = contradicted(&reaching, body)
        {
            period.until_micros += 1;
            self.archive.table_folder(table).put_skipped(period).await?;
            tracing::warn!(table = id, "{}", forebay_archive::Error::Skipped(period));
        }
        self.with_table(id, |it| it.old_claims = Some((since_micros, claims)))
    }

    /// **Rule (rising timestamps).** The time that the table's ticks must pass: a heartbeat's, if the clocks have
    /// fallen since.
    pub(super) async fn vouched_micros(&self, table: u64) -> Result<u64, Failure> {
        if self.state.borrow().pulse.ahead.is_none() {
            let now_micros = self.archive.runtime().now_micros();
            let ahead = self.archive.heartbeats(self.cluster.id(), now_micros).await?;
            self.state.borrow_mut().pulse.ahead = Some(ahead);
        }
        let state = self.state.borrow();
        let claims = state.pulse.ahead.iter().flat_map(|it| it.of(table));
        Ok(claims.map(|it| it.until_micros).max().unwrap_or(0))
    }
}
