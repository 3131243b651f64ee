//! The methods that the node, tests and the simulator call on a shard between turns: settings,
//! queries and commands.

use std::sync::Arc;

use forebay_core::admission::{Admission, Caps};
use forebay_core::changes::rows::retired_key;
use forebay_core::ids::{GroupId, ShardId, TableId};
use forebay_core::liveness::Peer;
use forebay_core::paxos::MemberRole;
use forebay_core::routing::Separator;
use forebay_core::time::Nanos;
use forebay_storage::store::{ChosenEntry, GroupOrdinal, Store};

use super::groups::Groups;
use super::{Mail, Shard, ShardMessage, Siblings, Unreadable};
use crate::admin::NodeDescription;
use crate::cluster::LeadershipChange;
use crate::machine::ConnId;
use crate::recover::Drive;
use crate::replication::state_transfer::CopyBudget;
use crate::replication::{Joined, NotDivided, Replication, TopologyNode};
use crate::rights::Policy;

impl Shard {
    /// Transfers the group's leadership from this shard to its member on shard `to`.
    ///
    /// # Errors
    /// Why the transfer was not started.
    pub fn hand_over(&mut self, group: GroupId, to: Peer, now: Nanos) -> Result<(), String> {
        self.groups.hand_over(group, to, now).map_err(|it| it.message)
    }

    /// A message from a shard of this node arrived.
    pub fn deliver(&mut self, message: ShardMessage, now: Nanos) {
        let has_list = matches!(message, ShardMessage::Topology { .. });
        self.control.deliver(&mut self.groups, &mut self.requests, message, now);
        if has_list {
            self.apply_cluster_settings();
        }
        self.apply_capacities();
    }

    /// Supplies the time of the node's last run, and the id of this boot, before [`Shard::set_wall_clock`].
    pub fn recall_clock(&mut self, last: forebay_core::clock::LastRun, boot: String) {
        self.groups.clock.recall(last, boot);
    }

    /// Sets whether the node's clock stops while its hypervisor pauses it (**Rule (stopped clock)**).
    pub fn set_clock_may_stop(&mut self, may_stop: bool) {
        self.groups.clock_may_stop = may_stop;
    }

    /// Accepts the time after a jump of the clocks.
    pub fn accept_time(&mut self) {
        self.groups.accept_time();
    }

    /// Whether the time since a reboot is unconfirmed, so that the kernel's word on its clock would settle it.
    #[must_use]
    pub fn awaits_synchronized_clock(&self) -> bool {
        self.groups.clock.awaits_synchronized()
    }

    /// Supplies how far the shard's clock is [behind the machine's](crate::ring::skip_stalls).
    #[inline]
    pub(crate) fn set_skipped(&mut self, nanos: u64) {
        let (millis, Groups { clock, context, .. }) = (nanos / Nanos::PER_MILLI, &mut self.groups);
        if millis > clock.skipped_millis {
            context.unix_millis_at_zero +=
                millis - std::mem::replace(&mut clock.skipped_millis, millis);
            self.requests.recorder.unix_millis_at_zero = context.unix_millis_at_zero;
            if let Some(lead) = self.control.system.lead_mut() {
                lead.context.unix_millis_at_zero = context.unix_millis_at_zero;
            }
        }
    }

    /// Supplies the system clock. From the first call on, the shard [checks it](forebay_core::clock) against its peers'.
    pub fn set_wall_clock(&mut self, unix_millis_at_zero: u64) {
        self.groups.set_system_clock(unix_millis_at_zero);
        self.requests.recorder.unix_millis_at_zero = self.groups.context.unix_millis_at_zero;
    }

    /// Splits the partition of a group that this shard leads. The keys from `cut` on go to a new
    /// group, which serves them within moments. [`Separator::behind_key`] makes a cut inside a
    /// partition key.
    ///
    /// # Errors
    /// Returns [`NotDivided`] if the split cannot start; nothing was proposed then.
    pub fn split(&mut self, group: GroupId, cut: Separator, now: Nanos) -> Result<(), NotDivided> {
        // Gets that arrived before the split must be served first.
        self.read_coalesced();
        self.groups.split(group, cut, now)
    }

    /// Adds a node to the cluster. It is a member once the system group has recorded it.
    ///
    /// # Errors
    /// Why nothing was changed.
    pub fn grow(&mut self, node: TopologyNode, replaces: Option<[u8; 16]>) -> Result<(), String> {
        let Shard { control, groups, requests, .. } = self;
        control.system.grow(groups, requests, node, replaces).map_err(|it| it.message)
    }

    /// Activates the newest cluster version that this release supports, if every node has shown
    /// that it supports it too.
    ///
    /// # Errors
    /// Why nothing was changed, with one line for each node that needs attention.
    pub fn finish_upgrade(&mut self) -> Result<(), String> {
        let Shard { control, groups, requests, .. } = self;
        control.system.finish_upgrade(groups, requests).map_err(|it| it.message)
    }

    /// Changes the cluster's lease or leading zones, once the system group has recorded that.
    ///
    /// # Errors
    /// Why nothing was changed.
    pub fn change_leadership(&mut self, change: &LeadershipChange) -> Result<(), String> {
        let Shard { control, groups, requests, .. } = self;
        control.system.change_leadership(groups, requests, change).map_err(|it| it.message)
    }

    /// Removes a node that is permanently gone and holds no replicas.
    ///
    /// # Errors
    /// Why nothing was changed.
    pub fn strike_out(&mut self, node_id: &[u8; 16]) -> Result<(), String> {
        let Shard { control, groups, requests, .. } = self;
        control.system.strike_out(groups, requests, node_id).map_err(|it| it.message)
    }

    /// Sets the random number of this process, and the hosts in the node's certificate.
    pub fn set_instance(&mut self, process: u64, hosts: Vec<String>) {
        let instance = &mut self.control.settings.instance;
        (instance.process, instance.hosts) = (process, hosts);
    }

    /// The response to [`AdminCommand::Describe`](crate::admin::AdminCommand::Describe).
    #[must_use]
    pub fn describe(&self) -> NodeDescription {
        self.control.describe(&self.groups)
    }

    /// The value of the last [`ShardMessage::Hold`].
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.control.settings.is_held
    }

    /// Sets what `forebay admin recover` learns of the shard's drive.
    pub fn set_drive_state(&mut self, drive: Drive) {
        self.control.recovering.drive = drive;
    }

    /// Whether the node is to store that the shard's drive is barred, and then to call [`Shard::set_drive_state`].
    pub fn take_drive_to_bar(&mut self) -> bool {
        std::mem::take(&mut self.control.recovering.must_bar_drive)
    }

    /// Takes a new or changed topology, which the node must persist.
    pub fn take_joined(&mut self) -> Option<Joined> {
        self.control.node_list.unstored.take()
    }

    /// Sets the size above which partitions are split. `None` disables size-based splits.
    pub fn set_split_bytes(&mut self, bytes_max: Option<u64>) {
        self.control.size_splits.bytes_max = bytes_max;
    }

    /// Sets whether a call that needs an archive waits for the process to start the first one.
    pub fn set_archives_on_demand(&mut self, waits: bool) {
        self.control.relay.archives_on_demand = waits;
    }

    /// Sets whether a new table has one second of its capacity on every shard, before shares follow its traffic.
    pub fn set_start_allowance(&mut self, has_it: bool) {
        self.items.metering.has_start_allowance = has_it;
    }

    /// Gives all new tables this hash seed, and so the same Scan order. It is only for tests: with a known seed, a
    /// client can choose keys that all fall into one partition.
    pub fn set_hash_seed(&mut self, seed: Option<[u8; 16]>) {
        self.control.system.hash_seed = seed;
    }

    /// Sets whether hot partitions are split, or only reported.
    pub fn set_split_by_load(&mut self, splits: bool) {
        self.items.metering.set_split_by_load(splits);
    }

    /// Sets for how long an overloaded table's writes may wait before further ones are refused.
    pub fn set_write_queue_nanos(&mut self, nanos: u64) {
        self.requests.controller.target_nanos = nanos;
    }

    /// Sets the throughput limits of partitions and of this shard. Call it before the shard serves
    /// requests.
    pub fn set_caps(&mut self, caps: Caps) {
        self.items.metering.admission = Admission::new(caps, self.groups.now);
    }

    /// Why the shard stopped itself, if it cannot read its recovered data. This is known at once
    /// or, on the system group's leader, after it has loaded the tables.
    #[must_use]
    pub fn unreadable(&self) -> Option<&Unreadable> {
        self.control.unreadable.as_ref()
    }

    /// Whether a clean stop was asked for.
    #[must_use]
    pub fn is_stopping(&self) -> bool {
        self.groups.stopping
    }

    /// The shard's storage, for status and metrics.
    #[must_use]
    pub fn store(&self) -> &Store {
        &self.groups.store
    }

    /// Reports corruption in a sealed part of the WAL that is not trimmed yet.
    pub fn note_log_damage(&mut self) {
        self.groups.store.note_log_damage();
    }

    /// The shard's part in its cluster, for status and for simulations.
    #[must_use]
    pub fn replication(&self) -> Option<&Replication> {
        self.groups.replication.as_deref()
    }

    /// For simulations: see [`forebay_storage::store::Checkpointer::want`].
    pub fn want_checkpoint(&mut self) {
        self.groups.store.checkpointer.want();
    }

    /// For simulations: see [`forebay_storage::store::Compactor::keep_old`].
    pub fn keep_old(&mut self) {
        self.groups.store.compactor.keep_old();
    }

    /// For simulations: silently changes an item in one of the shard's partitions, and returns
    /// that group. See [`Store::forge`].
    pub fn forge(&mut self, key: &[u8], item: &[u8]) -> Option<GroupId> {
        let members = self.groups.store.groups.members();
        let of_tables = members.filter(|(group, _, role)| {
            *role == MemberRole::Storage && self.groups.tables.name_of(*group).is_some()
        });
        let groups: Vec<GroupOrdinal> = of_tables.map(|(group, _, _)| group).collect();
        // Outside its key range, a group's tree may hold another group's items.
        let holds = |group: &GroupOrdinal| {
            self.groups.replica(*group).range().is_some_and(|range| range.contains(key))
        };
        let mut able = groups
            .iter()
            .filter(|group| !self.groups.store.groups.is_stopped(**group) && holds(group));
        let group = *able.next()?;
        self.groups.store.forge(group, key, item).then(|| self.groups.store.groups.id(group))
    }

    /// For simulations: see [`forebay_storage::store::Checkpointer::occupy_free_space`].
    pub fn occupy_free_space(&mut self, spare_bytes: usize) {
        let store = &mut self.groups.store;
        store.checkpointer.occupy_free_space(spare_bytes, &store.memtable, &mut store.pages);
    }

    /// For simulations: see [`forebay_storage::store::PageStore::occupy`].
    pub fn occupy_blocks(&mut self, count: u64, stride: u64) -> u64 {
        self.groups.store.pages.occupy(count, stride)
    }

    /// For simulations: see [`Replication::drop_peer_briefly`](crate::replication::Replication::drop_peer_briefly).
    pub fn drop_peer_briefly(&mut self, peer: Peer, now: Nanos) {
        self.groups.replication.iter_mut().for_each(|it| it.drop_peer_briefly(peer, now));
    }

    /// For simulations: starts an election in the group, even if the leader is alive.
    pub fn stand(&mut self, group: GroupId, now: Nanos) {
        if let Some(replication) =
            self.groups.replication.as_deref_mut().filter(|_| self.groups.store.failure().is_none())
        {
            replication.stand(&mut self.groups.store, group, now);
        }
    }

    /// For simulations: the id and name of each table of which this shard would serve a strong read at `now`.
    pub fn leased_tables(&self, now: Nanos) -> impl Iterator<Item = (TableId, &str)> {
        let groups = &self.groups;
        let serves = move |group| {
            groups.leads(group)
                && groups.cluster().is_some_and(|it| it.holds_lease(group, now))
                && !groups.replica(group).may_have_row(retired_key)
        };
        let open = groups.tables.iter().filter(|table| !table.is_retired);
        open.filter(move |table| table.partitions().any(|(group, _)| serves(group)))
            .map(|table| (table.description.id, table.description.name.as_str()))
    }

    /// For simulations: whether the table has given up its name. None unless this shard leads the system group, holds
    /// its lease, and has loaded the tables.
    #[must_use]
    pub fn has_freed_name(&self, table: TableId, now: Nanos) -> Option<bool> {
        let (system, replication) = (&self.control.system, self.groups.cluster()?);
        let (group, lead) = (system.group?, system.leader()?);
        let is_current =
            replication.holds_lease(group, now) && lead.ballot == replication.ballot(group);
        is_current.then(|| lead.catalog.table(table).is_none() || lead.catalog.is_retired(table))
    }

    /// For simulations: makes the store record every entry that its members learn is chosen.
    pub fn watch_chosen(&mut self) {
        self.groups.store.reports.watch_chosen();
    }

    /// What [`Shard::watch_chosen`] has kept since the last call.
    pub fn take_watched(&mut self) -> impl Iterator<Item = ChosenEntry> {
        self.groups.store.reports.take_watched()
    }

    /// Messages for other shards of the node, in order.
    pub fn take_messages(&mut self) -> std::vec::Drain<'_, Mail> {
        self.control.outbox.drain(..)
    }

    /// Whether another turn is useful now, although only `Machine::sent` was called since the last
    /// one: the completed sends left more to send, or unblocked a paused connection. Otherwise the
    /// turn would only check its timers.
    #[must_use]
    pub fn has_unsent(&self) -> bool {
        let links = self.groups.replication.as_deref().is_some_and(|it| it.mesh.links.has_unsent());
        links || self.requests.connections.has_ready() || self.groups.stopping
    }

    /// Requires peers to present certificates. This node's certificate has `name`. Call it before
    /// the shard learns the topology.
    pub fn certify(&mut self, name: String) {
        assert!(self.groups.cluster().is_none(), "links are made with what they demand of peers");
        self.control.settings.certified = Some(name);
    }

    /// Records changes and denials in the audit log, as every node's shards do.
    pub fn enable_audit(&mut self) {
        self.requests.recorder.is_on = true;
        self.requests.recorder.unix_millis_at_zero = self.groups.context.unix_millis_at_zero;
    }

    /// The policy of certificates that the shard enforces. The node must persist it.
    #[must_use]
    pub fn policy(&self) -> &Arc<Policy> {
        &self.requests.policy
    }

    /// Also accepts peers without a certificate, until the cluster has ended plain text.
    pub fn accept_plain_text(&mut self) {
        self.control.settings.accepts_plain_text = true;
    }

    /// Closes a client's connection after its queued responses are sent.
    pub(crate) fn end_connection(&mut self, conn: ConnId) {
        self.requests.connections.end(conn);
    }

    /// Sets the time in which the scrubber reads every page once. `None` disables scrubbing.
    pub fn set_scrub_period(&mut self, nanos: Option<u64>) {
        self.groups.store.scrubber.set_period(nanos);
    }

    /// How often the replicas of each group are compared at most; None: never.
    pub fn set_compare_period(&mut self, nanos: Option<u64>) {
        self.control.settings.comparisons.period_nanos = nanos;
        if let Some(replication) = self.groups.replication.as_deref_mut() {
            replication.comparisons.set_settings(self.control.settings.comparisons);
        }
    }

    /// How fast snapshots for members of replicated groups are served and fetched; None: as fast as needed.
    pub fn set_snapshot_bytes_per_second(&mut self, bytes_per_second: Option<u64>) {
        self.control.settings.snapshots.bytes_per_second = bytes_per_second;
        if let Some(replication) = self.groups.replication.as_deref_mut() {
            replication.transfers.set_settings(self.control.settings.snapshots);
        }
    }

    /// Sets how long a node may be unreachable before its replicas are replaced. Used while this
    /// shard leads the system group. Call it before the first turn.
    pub fn set_replace_after(&mut self, nanos: u64) {
        self.control.system.replace_after_nanos = nanos;
    }

    /// Sets how long log replicas stand in for an absent node before its data is copied. With `None`, groups do not
    /// wait for it. Used while this shard leads the system group. Call it before the first turn.
    pub fn set_rebuild_after(&mut self, nanos: Option<u64>) {
        self.control.system.rebuild_after_nanos = nanos;
    }

    /// Makes this shard's rebuilds and moves count against its node's budget. Call it before the first turn.
    pub fn set_copy_budget(&mut self, budget: CopyBudget) {
        self.control.settings.copy_budget = budget;
    }

    /// Enables automatic rebalancing of replicas and leaders. Used while this shard leads the
    /// system group. Call it before the first turn.
    pub fn set_balance(&mut self, balances: bool) {
        self.control.system.balances = balances;
    }

    /// Sets whether two replicas of a group may share a zone while another zone is lost. Used while this shard leads
    /// the system group. Call it before the first turn.
    pub fn set_share_zones(&mut self, shares_zones: bool) {
        self.control.settings.shares_zones = shares_zones;
    }

    /// Sets the keys that wrap secrets while this shard leads the system group. Call it before the first turn.
    pub fn set_encryption(&mut self, encryption: crate::replication::NodeEncryption) {
        self.control.system.encryption = encryption;
    }

    /// Names the lowest shard on this shard's drive, so that a drain counts each drive's free space once.
    pub fn set_drive(&mut self, first_shard: u16) {
        self.control.loads.drive = first_shard;
    }

    /// See [`forebay_storage::store::HolePuncher::set_period`].
    pub fn give_back_after(&mut self, nanos: u64) {
        self.groups.store.holes.set_period(nanos);
    }

    /// See [`forebay_storage::store::HolePuncher::force_moves`].
    pub fn force_page_moves(&mut self) {
        self.groups.store.holes.force_moves();
    }

    /// Starts or cancels the draining of a node.
    ///
    /// # Errors
    /// Why nothing was changed.
    pub fn drain(&mut self, node_id: &[u8; 16], cancel: bool) -> Result<(), String> {
        let Shard { control, groups, requests, .. } = self;
        control.drain(groups, requests, node_id, cancel).map_err(|it| it.message)
    }

    /// Starts the draining of a node's shards from number `keeps` on, or with None cancels it.
    ///
    /// # Errors
    /// Why nothing was changed.
    pub fn drain_shards(&mut self, node_id: &[u8; 16], keeps: Option<u16>) -> Result<(), String> {
        let Shard { control, groups, requests, .. } = self;
        control.system.drain_shards(groups, requests, node_id, keeps).map_err(|it| it.message)
    }

    /// For simulations: divides the delays before rebalancing. Call it before the first turn.
    pub fn hasten_balance(&mut self, factor: u64) {
        self.control.system.haste = factor;
    }

    /// Connects the shard to the directory that all shards of its node share. Call it before the
    /// shard gets the list of nodes.
    pub fn set_siblings(&mut self, siblings: Siblings) {
        self.groups.tables.siblings = Some(siblings);
    }

    /// Announces that a node may be absent for so long; 0 ends its maintenance.
    ///
    /// # Errors
    /// Why nothing was changed.
    pub fn announce_maintenance(&mut self, node_id: &[u8; 16], nanos: u64) -> Result<(), String> {
        let now = self.groups.now;
        let led = self.control.system.serve(&mut self.groups, &mut self.requests);
        let (lead, _) = led.map_err(|_| super::control::nodes::not_system_leader().message)?;
        lead.maintenance.announce(&mut lead.context, &mut lead.placement, node_id, now + nanos, now)
    }

    /// Whether the shard can serve everything it has.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        let has_tables =
            self.groups.context.shard != ShardId(0) || self.control.system.leader().is_some();
        self.groups.is_clustered() || (has_tables && self.groups.leads_all())
    }
}
