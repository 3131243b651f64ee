//! Finds a shard's last expired record, for GetShardIterator's `ReturnLastExpired`, which only Forebay has. Nothing else
//! shows a gap to a consumer that has not read a record yet.

use forebay_core::derived::stream::{Entry, ShardId, entries_from, records_key};
use forebay_core::expression::SortKeyCondition;

use super::stream_table::{RowQuery, Rows};
use super::{Context, Next};
use crate::error::Result;
use crate::native::unreadable;

/// Reads backwards from the horizon. It then reads forwards, because a raised retention leaves stubs beyond the horizon.
#[derive(Debug)]
pub(super) struct ExpirySearch {
    shard: ShardId,
    horizon_micros: u64,
    is_descending: bool,
    /// That record's timestamp; 0 if none has expired.
    pub(super) last_micros: u64,
}

impl ExpirySearch {
    pub(super) fn new(shard: ShardId, horizon_micros: u64) -> ExpirySearch {
        ExpirySearch { shard, horizon_micros, is_descending: true, last_micros: 0 }
    }

    pub(super) fn query(&self, context: &Context, resume: Option<&[u8]>) -> Next {
        let (partition_key, descending) = (&records_key(self.shard), self.is_descending);
        let sort_key = Some(match descending {
            true => SortKeyCondition::Less(self.horizon_micros.to_be_bytes().to_vec()),
            false => entries_from(self.horizon_micros),
        });
        RowQuery { partition_key, sort_key, descending, limit: 1, resume }.send(&context.tables[0])
    }

    /// Returns the next query, or None at the end.
    pub(super) fn reply(&mut self, context: &Context, rows: &Rows<'_>) -> Result<Option<Next>> {
        let mut resume = rows.resume;
        for row in &rows.payloads {
            let Entry::Record(record) = Entry::parse(row).ok_or_else(unreadable)? else { continue };
            if self.is_descending || record.is_stub() {
                self.last_micros = self.last_micros.max(record.time_micros);
            }
            resume = resume.filter(|_| !self.is_descending && record.is_stub());
        }
        let continues = resume.is_some() || std::mem::take(&mut self.is_descending);
        Ok(continues.then(|| self.query(context, resume)))
    }
}
