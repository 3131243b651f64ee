//! Moves leadership away from a shard whose peers reach it, but whose client port routers do not.
//!
//! ```text
//!   router ── Unreachable ──► any shard ── RouterFails ──► the shard ── Unreachable ──► its partners
//!                                                          hands over                   hand it nothing
//! ```
//!
//! One router does not count, because the fault may be its own. Leadership moves only to a shard that fewer routers
//! report, so it comes to rest even if every replica is reported. All of this state expires unless it is repeated.

use std::collections::BTreeMap;

use forebay_core::liveness::Peer;
use forebay_core::message::peer::MemberStep;
use forebay_core::time::Nanos;
use forebay_storage::store::{GroupOrdinal, Store};

use super::member::Members;
use super::mesh::Mesh;

const ROUTERS_MIN: usize = 2;
const ROUTERS_MAX: usize = 1024;
/// A router counts from this report on. It needs up to two seconds to reconnect after a restart or a stall.
const REPORTS_MIN: u8 = 4;
/// Closer reports count as one: they come from a router's other threads, or have queued.
const REPORTS_APART_NANOS: u64 = 900 * Nanos::PER_MILLI;
/// A router's reports outlast two lost ones.
const REPORT_NANOS: u64 = 15 * Nanos::PER_SECOND;
const REPEAT_NANOS: u64 = Nanos::PER_SECOND;
const NOTICE_NANOS: u64 = 5 * REPEAT_NANOS;
/// Transfers that one call begins, so that a turn stays short.
const TRANSFERS_MAX: usize = 128;

/// One router's reports about this shard.
#[derive(Debug)]
struct Reports {
    count: u8,
    first_at: Nanos,
    last_at: Nanos,
}

/// How many routers cannot reach this shard and its partners.
#[derive(Debug, Default)]
pub struct Reachability {
    /// By router.
    reports: BTreeMap<u64, Reports>,
    /// By shard, including this one: how many routers cannot reach it, and when it said so.
    notices: BTreeMap<Peer, (u16, Nanos)>,
    repeat_at: Nanos,
}

impl Reachability {
    /// How many routers cannot reach the shard; 0 if they are too few to count.
    pub(super) fn failing_routers(&self, peer: Peer) -> u16 {
        self.notices.get(&peer).map_or(0, |(routers, _)| *routers)
    }

    /// Counts a router's report about this shard.
    pub fn note_failing_router(&mut self, router: u64, now: Nanos) {
        let reports = &mut self.reports;
        if let Some(Reports { count, last_at: at, .. }) = reports.get_mut(&router) {
            if now.since(*at) >= REPORTS_APART_NANOS {
                (*count, *at) = (count.saturating_add(1), now);
            }
        } else if reports.len() < ROUTERS_MAX {
            reports.insert(router, Reports { count: 1, first_at: now, last_at: now });
        }
    }

    /// Records a shard's notice that so many routers cannot reach it.
    pub fn note_unreachable(&mut self, peer: Peer, routers: u16, now: Nanos) {
        self.notices.insert(peer, (routers, now));
    }
}

pub(super) fn yield_if_unreachable(
    members: &mut Members,
    mesh: &mut Mesh,
    store: &mut Store,
    now: Nanos,
) {
    let Reachability { reports, notices, repeat_at } = &mut members.reachability;
    reports.retain(|_, it| now.since(it.last_at) < REPORT_NANOS);
    notices.retain(|_, (_, at)| now.since(*at) < NOTICE_NANOS);
    // A restarted router has a new id, so only routers that report at the same time are different ones.
    let steady = || reports.values().filter(|it| it.count >= REPORTS_MIN);
    let newest_at = steady().map(|it| it.first_at).max();
    let routers = steady().filter(|it| Some(it.last_at) > newest_at).count();
    if routers < ROUTERS_MIN {
        return;
    }
    let routers = routers as u16;
    notices.insert(mesh.me, (routers, now));
    if now >= *repeat_at {
        *repeat_at = now + REPEAT_NANOS;
        mesh.broadcast(&members.liveness, &MemberStep::Unreachable { routers });
    }
    let mut transfers = 0;
    for group in (0..members.list.len() as u32).map(GroupOrdinal) {
        let member = members.find(group).filter(|it| it.serves && now >= it.hand_over_at);
        let Some(member) = member else { continue };
        member.hand_over_at = now + REPEAT_NANOS;
        let successors = members.successors(group, now).into_iter();
        let peers = successors.filter_map(|id| members.get(group).replica.peer_of(id));
        let failing = |peer: &Peer| members.reachability.failing_routers(*peer);
        if let Some(to) = peers.min_by_key(failing).filter(|it| failing(it) < routers) {
            // A failed transfer is retried later.
            let _ = members.hand_over(store, group, to, now);
            transfers += 1;
        }
        if transfers == TRANSFERS_MAX {
            return;
        }
    }
}
