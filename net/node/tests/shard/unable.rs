//! Leaders that cannot write, over production shards in memory.

use forebay_core::message::{ArchivedErrorReply, DeleteTableRequest, ErrorCode, Kind};
use forebay_core::time::Nanos;
use forebay_core::transaction::HOME_TABLE;
use forebay_net::admin::AdminCommand;
use forebay_net::machine::SendBuf;

use super::cluster::Cluster;
use super::requests::{bytes, get, item, key, put};

/// The code of an error reply.
pub(crate) fn code_of(payload: &[u8]) -> ErrorCode {
    let mut aligned = SendBuf::new();
    aligned.extend_from_slice(payload);
    let reply = rkyv::access::<ArchivedErrorReply<'_>, rkyv::rancor::Failure>(&aligned);
    ErrorCode::from_wire(reply.expect("an archive").code.to_native()).expect("a known code")
}

#[test]
fn a_failed_shard_sends_clients_to_the_next_leader_but_for_what_it_had_begun() {
    let mut cluster = Cluster::new(70, &[0, 1, 2], 3);
    let table = cluster.create_table("ledger", 1).id.0;
    let row = |n| bytes(&item("row", n));
    cluster.ask_all(&put(table, &row(1)), Kind::WriteReply);
    let leader = cluster.leader_of_last();
    cluster.fail_log(leader);
    let (kind, payload) = cluster.ask(leader, &put(table, &row(2))).expect("an answer");
    assert_eq!((kind, code_of(&payload)), (Kind::ErrorReply, ErrorCode::ShardFailed));
    for _ in 0..3 {
        let written = cluster.ask(leader, &put(table, &row(3))).expect("an answer");
        assert_eq!(written.0, Kind::NotLeaderReply);
        let read = cluster.ask(leader, &get(table, &key("row"))).expect("an answer");
        assert_eq!(read.0, Kind::NotLeaderReply);
    }
    cluster.ask_all(&put(table, &row(4)), Kind::WriteReply);
    assert_ne!(cluster.leader_of_last(), leader);
}

#[test]
fn a_proposed_write_has_an_unknown_outcome_when_its_leader_steps_down() {
    let mut cluster = Cluster::new(74, &[0, 1, 2], 3);
    let table = cluster.create_table("ledger", 1).id.0;
    cluster.ask_all(&put(table, &bytes(&item("row", 1))), Kind::WriteReply);
    let leader = cluster.leader_of_last();
    (0..3).filter(|place| *place != leader).for_each(|place| cluster.nodes[place].stopped = true);
    let answer = cluster.ask(leader, &put(table, &bytes(&item("row", 2))));
    let (kind, payload) = answer.expect("an answer when the leadership ends");
    assert_eq!(kind, Kind::ErrorReply, "the next leader may still choose the write");
    assert_eq!(code_of(&payload), ErrorCode::LeadershipLost);
}

/// Writes until another node than `before` leads; the longest time without a success.
fn write_until_another_leads(
    cluster: &mut Cluster,
    table: u64,
    before: usize,
    bytes: usize,
) -> u64 {
    let (begun, mut last, mut longest) = (cluster.now, cluster.now, 0);
    for n in 0..2_000 {
        let row = item(&format!("row-{n}"), n).with("filler", "x".repeat(bytes));
        cluster.ask_all(&put(table, &row.to_bytes().expect("an item")), Kind::WriteReply);
        longest = longest.max(cluster.now.since(last));
        last = cluster.now;
        if n % 50 == 49 && cluster.leader_of_last() != before {
            return longest / Nanos::PER_MILLI;
        }
    }
    panic!("it leads still, after {} ms", cluster.now.since(begun) / Nanos::PER_MILLI);
}

#[test]
fn a_leader_whose_log_stands_still_lets_another_one_lead() {
    let mut cluster = Cluster::new(71, &[0, 1, 2], 3);
    let table = cluster.create_table("ledger", 1).id.0;
    cluster.ask_all(&put(table, &bytes(&item("row", 1))), Kind::WriteReply);
    let leader = cluster.leader_of_last();
    cluster.nodes[leader].log_hangs = true;
    let longest_millis = write_until_another_leads(&mut cluster, table, leader, 10);
    assert!(longest_millis < 2_500, "{longest_millis} ms without a success");
    // It comes back as a follower, and all have everything.
    cluster.nodes[leader].log_hangs = false;
    cluster.wait_until("caught up", |members| {
        let newest = members.iter().map(|(_, member)| member.group).max();
        let mut chosen = members.iter().filter(|(_, member)| Some(member.group) == newest);
        let first = chosen.next().map(|(_, member)| member.chosen_slot);
        chosen.all(|(_, member)| Some(member.chosen_slot) == first)
    });
}

#[test]
fn a_leader_whose_disk_is_full_lets_one_lead_that_has_room() {
    let mut cluster = Cluster::new(72, &[0, 1, 2], 3);
    let table = cluster.create_table("ledger", 1).id.0;
    cluster.ask_all(&put(table, &bytes(&item("row", 1))), Kind::WriteReply);
    let leader = cluster.leader_of_last();
    cluster.fill_disk(leader, true);
    let longest_millis = write_until_another_leads(&mut cluster, table, leader, 20_000);
    assert!(longest_millis < 2_500, "{longest_millis} ms without a success");
}

#[test]
fn one_full_leader_rejects_no_write_between_two_transfers() {
    let mut cluster = Cluster::new(72, &[0, 1, 2], 3);
    let table = cluster.create_table("ledger", 1).id.0;
    let full = cluster.leader_of_last();
    let group = cluster.members().iter().map(|(_, it)| it.group).max().expect("a group");
    cluster.fill_disk(full, true);
    let mut rows =
        (0..2_000).map(|n| item(&format!("row-{n}"), n).with("filler", "x".repeat(20_000)));
    for _ in 0..3 {
        let reply = rows.find_map(|row| {
            let (kind, _) = cluster.ask(full, &put(table, &bytes(&row))).expect("an answer");
            (kind != Kind::WriteReply).then_some(kind)
        });
        assert_eq!(reply, Some(Kind::NotLeaderReply));
        let next = cluster.leader_of_last();
        // A new leader has its lease a moment before it serves.
        cluster.millis(10);
        cluster.admin(next, &AdminCommand::MoveLeader { group, to: 256 * full as u32 });
        cluster.millis(30);
        assert_eq!(cluster.leader_of_last(), full);
    }
}

#[test]
fn balance_gives_no_lead_back_to_a_log_that_stands_still() {
    let mut cluster = Cluster::new(73, &[0, 1, 2], 3);
    for node in &mut cluster.nodes {
        node.shard.as_mut().expect("it runs").set_balance(true);
    }
    let table = cluster.create_table("ledger", 9).id.0;
    let leads_on = |cluster: &mut Cluster, place| {
        cluster.members().iter().filter(|(at, member)| *at == place && member.lease).count()
    };
    let hung = cluster.leader_of_last();
    cluster.nodes[hung].log_hangs = true;
    let begun = cluster.now;
    for n in 0..1_000 {
        let before = cluster.now;
        cluster.ask_all(&put(table, &bytes(&item(&format!("row-{n}"), n))), Kind::WriteReply);
        let millis = cluster.now.since(before) / Nanos::PER_MILLI;
        // A hand-over that is given up holds writes for 200 ms.
        assert!(millis < 150 || before.since(begun) < 20 * Nanos::PER_SECOND, "{millis} ms");
        cluster.millis(40);
    }
    assert_eq!(leads_on(&mut cluster, hung), 0);
}

forebay_core::catches! {
    LostIsRefused => a_proposed_write_has_an_unknown_outcome_when_its_leader_steps_down,
    KeepWaitingAfterLead => a_proposed_write_has_an_unknown_outcome_when_its_leader_steps_down,
}

#[test]
fn the_table_of_transactions_can_be_deleted_only_without_a_quorum() {
    let mut cluster = Cluster::new(75, &[0, 1, 2, 3, 4], 5);
    // This fills the system group's nodes, so the next table has replicas on the other two.
    cluster.create_table("ledger", 1);
    cluster.create_table(HOME_TABLE, 1);
    let delete = DeleteTableRequest { name: HOME_TABLE };
    for place in [3, 4] {
        assert_eq!(code_of(&cluster.ask_all(&delete, Kind::ErrorReply)), ErrorCode::InvalidRequest);
        cluster.kill(place);
        cluster.millis(1000);
    }
    assert_eq!(
        code_of(&cluster.ask_all(&delete, Kind::ErrorReply)),
        ErrorCode::InvalidRequest,
        "a stall"
    );
    cluster.millis(30_000);
    assert_eq!(cluster.ask_for_table(&delete).status, forebay_core::table::TableStatus::Deleting);
}
