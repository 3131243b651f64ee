//! The shard's metrics and status, which it publishes for the control lane. [`outages`] tracks what
//! clients cannot do.

mod conditions;
mod latency;
mod outages;
mod usage;
mod zones;

use forebay_core::derived::base_names;
use forebay_core::liveness::Peer;
use forebay_core::message::{ErrorCode, Kind};
use forebay_core::paxos::{MemberRole, RoleName};
use forebay_core::plural::counted;
use forebay_core::table::TableDescription;
use forebay_core::time::Nanos;
use forebay_core::transaction::HOME_TABLE;
use forebay_storage::block::BLOCK_BYTES;
use forebay_storage::store::{GroupOrdinal, StoreFailure, StoreStats};

use crate::link::Links;
use crate::metrics::PartitionStatus;
use crate::metrics::{LeaveNote, METRIC_NAMES, RiskNote, ShardMetrics, ShardPhase};
use crate::rejections::RefusalDetails;
use crate::replication::{Cause, ComparisonStatus, Leave, Replication, Topology};
use crate::shard::Shard;
use crate::shard::groups::Groups;
use forebay_wire::availability::{CANARY_FEATURES_TABLE, CANARY_TABLE, HISTORY_TABLE};
use outages::{Unserved, is_leaderless};

/// How often the expensive gauges are updated.
const PUBLISH_NANOS: u64 = Nanos::PER_SECOND / 4;
/// A shard is idle after so long without an application's request or replicated write. Requests that a network fault
/// keeps away must not make it idle before its links have been probed.
const IDLE_NANOS: u64 = 10 * Nanos::PER_SECOND;
/// A walk over all groups takes about 2 µs for each, and is followed by this pause for each: 1% of the core.
const WALK_PAUSE_NANOS: u64 = 250 * Nanos::PER_MICRO;
const WALK_PAUSE_NANOS_MAX: u64 = 5 * Nanos::PER_SECOND;

/// The number of request kinds, at the start of the list, that read or write items.
pub(super) const ITEM_REQUEST_KINDS: usize = Kind::BatchWrite as usize;

pub(super) fn request_index(kind: Kind) -> usize {
    let index = (kind as u16 as usize).wrapping_sub(1);
    index.min(METRIC_NAMES.requests.len() - 1)
}

pub(super) fn reply_index(code: ErrorCode) -> usize {
    let at = ErrorCode::ALL.iter().position(|other| *other == code);
    1 + at.expect("every code is listed")
}

/// False for the tables that canaries keep busy, and for their indexes and streams.
fn is_for_applications(table: &str) -> bool {
    ![CANARY_TABLE, CANARY_FEATURES_TABLE, HISTORY_TABLE, HOME_TABLE].contains(&table)
        && base_names(table) != [CANARY_FEATURES_TABLE]
}

/// Remembers what the shard has already logged and published.
#[derive(Debug, Default)]
pub(super) struct Observer {
    /// Details of rejected connections and frames, queued for the log.
    refusal_details: RefusalDetails,
    /// The risks to groups that have already been logged.
    risks_told: Vec<(Cause, Option<Peer>)>,
    conditions: conditions::LoggedConditions,
    lease_warning: zones::LeaseWarning,
    failed_reported: bool,
    units: usage::PublishedUnits,
    pub(super) unserved: Unserved,
    pub(super) wal: latency::WalTimer,
    /// When the gauges are next brought up to date.
    pub(super) publish_at: Nanos,
    /// The same for those that need a walk over all groups.
    walk_at: Nanos,
    /// When the shard becomes idle. Each request of an application postpones that. It is None until the first walk,
    /// because a shard that starts is not idle.
    idle_at: Option<Nanos>,
    /// The last publication had no walk, so that another must follow even if the shard is idle.
    pub(super) owes_walk: bool,
}

impl Shard {
    /// Whether the gauges were brought up to date in the turn at `now`.
    #[must_use]
    pub fn published_at(&self, now: Nanos) -> bool {
        self.observer.publish_at == now + PUBLISH_NANOS
    }

    /// Puts the gauges where the control lane reads them, a few times a second.
    pub(super) fn observe(&mut self) {
        let metrics = &self.groups.context.metrics;
        // In every turn, because the node's table services start on it.
        let feature_tables =
            self.control.system.leader().map_or(0, |lead| lead.deriving.listed_count());
        metrics.feature_tables.set(feature_tables as u64);
        let pairings = self.control.system.leader().map(|lead| lead.credentials.pairings());
        metrics.paired_regions.set(pairings.map_or(0, |it| it.peers.len() as u64));
        let is_ready = metrics.phase() == ShardPhase::Recovering && self.is_ready();
        let has_joined = metrics.clusterless_since_boottime_nanoseconds.get() > 0
            && self.groups.cluster().is_some();
        if self.groups.now < self.observer.publish_at && !is_ready && !has_joined {
            return;
        }
        self.items.metering.count_merged(&mut self.groups);
        self.log_slow_requests();
        let metrics = &self.groups.context.metrics;
        self.observer.publish_at = self.groups.now + PUBLISH_NANOS;
        let walks = self.groups.now >= self.observer.walk_at
            || has_joined
            || self.groups.stopping
            || is_ready;
        self.observer.owes_walk = !walks;
        if walks {
            self.observer.walk_at = self.groups.now + self.groups.walk_pause_nanos();
        }
        metrics.connections_open.set(self.requests.connections.open_count() as u64);
        let cluster =
            self.groups.replication.as_deref_mut().filter(|known| known.topology().is_some());
        let mut leaderless = None;
        if let Some(replication) = cluster {
            if walks {
                leaderless = Some(observe_members(metrics, replication, self.groups.now));
                let (told, shares_zones) =
                    (&mut self.observer.risks_told, self.control.settings.shares_zones);
                observe_risks(metrics, replication, told, shares_zones, self.groups.now);
            }
            self.observer.conditions.observe(metrics, replication, self.groups.now);
            self.observer.lease_warning.observe(metrics, replication);
            observe_links(metrics, &replication.mesh.links);
            if replication.me().peer.is_first_shard() {
                metrics.publish_nodes_down(replication.nodes_down(self.groups.now));
            }
            replication.take_refusals(&mut self.observer.refusal_details);
            metrics.publish_refusals(&mut self.observer.refusal_details);
        }
        metrics.connections_paused.set(self.requests.connections.paused_count() as u64);
        self.observer.units.publish(&self.groups, &self.items.metering.admission, walks);
        let consumed = self.items.metering.admission.consumed_by_all();
        metrics.consumed_read_half_units.set_total(consumed.units[0].halves);
        metrics.consumed_write_units.set_total(consumed.units[1].halves / 2);
        metrics.consumed_search_bytes.set_total(consumed.search_bytes);
        metrics.searches_delayed.set_total(consumed.searches_delayed);
        metrics.reads_throttled.set_total(consumed.throttled[0]);
        metrics.writes_throttled.set_total(consumed.throttled[1]);
        let gac_lost_since = self.items.metering.gac_lost_since(self.groups.now);
        metrics.gac_lost_since_boottime_nanoseconds.set(gac_lost_since.map_or(0, |at| at.0.max(1)));
        metrics.pending_replies.set(self.requests.waiting.counts().chosen as u64);
        metrics.waiting_writes.set(self.requests.waiting.counts().space as u64);
        let archive = self.control.system.leader().and_then(|lead| lead.archiving.archive());
        let needs_upkeep =
            self.control.system.leader().is_some_and(|it| it.credentials.needs_upkeep());
        metrics.access_upkeep_wanted.set(needs_upkeep.into());
        metrics.archive_configured.set(archive.is_some().into());
        metrics
            .archive_wanted
            .set((archive.is_none() && self.control.relay.awaits_archive()).into());
        // The node's table services start on the first queue.
        if walks || metrics.change_queues.get() == 0 {
            metrics.change_queues.set(self.groups.partitions.queue_count() as u64);
        }
        let used =
            Vec::from_iter(self.groups.partitions.used_locks(&self.groups.store).map(|(_, it)| it));
        let (locks, now_micros) = (|| used.iter(), self.groups.unix_micros());
        metrics.transaction_partitions.set(used.len() as u64);
        metrics.transaction_locks.set(locks().map(|it| it.count() as u64).sum());
        let oldest_micros = locks().map(|it| it.oldest_micros(now_micros)).max().unwrap_or(0);
        metrics
            .transaction_oldest_lock_nanoseconds
            .set(oldest_micros.saturating_mul(Nanos::PER_MICRO));
        metrics.partitions_undivided.set(self.control.size_splits.pending_count());
        metrics.waiting_reads.set(self.requests.waiting.counts().page as u64);
        metrics.waiting_page_reads.set(self.requests.waiting.pages() as u64);
        self.groups.observe_store(&self.groups.store.stats());
        let phase = if self.groups.store.failure().is_some() {
            ShardPhase::Failed
        } else if self.groups.stopping {
            ShardPhase::Stopping
        } else if self.is_ready() {
            ShardPhase::Serving
        } else {
            ShardPhase::Recovering
        };
        // First, so that `/health` never finds a node serving that is in no cluster.
        self.observer.observe_unserved(&self.groups, &self.control, leaderless);
        metrics.set_phase(phase);
        self.items.metering.refresh(&self.groups, &mut self.requests);
        if !walks {
            return;
        }
        let tables = &self.groups.tables;
        self.requests.by_table.publish(
            &metrics.tables,
            |id| tables.get(id).ok().map(|table| table.description.name.as_str()),
            tables.iter().map(|table| table.description.name.as_str()),
        );
        self.observe_activity();
        let partitions = self.partition_status();
        // A reader holds the list at this moment: it is published again after the next walk.
        let _ = self.groups.context.metrics.publish_partitions(partitions);
    }

    /// Decides whether the shard is idle. Applications' requests since the last walk postpone that.
    fn observe_activity(&mut self) {
        let Groups { tables, now, .. } = &self.groups;
        let requested = self.items.metering.admission.requested().map(GroupOrdinal);
        if self.observer.idle_at.is_none()
            || requested.filter_map(|it| tables.name_of(it)).any(is_for_applications)
        {
            self.observer.postpone_idleness(&mut self.groups);
        } else if self.observer.idle_at <= Some(*now)
            && let Some(cluster) = self.groups.cluster_mut()
        {
            cluster.set_idle(true);
        }
    }

    fn partition_status(&self) -> Vec<PartitionStatus> {
        let mut list = Vec::with_capacity(self.groups.tables.partition_count());
        for table in self.groups.tables.iter() {
            for (group, range) in table.partitions() {
                let (first_hash, last_hash) = range.hashes();
                let figures = self.groups.store.groups.stats(group);
                let TableDescription { id, name, .. } = &*table.description;
                let consumed = self.items.metering.admission.consumed(group.0);
                list.push(PartitionStatus {
                    group: figures.id.0,
                    table: id.0,
                    table_name: name.clone(),
                    first_hash,
                    last_hash,
                    items: figures.items,
                    bytes: figures.bytes,
                    read_half_units: consumed.units[0].halves,
                    write_units: consumed.units[1].halves / 2,
                    reads_throttled: consumed.throttled[0],
                    writes_throttled: consumed.throttled[1],
                    ballot: figures.ballot,
                    chosen_slot: figures.chosen_slot.0,
                    applied_slot: figures.applied_slot.0,
                    checkpoint_slot: figures.checkpoint_slot.0,
                    compared: self.groups.comparison(group),
                    leads: self.groups.leads(group),
                    split: self.control.describe_split(&self.groups, group),
                });
            }
        }
        list
    }
}

impl Observer {
    /// Notes that a group has applied entries. An application's write ends idleness at once: a burst of writes can
    /// stall the shard, and more frequent heartbeats let its lease outlast a longer stall.
    #[inline]
    pub(super) fn note_applied(&mut self, groups: &mut Groups, group: GroupOrdinal) {
        let was_just_postponed = self.idle_at > Some(groups.now + (IDLE_NANOS - PUBLISH_NANOS));
        if !was_just_postponed && groups.tables.name_of(group).is_some_and(is_for_applications) {
            self.postpone_idleness(groups);
        }
    }

    fn postpone_idleness(&mut self, groups: &mut Groups) {
        self.idle_at = Some(groups.now + IDLE_NANOS);
        groups.cluster_mut().into_iter().for_each(|cluster| cluster.set_idle(false));
    }

    /// Logs the store's failure, once.
    pub(super) fn report_failure(&mut self, groups: &Groups) {
        if !self.failed_reported {
            self.failed_reported = true;
            let reason = groups.store.failure().map_or_else(String::new, |error| error.to_string());
            if let Some(StoreFailure::Forgotten { by, .. }) = groups.store.failure()
                && let Some(replication) = &groups.replication
            {
                tracing::error!(
                    "shard {} has lost writes: {} has seen a later position of its WAL. The data \
                     directory was restored from an older backup, or the disk lost the end of the \
                     WAL. The shard's replicas are discarded and rebuilt from the other nodes",
                    groups.context.shard,
                    replication.mesh.name_of(by),
                );
                return;
            }
            tracing::error!(
                "shard {} stopped serving: {reason}. Restart the node to recover its durable data.",
                groups.context.shard
            );
        }
    }
}

impl Groups {
    /// The time for periodic work that is due at `at`. On an idle shard, the work waits for the turn of the next
    /// heartbeat, which saves a wake-up.
    #[inline]
    pub(super) fn defer_if_idle(&self, at: Nanos) -> Nanos {
        self.cluster().and_then(Replication::idle_pause).map_or(at, |pause| at.max(pause.end))
    }

    /// The least time between two periodic walks over all groups.
    pub(super) fn walk_pause_nanos(&self) -> u64 {
        let places = self.replication.as_deref().map_or(0, Replication::places);
        (u64::from(places) * WALK_PAUSE_NANOS).min(WALK_PAUSE_NANOS_MAX)
    }

    fn observe_store(&self, stats: &StoreStats) {
        let metrics = &self.context.metrics;
        metrics.log_written_bytes.set_total(stats.log.written_bytes);
        metrics.log_entry_bytes.set_total(stats.log.payload_bytes);
        metrics.log_batches.set_total(stats.log.batches);
        metrics.log_entries.set_total(stats.log.records);
        metrics.log_copied_records.set_total(stats.log_copied_records);
        metrics.log_compaction_written_bytes.set_total(stats.log_compaction_written_bytes);
        metrics.pages_leaf_written_bytes.set_total(stats.cache.written.leaf_bytes);
        metrics.pages_interior_written_bytes.set_total(stats.cache.written.interior_bytes);
        metrics.pages_change_log_written_bytes.set_total(stats.cache.written.change_log_bytes);
        metrics.pages_extent_written_bytes.set_total(stats.cache.written.extent_bytes);
        metrics.log_compaction_read_bytes.set_total(stats.log_compaction_read_bytes);
        metrics.pages_leaf_read_bytes.set_total(stats.cache.read.leaf_bytes);
        metrics.pages_interior_read_bytes.set_total(stats.cache.read.interior_bytes);
        metrics.pages_change_log_read_bytes.set_total(stats.cache.read.change_log_bytes);
        metrics.pages_extent_read_bytes.set_total(stats.cache.read.extent_bytes);
        metrics.log_batches_in_flight.set(stats.log_batches_in_flight);
        metrics.log_durable_lsn.set(stats.durable_lsn.0);
        metrics.log_next_lsn.set(stats.next_lsn.0);
        metrics.log_oldest_lsn.set(stats.trim_lsn.0);
        metrics.log_free_bytes.set(stats.log_free_bytes);
        metrics.log_capacity_bytes.set(stats.log_capacity_bytes);
        metrics.cache_hits.set_total(stats.cache.hits);
        metrics.cache_misses.set_total(stats.cache.misses);
        metrics.cache_evictions.set_total(stats.cache.evictions);
        metrics.cache_used_bytes.set(stats.cache.resident_bytes);
        metrics.cache_capacity_bytes.set(stats.cache_capacity_bytes);
        metrics.overlay_active_bytes.set(stats.overlay_active_bytes);
        metrics.overlay_frozen_bytes.set(stats.overlay_frozen_bytes);
        metrics.overlay_capacity_bytes.set(stats.overlay_capacity_bytes);
        metrics.checkpoint_number.set(stats.checkpoint_number);
        metrics.checkpoint_finished_boottime_nanoseconds.set(stats.checkpoint_finished_at.0);
        metrics.checkpoint_duration_microseconds.set(stats.checkpoint_nanos / Nanos::PER_MICRO);
        metrics.checkpoint_written_bytes.set_total(stats.checkpoint_written_bytes);
        metrics
            .checkpoint_written_pages
            .set_total(stats.checkpoint_written_bytes / stats.page_bytes);
        metrics.pages_file_bytes.set(stats.pages_file_bytes);
        metrics.pages_live_bytes.set(stats.pages_live_blocks * BLOCK_BYTES as u64);
        metrics.pages_dropped_bytes.set(stats.pages_dropped_bytes);
        metrics.pages_returned_bytes.set(stats.pages_returned_bytes);
        metrics.pages_moved_bytes.set_total(stats.pages_moved_bytes);
        metrics.pages_free_blocks.set(stats.pages_free_blocks);
        let scrub = self.store.scrubber.stats();
        metrics.scrub_pages.set_total(scrub.pages);
        metrics.scrub_damaged_pages.set_total(scrub.damaged);
        metrics.scrub_passes.set_total(scrub.passes);
        metrics.scrub_passed_boottime_nanoseconds.set(scrub.passed_at.0);
        metrics.damage_found.set_total(stats.page_read_errors + scrub.damaged);
        metrics.damage_pages_found.set_total(stats.damaged_pages);
        metrics.damage_pages_repaired.set_total(stats.repaired_pages);
        metrics.damage_members.set(stats.members_damaged);
        metrics.damage_log_ranges.set_total(stats.log_damaged_ranges);
        metrics.damage_members_lost.set(stats.members_lost);
        metrics.snapshots_installed.set_total(stats.snapshots_installed);
        metrics.snapshots_given_up.set_total(stats.snapshots_given_up);
        metrics.snapshot_served_bytes.set_total(stats.snapshot_served_bytes);
        metrics.snapshot_arrived_bytes.set(stats.snapshot_arrived_bytes);
    }

    /// What the last comparison of the group's replicas came to, if it is led here.
    fn comparison(&self, group: GroupOrdinal) -> Option<ComparisonStatus> {
        let last = self.replication.as_deref()?.comparison(group)?;
        Some(last.status(self.now))
    }
}

/// Returns the groups that have no leader.
fn observe_members(
    metrics: &ShardMetrics,
    replication: &Replication,
    now: Nanos,
) -> Vec<GroupOrdinal> {
    let (mut members, mut led, mut leased, mut following, mut log_only, mut awaiting) =
        (0, 0, 0, 0, 0, 0);
    let (mut lag_max, mut protocol_errors, mut undecided) = (0, 0, 0);
    let mut leaderless = Vec::new();
    for member in replication.members.statuses() {
        members += 1;
        protocol_errors += member.figures.protocol_errors;
        if member.serves {
            led += 1;
            leased += u64::from(replication.holds_lease(member.ordinal, now));
        } else if member.leader.is_some() && member.figures.role == RoleName::Following {
            following += 1;
        }
        leaderless.extend(is_leaderless(replication, &member, now).then_some(member.ordinal));
        awaiting += u64::from(member.needs_snapshot);
        undecided += u64::from(member.comparison.is_some_and(|last| last.undecided));
        match member.role {
            MemberRole::Log => log_only += 1,
            MemberRole::Storage => {
                let (chosen, applied) = (member.figures.chosen_slot, member.figures.applied_slot);
                lag_max = lag_max.max(chosen.0.saturating_sub(applied.0));
            }
        }
    }
    metrics.members.set(members);
    metrics.groups_led.set(led);
    metrics.groups_leased.set(leased);
    metrics.members_following.set(following);
    metrics.members_without_leader.set(members - led - following);
    metrics.groups_leaderless.set(leaderless.len() as u64);
    metrics.members_log_only.set(log_only);
    metrics.members_awaiting_snapshot.set(awaiting);
    metrics.publish_copies(replication.copies().take(COPIES_LISTED_MAX).collect());
    metrics.member_lag_slots_max.set(lag_max);
    metrics.protocol_errors.set_total(protocol_errors);
    metrics.members_contradicted.set(replication.members.contradicted().count() as u64);
    let held_back = if replication.wal_check.waits() { members } else { 0 };
    metrics.members_held_back.set(held_back);
    metrics.groups_undecided.set(undecided);
    let (compared, different) = replication.comparisons.compared();
    metrics.digests_compared.set_total(compared);
    metrics.digests_different.set_total(different);
    let ignored = &replication.members.ignored;
    metrics.messages_false_sender.set_total(ignored.false_senders());
    metrics.messages_misdirected.set_total(ignored.misdirected());
    metrics.messages_stale_ballot.set_total(ignored.stale_ballots());
    metrics.messages_stale_epoch.set_total(ignored.stale_epochs());
    leaderless
}

/// A shard's name in messages.
fn name_of(topology: Option<&Topology>, peer: Option<Peer>) -> String {
    peer.and_then(|peer| topology?.name(peer)).unwrap_or_else(|| "a member".to_owned())
}

/// Publishes whether the node can stop without costing any group its quorum.
pub(super) fn observe_leave(metrics: &ShardMetrics, replication: &Replication) {
    let node = |peer| name_of(replication.topology().map(|topology| &**topology), peer);
    let note = match replication.leaving.state() {
        Leave::Stays => return,
        Leave::Asks => LeaveNote::Unknown,
        Leave::Free => LeaveNote::Free,
        Leave::After(peer) => {
            LeaveNote::Kept(format!("{} is also about to stop, and goes first", node(Some(*peer))))
        }
        Leave::Kept(groups, cause, peer) => LeaveNote::Kept(format!(
            "{} would stop, because {}",
            counted(groups, "group"),
            cause.words(&node(*peer))
        )),
    };
    metrics.publish_leave(note);
}

/// The most replica rebuilds that the status lists per shard.
const COPIES_LISTED_MAX: usize = 8;

/// Reports the groups at risk: continuously in the status, and in the log when a risk begins and ends.
fn observe_risks(
    metrics: &ShardMetrics,
    replication: &mut Replication,
    told: &mut Vec<(Cause, Option<Peer>)>,
    shares_zones: bool,
    now: Nanos,
) {
    let topology = replication.topology().cloned();
    let node = |peer| name_of(topology.as_deref(), peer);
    let down = replication.nodes_down(now);
    let shortage = topology.as_ref().and_then(|list| {
        list.shortage(shares_zones, |place| !down.contains(&list.nodes[place].node_id))
    });
    let (mut notes, mut known, shard) = (Vec::new(), Vec::new(), metrics.shard());
    for risk in replication.risks(now) {
        let mut reason = risk.cause.words(&node(risk.peer));
        if let (Some(shortage), Cause::Few | Cause::Away) = (shortage, risk.cause) {
            reason = format!("{reason}; {shortage}");
        }
        if !told.contains(&(risk.cause, risk.peer)) {
            let (count, first) = (risk.groups, risk.named[0].0);
            match count {
                1 => tracing::warn!("shard {shard}: group {first} is at risk: {reason}"),
                _ => tracing::warn!(
                    "shard {shard}: {count} groups, including {first}, are at risk: {reason}"
                ),
            }
        }
        known.push((risk.cause, risk.peer));
        notes.push(RiskNote {
            groups: risk.groups,
            named: risk.named.iter().map(|group| group.0).collect(),
            reason,
            since_boottime_nanoseconds: risk.since.0,
        });
    }
    if known.is_empty() && !told.is_empty() {
        tracing::info!("shard {shard}: no group that it leads is at risk any more");
    }
    *told = known;
    let in_one_zone = replication.groups_in_one_zone();
    if in_one_zone > 0 && metrics.groups_in_one_zone.get() == 0 {
        tracing::warn!(
            "shard {shard} leads groups with two replicas in one zone, so acknowledged writes may be in that zone only"
        );
    }
    metrics.groups_in_one_zone.set(in_one_zone);
    metrics.groups_at_risk.set(replication.groups_at_risk());
    metrics.publish_risks(notes);
}

fn observe_links(metrics: &ShardMetrics, links: &Links) {
    let counted = links.counters();
    let (up, peers) = links.peers_up();
    metrics.links_up.set(up);
    metrics.link_peers.set(peers);
    metrics.links_established.set_total(counted.established);
    metrics.link_reconnects.set_total(counted.reconnects);
    metrics.links_replaced.set_total(counted.replaced);
    metrics.link_dials.set_total(counted.dials);
    metrics.link_dials_failed.set_total(counted.dials_failed);
    metrics.link_greetings_timed_out.set_total(counted.greetings_timed_out);
    metrics.link_strangers_evicted.set_total(counted.strangers_evicted);
    metrics.link_ranges_cut.set_total(counted.ranges_cut);
    metrics.links_silent.set_total(counted.silent);
    metrics.link_sent_messages.set_total(counted.messages_sent);
    metrics.link_received_messages.set_total(counted.messages_received);
    metrics.link_sent_bytes.set_total(counted.bytes_sent);
    metrics.link_received_bytes.set_total(counted.bytes_received);
    metrics.link_sent_batches.set_total(counted.buffers_sent);
    let dropped = counted.dropped_unconnected
        + counted.dropped_full
        + counted.dropped_lost
        + counted.dropped_waiting;
    metrics.link_dropped_messages.set_total(dropped);
    for (counter, (_, count)) in metrics.link_refusals.iter().zip(counted.refusals()) {
        counter.set_total(count);
    }
    for (counter, count) in metrics.refused_by_peers.iter().zip(counted.refused_by_peers) {
        counter.set_total(count);
    }
}

#[cfg(test)]
mod tests {
    use forebay_core::derived::{index_table_name, stream_table_name};

    use super::*;

    #[test]
    fn only_the_canaries_own_tables_leave_a_shard_idle() {
        for (base, expected) in
            [(CANARY_FEATURES_TABLE, false), ("my.forebay.canary.features", true)]
        {
            for name in
                [base.to_owned(), index_table_name(base, "indexed"), stream_table_name(base)]
            {
                assert_eq!(is_for_applications(&name), expected, "{name}");
            }
        }
    }

    #[test]
    fn every_code_and_kind_has_its_name() {
        for code in ErrorCode::ALL {
            assert_eq!(METRIC_NAMES.replies[reply_index(*code)], code.name());
        }
        assert_eq!(METRIC_NAMES.replies.len(), ErrorCode::ALL.len() + 1);
        for kind in Kind::ALL.into_iter().filter(|kind| kind.is_request()) {
            let name: String = format!("{kind:?}")
                .chars()
                .flat_map(|c| {
                    let gap = c.is_uppercase().then_some('_');
                    gap.into_iter().chain(c.to_lowercase())
                })
                .skip(1)
                .collect();
            assert_eq!(METRIC_NAMES.requests[request_index(kind)], name);
        }
    }
}
