//! The rows that a partition's records give in its stream table.

use forebay_core::changes::{Body, Change, Note, Record};
use forebay_core::derived::Row;
use forebay_core::derived::stream::{self, Entry, Event, OPEN_VERSION, Shard, ShardId};
use forebay_core::key::KeyBuf;
use forebay_core::table::{StreamView, from_json, to_json};

use crate::runtime::client::Rows;

/// What a pump has to do for a control record.
pub(crate) fn note_of(record: &Record<'_>) -> Note {
    let Body::Control(control) = record.body() else { return Note::default() };
    from_json(control.note).unwrap_or_default()
}

/// The stream table's rows for a partition's records, in the order in which they must become visible.
pub(crate) fn of_stream(seed: &[u8; 16], group: u64, records: &[Record<'_>]) -> Rows {
    let mut rows = Vec::new();
    for record in records {
        let time_micros = record.place().time_micros;
        if let Body::Change(change) = record.body()
            && let Some((view, opened_micros)) = change.stream
        {
            let entry = entry_of(change, view, time_micros);
            rows.push(entry_row(seed, ShardId { opened_micros, group }, time_micros, entry));
        }
        let Note { closed, opened, .. } = note_of(record);
        rows.extend(of_shards(seed, closed, opened));
    }
    rows
}

/// The same for the end of one shard and the start of another.
pub(crate) fn of_shards(seed: &[u8; 16], closed: Option<Shard>, opened: Option<Shard>) -> Rows {
    let shard_row = |shard: Shard| {
        let (version, json) = (shard.closed_micros.unwrap_or(OPEN_VERSION), to_json(&shard));
        let row = Row { version, payload: json.as_bytes() };
        stream_row(seed, &stream::shards_key(shard.stream), &shard.id.to_bytes(), row)
    };
    let end = closed.and_then(|it| Some(entry_row(seed, it.id, it.closed_micros?, Entry::End)));
    // A consumer that sees the parent closed looks for its child.
    end.into_iter().chain(opened.into_iter().chain(closed).map(shard_row)).collect()
}

fn entry_row(
    seed: &[u8; 16],
    shard: ShardId,
    time_micros: u64,
    entry: Entry<'_>,
) -> (Vec<u8>, Vec<u8>) {
    let row = Row { version: time_micros, payload: &entry.to_bytes() };
    stream_row(seed, &stream::records_key(shard), &time_micros.to_be_bytes(), row)
}

fn stream_row(
    seed: &[u8; 16],
    partition_key: &[u8],
    sort_key: &[u8],
    row: Row<'_>,
) -> (Vec<u8>, Vec<u8>) {
    let mut key = KeyBuf::new();
    key.set(seed, partition_key, sort_key).expect("the keys are short");
    (key.as_bytes().to_vec(), row.to_bytes())
}

fn entry_of(change: Change<'_>, view: StreamView, time_micros: u64) -> Entry<'_> {
    let event = match (change.old, change.new_image()) {
        (None, _) => Event::Insert,
        (Some(_), Some(_)) => Event::Modify,
        (Some(_), None) if change.is_expiry => Event::Expire,
        (Some(_), None) => Event::Remove,
    };
    let has = |image| view == image || view == StreamView::NewAndOldImages;
    let old = change.old.filter(|_| has(StreamView::OldImage));
    let new = change.new_image().filter(|_| has(StreamView::NewImage));
    Entry::Record(stream::Record { event, time_micros, key: change.write.key, old, new })
}
