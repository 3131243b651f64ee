//! Leader leases: when a member may promise a new ballot, and when a leader may serve strong reads.
//!
//! ```text
//!   old leader P ── lease: support of a quorum, each under the epoch that P was told of ──►│
//!   member S     ── supports P under epoch 7 ─────────────────────────────────────► ended │
//!                       refuses Q's Prepare: "supporting"              promises Q ──┘
//!   candidate Q                                                        quorum of promises ─► leads
//! ```
//!
//! Q's quorum and the quorum of P's lease share a member. That member's support for P expired
//! before it promised Q, and by P's own clock it expired even earlier (Gray and Cheriton, SOSP'89).
//! So P's lease is over by the time that Q leads. Only durations are measured, never the time of
//! day.
//!
//! A member sends its support's epoch in Promise and Accepted, and remembers the newest epoch that
//! it sent. P's lease counts a support only under the epoch that was sent for P's ballot. After a
//! support expires, the epochs differ, so P needs one round per group before it serves again.

use super::input::At;
use super::membership::MemberId;
use super::replica::{Replica, Role};
use crate::ids::{Ballot, Slot};
use crate::liveness::{Epoch, Peer};
use crate::planted::{self, Bug};
use crate::time::Nanos;

/// Permission for a strong read. It is granted before the read, and checked again before the
/// response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadGrant {
    /// The leader's ballot when the read began.
    pub ballot: Ballot,
    /// The state that is read contains every slot up to here.
    pub applied: Slot,
}

/// Why a strong read is not served here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotServed {
    /// Redirect to the leader, if one is known.
    NotLeading {
        /// The likely leader.
        leader: Option<MemberId>,
    },
    /// Wait: the entries that the leader learned are not yet chosen and applied.
    NotYet,
    /// Wait, or try another member: the lease has expired, and another member may lead.
    NoLease,
}

impl Replica {
    /// Whether this is the only member of every configuration that it knows. It has then never
    /// supported another member, and needs no support itself.
    #[must_use]
    pub fn is_sole(&self) -> bool {
        self.configurations.is_sole(self.id)
    }

    /// Whether this member may promise a ballot to a candidate on shard `candidate`.
    pub(super) fn may_promise(&self, candidate: Peer, at: At<'_>) -> bool {
        // A member that is alone in every configuration of its log has supported no leader, and
        // need not wait.
        if self.restarted && !self.is_sole() {
            // A restart forgets which leader this member supported, so it waits until any such
            // support has expired. The promise in its WAL does not identify that leader: following
            // a leader that sends no entries gives support without writing anything. Support given
            // since the restart is checked as usual.
            let over = at.now >= at.liveness.promises_from();
            if !over && !planted::has(Bug::NoWaitAfterRestart) {
                return false;
            }
            if planted::has(Bug::ForgetSupportToldSinceRestart) {
                return true;
            }
        }
        let promised = self.acceptor.promised();
        let owner = self.owner;
        if promised == Ballot(0) || self.is_relinquished(promised) || owner.peer == Some(candidate)
        {
            return true;
        }
        if planted::has(Bug::PromiseDespiteSupport) {
            return true;
        }
        let (Some(peer), Some(told)) = (owner.peer, owner.epoch) else { return true };
        at.liveness.supports(peer, at.now) != Some(told)
    }

    /// Returns the support epoch to send to the leader or candidate on `peer`, and remembers it as
    /// sent. None if that shard has restarted since it was last heard: its new incarnation may not
    /// even have the member, and would be supported forever.
    pub(super) fn bind(&mut self, peer: Peer, at: At<'_>) -> Option<Epoch> {
        debug_assert_eq!(self.owner.peer, Some(peer));
        if at.liveness.heard_incarnation(peer) > self.owner.incarnation {
            return None;
        }
        let epoch = at.liveness.supports(peer, at.now)?;
        self.owner.epoch = Some(epoch);
        Some(epoch)
    }

    /// The shard whose lease may rest on this member, and the epoch under which that lease counts the support.
    #[must_use]
    pub fn supported(&self) -> Option<(Peer, Epoch)> {
        self.owner.peer.zip(self.owner.epoch)
    }

    /// When the lease expires if it is not renewed; 0 if there is no lease.
    #[must_use]
    pub fn lease_until(&self, at: At<'_>) -> Nanos {
        self.of_supporting_quorum(at, |_, until| until)
    }

    /// The send time of the newest heartbeat that a quorum has acknowledged under the lease's epochs; 0 if there is none.
    /// No other member had been elected when that heartbeat was sent. Unlike the lease, this holds at any clock rate.
    #[must_use]
    pub fn confirmed_at(&self, at: At<'_>) -> Nanos {
        self.of_supporting_quorum(at, |peer, _| at.liveness.answered(peer).unwrap_or_default().1)
    }

    /// The latest time that a quorum of every relevant configuration reaches. `time` gets a supporter and the end of its
    /// support.
    #[inline]
    fn of_supporting_quorum(&self, at: At<'_>, time: impl Fn(Peer, Nanos) -> Nanos) -> Nanos {
        let Role::Leading(leadership) = &self.role else { return Nanos(0) };
        if self.acceptor.promised() != leadership.ballot {
            return Nanos(0);
        }
        let until = |id: MemberId, peer: Peer| {
            if id == self.id {
                return Nanos(u64::MAX);
            }
            let bound = leadership.progress(id).and_then(|progress| progress.bound);
            match at.liveness.granted(peer) {
                Some((epoch, until)) if bound == Some(epoch) => time(peer, until),
                _ => Nanos(0),
            }
        };
        let relevant = self.configurations.relevant().iter();
        let quorums = relevant
            .map(|known| known.configuration.quorum_value(|member| until(member.id, member.peer)));
        quorums.min().unwrap_or_default()
    }

    /// Whether this member is the leader and holds a valid lease now.
    #[must_use]
    pub fn holds_lease(&self, at: At<'_>) -> bool {
        let until = self.lease_until(at);
        at.now < until || (until > Nanos(0) && planted::has(Bug::TrustExpiredLease))
    }

    /// Grants permission to serve a strong read from the applied state.
    ///
    /// # Errors
    /// If this member may not serve it; see [`NotServed`].
    pub fn begin_read(&self, at: At<'_>) -> Result<ReadGrant, NotServed> {
        let Role::Leading(leadership) = &self.role else {
            return Err(NotServed::NotLeading { leader: self.leader() });
        };
        if !leadership.serving && !planted::has(Bug::ServeBeforeOwnBallot) || self.forced.is_some()
        {
            return Err(NotServed::NotYet);
        }
        if !self.holds_lease(at) {
            return Err(NotServed::NoLease);
        }
        Ok(ReadGrant { ballot: leadership.ballot, applied: self.applied })
    }

    /// Checks the lease again. Call this after the read and just before the response, because the
    /// process may have been paused in between.
    #[must_use]
    pub fn check_read(&self, grant: ReadGrant, at: At<'_>) -> bool {
        self.begin_read(at).is_ok_and(|now| now.ballot == grant.ballot)
    }
}
