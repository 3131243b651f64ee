//! The bytes that transactions store, which every later version must read.

use crate::changes::feed::{ArchiveRecord, Feed, RecordStamp, Times};
use crate::changes::rows::TransactionRow;
use crate::entry::Write;
use crate::ids::{GroupId, Slot};
use crate::liveness::Peer;
use crate::message::transact::{Address, Attempt, Identity};
use crate::paxos::{Az, Configuration, ConfigurationAt, MemberId};
use crate::routing::{KeyRange, Separator};
use crate::split::{Lineage, Split};
use crate::transaction::rows::{AttemptRow, Body, Effect, Receipt, UNFINISHED};
use crate::transaction::{Inheritance, Locks};

const ATTEMPT: Attempt = Attempt { start_micros: 1, id: 2 };

/// Of hexadecimal digits, with spaces between the fields.
fn bytes(hex: &str) -> Vec<u8> {
    let digits = hex.replace(' ', "");
    let byte = |at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap();
    (0..digits.len()).step_by(2).map(byte).collect()
}

#[test]
fn golden_bytes_of_locks_and_unfinished_commits() {
    let head = "0100000000000000 0200000000000000 0300000000000000 0400000000000000 \
                0500000000000000 01000000 68";
    let address = |table, key: &[u8]| Address { table, key: key.to_vec() };
    let participants = vec![address(6, b"p"), address(7, b"")];
    let cases = [
        (0, Body::Lock(b"k", Effect::None), "01000000 6b 00"),
        (1, Body::Lock(b"k", Effect::Write(None)), "01000000 6b 01"),
        (99, Body::Lock(b"k", Effect::Write(Some(b"v"))), "01000000 6b 02 76"),
        (
            UNFINISHED,
            Body::Unfinished(participants),
            "0600000000000000 01000000 70 0700000000000000 00000000",
        ),
    ];
    for (position, body, hex) in cases {
        let identity = Identity { attempt: ATTEMPT, token: 3, home: address(5, b"h") };
        let row = AttemptRow { identity, prepared_micros: 4, body };
        let golden = bytes(&format!("{head} {hex}"));
        assert_eq!(row.to_bytes(), golden);
        assert_eq!(AttemptRow::parse(position, &golden), Some(row));
        for end in 0..golden.len() {
            let shorter = AttemptRow::parse(position, &golden[..end]);
            assert!(shorter.is_none_or(|it| position == UNFINISHED && it.to_bytes().len() == end));
        }
    }
}

#[test]
fn golden_bytes_of_a_receipt_and_a_floor() {
    let receipt = Receipt { attempt: ATTEMPT, digest: 3, commit_micros: 4 };
    let golden = bytes("0100000000000000 0200000000000000 0300000000000000 0400000000000000");
    assert_eq!(receipt.to_bytes(), golden);
    assert_eq!(Receipt::parse(&golden), Some(receipt));
    assert_eq!(Receipt::parse(&golden[1..]), None);
    assert_eq!(Receipt::parse(&[&golden[..], &[0]].concat()), None);

    let (mut locks, key) = (Locks::default(), TransactionRow::Floor.key(GroupId(7)));
    assert!(!locks.load(&key, &[1], 0));
    assert!(locks.load(&key, &bytes("0201000000000000"), 0));
    assert_eq!(locks.floor(), 0x0102);
}

#[test]
fn golden_keys_of_the_rows() {
    let number = crate::transaction::rows::number(Attempt { id: 0x0102_0304_0506_0708, ..ATTEMPT });
    let cases = [
        (TransactionRow::Floor, "06 0000000000000000"),
        (TransactionRow::Attempt(number | 9), "07 02030405060708 09"),
        (TransactionRow::Receipt(0x0102), "08 0000000000000102"),
    ];
    for (row, hex) in cases {
        let golden = bytes(&format!("00000000000000000000 0000000000000007 {hex}"));
        assert_eq!(row.key(GroupId(7))[..], golden);
        assert_eq!(crate::changes::rows::transaction_row(&golden), Some(row));
    }
}

#[test]
fn a_committed_write_has_its_commit_time_and_a_timestamp_that_is_not_earlier() {
    let write = Write { key: b"hashhash\x00\x01k", item: Some(b"v") };
    let encode = |now_micros, open_since_micros, commit_micros| {
        let (times, mut to) = (Times { open_since_micros, commit_micros }, Vec::new());
        Feed::default().write(RecordStamp { slot: Slot(10), now_micros, times }, write, &mut to);
        to
    };
    let golden = bytes(
        "81 0100000000000000 0a00000000000000 0900000000000000 0000000000000000 0000000000000000 \
         0500000000000000 0700000000000000 0b00 01000000 6861736868617368 0001 6b 76",
    );
    assert_eq!(encode(9, Some(5), Some(7)), golden);
    let times = |bytes: &[u8]| {
        ArchiveRecord::parse(bytes)
            .map(|it| (it.closed_micros(), it.effective_micros(), it.time_micros()))
    };
    assert_eq!(times(&golden), Some((5, 7, 9)));
    assert_eq!(times(&encode(6, Some(5), Some(7))), Some((5, 7, 7)), "a slow clock");
    assert_eq!(times(&encode(9, Some(5), None)), Some((5, 9, 9)), "a plain write beside a lock");
    assert_eq!(times(&encode(9, None, None)), Some((9, 9, 9)));
    for later_than_the_record in [41, 49] {
        let mut bytes = golden.clone();
        bytes[later_than_the_record] = 10;
        assert_eq!(times(&bytes), None);
    }
}

#[test]
fn golden_bytes_of_what_a_split_passes_on() {
    let configuration = Configuration::bootstrap(&[(MemberId(0x11), Peer(1), Az(1))], 1).unwrap();
    let members = ConfigurationAt { slot: Slot(9), configuration };
    let range = KeyRange::of_hashes(0x40 << 56, (0x80 << 56) - 1);
    let inheritance = Inheritance { floor_micros: 5, split_micros: 6 };
    let split = Split::new(7, range, members, Separator::before_hash(0x50 << 56)).unwrap();
    let split = split.with_transactions(Some(inheritance));
    let golden = bytes(
        "01 04 0000 0100 0100 0700000000000000 \
         0900000000000000 0101000002000000 1100000000000000 01000000010000000100000000000000 \
         0500000000000000 0600000000000000 40 80 50",
    );
    assert_eq!(split.to_bytes(), golden);
    assert_eq!(Split::from_bytes(&golden).as_ref(), Some(&split));

    let (child, mut encoded) = (Lineage::of_child(GroupId(3), Slot(10), &split), Vec::new());
    child.encode(&mut encoded);
    let golden = bytes(
        "01 00 0100 0100 09 00 0800000000000000 0300000000000000 0a00000000000000 0700000000000000 \
         0500000000000000 0600000000000000 01000000 40 50 80",
    );
    assert_eq!(encoded, golden);
    assert_eq!(child.inherited_transactions(), Some(&(inheritance, vec![0x40])));
    assert_eq!(Lineage::decode_prefix(&golden), Some((child, golden.len())));
}
