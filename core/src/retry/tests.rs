//! The formats of retried writes, the ring of recent ones, and the router's proof.

use super::*;
use crate::admission::Units;
use crate::entry::{Entry, LoggedEntry, Write};
use crate::paxos::EntryKind;
use crate::random;
use crate::time::Nanos;

const SECOND: u64 = Nanos::PER_SECOND;

fn term(epoch: u64, ballot: u64) -> LeaderTerm {
    LeaderTerm { epoch, ballot: Ballot(ballot) }
}

fn attempt(id: u128, nonce: u32, number: u8) -> WriteAttempt {
    WriteAttempt { id, nonce, number }
}

fn choose(recent: &mut RecentWrites, attempt: WriteAttempt, returned: &[u8]) {
    recent.append(RetryRecord::new(
        attempt,
        Units::ZERO,
        Returned::Attributes(returned),
        &mut Vec::new(),
    ));
}

#[test]
fn stamps_responses_and_entries_with_retry_records_have_their_golden_bytes() {
    let start = [&[1][..], &[0; 15], &[2, 0, 0, 0, 3]].concat();
    let numbers = [4_u64, 5, 6].map(u64::to_le_bytes).concat();
    let stamp = Stamp { attempt: attempt(1, 2, 3), term: term(4, 5) };
    assert_eq!(stamp.to_bytes()[..], [&start[..], &[0; 11], &numbers[..16]].concat());
    assert_eq!(Stamp::from_bytes(&stamp.to_bytes()), stamp);
    let absent = Absent { term: stamp.term, complete_nanos: 6 };
    assert_eq!(absent.to_bytes()[..], numbers);
    assert_eq!(Absent::from_bytes(&absent.to_bytes()), absent);

    let (mut buffer, mut message) = (Vec::new(), Vec::new());
    let retry_record = RetryRecord::new(
        stamp.attempt,
        Units { halves: 8 },
        Returned::Attributes(b"r"),
        &mut buffer,
    );
    let golden = [&start[..], b"\x01\x08\0\x01\0r"].concat();
    let entry = Entry::Write(Write { key: b"ab", item: None });
    let logged_entry = LoggedEntry { retry_record: Some(retry_record), entry };
    let (kind, logged) = logged_entry.encode(|kind, parts| (kind, parts.concat()));
    assert_eq!((kind, &logged), (16, &[&golden[..], b"\x02ab"].concat()));
    assert_eq!(LoggedEntry::decode(kind, &logged), Some(logged_entry));
    assert_eq!(LoggedEntry::decode(kind, &[&golden[..], b"\x07"].concat()), None, "a no-op");
    assert_eq!(
        LoggedEntry::decode(kind, &[&golden[..], b"\x10", &logged].concat()),
        None,
        "nested"
    );
    logged_entry.append_to_message(&mut message);
    assert_eq!(message, [b"\xfd\xff", &golden[..], b"\x02\x80ab"].concat());
    for length in 0..=message.len() {
        let decoded = LoggedEntry::from_message(EntryKind::Data, &message[..length]);
        assert_eq!(decoded, (length == message.len()).then_some(logged_entry));
    }
}

#[test]
fn the_ring_has_every_write_since_the_time_that_it_reports() {
    let (mut recent, mut seed, mut writes) = (RecentWrites::new(16 << 10), 1, Vec::new());
    for nanos in 1..1_500 {
        let now = Nanos(nanos);
        let id = random::next(&mut seed);
        let returned = vec![id as u8; [0, 0, 30, RETURNED_BYTES_MAX][(id >> 62) as usize]];
        choose(&mut recent, attempt(id.into(), 0, 1), &returned);
        writes.push((now, id, returned));
        if id.is_multiple_of(2) {
            recent.set_time(now);
        }
        let since = recent.complete_since().unwrap();
        assert!(since == Nanos(0) || now.since(since) > 10, "it vouches for most of what it has");
        for (at, id, returned) in writes.iter().rev().take(150) {
            match recent.find(attempt((*id).into(), 0, 1)).retry_record {
                Some(found) => assert_eq!(found.returned(), Returned::Attributes(returned)),
                None => assert!(*at <= since, "{at:?} is missing"),
            }
        }
    }
    assert!(recent.complete_since() > Some(Nanos(1_300)));
}

#[test]
fn two_first_attempts_with_one_id_are_different_writes_and_a_retry_matches_either() {
    let mut recent = RecentWrites::new(0);
    choose(&mut recent, attempt(7, 1, 1), b"");
    let is_found = |it| recent.find(it).retry_record.is_some();
    let asked =
        [attempt(7, 1, 1), attempt(7, 2, 1), attempt(7, 2, 2), attempt(7 + (1 << 64), 1, 2)];
    assert_eq!(asked.map(is_found), [true, false, true, false]);
    assert!(!recent.has_retries());
    choose(&mut recent, attempt(8, 1, 3), b"");
    assert!(recent.has_retries());
    assert_eq!(recent.find(attempt(8, 2, 1)).latest_number, 3);
}

#[test]
fn a_lookup_of_an_id_that_a_client_reuses_for_every_request_ends_early_and_says_so() {
    let mut recent = RecentWrites::new(1 << 20);
    (0..1_000).for_each(|nonce| choose(&mut recent, attempt(7, nonce, 1), b""));
    assert_eq!(recent.find(attempt(7, 0, 1)), Found { is_cut_short: true, ..Found::default() });
}

#[test]
fn a_lost_write_is_executed_again_only_in_a_later_term_that_has_all_ids_since_its_send() {
    let is_executed = |term_now, complete_nanos| {
        let mut write = RoutedWrite::new(None, || 9);
        let first = write.stamp(1, b"k", term(3, 50), Nanos(SECOND));
        assert!(write.on_loss());
        let now = Nanos(2 * SECOND);
        assert_eq!(write.stamp(1, b"k", term_now, now), Stamp { term: LeaderTerm::NONE, ..first });
        write.on_absent(Absent { term: term_now, complete_nanos }, now)
            && write.stamp(1, b"k", first.term, now) == Stamp { term: term_now, ..first }
    };
    assert!(is_executed(term(3, 51), 2 * SECOND));
    assert!(is_executed(term(4, 1), 2 * SECOND), "the child of a split");
    assert!(!is_executed(term(3, 50), 2 * SECOND), "the first send may still arrive");
    assert!(!is_executed(term(2, 99), 2 * SECOND), "a deposed leader of the parent");
    assert!(!is_executed(term(3, 1 << 48), 2 * SECOND), "the next era");
    assert!(!is_executed(term(3, 51), SECOND / 10 * 12), "within the clocks' margin");
}

#[test]
fn an_sdks_retry_is_looked_up_before_each_send_that_may_be_executed() {
    let mut write = RoutedWrite::new(Some(Invocation { hash: 1, attempt: 2 }), || 9);
    for leader in [term(1, 1), term(1, 2)] {
        assert_eq!(write.stamp(1, b"k", leader, Nanos(0)).term, LeaderTerm::NONE);
        assert!(
            write.is_in_doubt()
                && write.on_absent(Absent { term: leader, complete_nanos: 0 }, Nanos(0))
        );
        assert_eq!(write.stamp(1, b"k", leader, Nanos(0)).term, leader);
        assert!(!write.is_in_doubt());
    }
}

crate::catches! {
    RetryInSameTerm => a_lost_write_is_executed_again_only_in_a_later_term_that_has_all_ids_since_its_send,
}
