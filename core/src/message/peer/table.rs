//! [`TableStep`]: the messages with which the system group's leader creates and drops the members of a table's groups. Every step may be lost or duplicated. The sender repeats it until it is answered, and a receiver that has already performed it just confirms.

use rkyv::with::InlineAsBox;
use rkyv::{Archive, Serialize};

use super::error::PeerError;
use crate::ids::TableId;
use crate::limits::ENCODED_ITEM_BYTES_MAX;

/// A table's description is an item, and no longer than one.
pub const DESCRIPTION_BYTES_MAX: usize = ENCODED_ITEM_BYTES_MAX;

/// What is to be done, or was. The numbers are the wire's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum StepKind {
    /// Create your members of the described table's groups.
    Create = 1,
    /// They exist durably.
    Created = 2,
    /// Drop your members of the table's groups.
    Drop = 3,
    /// They are gone durably.
    Dropped = 4,
    /// So much of the table may be used. Not answered.
    Capacity = 5,
    /// The sender will never create its members.
    Declined = 6,
    /// The sender has the table as closed. Answered only once it is open.
    StillClosed = 7,
    /// The table is open to clients.
    Opened = 8,
    /// The table is deleted: serve only its feeds.
    Retire = 16,
    /// Its groups have logged that; or, with a body, most replicas of one that it leads have full disks.
    Retired = 17,
    /// The partition of the table of homes whose record is the body is drained.
    HomeDrained = 18,
    /// A batch of audit records in JSON, with its id in place of a table.
    Audit = 24,
    /// The batch with this id is chosen.
    Audited = 25,
    /// The sender has the policy of certificates with this revision. Answered only if there is a newer one.
    AskPolicy = 26,
    /// That policy, in JSON.
    Policy = 27,
    /// The sizes of the sender's partitions that are under quotas, in JSON. Since cluster version 18.
    Usage = 40,
    /// The state of those quotas, in JSON.
    QuotaStates = 41,
}

impl StepKind {
    fn from_wire(number: u8) -> Option<StepKind> {
        let all = [
            StepKind::Create,
            StepKind::Created,
            StepKind::Drop,
            StepKind::Dropped,
            StepKind::Capacity,
            StepKind::Declined,
            StepKind::StillClosed,
            StepKind::Opened,
            StepKind::Retire,
            StepKind::Retired,
            StepKind::HomeDrained,
            StepKind::Audit,
            StepKind::Audited,
            StepKind::AskPolicy,
            StepKind::Policy,
            StepKind::Usage,
            StepKind::QuotaStates,
        ];
        all.into_iter().find(|kind| *kind as u8 == number)
    }
}

/// One step of a table's creation or deletion.
#[derive(Debug, Archive, Serialize)]
pub struct TableStep<'a> {
    /// A [`StepKind`].
    pub step: u8,
    /// The table.
    pub table: u64,
    /// Its description as an item, where members are to be created, or its capacity; otherwise empty.
    #[rkyv(with = InlineAsBox)]
    pub description: &'a [u8],
}

impl ArchivedTableStep<'_> {
    /// What it says. The description is not validated yet, only bounded.
    ///
    /// # Errors
    /// If it is no step, or too long.
    pub fn check(&self) -> Result<(StepKind, TableId), PeerError> {
        let kind = StepKind::from_wire(self.step);
        let kind = kind
            .ok_or(PeerError::Number { what: "step of a table", number: u16::from(self.step) })?;
        let (count, max) = (self.description.len(), DESCRIPTION_BYTES_MAX);
        if count > max {
            return Err(PeerError::TooMany { what: "bytes of a description", count, max });
        }
        Ok((kind, TableId(self.table.to_native())))
    }
}
