//! The formats of records and rows, and the leader's state machine.

use std::collections::BTreeMap;
use std::convert::Infallible;

use super::*;
use crate::changes::rows;
use crate::digest::Digest;
use crate::entry::{Entry, Write};
use crate::ids::{GroupId, Slot};
use crate::key::KeyBuf;
use crate::routing::KeyRange;
use crate::trim::Trim;

const GROUP: GroupId = GroupId(7);
const KEY: &[u8] = b"hashhash\x00\x01k";

/// A leader whose records are applied at once.
#[derive(Default)]
struct Leader {
    feed: Feed,
    rows: BTreeMap<Vec<u8>, Vec<u8>>,
    records: Vec<Vec<u8>>,
    now_micros: u64,
}

impl Leader {
    fn stamp(&self) -> RecordStamp {
        RecordStamp {
            slot: Slot(self.records.len() as u64 + 10),
            now_micros: self.now_micros,
            times: Times::default(),
        }
    }

    fn apply(&mut self, bytes: Vec<u8>) {
        let record = ArchiveRecord::parse(&bytes).unwrap();
        self.feed.proposed(record);
        let Ok(()) = rows::for_each::<Infallible>(GROUP, record, |Write { key, item }| {
            if let Some(trim) = Trim::of(Write { key, item }) {
                self.rows.retain(|key, _| !trim.covers(key));
            }
            match item {
                Some(item) => self.rows.insert(key.to_vec(), item.to_vec()),
                None => self.rows.remove(key),
            };
            Ok(())
        });
        self.records.push(bytes);
    }

    fn log(&mut self, control: impl FnOnce(&Feed) -> RunUpdate, items: &[Write<'_>]) {
        let mut bytes = Vec::new();
        self.feed.control(self.stamp(), &control(&self.feed), items.iter().copied(), &mut bytes);
        self.apply(bytes);
    }

    fn begin(&mut self, incarnation: u64) {
        self.log(|feed| feed.begin(KeyRange::ALL, incarnation, 1000).unwrap(), &[]);
    }

    fn write(&mut self, item: Option<&[u8]>) {
        let mut bytes = Vec::new();
        self.feed.write(self.stamp(), Write { key: KEY, item }, &mut bytes);
        self.apply(bytes);
    }

    fn advance(&mut self, cursor: u64, rows_max: u16) {
        let trimmed = self.feed.next_trimmed(cursor, rows_max.into());
        let trimmed = ArchiveRecord::parse(&self.records[trimmed as usize - 1]).unwrap().head();
        self.log(|feed| feed.advance(KeyRange::ALL, cursor, trimmed), &[]);
    }

    fn status(&self) -> FeedStatus {
        self.feed.status().unwrap()
    }

    fn feed_rows(&self) -> impl Iterator<Item = &Vec<u8>> {
        let keys = rows::feed_key(GROUP, 0).to_vec()..rows::bounds(GROUP).1.to_vec();
        self.rows.range(keys).map(|(_, record)| record)
    }
}

/// One record of each kind.
fn samples() -> Vec<Vec<u8>> {
    let mut leader = Leader { now_micros: 0x0100, ..Leader::default() };
    let inheritance = ParentRun { incarnation: 3, position: 4, time_micros: 5, budget_bytes: 6 };
    leader.log(
        |_| Feed::inherit(KeyRange::of_hashes(1 << 56, 1 << 57), GroupId(2), inheritance),
        &[],
    );
    leader.write(Some(b"v"));
    leader.write(None);
    let copied = [Write { key: KEY, item: Some(b"v") }];
    leader.log(|feed| feed.copy(KeyRange::ALL, Base::Copying(KEY.to_vec())), &copied);
    leader.log(|feed| feed.tick(KeyRange::ALL, Some((Slot(9), Digest(8)))), &[]);
    leader.advance(2, TRIM_ROWS_MAX);
    leader.log(|feed| feed.stop(KeyRange::ALL, StopReason::Budget, false), &[]);
    leader.log(|feed| RunUpdate { recovered_micros: 0x0b, ..feed.tick(KeyRange::ALL, None) }, &[]);
    leader.records
}

#[test]
fn a_control_record_of_a_recovered_partition_names_the_recovery() {
    let record = samples().pop().unwrap();
    assert!(record.ends_with(&[0, 0x80, 0x0b, 0, 0, 0, 0, 0, 0, 0, 0]), "{record:x?}");
    assert_eq!(ArchiveRecord::parse(&record).unwrap().control().unwrap().recovered_micros, 0x0b);
}

#[test]
fn the_record_that_completes_an_unlogged_base_names_its_last_position() {
    let mut leader = Leader::default();
    leader.begin(1);
    leader
        .log(|feed| feed.base_stored(KeyRange::ALL, Head { position: 7, ..Head::default() }), &[]);
    let record = leader.records.pop().unwrap();
    assert!(record[0] == 6 && record.ends_with(&[0, 0, 7, 0, 0, 0, 0, 0, 0, 0]), "{record:x?}");
    let control = ArchiveRecord::parse(&record).unwrap().control().unwrap();
    assert_eq!((control.event, control.state.base), (Event::BaseStored(7), Base::Complete));
}

#[test]
fn the_layouts_are_fixed() {
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let samples = samples();
    let begin = concat!(
        "02 0100000000000000 0a00000000000000 0001000000000000 0000000000000000 0000000000000000 ",
        "3200 0300000000000000 0600000000000000 0000000000000000 0000000000000000 0000000000000000 ",
        "0000000000000000 00 00 01000800 01 0200000000000001 0000 ",
        "01 0200000000000000 0300000000000000 0400000000000000 0500000000000000 0600000000000000",
    );
    assert_eq!(hex(&samples[0]), begin.replace(' ', ""));
    let previous = hex(&ArchiveRecord::parse(&samples[0]).unwrap().head().hash.to_le_bytes());
    let put = format!(
        "01 0200000000000000 0b00000000000000 0101000000000000 9500000000000000 {previous} 0b00 01000000 {} 76",
        hex(KEY)
    );
    assert_eq!(hex(&samples[1]), put.replace(' ', ""));
    assert_eq!(
        hex(&rows::feed_key(GROUP, 0x0102)),
        "000000000000000000000000000000000007020000000000000102"
    );
}

#[test]
fn records_travel_as_entries_and_in_lists_and_damaged_ones_never_panic() {
    let mut list = Vec::new();
    for bytes in samples() {
        let entry = Entry::Compound(ArchiveRecord::parse(&bytes).unwrap());
        let mut message = Vec::new();
        entry.append_to_message(&mut message);
        assert_eq!(Entry::from_message(entry.kind(), &message), Some(entry));
        push_record(&bytes, &mut list);
        for at in 0..bytes.len() {
            let mut flipped = bytes.clone();
            flipped[at] ^= 0x81;
            for record in [&flipped[..], &bytes[..at]].into_iter().filter_map(ArchiveRecord::parse)
            {
                assert_ne!(record.head(), ArchiveRecord::trusted(&bytes).head());
                rows::for_each::<()>(GROUP, record, |_| Ok(())).unwrap();
            }
        }
    }
    assert_eq!(
        Records(&list).map(|record| record.unwrap().bytes().to_vec()).collect::<Vec<_>>(),
        samples()
    );
    assert_eq!(Records(&list[..list.len() - 1]).last(), Some(None));
}

#[test]
fn reserved_keys_precede_every_item() {
    let mut key = KeyBuf::new();
    key.set_encoded(b"\0\0\0\0\0\0\0\0\0\x01\0sixteen bytes...");
    assert!(
        !rows::is_reserved(key.as_key().as_bytes()) && key.as_bytes() >= &rows::ITEMS_FIRST[..]
    );
    let (first, end) = rows::bounds(GroupId(u64::MAX));
    for key in [rows::state_key(GroupId(u64::MAX)), rows::feed_key(GroupId(u64::MAX), u64::MAX)] {
        assert!(
            rows::is_reserved(&key)
                && (first..end).contains(&key)
                && end[..] < rows::ITEMS_FIRST[..]
        );
    }
}

#[test]
fn timestamps_rise_when_the_clock_falls_and_across_a_split() {
    let mut leader = Leader { now_micros: 500, ..Leader::default() };
    leader.begin(1);
    leader.now_micros = 100;
    leader.write(None);
    assert_eq!(leader.status().head.time_micros, 501);
    let mut child = Leader::default();
    child.log(|_| Feed::inherit(KeyRange::ALL, GROUP, leader.feed.inheritance().unwrap()), &[]);
    assert_eq!(child.status().head.time_micros, 502);
}

#[test]
fn the_cursor_only_rises_and_rows_are_trimmed_behind_it_in_steps() {
    let mut leader = Leader::default();
    leader.begin(1);
    (0..20).for_each(|_| leader.write(Some(b"v")));
    assert!(leader.feed.is_over_budget());
    leader.advance(18, 10);
    assert!(leader.status().is_trim_due());
    leader.advance(3, 10);
    let status = leader.status();
    assert_eq!((status.state.cursor, status.state.trimmed, status.is_trim_due()), (18, 18, false));
    assert_eq!(leader.feed_rows().map(|row| row.len() as u64).sum::<u64>(), status.backlog_bytes());
    assert!(!leader.feed.is_over_budget());
    assert_eq!(leader.rows[KEY], b"v");
    assert_eq!(RunState::from_bytes(&leader.rows[&rows::state_key(GROUP)[..]]), Some(status.state));
}

#[test]
fn a_run_begins_only_when_the_one_before_is_delivered_or_discarded() {
    for discards in [false, true] {
        let mut leader = Leader::default();
        leader.begin(1);
        leader.write(None);
        assert_eq!(leader.feed.begin(KeyRange::ALL, 2, 0), None);
        leader.log(|feed| feed.stop(KeyRange::ALL, StopReason::Budget, discards), &[]);
        assert_eq!(leader.feed.inheritance(), None);
        assert_eq!(leader.feed.begin(KeyRange::ALL, 2, 0).is_some(), discards);
        leader.advance(3, TRIM_ROWS_MAX);
        assert_eq!((leader.feed_rows().count(), leader.status().is_trim_due()), (1, false));
        leader.begin(2);
        let RunState { cursor, stop, .. } = leader.status().state;
        assert_eq!((cursor, stop), (4, Stop::Running(Some(StopReason::Budget))));
    }
}

crate::catches! {
    TrustWallClock => timestamps_rise_when_the_clock_falls_and_across_a_split,
}
