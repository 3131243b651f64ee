//! Nodes that run but cannot follow their leaders: the verdict on them, their reads, and their replacement.

use forebay_core::message::peer::DiskFault;
use forebay_core::message::{
    ArchivedErrorReply, DeleteTableRequest, ErrorCode, Eventual, GetRequest, Kind,
};
use forebay_core::testing::or_soak;
use forebay_core::time::Nanos;
use forebay_net::admin::{
    AdminAnswer, AdminCommand, ArchiveCommand, DrainStatus, GroupDescription,
};
use forebay_net::frame::{self, SendBuf};
use forebay_net::replication::{Condition, Stall};

use super::cluster::Cluster;
use super::healing::{Members, check_all, on, put_all};
use super::moves::{drain, has_copies};
use super::requests::{bytes, get, item, key, put};

const REBUILD_AFTER_SECONDS: u64 = 30;
const HUNG: Stall = Stall::Disk(DiskFault::Hung);
const FULL: Stall = Stall::Disk(DiskFault::Full);

/// A cluster with a table whose 20 items are on all replicas, and with an idle table. Returns the first one's id.
fn start(seed: u64, azs: &[u16]) -> (Cluster, u64) {
    let mut cluster = Cluster::new(seed, azs, azs.len());
    for node in &mut cluster.nodes {
        let shard = node.shard.as_mut().unwrap();
        shard.set_rebuild_after(Some(REBUILD_AFTER_SECONDS * Nanos::PER_SECOND));
        shard.set_balance(false);
    }
    let table = cluster.create_table("ledger", 4).id.0;
    cluster.create_table("idle", 4);
    put_all(&mut cluster, table, 20);
    // The system group's leader learns the sizes of disks and groups.
    cluster.millis(15_000);
    (cluster, table)
}

fn set_stall(cluster: &mut Cluster, place: usize, stall: Stall, is_on: bool) {
    let node = &mut cluster.nodes[place];
    match stall {
        HUNG => (node.log_hangs, node.pages_hang) = (is_on, is_on),
        FULL => cluster.fill_disk(place, is_on),
        _ => node.loses_large_packets = is_on,
    }
}

fn set_free_percent(cluster: &Cluster, percent: u64) {
    for metrics in cluster.nodes.iter().filter_map(|node| node.metrics.as_ref()) {
        metrics.disk_size_bytes.set(100 << 30);
        metrics.disk_available_bytes.set(percent << 30);
    }
}

fn verdicts_of(cluster: &Cluster, place: usize) -> Vec<(String, Condition)> {
    let notes = cluster.nodes[place].metrics.as_ref().unwrap().conditions();
    notes.into_iter().map(|note| (note.node, note.condition)).collect()
}

/// Begins the fault, and writes until the next node reports it.
fn stall(cluster: &mut Cluster, table: u64, place: usize, stall: Stall) {
    set_stall(cluster, place, stall, true);
    let verdict = (cluster.described(place).native[0].to_string(), Condition::Stalled(stall));
    let (witness, until) =
        ((place + 1) % cluster.nodes.len(), cluster.now + 30 * Nanos::PER_SECOND);
    for number in 0.. {
        if verdicts_of(cluster, witness).contains(&verdict) {
            return;
        }
        assert!(
            cluster.now < until,
            "{verdict:?} is not among {:?}",
            verdicts_of(cluster, witness)
        );
        let large = bytes(&item(&format!("large-{number}"), "x".repeat(20_000)));
        cluster.ask_all(&put(table, &large), Kind::WriteReply);
    }
}

/// The places of the nodes with a member of this role, in any group according to its leader.
fn places_with(members: &Members, role: &str) -> Vec<u32> {
    let listed = members.iter().filter(|(_, it)| it.lease).flat_map(|(_, it)| &it.members);
    let mut places = Vec::from_iter(listed.filter(|it| it.2 == role).map(|it| it.0 / 256));
    places.sort_unstable();
    places.dedup();
    places
}

#[test]
fn a_stalled_node_gets_a_log_replica_at_once_and_a_copy_after_the_delay_also_in_idle_groups() {
    for (seed, fault) in (0..).zip([HUNG, FULL, Stall::LargePackets]) {
        // The first node leads the system group. The soak combines each fault with both victims.
        let victims = [(0, [1, 2, 3]), (3, [0, 1, 2])].into_iter().cycle();
        for (victim, others) in victims.skip(seed as usize).take(or_soak(1, 2)) {
            let (mut cluster, table) = start(seed, &[0, 1, 2, 0]);
            stall(&mut cluster, table, victim, fault);
            let began = cluster.now;
            cluster.wait_until("demoted", |it| {
                places_with(it, "storage") == others && !on(&others, it)
            });
            cluster.millis(1_000);
            assert!(
                places_with(&cluster.members(), "log").contains(&(3 - victim as u32)),
                "{fault:?}"
            );
            cluster
                .wait_until("rebuilt", |it| on(&others, it) && places_with(it, "log").is_empty());
            let seconds = cluster.now.since(began) / Nanos::PER_SECOND;
            assert!(
                seconds.abs_diff(REBUILD_AFTER_SECONDS) <= 8,
                "{fault:?}, node {victim}: {seconds} s"
            );
            check_all(&mut cluster, table, 20);
        }
    }
}

#[test]
fn a_node_that_recovers_before_the_delay_ends_keeps_its_replicas() {
    for fault in [HUNG, FULL, Stall::LargePackets] {
        let (mut cluster, table) = start(7, &[0, 1, 2, 0]);
        let held = |members: &Members| members.iter().filter(|(place, _)| *place == 3).count();
        let before = held(&cluster.members());
        stall(&mut cluster, table, 3, fault);
        cluster.wait_until("demoted", |it| places_with(it, "storage") == [0, 1, 2]);
        set_stall(&mut cluster, 3, fault, false);
        cluster.wait_until("back", |it| on(&[0, 1, 2, 3], it) && places_with(it, "log").is_empty());
        assert_eq!(held(&cluster.members()), before, "{fault:?}");
        // A shard publishes its verdicts only a few times a second.
        cluster.millis(500);
        assert_eq!((0..4).flat_map(|place| verdicts_of(&cluster, place)).next(), None);
    }
}

#[test]
fn a_replica_on_a_stalled_node_refuses_reads_with_a_limit_and_serves_those_without() {
    for fault in [HUNG, FULL, Stall::LargePackets] {
        let (mut cluster, table) = start(8, &[0, 1, 2]);
        stall(&mut cluster, table, 2, fault);
        put_all(&mut cluster, table, 21);
        cluster.millis(1_100);
        let key = key("key-20");
        let mut read = |place, staleness_max_millis| {
            let read = GetRequest { consistent: false, ..get(table, &key) };
            let (kind, payload) =
                cluster.ask(place, &Eventual { read, staleness_max_millis }).unwrap();
            let mut aligned = SendBuf::new();
            aligned.extend_from_slice(&payload);
            let error = rkyv::access::<ArchivedErrorReply<'_>, rkyv::rancor::Failure>(&aligned);
            (kind != Kind::GetReply)
                .then(|| ErrorCode::from_wire(error.unwrap().code.to_native()).unwrap())
        };
        let codes = [read(0, 1_000), read(1, 1_000), read(2, 1_000), read(2, 0)];
        assert_eq!(codes, [None, None, Some(ErrorCode::TooStale), None], "{fault:?}");
    }
}

#[test]
fn the_drain_of_a_stalled_node_ends_without_the_delay() {
    for fault in [HUNG, FULL, Stall::LargePackets] {
        let (mut cluster, table) = start(9, &[0, 1, 2, 0]);
        stall(&mut cluster, table, 3, fault);
        let began = cluster.now;
        drain(&mut cluster, 3);
        // `admin drain` ends at the first status without members and rebuilds.
        let is_over = |it: &DrainStatus| it.members + it.groups_rebuilding == 0;
        while !(0..3).any(|place| {
            matches!(cluster.admin(place, &AdminCommand::Moves),
                Some(AdminAnswer::Moves(moves)) if moves.drains.iter().any(is_over))
        }) {
            assert!(cluster.now.since(began) < 15 * Nanos::PER_SECOND, "{fault:?}");
        }
        assert!(has_copies(&cluster.members()), "{fault:?}");
        cluster.wait_until("drained", |it| on(&[0, 1, 2], it) && places_with(it, "log").is_empty());
        assert!(cluster.now.since(began) < 15 * Nanos::PER_SECOND, "{fault:?}");
        check_all(&mut cluster, table, 20);
    }
}

#[test]
fn the_drain_of_a_healthy_node_does_not_wait_for_the_delay_of_a_stalled_one() {
    let (mut cluster, table) = start(16, &[0, 1, 2, 3, 4]);
    stall(&mut cluster, table, 3, HUNG);
    cluster.wait_until("demoted", |it| !places_with(it, "storage").contains(&3));
    let began = cluster.now;
    drain(&mut cluster, 4);
    let holds = |members: &Members, role| places_with(members, role).contains(&4);
    cluster.wait_until("drained", |it| !holds(it, "storage") && !holds(it, "log"));
    assert!(cluster.now.since(began) < REBUILD_AFTER_SECONDS / 2 * Nanos::PER_SECOND);
}

#[test]
fn a_stalled_replica_is_not_rebuilt_on_a_disk_that_would_be_over_80_percent_full() {
    let (mut cluster, table) = start(10, &[0, 1, 2, 0]);
    set_free_percent(&cluster, 20);
    stall(&mut cluster, table, 3, FULL);
    cluster.millis((REBUILD_AFTER_SECONDS + 10) * 1_000);
    assert_eq!(places_with(&cluster.members(), "storage"), [0, 1, 2, 3]);
    let obstacle = (0..3).find_map(|place| match cluster.admin(place, &AdminCommand::Moves) {
        Some(AdminAnswer::Moves(moves)) => moves.rebuilds_blocked_by,
        _ => None,
    });
    assert!(obstacle.unwrap().contains("beyond 80 %"));
    set_free_percent(&cluster, 21);
    cluster.wait_until("rebuilt", |it| on(&[0, 1, 2], it) && places_with(it, "log").is_empty());
}

#[test]
fn a_log_replica_gets_no_copy_if_its_disk_has_filled_up_during_the_delay() {
    let (mut cluster, table) = start(12, &[0, 1, 2, 0]);
    set_free_percent(&cluster, 30);
    stall(&mut cluster, table, 3, FULL);
    cluster.wait_until("demoted", |it| places_with(it, "storage") == [0, 1, 2]);
    set_free_percent(&cluster, 10);
    cluster.millis((REBUILD_AFTER_SECONDS + 10) * 1_000);
    assert!(places_with(&cluster.members(), "log").contains(&0));
    set_free_percent(&cluster, 30);
    cluster.wait_until("rebuilt", |it| on(&[0, 1, 2], it) && places_with(it, "log").is_empty());
}

#[test]
fn a_node_that_the_system_groups_leader_cannot_reach_drops_a_deleted_table_too() {
    let (mut cluster, _) = start(13, &[0, 1, 2]);
    let leader = cluster.members().iter().find(|(_, it)| it.group == 0 && it.lease).unwrap().0;
    let far = (leader + 1) % 3;
    let held = |cluster: &mut Cluster| cluster.members().iter().filter(|it| it.0 == far).count();
    let before = held(&mut cluster);
    // Its replicas would stay fresh and keep their leases, because its heartbeats with the third node go on.
    cluster.broken_link = Some([leader, far]);
    let (kind, _) = cluster.ask(leader, &DeleteTableRequest { name: "ledger" }).unwrap();
    assert_eq!(kind, Kind::TableReply);
    cluster.millis(20);
    assert_eq!(held(&mut cluster), before - 4);
}

#[test]
fn an_archived_table_frees_its_name_although_the_system_groups_leader_cannot_reach_a_partitions_leader()
 {
    let (mut cluster, _) = start(14, &[0, 1, 2, 0, 1, 2]);
    let leader = cluster.members().iter().find(|(_, it)| it.group == 0 && it.lease).unwrap().0;
    // A replica on the leader's own node would be a second one that cannot confirm.
    let (name, far) = (0..12)
        .find_map(|number| {
            let name = format!("elsewhere-{number}");
            let group = cluster.create_table(&name, 1).partitions[0].group.0;
            let held =
                Vec::from_iter(cluster.members().into_iter().filter(|it| it.1.group == group));
            let far = held.iter().find(|it| it.1.lease)?.0;
            held.iter().all(|it| it.0 != leader).then_some((name, far))
        })
        .unwrap();
    // No archiver runs, so the table cannot be dropped.
    let start = ArchiveCommand::Start { settings: Default::default(), node_id: [1; 16] };
    let started = cluster.admin(leader, &AdminCommand::Archive(Box::new(start)));
    assert!(matches!(started, Some(AdminAnswer::Archive(_))), "{started:?}");
    cluster.broken_link = Some([leader, far]);
    let mut request = SendBuf::new();
    frame::append(&mut request, 1, &DeleteTableRequest { name: &name });
    // With the usual 2 s, that is longer than the wait for the archive, and shorter than the one for a leader transfer.
    let reply = cluster.send_and(leader, &request, |it| it.millis(1_900));
    assert_eq!(reply.map(|it| it.0), Some(Kind::TableReply));
}

#[test]
fn a_split_beside_a_stand_in_ends_the_delay_of_its_own_group_only() {
    let (mut cluster, _) = start(15, &[0, 1, 2, 0]);
    let table = cluster.create_table("halved", 1);
    let group = table.partitions[0].group;
    let holds = |members: &Members, place| {
        members.iter().any(|(at, it)| (*at, it.group) == (place, group.0))
    };
    let absent = if holds(&cluster.members(), 0) { 0 } else { 3 };
    cluster.kill(absent);
    cluster.wait_until("demoted", |it| holds(it, 3 - absent));
    cluster.millis(2_000);
    let began = cluster.now;
    cluster.halve(group);
    assert!(cluster.now.since(began) < REBUILD_AFTER_SECONDS / 3 * Nanos::PER_SECOND);
    assert_eq!(places_with(&cluster.members(), "log"), [0, 3], "other groups still wait");
}

#[test]
fn a_group_with_a_dead_and_a_stalled_member_serves_as_soon_as_either_returns() {
    for returns in [3, 4] {
        // The system group is on the first three nodes, so it can order changes.
        let (mut cluster, _) = start(11, &[0, 1, 2, 1, 2]);
        let table = cluster.create_table("wide", 12).id.0;
        cluster.millis(1_000);
        let is_exposed = |(place, it): &(usize, GroupDescription)| {
            it.lease && *place == 0 && it.members.iter().filter(|it| it.0 / 256 >= 3).count() == 2
        };
        assert!(cluster.members().iter().any(is_exposed), "{:?}", cluster.members());
        set_stall(&mut cluster, 4, HUNG, true);
        put_all(&mut cluster, table, 20);
        cluster.kill(3);
        cluster.millis(25_000);
        match returns {
            3 => cluster.start(3),
            _ => set_stall(&mut cluster, 4, HUNG, false),
        }
        cluster.millis(5_000);
        for number in 0..60_u64 {
            let item = bytes(&item(&format!("key-{number}"), number));
            let is_written = |place| {
                cluster.ask(place, &put(table, &item)).is_some_and(|it| it.0 == Kind::WriteReply)
            };
            assert!([0, 1, 2, returns].into_iter().any(is_written), "key-{number}");
        }
    }
}

forebay_core::catches! {
    RebuildOntoFullDisk => a_stalled_replica_is_not_rebuilt_on_a_disk_that_would_be_over_80_percent_full,
    RelyOnStalled => a_group_with_a_dead_and_a_stalled_member_serves_as_soon_as_either_returns,
}
