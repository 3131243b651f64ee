//! Frames: the fixed header before every message, and the parser that splits a byte stream into
//! frames.
//!
//! ```text
//! offset bytes field
//!      0     4 frame_bytes      header, payload and padding; a multiple of 16
//!      4     4 checksum         CRC-32 of bytes 8.., begun with frame_bytes
//!      8     2 protocol_version 1
//!     10     2 kind             forebay_core::message::Kind
//!     12     2 message_version  version of the kind's layout
//!     14     2 reserved         0
//!     16     8 correlation      chosen by the requester, returned in the reply
//!     24     4 payload_bytes    length of the payload, without padding
//!     28     4 fields           one bit for each field of the envelope
//!     32       payload          an rkyv archive
//!              envelope         the values of its fields, then zeros up to frame_bytes
//! ```
//!
//! The [`Envelope`] holds optional metadata fields that accompany the message. In a request without fields, release
//! 0.5.0 reads bits 31 and 62 of the correlation id as flags, so those bits stay reserved.
//!
//! All integers are little-endian. The header and the frame are multiples of 16 bytes, so an
//! archive in a 16-aligned buffer is itself aligned and can be used in place. An invalid header
//! closes the connection, because the stream can no longer be trusted. An invalid message in a
//! valid frame gets an error reply.

use crc32fast::Hasher;
use forebay_core::limits::FRAME_BYTES_MAX;
use forebay_core::message::peer::PeerMessage;
use forebay_core::message::{Envelope, ErrorCode, ErrorDetail, ErrorReply, Message};
use rkyv::Portable;
use rkyv::Serialize;
use rkyv::api::high::{HighSerializer, HighValidator};
use rkyv::bytecheck::CheckBytes;
use rkyv::rancor::Failure;
use rkyv::ser::allocator::ArenaHandle;
use rkyv::util::AlignedVec;

/// A buffer of outgoing bytes. It is aligned to 16 bytes, so that rkyv archives can be built directly in it.
pub type SendBuf = AlignedVec<16>;

/// The size of a frame's header.
pub const HEADER_BYTES: usize = 32;
/// The maximum size of a payload.
pub const PAYLOAD_BYTES_MAX: usize = FRAME_BYTES_MAX - HEADER_BYTES;
/// Alignment of headers and frames.
pub const FRAME_ALIGN: usize = 16;
/// The protocol version of this binary.
pub const PROTOCOL_VERSION: u16 = 1;

/// The correlation id of a client's liveness probe, and of the node's response to the probe. A node may also send the
/// response without having received a probe.
pub const SIGN_OF_LIFE: u64 = u32::MAX as u64;

const _: () = assert!(HEADER_BYTES.is_multiple_of(FRAME_ALIGN));
const _: () = assert!(FRAME_BYTES_MAX.is_multiple_of(FRAME_ALIGN));

/// A framing error. Every variant closes the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The frame's length is smaller than a header, is not a multiple of 16, or exceeds the limit.
    #[error(
        "frame length {frame_bytes} is not a multiple of 16 between 32 and {bytes_max}; is this a native port, and not one for HTTP?"
    )]
    Length {
        /// The frame length in the header.
        frame_bytes: u32,
        /// The maximum frame length.
        bytes_max: usize,
    },
    /// The checksum does not match: the bytes were corrupted in transit, or the peer uses another protocol.
    #[error("frame checksum {found:#010x} in the header, {expected:#010x} computed")]
    Checksum {
        /// The computed checksum.
        expected: u32,
        /// The checksum in the header.
        found: u32,
    },
    /// The peer uses another protocol version.
    #[error("the peer uses protocol version {version}, and this binary uses {PROTOCOL_VERSION}")]
    Version {
        /// The protocol version in the header.
        version: u16,
    },
    /// Reserved bytes are not zero, the payload's length does not fit the frame's, or a reply's envelope is malformed.
    #[error("frame header has nonzero reserved bytes or a payload length of {payload_bytes}")]
    Header {
        /// The payload length in the header.
        payload_bytes: u32,
    },
}

impl FrameError {
    /// A short name for metrics.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            FrameError::Length { .. } => "length",
            FrameError::Checksum { .. } => "checksum",
            FrameError::Version { .. } => "version",
            FrameError::Header { .. } => "header",
        }
    }
}

/// A complete frame with a valid header and checksum. The payload is not validated yet.
#[derive(Clone, Copy, Debug)]
pub struct Frame<'a> {
    /// The message kind, as its number on the wire.
    pub kind: u16,
    /// The version of the kind's layout.
    pub message_version: u16,
    /// The id that the requester chose, and that the reply repeats.
    pub correlation: u64,
    /// The message, as an rkyv archive.
    pub payload: &'a [u8],
    /// The size of the frame, with header and padding.
    pub frame_bytes: usize,
}

impl<'a> Frame<'a> {
    /// The message, validated; None if the bytes are not a valid archive of `T`.
    pub fn message<T>(&self) -> Option<&'a T>
    where
        T: Portable + for<'c> CheckBytes<HighValidator<'c, Failure>>,
    {
        rkyv::access::<T, Failure>(self.payload).ok()
    }
}

/// A frame as it has arrived, with its envelope still encoded.
#[derive(Clone, Copy, Debug)]
pub struct Arrival<'a> {
    /// The frame.
    pub frame: Frame<'a>,
    fields: u32,
    /// The bytes after the payload: the envelope's encoded values, and the padding.
    values: &'a [u8],
}

impl<'a> Arrival<'a> {
    /// Whether the frame can be used directly, without [opening](Arrival::open) it.
    #[inline]
    #[must_use]
    pub fn has_no_envelope(&self) -> bool {
        self.fields == 0
    }

    /// Decodes the frame's envelope, and returns the frame and the envelope separately. None
    /// if the envelope is malformed.
    #[inline]
    #[must_use]
    pub fn open(&self) -> Option<(Frame<'a>, Envelope<'a>)> {
        Some((self.frame, Envelope::read(self.fields, self.values)?))
    }
}

/// The fields of a frame's header that the sender chooses.
#[derive(Clone, Copy, Debug)]
pub struct Header {
    /// The message kind, as its number on the wire.
    pub kind: u16,
    /// The version of the kind's layout.
    pub version: u16,
    /// The id that the requester chose, and that the reply repeats.
    pub correlation: u64,
}

fn u16_at(bytes: &[u8], offset: usize) -> u16 {
    u16::from_le_bytes([bytes[offset], bytes[offset + 1]])
}

fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    u32::from_le_bytes(bytes[offset..offset + 4].try_into().expect("four bytes"))
}

#[inline]
fn checksum(frame: &[u8]) -> u32 {
    let mut hasher = Hasher::new_with_initial(u32_at(frame, 0));
    hasher.update(&frame[8..]);
    hasher.finalize()
}

/// Parses the first frame in `bytes`. None if it is still incomplete.
///
/// # Errors
/// The frame is invalid. The rest of the stream cannot be parsed, so the caller must close the connection.
#[inline]
pub fn split(bytes: &[u8]) -> Result<Option<Frame<'_>>, FrameError> {
    Ok(split_arrival(bytes)?.map(|it| it.frame))
}

/// Like [`split`], but also returns the frame's envelope, which is still encoded.
///
/// # Errors
/// The same as for [`split`].
#[inline]
pub fn split_arrival(bytes: &[u8]) -> Result<Option<Arrival<'_>>, FrameError> {
    if bytes.len() < 4 {
        return Ok(None);
    }
    let frame_bytes = u32_at(bytes, 0);
    let length = frame_bytes as usize;
    if !(HEADER_BYTES..=FRAME_BYTES_MAX).contains(&length) || !length.is_multiple_of(FRAME_ALIGN) {
        return Err(FrameError::Length { frame_bytes, bytes_max: FRAME_BYTES_MAX });
    }
    // The version is checked before the rest of the frame arrives, and so before the checksum. A later protocol version
    // may compute the checksum differently.
    if bytes.len() >= 10 && u16_at(bytes, 8) != PROTOCOL_VERSION {
        return Err(FrameError::Version { version: u16_at(bytes, 8) });
    }
    if bytes.len() < length {
        return Ok(None);
    }
    let frame = &bytes[..length];
    let (expected, found) = (checksum(frame), u32_at(frame, 4));
    if expected != found {
        return Err(FrameError::Checksum { expected, found });
    }
    let (payload_bytes, fields) = (u32_at(frame, 24), u32_at(frame, 28));
    let is_padding = |it: &[u8]| it.len() < FRAME_ALIGN && it.iter().all(|byte| *byte == 0);
    let parts = frame[HEADER_BYTES..].split_at_checked(payload_bytes as usize);
    let Some((payload, values)) =
        parts.filter(|it| u16_at(frame, 14) == 0 && (fields != 0 || is_padding(it.1)))
    else {
        return Err(FrameError::Header { payload_bytes });
    };
    let frame = Frame {
        kind: u16_at(frame, 10),
        message_version: u16_at(frame, 12),
        correlation: u64::from_le_bytes(frame[16..24].try_into().expect("eight bytes")),
        payload,
        frame_bytes: length,
    };
    Ok(Some(Arrival { frame, fields, values }))
}

/// Serializer of messages into frames.
pub type FrameSerializer<'a> = HighSerializer<&'a mut SendBuf, ArenaHandle<'a>, Failure>;

/// Appends `message` as one frame to `out`, whose length must be a multiple of 16.
///
/// # Panics
/// If the length of `out` is not a multiple of 16.
pub fn append<M>(out: &mut SendBuf, correlation: u64, message: &M)
where
    M: Message + for<'a> Serialize<FrameSerializer<'a>>,
{
    append_as(out, M::KIND as u16, M::VERSION, correlation, message);
}

/// Appends `message`, which one shard sends to another, to `out` as one frame.
///
/// # Panics
/// If the length of `out` is not a multiple of 16.
pub fn append_peer<M>(out: &mut SendBuf, message: &M)
where
    M: PeerMessage + for<'a> Serialize<FrameSerializer<'a>>,
{
    append_as(out, M::KIND as u16, M::KIND.version(), 0, message);
}

/// Appends `message` and its envelope as one frame.
///
/// # Panics
/// If the length of `out` is not a multiple of 16.
pub fn append_with<M>(out: &mut SendBuf, correlation: u64, envelope: &Envelope<'_>, message: &M)
where
    M: Message + for<'a> Serialize<FrameSerializer<'a>>,
{
    let header = Header { kind: M::KIND as u16, version: M::VERSION, correlation };
    append_payload(out, header, envelope, |out| archive(out, message));
}

/// Appends an error with its cause.
///
/// # Panics
/// If the length of `out` is not a multiple of 16.
pub fn append_error(
    out: &mut SendBuf,
    correlation: u64,
    (error, detail): (&ErrorReply<'_>, ErrorDetail<&str>),
) {
    append_with(out, correlation, &Envelope::of_error(detail), error);
}

/// Like [`append_with`], but the closure `payload` appends the message's bytes.
///
/// # Panics
/// If the length of `out` is not a multiple of 16.
#[inline]
pub fn append_payload(
    out: &mut SendBuf,
    Header { kind, version, correlation }: Header,
    envelope: &Envelope<'_>,
    payload: impl FnOnce(&mut SendBuf),
) {
    let start = begin(out);
    payload(out);
    let payload_bytes = out.len() - start - HEADER_BYTES;
    let fields = envelope.write(out);
    out[start + 28..start + HEADER_BYTES].copy_from_slice(&fields.to_le_bytes());
    seal_payload(out, start, Header { kind, version, correlation }, payload_bytes);
}

fn append_as<M>(out: &mut SendBuf, kind: u16, version: u16, correlation: u64, message: &M)
where
    M: for<'a> Serialize<FrameSerializer<'a>>,
{
    let start = begin(out);
    archive(out, message);
    seal(out, start, kind, version, correlation);
}

/// Appends a message as an rkyv archive, which is the payload of a frame. No header is written.
pub fn archive<M>(out: &mut SendBuf, message: &M)
where
    M: for<'a> Serialize<FrameSerializer<'a>>,
{
    // The serializer fails only if its writer does, and writing to a vector cannot fail.
    let written = rkyv::util::with_arena(|arena| {
        rkyv::api::high::to_bytes_in_with_alloc::<_, _, Failure>(message, out, arena.acquire())
            .map(drop)
    });
    written.expect("serializing into memory succeeds");
}

/// Reserves a frame's header at the end of `out`, and returns the frame's offset. The caller appends the payload, and
/// then calls [`seal`].
///
/// # Panics
/// If the length of `out` is not a multiple of 16.
#[inline]
pub fn begin(out: &mut SendBuf) -> usize {
    let start = out.len();
    assert!(start.is_multiple_of(FRAME_ALIGN), "frames start at multiples of {FRAME_ALIGN}");
    out.extend_from_slice(&[0; HEADER_BYTES]);
    start
}

/// Completes the frame that begins at `start` in `out`: fills in the header and pads the end.
///
/// **Rule (bounded messages).** Senders keep their messages within the frame size limit. If a message exceeds the limit
/// nevertheless, this function replaces it with an error reply. Then only one request fails, and the process does not
/// panic.
#[inline]
pub fn seal(out: &mut SendBuf, start: usize, kind: u16, version: u16, correlation: u64) {
    let payload_bytes = out.len() - start - HEADER_BYTES;
    seal_payload(out, start, Header { kind, version, correlation }, payload_bytes);
}

/// Like [`seal`], but an envelope's values may follow the payload.
#[inline]
fn seal_payload(out: &mut SendBuf, start: usize, header: Header, payload_bytes: usize) {
    let Header { kind, version, correlation } = header;
    let bytes = out.len() - start - HEADER_BYTES;
    if bytes > PAYLOAD_BYTES_MAX {
        return replace_oversized(out, start, correlation);
    }
    let padding = bytes.next_multiple_of(FRAME_ALIGN) - bytes;
    out.extend_from_slice(&[0; FRAME_ALIGN][..padding]);
    let frame = &mut out[start..];
    let frame_bytes = frame.len() as u32;
    frame[0..4].copy_from_slice(&frame_bytes.to_le_bytes());
    frame[8..10].copy_from_slice(&PROTOCOL_VERSION.to_le_bytes());
    frame[10..12].copy_from_slice(&kind.to_le_bytes());
    frame[12..14].copy_from_slice(&version.to_le_bytes());
    frame[24..28].copy_from_slice(&(payload_bytes as u32).to_le_bytes());
    set_correlation(frame, correlation);
}

#[cold]
fn replace_oversized(out: &mut SendBuf, start: usize, correlation: u64) {
    let message = &format!(
        "a message of {} bytes exceeds the limit of {FRAME_BYTES_MAX}; request less at a time",
        out.len() - start
    );
    out.resize(start, 0);
    let code = ErrorCode::InvalidRequest as u16;
    append(out, correlation, &ErrorReply { code, retry_after_micros: 0, message, item: None });
}

/// Replaces the payload of `frame` with another payload of the same length. Also sets the frame's correlation id to 0,
/// and recomputes its checksum.
///
/// # Panics
/// If `payload` does not fit in the frame.
pub fn overwrite(frame: &mut [u8], payload: &[u8]) {
    frame[HEADER_BYTES..HEADER_BYTES + payload.len()].copy_from_slice(payload);
    set_correlation(frame, 0);
}

/// The error frame for a client that connects when the connection limit is reached.
pub fn farewell(message: &str) -> SendBuf {
    let code = ErrorCode::Overloaded as u16;
    let mut out = SendBuf::new();
    append(&mut out, 0, &ErrorReply { code, retry_after_micros: 1_000_000, message, item: None });
    out
}

/// A message that is serialized once and sent many times. Only the correlation id differs.
#[derive(Debug)]
pub struct Template {
    frame: SendBuf,
    /// For each of the 8 bytes of the correlation id and each value of that byte, what must be XORed into the frame's
    /// checksum. A CRC is linear, so the checksum can be updated without reading the frame again.
    changes: Box<[[u32; 256]; 8]>,
}

impl Template {
    /// Serializes `message` into a new template.
    pub fn of<M>(message: &M) -> Template
    where
        M: Message + for<'a> Serialize<FrameSerializer<'a>>,
    {
        let mut frame = SendBuf::new();
        append(&mut frame, 0, message);
        let mut other = frame.clone();
        let changes = Box::new(std::array::from_fn(|byte| {
            std::array::from_fn(|value| {
                set_correlation(&mut other, (value as u64) << (8 * byte));
                u32_at(&other, 4) ^ u32_at(&frame, 4)
            })
        }));
        Template { frame, changes }
    }

    /// Appends the message to `out` as [`append`] would.
    pub fn append(&self, out: &mut SendBuf, correlation: u64) {
        let start = out.len();
        debug_assert!(start.is_multiple_of(FRAME_ALIGN));
        let bytes = correlation.to_le_bytes();
        let changes = self.changes.iter().zip(bytes).map(|(of, value)| of[usize::from(value)]);
        let sum = changes.fold(u32_at(&self.frame, 4), |sum, change| sum ^ change);
        out.extend_from_slice(&self.frame);
        let frame = &mut out[start..];
        frame[4..8].copy_from_slice(&sum.to_le_bytes());
        frame[16..24].copy_from_slice(&bytes);
    }
}

/// Sets a frame's correlation id, and then computes its checksum. The rest of the frame must be complete, because the
/// checksum covers it.
#[inline]
fn set_correlation(frame: &mut [u8], correlation: u64) {
    frame[16..24].copy_from_slice(&correlation.to_le_bytes());
    let sum = checksum(frame);
    frame[4..8].copy_from_slice(&sum.to_le_bytes());
}

/// A connection's received bytes that do not form a complete frame yet.
#[derive(Debug, Default)]
pub struct Inbox {
    pending: AlignedVec<16>,
}

/// The buffer capacity that an inbox may keep between frames. An inbox that grew far beyond this size for a large frame
/// frees the memory afterwards.
const INBOX_KEEP_BYTES: usize = 64 * 1024;
/// The size of the largest frame after which an inbox keeps its enlarged buffer. The inbox keeps that buffer only if
/// much of the next frame has already arrived, so that a series of large frames reuses one allocation. After a frame
/// above this size, the inbox always shrinks its buffer.
const INBOX_REUSE_BYTES: usize = 2 * 1024 * 1024;

impl Inbox {
    /// Passes every complete frame received so far to `on_frame`, in order. Aligned frames are used in place. The
    /// remaining bytes are buffered until their frame is complete.
    ///
    /// # Errors
    /// A frame is invalid, so the rest of the stream cannot be parsed. The frames before the invalid one were
    /// delivered.
    pub fn receive(
        &mut self,
        bytes: &[u8],
        mut on_frame: impl FnMut(Frame<'_>),
    ) -> Result<(), FrameError> {
        self.receive_while(bytes, true, |frame| {
            on_frame(frame);
            true
        })
    }

    /// Like [`Inbox::receive`], but stops delivering frames once `on_frame` returns false. If `wanted` is false, the
    /// function delivers no frame at all. The remaining bytes stay buffered, including complete frames. A later call,
    /// even with no new bytes, delivers them.
    ///
    /// # Errors
    /// A frame is invalid, so the rest of the stream cannot be parsed. The frames before the invalid one were
    /// delivered.
    pub fn receive_while(
        &mut self,
        bytes: &[u8],
        wanted: bool,
        mut on_frame: impl FnMut(Frame<'_>) -> bool,
    ) -> Result<(), FrameError> {
        self.receive_arrivals(bytes, wanted, |arrival| on_frame(arrival.frame))
    }

    /// Like [`Inbox::receive`], but [opens](Arrival::open) each frame, which decodes its envelope. A malformed envelope
    /// ends the stream. So this function suits a stream of replies, but not one of requests, where a malformed envelope
    /// must get an error reply.
    ///
    /// # Errors
    /// A frame is invalid, so the rest of the stream cannot be parsed. The frames before the invalid one were
    /// delivered.
    pub fn receive_opened(
        &mut self,
        bytes: &[u8],
        mut on_frame: impl FnMut(&Frame<'_>, &Envelope<'_>),
    ) -> Result<(), FrameError> {
        let mut result = Ok(());
        self.receive_arrivals(bytes, true, |arrival| {
            match &arrival.open() {
                Some((frame, envelope)) => on_frame(frame, envelope),
                None => {
                    result = Err(FrameError::Header {
                        payload_bytes: arrival.frame.payload.len() as u32,
                    })
                }
            }
            result.is_ok()
        })?;
        result
    }

    /// Like [`Inbox::receive_while`], but delivers each frame together with its envelope, which is still encoded.
    ///
    /// # Errors
    /// A frame is invalid, so the rest of the stream cannot be parsed. The frames before the invalid one were
    /// delivered.
    pub fn receive_arrivals(
        &mut self,
        bytes: &[u8],
        mut wanted: bool,
        mut on_frame: impl FnMut(&Arrival<'_>) -> bool,
    ) -> Result<(), FrameError> {
        let mut rest = bytes;
        if self.pending.is_empty() && bytes.as_ptr().addr().is_multiple_of(FRAME_ALIGN) {
            while wanted && let Some(arrival) = split_arrival(rest)? {
                rest = &rest[arrival.frame.frame_bytes..];
                wanted = on_frame(&arrival);
            }
            self.keep(rest);
            return Ok(());
        }
        self.keep(rest);
        let mut taken = 0;
        while wanted && let Some(arrival) = split_arrival(&self.pending[taken..])? {
            taken += arrival.frame.frame_bytes;
            wanted = on_frame(&arrival);
        }
        if taken > 0 {
            let left = self.pending.len() - taken;
            self.pending.copy_within(taken.., 0);
            self.pending.resize(left, 0);
            // Shrink the buffer after a large frame. Otherwise the inbox would keep all the memory of the delivered
            // frame while the next frame is still pending.
            let has_ended = left < INBOX_KEEP_BYTES || taken > INBOX_REUSE_BYTES;
            if has_ended && self.pending.capacity() > 2 * INBOX_KEEP_BYTES {
                self.pending.shrink_to_fit();
            }
        }
        Ok(())
    }

    /// Buffers the bytes of incomplete frames. Space for the entire first frame is reserved at once, because a large
    /// frame that grew in steps would be copied at each step, and take twice its memory.
    fn keep(&mut self, bytes: &[u8]) {
        let head = if self.pending.is_empty() { bytes } else { &self.pending[..] };
        if let Some(length) = head.first_chunk() {
            // The length field may not have been validated yet, so it is capped at the frame size limit.
            let frame_bytes = (u32::from_le_bytes(*length) as usize).min(FRAME_BYTES_MAX);
            let missing = frame_bytes.saturating_sub(self.pending.len());
            if frame_bytes > INBOX_KEEP_BYTES && missing >= bytes.len() {
                self.pending.reserve_exact(missing);
            }
        }
        self.pending.extend_from_slice(bytes);
    }

    /// The size of the first buffered frame, once its length field has arrived.
    #[must_use]
    pub fn frame_bytes(&self) -> Option<usize> {
        let length = self.pending.first_chunk()?;
        // The length field may not have been validated yet, so it is capped at the frame size limit.
        Some((u32::from_le_bytes(*length) as usize).min(FRAME_BYTES_MAX))
    }

    /// The number of buffered bytes.
    #[must_use]
    pub fn pending_bytes(&self) -> usize {
        self.pending.len()
    }
}

#[cfg(test)]
mod tests;
