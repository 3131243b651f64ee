//! The machine by itself: what it sends where, what it never sends twice, and what it says when it cannot.

mod discovery;
mod http;
mod identity;
mod overload;
mod paths;
mod reply;
mod retry;
mod senders;
mod staleness;
mod strangers;
mod unreachable;
mod unrouted;
mod world;

use forebay_core::admission::Units;
use forebay_core::item::{Item, ItemRef};
use forebay_core::message::{
    AdminRequest, ArchivedBatchGetReply, ArchivedBatchWriteReply, ArchivedDescribeNodeReply,
    ArchivedGetReply, BatchGetRequest, BatchOperation, BatchWriteRequest, DescribeNodeRequest,
    DescribeTableRequest, ErrorCode, GetRequest, Kind,
};
use forebay_core::routing::KeyRange;
use forebay_core::testing::or_soak;

use super::*;
use reply::Reply;
use world::{MILLI, TABLE, World, item, put_request};

fn get(world: &mut World, correlation: u64, key: &str, consistent: bool) {
    let key = Item::new().with("k", key).to_bytes().unwrap();
    let request = GetRequest { table: TABLE, epoch: 0, key: &key, projection: None, consistent };
    world.ask(correlation, &request);
}

/// The number of the write that stored the item.
fn id_of(bytes: &[u8]) -> u64 {
    let item = Item::from(ItemRef::validate(bytes).unwrap());
    let forebay_core::item::Value::N(number) = &item.0["id"] else { panic!("{item:?}") };
    number.to_u64().unwrap()
}

fn found(reply: &Reply) -> Option<u64> {
    assert_eq!(reply.kind, Kind::GetReply as u16, "{:?}", reply.code());
    let reply = keys::message::<ArchivedGetReply<'_>>(&reply.payload).unwrap();
    reply.item.as_ref().map(|item| id_of(item.get()))
}

#[test]
fn what_is_put_through_a_router_is_there_and_a_write_goes_to_its_leader() {
    let mut world = World::new(1, 5, 4, None);
    for id in 1..=50 {
        world.put(id, &format!("user-{id}"));
    }
    world.run_until_answered(1..=50);
    assert!((1..=50).all(|id| world.written[&id] == 1 && world.replies[&id].code().is_none()));
    get(&mut world, 60, "user-17", true);
    get(&mut world, 61, "nobody", true);
    world.run_until_answered([60, 61]);
    assert_eq!((found(&world.replies[&60]), found(&world.replies[&61])), (Some(17), None));
    assert_eq!(world.metrics().redirects.get(), 0, "MemDS knows the leaders");
}

#[test]
fn every_request_costs_two_questions_whether_its_route_is_known_or_not() {
    let rounds = 200;
    let asked = |forget_nanos| {
        let mut world = World::new(3, 5, 16, forget_nanos);
        // The table's schema is asked for once; it never changes.
        world.put(1, "first");
        world.run_until_answered([1]);
        world.run_for(20 * MILLI);
        let before = [0, 1].map(|server| world.memds[server].questions);
        for id in 2..2 + rounds {
            world.put(id, &format!("user-{id}"));
            world.run_until_answered([id]);
        }
        world.run_for(20 * MILLI);
        let waited = world.metrics().routes_awaited.get();
        let questions = [0, 1].map(|server| world.memds[server].questions - before[server]);
        (questions, waited)
    };
    let (warm, waited) = asked(None);
    assert_eq!(warm, [rounds; 2]);
    assert!(waited < 20, "{waited}");
    let (emptied, _) = asked(Some(MILLI));
    assert_eq!(emptied, [rounds; 2]);
    let (without, waited) = asked(Some(0));
    assert_eq!(without, [rounds; 2]);
    assert!(waited >= rounds, "nothing was known");
}

#[test]
fn the_control_asks_for_what_it_does_not_know_alone() {
    let mut world = World::new(3, 5, 16, None);
    world.router.context.asks_on_miss_only = true;
    for id in 1..200 {
        world.put(id, &format!("user-{id}"));
        world.run_until_answered([id]);
    }
    let questions = [0, 1].map(|server| world.memds[server].questions);
    assert!(questions.iter().all(|count| (16..20).contains(count)), "{questions:?}");
}

#[test]
fn requests_of_one_turn_share_a_frame_to_each_server_and_each_has_its_own_question() {
    let mut world = World::new(4, 3, 1, None);
    world.put(1, "first");
    world.run_until_answered([1]);
    world.run_for(20 * MILLI);
    let before = (world.memds[0].frames, world.memds[0].questions);
    let mut bytes = SendBuf::new();
    let item = item("same", 7).to_bytes().unwrap();
    (2..12).for_each(|id| crate::frame::append(&mut bytes, id, &put_request(&item)));
    let (conn, now) = (world.client, world.now);
    world.router.received(conn, &bytes, now, &mut Effects::default());
    world.run_until_answered(2..12);
    let after = (world.memds[0].frames, world.memds[0].questions);
    assert_eq!((after.0 - before.0, after.1 - before.1), (1, 10));
}

#[test]
fn a_busy_router_sends_a_frame_a_beat_whether_routes_are_known_or_not() {
    const BEATS: u64 = 50;
    let frames = |forget_nanos| {
        let mut world = World::new(4, 3, 4, forget_nanos);
        world.put(1, "first");
        world.run_for(20 * MILLI);
        let before = world.memds[0].frames;
        for id in 2..2 + 10 * BEATS {
            world.put(id, &format!("user-{id}"));
            world.run_for(lookups::BEAT_NANOS / 10);
        }
        world.run_for(20 * MILLI);
        assert_eq!(world.replies.len() as u64, 1 + 10 * BEATS);
        world.memds[0].frames - before
    };
    for frames in [frames(None), frames(Some(0))] {
        assert!((BEATS..=BEATS + 2).contains(&frames), "{frames}");
    }
}

#[test]
fn a_partition_that_has_left_all_its_nodes_is_found_within_the_request() {
    let mut world = World::new(5, 6, 1, None);
    world.put(1, "first");
    world.run_for(20 * MILLI);
    // The frame of this beat has left when the members have moved.
    world.run_for(lookups::BEAT_NANOS - world.now.0 % lookups::BEAT_NANOS);
    world.put(2, "second");
    world.run_for(lookups::BEAT_NANOS / 4);
    assert_eq!(world.replies[&2].code(), None);
    let known = &world.partitions[0].record;
    let record =
        world::record(TABLE, known.group.0, known.epoch + 1, known.range.clone(), &[3, 4, 5]);
    world.partitions[0] = world::Partition { record, leader: 3 };
    world.memds.iter_mut().for_each(|memds| memds.records.clone_from(&world.partitions));
    world.put(3, "third");
    world.run_until_answered([3]);
    assert_eq!((world.replies[&3].code(), world.written[&3]), (None, 1));
}

#[test]
fn a_wrong_route_is_corrected_within_the_request() {
    let mut world = World::new(5, 3, 1, None);
    world.put(1, "first");
    world.run_until_answered([1]);
    // MemDS has not heard of it yet.
    world.partitions[0].leader = 2;
    world.put(2, "second");
    world.run_until_answered([2]);
    assert_eq!((world.replies[&2].code(), world.written[&2]), (None, 1));
    assert_eq!(world.metrics().redirects.get(), 1);
    world.put(3, "third");
    world.run_until_answered([3]);
    assert_eq!(world.metrics().redirects.get(), 1, "what the shard said replaces the record");
}

#[test]
fn a_write_whose_shard_dies_is_never_sent_again_and_a_read_is() {
    let mut world = World::new(6, 3, 1, None);
    world.put(1, "first");
    world.run_until_answered([1]);
    world.loses = 100;
    world.put(2, "second");
    world.run_until_answered([2]);
    assert_eq!(world.written[&2], 1);
    let code = world.replies[&2].code().expect("its outcome is not known");
    assert!(!code.had_no_effect(), "{code:?}");
    // The second answer arrives.
    get(&mut world, 3, "first", true);
    world.run_for(MILLI / 4);
    world.loses = 0;
    world.run_until_answered([3]);
    assert_eq!(found(&world.replies[&3]), Some(1));
}

#[test]
fn a_shard_that_says_nothing_is_given_up_and_the_next_leader_found() {
    let mut world = World::new(7, 3, 1, None);
    world.put(1, "first");
    world.run_until_answered([1]);
    world.mute.insert(0);
    world.put(2, "second");
    get(&mut world, 3, "first", true);
    world.run_for(10 * MILLI);
    world.partitions[0].leader = 1;
    let began = world.now;
    world.run_until_answered([2, 3]);
    assert!(!world.replies[&2].code().unwrap().had_no_effect());
    assert_eq!(found(&world.replies[&3]), Some(1));
    assert!(world.now.since(began) < 700 * MILLI, "{}", world.now.since(began));
}

#[test]
fn without_memds_known_routes_go_on_and_unknown_ones_get_a_named_error() {
    let mut world = World::new(8, 3, 2, None);
    world.put(1, "user-1");
    world.run_until_answered([1]);
    world.stop_memds(0);
    world.stop_memds(1);
    world.run_for(5 * MILLI);
    let (mut served, mut refused) = (0, 0);
    for id in 10..60 {
        world.put(id, &format!("user-{id}"));
        world.run_until_answered([id]);
        match world.replies[&id].code() {
            None => served += 1,
            Some(code) => {
                assert_eq!(code, ErrorCode::Overloaded);
                assert!(world.replies[&id].error().retry_after_micros > 0);
                assert!(!world.written.contains_key(&id));
                refused += 1;
            }
        }
    }
    assert!(served > 10 && refused > 10, "{served} {refused}");
    world.put(70, "user-1");
    world.run_until_answered([70]);
    assert_eq!(world.replies[&70].code(), None);
    (0..2).for_each(|server| world.memds[server].is_up = true);
    world.run_for(2 * Nanos::PER_SECOND);
    (80..100).for_each(|id| world.put(id, &format!("user-{id}")));
    world.run_until_answered(80..100);
    assert!((80..100).all(|id| world.replies[&id].code().is_none()));
}

#[test]
fn not_known_counts_when_both_servers_say_it() {
    let mut world = World::new(9, 3, 1, None);
    let item = item("k", 1).to_bytes().unwrap();
    let other = |world: &mut World, correlation| {
        let request = forebay_core::message::PutRequest { table: 99, ..put_request(&item) };
        world.ask(correlation, &request);
        world.run_until_answered([correlation]);
        world.replies[&correlation].code()
    };
    assert_eq!(other(&mut world, 1), Some(ErrorCode::UnknownTable));
    world.memds[1].is_complete = false;
    assert_eq!(other(&mut world, 2), Some(ErrorCode::Overloaded));
    world.stop_memds(1);
    world.run_for(5 * MILLI);
    assert_eq!(other(&mut world, 3), Some(ErrorCode::Overloaded));
}

#[test]
fn a_batch_over_several_partitions_is_divided_and_put_together_in_order() {
    let mut world = World::new(10, 5, 8, None);
    let items: Vec<Vec<u8>> =
        (0..20).map(|id| item(&format!("user-{id}"), id).to_bytes().unwrap()).collect();
    let operations = items.iter().map(|bytes| BatchOperation { delete: false, bytes }).collect();
    world.ask(1, &BatchWriteRequest { table: TABLE, epoch: 0, operations });
    world.run_until_answered([1]);
    let reply = &world.replies[&1];
    let written = keys::message::<ArchivedBatchWriteReply>(&reply.payload).unwrap();
    assert!(written.outcomes.len() == 20 && written.outcomes.iter().all(|code| *code == 0));
    assert!((0..20).all(|id| world.written[&id] == 1));
    let keys: Vec<Vec<u8>> =
        (0..25).map(|id| Item::new().with("k", format!("user-{id}")).to_bytes().unwrap()).collect();
    let keys = keys.iter().map(|key| &key[..]).collect();
    world.ask(2, &BatchGetRequest { table: TABLE, epoch: 0, keys, projection: None });
    world.run_until_answered([2]);
    let reply = keys::message::<ArchivedBatchGetReply<'_>>(&world.replies[&2].payload).unwrap();
    let mut rest = reply.items.get();
    for id in 0..25 {
        let (length, behind) = rest.split_first_chunk::<4>().unwrap();
        let (item, behind) = behind.split_at(u32::from_le_bytes(*length) as usize);
        assert_eq!((!item.is_empty()).then(|| id_of(item)), (id < 20).then_some(id));
        rest = behind;
    }
    assert!(rest.is_empty());
    assert_eq!(world.metrics().batches_divided.get(), 2);
}

#[test]
fn what_the_parts_of_a_batch_consumed_is_added_up() {
    let mut world = World::new(17, 5, 8, None);
    let items: Vec<Vec<u8>> =
        (0..20).map(|id| item(&format!("user-{id}"), id).to_bytes().unwrap()).collect();
    let operations = items.iter().map(|bytes| BatchOperation { delete: false, bytes }).collect();
    world.ask_consumed(1, &BatchWriteRequest { table: TABLE, epoch: 0, operations });
    let keys: Vec<Vec<u8>> =
        (0..25).map(|id| Item::new().with("k", format!("user-{id}")).to_bytes().unwrap()).collect();
    let keys = keys.iter().map(|key| &key[..]).collect();
    world.ask_consumed(2, &BatchGetRequest { table: TABLE, epoch: 0, keys, projection: None });
    world.run_until_answered([1, 2]);
    assert_eq!(world.metrics().batches_divided.get(), 2);
    for (id, halves) in [(1, 20), (2, 25)] {
        let Reply { payload: reply, consumed, .. } = &world.replies[&id];
        assert_eq!(*consumed, Some(Units { halves }));
        match id {
            1 => assert!(keys::message::<ArchivedBatchWriteReply>(reply).is_ok()),
            _ => assert!(keys::message::<ArchivedBatchGetReply<'_>>(reply).is_ok()),
        }
    }
}

#[test]
fn a_batch_that_is_validated_in_slices_is_complete_and_finds_a_repeated_key() {
    let mut world = World::new(11, 5, 8, None);
    let large = |id| item(&format!("user-{id}"), id).with("v", "x".repeat(300_000));
    for (correlation, last, code, written) in
        [(1, 1, Some(ErrorCode::InvalidRequest), 0), (2, 5, None, 5)]
    {
        let items = [1, 2, 3, 4, last].map(|id| large(id).to_bytes().unwrap());
        let operations =
            items.iter().map(|bytes| BatchOperation { delete: false, bytes }).collect();
        world.ask(correlation, &BatchWriteRequest { table: TABLE, epoch: 0, operations });
        world.run_until_answered([correlation]);
        assert_eq!((world.replies[&correlation].code(), world.written.len()), (code, written));
    }
}

#[test]
fn a_bad_batch_writes_nothing_in_any_partition() {
    let mut world = World::new(11, 5, 8, None);
    world.put(1, "first");
    world.run_until_answered([1]);
    let mut items: Vec<Vec<u8>> =
        (10..20).map(|id| item(&format!("user-{id}"), id).to_bytes().unwrap()).collect();
    items.push(items[0].clone());
    let operations = items.iter().map(|bytes| BatchOperation { delete: false, bytes }).collect();
    world.ask(2, &BatchWriteRequest { table: TABLE, epoch: 0, operations });
    world.run_until_answered([2]);
    assert_eq!(world.replies[&2].code(), Some(ErrorCode::InvalidRequest));
    assert_eq!(world.written.len(), 1);
}

#[test]
fn a_client_that_asks_too_much_at_once_is_paused_and_served_in_the_end() {
    let mut world = World::new(12, 3, 1, None);
    world.put(1, "first");
    world.run_until_answered([1]);
    world.mute.insert(0);
    (2..4000).for_each(|id| get(&mut world, id, "first", true));
    world.run_for(5 * MILLI);
    assert!(world.is_client_paused);
    assert!(world.metrics().requests.iter().map(|kind| kind.get()).sum::<u64>() < 2000);
    world.mute.clear();
    world.partitions[0].leader = 1;
    world.run_until_answered(2..4000);
    assert!(!world.is_client_paused);
    assert!((2..4000).all(|id| found(&world.replies[&id]) == Some(1)));
}

#[test]
fn what_is_too_much_is_refused_by_name_with_a_time_to_come_back() {
    let mut world = World::new(15, 3, 1, None);
    world.put(1, "first");
    world.run_until_answered([1]);
    world.mute.insert(0);
    let last = 2 + requests::REQUESTS_MAX as u64 + 2_000;
    for id in 2..last {
        if id % 900 == 2 {
            world.client = world.connect_client();
        }
        get(&mut world, id, "first", true);
    }
    world.run_for(MILLI);
    assert_eq!(world.router.requests.count(), requests::REQUESTS_MAX);
    world.partitions[0].leader = 1;
    world.run_until_answered(2..last);
    let refused = |id: &u64| world.replies[id].code() == Some(ErrorCode::Overloaded);
    let refused: Vec<u64> = (2..last).filter(refused).collect();
    assert_eq!(refused.len(), 2_000);
    assert!(refused.iter().all(|id| world.replies[id].error().retry_after_micros > 0));
}

#[test]
fn replies_that_nobody_takes_fill_no_more_than_their_memory() {
    let mut world = World::new(16, 3, 1, None);
    let large = item("large", 1).with("body", vec![7; 300_000]).to_bytes().unwrap();
    world.ask(1, &put_request(&large));
    world.run_until_answered([1]);
    world.is_client_deaf = true;
    (2..502).for_each(|id| get(&mut world, id, "large", true));
    world.run_for(100 * MILLI);
    assert!(!world.router.clients.has_room(400_000), "it is full");
    assert!(world.router.clients.has_room(0), "and not beyond");
    world.listen_again();
    world.run_until_answered(2..502);
    let served = (2..502).filter(|id| world.replies[id].code().is_none()).count();
    assert!((100..400).contains(&served), "{served}");
}

#[test]
fn clients_see_one_node_with_the_tables_real_ranges_and_no_members() {
    let mut world = World::new(13, 5, 8, None);
    world.ask(1, &DescribeNodeRequest { protocol_version: 1 });
    world.ask(2, &DescribeTableRequest { name: "users" });
    world.ask(3, &AdminRequest { command: b"{}" });
    world.run_until_answered([1, 2, 3]);
    let node = keys::message::<ArchivedDescribeNodeReply>(&world.replies[&1].payload).unwrap();
    let ports: Vec<u16> = node.shards.iter().map(|shard| shard.port.to_native()).collect();
    assert_eq!((node.node_id, ports), ([5; 16], vec![4800, 4801]));
    let table = describe::described(&world.replies[&2].payload).unwrap();
    assert_eq!((table.hash_seed, table.partitions.len()), (world.table.hash_seed, 8));
    for (partition, index) in table.partitions.iter().zip(0_u16..) {
        assert_eq!((partition.epoch, partition.shard.0), (0, index % 2));
        assert!(partition.members.is_none() && partition.founders().next().is_none());
    }
    let text = String::from_utf8_lossy(&world.replies[&2].payload).into_owned();
    assert!(!text.contains("10.0.0.1"), "clients are told of no node");
    assert_eq!(world.replies[&3].code(), Some(ErrorCode::InvalidRequest));
    assert!(world.replies[&3].error().message.get().contains("send them to a node"));
}

#[test]
fn eventual_reads_stay_in_the_routers_zone() {
    let mut world = World::new(14, 3, 1, None);
    world.put(1, "first");
    world.run_until_answered([1]);
    // The other two are gone; the one in zone 2 does not lead.
    world.nodes_up = vec![false, false, true];
    (0..2).for_each(|node| world.cut(node));
    world.run_for(MILLI);
    (2..10).for_each(|id| get(&mut world, id, "first", false));
    let began = world.now;
    world.run_until_answered(2..10);
    assert!((2..10).all(|id| found(&world.replies[&id]) == Some(1)));
    assert!(world.now.since(began) < 5 * MILLI);
}

/// Requests while partitions divide, move and change leaders, connections break, answers are lost, nodes fall silent,
/// and MemDS servers are behind, away, or empty. How many writes were acknowledged, refused, and unknown.
fn live_through(seed: u64) -> [u64; 3] {
    let mut world =
        World::new(seed, 5, 2, [None, Some(MILLI), Some(0)][seed as usize % 3]).jitter(MILLI);
    let mut next = 1;
    for _ in 0..150 {
        for _ in 0..world.below(6) {
            let key = format!("user-{}", world.below(40));
            world.put(next, &key);
            next += 1;
        }
        match world.below(16) {
            0 => {
                let partition = world.below(world.partitions.len() as u64) as usize;
                let partition = &mut world.partitions[partition];
                let members = partition.record.members.configuration.members().to_vec();
                let at = members.iter().position(|it| it.peer.0 as usize / 256 != partition.leader);
                partition.leader = members[at.unwrap()].peer.0 as usize / 256;
                partition.record.ballot.0 += 1;
            }
            1 if world.partitions.len() < 16 => divide(&mut world),
            2 => {
                let node = world.below(5) as usize;
                world.cut(node);
            }
            3 => world.loses = 30,
            4 => world.loses = 0,
            5 => {
                let node = world.below(5) as usize;
                world.mute.insert(node);
            }
            6 | 7 => world.mute.clear(),
            8..11 => {
                let server = world.below(2) as usize;
                world.memds[server].records = world.partitions.clone();
                (world.memds[server].is_up, world.memds[server].is_complete) = (true, true);
            }
            11 => {
                let server = world.below(2) as usize;
                world.stop_memds(server);
            }
            _ => {}
        }
        let pause = world.below(20 * MILLI);
        world.run_for(pause);
    }
    (world.loses, world.memds[0].is_up) = (0, true);
    world.mute.clear();
    world.run_until_answered(1..next);
    let mut ends = [0; 3];
    for id in 1..next {
        let (times, code) =
            (world.written.get(&id).copied().unwrap_or(0), world.replies[&id].code());
        match code {
            None => {
                ends[0] += 1;
                assert_eq!(times, 1, "seed {seed}: {id} was acknowledged");
            }
            Some(code) if code.had_no_effect() => {
                ends[1] += 1;
                assert_eq!(times, 0, "seed {seed}: {id} was refused with {code:?}");
            }
            Some(_) => {
                ends[2] += 1;
                assert!(times <= 1, "seed {seed}: {id} was written {times} times");
            }
        }
    }
    // What was sent is over with its answer.
    world.run_for(11 * Nanos::PER_SECOND);
    assert_eq!(world.router.requests.count(), 0, "seed {seed}");
    ends
}

/// A partition divides, and its upper half moves to other nodes.
fn divide(world: &mut World) {
    let at = world.below(world.partitions.len() as u64) as usize;
    let parent = &mut world.partitions[at];
    let (first, last) = parent.record.range.hashes();
    let middle = first + (last - first) / 2;
    parent.record.epoch += 1;
    parent.record.range = KeyRange::of_hashes(first, middle);
    let epoch = parent.record.epoch;
    let range = KeyRange::of_hashes(middle + 1, last);
    let leader = (parent.leader + 1) % 5;
    let nodes = [leader, (leader + 1) % 5, (leader + 2) % 5];
    let group = 100 + world.partitions.len() as u64;
    let record = world::record(TABLE, group, epoch, range, &nodes);
    world.partitions.push(world::Partition { record, leader });
}

#[test]
fn no_write_is_carried_out_twice_and_none_that_was_acknowledged_is_missing() {
    let ends = (0..or_soak(100, 300)).map(live_through);
    let [done, refused, unknown] =
        ends.reduce(|a, b| [a[0] + b[0], a[1] + b[1], a[2] + b[2]]).unwrap();
    assert!(done > refused + unknown, "{done} {refused} {unknown}");
    assert!(refused.min(unknown) > or_soak(15, 100), "{done} {refused} {unknown}");
}

forebay_core::catches! {
    RepeatRouted => a_write_whose_shard_dies_is_never_sent_again_and_a_read_is,
}

#[test]
fn a_table_request_waits_a_while_for_a_new_leader_to_load_the_tables() {
    let mut world = World::new(1, 3, 1, None);
    for (id, refusals, code) in [(1, 5, None), (2, u32::MAX, Some(ErrorCode::Overloaded))] {
        world.guard.loading = refusals;
        world.ask(id, &DescribeTableRequest { name: "users" });
        world.run_until_answered([id]);
        assert_eq!(world.replies[&id].code(), code);
    }
}
