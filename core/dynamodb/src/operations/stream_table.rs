//! Finds a stream by its ARN, and reads rows of the [stream table](forebay_core::derived::stream).

use forebay_core::derived::stream::{
    CLOCK_LAG_MICROS_MAX, RETENTION_MICROS, Shard, iterator_lifetime_micros,
};
use forebay_core::derived::stream_table_name;
use forebay_core::expression::SortKeyCondition;
use forebay_core::ids::TableId;
use forebay_core::message::{ArchivedSettingsReply, Kind, SettingsReply};
use forebay_core::table::{
    DeletedBase, FeatureState, Stream, TableRecord, TableSettings, from_json,
};
use serde::{Deserialize, Serialize};

use super::names::stream_label;
use super::page_request::PageRequest;
use super::stream_names::StreamName;
use super::table_description::{Table, describe_request};
use super::{Context, Next};
use crate::auth::StreamId;
use crate::error::{Error, Exception, Result};
use crate::native::{self, NativeReply, unreadable};

/// The time by which records expire. It is the cluster's, because a router with a fast clock would skip them.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct StreamClock {
    /// How far the cluster is ahead of the router.
    offset_micros: i64,
    /// The table's. An earlier release's iterator has none.
    #[serde(default)]
    retention_micros: Option<u64>,
}

impl StreamClock {
    /// From a reply with a table's settings.
    pub(super) fn read(context: &Context, reply: &NativeReply) -> StreamClock {
        let reply = reply.read::<ArchivedSettingsReply<'_>>(Kind::SettingsReply, String::new).ok();
        let table = reply.and_then(|(it, _)| native::item(&it.table).ok());
        let now_micros = table.and_then(SettingsReply::now_micros);
        let settings = table.and_then(|it| TableSettings::from_item(it).ok());
        StreamClock {
            retention_micros: settings.map(|it| it.stream_retention_micros()),
            offset_micros: now_micros.map_or(0, |it| it.wrapping_sub(context.now_micros) as i64),
        }
    }

    /// See [`CLOCK_LAG_MICROS_MAX`].
    pub(super) fn lags(self) -> bool {
        self.offset_micros < -CLOCK_LAG_MICROS_MAX
    }

    pub(super) fn now_micros(self, context: &Context) -> u64 {
        context.now_micros.saturating_add_signed(self.offset_micros)
    }

    /// Rows with an earlier timestamp have expired, even if they are still stored.
    pub(super) fn horizon_micros(self, context: &Context) -> u64 {
        self.now_micros(context).saturating_sub(self.retention_micros.unwrap_or(RETENTION_MICROS))
    }

    pub(super) fn iterator_lifetime_micros(self) -> u64 {
        iterator_lifetime_micros(self.retention_micros.unwrap_or(RETENTION_MICROS))
    }

    /// Whether the shard was closed before the horizon.
    pub(super) fn has_expired(self, shard: &Shard, context: &Context) -> bool {
        shard.closed_micros.is_some_and(|closed| closed < self.horizon_micros(context))
    }

    /// The table's streams that can be read, the oldest first.
    pub(super) fn readable_streams(
        self,
        table: &Table,
        context: &Context,
    ) -> impl Iterator<Item = Stream> {
        let streams = table.settings.feature_state.streams.iter().copied();
        streams.filter(move |stream| stream.is_readable(self.now_micros(context)))
    }
}

/// Reads a reply with the settings of a kept stream table. Returns the deleted table, as far as its streams need it. None
/// if there is no such stream table.
pub(super) fn read_deleted(reply: &NativeReply) -> Result<Option<Table>> {
    let Table { record, settings, .. } = match Table::from_reply(reply, "") {
        // A leader that keeps no streams finds the name invalid.
        Err(it) if [Exception::ResourceNotFound, Exception::Validation].contains(&it.exception) => {
            return Ok(None);
        }
        table => table?,
    };
    let Some((base, derived)) = settings.deleted_base.zip(settings.derived) else {
        return Ok(None);
    };
    let DeletedBase { name, schema, streams, revision, is_complete } = *base;
    let applied = revision - u64::from(!is_complete);
    let feature_state = FeatureState { revision, applied, streams, ..FeatureState::default() };
    Ok(Some(Table::new(
        TableRecord { id: TableId(derived.table), name, schema, ..record },
        TableSettings { feature_state, ..TableSettings::default() },
    )))
}

/// The error for a stream table that the system group has just shown, and that MemDS lacks under this name. A consumer
/// would take `ResourceNotFoundException` for the end of the stream.
pub(super) fn not_routed_yet(error: Error) -> Error {
    match error.exception {
        Exception::ResourceNotFound => Error::new(
            Exception::ServiceUnavailable,
            "The stream's route has not reached this router yet",
        ),
        _ => error,
    }
}

/// Finds a stream by its ARN: first in the table of that name, and then among the deleted tables.
#[derive(Debug, Default)]
pub(super) struct StreamSearch {
    pub(super) name: StreamName,
    pub(super) found: Option<(Table, Stream)>,
    pub(super) clock: StreamClock,
    /// The stream table's name, once the stream is found.
    pub(super) stream_table: Option<String>,
    is_among_deleted: bool,
}

impl StreamSearch {
    pub(super) fn new(name: StreamName) -> StreamSearch {
        StreamSearch { name, ..StreamSearch::default() }
    }

    pub(super) fn id(&self) -> (&str, StreamId<'_>) {
        (&self.name.table, StreamId::Label(&self.name.label))
    }

    pub(super) fn start(&mut self) -> Next {
        self.is_among_deleted = false;
        describe_request(&self.name.table)
    }

    /// Returns the next request, or [`Next::Resolve`] once the stream is found.
    pub(super) fn reply(&mut self, context: &Context, reply: &NativeReply) -> Result<Next> {
        let StreamName { table: name, label } = &self.name;
        let table = match self.is_among_deleted {
            true => read_deleted(reply)?.filter(|it| it.record.name == *name),
            false => match Table::from_reply(reply, name) {
                Err(error) if error.exception == Exception::ResourceNotFound => None,
                table => Some(table?),
            },
        };
        self.clock = StreamClock::read(context, reply);
        self.found = table.and_then(|table| {
            let mut streams = self.clock.readable_streams(&table, context);
            let stream = streams.find(|it| stream_label(it.created) == *label);
            drop(streams);
            Some((table, stream?))
        });
        if let Some((table, _)) = &self.found {
            self.stream_table = Some(match self.is_among_deleted {
                true => DeletedBase::stream_table_name(table.record.id.0),
                false => stream_table_name(name),
            });
            return Ok(Next::Resolve);
        }
        if !std::mem::replace(&mut self.is_among_deleted, true) {
            return Ok(describe_request(&DeletedBase::lookup_name(name, label)));
        }
        let arn = format!("{}/stream/{label}", context.table_arn(name));
        let message = format!("Requested resource not found: Stream: {arn} not found");
        Err(Error::new(Exception::ResourceNotFound, message))
    }

    /// Whether the stream is found, but its stream table may not exist yet, and some partitions have no shard.
    pub(super) fn is_enabling(&self) -> bool {
        let found = self.found.as_ref();
        found.is_some_and(|(table, stream)| table.settings.feature_state.applied < stream.created)
    }

    /// The error for a failed lookup of the stream table.
    pub(super) fn lookup_error(&self, error: Error) -> Error {
        if self.is_enabling() { error } else { not_routed_yet(error) }
    }
}

/// A strongly consistent Query of a stream table.
#[derive(Debug, Default)]
pub(super) struct RowQuery<'a> {
    pub(super) partition_key: &'a [u8],
    pub(super) sort_key: Option<SortKeyCondition>,
    pub(super) descending: bool,
    /// 0 for a full page.
    pub(super) limit: u32,
    pub(super) resume: Option<&'a [u8]>,
}

impl RowQuery<'_> {
    pub(super) fn send(self, stream_table: &TableRecord) -> Next {
        let RowQuery { partition_key, sort_key, descending, limit, resume } = self;
        let request =
            PageRequest { table: stream_table.id.0, limit, resume, ..PageRequest::default() };
        Next::send(request.query(partition_key, sort_key, descending))
    }
}

/// The reply to a [`RowQuery`].
#[derive(Debug)]
pub(super) struct Rows<'a> {
    pub(super) payloads: Vec<&'a [u8]>,
    /// Set if the page ended early.
    pub(super) resume: Option<&'a [u8]>,
}

impl<'a> Rows<'a> {
    pub(super) fn read(context: &Context, reply: &'a NativeReply, table: &str) -> Result<Rows<'a>> {
        let (page, _) = reply.read_page(|| context.table_arn(table))?;
        let mut rest = page.items.get();
        let payload = |_| {
            let length = u32::from_le_bytes(rest.split_off(..4)?.try_into().ok()?);
            rest.split_off(..length as usize)
        };
        let payloads = (0..page.count.to_native()).map(payload).collect::<Option<_>>();
        let resume = page.resume.as_ref().map(|key| key.get());
        Ok(Rows { payloads: payloads.ok_or_else(unreadable)?, resume })
    }

    pub(super) fn shards(&self) -> Result<Vec<Shard>> {
        self.payloads.iter().map(|json| from_json(json).ok_or_else(unreadable)).collect()
    }
}
