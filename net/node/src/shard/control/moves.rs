//! Supports rebalancing and draining: reports group sizes and loads, and handles the `Drain` and
//! `Moves` commands.
//!
//! ```text
//!   every shard ── bytes and units of the groups it leads, free disk space ──► the system group's leader
//!   operator ───── Drain, Moves ─────────────────────────────────────────────►  └─► orders to groups
//! ```
//!
//! [`crate::cluster`] decides what moves, and [`replacement`](super::replacement) executes the
//! orders.

use std::cell::LazyCell;

use forebay_core::ids::{GroupId, ShardId};
use forebay_core::liveness::Peer;
use forebay_core::message::peer::{GroupLoad, LOADS_MAX, MemberStep};
use forebay_core::time::Nanos;
use forebay_storage::store::GroupOrdinal;

use super::nodes::not_system_leader;
use super::{Control, System};
use crate::admin::{DrainStatus, MOVES_MAX, MaintenanceStatus, MoveStatus, MovesStatus};
use crate::cluster::{DEAD_AFTER_NANOS, Rejected, UnderWay, peer_of};
use crate::shard::admission::metering::Metering;
use crate::shard::groups::Groups;
use crate::shard::request::Requests;

/// The interval between load reports.
const TELL_NANOS: u64 = Nanos::PER_SECOND;
/// Each report covers some of the groups, so that this many reports cover all.
const TURNS: u32 = 10;
/// The fewest group ordinals that one report covers.
const PLACES_MIN: u32 = 64;

/// The state of a shard's load reports.
#[derive(Debug, Default)]
pub(in crate::shard) struct Loads {
    tell_at: Nanos,
    /// The group ordinal at which the next report starts.
    next: u32,
    /// The lowest number among the node's shards on this shard's drive.
    pub(in crate::shard) drive: u16,
}

impl System {
    /// The current moves. Returns `None` unless this shard leads the system group.
    pub(super) fn describe_moves(&self, groups: &Groups) -> Option<MovesStatus> {
        let (lead, replication) = (self.leader()?, groups.cluster()?);
        self.group.filter(|system| replication.leads(*system))?;
        let topology = replication.topology()?;
        let (placement, now) = (&lead.placement, groups.now);
        let name = |peer: Peer| {
            topology.native(peer).map_or_else(|| format!("shard {}", peer.0), |at| at.to_string())
        };
        let mut moves: Vec<(GroupId, UnderWay)> = placement.moving.under_way().collect();
        let moving = moves.len() as u64;
        moves.sort_unstable_by_key(|(group, under_way)| (under_way.since, *group));
        let describe = |(group, under_way): (GroupId, UnderWay)| MoveStatus {
            group: group.0,
            table: lead.catalog.record_of(group).map(|table| table.name.clone()),
            from: under_way.from.map(name),
            to: name(under_way.to),
            bytes: placement.balance.load(group).bytes,
            seconds: now.since(under_way.since) / Nanos::PER_SECOND,
            copy: None,
        };
        let hears = |peer| replication.missed_nanos(peer, now) < DEAD_AFTER_NANOS;
        let is_being_deleted = |group| lead.creations.is_being_deleted(&lead.catalog, group);
        let rebuilding = LazyCell::new(|| {
            Vec::from_iter(
                placement.groups.rebuilding(&placement.health).filter(|it| !is_being_deleted(*it)),
            )
        });
        let drain = |place: usize, keeps: Option<u16>| {
            let (members, bytes) = placement.left_on(place, keeps.unwrap_or(0));
            let judged = match keeps {
                Some(_) => placement.balance.check_shard_drain(place, &hears),
                None => placement.balance.check_drain(place, &hears),
            };
            let refused = judged.err().filter(|_| members > 0);
            DrainStatus {
                place,
                node: name(peer_of(place, ShardId(0))),
                keeps_shards: keeps,
                members,
                bytes,
                groups_rebuilding: rebuilding.len() as u64,
                are_rebuilds_blocked: !rebuilding.is_empty()
                    && rebuilding.iter().all(|it| placement.is_rebuild_blocked(*it)),
                refused: refused.map(|refusal| refusal.to_string()),
            }
        };
        let maintenance = |(place, until): (usize, Nanos)| MaintenanceStatus {
            place,
            node: name(peer_of(place, ShardId(0))),
            seconds_left: until.since(now).div_ceil(Nanos::PER_SECOND),
        };
        let nodes = topology.nodes.iter().enumerate().filter(|(_, node)| !node.is_gone());
        let partial = nodes.filter_map(|(place, it)| Some(drain(place, Some(it.resize.keeps?))));
        let (moved, obstacle) = (placement.moving.moved(), placement.obstacle(topology, hears));
        Some(MovesStatus {
            members_moved: moved.members,
            bytes_moved: moved.bytes,
            leads_moved: moved.leads,
            moving,
            moves: moves.into_iter().take(MOVES_MAX).map(describe).collect(),
            drains: lead
                .drains
                .places(&lead.context)
                .map(|place| drain(place, None))
                .chain(partial)
                .collect(),
            maintenance: placement.maintenance.nodes(now).map(maintenance).collect(),
            lost_zones: placement.balance.layout.lost_zones().into_iter().map(|az| az.0).collect(),
            groups_sharing_zone: placement.balance.groups_sharing_zone() as u64,
            nodes_to_add: obstacle.map_or(0, |it| it.nodes_to_add() as u64),
            rebuilds_blocked_by: obstacle.map(|it| it.to_string()),
        })
    }

    /// Starts the draining of a node's shards from number `keeps` on, or with None cancels it.
    pub(in crate::shard) fn drain_shards(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        node_id: &[u8; 16],
        keeps: Option<u16>,
    ) -> Result<(), Rejected> {
        let list = self.nodes_to_change(groups)?.keeping(node_id, keeps)?;
        list.map_or(Ok(()), |list| self.write_nodes(groups, requests, list))
    }

    /// Records in the list of nodes that a node's draining shards are empty.
    pub(super) fn record_drained_shards(&mut self, groups: &mut Groups, requests: &mut Requests) {
        if let Some(lead) = self.leader()
            && let Some(place) =
                lead.placement.newly_drained(&lead.context, &lead.catalog, &lead.creations)
            && let Ok(known) = self.nodes_to_change(groups)
            && let Some(list) = lead.context.with_drained(&known, place)
        {
            // The next tick tries again.
            let _ = self.write_nodes(groups, requests, list);
        }
    }
}

impl Control {
    /// Sends the next load report to the system group's leader, and publishes the current moves
    /// for the status.
    pub(in crate::shard) fn report_loads(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        metering: &Metering,
        now: Nanos,
    ) {
        let Some(replication) = groups.cluster().filter(|_| now >= self.loads.tell_at) else {
            return;
        };
        self.loads.tell_at = now + TELL_NANOS;
        let metrics = &groups.context.metrics;
        metrics.publish_moves(self.system.describe_moves(groups));
        let drive_bytes = Some(metrics.disk_size_bytes.get()).filter(|bytes| *bytes > 0);
        let room_bytes = Some(metrics.disk_available_bytes.get())
            .filter(|bytes| *bytes > 0 || drive_bytes.is_some());
        let is_of_use = self.system.balances || room_bytes.is_some();
        let tells = is_of_use && !groups.stopping;
        let Some(watcher) = replication.mesh.roster.watcher().filter(|_| tells) else { return };
        let places = replication.places();
        let first = if self.loads.next < places { self.loads.next } else { 0 };
        let count = places.div_ceil(TURNS).clamp(PLACES_MIN, LOADS_MAX as u32);
        self.loads.next = first + count;
        let load = |place: u32| {
            let (group, _, _) = replication.lead(GroupOrdinal(place))?;
            let units = metering.admission.in_last_second(place).work_halves() / 2;
            let bytes = groups.store.groups.stats(GroupOrdinal(place)).bytes;
            Some(GroupLoad { group, bytes, units })
        };
        let loads = (first..places.min(first + count)).filter_map(load).collect();
        let step = MemberStep::Loads { room_bytes, drive_bytes, drive: self.loads.drive, loads };
        self.send_step(groups, requests, watcher, step, now);
    }

    /// Starts or cancels the draining of a node.
    pub(in crate::shard) fn drain(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        node_id: &[u8; 16],
        cancel: bool,
    ) -> Result<(), Rejected> {
        let (lead, _) = self.system.serve(groups, requests).map_err(|_| not_system_leader())?;
        let (replication, now) =
            (groups.cluster().ok_or("this node is in no cluster")?, groups.now);
        // A node that has just joined may not be connected yet.
        if lead.drains.drain(&mut lead.context, &mut lead.placement, node_id, cancel, &|peer| {
            replication.missed_nanos(peer, now) < DEAD_AFTER_NANOS
        })? {
            self.run_system(groups, requests, now);
        }
        Ok(())
    }
}
