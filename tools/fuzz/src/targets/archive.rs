//! The archive's objects, and the records of feeds, queues and streams.
//! The input is tried as an object, as each kind of body, and as a record.

use forebay_archive::Batch;
use forebay_archive::format::{RunId, Section, seal, unseal};
use forebay_core::changes;
use forebay_core::changes::feed::{
    ArchiveRecord, Base, Feed, RecordStamp, RunState, StopReason, Times, push_record,
};
use forebay_core::changes::rows::Compound;
use forebay_core::derived::stream;
use forebay_core::digest::Digest;
use forebay_core::entry::Write;
use forebay_core::ids::{GroupId, Slot};
use forebay_core::key::KeyRef;
use forebay_core::routing::KeyRange;
use xxhash_rust::xxh3::xxh3_64;

use super::put;

const PATH: &str = "cluster/tables/table/log/hour/name";
const KEY: &[u8] = b"hashhash\x00\x01k";

/// Whatever is accepted encodes to the same bytes.
pub fn run(data: &[u8]) {
    assert_eq!(unseal(PATH, &seal(PATH, data)).as_deref(), Ok(data));
    let mut object = data.to_vec();
    if let Some(checked) = data.get(12..) {
        put(&mut object, 4, &xxh3_64(checked).to_le_bytes());
    }
    for object in [data, &object] {
        match unseal(PATH, object) {
            Ok(body) => assert_eq!(object[16..20], (body.len() as u32).to_le_bytes()),
            Err(error) => assert!(!error.to_string().is_empty()),
        }
    }
    ArchiveRecord::parse(data).into_iter().for_each(check_record);
    if let Some(record) = changes::Record::parse(data) {
        Compound::Queue(record).for_each::<()>(GroupId(1), |_| Ok(())).unwrap();
        record.shared().into_iter().for_each(check_record);
        assert!(record.is_due() || record.write().is_none());
    }
    stream::Entry::parse(data).into_iter().for_each(|entry| assert_eq!(entry.to_bytes(), data));

    if let Some(sections) = Section::parse_all(data) {
        let mut again = Vec::new();
        for section in sections {
            let (mut records, mut position) = (Vec::new(), section.start.position);
            for record in section.records() {
                position += 1;
                assert_eq!(record.position(), position);
                check_record(record);
                push_record(record.bytes(), &mut records);
            }
            assert_eq!(section.end.position, position);
            Section::encode(section.run, &records, &mut again);
        }
        assert_eq!(again, data);
    }
    if let Some(batch) = Batch::parse(data.to_vec()) {
        assert!(batch.iter().is_sorted_by(|a, b| a.0 < b.0));
        let mut again = Batch::default();
        batch.iter().for_each(|(key, item)| again.push(key, item));
        assert_eq!(again.bytes(), data);
    }
}

fn check_record(record: ArchiveRecord<'_>) {
    let mut writes = Vec::new();
    for Write { key, item } in record.writes() {
        assert!(KeyRef::validate(key).is_ok());
        writes.extend((key.len() as u16).to_le_bytes());
        writes.extend(item.map_or(u32::MAX, |item| item.len() as u32).to_le_bytes());
        writes.extend([key, item.unwrap_or_default()].concat());
    }
    let before = record.bytes().strip_suffix(&writes[..]).expect("the writes end the record");
    // Transaction times lengthen the header.
    let header_bytes = if before[0] < 128 { 41 } else { 57 };
    match record.control() {
        None => assert!(record.changes_items() && before.len() == header_bytes),
        Some(control) => {
            let state = control.state.to_bytes();
            assert!(before[header_bytes + 2..].starts_with(&state));
            assert_eq!(RunState::from_bytes(&state), Some(control.state));
        }
    }
    assert_eq!(
        (ArchiveRecord::trusted(record.bytes()), record.head().position),
        (record, record.position())
    );
}

/// A record of each kind, a segment of them all, a chunk, and an object.
pub fn seeds() -> Vec<Vec<u8>> {
    let (mut feed, mut seeds, mut records) = (Feed::default(), Vec::new(), Vec::new());
    let (range, write) =
        (|| KeyRange::of_hashes(5, 1 << 63), Write { key: KEY, item: Some(b"item") });
    for step in 0..6 {
        let times =
            Times { open_since_micros: (step % 2 == 0).then_some(900), commit_micros: None };
        let (stamp, mut bytes) =
            (RecordStamp { slot: Slot(step + 3), now_micros: 1000, times }, Vec::new());
        let control = match step {
            0 => feed.begin(range(), 9, 1 << 20),
            1 => Some(feed.copy(range(), Base::Copying(KEY.to_vec()))),
            2 => None,
            3 => Some(feed.tick(range(), Some((Slot(2), Digest(7))))),
            4 => feed.inheritance().map(|it| Feed::inherit(range(), GroupId(1), it)),
            _ => Some(feed.stop(range(), StopReason::Budget, false)),
        };
        let record = match control {
            Some(control) => {
                feed.control(stamp, &control, (step == 1).then_some(write), &mut bytes)
            }
            None => feed.write(stamp, write, &mut bytes),
        };
        feed.proposed(record);
        push_record(record.bytes(), &mut records);
        seeds.push(bytes);
    }
    seeds.extend(queue_seeds(ArchiveRecord::trusted(&seeds[2])));
    let (mut segment, mut batch) = (Vec::new(), Batch::default());
    Section::encode(RunId { group: 1, incarnation: 9 }, &records, &mut segment);
    batch.push(KEY, b"first");
    batch.push(b"hashhash\x00\x01l", b"second");
    seeds.extend([seal(PATH, &segment), segment, batch.bytes().to_vec()]);
    seeds
}

/// A shared change, a tick, and a trim that keeps the change.
fn queue_seeds(archived: ArchiveRecord<'_>) -> [Vec<u8>; 3] {
    let config = changes::Config::Index { floor: 0, oldest: 0 };
    let mut queue = changes::Queue::new(1, Default::default(), Default::default(), config);
    queue.upgrade();
    let (write, archived) = (archived.writes().next().expect("it is a write"), Some(archived));
    let change = changes::Change {
        write,
        old: None,
        changed_indexes: None,
        is_expiry: false,
        is_remote: false,
        stream: None,
        archived,
    };
    let mut seeds: [Vec<u8>; 3] = Default::default();
    queue.proposed(queue.change(change, Some(0), 0, &mut seeds[0]), 0);
    let tick = queue.tick(0, &mut seeds[1]);
    queue.proposed(tick, 0);
    let last = tick.place();
    queue.trim(last, 0, &mut seeds[2]);
    seeds
}
