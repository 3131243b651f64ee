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

use forebay_core::ids::Ballot;
use forebay_core::liveness::{Liveness, Peer, SHARDS_PER_NODE};
use forebay_core::message::peer::{Absence, MeshStep, ShardReport};
use forebay_core::time::Nanos;
use forebay_storage::store::Store;

use super::member::Members;
use super::mesh::Mesh;
use crate::cluster::node_of;
use crate::link::{Links, is_backbone};

/// A node that is missed for less may only have stalled.
pub(super) const DOWN_NANOS: u64 = 2 * Nanos::PER_SECOND;

/// A shard's last report.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Report {
    incarnation: u64,
    /// The partners that it does not reach, and since when.
    unreached: Vec<(Peer, Nanos)>,
    /// The shards that it is an [observer](super::wal_check) of. Known only within its node.
    observed: Vec<u32>,
}

impl Report {
    /// This shard's own.
    pub(super) fn new(
        members: &Members,
        mesh: &Mesh,
        store: &Store,
        unreached: &[(Peer, Nanos)],
    ) -> Report {
        let partners = &members.partners;
        let former = store.marks.peers().filter(|it| !partners.contains(*it) && mesh.is_peer(*it));
        Report {
            incarnation: members.liveness.incarnation(),
            unreached: unreached.iter().copied().filter(|it| partners.contains(it.0)).collect(),
            observed: partners.iter().chain(former).map(|peer| peer.0).collect(),
        }
    }

    fn from_wire(report: &ShardReport, observed: Vec<u32>, now: Nanos) -> Report {
        let unreached = report.unreached.iter().map(|it| began(it, now)).collect();
        Report { incarnation: report.incarnation, unreached, observed }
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

/// The system group's leader, as far as this shard knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Watcher {
    pub(super) peer: Peer,
    ballot: Ballot,
}

/// The absent shards, the shards' reports, and the system group's leader.
#[derive(Debug)]
pub struct Roster {
    me: Peer,
    /// On shard 0, the node's other shards.
    pub(super) represented: Vec<Peer>,
    pub(super) watcher: Option<Watcher>,
    /// From when each shard counts as absent.
    absent: BTreeMap<Peer, Nanos>,
    /// This shard's own; on shard 0, its node's; on the system group's leader, all.
    reports: BTreeMap<Peer, Report>,
    /// A report from this node has changed since it was sent.
    has_news: bool,
    /// The last [`MeshStep::Cluster`], without its durations.
    sent: (Vec<u32>, Option<Watcher>, bool),
    /// Shard 0 reports that all nodes are shutting down.
    pub(super) all_leave: bool,
}

impl Roster {
    pub(super) fn new(me: Peer) -> Roster {
        Roster {
            me,
            represented: Vec::new(),
            watcher: None,
            absent: BTreeMap::new(),
            reports: BTreeMap::new(),
            has_news: false,
            sent: Default::default(),
            all_leave: false,
        }
    }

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

    pub(super) fn absent_nanos(&self, peer: Peer, now: Nanos) -> u64 {
        self.absent.get(&peer).map_or(0, |since| now.since(*since))
    }

    fn replace_absent(&mut self, covers: impl Fn(Peer) -> bool, absent: &[Absence], now: Nanos) {
        self.absent.retain(|peer, _| !covers(*peer));
        self.absent
            .extend(absent.iter().map(|it| began(it, now)).filter(|(peer, _)| covers(*peer)));
    }

    /// Records that a shard leads the system group under this ballot.
    pub fn watched_by(&mut self, peer: Peer, ballot: Ballot) {
        if self.watcher.is_none_or(|known| known.ballot <= ballot) {
            self.watcher = Some(Watcher { peer, ballot });
        }
    }

    /// The shard that leads the system group, as far as this one knows.
    #[must_use]
    pub fn watcher(&self) -> Option<Peer> {
        self.watcher.map(|watcher| watcher.peer)
    }

    /// That leader's ballot.
    pub(crate) fn watcher_ballot(&self) -> Ballot {
        self.watcher.map_or(Ballot(0), |watcher| watcher.ballot)
    }

    /// Whether this node's shard 0 has missed the node of `peer` for [`DOWN_NANOS`].
    pub(super) fn backbone_misses(
        &self,
        links: &Links,
        liveness: &Liveness,
        peer: Peer,
        now: Nanos,
    ) -> bool {
        let (own, theirs) = (self.me.first_shard(), peer.first_shard());
        match own == self.me {
            true => own != theirs && liveness.missed_nanos(theirs, now) >= DOWN_NANOS,
            false => links.is_up(own) && self.absent_nanos(theirs, now) >= DOWN_NANOS,
        }
    }

    /// Records the state of a link, if it is between shard 0 and another shard of this node.
    pub(super) fn note_local_link(
        &mut self,
        links: &Links,
        liveness: &Liveness,
        peer: Peer,
        now: Nanos,
    ) {
        if node_of(peer) != node_of(self.me) || !is_backbone(self.me, peer) {
            return;
        }
        if links.is_up(peer) {
            self.absent.remove(&peer);
        } else {
            let from = now + liveness.settings().lease_nanos;
            self.absent.entry(peer).or_insert(from);
            self.reports.remove(&peer);
        }
    }

    /// The shards of this node that may be observers of `peer`. None while a shard has yet to report.
    pub(super) fn local_observers_of(&self, peer: Peer, now: Nanos) -> Option<Vec<u32>> {
        let mut observers = Vec::new();
        for shard in self.represented.iter().copied().chain([self.me]) {
            let is_absent = self.absent_nanos(shard, now) > 0;
            if is_absent || self.reports.get(&shard)?.observed.contains(&peer.0) {
                observers.push(shard.0);
            }
        }
        Some(observers)
    }

    /// Takes in a message, as far as its sender is the source for it.
    pub(super) fn update(&mut self, from: Peer, step: MeshStep, now: Nanos) {
        let me = self.me;
        match step {
            MeshStep::Shard { report, observed } if from.first_shard() == me => {
                let report = Report::from_wire(&report, observed, now);
                let (before, after) = (self.unreached_by(from).iter(), report.unreached.iter());
                let is_same = before.map(|it| it.0).eq(after.map(|it| it.0));
                self.has_news |= !is_same || self.incarnation_of(from) != report.incarnation;
                self.reports.insert(from, report);
            }
            MeshStep::Node { absent, reports } => {
                let is_its = |peer: Peer| peer.first_shard() == from;
                self.replace_absent(is_its, &absent, now);
                self.reports
                    .extract_if(from..Peer(from.0 + SHARDS_PER_NODE), |peer, _| is_its(*peer))
                    .for_each(drop);
                for report in reports.iter().filter(|it| is_its(Peer(it.peer))) {
                    self.reports
                        .insert(Peer(report.peer), Report::from_wire(report, Vec::new(), now));
                }
            }
            MeshStep::Cluster { absent, watcher, all_leave } if from == me.first_shard() => {
                self.replace_absent(|peer| peer != from, &absent, now);
                self.all_leave = all_leave;
                if let Some((peer, ballot)) = watcher {
                    self.watched_by(Peer(peer), Ballot(ballot));
                }
            }
            _ => {}
        }
    }

    /// Sends what has changed, or everything if it `repeats`.
    pub(super) fn send(
        &mut self,
        links: &mut Links,
        liveness: &Liveness,
        report: Report,
        all_leave: bool,
        repeats: bool,
        now: Nanos,
    ) {
        let me = self.me;
        let is_new = self.reports.get(&me) != Some(&report);
        if !me.is_first_shard() && (is_new || repeats) {
            let step = MeshStep::Shard {
                report: report.to_wire(me, now),
                observed: report.observed.clone(),
            };
            links.send_routed(me.first_shard(), &step);
        }
        self.reports.insert(me, report);
        if me.is_first_shard() {
            self.has_news |= is_new;
            self.represent_node(links, liveness, all_leave, repeats, now);
        }
    }

    fn represent_node(
        &mut self,
        links: &mut Links,
        liveness: &Liveness,
        all_leave: bool,
        repeats: bool,
        now: Nanos,
    ) {
        let me = self.me;
        let nodes: Vec<Peer> = liveness.peers().filter(|peer| peer.is_first_shard()).collect();
        let of_nodes =
            nodes.iter().map(|it| Absence { peer: it.0, nanos: liveness.missed_nanos(*it, now) });
        let of_shards = self.absent.iter().map(|(peer, since)| lasted(*peer, *since, now));
        let absent: Vec<Absence> = of_nodes.chain(of_shards).filter(|it| it.nanos > 0).collect();
        let state = (absent.iter().map(|it| it.peer).collect(), self.watcher, all_leave);
        let tells_all = repeats || state != self.sent;
        let tells_watcher = std::mem::take(&mut self.has_news) || tells_all;
        self.sent = state;

        for node in nodes {
            let mut reports = Vec::new();
            if tells_watcher && Some(node) == self.watcher() {
                let own = self.reports.range(me..).take_while(|it| it.0.first_shard() == me);
                reports.extend(own.map(|(peer, report)| report.to_wire(*peer, now)));
            } else if !tells_all {
                continue;
            }
            let absent =
                absent.iter().copied().filter(|it| Peer(it.peer).first_shard() == me).collect();
            links.send_routed(node, &MeshStep::Node { absent, reports });
        }
        if tells_all {
            let watcher = self.watcher.map(|it| (it.peer.0, it.ballot.0));
            let step = MeshStep::Cluster { absent, watcher, all_leave };
            self.represented.iter().copied().for_each(|shard| links.send_routed(shard, &step));
        }
    }
}
