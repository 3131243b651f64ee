//! Graceful shutdown: a node stops only when its groups can continue without it.
//!
//! ```text
//!   wants to stop ── Asks ──► every shard that it shares groups with ── checks the groups that it leads
//!        ▲                                                                   │ 2 would stop: node 3 is
//!        └── keeps serving ◄────────── Answers ──────────────────────────────┘ catching up
//! ```
//!
//! Rolling restarts often do not wait for the previous node to catch up. If the next node stopped at once, its
//! groups would lose their majority.
//!
//! **Several nodes** stop one at a time, the lowest number first. The shards of one node stop together, so they
//! never wait for each other.
//!
//! **If all nodes stop**, none waits: that is, if every reachable shard wants to stop too, or none is
//! reachable. A node of a two-node cluster does not wait either, because its groups need both nodes.

use forebay_core::liveness::Peer;
use forebay_core::message::peer::{LeaveAnswer, LeaveMessage, LeaveStep, Leaves};
use forebay_core::paxos::Configuration;
use forebay_core::time::Nanos;

use super::member::Members;
use super::mesh::Mesh;
use super::risks::{Risk, find_risks};
use crate::cluster::{MEMBERS_WANTED, node_of};
use crate::condition::Cause;

/// The interval between two requests.
const ASK_NANOS: u64 = 100 * Nanos::PER_MILLI;
/// How long a permission to stop lasts, so that the node can stop and its peers can notice.
const FREE_NANOS: u64 = 500 * Nanos::PER_MILLI;
/// A peer's wish to stop expires unless it is repeated within this time.
const FRESH_NANOS: u64 = Nanos::PER_SECOND;
/// How long shutdown waits for a connected but unresponsive peer.
const ANSWER_NANOS: u64 = 5 * Nanos::PER_SECOND;

/// Whether a shard may stop.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Leave {
    /// It does not want to.
    #[default]
    Stays,
    /// It has asked the others.
    Asks,
    /// Another one goes first.
    After(Peer),
    /// So many groups would stop, because of this, on that shard.
    Kept(u64, Cause, Option<Peer>),
    /// All groups can continue without it.
    Free,
}

/// Another shard that wants to go.
#[derive(Debug)]
struct Leaver {
    peer: Peer,
    /// It is free to.
    goes: bool,
    heard_at: Nanos,
}

/// Which shards want to stop, and whether this one may.
#[derive(Debug, Default)]
pub struct Shutdown {
    /// This shard wants to go.
    since: Option<Nanos>,
    look_at: Nanos,
    state: Leave,
    others: Vec<Leaver>,
    answers: Vec<(Peer, Nanos, LeaveAnswer)>,
    /// The peers that wait for a response.
    asked: Vec<Peer>,
    /// This shard and all that it reaches want to go.
    pub(super) all_leave: bool,
    /// A node stays, though this shard may have no link to it.
    others_stay: bool,
}

impl Shutdown {
    /// Starts to ask the peers whether this shard may stop.
    pub fn begin(&mut self, now: Nanos) {
        if self.since.is_none() {
            (self.since, self.look_at, self.state) = (Some(now), now, Leave::Asks);
            self.answers.clear();
        }
    }

    /// Whether this shard or one of its peers wants to stop.
    pub(super) fn is_announced(&self, now: Nanos) -> bool {
        self.since.is_some() || self.others.iter().any(|it| now.since(it.heard_at) < FRESH_NANOS)
    }

    /// Whether this shard may stop.
    pub fn state(&self) -> &Leave {
        &self.state
    }

    pub(super) fn next_due(&self) -> Option<Nanos> {
        self.since.map(|_| self.look_at)
    }

    pub(super) fn receive(&mut self, from: Peer, message: LeaveMessage, now: Nanos) {
        match message {
            LeaveMessage::Asks => {
                self.note(from, None, now);
                if !self.asked.contains(&from) {
                    self.asked.push(from);
                }
            }
            LeaveMessage::Answers(answer) => {
                match answer.leaves {
                    Leaves::No => self.others.retain(|other| other.peer != from),
                    wants => self.note(from, Some(wants == Leaves::Goes), now),
                }
                self.answers.retain(|(peer, _, _)| *peer != from);
                self.answers.push((from, now, answer));
            }
        }
    }

    /// It wants to go; its answers say whether it is free to.
    fn note(&mut self, peer: Peer, goes: Option<bool>, now: Nanos) {
        self.others.retain(|other| now.since(other.heard_at) < FRESH_NANOS);
        match self.others.iter_mut().find(|other| other.peer == peer) {
            Some(other) => (other.goes, other.heard_at) = (goes.unwrap_or(other.goes), now),
            None => {
                self.others.push(Leaver { peer, goes: goes.unwrap_or(false), heard_at: now });
            }
        }
    }

    /// Another shard that is reached and wants to go.
    fn leaver(&self, peer: Peer, now: Nanos) -> Option<&Leaver> {
        let mut others = self.others.iter();
        others.find(|other| other.peer == peer && now.since(other.heard_at) < FRESH_NANOS)
    }

    fn leaves(&self) -> Leaves {
        match (self.since, &self.state) {
            (None, _) => Leaves::No,
            (_, Leave::Free) => Leaves::Goes,
            _ => Leaves::Wants,
        }
    }

    /// Responds to the peers' requests, and decides again whether this shard may stop.
    pub(super) fn turn(&mut self, members: &Members, mesh: &mut Mesh, now: Nanos) {
        if self.since.is_none() && self.asked.is_empty() {
            return;
        }
        self.others_stay = mesh.other_nodes_stay();
        let nodes =
            mesh.topology.iter().flat_map(|it| &it.nodes).filter(|it| !it.is_gone()).count();
        let me = members.liveness.me();
        for peer in std::mem::take(&mut self.asked) {
            let (groups, worst) = stopped_without(members, peer, now);
            let (why, of) = worst.map_or((0, None), |risk| (risk.cause.number(), risk.peer));
            let (groups, of) = (groups as u32, of.unwrap_or(me));
            let answer = LeaveAnswer { groups, why, of, leaves: self.leaves() };
            mesh.links.send_large(peer, &LeaveStep::new(LeaveMessage::Answers(answer)));
        }
        let Some(since) = self.since.filter(|_| now >= self.look_at) else { return };
        let reached = members.liveness.peers().filter(|peer| members.liveness.reaches(*peer, now));
        let reached: Vec<Peer> = reached.collect();
        self.all_leave = reached.iter().all(|peer| self.leaver(*peer, now).is_some());
        self.state = if nodes < MEMBERS_WANTED {
            Leave::Free
        } else {
            for peer in &reached {
                mesh.links.send_large(*peer, &LeaveStep::new(LeaveMessage::Asks));
            }
            self.judge(me, &reached, || stopped_without(members, me, now), since, now)
        };
        let pause = if self.state == Leave::Free { FREE_NANOS } else { ASK_NANOS };
        self.look_at = now + pause;
    }

    /// Decides from the peers' wishes and responses, and from the groups that are led here.
    fn judge(
        &self,
        me: Peer,
        reached: &[Peer],
        own: impl FnOnce() -> (u64, Option<Risk>),
        since: Nanos,
        now: Nanos,
    ) -> Leave {
        let leavers = reached.iter().filter_map(|peer| self.leaver(*peer, now));
        let leavers: Vec<&Leaver> = leavers.collect();
        if leavers.len() == reached.len() && !self.others_stay {
            return Leave::Free;
        }
        let mut on_other_nodes = leavers.iter().filter(|other| node_of(other.peer) != node_of(me));
        if let Some(first) = on_other_nodes.find(|other| other.goes || other.peer < me) {
            return Leave::After(first.peer);
        }
        let (groups, worst) = own();
        let mut kept = worst.map(|risk| (groups, risk.cause, risk.peer));
        let mut all = groups;
        let mut asks = false;
        for peer in reached {
            // One of each at most.
            let is_fresh = |(of, at, _): &&(Peer, Nanos, LeaveAnswer)| {
                of == peer && now.since(*at) < ANSWER_NANOS
            };
            let Some((_, _, answer)) = self.answers.iter().find(is_fresh) else {
                asks |= now.since(since) < ANSWER_NANOS;
                continue;
            };
            let groups = u64::from(answer.groups);
            all += groups;
            if groups > kept.map_or(0, |(groups, _, _)| groups) {
                kept = Some((groups, Cause::from_number(answer.why), Some(answer.of)));
            }
        }
        match kept {
            Some((_, cause, peer)) => Leave::Kept(all, cause, peer),
            None if asks => Leave::Asks,
            None => Leave::Free,
        }
    }
}

/// Groups that are led here, have a member on `peer`, and would have no majority that is well without it;
/// with what is wrong with most of them.
fn stopped_without(members: &Members, peer: Peer, now: Nanos) -> (u64, Option<Risk>) {
    let (mut stopped, mut found) = (0, Vec::new());
    for member in members.list.iter().filter_map(|member| member.as_deref()) {
        let known = member.replica.configuration().filter(|_| member.serves);
        let Some(known) = known.map(|known| known.configuration) else { continue };
        let is_in = known.voters().any(|other| other.peer == peer);
        if !is_in || known.votes() == 1 {
            continue;
        }
        if find_risks(members, member, peer, now, &mut found) {
            stopped += 1;
        } else if !hold_together(members, &known, peer, now) {
            stopped += 1;
            let (cause, groups, named) = (Cause::Away, 1, Vec::new());
            found.push(Risk { cause, peer: None, since: now, groups, named });
        }
    }
    let worst = found.into_iter().max_by_key(|risk: &Risk| risk.groups);
    (stopped, worst)
}

/// Whether enough of the others hear each other to go on without `gone`: this shard may hear both of two
/// that do not.
fn hold_together(members: &Members, known: &Configuration, gone: Peer, now: Nanos) -> bool {
    let others: Vec<Peer> =
        known.voters().map(|member| member.peer).filter(|peer| *peer != gone).collect();
    let me = members.liveness.me();
    let hears = |at: Peer, other: Peer| match at == me {
        _ if at == other => true,
        true => members.liveness.reaches(other, now),
        false => members.liveness.reached_by(at, now).contains(&other),
    };
    let heard = |at: &Peer| others.iter().filter(|other| hears(*at, **other)).count();
    others.iter().any(|at| heard(at) >= known.quorum())
}

#[cfg(test)]
mod tests {
    use forebay_core::liveness::SHARDS_PER_NODE;

    use super::*;

    const ME: Peer = node(5);

    /// Shard 1 of this node.
    const fn node(number: u32) -> Peer {
        Peer(number * SHARDS_PER_NODE + 1)
    }

    fn at(millis: u64) -> Nanos {
        Nanos(millis * Nanos::PER_MILLI)
    }

    fn answer(groups: u32, leaves: Leaves) -> LeaveMessage {
        let why = Cause::Behind.number();
        LeaveMessage::Answers(LeaveAnswer { groups, why, of: node(9), leaves })
    }

    fn judge(leaving: &Shutdown, reached: &[Peer], now: u64) -> Leave {
        leaving.judge(ME, reached, || (0, None), at(0), at(now))
    }

    #[test]
    fn a_shard_stops_only_when_no_reachable_peer_needs_it() {
        let (mut leaving, reached) = (Shutdown::default(), [node(1), node(2)]);
        leaving.begin(at(0));
        assert_eq!(judge(&leaving, &reached, 0), Leave::Asks);
        leaving.receive(node(1), answer(0, Leaves::No), at(1));
        assert_eq!(judge(&leaving, &reached, 2), Leave::Asks);
        leaving.receive(node(2), answer(3, Leaves::No), at(2));
        let kept = Leave::Kept(3, Cause::Behind, Some(node(9)));
        assert_eq!(judge(&leaving, &reached, 2), kept);
        // It is busy, and says later that nothing has changed.
        assert_eq!(judge(&leaving, &reached, 3_000), kept);
        leaving.receive(node(2), answer(0, Leaves::No), at(3_500));
        assert_eq!(judge(&leaving, &reached, 3_500), Leave::Free);
        // An unresponsive peer is not waited for.
        assert_eq!(judge(&leaving, &reached, 50_000), Leave::Free);
    }

    #[test]
    fn nodes_stop_one_at_a_time_unless_all_stop() {
        let (mut leaving, reached) = (Shutdown::default(), [node(1), node(2), node(6)]);
        leaving.begin(at(0));
        for peer in reached {
            leaving.receive(peer, answer(0, Leaves::No), at(1));
        }
        leaving.receive(node(6), LeaveMessage::Asks, at(2));
        assert_eq!(judge(&leaving, &reached, 3), Leave::Free);
        leaving.receive(node(2), LeaveMessage::Asks, at(4));
        assert_eq!(judge(&leaving, &reached, 5), Leave::After(node(2)));
        // A peer that already has permission goes first.
        leaving.receive(node(2), answer(0, Leaves::No), at(6));
        leaving.receive(node(6), answer(0, Leaves::Goes), at(7));
        leaving.receive(node(6), LeaveMessage::Asks, at(8));
        assert_eq!(judge(&leaving, &reached, 9), Leave::After(node(6)));
        // A wish that is not repeated expires.
        assert_eq!(judge(&leaving, &reached, 2_000), Leave::Free);
        for peer in reached {
            leaving.receive(peer, LeaveMessage::Asks, at(2_000));
        }
        assert_eq!(judge(&leaving, &reached, 2_001), Leave::Free);
        // Its partners are not all nodes.
        leaving.others_stay = true;
        assert_eq!(judge(&leaving, &reached, 2_001), Leave::After(node(1)));
    }

    #[test]
    fn a_shard_does_not_wait_for_the_other_shards_of_its_node() {
        let (lower, higher) = (Peer(ME.0 - 1), Peer(ME.0 + 1));
        let (mut leaving, reached) = (Shutdown::default(), [node(1), lower, higher]);
        leaving.begin(at(0));
        leaving.receive(lower, answer(0, Leaves::Wants), at(1));
        leaving.receive(higher, answer(0, Leaves::Goes), at(1));
        assert_eq!(judge(&leaving, &reached, 2), Leave::Asks);
        leaving.receive(node(1), answer(0, Leaves::No), at(3));
        assert_eq!(judge(&leaving, &reached, 4), Leave::Free);
    }
}
