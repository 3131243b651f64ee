//! The messages of a rebuild.

use super::super::ranges::{RANGES_MAX, push_range};
use super::*;

fn digests(lasts: &[Option<&[u8]>]) -> Vec<u8> {
    let mut digests = Vec::new();
    lasts.iter().for_each(|last| push_range(*last, Digest(0x0102), &mut digests));
    digests
}

fn request(digests: &[u8]) -> Ranges<'_> {
    Ranges { at_least: Slot(6), response_bytes: 7, after: b"a", digests }
}

#[test]
fn golden_bytes_of_a_request_and_a_response() {
    let digests = digests(&[None]);
    let golden = concat!(
        "61",                               // after
        "000010000000",                     // a range without an end
        "02010000000000000000000000000000", // its digest
        "00",
        "0500000000000000", // group
        "f000000000000000", // from
        "7000000000000000", // to
        "0400000000000000", // number
        "0600000000000000", // at_least
        "07000000",         // response_bytes
        "bcffffff01000000", // after: place and length
        "b5ffffff16000000", // digests: place and length
        "00000000",
    );
    let bytes = bytes_of!(&request(&digests).to_wire(route(5), 4));
    assert_eq!(hex(&bytes), golden);
    let Ok(PeerFrame::Snapshot(_, 4, message)) = read(PeerKind::RangeRequest, &bytes) else {
        panic!()
    };
    assert_eq!(message, SnapshotMessage::Ranges(request(&digests)));
    assert!(request(&digests).iter().eq([(None, Digest(0x0102))]));

    let entries = &snapshot_entries()[..12];
    let (items_total, bytes_total) = (7, 8);
    let found =
        Differences { slot: Slot(6), items_total, bytes_total, covered: 3, equal: 5, entries };
    let golden = concat!(
        "02000400000061626974656d00000000", // an entry
        "0500000000000000",                 // group
        "f000000000000000",                 // from
        "7000000000000000",                 // to
        "0400000000000000",                 // number
        "0600000000000000",                 // slot
        "0700000000000000",                 // items_total
        "0800000000000000",                 // bytes_total
        "0500000000000000",                 // equal
        "03000000",                         // covered
        "acffffff0c000000",                 // entries: place and length
        "00000000",
    );
    let bytes = bytes_of!(&found.to_wire(route(5), 4));
    assert_eq!(hex(&bytes), golden);
    let Ok(PeerFrame::Snapshot(_, 4, message)) = read(PeerKind::RangeResponse, &bytes) else {
        panic!()
    };
    assert_eq!(message, SnapshotMessage::Differences(found));
    let error = |found: Differences<'_>| {
        read(PeerKind::RangeResponse, &bytes_of!(&found.to_wire(route(5), 4))).unwrap_err().name()
    };
    assert_eq!(error(Differences { covered: 65, ..found }), "too_many");
    assert_eq!(error(Differences { entries: &entries[..11], ..found }), "entry_bytes");
}

#[test]
fn ranges_are_few_and_in_order() {
    let keys: Vec<[u8; 2]> = (0..=RANGES_MAX as u8).map(|number| [b'b', number]).collect();
    let many: Vec<Option<&[u8]>> = keys.iter().map(|key| Some(&key[..])).collect();
    let error = |digests: &[u8]| {
        let bytes = bytes_of!(&request(digests).to_wire(route(5), 4));
        read(PeerKind::RangeRequest, &bytes).err().map(|error| error.name())
    };
    assert_eq!(error(&digests(&many[1..])), None);
    let (b, c) = (Some(&b"b"[..]), Some(&b"c"[..]));
    for lasts in [&many[..], &[], &[Some(b"a")], &[c, b], &[b, b], &[None, b], &[None, None]] {
        assert_eq!(error(&digests(lasts)), Some("ranges"), "{lasts:?}");
    }
    assert_eq!(error(&snapshot_entries()), Some("ranges"), "items are no digests");
}
