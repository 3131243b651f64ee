//! Extracts a request's routing key. Messages are read in place, and never changed.
//!
//! | request | key |
//! |---|---|
//! | Get, Put, Update, Delete | its own |
//! | Query | where the page starts: its first or last possible key, or the one after its resume key |
//! | Scan | the same, by hash |
//! | a step of a transaction | the one that it names |
//! | a batch | each of its keys |
//! | table requests | none: the system group's leader answers |

use forebay_core::item::ItemRef;
use forebay_core::key::{KeyBuf, KeyRef};
use forebay_core::limits::{BATCH_GET_ITEMS_MAX, BATCH_WRITE_ITEMS_MAX, ENCODED_KEY_BYTES_MAX};
use forebay_core::message::transact::{ArchivedStep, ArchivedTransactRequest};
use forebay_core::message::{
    ArchivedBatchGetRequest, ArchivedBatchWriteRequest, ArchivedDeleteRequest, ArchivedEventual,
    ArchivedGetRequest, ArchivedPutRequest, ArchivedQueryRequest, ArchivedScanRequest,
    ArchivedUpdateRequest, BatchGetRequest, ErrorCode, GetRequest, Kind, QueryRequest, ScanRequest,
};
use forebay_core::table::TableRecord;
use rkyv::Portable;
use rkyv::api::high::HighValidator;
use rkyv::bytecheck::CheckBytes;
use rkyv::rancor::Failure;

use super::refusal::RouterRefusal;
use super::routes::Routes;

/// One turn validates about so many bytes of a batch (**Rule (bounded turns)**).
const SLICE_BYTES: usize = 512 * 1024;

/// The table and keys of a request.
#[derive(Debug)]
pub(super) struct Subject {
    /// 0: the system group.
    pub(super) table: u64,
    /// Only the leader can answer.
    pub(super) needs_leader: bool,
    pub(super) keys: Keys,
}

#[derive(Debug)]
pub(super) enum Keys {
    /// One key, which is in the caller's buffer.
    One,
    /// A batch's keys, in order.
    Several(Vec<KeyBuf>),
    /// The table's schema is needed to extract the key, and is not cached yet.
    Unknown,
    /// The batch has more writes to validate.
    Unfinished,
}

pub(super) fn message<T>(payload: &[u8]) -> Result<&T, RouterRefusal>
where
    T: Portable + for<'c> CheckBytes<HighValidator<'c, Failure>>,
{
    rkyv::access::<T, Failure>(payload).map_err(|_| RouterRefusal::malformed())
}

fn about(
    table: u64,
    needs_leader: bool,
    known: &Routes,
    keys: impl FnOnce(&TableRecord) -> Result<Keys, RouterRefusal>,
) -> Result<Subject, RouterRefusal> {
    let keys = known.table(table).map_or(Ok(Keys::Unknown), |table| keys(table))?;
    Ok(Subject { table, needs_leader, keys })
}

/// Reads a request, and leaves its key in `key`. A large batch takes several calls with the same `validated`.
pub(super) fn read(
    kind: Kind,
    eventual: bool,
    payload: &[u8],
    known: &Routes,
    key: &mut KeyBuf,
    validated: &mut Vec<KeyBuf>,
) -> Result<Subject, RouterRefusal> {
    match kind {
        Kind::Put => {
            let put = message::<ArchivedPutRequest<'_>>(payload)?;
            about(put.table.to_native(), true, known, |table| of_item(table, &put.item, key))
        }
        Kind::Get if eventual => {
            let get = &message::<ArchivedEventual<GetRequest<'_>>>(payload)?.read;
            about(get.table.to_native(), false, known, |table| of_key(table, &get.key, key))
        }
        Kind::Get => {
            let get = message::<ArchivedGetRequest<'_>>(payload)?;
            let table = get.table.to_native();
            about(table, get.consistent, known, |table| of_key(table, &get.key, key))
        }
        Kind::Delete => {
            let delete = message::<ArchivedDeleteRequest<'_>>(payload)?;
            about(delete.table.to_native(), true, known, |table| of_key(table, &delete.key, key))
        }
        Kind::Update => {
            let update = message::<ArchivedUpdateRequest<'_>>(payload)?;
            about(update.table.to_native(), true, known, |table| of_key(table, &update.key, key))
        }
        Kind::Query if eventual => {
            let query = &message::<ArchivedEventual<QueryRequest<'_>>>(payload)?.read;
            about(query.table.to_native(), false, known, |table| of_query(table, query, key))
        }
        Kind::Query => {
            let query = message::<ArchivedQueryRequest<'_>>(payload)?;
            let table = query.table.to_native();
            about(table, query.consistent, known, |table| of_query(table, query, key))
        }
        Kind::Scan if eventual => {
            let scan = &message::<ArchivedEventual<ScanRequest<'_>>>(payload)?.read;
            about(scan.table.to_native(), false, known, |_| of_scan(scan, key))
        }
        Kind::Scan => {
            let scan = message::<ArchivedScanRequest<'_>>(payload)?;
            about(scan.table.to_native(), true, known, |_| of_scan(scan, key))
        }
        Kind::BatchGet if eventual => {
            let batch = &message::<ArchivedEventual<BatchGetRequest<'_>>>(payload)?.read;
            about(batch.table.to_native(), false, known, |table| of_gets(table, batch))
        }
        Kind::BatchGet => {
            let batch = message::<ArchivedBatchGetRequest<'_>>(payload)?;
            about(batch.table.to_native(), true, known, |table| of_gets(table, batch))
        }
        Kind::BatchWrite => {
            let batch = message::<ArchivedBatchWriteRequest<'_>>(payload)?;
            about(batch.table.to_native(), true, known, |table| of_writes(table, batch, validated))
        }
        Kind::Transact => {
            let request = message::<ArchivedTransactRequest>(payload)?;
            // The router's own certificate would lend a client a node's rights.
            if matches!(request.step, ArchivedStep::Overdue { .. })
                || request.table == 0
                || request.key.len() > ENCODED_KEY_BYTES_MAX
            {
                return Err(RouterRefusal::constant(
                    ErrorCode::InvalidRequest,
                    "the step has no valid address",
                ));
            }
            about(request.table.to_native(), true, known, |_| {
                key.set_encoded(&request.key);
                Ok(Keys::One)
            })
        }
        _ => {
            key.clear();
            Ok(Subject { table: 0, needs_leader: true, keys: Keys::One })
        }
    }
}

fn of_item(table: &TableRecord, item: &[u8], key: &mut KeyBuf) -> Result<Keys, RouterRefusal> {
    let item = ItemRef::validate_new(item)?;
    table.schema.extract_from_item(&table.hash_seed, item, key)?;
    Ok(Keys::One)
}

fn of_key(table: &TableRecord, attributes: &[u8], key: &mut KeyBuf) -> Result<Keys, RouterRefusal> {
    let attributes = ItemRef::validate(attributes)?;
    table.schema.extract_from_key(&table.hash_seed, attributes, key)?;
    Ok(Keys::One)
}

fn of_query(
    table: &TableRecord,
    query: &ArchivedQueryRequest<'_>,
    key: &mut KeyBuf,
) -> Result<Keys, RouterRefusal> {
    key.set_partition(&table.hash_seed, &query.partition_key)?;
    let resume = query.resume.as_ref().map(|key| key.get());
    let resume = resume.filter(|resume| resume.starts_with(key.as_bytes()));
    let mut edge = key.as_bytes().to_vec();
    match (resume, query.sort_key.as_ref()) {
        (Some(resume), _) => edge = resume.to_vec(),
        (None, Some(condition)) if query.descending => condition.append_upper(&mut edge),
        (None, Some(condition)) => condition.append_lower(&mut edge),
        (None, None) if query.descending && key.advance_past_prefix() => {
            edge = key.as_bytes().to_vec();
        }
        (None, None) => {}
    }
    if query.descending {
        // A descending page starts before the edge. A partition that begins exactly there, just after a key, is the
        // wrong one.
        edge.pop_if(|last| *last == 0);
    } else if resume.is_some() {
        edge.push(0);
    }
    key.set_encoded(&edge);
    Ok(Keys::One)
}

fn of_scan(scan: &ArchivedScanRequest<'_>, key: &mut KeyBuf) -> Result<Keys, RouterRefusal> {
    match scan.resume.as_ref().map(|key| KeyRef::validate(key.get())) {
        Some(Ok(resume)) => {
            key.set_encoded(resume.as_bytes());
            key.advance_past_key();
        }
        // The shard reports an invalid resume key.
        _ => key.set_hash_bound(scan.hash_first.to_native()),
    }
    Ok(Keys::One)
}

fn of_gets(
    table: &TableRecord,
    batch: &ArchivedBatchGetRequest<'_>,
) -> Result<Keys, RouterRefusal> {
    let found = batch.keys.len();
    if found == 0 || found > BATCH_GET_ITEMS_MAX {
        let words = format!("the batch has {found} keys; it must have 1 to {BATCH_GET_ITEMS_MAX}");
        return Err(RouterRefusal::new(ErrorCode::InvalidRequest, words));
    }
    let mut keys = Vec::with_capacity(found);
    for attributes in batch.keys.iter() {
        let mut key = KeyBuf::new();
        of_key(table, attributes, &mut key)?;
        keys.push(key);
    }
    Ok(Keys::Several(keys))
}

/// All writes are checked before any is sent: a bad batch writes nothing.
fn of_writes(
    table: &TableRecord,
    batch: &ArchivedBatchWriteRequest<'_>,
    keys: &mut Vec<KeyBuf>,
) -> Result<Keys, RouterRefusal> {
    let found = batch.operations.len();
    if found == 0 || found > BATCH_WRITE_ITEMS_MAX {
        let words =
            format!("the batch has {found} writes; it must have 1 to {BATCH_WRITE_ITEMS_MAX}");
        return Err(RouterRefusal::new(ErrorCode::InvalidRequest, words));
    }
    let mut bytes = 0;
    keys.reserve(found - keys.len());
    for operation in batch.operations.iter().skip(keys.len()) {
        if bytes >= SLICE_BYTES {
            return Ok(Keys::Unfinished);
        }
        bytes += operation.bytes.len();
        let mut key = KeyBuf::new();
        match operation.delete {
            true => of_key(table, &operation.bytes, &mut key)?,
            false => of_item(table, &operation.bytes, &mut key)?,
        };
        if keys.contains(&key) {
            let words = "two writes of one batch have the same key";
            return Err(RouterRefusal::constant(ErrorCode::InvalidRequest, words));
        }
        keys.push(key);
    }
    Ok(Keys::Several(std::mem::take(keys)))
}

#[cfg(test)]
mod tests {
    use forebay_core::expression::SortKeyCondition;
    use forebay_core::ids::TableId;
    use forebay_core::routing::Separator;
    use forebay_core::table::{KeySchema, KeyType, TableStatus};

    use super::super::batch::payload_of;
    use super::*;

    const SEED: [u8; 16] = [7; 16];

    fn key(sort_key: &[u8]) -> KeyBuf {
        let mut key = KeyBuf::new();
        key.set(&SEED, b"customer", sort_key).unwrap();
        key
    }

    #[test]
    fn a_query_goes_to_the_partition_where_it_goes_on() {
        let table = TableRecord {
            id: TableId(1),
            name: "table".to_owned(),
            schema: KeySchema::partition_only("pk", KeyType::S).with_sort("sk", KeyType::B),
            hash_seed: SEED,
            status: TableStatus::Active,
            created_unix_millis: 0,
            founded: true,
            capacity: None,
        };
        let border = Separator::behind_key(key(b"m").as_key()).unwrap();
        let upto = |edge: &[u8]| Some(SortKeyCondition::LessOrEqual(edge.to_vec()));
        let (m, n, border_key) = (key(b"m"), key(b"n"), border.as_bytes());
        let (m, n) = (m.as_bytes(), n.as_bytes());
        for (descending, sort_key, resume, is_upper) in [
            (false, None, None, false),
            (false, None, Some(m), true),
            (false, None, Some(n), true),
            (false, Some(SortKeyCondition::Greater(b"m".to_vec())), None, true),
            (false, Some(SortKeyCondition::Equal(b"m".to_vec())), None, false),
            (true, None, None, true),
            (true, None, Some(n), true),
            // What comes before the border is in the lower half.
            (true, None, Some(border_key), false),
            (true, None, Some(m), false),
            (true, upto(b"m"), None, false),
            (true, upto(b"n"), None, true),
            (true, Some(SortKeyCondition::BeginsWith(vec![0xff; 3])), None, true),
        ] {
            let words = format!("{descending} {sort_key:?} {resume:02x?}");
            let request = QueryRequest {
                table: 1,
                epoch: 0,
                partition_key: b"customer",
                sort_key,
                descending,
                limit: 0,
                filter: None,
                projection: None,
                resume,
                consistent: true,
            };
            let payload = payload_of(&request);
            let mut found = KeyBuf::new();
            let query = message::<ArchivedQueryRequest<'_>>(&payload).unwrap();
            assert!(matches!(of_query(&table, query, &mut found), Ok(Keys::One)));
            assert_eq!(found.as_bytes() >= border.as_bytes(), is_upper, "{words}");
            assert_eq!(found.as_bytes()[..8], m[..8], "{words}");
        }
    }
}
