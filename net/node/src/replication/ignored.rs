//! Counts the peer messages that were ignored because they were misdirected or stale, and keeps details for the
//! log.
//!
//! | name | the message | what to do |
//! |---|---|---|
//! | `misdirected` | is for a group or member that is not here, or comes from the wrong shard | nothing around membership changes; otherwise check the sender's data directory |
//! | `stale_ballot` | has a ballot below the one promised here | nothing around elections; the sender is notified, and follows |
//! | `stale_epoch` | is a liveness message of an earlier incarnation, or of lapsed support | nothing: it was delayed |
//!
//! An ignored message has no effect.

use forebay_core::ids::{Ballot, GroupId};
use forebay_core::liveness::{Liveness, PairMessage, Peer};
use forebay_core::paxos::MemberId;

use crate::rejections::RefusalDetails;

/// Counts of misdirected and stale peer messages.
#[derive(Debug, Default)]
pub struct IgnoredMessages {
    misdirected: u64,
    false_senders: u64,
    stale_ballots: u64,
    stale_epochs: u64,
    words: RefusalDetails,
}

impl IgnoredMessages {
    /// Messages for groups or members that are not here, or not from where they say.
    #[must_use]
    pub fn misdirected(&self) -> u64 {
        self.misdirected
    }

    /// The misdirected messages whose sender lives on another shard than the one that sent them.
    #[must_use]
    pub fn false_senders(&self) -> u64 {
        self.false_senders
    }

    /// Messages of ballots below the one promised.
    #[must_use]
    pub fn stale_ballots(&self) -> u64 {
        self.stale_ballots
    }

    /// Liveness messages of an earlier incarnation or epoch.
    #[must_use]
    pub fn stale_epochs(&self) -> u64 {
        self.stale_epochs
    }

    pub(super) fn words(&mut self) -> &mut RefusalDetails {
        &mut self.words
    }

    pub(super) fn note_misdirected(&mut self, from: Peer, group: GroupId, to: MemberId) {
        self.misdirected += 1;
        self.words.note("misdirected", || {
            format!("a message of shard {} to member {} of group {}", from.0, to.0, group.0)
        });
    }

    /// The member that it says to be from lives on another shard.
    pub(super) fn note_false_sender(&mut self, from: Peer, group: GroupId, sender: MemberId) {
        self.misdirected += 1;
        self.false_senders += 1;
        self.words.note("false_sender", || {
            format!(
                "shard {} sent a message as member {} of group {}, which is on another shard; check the \
                 sender's data directory",
                from.0, sender.0, group.0
            )
        });
    }

    pub(super) fn note_stale_ballot(&mut self, group: GroupId, from: MemberId, ballot: Ballot) {
        self.stale_ballots += 1;
        self.words.note("stale_ballot", || {
            let member = from.0;
            format!("a message of member {member} of group {} under ballot {}", group.0, ballot.0)
        });
    }

    /// Looks at a message of liveness before it is heard.
    pub(super) fn look_at(&mut self, liveness: &Liveness, from: Peer, message: &PairMessage) {
        let (what, found, current) = match message {
            PairMessage::Heartbeat { incarnation, .. } => {
                ("a heartbeat of its incarnation", *incarnation, liveness.heard_incarnation(from))
            }
            PairMessage::Ack { incarnation, .. } if *incarnation != liveness.incarnation() => {
                ("a response to this shard's incarnation", *incarnation, liveness.incarnation())
            }
            PairMessage::Ack { epoch, .. } => match liveness.granted(from) {
                Some((held, _)) if *epoch < held && epoch.incarnation == held.incarnation => {
                    ("support of epoch", epoch.count.into(), held.count.into())
                }
                Some((held, _)) => {
                    ("support of its incarnation", epoch.incarnation, held.incarnation)
                }
                None => return,
            },
            PairMessage::Ask { .. } | PairMessage::Answer { .. } => return,
        };
        if found < current {
            self.stale_epochs += 1;
            self.words.note("stale_epoch", || {
                format!("from shard {}: {what} {found}, {current} is the newest", from.0)
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use forebay_core::liveness::{Epoch, LivenessSettings};
    use forebay_core::time::Nanos;

    use super::*;

    #[test]
    fn only_stale_liveness_messages_are_counted() {
        let (settings, now) = (LivenessSettings::DEFAULT, Nanos(1_000_000_000));
        let mut liveness = Liveness::new(Peer(0), 5, settings, true, now);
        liveness.add_peer(Peer(1), now);
        let mut ignored = IgnoredMessages::default();
        let mut hear = |message: PairMessage| {
            ignored.look_at(&liveness, Peer(1), &message);
            liveness.receive(Peer(1), &message, now, &mut Vec::new());
            ignored.stale_epochs()
        };
        let heartbeat =
            |incarnation| PairMessage::Heartbeat { incarnation, sent_at: now, claims: vec![] };
        let ack = |incarnation, epoch_of, count| PairMessage::Ack {
            lease_nanos: settings.lease_nanos,
            incarnation,
            echo: now,
            epoch: Epoch { incarnation: epoch_of, count },
        };
        assert_eq!(hear(heartbeat(3)), 0);
        assert_eq!(hear(heartbeat(2)), 1);
        assert_eq!(hear(heartbeat(4)), 1);
        assert_eq!(hear(ack(4, 4, 1)), 2, "an answer to an earlier start of this shard");
        assert_eq!(hear(ack(5, 4, 2)), 2);
        assert_eq!(hear(ack(5, 4, 1)), 3, "a lapsed epoch");
        assert_eq!(hear(ack(5, 3, 9)), 4, "of an earlier start of the supporter");
        assert_eq!(hear(ack(5, 4, 3)), 4);
        assert_eq!(hear(PairMessage::Ask { about: Peer(2) }), 4);
    }
}
