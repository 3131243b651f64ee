//! Lists that grow with the partitions come in pages, and no size of a message stops the shard.

use std::collections::BTreeSet;
use std::future::ready;
use std::task::{Context, Poll, Waker};

use forebay_core::changes::{BaseConfig, Config, Limits};
use forebay_core::limits::FRAME_BYTES_MAX;
use forebay_core::message::transact::Failure;
use forebay_core::message::{
    AdminReply, AdminRequest, ChangeReply, ChangeRequest, Envelope, ErrorCode, JournalCursor,
    JournalPage, PartitionRequest, list_feeds, list_queues,
};
use forebay_core::table::{Stream, StreamView, from_json, to_json};
use forebay_net::admin::{AdminAnswer, AdminCommand};
use forebay_net::frame::{self, SendBuf};

use crate::replies::decode;
use crate::requests::{bytes, item, put};
use crate::shell::{Client, Reply, Sim, SimConfig};

fn finished<T>(future: impl Future<Output = Result<T, Failure>>) -> T {
    match std::pin::pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => result.unwrap(),
        Poll::Pending => panic!("every call is ready"),
    }
}

fn change(sim: &mut Sim, client: Client, request: &ChangeRequest) -> Result<ChangeReply, Failure> {
    match sim.call(client, request) {
        Reply::Change(reply) => Ok(*reply),
        Reply::Error(error) => Err(Failure::new(error.code, error.message)),
        other => panic!("{other:?}"),
    }
}

/// A table whose partitions have watched queues, each with a status of 64 KB. Returns its id and groups.
fn large_queues(partitions: u32) -> (Sim, Client, u64, BTreeSet<u64>) {
    let mut sim = Sim::new(SimConfig::LARGE, 1);
    let (table, client) = (sim.create_table("wide", None, partitions), sim.connect(0));
    let config = to_json(&Config::Base(Box::new(BaseConfig {
        revision: 1,
        schema: table.schema.clone(),
        hash_seed: table.hash_seed,
        indexes: Vec::new(),
        ttl_attribute: Some("x".repeat(64_000)),
        stream: Some(Stream { created: 1, view: StreamView::NewAndOldImages, disabled: None }),
        stream_table: Some(9),
        regions: None,
        limits: Limits::default(),
    })));
    let groups = BTreeSet::from_iter(table.partitions.iter().map(|it| it.group.0));
    for group in &groups {
        let mut ask = |it| change(&mut sim, client, &ChangeRequest::Partition(*group, it)).unwrap();
        ask(PartitionRequest::Configure(config.clone()));
        let mut delivered = None;
        while let Some(last) = ask(PartitionRequest::Read { delivered }).records.pop() {
            let place = forebay_core::changes::Record::trusted(&last).place();
            delivered = Some((place.position, place.time_micros));
        }
    }
    (sim, client, table.id.0, groups)
}

#[test]
fn queues_that_exceed_a_frame_are_listed_in_pages() {
    let (mut sim, client, table, groups) = large_queues(280);
    for tables in [Vec::new(), vec![table]] {
        let unpaged = change(&mut sim, client, &ChangeRequest::List { tables: tables.clone() });
        assert!(unpaged.is_err_and(|error| error.message.contains("upgrade")));
        let listed = finished(list_queues(tables, |it| ready(change(&mut sim, client, &it))));
        assert!(listed.iter().map(|it| &it.group).eq(&groups));
    }
}

/// The next page of the shard's journal, and the groups whose status it has.
pub(crate) fn follow(
    sim: &mut Sim,
    client: Client,
    cursor: JournalCursor,
) -> (JournalPage, Vec<u64>) {
    let reply = change(sim, client, &ChangeRequest::Follow(cursor)).unwrap();
    (from_json(&reply.records[0]).unwrap(), reply.partitions.iter().map(|it| it.group).collect())
}

#[test]
fn a_follower_gets_all_queues_in_pages_and_then_only_changes() {
    let (mut sim, client, table, mut groups) = large_queues(12);
    let mut cursor = JournalCursor::default();
    while !groups.is_empty() {
        let (page, listed) = follow(&mut sim, client, cursor);
        assert!((1..=5).contains(&listed.len()), "{listed:?}");
        assert!(listed.iter().all(|it| groups.remove(it)));
        cursor = page.cursor;
    }
    sim.call(client, &put(table, &bytes(&item("a", 0))));
    let (page, listed) = follow(&mut sim, client, cursor);
    assert_eq!((page.changed.len(), listed.len()), (1, 0));
    assert_eq!(follow(&mut sim, client, cursor).0, page, "a lost response is repeated");
}

#[test]
fn the_pages_of_each_list_add_up_to_all_partitions() {
    let mut sim = Sim::new(SimConfig::LARGE, 2);
    let (table, client) = (sim.create_table("many", None, 1_024).id.0, sim.connect(0));
    let mut calls = 0;
    let feeds = finished(list_feeds(0, |request| {
        calls += 1;
        ready(match sim.call(client, &request) {
            Reply::Feed(reply) => Ok::<_, Failure>(*reply),
            other => panic!("{other:?}"),
        })
    }));
    let queues = finished(list_queues(vec![table], |request| {
        calls += 1;
        ready(change(&mut sim, client, &request))
    }));
    assert_eq!((calls, feeds.partitions.len(), queues.len()), (4, 1_024, 1_024));

    let mut admin =
        |it: AdminCommand| match sim.call(client, &AdminRequest { command: &it.to_json() }) {
            Reply::Admin(json) => AdminAnswer::from_json(&json).unwrap(),
            other => panic!("{other:?}"),
        };
    let (mut pages, mut position) = (Vec::new(), Some(0));
    while let Some(AdminAnswer::GroupsPage(page, next)) =
        position.map(|from| admin(AdminCommand::GroupsFrom(from)))
    {
        pages.push(Vec::from_iter(page.iter().map(|it| it.group)));
        position = next;
    }
    let AdminAnswer::Groups(all) = admin(AdminCommand::Groups) else { panic!("no groups") };
    assert_eq!((pages.len(), pages.concat()), (3, Vec::from_iter(all.iter().map(|it| it.group))));
}

#[test]
fn an_oversized_message_becomes_an_error_for_its_request() {
    let mut out = SendBuf::new();
    frame::append(&mut out, 7, &AdminReply { answer: &vec![0; FRAME_BYTES_MAX] });
    let frame = frame::split(&out).unwrap().unwrap();
    assert_eq!((frame.correlation, frame.frame_bytes), (7, out.len()));
    assert_eq!(decode(frame, &Envelope::EMPTY).code(), Some(ErrorCode::InvalidRequest));
}

forebay_core::catches! {
    ListUnpaged => the_pages_of_each_list_add_up_to_all_partitions,
}
