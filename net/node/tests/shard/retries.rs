//! How leaders treat stamped writes: what they recognise, what they refuse, and for which time they vouch.

use forebay_core::admission::Capacity;
use forebay_core::item::Item;
use forebay_core::message::Envelope;
use forebay_core::message::{ArchivedWriteReply, ErrorCode, Kind, ReturnValues, UpdateRequest};
use forebay_core::retry::{Absent, LeaderTerm, Stamp, WriteAttempt};
use forebay_core::routing::Separator;
use forebay_core::time::Nanos;
use forebay_net::admin::AdminCommand;
use forebay_net::frame;
use forebay_net::machine::SendBuf;

use crate::cluster::Cluster;
use crate::requests::{add, bytes, item, key, put, update};
use crate::unable::code_of;

#[derive(Debug, PartialEq)]
enum Response {
    Written(Vec<u8>),
    Absent(Absent),
    Error(ErrorCode),
}

fn written(item: &Item) -> Response {
    Response::Written(bytes(item))
}

fn count(value: i64) -> Response {
    written(&item("counter", value))
}

/// The frame of an attempt that adds 1, and returns the new item. Its correlation id is the write's id.
pub(crate) fn stamped_add(
    table: u64,
    name: &str,
    (id, number): (u128, u8),
    term: LeaderTerm,
) -> SendBuf {
    let (mut out, key) = (SendBuf::new(), key(name));
    let attempt = WriteAttempt { id, nonce: number.into(), number };
    let envelope = Envelope { stamp: Some(Stamp { attempt, term }), ..Envelope::EMPTY };
    let request =
        UpdateRequest { return_values: ReturnValues::AllNew, ..update(table, &key, add(1)) };
    frame::append_with(&mut out, id as u64, &envelope, &request);
    out
}

/// A cluster with one counter.
struct Counter {
    cluster: Cluster,
    table: forebay_core::table::TableDescription,
    leader: usize,
}

impl Counter {
    fn new() -> Counter {
        let mut cluster = Cluster::new(88, &[0, 1, 2], 3);
        let table = cluster.create_table("counters", 1);
        cluster.millis(1_000);
        Counter { leader: cluster.leader_of_last(), table, cluster }
    }

    fn frame(&self, id: u128, number: u8, term: LeaderTerm) -> SendBuf {
        stamped_add(self.table.id.0, "counter", (id, number), term)
    }

    fn add(&mut self, id: u128, number: u8, term: LeaderTerm) -> Response {
        self.send(&self.frame(id, number, term))
    }

    fn send(&mut self, frames: &[u8]) -> Response {
        let (kind, payload) = self.cluster.send(self.leader, frames).expect("a response");
        if kind != Kind::WriteReply {
            return Response::Error(code_of(&payload));
        }
        if let Some(absent) = self.cluster.envelope.get().absent {
            return Response::Absent(absent);
        }
        let mut aligned = SendBuf::new();
        aligned.extend_from_slice(&payload);
        let reply =
            rkyv::access::<ArchivedWriteReply<'_>, rkyv::rancor::Failure>(&aligned).unwrap();
        Response::Written(reply.attributes.as_ref().unwrap().to_vec())
    }

    /// The response to the lookup of a write that was never sent.
    fn absent(&mut self) -> Absent {
        match self.add(99, 1, LeaderTerm::NONE) {
            Response::Absent(absent) => absent,
            other => panic!("{other:?}"),
        }
    }

    fn vouches_for(&mut self, time: Nanos) -> bool {
        self.absent().complete_nanos > self.cluster.now.since(time)
    }
}

#[test]
fn the_next_leader_repeats_a_writes_response_and_executes_nothing_of_an_earlier_term() {
    let mut counter = Counter::new();
    let (term, sent_at) = (counter.absent().term, counter.cluster.now);
    assert_eq!([counter.add(1, 1, term), counter.add(2, 1, term)], [count(1), count(2)]);
    counter.cluster.kill(counter.leader);
    counter.leader = counter.cluster.leader_of_last();
    assert_eq!(counter.add(1, 1, LeaderTerm::NONE), count(1));
    let Response::Absent(next) = counter.add(3, 1, term) else { panic!("it was executed") };
    assert!(next.term > term && counter.vouches_for(sent_at));
    assert_eq!([counter.add(2, 2, next.term), counter.add(3, 1, next.term)], [count(2), count(3)]);
    let metrics = counter.cluster.nodes[counter.leader].metrics.as_ref().unwrap();
    assert_eq!(metrics.retries_recognised.get(), 2);
}

#[test]
fn a_write_that_names_another_term_uses_no_capacity() {
    let mut counter = Counter::new();
    let earlier = counter.absent().term;
    counter.cluster.kill(counter.leader);
    counter.leader = counter.cluster.leader_of_last();
    let capacity = Some(Capacity::Provisioned { read_units: 1, write_units: 1 });
    let limit = AdminCommand::Table { name: "counters".to_owned(), capacity };
    (0..3).for_each(|place| _ = counter.cluster.admin(place, &limit));
    counter.cluster.millis(2_000);
    for id in 1..20 {
        assert!(matches!(counter.add(id, 1, earlier), Response::Absent(_)), "write {id}");
    }
    let term = counter.absent().term;
    assert_eq!(counter.add(1, 1, term), count(1));
    assert!((2..20).any(|id| counter.add(id, 1, term) == Response::Error(ErrorCode::Overloaded)));
}

#[test]
fn a_retry_waits_for_an_attempt_in_flight_and_bars_one_that_arrives_later() {
    let mut counter = Counter::new();
    let term = counter.absent().term;
    let both = [1, 2].map(|number| counter.frame(1, number, term).to_vec()).concat();
    assert_eq!(counter.send(&both), count(1));
    assert!(matches!(counter.add(2, 2, LeaderTerm::NONE), Response::Absent(it) if it.term == term));
    assert_eq!(counter.add(2, 1, term), Response::Absent(Absent::SUPERSEDED));
    assert_eq!([counter.add(2, 2, term), counter.add(2, 1, term)], [count(2), count(2)]);
}

#[test]
fn large_returned_values_are_repeated_only_while_their_item_is_unchanged() {
    let mut counter = Counter::new();
    let large = |value: i64| item("counter", value).with("pad", "x".repeat(2_000));
    counter.cluster.ask_all(&put(counter.table.id.0, &bytes(&large(0))), Kind::WriteReply);
    let term = counter.absent().term;
    assert_eq!(counter.add(1, 1, term), written(&large(1)));
    assert_eq!(counter.add(1, 2, term), written(&large(1)));
    assert_eq!(counter.add(2, 1, term), written(&large(2)));
    let proves_nothing = Response::Absent(Absent { term, complete_nanos: 0 });
    assert_eq!(counter.add(1, 1, LeaderTerm::NONE), proves_nothing);
    assert_eq!(counter.add(1, 3, term), written(&large(3)));
}

#[test]
fn the_child_of_a_split_has_a_later_term_and_its_parents_ids() {
    let mut counter = Counter::new();
    let (term, sent_at) = (counter.absent().term, counter.cluster.now);
    assert_eq!(counter.add(1, 1, term), count(1));
    let (group, cluster) = (counter.table.partitions[0].group, &mut counter.cluster);
    let is_split = (0..200).any(|_| {
        cluster.millis(50);
        let shard = cluster.nodes[counter.leader].shard.as_mut().unwrap();
        shard.split(group, Separator::before_hash(1), cluster.now).is_ok()
    });
    assert!(is_split);
    cluster.millis(2_000);
    let leads_child =
        |it: &forebay_net::admin::GroupDescription| it.lease && ![0, group.0].contains(&it.group);
    counter.leader = cluster.members().iter().find(|(_, it)| leads_child(it)).unwrap().0;
    assert!(counter.absent().term.epoch > term.epoch && counter.vouches_for(sent_at));
    assert_eq!(counter.add(1, 1, LeaderTerm::NONE), count(1));
}

#[test]
fn a_restarted_leader_recognises_the_writes_in_its_wal_but_vouches_only_since_its_start() {
    let mut counter = Counter::new();
    let (term, sent_at) = (counter.absent().term, counter.cluster.now);
    assert_eq!([counter.add(1, 1, term), counter.add(2, 1, term)], [count(1), count(2)]);
    (0..3).for_each(|place| counter.cluster.kill(place));
    (0..3).for_each(|place| counter.cluster.start(place));
    counter.leader = counter.cluster.leader_of_last();
    assert_eq!([1, 2].map(|id| counter.add(id, 2, LeaderTerm::NONE)), [count(1), count(2)]);
    assert!(!counter.vouches_for(sent_at));
}

forebay_core::catches! {
    ExecuteInAnyTerm => the_next_leader_repeats_a_writes_response_and_executes_nothing_of_an_earlier_term,
}
