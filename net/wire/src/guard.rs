//! A connection's handshake, and the [`Guard`] for its [identity check](forebay_core::identity) that threads share.
//!
//! ```text
//!   client ── DescribeNode, with an offer ──► server
//!          ◄─ its description, accepts_offer ──
//! ```
//!
//! The *offer* says that the client reads envelopes, and `accepts_offer` that the server does. Each side refuses a peer
//! without them, which is older than release 0.5.0. The offer precedes the request's archive, which is read from its end.
//!
//! | offset | bytes | field of the offer |
//! |---|---|---|
//! | 0 | 8 | the ASCII text `envelope` |
//! | 8 | 1 | 1 if the client is a router, otherwise 0 |
//! | 9 | 1 | 1 if the router's tags say which certificates need a grant; routers of release 0.5.0 send 0 |
//! | 10 | 6 or more | zeros, which a reader ignores |

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use forebay_core::identity::{Affiliation, Guard, Mismatch};
use forebay_core::message::{
    ArchivedDescribeNodeRequest, ArchivedIdentityReply, DescribeNodeRequest, Envelope,
    IdentityReply, Kind, Message as _,
};
use rkyv::rancor::Failure;

use crate::frame::{self, Frame, SIGN_OF_LIFE, SendBuf};
use crate::lock;

const OFFER: [u8; 8] = *b"envelope";
const OFFER_BYTES: usize = 16;

const _: () = assert!(OFFER_BYTES.is_multiple_of(frame::FRAME_ALIGN));

/// Appends a connection's first frame.
pub fn append_request(out: &mut SendBuf) {
    append_with_offer(out, SIGN_OF_LIFE, IdentityReply::VERSION, (false, 0));
}

/// Like [`append_request`], for a router. `padding_bytes`, a multiple of 16, enlarge the frame to test a network path.
pub fn append_router_request(out: &mut SendBuf, padding_bytes: usize) {
    append_with_offer(out, SIGN_OF_LIFE, IdentityReply::VERSION, (true, padding_bytes));
}

/// Appends the first frame of a client that does not check the server's identity.
pub fn append_offer(out: &mut SendBuf, correlation: u64) {
    append_with_offer(out, correlation, frame::PROTOCOL_VERSION, (false, 0));
}

fn append_with_offer(
    out: &mut SendBuf,
    correlation: u64,
    protocol_version: u16,
    (is_router, padding_bytes): (bool, usize),
) {
    let start = frame::begin(out);
    let end = out.len() + OFFER_BYTES + padding_bytes;
    out.extend_from_slice(&OFFER);
    out.extend_from_slice(&[is_router.into(); 2]);
    out.resize(end, 0);
    frame::archive(out, &DescribeNodeRequest { protocol_version });
    frame::seal(out, start, Kind::DescribeNode as u16, DescribeNodeRequest::VERSION, correlation);
}

/// Whether the frame has an offer.
#[inline]
#[must_use]
pub fn has_offer(frame: &Frame<'_>) -> bool {
    frame.kind == Kind::DescribeNode as u16 && frame.payload.starts_with(&OFFER)
}

/// Whether a frame of [`is_request`] comes from a router.
#[must_use]
pub fn is_from_router(frame: &Frame<'_>) -> bool {
    has_offer(frame) && frame.payload.get(OFFER.len()) == Some(&1)
}

/// Whether the router that has sent a frame of [`is_request`] says which of its clients need a grant.
#[must_use]
pub fn reports_marks(frame: &Frame<'_>) -> bool {
    is_from_router(frame) && frame.payload.get(OFFER.len() + 1) == Some(&1)
}

/// The affiliation that a server has shown in its response to [`append_request`].
#[must_use]
pub fn shown_in(frame: &Frame<'_>, envelope: &Envelope<'_>) -> Affiliation {
    affiliation_in(frame).filter(|_| envelope.accepts_offer).unwrap_or(Affiliation::Anonymous)
}

/// Whether the frame is that of [`append_request`].
#[inline]
#[must_use]
pub fn is_request(frame: &Frame<'_>) -> bool {
    frame.correlation == SIGN_OF_LIFE
        && frame.kind == Kind::DescribeNode as u16
        && frame
            .message::<ArchivedDescribeNodeRequest>()
            .is_some_and(|it| it.protocol_version >= IdentityReply::VERSION)
}

/// The server's identity, if the frame holds it.
#[must_use]
pub fn reply_in<'a>(frame: &Frame<'a>) -> Option<&'a ArchivedIdentityReply> {
    let expected = (IdentityReply::KIND as u16, IdentityReply::VERSION);
    ((frame.kind, frame.message_version) == expected).then(|| frame.message()).flatten()
}

/// The affiliation in an [`IdentityReply`].
#[must_use]
pub fn affiliation_in(frame: &Frame<'_>) -> Option<Affiliation> {
    rkyv::deserialize::<_, Failure>(&reply_in(frame)?.affiliation).ok()
}

/// One [`Guard`] for all connections of a client or a process. Requests read only a counter.
#[derive(Clone, Debug, Default)]
pub struct SharedGuard(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    guard: Mutex<Guard>,
    /// Counts the changes of [`Guard::current`].
    revision: AtomicU64,
    generation: AtomicU64,
}

impl SharedGuard {
    /// Shares `guard`.
    #[must_use]
    pub fn new(guard: Guard) -> SharedGuard {
        SharedGuard(Arc::new(Shared { guard: Mutex::new(guard), ..Shared::default() }))
    }

    /// Reads or changes the guard.
    pub fn with<T>(&self, work: impl FnOnce(&mut Guard) -> T) -> T {
        let mut guard = lock(&self.0.guard);
        let before = guard.current().clone();
        let result = work(&mut guard);
        if *guard.current() != before {
            self.0.generation.store(guard.generation(), Ordering::Release);
            self.0.revision.fetch_add(1, Ordering::Release);
        }
        result
    }

    /// See [`Guard::current`].
    #[must_use]
    pub fn current(&self) -> Affiliation {
        lock(&self.0.guard).current().clone()
    }

    /// See [`Guard::generation`].
    #[must_use]
    pub fn generation(&self) -> u64 {
        self.0.generation.load(Ordering::Acquire)
    }

    /// A number that grows whenever open connections must be judged again.
    #[inline]
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.0.revision.load(Ordering::Acquire)
    }

    /// Runs [`Guard::check`] for a connection.
    ///
    /// # Errors
    /// The caller must close the connection.
    pub fn admit(&self, address: SocketAddr, shown: Affiliation) -> Result<Pass, Mismatch> {
        let revision = self.revision();
        let generation = self.with(|it| it.check(address, &shown).map(|()| it.generation()))?;
        Ok(Pass { shown, generation, revision })
    }
}

/// For configurations, which hold a guard.
impl PartialEq for SharedGuard {
    fn eq(&self, other: &SharedGuard) -> bool {
        self.with(|it| it.clone()) == other.with(|it| it.clone())
    }
}

impl Eq for SharedGuard {}

/// The proof that a connection's server was admitted.
#[derive(Debug)]
pub struct Pass {
    shown: Affiliation,
    generation: u64,
    /// The guard's revision at which the pass was last valid.
    revision: u64,
}

impl Pass {
    /// What the server has shown.
    #[must_use]
    pub fn shown(&self) -> &Affiliation {
        &self.shown
    }

    /// Whether the guard still admits the server.
    pub fn is_valid(&mut self, guard: &SharedGuard) -> bool {
        let revision = guard.revision();
        let is_valid = revision == self.revision
            || guard.with(|it| it.generation() == self.generation && it.judge(&self.shown).is_ok());
        if is_valid {
            self.revision = revision;
        }
        is_valid
    }
}
