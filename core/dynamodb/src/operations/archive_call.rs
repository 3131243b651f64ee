//! Sends a [`BackupCall`], and reads its result.

use forebay_core::message::{AdminRequest, ArchivedAdminReply, ErrorCode, Kind};
use serde::{Deserialize, Serialize};

use super::Next;
use crate::backup::{BackupAction, BackupCall, BackupError, BackupFault, BackupResult};
use crate::error::{Error, Exception, Result, capitalized};
use crate::native::{NativeReply, NativeRequest, unreadable};

/// The variant of the admin protocol's commands and responses that carries these calls.
#[derive(Serialize, Deserialize)]
struct Admin<T> {
    backup: T,
}

pub(super) fn send(table: &str, action: BackupAction) -> Next {
    Next::Archive(table.to_owned(), Box::new(action))
}

/// The request for a [`Next::Archive`]. See [`BackupCall::table_id`] for `table_id`.
pub(crate) fn archive_request(table: String, action: BackupAction, table_id: Option<u64>) -> Next {
    let backup = BackupCall { table_id, ..BackupCall::new(table, action) };
    let command = serde_json::to_vec(&Admin { backup }).expect("plain data serializes");
    Next::send(NativeRequest::new(&AdminRequest { command: &command }))
}

pub(super) fn result(reply: &NativeReply) -> Result<BackupResult> {
    if reply.error_code() == Some(ErrorCode::InvalidRequest) {
        let words = "the cluster's nodes run a release without this operation";
        return Ok(Err(BackupError::new(BackupFault::NoArchive, words)));
    }
    let (reply, _) = reply.read::<ArchivedAdminReply<'_>>(Kind::AdminReply, String::new)?;
    serde_json::from_slice(&reply.answer).map(|it: Admin<_>| it.backup).map_err(|_| unreadable())
}

/// `no_archive` is the exception that the operation documents for a cluster without backups.
pub(super) fn exception(error: BackupError, no_archive: Exception) -> Error {
    let exception = match error.fault {
        BackupFault::NoArchive => no_archive,
        BackupFault::NoTable => Exception::TableNotFound,
        BackupFault::NoBackup => Exception::BackupNotFound,
        BackupFault::NotArchived => Exception::PointInTimeRecoveryUnavailable,
        BackupFault::InvalidTime => Exception::InvalidRestoreTime,
        BackupFault::TableExists => Exception::TableAlreadyExists,
        BackupFault::TableInUse => Exception::TableInUse,
        BackupFault::BackupInUse => Exception::BackupInUse,
        BackupFault::TooMany => Exception::LimitExceeded,
        BackupFault::Invalid => Exception::Validation,
        BackupFault::Corrupt => Exception::InternalServerError,
        BackupFault::Unavailable | BackupFault::DiskFull => Exception::ServiceUnavailable,
    };
    Error::new(exception, capitalized(error.message))
}

/// The exception of a call about the backup with this ARN.
pub(super) fn about_backup(error: BackupError, arn: &str) -> Error {
    let message = match error.fault {
        BackupFault::NoBackup => {
            format!("Backup not found: {arn}. {}", capitalized(&error.message))
        }
        _ => error.message.clone(),
    };
    exception(BackupError { message, ..error }, Exception::BackupNotFound)
}
