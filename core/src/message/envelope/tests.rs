//! Tests the encoding of an envelope against its golden bytes.

use rkyv::rancor::Failure;

use super::*;
use crate::admission::{Cause, Operation};
use crate::ids::Ballot;
use crate::message::{ErrorCode, PageContent, transact};
use crate::retry::{LeaderTerm, WriteAttempt};

const EMPTY: Envelope<'static> = Envelope::EMPTY;
const TERM: LeaderTerm = LeaderTerm { epoch: 4, ballot: Ballot(5) };
const THE_STAMP: Stamp = Stamp { attempt: WriteAttempt { id: 1, nonce: 2, number: 3 }, term: TERM };
const THE_ABSENT: Absent = Absent { term: TERM, complete_nanos: 6 };
const THE_BUDGET: PageBudget = PageBudget { item_bytes_max: 0x0102, content: PageContent::Count };
const THROTTLE: ErrorDetail<&str> = ErrorDetail {
    cause: ErrorCause::Throttled,
    limit: Some(ExceededLimit::new(Cause::Provisioned, Operation::Write)),
    index: Some("i"),
    overload: None,
};
const FULL: Envelope<'static> = Envelope {
    is_sheddable: true,
    report: Report::Table,
    takes_references: true,
    accepts_offer: true,
    stamp: Some(THE_STAMP),
    budget: Some(THE_BUDGET),
    tag: Some(Tag("a b")),
    consumed: Some(Units { halves: 7 }),
    bytes_read: Some(8),
    index_units: Some(b"[]"),
    absent: Some(THE_ABSENT),
    error: Some(THROTTLE),
    queued_millis: 0,
};

fn encoded(envelope: &Envelope<'_>) -> (u32, Vec<u8>) {
    let mut values = AlignedVec::new();
    (envelope.write(&mut values), values.to_vec())
}

#[test]
fn every_field_has_its_golden_bytes() {
    let golden = [
        &THE_STAMP.to_bytes()[..],
        &[2, 1, 0, 0, 1],
        b"\x03\0\0\0a b",
        &[7, 0, 0, 0, 0, 0, 0, 0],
        &[8, 0, 0, 0, 0, 0, 0, 0],
        b"\x02\0\0\0[]",
        &THE_ABSENT.to_bytes(),
        b"\x02\x07\x01\0\0\0i",
    ]
    .concat();
    assert_eq!(encoded(&FULL), (0x1ffb, golden.clone()));
    assert_eq!(Envelope::read(0x1ffb, &golden), Some(FULL));
    assert_eq!(OwnedEnvelope::from(&FULL).get(), FULL);
    assert_eq!(encoded(&Envelope { report: Report::Indexes, ..EMPTY }), (4, Vec::new()));
    assert_eq!(encoded(&EMPTY), (0, Vec::new()));
    assert!((0..golden.len()).all(|end| Envelope::read(0x1ffb, &golden[..end]).is_none()));
}

#[test]
fn an_overload_and_a_routers_wait_have_their_golden_bytes() {
    let overload = Some(Overload { bottleneck: Bottleneck::Index, rate_percent: 0x0102 });
    let error = Envelope::of_error(ErrorDetail { overload, ..ErrorDetail::SHED });
    let (envelope, mut golden) =
        (Envelope { queued_millis: 9, ..error }, *b"\x03\x05\0\0\0\0\x02\x02\x01\x09\0");
    assert_eq!(encoded(&envelope), (0x7000, golden.to_vec()));
    assert_eq!(Envelope::read(0x7000, &golden), Some(envelope));
    // The bottleneck of a later release.
    golden[6] = 200;
    assert_eq!(Envelope::read(0x7000, &golden).unwrap().error, Some(ErrorDetail::SHED));
}

#[test]
fn every_subset_of_the_fields_has_its_own_bits() {
    type Set = fn(&mut Envelope<'static>);
    let pairs: [(u32, Set); 12] = [
        (0, |it| it.is_sheddable = true),
        (1, |it| it.report = FULL.report),
        (3, |it| it.takes_references = true),
        (4, |it| it.accepts_offer = true),
        (5, |it| it.stamp = FULL.stamp),
        (6, |it| it.budget = FULL.budget),
        (7, |it| it.tag = FULL.tag),
        (8, |it| it.consumed = FULL.consumed),
        (9, |it| it.bytes_read = FULL.bytes_read),
        (10, |it| it.index_units = FULL.index_units),
        (11, |it| it.absent = FULL.absent),
        (12, |it| it.error = FULL.error),
    ];
    for bits in (0..1 << 13).filter(|bits| bits & 4 == 0) {
        let mut envelope = EMPTY;
        pairs
            .iter()
            .filter(|(bit, _)| bits & 1 << bit != 0)
            .for_each(|(_, set)| set(&mut envelope));
        let (fields, values) = encoded(&envelope);
        assert_eq!((fields, Envelope::read(fields, &values)), (bits, Some(envelope)));
    }
}

#[test]
fn fields_and_causes_of_a_later_release_are_skipped() {
    let (fields, values) = encoded(&FULL);
    let values = [&values[..], b"later fields"].concat();
    assert_eq!(Envelope::read(fields | 1 << 15 | 1 << 31, &values), Some(FULL));
    assert_eq!(Envelope::read(1 << 15, b"a later field"), Some(EMPTY));
    assert_eq!(Envelope::read(ERROR, &[200, 0, 0, 0, 0, 0]).unwrap().cause(), ErrorCause::Other);
}

#[test]
fn causes_and_limits_keep_their_numbers() {
    let names = Vec::from_iter((0..15).map(|it| format!("{:?}", ErrorCause::from_wire(it))));
    let golden = "Other Conflict Throttled Shed TablesLoading HomeDraining Undecodable TlsRequired ReplicaGone \
                  OperandType EmptyKey NotHere Leaderless Stalled Unresolved";
    assert_eq!(names.join(" "), golden);
    assert!((0..15).all(|number| ErrorCause::from_wire(number) as u8 == number));
    assert!((1..16).step_by(2).all(|it| ExceededLimit::from_wire(it).unwrap().to_wire() == it));
}

#[test]
fn invalid_values_are_rejected() {
    assert_eq!(Envelope::read(BUDGET, &[0, 0, 0, 0, 5]), None);
    assert_eq!(Envelope::read(BUDGET, &[0, 0, 0, 5, 0]), None);
    for tag in ["no-space", &format!("{} ", "x".repeat(254))] {
        let (fields, values) = encoded(&Envelope { tag: Some(Tag(tag)), ..EMPTY });
        assert_eq!(Envelope::read(fields, &values), None);
    }
}

#[test]
fn a_field_suits_only_the_kinds_that_use_it() {
    use Kind::*;
    let kinds = |envelope: Envelope<'_>| {
        Vec::from_iter(Kind::ALL.into_iter().filter(|it| envelope.suits(*it)))
    };
    assert_eq!(kinds(Envelope { stamp: FULL.stamp, ..EMPTY }), [Put, Delete, Update]);
    assert_eq!(kinds(Envelope { budget: FULL.budget, ..EMPTY }), [Query, Scan]);
    assert_eq!(
        kinds(Envelope { report: Report::Indexes, ..EMPTY }),
        [Put, Delete, Update, Transact]
    );
    let metered = Envelope { report: Report::Table, ..EMPTY };
    assert_eq!(kinds(metered), [Put, Get, Delete, Update, Query, Scan, BatchGet, BatchWrite]);
    assert_eq!(kinds(Envelope { budget: FULL.budget, ..metered }), []);
}

#[test]
fn a_failures_detail_is_no_part_of_its_archive() {
    let failure = transact::Failure::new(ErrorCode::Overloaded, "words").because(ErrorCause::Shed);
    let golden = b"\x32\0\0\0words\xff\xff\xff\0\0\0\0\0\0\0\0\0\0\0\0";
    assert_eq!(rkyv::to_bytes::<Failure>(&failure).unwrap()[..], golden[..]);
}
