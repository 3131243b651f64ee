//! The [identity check](forebay_core::identity) of connections: its frames, and a [`Guard`] that threads share.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use forebay_core::identity::{Affiliation, Guard, Mismatch};
use forebay_core::message::{
    ArchivedDescribeNodeRequest, ArchivedIdentityReply, DescribeNodeRequest, IdentityReply, Kind,
    Message as _,
};
use rkyv::rancor::Failure;

use crate::frame::{self, Frame, SIGN_OF_LIFE, SendBuf};
use crate::transport::lock;

/// Appends a connection's first frame. Older servers ignore the version in it, and send their usual response.
pub fn append_request(out: &mut SendBuf) {
    let request = DescribeNodeRequest { protocol_version: IdentityReply::VERSION };
    frame::append(out, SIGN_OF_LIFE, &request);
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

pub(crate) fn reply_in<'a>(frame: &Frame<'a>) -> Option<&'a ArchivedIdentityReply> {
    let expected = (IdentityReply::KIND as u16, IdentityReply::VERSION);
    ((frame.kind, frame.message_version) == expected).then(|| frame.message()).flatten()
}

/// The affiliation in an [`IdentityReply`]. Any other response to [`append_request`] is an anonymous server's.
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
