//! Creates [`HOME_TABLE`], which the first transaction that needs it finds missing, and waits until it is active.

use forebay_core::message::{CreateTableRequest, ErrorCode, Kind};
use forebay_core::table::{TableRecord, TableStatus};
use forebay_core::time::Nanos;
use forebay_core::transaction::HOME_TABLE;

use crate::error::{Error, Exception, Result};
use crate::native::{NativeReply, NativeRequest};
use crate::operations::Next;

const POLL_NANOS: u64 = 20 * Nanos::PER_MILLI;
const POLLS_MAX: u32 = 250;

#[derive(Debug, Default)]
pub(super) struct Home {
    /// The system group has the table, though MemDS may not know of it yet.
    exists: bool,
    has_slept: bool,
    polls: u32,
}

impl Home {
    /// Takes the result of the table's lookup. None if the table is ready.
    pub(super) fn prepare(&mut self, record: Option<&TableRecord>) -> Result<Option<Next>> {
        Ok(Some(match record {
            // While it is being replaced, it still has the receipts for retries.
            Some(record) if record.status != TableStatus::Creating => return Ok(None),
            None if !self.exists => Next::send(NativeRequest::new(&CreateTableRequest {
                name: HOME_TABLE,
                partition_key: "token",
                partition_key_type: b'B',
                sort_key: "",
                sort_key_type: 0,
                partitions: 0,
            })),
            _ if std::mem::take(&mut self.has_slept) => Next::Resolve,
            _ if self.polls == POLLS_MAX => {
                let message = "The internal table for transactions is still being created";
                return Err(Error::new(Exception::ServiceUnavailable, message));
            }
            _ => {
                (self.has_slept, self.polls) = (true, self.polls + 1);
                Next::StartAfter { nanos: POLL_NANOS }
            }
        }))
    }

    /// Takes the reply to CreateTable.
    pub(super) fn created(&mut self, reply: &NativeReply) -> Result<Next> {
        if !matches!(reply.error_code(), Some(ErrorCode::TableExists | ErrorCode::TableNotActive)) {
            reply.expect(Kind::TableReply, String::new)?;
        }
        self.exists = true;
        Ok(Next::Resolve)
    }
}
