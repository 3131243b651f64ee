//! Online replica comparison: members report the digest of their content at the same slot.
//!
//! ```text
//!   leader                                   another storage replica
//!      ── Ask{slot} ──────────────────────────►   once a checkpoint contains the slot:
//!      ◄─ Tells{slot, digest}, or CannotTell ──
//!      ── Differs{slot, the others' digest} ──►   two others agree, and it does not
//! ```
//!
//! Every message may be lost or duplicated, and the leader repeats its request.

use rkyv::{Archive, Serialize};

use super::batch::Route;
use super::error::PeerError;
use super::snapshot::{checked_route, checked_slot};
use crate::digest::Digest;
use crate::ids::Slot;

/// What a [`DigestStep`] says. The numbers are the wire's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
enum StepKind {
    Ask = 1,
    Tells = 2,
    CannotTell = 3,
    Differs = 4,
}

/// One step of a comparison.
#[derive(Debug, Archive, Serialize)]
pub struct DigestStep {
    /// The group.
    pub group: u64,
    /// Who says it.
    pub from: u64,
    /// To whom.
    pub to: u64,
    /// The content is that right after this slot.
    pub slot: u64,
    /// The lower half of the digest; 0 where none is told.
    pub digest_low: u64,
    /// The upper half of the digest.
    pub digest_high: u64,
    /// A number of the wire's.
    pub step: u8,
}

/// What a peer says about the content of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DigestMessage {
    /// A leader: what is yours?
    Ask,
    /// This.
    Tells(Digest),
    /// The slot is past, or there is no state here that counts.
    CannotTell,
    /// A leader: others agree on this one, and you told another.
    Differs(Digest),
}

impl DigestStep {
    /// Says `message` about the content after `slot`.
    #[must_use]
    pub fn new(route: Route, slot: Slot, message: DigestMessage) -> DigestStep {
        let (step, digest) = match message {
            DigestMessage::Ask => (StepKind::Ask, Digest::EMPTY),
            DigestMessage::Tells(digest) => (StepKind::Tells, digest),
            DigestMessage::CannotTell => (StepKind::CannotTell, Digest::EMPTY),
            DigestMessage::Differs(digest) => (StepKind::Differs, digest),
        };
        DigestStep {
            group: route.group.0,
            from: route.from.0,
            to: route.to.0,
            slot: slot.0,
            digest_low: digest.0 as u64,
            digest_high: (digest.0 >> 64) as u64,
            step: step as u8,
        }
    }
}

impl ArchivedDigestStep {
    pub(super) fn check(&self) -> Result<(Route, Slot, DigestMessage), PeerError> {
        let route =
            checked_route(self.group.to_native(), self.from.to_native(), self.to.to_native())?;
        let slot = checked_slot("of a comparison", self.slot.to_native())?;
        let (low, high) = (self.digest_low.to_native(), self.digest_high.to_native());
        let digest = Digest(u128::from(high) << 64 | u128::from(low));
        let message = match self.step {
            step if step == StepKind::Ask as u8 => DigestMessage::Ask,
            step if step == StepKind::Tells as u8 => DigestMessage::Tells(digest),
            step if step == StepKind::CannotTell as u8 => DigestMessage::CannotTell,
            step if step == StepKind::Differs as u8 => DigestMessage::Differs(digest),
            step => {
                let (what, number) = ("step of a comparison", u16::from(step));
                return Err(PeerError::Number { what, number });
            }
        };
        Ok((route, slot, message))
    }
}
