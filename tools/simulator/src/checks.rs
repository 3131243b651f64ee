//! Schedules the checks: during a run, between its stages, and at its end.
//!
//! ```text
//!   setup ─► work ──────────────────────────────► drain ─► audit ─► all the same ─► over
//!            five times a second: invariants      2 s     20 s     40 s
//! ```

use forebay_core::paxos::MemberRole;

use super::agreement::Whose;
use super::archive::Archiving;
use super::linearizability::{self, Verdict};
use super::queue::What;
use super::workload::{Stage, Workload};
use super::world::World;
use super::{FailureKind, leases, membership, splits};

const MILLI: u64 = 1_000_000;
const SECOND: u64 = 1_000_000_000;

/// How often the nodes are looked at.
pub(super) const INSPECT_NANOS: u64 = 200 * MILLI;
/// How often nodes without a cluster are looked for.
const TAKE_IN_NANOS: u64 = SECOND;
/// How often a trace says how they stand.
const DESCRIBE_NANOS: u64 = 10 * SECOND;
/// Log entries that replicas may compare in [`DESCRIBE_NANOS`]. Runs with indexes reach a third of it.
const ENTRIES_MAX: u64 = 60_000;
/// The table must have been made by then.
pub(super) const SETUP_NANOS_MAX: u64 = 2_900 * MILLI;
/// After the last fault, clients succeed within this time.
pub(super) const LIVENESS_NANOS: u64 = 5 * SECOND;
/// What is under way when the clients stop has an outcome by then.
pub(super) const DRAIN_NANOS: u64 = 2 * SECOND;
/// And everything was read once more by then.
const AUDIT_NANOS_MAX: u64 = 20 * SECOND;
/// By then groups are whole, and what replicas end at is in everybody's checkpoint.
const SETTLE_NANOS_MAX: u64 = 40 * SECOND;

impl World {
    /// Says how every node stands.
    pub(super) fn describe_nodes(&mut self) {
        self.describe_roles();
        let refusals = &self.work.refusals;
        self.trace.say(self.now, || format!("refusals since the last look: {refusals:?}"));
        self.work.refusals.clear();
        for (number, node) in self.nodes.iter().enumerate().filter(|(_, node)| node.exists()) {
            let Some(shard) = &node.shard else {
                self.trace.say(self.now, || format!("node {number} is down: {:?}", node.down));
                continue;
            };
            let stats = shard.store().stats();
            self.trace.say(self.now, || {
                format!(
                    "node {number}: log {} to {} (durable {}), {} free; checkpoint {}; {:?}",
                    stats.trim_lsn,
                    stats.next_lsn,
                    stats.durable_lsn,
                    stats.log_free_bytes,
                    stats.checkpoint_number,
                    shard.store().failure()
                )
            });
            self.trace.say(self.now, || {
                format!(
                    "  pages: {} blocks live, {} free; {} bytes returned, {} to merge; rejects {:?}",
                    stats.pages_live_blocks,
                    stats.pages_free_blocks,
                    stats.pages_returned_bytes,
                    stats.overlay_active_bytes + stats.overlay_frozen_bytes,
                    shard.store().rejected_claim()
                )
            });
            for status in shard.replication().into_iter().flat_map(|r| r.members.statuses()) {
                let figures = status.figures;
                let members =
                    shard.replication().into_iter().flat_map(|it| it.members_of(status.ordinal));
                let members = Vec::from_iter(members.map(|it| (it.peer.0, it.role)));
                self.trace.say(self.now, || {
                    format!(
                        "  group {}: {:?}{}{}, {} held, {} chosen, {} applied, {} trimmed, {:?}; {members:?}",
                        status.group,
                        figures.role,
                        if status.serves { ", serves" } else { "" },
                        if status.needs_snapshot { ", needs a snapshot" } else { "" },
                        figures.last_slot,
                        figures.chosen_slot,
                        figures.applied_slot,
                        figures.trimmed_slot,
                        figures.promised,
                    )
                });
            }
        }
    }

    pub(super) fn inspect(&mut self) {
        self.queue.push(self.now + INSPECT_NANOS, What::Inspect);
        if self.now.is_multiple_of(DESCRIBE_NANOS) {
            self.describe_nodes();
            let total = self.agreement.entries_compared();
            let entries = total - std::mem::replace(&mut self.stats.entries_compared, total);
            if entries > ENTRIES_MAX {
                let seconds = DESCRIBE_NANOS / SECOND;
                let message = format!("{entries} log entries were compared in {seconds} s");
                return self.fail(FailureKind::Flood, message);
            }
        }
        let mut differs = None;
        for (number, node) in self.nodes.iter().enumerate() {
            let Some(store) = node.shard.as_ref().map(|shard| shard.store()) else { continue };
            for (ordinal, descriptor) in store.groups.list() {
                let mut members = store.groups.members();
                let member = members.find(|(other, _, _)| *other == ordinal);
                let (group, id) = (descriptor.id.0, member.map_or(0, |(_, id, _)| id.0));
                let whose = Whose { node: number, group, member: id };
                if let Some(origin) =
                    store.groups.lineage(ordinal).and_then(|lineage| lineage.origin())
                {
                    self.agreement.descends(group, origin.parent);
                }
                if member.is_some_and(|(_, _, role)| role == MemberRole::Log) {
                    self.agreement.has_no_state(whose);
                }
                let observed = self.agreement.observe(whose, &store.groups.stats(ordinal));
                differs = differs.or(observed.err());
            }
        }
        if let Some(message) = differs.or_else(|| self.false_alarm()) {
            return self.fail(FailureKind::Agreement, message);
        }
        if let Some(message) = leases::two_leaseholders(&self.nodes, self.now)
            .or_else(|| leases::leased_without_name(&self.nodes, self.now))
        {
            return self.fail(FailureKind::Lease, message);
        }
        self.look_who_serves();
        self.look_at_leaders();
        self.look_at_far_zones();
        self.note_splits();
        self.split_passing();
        self.stats.lapsed += leases::lapsed(&self.nodes, self.now);
        self.hear();
        self.look_for_pauses();
        if self.options.drives {
            self.fail_drives();
        }
        self.look_at_memds();
        self.look_at_ids(false);
        (0..self.nodes.len()).for_each(|number| self.set_wall_clock(number));
        if self.options.archive {
            self.look_at_archive();
        }
        if self.indexing.is_some() {
            self.look_at_indexes();
        }
        if self.options.transactions {
            self.look_at_transactions();
        }
        self.note_members();
        self.look_at_repair();
        if self.options.moves {
            self.order_drains();
        }
        if self.options.shard_moves {
            self.resize_nodes();
        }
        if self.options.rebuilds {
            self.pace_copies();
        }
        if self.now.is_multiple_of(TAKE_IN_NANOS) {
            self.take_in();
            self.strike_out();
            self.tell_moves();
            self.finish_upgrade();
        }
        if self.work.audit_is_over() && self.what_is_left().is_none() && !self.looks_closer() {
            self.work.stage = Stage::Over;
        }
    }

    /// Why a run is not over yet.
    fn what_is_left(&self) -> Option<String> {
        let table = self.work.table.as_ref()?;
        let unserved = || splits::what_is_unserved(&self.nodes, table, self.now);
        let nobodys = || splits::what_is_nobodys(&self.nodes, &self.work);
        (self.archiving.as_ref().and_then(Archiving::what_is_left))
            .or_else(|| self.indexing.as_ref()?.what_is_left())
            .or_else(|| self.transacting.as_ref()?.what_is_left())
            .or_else(|| membership::what_is_left(&self.nodes, self.now))
            .or_else(|| self.what_stays_linked())
            .or_else(unserved)
            .or_else(nobodys)
            .or_else(|| self.far_zones.as_ref()?.what_is_left(self.now))
            .or_else(|| self.what_has_not_moved())
            .or_else(|| self.what_is_not_resized())
    }

    /// A node that says of its groups what cannot be.
    fn false_alarm(&mut self) -> Option<String> {
        let expected = self.agreement.expects_differences();
        let mut ended = 0;
        let alarm = self.nodes.iter().find_map(|node| {
            let replication = node.shard.as_ref()?.replication()?;
            let (compared, different) = replication.comparisons.compared();
            ended += compared;
            let number = node.number;
            if different > 0 && !expected {
                return Some(format!("node {number} finds replicas to differ that are the same"));
            }
            // The verification would hide every fault of a rebuild: it only makes another attempt.
            if node.shard.as_ref()?.store().stats().rebuilds_different > 0 && !expected {
                return Some(format!(
                    "node {number} has rebuilt a replica that is not its source's"
                ));
            }
            let (group, _, _) = replication.members.contradicted().next()?;
            Some(format!("node {number} finds the log of group {group} contradicted"))
        });
        self.stats.comparisons = self.stats.comparisons.max(ended);
        alarm
    }

    pub(super) fn stage(&mut self) {
        let (set_up, end) = (self.options.setup_nanos_max(), self.options.nanos);
        match self.now {
            now if now == set_up && self.work.table.is_none() => {
                self.fail(FailureKind::Liveness, "no table could be made before the first fault");
            }
            now if now == set_up => {
                self.elections_before = self.options.gray.then_some(self.leases.elections);
            }
            now if now == self.healed_at + LIVENESS_NANOS => {
                let Workload { last_write, last_read, .. } = self.work;
                let healed = self.healed_at;
                self.look_at_routed(healed);
                self.is_live = last_write > healed && last_read > healed;
                if !self.is_live {
                    let message = format!(
                        "all faults had ended at {healed} ns, and {LIVENESS_NANOS} ns later no \
                         write or no read that began after that has succeeded (the last that did \
                         began at {last_write} and {last_read} ns)"
                    );
                    self.fail(FailureKind::Liveness, message);
                }
            }
            now if now == end => {
                self.work.stage = Stage::Drain;
                self.queue.push(now + DRAIN_NANOS, What::Stage);
            }
            now if now == end + DRAIN_NANOS => {
                self.work.begin_audit();
                self.set_audit_deadline();
                self.queue.push(self.audit_until + SETTLE_NANOS_MAX, What::Stage);
                (0..self.clients.len()).for_each(|client| self.wake_client(client));
            }
            now if now == self.audit_until => {
                if !self.work.audit_is_over() {
                    let left = self.work.targets.len() + self.work.auditing;
                    let message = format!("{left} keys could not be read in the end");
                    self.fail(FailureKind::Liveness, message);
                }
            }
            // The first reading's deadline, which a second reading has replaced.
            now if now == end + DRAIN_NANOS + AUDIT_NANOS_MAX => {}
            _ => {
                let left = self.what_is_left().unwrap_or_default();
                let message = format!("the replicas do not come to the same end: {left}");
                self.fail(FailureKind::Liveness, message);
            }
        }
    }

    /// Gives a reading of all keys that begins now its own deadline.
    pub(super) fn set_audit_deadline(&mut self) {
        self.audit_until = self.now + AUDIT_NANOS_MAX;
        self.queue.push(self.audit_until, What::Stage);
    }

    pub(super) fn check_ages(&mut self) {
        self.stats.ages_checked = self.work.staleness.len();
        let keys: Vec<_> = self.work.history.keys().collect();
        let Some((at, message)) = self.work.staleness.check(&self.work.ledger, &keys) else {
            return;
        };
        self.now = at;
        self.failure = None;
        self.fail(FailureKind::Staleness, message);
    }

    pub(super) fn check_histories(&mut self) {
        let mut found = None;
        for (key, ops) in self.work.history.keys().enumerate() {
            match linearizability::check(ops) {
                Verdict::Linearizable => {}
                Verdict::Undecided(index) => {
                    self.stats.undecided_keys += 1;
                    let shown = || super::trace::around(ops, index);
                    self.trace
                        .say(self.now, || format!("register-{key} is undecided:\n{}", shown()));
                }
                Verdict::Violation(index) => {
                    let at = ops[index].ended_at;
                    if found.as_ref().is_none_or(|(first, _, _)| at < *first) {
                        found = Some((at, key, index));
                    }
                }
            }
        }
        let Some((_, key, index)) = found else { return };
        let ops = self.work.history.keys().nth(key).expect("found there");
        let shown = super::trace::around(ops, index);
        let message = format!(
            "register-{key}: no order of the operations explains the answer to {}\n{shown}",
            super::trace::describe(&ops[index])
        );
        self.now = ops[index].ended_at;
        self.failure = None;
        self.fail(FailureKind::Linearizability, message);
    }
}
