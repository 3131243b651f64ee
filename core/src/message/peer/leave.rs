//! Graceful shutdown: a node asks whether its groups can continue without it.
//!
//! ```text
//!   shard of the node                      any shard that it shares groups with
//!      ── Asks ───────────────────────────►   looks at those that it leads
//!      ◄─ Answers{groups, why, of, leaves} ──
//! ```
//!
//! Either message may be lost, and the stopping node repeats its request.

use rkyv::{Archive, Serialize};

use super::error::PeerError;
use crate::liveness::Peer;

/// The wire's numbers.
const ASKS: u8 = 1;
const ANSWERS: u8 = 2;

/// Either of them.
#[derive(Debug, Archive, Serialize)]
pub struct LeaveStep {
    groups: u32,
    of: u32,
    why: u8,
    leaves: u8,
    step: u8,
}

/// What a peer says about a node that wants to stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaveMessage {
    /// May this shard go?
    Asks,
    /// That would stop some groups, or none.
    Answers(LeaveAnswer),
}

/// What a shard answers about the groups that it leads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaveAnswer {
    /// So many would stop.
    pub groups: u32,
    /// What is wrong with another member of most of them: a number that the senders agree on.
    pub why: u8,
    /// Where the member is with which something is wrong.
    pub of: Peer,
    /// Whether the answering shard wants to go, too.
    pub leaves: Leaves,
}

/// Whether a shard wants to stop.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Leaves {
    /// No.
    #[default]
    No,
    /// It waits until others can go on without it.
    Wants,
    /// They can, and it is on its way.
    Goes,
}

impl Leaves {
    const ALL: [Leaves; 3] = [Leaves::No, Leaves::Wants, Leaves::Goes];
}

impl LeaveStep {
    /// Says `message`.
    #[must_use]
    pub fn new(message: LeaveMessage) -> LeaveStep {
        match message {
            LeaveMessage::Asks => LeaveStep { groups: 0, of: 0, why: 0, leaves: 0, step: ASKS },
            LeaveMessage::Answers(LeaveAnswer { groups, why, of, leaves }) => {
                LeaveStep { groups, of: of.0, why, leaves: leaves as u8, step: ANSWERS }
            }
        }
    }
}

impl ArchivedLeaveStep {
    pub(super) fn check(&self) -> Result<LeaveMessage, PeerError> {
        let bad = |what, number: u8| PeerError::Number { what, number: number.into() };
        match self.step {
            ASKS => Ok(LeaveMessage::Asks),
            ANSWERS => Ok(LeaveMessage::Answers(LeaveAnswer {
                groups: self.groups.to_native(),
                why: self.why,
                of: Peer(self.of.to_native()),
                leaves: *Leaves::ALL
                    .get(usize::from(self.leaves))
                    .ok_or_else(|| bad("whether a node leaves", self.leaves))?,
            })),
            step => Err(bad("step of a node that leaves", step)),
        }
    }
}

#[cfg(test)]
mod tests {
    use rkyv::rancor::Failure;
    use rkyv::util::AlignedVec;

    use super::super::{PeerFrame, PeerKind, decode};
    use super::*;

    fn bytes(message: LeaveMessage) -> AlignedVec<16> {
        let step = LeaveStep::new(message);
        rkyv::api::high::to_bytes_in::<_, Failure>(&step, AlignedVec::<16>::new()).unwrap()
    }

    fn read(bytes: &[u8]) -> Result<PeerFrame<'_>, PeerError> {
        decode(PeerKind::LeaveStep as u16, PeerKind::LeaveStep.version(), bytes)
    }

    #[test]
    fn both_messages_come_back_as_they_were_sent_and_their_bytes_never_change() {
        let answer = LeaveAnswer { groups: 3, why: 4, of: Peer(0x0201), leaves: Leaves::Goes };
        for message in [LeaveMessage::Asks, LeaveMessage::Answers(answer)] {
            let bytes = bytes(message);
            assert!(matches!(read(&bytes), Ok(PeerFrame::Leave(found)) if found == message));
        }
        // groups, of, why, leaves, step, padding
        let mut bytes = bytes(LeaveMessage::Answers(answer));
        assert_eq!(bytes[..], [3, 0, 0, 0, 1, 2, 0, 0, 4, 2, 2, 0]);
        for place in [9, 10] {
            let kept = std::mem::replace(&mut bytes[place], 3);
            assert_eq!(read(&bytes).unwrap_err().name(), "number");
            bytes[place] = kept;
        }
    }
}
