//! The services' requests and responses, and their frames.

use std::net::SocketAddr;
use std::time::Duration;

use forebay_client::frame::{self, SendBuf};
use forebay_core::message::transact::{TransactReply, TransactRequest};
use forebay_core::message::{
    AdminRequest, ArchivedAdminReply, ArchivedBatchWriteReply, ArchivedErrorReply,
    ArchivedNotLeaderReply, ArchivedPageReply, ArchivedSettingsReply, ArchivedTableReply,
    ChangeReply, ChangeRequest, DeleteTableRequest, DescribeSettingsRequest, ErrorCause, ErrorCode,
    FeedReply, FeedRequest, Kind, RestoreRequest,
};
use rkyv::rancor::Failure;
use rkyv::{access, from_bytes};

use super::CallError;

/// What a service sends to a shard. Each may be sent again after a lost response.
#[derive(Clone, Copy, Debug)]
pub enum Request<'a> {
    /// About change queues, derived tables or the catalog.
    Change(&'a ChangeRequest),
    /// About the archive's feeds.
    Feed(&'a FeedRequest),
    /// A step of a transaction's recovery.
    Transact(&'a TransactRequest),
    /// For the record and settings of the table that has this name.
    Settings(&'a str),
    /// Deletes the table that has this name.
    DeleteTable(&'a str),
    /// An admin command, in JSON.
    Admin(&'a [u8]),
    /// To a closed table, or for a rollback.
    Restore(&'a RestoreRequest<'a>),
}

impl Request<'_> {
    /// Its frame's kind.
    #[must_use]
    pub fn kind(self) -> Kind {
        match self {
            Request::Change(_) => Kind::Change,
            Request::Feed(_) => Kind::Feed,
            Request::Transact(_) => Kind::Transact,
            Request::Settings(_) => Kind::DescribeSettings,
            Request::DeleteTable(_) => Kind::DeleteTable,
            Request::Admin(_) => Kind::Admin,
            Request::Restore(_) => Kind::Restore,
        }
    }

    /// Appends its frame.
    pub fn append_to(self, out: &mut SendBuf, correlation: u64) {
        match self {
            Request::Change(request) => frame::append(out, correlation, request),
            Request::Feed(request) => frame::append(out, correlation, request),
            Request::Transact(request) => frame::append(out, correlation, request),
            Request::Settings(name) => {
                frame::append(out, correlation, &DescribeSettingsRequest { name })
            }
            Request::DeleteTable(name) => {
                frame::append(out, correlation, &DeleteTableRequest { name })
            }
            Request::Admin(command) => frame::append(out, correlation, &AdminRequest { command }),
            Request::Restore(request) => frame::append(out, correlation, request),
        }
    }
}

/// A shard's successful response.
#[derive(Debug)]
pub enum Reply {
    /// To [`Request::Change`].
    Change(ChangeReply),
    /// To [`Request::Feed`].
    Feed(FeedReply),
    /// To [`Request::Transact`].
    Transact(TransactReply),
    /// An item with a table's record and settings.
    Settings(Vec<u8>),
    /// To most admin commands, in JSON.
    Admin(Vec<u8>),
    /// An item with a table's description.
    Table(Vec<u8>),
    /// To a load: an error code or 0 for each item.
    Outcomes(Vec<u16>),
    /// One page of a scan.
    Page {
        /// The number of its items.
        count: u32,
        /// The items, or their digest.
        bytes: Vec<u8>,
        /// The key after which the scan continues.
        resume: Option<Vec<u8>>,
        /// Otherwise, the hash at which it continues in the next partition.
        next_hash: Option<u64>,
    },
}

impl Reply {
    /// Reads the payload of a frame from `shard`. `cause` is that of its envelope.
    pub fn decode(
        shard: SocketAddr,
        (kind, payload): (u16, &[u8]),
        cause: ErrorCause,
    ) -> Result<Reply, CallError> {
        let kind = Kind::from_wire(kind);
        kind.and_then(|kind| reply(kind, payload)).ok_or_else(|| {
            kind.and_then(|kind| error(shard, kind, payload, cause))
                .unwrap_or_else(|| CallError::unexpected(shard))
        })
    }
}

fn reply(kind: Kind, payload: &[u8]) -> Option<Reply> {
    Some(match kind {
        Kind::ChangeReply => Reply::Change(ChangeReply::decode(payload)?),
        Kind::FeedReply => Reply::Feed(FeedReply::decode(payload)?),
        Kind::TransactReply => Reply::Transact(from_bytes::<_, Failure>(payload).ok()?),
        Kind::SettingsReply => Reply::Settings(
            access::<ArchivedSettingsReply<'_>, Failure>(payload).ok()?.table.to_vec(),
        ),
        Kind::AdminReply => {
            Reply::Admin(access::<ArchivedAdminReply<'_>, Failure>(payload).ok()?.answer.to_vec())
        }
        Kind::TableReply => Reply::Table(
            access::<ArchivedTableReply<'_>, Failure>(payload).ok()?.description.to_vec(),
        ),
        Kind::BatchWriteReply => {
            let batch = access::<ArchivedBatchWriteReply, Failure>(payload).ok()?;
            Reply::Outcomes(batch.outcomes.iter().map(|it| it.to_native()).collect())
        }
        Kind::PageReply => {
            let page = access::<ArchivedPageReply<'_>, Failure>(payload).ok()?;
            Reply::Page {
                count: page.count.to_native(),
                bytes: page.items.to_vec(),
                resume: page.resume.as_ref().map(|key| key.to_vec()),
                next_hash: page.next_hash.as_ref().map(|hash| hash.to_native()),
            }
        }
        _ => return None,
    })
}

fn error(shard: SocketAddr, kind: Kind, payload: &[u8], cause: ErrorCause) -> Option<CallError> {
    let delay = |micros: u64| (micros > 0).then(|| Duration::from_micros(micros));
    match kind {
        Kind::ErrorReply => {
            let reply = access::<ArchivedErrorReply<'_>, Failure>(payload).ok()?;
            Some(CallError {
                code: ErrorCode::from_wire(reply.code.to_native())
                    .or(Some(ErrorCode::MalformedMessage)),
                cause,
                message: format!("{shard} rejected the request: {}", reply.message.get()),
                retry_after: delay(reply.retry_after_micros.to_native()),
                leader: None,
            })
        }
        Kind::NotLeaderReply => {
            let reply = access::<ArchivedNotLeaderReply, Failure>(payload).ok()?;
            Some(CallError {
                code: Some(ErrorCode::NotLeader),
                cause: ErrorCause::Other,
                message: format!("{shard} is not the leader at the moment"),
                retry_after: delay(reply.retry_after_micros.to_native()),
                leader: reply.leader(shard.ip()),
            })
        }
        _ => None,
    }
}
