//! A deleted table's name is free only when no leader serves the table (**Rule (name reuse)**).

use forebay_core::ids::{GroupId, ShardId, TableId};
use forebay_core::message::{DeleteTableRequest, Kind};
use forebay_core::time::Nanos;
use forebay_net::frame::{self, SendBuf};
use forebay_net::replication::{LeadershipChange, peer_of};
use forebay_net::shard::{Shard, ShardMessage};

use super::cluster::Cluster;
use super::requests::{get, key};

/// Three nodes, and a table of one partition.
struct Rig {
    cluster: Cluster,
    table: TableId,
    group: GroupId,
    /// The nodes of the system group's leader, of the table's leader, and the third one.
    system: usize,
    leader: usize,
    follower: usize,
}

impl Rig {
    fn new(seed: u64, lease_millis: u32) -> Rig {
        let mut cluster = Cluster::new(seed, &[0, 1, 2], 3);
        let table = cluster.create_table("ledger", 1);
        cluster.millis(500);
        let members = cluster.members();
        let leads = |group| members.iter().find(|(_, it)| it.group == group && it.lease).unwrap().0;
        let group = table.partitions[0].group;
        let (system, first) = (leads(0), leads(group.0));
        let leader = if first == system { (system + 1) % 3 } else { first };
        let follower = 3 - system - leader;
        let mut rig = Rig { cluster, table: table.id, group, system, leader, follower };
        if first != leader {
            rig.hand_over(group, first, leader);
        }
        rig.set_lease(lease_millis);
        assert!(rig.leader_serves());
        rig
    }

    fn shard(&mut self, place: usize) -> &mut Shard {
        self.cluster.nodes[place].shard.as_mut().unwrap()
    }

    fn hand_over(&mut self, group: GroupId, from: usize, to: usize) {
        let now = self.cluster.now;
        self.shard(from).hand_over(group, peer_of(to, ShardId(0)), now).unwrap();
        self.cluster.millis(100);
    }

    fn set_lease(&mut self, millis: u32) {
        self.shard(self.system).change_leadership(&LeadershipChange::Lease(millis)).unwrap();
        self.cluster.millis(400);
    }

    fn delete(&mut self) {
        let mut request = SendBuf::new();
        frame::append(&mut request, 1, &DeleteTableRequest { name: "ledger" });
        self.cluster.connect_and_send(self.system, &request);
    }

    /// Whether the table's leader responds to a strong read.
    fn leader_serves(&mut self) -> bool {
        let reply = self.cluster.ask(self.leader, &get(self.table.0, &key("any")));
        reply.is_some_and(|(kind, _)| kind == Kind::GetReply)
    }

    fn is_name_free(&self) -> bool {
        let mut shards = self.cluster.nodes.iter().filter_map(|it| it.shard.as_ref());
        shards.any(|it| it.has_freed_name(self.table, self.cluster.now) == Some(true))
    }

    /// Waits until the name is free, and checks that the old table then serves no strong read. Returns the wait in
    /// milliseconds.
    fn await_free_name(&mut self) -> u64 {
        let began = self.cluster.now;
        while !self.is_name_free() {
            assert!(self.cluster.now.since(began) < 20 * Nanos::PER_SECOND, "the name stays taken");
            self.cluster.step();
        }
        let millis = self.cluster.now.since(began) / Nanos::PER_MILLI;
        assert!(!self.cluster.is_up(self.leader) || !self.leader_serves(), "after {millis} ms");
        millis
    }
}

#[test]
fn a_deleted_table_keeps_its_name_until_the_lease_of_its_cut_off_leader_has_expired() {
    for lease_millis in [400, 3_000] {
        let mut rig = Rig::new(1, lease_millis);
        rig.cluster.cut_off = Some(rig.leader);
        rig.delete();
        let millis = rig.await_free_name();
        assert!(millis < u64::from(lease_millis) + 200, "{millis} ms");
        rig.cluster.create_table("ledger", 1);
    }
}

#[test]
fn a_shorter_lease_does_not_free_the_name_before_the_longer_one_has_expired() {
    let mut rig = Rig::new(2, 5_000);
    rig.set_lease(400);
    rig.cluster.cut_off = Some(rig.leader);
    rig.delete();
    rig.await_free_name();
}

#[test]
fn a_new_leader_of_the_system_group_waits_for_the_lease_too() {
    let mut rig = Rig::new(3, 3_000);
    rig.cluster.cut_off = Some(rig.leader);
    rig.delete();
    rig.cluster.millis(300);
    rig.hand_over(GroupId::SYSTEM, rig.system, rig.follower);
    let (table, now) = (rig.table, rig.cluster.now);
    assert_eq!(rig.shard(rig.follower).has_freed_name(table, now), Some(false));
    rig.await_free_name();
}

#[test]
fn a_follower_that_restarts_after_the_drop_waits_for_the_lease_that_it_has_granted() {
    let mut rig = Rig::new(4, 400);
    // The lease then rests on the follower alone.
    rig.cluster.broken_link = Some([rig.system, rig.leader]);
    rig.set_lease(10_000);
    rig.cluster.millis(300);
    rig.cluster.cut_off = Some(rig.leader);
    rig.delete();
    rig.cluster.millis(100);
    rig.cluster.kill(rig.follower);
    rig.cluster.start(rig.follower);
    assert!(rig.leader_serves());
    rig.await_free_name();
}

#[test]
fn a_leader_that_misses_the_order_but_renews_its_lease_gets_the_order_again() {
    let mut rig = Rig::new(5, 3_000);
    rig.cluster.broken_link = Some([rig.system, rig.leader]);
    rig.delete();
    // The follower keeps its member of the system group, and so its heartbeats with the table's leader.
    while rig.shard(rig.follower).replication().unwrap().members.statuses().count() > 1 {
        rig.cluster.step();
    }
    rig.cluster.reset_link([rig.follower, rig.leader]);
    assert!(rig.leader_serves(), "the relayed order is lost");
    rig.await_free_name();
}

#[test]
fn a_deletion_waits_for_no_lease_if_the_leader_responds() {
    let faults: [fn(&mut Rig); 3] = [
        |_| {},
        |rig| rig.cluster.cut_off = Some(rig.follower),
        |rig| rig.cluster.nodes[rig.leader].log_hangs = true,
    ];
    for fault in faults {
        let mut rig = Rig::new(6, 10_000);
        fault(&mut rig);
        rig.delete();
        let millis = rig.await_free_name();
        assert!(millis <= 30, "{millis} ms");
    }
}

#[test]
fn a_new_leader_serves_no_strong_read_before_it_has_read_that_its_table_is_retired() {
    let mut rig = Rig::new(7, 400);
    let (table, group, now) = (rig.table, rig.group, rig.cluster.now);
    let [from, to] = [rig.leader, rig.follower].map(|place| peer_of(place, ShardId(0)));
    // Only the leader gets the order, so its successor has nothing but the logged row.
    rig.shard(rig.leader).deliver(ShardMessage::RetirePartitions { table, from }, now);
    rig.cluster.millis(100);
    let now = rig.cluster.now;
    rig.shard(rig.leader).hand_over(group, to, now).unwrap();
    let (wire, correlations) = (rig.cluster.connect_and_send(rig.follower, &[]), 100..150);
    for correlation in correlations.clone() {
        let mut request = SendBuf::new();
        frame::append(&mut request, correlation, &get(table.0, &key("any")));
        rig.cluster.send_more(wire, &request);
        rig.cluster.step();
    }
    rig.cluster.millis(100);
    let kinds = Vec::from_iter(correlations.map(|it| rig.cluster.responses[&it]));
    assert!(!kinds.contains(&Kind::GetReply), "{kinds:?}");
    assert_eq!(kinds.last(), Some(&Kind::ErrorReply), "the successor leads, and knows the row");
}

forebay_core::catches! {
    ReadBeforeRetirement => a_new_leader_serves_no_strong_read_before_it_has_read_that_its_table_is_retired,
    ConfirmDropUnderLease => a_deleted_table_keeps_its_name_until_the_lease_of_its_cut_off_leader_has_expired,
}
