//! The roster: what a shard knows of the shards with which it has no heartbeats. It travels once per node.
//!
//! ```text
//!   shard ── Shard: its report ────► shard 0 ── Node: absent shards ──► shard 0 of every node
//!     ▲                                 │             and all reports ─► the system group's leader
//!     └── Cluster: absences, leader ────┘
//! ```
//!
//! A shard is absent while its link to shard 0 is down, and a node while its shard 0 sends no heartbeats. Each message
//! is sent when it changes, and once a second. The roster guides placement and operators; no lease or election depends
//! on it.

use std::collections::BTreeMap;

use forebay_core::ids::{Ballot, ShardId};
use forebay_core::liveness::{Peer, SHARDS_PER_NODE};
use forebay_core::message::peer::{Absence, MeshStep, ShardReport};
use forebay_core::time::Nanos;
use forebay_storage::store::Store;

use super::Replication;
use super::membership::Watcher;
use crate::cluster::{node_of, peer_of};
use crate::link::is_backbone;

/// A node that is missed for less may only have stalled.
const DOWN_NANOS: u64 = 2 * Nanos::PER_SECOND;

/// A shard's last report.
#[derive(Debug, PartialEq, Eq)]
struct Report {
    incarnation: u64,
    /// The partners that it does not reach, and since when.
    unreached: Vec<(Peer, Nanos)>,
    /// The shards that it is a [witness](super::wal_check) of. Known only within its node.
    witnessed: Vec<u32>,
}

impl Report {
    fn from_wire(report: &ShardReport, witnessed: Vec<u32>, now: Nanos) -> Report {
        let unreached = report.unreached.iter().map(|it| began(it, now)).collect();
        Report { incarnation: report.incarnation, unreached, witnessed }
    }

    fn to_wire(&self, peer: Peer, now: Nanos) -> ShardReport {
        let unreached =
            self.unreached.iter().map(|(peer, since)| lasted(*peer, *since, now)).collect();
        ShardReport { peer: peer.0, incarnation: self.incarnation, unreached }
    }
}

fn began(absence: &Absence, now: Nanos) -> (Peer, Nanos) {
    (Peer(absence.peer), Nanos(now.0.saturating_sub(absence.nanos)))
}

fn lasted(peer: Peer, since: Nanos, now: Nanos) -> Absence {
    Absence { peer: peer.0, nanos: now.since(since) }
}

/// See the module's docs.
#[derive(Debug, Default)]
pub(super) struct Roster {
    /// From when each shard counts as absent.
    absent: BTreeMap<Peer, Nanos>,
    /// This shard's own; on shard 0, its node's; on the system group's leader, all.
    reports: BTreeMap<Peer, Report>,
    /// A report from this node has changed since it was sent.
    has_news: bool,
    /// The last [`MeshStep::Cluster`], without its durations.
    sent: (Vec<u32>, Option<Watcher>, bool),
    /// Shard 0 reports that all nodes are shutting down.
    all_leave: bool,
}

impl Roster {
    pub(super) fn forget(&mut self, peer: Peer) {
        self.absent.remove(&peer);
        self.reports.remove(&peer);
    }

    pub(super) fn incarnation_of(&self, peer: Peer) -> u64 {
        self.reports.get(&peer).map_or(0, |report| report.incarnation)
    }

    pub(super) fn unreached_by(&self, peer: Peer) -> &[(Peer, Nanos)] {
        self.reports.get(&peer).map_or(&[], |report| &report.unreached)
    }

    fn absent_nanos(&self, peer: Peer, now: Nanos) -> u64 {
        self.absent.get(&peer).map_or(0, |since| now.since(*since))
    }

    fn replace_absent(&mut self, covers: impl Fn(Peer) -> bool, absent: &[Absence], now: Nanos) {
        self.absent.retain(|peer, _| !covers(*peer));
        self.absent
            .extend(absent.iter().map(|it| began(it, now)).filter(|(peer, _)| covers(*peer)));
    }
}

impl Replication {
    /// How long a shard has been missed; 0 while it is heard. This one always is.
    #[must_use]
    pub fn missed_nanos(&self, peer: Peer, now: Nanos) -> u64 {
        let liveness = &self.members.liveness;
        let direct = |peer| if self.watches(peer) { liveness.missed_nanos(peer, now) } else { 0 };
        if !self.mesh.is_sparse || !self.is_peer(peer) || liveness.supports(peer, now).is_some() {
            return direct(peer);
        }
        let missed = |peer| direct(peer).max(self.roster.absent_nanos(peer, now));
        missed(peer).max(missed(peer.first_shard()))
    }

    /// The ids of the nodes that have been missed for [`DOWN_NANOS`].
    pub(crate) fn nodes_down(&self, now: Nanos) -> Vec<[u8; 16]> {
        let nodes = self.topology.iter().flat_map(|it| it.nodes.iter().enumerate());
        let is_down = |place| self.missed_nanos(peer_of(place, ShardId(0)), now) >= DOWN_NANOS;
        nodes.filter(|(place, _)| is_down(*place)).map(|(_, node)| node.node_id).collect()
    }

    /// Whether this node's shard 0 has missed the node of `peer` for [`DOWN_NANOS`].
    pub(super) fn backbone_misses(&self, peer: Peer, now: Nanos) -> bool {
        let (own, theirs) = (self.me.peer.first_shard(), peer.first_shard());
        match own == self.me.peer {
            true => own != theirs && self.members.liveness.missed_nanos(theirs, now) >= DOWN_NANOS,
            false => self.links.is_up(own) && self.roster.absent_nanos(theirs, now) >= DOWN_NANOS,
        }
    }

    /// On shard 0, the node's other shards.
    pub(super) fn represented(&self) -> impl Iterator<Item = Peer> + use<> {
        let topology = self.topology.as_ref().filter(|_| self.me.peer.is_first_shard());
        topology.map(|it| it.peers_of(node_of(self.me.peer))).into_iter().flatten().skip(1)
    }

    /// Whether shard 0 knows of a node that is not shutting down.
    pub(super) fn other_nodes_stay(&self) -> bool {
        self.mesh.is_sparse
            && !self.roster.all_leave
            && self.links.is_up(self.me.peer.first_shard())
    }

    /// Records the state of a link, if it is between shard 0 and another shard of this node.
    pub(super) fn note_local_link(&mut self, peer: Peer, now: Nanos) {
        if node_of(peer) != node_of(self.me.peer) || !is_backbone(self.me.peer, peer) {
            return;
        }
        if self.links.is_up(peer) {
            self.roster.absent.remove(&peer);
        } else {
            let from = now + self.members.liveness.settings().lease_nanos;
            self.roster.absent.entry(peer).or_insert(from);
            self.roster.reports.remove(&peer);
        }
    }

    /// The shards of this node that may be witnesses of `peer`. None while a shard has yet to report.
    pub(super) fn local_witnesses_of(&self, peer: Peer, now: Nanos) -> Option<Vec<u32>> {
        let mut witnesses = Vec::new();
        for shard in self.represented().chain([self.me.peer]) {
            let is_absent = self.roster.absent_nanos(shard, now) > 0;
            if is_absent || self.roster.reports.get(&shard)?.witnessed.contains(&peer.0) {
                witnesses.push(shard.0);
            }
        }
        Some(witnesses)
    }

    /// Takes in a message, as far as its sender is the source for it.
    pub(super) fn update_roster(&mut self, from: Peer, step: MeshStep, now: Nanos) {
        let (me, roster) = (self.me.peer, &mut self.roster);
        match step {
            MeshStep::Shard { report, witnessed } if from.first_shard() == me => {
                let report = Report::from_wire(&report, witnessed, now);
                let (before, after) = (roster.unreached_by(from).iter(), report.unreached.iter());
                let is_same = before.map(|it| it.0).eq(after.map(|it| it.0));
                roster.has_news |= !is_same || roster.incarnation_of(from) != report.incarnation;
                roster.reports.insert(from, report);
            }
            MeshStep::Node { absent, reports } => {
                let is_its = |peer: Peer| peer.first_shard() == from;
                roster.replace_absent(is_its, &absent, now);
                roster
                    .reports
                    .extract_if(from..Peer(from.0 + SHARDS_PER_NODE), |peer, _| is_its(*peer))
                    .for_each(drop);
                for report in reports.iter().filter(|it| is_its(Peer(it.peer))) {
                    roster
                        .reports
                        .insert(Peer(report.peer), Report::from_wire(report, Vec::new(), now));
                }
            }
            MeshStep::Cluster { absent, watcher, all_leave } if from == me.first_shard() => {
                roster.replace_absent(|peer| peer != from, &absent, now);
                roster.all_leave = all_leave;
                if let Some((peer, ballot)) = watcher {
                    self.watched_by(Peer(peer), Ballot(ballot));
                }
            }
            _ => {}
        }
    }

    /// Sends what has changed, or everything if it `repeats`.
    pub(super) fn send_roster(&mut self, store: &Store, repeats: bool, now: Nanos) {
        let (me, partners) = (self.me.peer, &self.members.partners);
        let former = store.marks.peers().filter(|it| !partners.contains(*it) && self.is_peer(*it));
        let report = Report {
            incarnation: self.members.liveness.incarnation(),
            unreached: self
                .unreached
                .iter()
                .copied()
                .filter(|it| partners.contains(it.0))
                .collect(),
            witnessed: partners.iter().chain(former).map(|peer| peer.0).collect(),
        };
        let is_new = self.roster.reports.get(&me) != Some(&report);
        if !me.is_first_shard() && (is_new || repeats) {
            let step = MeshStep::Shard {
                report: report.to_wire(me, now),
                witnessed: report.witnessed.clone(),
            };
            self.links.send_routed(me.first_shard(), &step);
        }
        self.roster.reports.insert(me, report);
        if me.is_first_shard() {
            self.roster.has_news |= is_new;
            self.represent_node(repeats, now);
        }
    }

    fn represent_node(&mut self, repeats: bool, now: Nanos) {
        let (me, liveness) = (self.me.peer, &self.members.liveness);
        let nodes: Vec<Peer> = liveness.peers().filter(|peer| peer.is_first_shard()).collect();
        let of_nodes =
            nodes.iter().map(|it| Absence { peer: it.0, nanos: liveness.missed_nanos(*it, now) });
        let of_shards = self.roster.absent.iter().map(|(peer, since)| lasted(*peer, *since, now));
        let absent: Vec<Absence> = of_nodes.chain(of_shards).filter(|it| it.nanos > 0).collect();
        let all_leave = self.leaving.all_leave;
        let state = (absent.iter().map(|it| it.peer).collect(), self.watcher, all_leave);
        let tells_all = repeats || state != self.roster.sent;
        let tells_watcher = std::mem::take(&mut self.roster.has_news) || tells_all;
        self.roster.sent = state;

        for node in nodes {
            let mut reports = Vec::new();
            if tells_watcher && Some(node) == self.watcher() {
                let own = self.roster.reports.range(me..).take_while(|it| it.0.first_shard() == me);
                reports.extend(own.map(|(peer, report)| report.to_wire(*peer, now)));
            } else if !tells_all {
                continue;
            }
            let absent =
                absent.iter().copied().filter(|it| Peer(it.peer).first_shard() == me).collect();
            self.links.send_routed(node, &MeshStep::Node { absent, reports });
        }
        if tells_all {
            let watcher = self.watcher.map(|it| (it.peer.0, it.ballot.0));
            let step = MeshStep::Cluster { absent, watcher, all_leave };
            self.represented().for_each(|shard| self.links.send_routed(shard, &step));
        }
    }
}
