//! [`Envelope`]: the optional metadata that a frame carries in addition to a request or a reply.
//!
//! A frame's header has one bit for each envelope field, which is set if the field is present. The fields' values
//! follow the frame's payload, in the order of their bits and without padding. Integers are little-endian. A *string*
//! is a `u32` length, followed by that number of bytes.
//!
//! | bit | bytes | field | carried by |
//! |---|---|---|---|
//! | 0 | 0 | `is_sheddable`: the request may be refused under overload | a request |
//! | 1 | 0 | `report`: [`Report::Table`] | a request |
//! | 2 | 0 | `report`: [`Report::Indexes`] | a request |
//! | 3 | 0 | `takes_references`: the reply may send a repeated record only once | a route lookup |
//! | 4 | 0 | `accepts_offer`: the server has seen the client's offer to use envelopes | a node's description |
//! | 5 | 48 | `stamp`: a write's id, see [`Stamp`] | a request |
//! | 6 | 5 | `budget`: the read limit of a Query or Scan page, see [`PageBudget`] | a request |
//! | 7 | string | `tag`: the client for which a router sends the request, see [`Tag`] | a request |
//! | 8 | 8 | `consumed`: the consumed capacity, in halves of a capacity unit | a reply |
//! | 9 | 8 | `bytes_read`: the item bytes that a Query or Scan page has read | a reply |
//! | 10 | string | `index_units`: the capacity consumed on indexes | a reply |
//! | 11 | 24 | `absent`: the leader has not executed the write, see [`Absent`] | a reply |
//! | 12 | 2 + string | `error`: [`ErrorCause`]; [`ExceededLimit`] or 0; a lagging index's name or empty | a reply |
//! | 13 | 1 + 2 | the error's [`Overload`]: the shard's bottleneck, and the write rate that it wants | a reply |
//! | 14 | 2 | `queued_millis`: how long the request has waited at its router | a request |
//!
//! **Adding a field.** Take the lowest unused bit. An older reader ignores the bits that it does not know. It can still
//! decode the other fields, because the values of unknown fields come after all known ones. So a field that is only a
//! hint can be sent to any peer that reads envelopes. A field that the receiver must not ignore needs a new cluster
//! version.

use rkyv::util::AlignedVec;

use super::{ErrorCause, ErrorDetail, ExceededLimit, Kind, PageBudget};
use crate::admission::Units;
use crate::overload::{Bottleneck, Overload};
use crate::retry::{Absent, Stamp};

const SHEDDABLE: u32 = 1 << 0;
const REPORT_TABLE: u32 = 1 << 1;
const REPORT_INDEXES: u32 = 1 << 2;
const TAKES_REFERENCES: u32 = 1 << 3;
const ACCEPTS_OFFER: u32 = 1 << 4;
const STAMP: u32 = 1 << 5;
const BUDGET: u32 = 1 << 6;
const TAG: u32 = 1 << 7;
const CONSUMED: u32 = 1 << 8;
const BYTES_READ: u32 = 1 << 9;
const INDEX_UNITS: u32 = 1 << 10;
const ABSENT: u32 = 1 << 11;
const ERROR: u32 = 1 << 12;
const OVERLOAD: u32 = 1 << 13;
const QUEUED: u32 = 1 << 14;

const _: () = assert!(Stamp::BYTES == 48 && PageBudget::BYTES == 5 && Absent::BYTES == 24);

/// Which consumed capacity the reply to a request must report, like DynamoDB's ReturnConsumedCapacity. An error reply
/// never reports capacity.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Report {
    /// The reply reports no capacity.
    #[default]
    Nothing,
    /// The reply reports the capacity units consumed on the table.
    Table,
    /// The reply reports the capacity units consumed on the table, and a write's [`IndexUnits`](super::IndexUnits). The
    /// reply to a step of a transaction reports only the index units.
    Indexes,
}

/// The client on whose behalf a router sends a request. The string consists of the client's identity, a space, and the
/// client's address if the router knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tag<'a>(pub &'a str);

impl<'a> Tag<'a> {
    /// The longest identity in a tag, in bytes. It equals the length limit of a DNS name.
    const IDENTITY_BYTES_MAX: usize = 253;

    /// Parses a tag that a peer has sent. None unless the bytes are UTF-8, and begin with an identity within the length
    /// limit, followed by a space.
    pub(super) fn parse(bytes: &'a [u8]) -> Option<Tag<'a>> {
        let text = str::from_utf8(bytes).ok()?;
        (text.find(' ')? <= Tag::IDENTITY_BYTES_MAX).then_some(Tag(text))
    }

    /// The name of the client's certificate or access key.
    #[must_use]
    pub fn identity(self) -> &'a str {
        self.0.split_once(' ').map_or(self.0, |(identity, _)| identity)
    }

    /// The client's network address. Empty if the router does not know the address.
    #[must_use]
    pub fn source(self) -> &'a str {
        self.0.split_once(' ').map_or("", |(_, source)| source)
    }

    /// The most bytes that the tag adds to a frame.
    #[must_use]
    pub fn encoded_bytes(self) -> usize {
        size_of::<u32>() + self.0.len()
    }
}

/// The optional metadata that a frame carries in addition to a request or a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Envelope<'a> {
    /// Whether a shard may refuse the request under overload. A router sets this flag on requests of the DynamoDB API,
    /// because the SDKs retry a throttled request. The router does not set it on the first request of a batch, so that
    /// every batch makes progress.
    pub is_sheddable: bool,
    /// The consumed capacity that the reply must report.
    pub report: Report,
    /// Whether the sender of a route lookup, a [`LookupRequest`](super::LookupRequest), accepts a reply that carries
    /// each metadata record only once. If several results of the reply have the same record, the later ones then hold
    /// only the position of the first.
    pub takes_references: bool,
    /// Whether the server has seen the client's offer to read envelopes on this connection. Only the reply in
    /// which a node describes itself to the client has this flag.
    pub accepts_offer: bool,
    /// The id of a Put, Delete or Update that a router sends, by which the leader recognises a retry of the write. The
    /// stamp also names the only term in which the write may be executed. A term is a period in which one leader serves
    /// the partition without a split.
    pub stamp: Option<Stamp>,
    /// The limit on how much a Query or Scan may read for one page. If a request has a budget, its reply has the field
    /// `bytes_read`. Such a reply never reports how far the responding replica lags behind its leader.
    pub budget: Option<PageBudget>,
    /// The client on whose behalf a router sends the request. Present if the request is audited, or if the client's
    /// rights may be restricted.
    pub tag: Option<Tag<'a>>,
    /// The capacity units that the request has consumed on its table.
    pub consumed: Option<Units>,
    /// The bytes of items that a Query or Scan has read for this page. Present only if the request had a `budget`.
    pub bytes_read: Option<u64>,
    /// The capacity consumed on indexes, as JSON: a write's [`IndexUnits`](super::IndexUnits), or the
    /// [`StepIndexUnits`](super::StepIndexUnits) of a transaction's step. None if no index has changed.
    pub index_units: Option<&'a [u8]>,
    /// Present if the leader has not executed the write that the request's `stamp` identifies. A reply with this field
    /// has no payload.
    pub absent: Option<Absent>,
    /// The cause and the details of an [`ErrorReply`](super::ErrorReply), of a transaction's rejected step, or of a
    /// refused admin command.
    pub error: Option<ErrorDetail<&'a str>>,
    /// How long the request has already waited in its router's queue, if the request may be refused under overload
    /// (`is_sheddable`). The shard counts this time as part of the request's queueing delay.
    pub queued_millis: u16,
}

impl<'a> Envelope<'a> {
    /// The envelope without fields.
    pub const EMPTY: Envelope<'a> = Envelope {
        is_sheddable: false,
        report: Report::Nothing,
        takes_references: false,
        accepts_offer: false,
        stamp: None,
        budget: None,
        tag: None,
        consumed: None,
        bytes_read: None,
        index_units: None,
        absent: None,
        error: None,
        queued_millis: 0,
    };

    /// The envelope for an error reply. Its only field is the error's cause and details.
    #[must_use]
    pub fn of_error(detail: ErrorDetail<&'a str>) -> Envelope<'a> {
        Envelope { error: Some(detail), ..Envelope::EMPTY }
    }

    /// The cause of the reply's error; `Other` if the reply is no error.
    #[must_use]
    pub fn cause(&self) -> ErrorCause {
        self.error.map_or(ErrorCause::Other, |it| it.cause)
    }

    /// Whether a request of the given `kind` is allowed to carry this envelope's fields. For example, only a Put,
    /// Delete or Update may have a `stamp`.
    #[inline]
    #[must_use]
    pub fn suits(&self, kind: Kind) -> bool {
        let writes_item = matches!(kind, Kind::Put | Kind::Delete | Kind::Update);
        let can_report = match self.report {
            Report::Nothing => true,
            Report::Table => kind.reports_consumed() && self.budget.is_none(),
            Report::Indexes => writes_item || kind == Kind::Transact,
        };
        can_report
            && (self.stamp.is_none() || writes_item)
            && (self.budget.is_none() || matches!(kind, Kind::Query | Kind::Scan))
    }

    /// Appends the values of the fields to `out`. Returns the bit mask of the fields that are present, which belongs in
    /// the frame's header.
    #[inline]
    pub fn write(&self, out: &mut AlignedVec) -> u32 {
        let flag = |is_set: bool, bit: u32| if is_set { bit } else { 0 };
        let mut fields = flag(self.is_sheddable, SHEDDABLE)
            | flag(self.report == Report::Table, REPORT_TABLE)
            | flag(self.report == Report::Indexes, REPORT_INDEXES)
            | flag(self.takes_references, TAKES_REFERENCES)
            | flag(self.accepts_offer, ACCEPTS_OFFER);
        if let Some(stamp) = self.stamp {
            fields |= STAMP;
            out.extend_from_slice(&stamp.to_bytes());
        }
        if let Some(budget) = self.budget {
            fields |= BUDGET;
            out.extend_from_slice(&budget.to_bytes());
        }
        if let Some(Tag(text)) = self.tag {
            fields |= TAG;
            write_string(out, text.as_bytes());
        }
        if let Some(units) = self.consumed {
            fields |= CONSUMED;
            out.extend_from_slice(&units.halves.to_le_bytes());
        }
        if let Some(bytes) = self.bytes_read {
            fields |= BYTES_READ;
            out.extend_from_slice(&bytes.to_le_bytes());
        }
        if let Some(json) = self.index_units {
            fields |= INDEX_UNITS;
            write_string(out, json);
        }
        if let Some(absent) = self.absent {
            fields |= ABSENT;
            out.extend_from_slice(&absent.to_bytes());
        }
        if let Some(ErrorDetail { cause, limit, index, overload }) = self.error {
            fields |= ERROR;
            out.extend_from_slice(&[cause as u8, limit.map_or(0, ExceededLimit::to_wire)]);
            write_string(out, index.unwrap_or_default().as_bytes());
            if let Some(Overload { bottleneck, rate_percent }) = overload {
                fields |= OVERLOAD;
                out.push(bottleneck as u8);
                out.extend_from_slice(&rate_percent.to_le_bytes());
            }
        }
        if self.queued_millis > 0 {
            fields |= QUEUED;
            out.extend_from_slice(&self.queued_millis.to_le_bytes());
        }
        fields
    }

    /// Decodes the fields whose bits are set in `fields` from `values`. None if a value is missing or invalid.
    #[inline]
    #[must_use]
    pub fn read(fields: u32, mut values: &'a [u8]) -> Option<Envelope<'a>> {
        let (has, rest) = (|bit: u32| fields & bit != 0, &mut values);
        let mut envelope = Envelope {
            is_sheddable: has(SHEDDABLE),
            report: match (has(REPORT_TABLE), has(REPORT_INDEXES)) {
                (_, true) => Report::Indexes,
                (true, false) => Report::Table,
                (false, false) => Report::Nothing,
            },
            takes_references: has(TAKES_REFERENCES),
            accepts_offer: has(ACCEPTS_OFFER),
            ..Envelope::EMPTY
        };
        if has(STAMP) {
            envelope.stamp = Some(Stamp::from_bytes(take(rest)?));
        }
        // Fast path: most requests have neither the `BUDGET` field nor a field with a higher bit.
        if fields < BUDGET {
            return Some(envelope);
        }
        if has(BUDGET) {
            envelope.budget = Some(PageBudget::from_bytes(*take(rest)?)?);
        }
        if has(TAG) {
            envelope.tag = Some(Tag::parse(take_string(rest)?)?);
        }
        if has(CONSUMED) {
            envelope.consumed = Some(Units { halves: u64::from_le_bytes(*take(rest)?) });
        }
        if has(BYTES_READ) {
            envelope.bytes_read = Some(u64::from_le_bytes(*take(rest)?));
        }
        if has(INDEX_UNITS) {
            envelope.index_units = Some(take_string(rest)?);
        }
        if has(ABSENT) {
            envelope.absent = Some(Absent::from_bytes(take(rest)?));
        }
        if has(ERROR) {
            let [cause, limit] = *take(rest)?;
            let index = str::from_utf8(take_string(rest)?).ok()?;
            envelope.error = Some(ErrorDetail {
                cause: ErrorCause::from_wire(cause),
                limit: ExceededLimit::from_wire(limit),
                index: Some(index).filter(|it| !it.is_empty()),
                overload: None,
            });
        }
        if has(OVERLOAD) {
            let [number, low, high] = *take(rest)?;
            let rate_percent = u16::from_le_bytes([low, high]);
            if let Some(error) = &mut envelope.error {
                let known = Bottleneck::ALL.get(usize::from(number));
                error.overload = known.map(|&bottleneck| Overload { bottleneck, rate_percent });
            }
        }
        if has(QUEUED) {
            envelope.queued_millis = u16::from_le_bytes(*take(rest)?);
        }
        Some(envelope)
    }
}

fn write_string(out: &mut AlignedVec, bytes: &[u8]) {
    out.extend_from_slice(&(bytes.len() as u32).to_le_bytes());
    out.extend_from_slice(bytes);
}

#[inline]
fn take<'a, const N: usize>(rest: &mut &'a [u8]) -> Option<&'a [u8; N]> {
    let (taken, after) = rest.split_first_chunk()?;
    *rest = after;
    Some(taken)
}

fn take_string<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = u32::from_le_bytes(*take(rest)?);
    rest.split_off(..length as usize)
}

/// An owned copy of an [`Envelope`], which can outlive the frame that it came from. The copy allocates memory only if
/// the envelope has a field other than a flag.
#[derive(Clone, Debug, Default)]
pub struct OwnedEnvelope {
    fields: u32,
    values: AlignedVec,
}

impl OwnedEnvelope {
    /// Decodes the stored fields, and returns them as a borrowed envelope.
    #[inline]
    #[must_use]
    pub fn get(&self) -> Envelope<'_> {
        Envelope::read(self.fields, &self.values).expect("`From` has encoded a valid envelope")
    }
}

impl From<&Envelope<'_>> for OwnedEnvelope {
    #[inline]
    fn from(envelope: &Envelope<'_>) -> OwnedEnvelope {
        let mut values = AlignedVec::new();
        OwnedEnvelope { fields: envelope.write(&mut values), values }
    }
}

#[cfg(test)]
mod tests;
