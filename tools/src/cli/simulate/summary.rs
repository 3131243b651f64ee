//! Adds up the statistics of all seeds, and prints them.

use forebay_core::plural::counted;
use forebay_server::console;
use forebay_simulator::{Operations, Replicated, Stats};

/// Sums over seeds.
#[derive(Debug, Default)]
pub(super) struct Totals {
    seeds: u64,
    stats: Stats,
}

impl Totals {
    pub(super) fn add(&mut self, stats: &Stats) {
        self.seeds += 1;
        let sum = &mut self.stats;
        sum.simulated_nanos += stats.simulated_nanos;
        sum.events += stats.events;
        sum.turns += stats.turns;
        sum.faults += stats.faults;
        sum.crashes += stats.crashes;
        sum.roles_killed += stats.roles_killed;
        sum.keys_routed += stats.keys_routed;
        sum.limited_units += stats.limited_units;
        sum.throttled += stats.throttled;
        sum.hot_splits += stats.hot_splits;
        sum.checkpoints += stats.checkpoints;
        sum.digests_compared += stats.digests_compared;
        sum.entries_compared += stats.entries_compared;
        sum.elections += stats.elections;
        sum.lapsed += stats.lapsed;
        sum.ages_checked += stats.ages_checked;
        sum.changes += stats.changes;
        sum.hand_overs += stats.hand_overs;
        sum.moves += stats.moves;
        sum.shard_moves += stats.shard_moves;
        sum.resizes += stats.resizes;
        sum.disks_freed += stats.disks_freed;
        sum.long_rebuilds += stats.long_rebuilds;
        sum.restores += stats.restores;
        sum.idle_periods += stats.idle_periods;
        sum.pinned_restores += stats.pinned_restores;
        sum.restored_tables += stats.restored_tables;
        sum.restores_of_restored += stats.restores_of_restored;
        sum.plan_runs += stats.plan_runs;
        sum.reused_backups += stats.reused_backups;
        sum.expired_runs += stats.expired_runs;
        sum.rollbacks += stats.rollbacks;
        sum.items_left_alone += stats.items_left_alone;
        sum.unlogged_bases_begun += stats.unlogged_bases_begun;
        sum.unlogged_bases += stats.unlogged_bases;
        sum.archive_gaps += stats.archive_gaps;
        sum.references_compared += stats.references_compared;
        sum.backups += stats.backups;
        sum.index_rows += stats.index_rows;
        sum.stream_records += stats.stream_records;
        sum.stream_shards += stats.stream_shards;
        sum.trimmed_records += stats.trimmed_records;
        sum.expired_items += stats.expired_items;
        sum.strong_index_reads += stats.strong_index_reads;
        sum.forged_rows += stats.forged_rows;
        sum.transactions.add(&stats.transactions);
        sum.retries.add(&stats.retries);
        sum.regions.add(&stats.regions);
        sum.splits += stats.splits;
        sum.restarts += stats.restarts;
        sum.snapshots += stats.snapshots;
        sum.deletions += stats.deletions;
        sum.given_up += stats.given_up;
        sum.taken_in += stats.taken_in;
        sum.damages += stats.damages;
        sum.pages_damaged += stats.pages_damaged;
        sum.forged += stats.forged;
        sum.comparisons += stats.comparisons;
        sum.logs_lost += stats.logs_lost;
        sum.log_ends_lost += stats.log_ends_lost;
        sum.foreign_connections += stats.foreign_connections;
        sum.nodes_stopped += stats.nodes_stopped;
        sum.put_back += stats.put_back;
        sum.recovered_ranges += stats.recovered_ranges;
        sum.operations_ended += stats.operations_ended;
        sum.operation_nanos_max = sum.operation_nanos_max.max(stats.operation_nanos_max);
        sum.refilled_ranges += stats.refilled_ranges;
        sum.lost_writes += stats.lost_writes;
        sum.acknowledged_entries += stats.acknowledged_entries;
        sum.network_bytes += stats.network_bytes;
        sum.undecided_keys += stats.undecided_keys;
        let (all, one) = (&mut sum.operations, &stats.operations);
        all.wanted += one.wanted;
        all.not_sent += one.not_sent;
        all.answered += one.answered;
        all.refused += one.refused;
        all.unknown += one.unknown;
        all.pages += one.pages;
        all.eventual += one.eventual;
        all.too_stale += one.too_stale;
    }

    pub(super) fn speed(&self, real_seconds: f64) -> String {
        let simulated = self.stats.simulated_nanos as f64 / 1e9;
        format!(
            "{:.2} seeds/s, {:.2} simulated hours, {:.0} x real time",
            self.seeds as f64 / real_seconds,
            simulated / 3600.0,
            simulated / real_seconds
        )
    }
}

pub(super) fn summarize(totals: &Totals, failed: usize, real_seconds: f64) {
    let stats = &totals.stats;
    let operations = &stats.operations;
    let simulated = stats.simulated_nanos as f64 / 1e9;
    let Operations { wanted, answered, refused, unknown, not_sent, too_stale, .. } = operations;
    console::print(&format!(
        "{} of {} clean: {}\n",
        totals.seeds - failed as u64,
        counted(totals.seeds, "seed"),
        totals.speed(real_seconds)
    ));
    if stats.foreign_connections + stats.nodes_stopped > 0 {
        return console::print(&format!(
            "identity  {} acknowledged writes checked, {} connections to another cluster, {} twins and replaced nodes stopped\n",
            stats.acknowledged_entries, stats.foreign_connections, stats.nodes_stopped
        ));
    }
    if stats.operations_ended > 0 {
        return console::print(&format!(
            "sick node {} operations ended, the longest in {:.1} s; {} acknowledged writes checked\n",
            stats.operations_ended,
            stats.operation_nanos_max as f64 / 1e9,
            stats.acknowledged_entries
        ));
    }
    if stats.recovered_ranges > 0 {
        return console::print(&format!(
            "losses    {} ranges recovered, {} from the archive; {} of {} acknowledged writes lost, all as reported; {} restores checked\n",
            stats.recovered_ranges,
            stats.refilled_ranges,
            stats.lost_writes,
            stats.acknowledged_entries,
            stats.restores
        ));
    }
    let rows = [
        (
            "faults",
            format!(
                "{} injected; {} crashes, {} clean restarts, {} leader transfers requested",
                stats.faults, stats.crashes, stats.restarts, stats.hand_overs
            ),
        ),
        (
            "data",
            format!(
                "corrupted on {} disks, deleted on {}, restored from a backup on {}; {} WAL tails \
                 lost, {} replica states altered",
                stats.damages, stats.deletions, stats.put_back, stats.log_ends_lost, stats.forged
            ),
        ),
        (
            "repairs",
            format!(
                "{} pages or states replaced, {} WALs and {} nodes abandoned, {} nodes rejoined; \
                 {} membership changes, {} snapshots; {} partitions split",
                stats.pages_damaged,
                stats.logs_lost,
                stats.given_up,
                stats.taken_in,
                stats.changes,
                stats.snapshots,
                stats.splits
            ),
        ),
        (
            "leaders",
            format!(
                "{} elected; {} seen without a lease, in five samples per simulated second",
                stats.elections, stats.lapsed
            ),
        ),
        (
            "replicas",
            format!(
                "{} digests and {} log entries found equal, {} comparisons by the replicas \
                 themselves; {} checkpoints",
                stats.digests_compared,
                stats.entries_compared,
                stats.comparisons,
                stats.checkpoints
            ),
        ),
        (
            "clients",
            format!(
                "{wanted} operations, {:.0} per simulated second; of their keys {answered} \
                 answered, {refused} rejected, {unknown} with unknown outcome, {not_sent} not sent",
                *wanted as f64 / simulated
            ),
        ),
        (
            "checked",
            format!(
                "{} eventual reads ({too_stale} more were rejected as too stale), {} acknowledged \
                 writes of the ledger, {} pages of range reads; {} keys had too many histories to \
                 check",
                stats.ages_checked,
                stats.acknowledged_entries,
                operations.pages,
                stats.undecided_keys
            ),
        ),
    ];
    rows.iter().for_each(|(name, words)| console::print(&format!("{name:<9} {words}\n")));
    if stats.moves > 0 {
        console::print(&format!("moves     {} replicas moved\n", stats.moves));
    }
    if stats.shard_moves > 0 {
        let (moves, resizes) = (stats.shard_moves, stats.resizes);
        console::print(&format!(
            "shards    {moves} moves within nodes, {resizes} changed counts\n"
        ));
    }
    if stats.restores > 0 {
        console::print(&format!(
            "archive   {} restores equal to the history, {} gaps, {} reference replicas compared\n",
            stats.restores, stats.archive_gaps, stats.references_compared
        ));
    }
    if stats.pinned_restores > 0 {
        console::print(&format!(
            "backups   {} restores through pins, after the retention period\n",
            stats.pinned_restores
        ));
    }
    if stats.restored_tables > 0 {
        console::print(&format!(
            "restores  {} tables restored and read back, {} restores of restored tables, {} of {} unlogged \
             bases completed\n",
            stats.restored_tables,
            stats.restores_of_restored,
            stats.unlogged_bases,
            stats.unlogged_bases_begun
        ));
    }
    if stats.plan_runs > 0 {
        console::print(&format!(
            "plans     {} runs checked, {} backups reused, {} runs expired; {} rollbacks checked, {} items left alone\n",
            stats.plan_runs,
            stats.reused_backups,
            stats.expired_runs,
            stats.rollbacks,
            stats.items_left_alone
        ));
    }
    if stats.idle_periods > 0 {
        console::print(&format!(
            "idle      {} periods whose heartbeats hid no write\n",
            stats.idle_periods
        ));
    }
    if stats.backups > 0 {
        console::print(&format!(
            "clocks    {} backups with every acknowledged write\n",
            stats.backups
        ));
    }
    if stats.index_rows > 0 {
        console::print(&format!(
            "indexes   {} rows equal to their items, {} stream records in {} shards equal to the history\n",
            stats.index_rows, stats.stream_records, stats.stream_shards
        ));
        console::print(&format!(
            "          {} records trimmed, {} items expired, {} strong reads of a local index, {} forged rows found and removed\n",
            stats.trimmed_records, stats.expired_items, stats.strong_index_reads, stats.forged_rows
        ));
    }
    if stats.retries.writes > 0 {
        console::print(&format!("retries   {}\n", stats.retries));
    }
    let transactions = stats.transactions;
    if transactions.committed > 0 {
        console::print(&format!(
            "transact  {} committed, {} replayed, {} cancelled, {} abandoned; {} reads; {} receipts expired\n",
            transactions.committed,
            transactions.replayed,
            transactions.cancelled,
            transactions.abandoned,
            transactions.reads,
            transactions.expired_receipts
        ));
    }
    let Replicated { writes, items, verifications, resyncs, lost, drained_writes } = stats.regions;
    if writes > 0 {
        console::print(&format!(
            "regions   {writes} writes, {items} items equal to the model, {verifications} verifications; \
             {resyncs} resynchronizations, {lost} regions lost, {drained_writes} writes of removed regions kept\n"
        ));
    }
    if stats.disks_freed > 0 {
        console::print(&format!("disks     freed {} times when full\n", stats.disks_freed));
    }
    if stats.long_rebuilds > 0 {
        console::print(&format!("rebuilds  {} outlasted the WAL\n", stats.long_rebuilds));
    }
    if stats.keys_routed > 0 {
        let Stats { keys_routed, roles_killed, limited_units, throttled, hot_splits, .. } = stats;
        console::print(&format!(
            "routers   {keys_routed} keys requested; {roles_killed} routers, MemDS and GAC \
             servers killed\nlimits    {limited_units} units used, {throttled} requests \
             throttled, {hot_splits} partitions split by load\n"
        ));
    }
}
