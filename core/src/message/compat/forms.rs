//! The released forms: an envelope's fields as parts of a frame's message version, correlation id and payload.
//!
//! | field | message version | payload |
//! |---|---|---|
//! | `report`: the table | the layout + 2 | |
//! | `report`: the indexes too | 7 | |
//! | `budget` | the layout + 4 | begins with the budget and 11 zeros |
//! | `stamp` | has the bit [`STAMPED`] | begins with the stamp |
//! | `tag` | has the bit [`TAGGED`] | ends with the tag and its length, a `u16` |
//! | `consumed` | the layout + 2 | ends with the half units, a `u64` |
//! | `index_units` | 7 | ends with the JSON, its length as a `u32`, and the half units |
//! | `bytes_read` | 5 | ends with the bytes, a `u64` |
//! | `absent` | only the bit [`STAMPED`] | is the value |
//!
//! `is_sheddable` and `takes_references` are bits of the correlation id. `error` is a [phrase](super::phrases) in the
//! error's message. Integers are little-endian.

use rkyv::rancor::Failure;
use rkyv::util::AlignedVec;

use super::detail_of;
use crate::admission::Units;
use crate::message::transact::ArchivedTransactReply;
use crate::message::{
    ArchivedErrorReply, EVENTUAL_VERSION, Envelope, ErrorDetail, Kind, PageBudget, Report, Tag,
};
use crate::retry::{Absent, Stamp};

/// The bit of the message version that marks a stamp.
pub const STAMPED: u16 = 1 << 14;
/// The bit of the message version that marks a tag. A node before cluster version 13 responds with
/// `UnsupportedVersion`.
pub const TAGGED: u16 = 1 << 15;
/// The bit of the correlation id that marks a router's sheddable request.
pub const SHEDDABLE: u64 = 1 << 31;
/// The bit of a lookup's correlation id that lets the reply have references.
pub const TAKES_REFERENCES: u64 = 1 << 62;
/// The `protocol_version` in a handshake by which released binaries recognise a router.
pub const ROUTER_PROTOCOL_VERSION: u16 = 3;

const CONSUMED_OFFSET: u16 = 2;
const BUDGET_OFFSET: u16 = 4;
const BYTES_READ_VERSION: u16 = 5;
const INDEX_UNITS_VERSION: u16 = 7;
/// The zeros after a budget, which keep the archive aligned.
const BUDGET_PADDING: [u8; 16 - PageBudget::BYTES] = [0; _];

/// The message versions of a kind, without the bits [`STAMPED`] and [`TAGGED`].
fn versions_of(kind: Kind) -> &'static [u16] {
    match kind {
        Kind::Query | Kind::Scan => &[1, 2, 3, 4, 5, 6],
        Kind::PageReply => &[1, 2, 3, 4, 5],
        Kind::Get | Kind::BatchGet | Kind::GetReply | Kind::BatchGetReply => &[1, 2, 3, 4],
        Kind::Put | Kind::Delete | Kind::Update | Kind::WriteReply => &[1, 3, 7],
        Kind::BatchWrite | Kind::BatchWriteReply => &[1, 3],
        Kind::Transact | Kind::TransactReply => &[1, 7],
        _ => &[1],
    }
}

/// The error message of a `receiver` for a request whose version or envelope does not suit its kind.
#[must_use]
pub fn unsupported(kind: Kind, version: u16, receiver: &str) -> String {
    let supported = versions_of(kind);
    match supported.contains(&version) {
        true => {
            format!("this {receiver} does not accept {kind:?} version {version} with this envelope")
        }
        false => format!(
            "{kind:?} version {version} is not supported; this {receiver} supports {supported:?}"
        ),
    }
}

/// Whether [`read`] would find an empty envelope in a request that is no lookup.
#[inline]
#[must_use]
pub fn is_plain_request(version: u16, correlation: u64) -> bool {
    version <= EVENTUAL_VERSION && correlation & SHEDDABLE == 0
}

/// Splits a frame into its layout's version, its message and its envelope. None if a value is missing or invalid.
///
/// A version that the kind does not have is returned as it is, so that the receiver rejects it as unsupported.
#[inline]
#[must_use]
pub fn read(
    kind: u16,
    version: u16,
    correlation: u64,
    payload: &[u8],
) -> Option<(u16, &[u8], Envelope<'_>)> {
    let mut envelope = Envelope::EMPTY;
    if Kind::is_request_number(kind) {
        envelope.is_sheddable = correlation & SHEDDABLE != 0;
        envelope.takes_references =
            kind == Kind::Lookup as u16 && correlation & TAKES_REFERENCES != 0;
    } else if kind == Kind::ErrorReply as u16 || kind == Kind::TransactReply as u16 {
        envelope.error = error_in(kind, payload);
    }
    if version <= EVENTUAL_VERSION {
        return Some((version, payload, envelope));
    }
    match Kind::from_wire(kind) {
        Some(kind) if kind.is_request() => read_request(kind, version, payload, envelope),
        Some(kind) => read_reply(kind, version, payload),
        None => Some((version, payload, envelope)),
    }
}

/// A reply's archive, and the consumed capacity if its version reports that. None if the reply is too short.
///
/// Programs that send raw frames with `append_asking` read their replies with this.
#[must_use]
pub fn split_consumed(version: u16, payload: &[u8]) -> Option<(&[u8], Option<Units>)> {
    let kind = if version == INDEX_UNITS_VERSION { Kind::WriteReply } else { Kind::PageReply };
    read(kind as u16, version, 0, payload)
        .map(|(_, archive, envelope)| (archive, envelope.consumed))
}

fn error_in(kind: u16, payload: &[u8]) -> Option<ErrorDetail<&str>> {
    if kind == Kind::ErrorReply as u16 {
        let reply = rkyv::access::<ArchivedErrorReply<'_>, Failure>(payload).ok()?;
        return Some(detail_of(reply.code.to_native(), reply.message.get()));
    }
    match rkyv::access::<ArchivedTransactReply, Failure>(payload).ok()? {
        ArchivedTransactReply::Rejected(it) => Some(detail_of(it.code.to_native(), &it.message)),
        _ => None,
    }
}

fn read_request<'a>(
    kind: Kind,
    mut version: u16,
    mut payload: &'a [u8],
    mut envelope: Envelope<'a>,
) -> Option<(u16, &'a [u8], Envelope<'a>)> {
    if version & TAGGED != 0
        && let Some((rest, tag)) = split_tag(payload)
    {
        (version, payload, envelope.tag) = (version - TAGGED, rest, Some(tag));
    }
    if version & STAMPED != 0
        && let Some((stamp, rest)) = payload.split_first_chunk()
    {
        (version, payload) = (version - STAMPED, rest);
        envelope.stamp = Some(Stamp::from_bytes(stamp));
    }
    match version {
        _ if !versions_of(kind).contains(&version) => {}
        3 | 4 => (version, envelope.report) = (version - CONSUMED_OFFSET, Report::Table),
        5 | 6 => {
            let (budget, rest) = payload.split_first_chunk()?;
            (version, payload) = (version - BUDGET_OFFSET, rest.strip_prefix(&BUDGET_PADDING)?);
            envelope.budget = Some(PageBudget::from_bytes(*budget)?);
        }
        INDEX_UNITS_VERSION => (version, envelope.report) = (1, Report::Indexes),
        _ => {}
    }
    Some((version, payload, envelope))
}

fn split_tag(payload: &[u8]) -> Option<(&[u8], Tag<'_>)> {
    let (rest, length) = payload.split_last_chunk()?;
    let (rest, text) = rest.split_at(rest.len().checked_sub(u16::from_le_bytes(*length).into())?);
    Some((rest, Tag::parse(text)?))
}

fn read_reply(kind: Kind, version: u16, payload: &[u8]) -> Option<(u16, &[u8], Envelope<'_>)> {
    if (kind, version) == (Kind::WriteReply, STAMPED) {
        let absent = Some(Absent::from_bytes(payload.try_into().ok()?));
        return Some((1, &payload[..0], Envelope { absent, ..Envelope::EMPTY }));
    }
    if !versions_of(kind).contains(&version) {
        return Some((version, payload, Envelope::EMPTY));
    }
    let (rest, number) = payload.split_last_chunk()?;
    let number = u64::from_le_bytes(*number);
    let metered = Envelope { consumed: Some(Units { halves: number }), ..Envelope::EMPTY };
    Some(match version {
        BYTES_READ_VERSION => (1, rest, Envelope { bytes_read: Some(number), ..Envelope::EMPTY }),
        INDEX_UNITS_VERSION => {
            let (rest, length) = rest.split_last_chunk()?;
            let (rest, json) =
                rest.split_at(rest.len().checked_sub(u32::from_le_bytes(*length) as usize)?);
            let error = (kind == Kind::TransactReply).then(|| error_in(kind as u16, rest));
            (1, rest, Envelope { index_units: Some(json), error: error.flatten(), ..metered })
        }
        _ => (version - CONSUMED_OFFSET, rest, metered),
    })
}

/// Appends the payload of a frame around the message that `message` appends, and returns its message version.
pub fn write(
    out: &mut AlignedVec,
    layout: u16,
    envelope: &Envelope<'_>,
    message: impl FnOnce(&mut AlignedVec),
) -> u16 {
    write_before(out, envelope);
    message(out);
    write_after(out, layout, envelope)
}

fn write_before(out: &mut AlignedVec, envelope: &Envelope<'_>) {
    if let Some(stamp) = envelope.stamp {
        out.extend_from_slice(&stamp.to_bytes());
    }
    if let Some(budget) = envelope.budget {
        out.extend_from_slice(&budget.to_bytes());
        out.extend_from_slice(&BUDGET_PADDING);
    }
}

fn write_after(out: &mut AlignedVec, layout: u16, envelope: &Envelope<'_>) -> u16 {
    if let Some(absent) = envelope.absent {
        out.extend_from_slice(&absent.to_bytes());
        return STAMPED;
    }
    if let Some(bytes) = envelope.bytes_read {
        out.extend_from_slice(&bytes.to_le_bytes());
        return BYTES_READ_VERSION;
    }
    if let Some(json) = envelope.index_units {
        out.extend_from_slice(json);
        out.extend_from_slice(&(json.len() as u32).to_le_bytes());
        out.extend_from_slice(&envelope.consumed.unwrap_or_default().halves.to_le_bytes());
        return INDEX_UNITS_VERSION;
    }
    if let Some(units) = envelope.consumed {
        out.extend_from_slice(&units.halves.to_le_bytes());
        return layout + CONSUMED_OFFSET;
    }
    let mut version = match envelope.report {
        Report::Nothing if envelope.budget.is_some() => layout + BUDGET_OFFSET,
        Report::Nothing => layout,
        Report::Table => layout + CONSUMED_OFFSET,
        Report::Indexes => INDEX_UNITS_VERSION,
    };
    if envelope.stamp.is_some() {
        version |= STAMPED;
    }
    if let Some(Tag(text)) = envelope.tag {
        out.extend_from_slice(text.as_bytes());
        out.extend_from_slice(&(text.len() as u16).to_le_bytes());
        version |= TAGGED;
    }
    version
}

/// The bits that the envelope sets in its request's correlation id. The sender must not use these bits otherwise.
#[inline]
#[must_use]
pub fn marks_of(envelope: &Envelope<'_>) -> u64 {
    let mark = |is_set: bool, bit: u64| if is_set { bit } else { 0 };
    mark(envelope.is_sheddable, SHEDDABLE) | mark(envelope.takes_references, TAKES_REFERENCES)
}

/// The correlation id of a router's request, given that of its reply, which repeats [the marks](marks_of).
#[inline]
#[must_use]
pub fn unmarked(kind: u16, correlation: u64, is_from_memds: bool) -> u64 {
    match is_from_memds {
        true if kind == Kind::LookupReply as u16 => correlation & !TAKES_REFERENCES,
        true => correlation,
        false => correlation & !SHEDDABLE,
    }
}
