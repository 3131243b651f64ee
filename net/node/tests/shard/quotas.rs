//! Quotas of bytes and tables, an operator's limit, and the metrics of each table's usage. The simulator tests quotas of
//! units.

use std::sync::Arc;

use forebay_core::admission::{Capacity, Quota};
use forebay_core::ids::GroupId;
use forebay_core::message::{
    AdminRequest, BatchOperation, ConfigureTableRequest, ConfigureTarget, DeleteTableRequest,
    Envelope, ErrorCode, Kind, Report,
};
use forebay_core::table::{
    Features, Index, KeySchema, KeyType, Projected, TableRecord, TableSettings,
};
use forebay_core::time::Nanos;
use forebay_net::admin::{AdminAnswer, AdminCommand, RestoreCommand};
use forebay_net::audit::Log;
use forebay_net::frame;
use forebay_net::machine::SendBuf;
use forebay_net::metrics::{ShardMetrics, TableUsage};
use forebay_net::quotas::{QuotaCommand, QuotaUsage};

use crate::audit::{lines, pass_seconds};
use crate::cluster::Cluster;
use crate::metering::{capacity, provisioned};
use crate::requests::{add, batch, bytes, delete, get, item, key, put, update};
use crate::rights::admin;
use crate::shell::{Client, Reply, Sim, SimConfig, create_table};

/// With production's interval, no checkpoint in these tests happens by itself.
const CONFIG: SimConfig = SimConfig {
    audits: true,
    shards: 2,
    checkpoint_interval_nanos: 240 * Nanos::PER_SECOND,
    ..SimConfig::LARGE
};
const ITEM_BYTES: u64 = 1_000;
const WRITES_PER_SECOND: u64 = 20;
const QUOTA_BYTES: u64 = 200_000;

fn shop() -> Quota {
    Quota { pattern: "shop-*".to_owned(), ..Quota::default() }
}

fn command(sim: &mut Sim, command: QuotaCommand) -> AdminAnswer {
    let operator = sim.connect_as(0, "operator.ada");
    admin(sim, operator, &AdminCommand::Quotas(command))
}

fn set_quota(sim: &mut Sim, quota: Quota) {
    assert_eq!(command(sim, QuotaCommand::Set(quota)), AdminAnswer::Accepted);
}

fn usage(sim: &mut Sim) -> QuotaUsage {
    match command(sim, QuotaCommand::List) {
        AdminAnswer::Quotas(mut quotas) => quotas.remove(0),
        other => panic!("{other:?}"),
    }
}

fn is_over_quota(reply: &Reply) -> bool {
    matches!(reply, Reply::Error(it) if it.code == ErrorCode::InvalidRequest && it.message.contains("quota shop-*"))
}

fn large(number: u64) -> Vec<u8> {
    bytes(&item(&number.to_string(), "x".repeat(ITEM_BYTES as usize)))
}

/// Two tables under a quota of bytes, and one of another team.
struct Teams {
    sim: Sim,
    clients: [Client; 2],
    tables: [u64; 3],
}

impl Teams {
    fn new() -> Teams {
        let mut sim = Sim::new(CONFIG, 1);
        let before = sim.create_table("shop-orders", None, 2).id.0;
        set_quota(&mut sim, Quota { bytes: Some(QUOTA_BYTES), ..shop() });
        let [after, other] = ["shop-carts", "mail"].map(|it| sim.create_table(it, None, 2).id.0);
        Teams { clients: [0, 1].map(|it| sim.connect(it)), tables: [before, after, other], sim }
    }

    /// The reply of the shard that has the key.
    fn call(&mut self, call: impl Fn(&mut Sim, Client) -> Reply) -> Reply {
        let reply = call(&mut self.sim, self.clients[0]);
        match reply.code() {
            Some(ErrorCode::WrongPartition | ErrorCode::NotLeader) => {
                call(&mut self.sim, self.clients[1])
            }
            _ => reply,
        }
    }

    fn put(&mut self, table: usize, number: u64) -> Reply {
        let table = self.tables[table];
        self.call(|sim, client| sim.call(client, &put(table, &large(number))))
    }

    /// Both teams write for so long, over so many keys. Returns the number of the shop's Puts that succeed.
    fn write(&mut self, seconds: u64, keys: u64) -> u64 {
        let (start, mut written) = (self.sim.now, 0);
        for number in 0..seconds * WRITES_PER_SECOND {
            self.sim.now = self.sim.now.max(start + number * Nanos::PER_SECOND / WRITES_PER_SECOND);
            let reply = self.put(number as usize % 2, number % keys);
            assert!(reply == Reply::Written(None) || is_over_quota(&reply), "{reply:?}");
            written += u64::from(reply.code().is_none());
            assert_eq!(self.put(2, number), Reply::Written(None));
        }
        written
    }

    fn full() -> Teams {
        let mut teams = Teams::new();
        teams.write(25, u64::MAX);
        assert!(usage(&mut teams.sim).is_full);
        teams
    }
}

#[test]
fn a_quotas_bytes_are_exceeded_by_at_most_fifteen_seconds_of_writes_and_another_team_goes_on() {
    let mut teams = Teams::new();
    let written = teams.write(40, u64::MAX);
    let QuotaUsage { used_bytes, used_tables, is_full, .. } = usage(&mut teams.sim);
    assert!(is_full && used_tables == 2 && used_bytes >= written * ITEM_BYTES);
    let excess_seconds =
        (used_bytes - QUOTA_BYTES) as f64 / (used_bytes / written * WRITES_PER_SECOND) as f64;
    println!("the quota is exceeded by {excess_seconds:.1} s of writes");
    assert!(excess_seconds <= 15.0);
}

#[test]
fn overwrites_do_not_fill_a_quota() {
    assert_eq!(Teams::new().write(40, 150), 40 * WRITES_PER_SECOND);
}

#[test]
fn a_full_quota_refuses_all_that_adds_bytes_and_opens_after_deletes() {
    let mut teams = Teams::full();
    let (table, key_0, item) = (teams.tables[0], key("0"), large(0));
    let one = |delete, bytes| batch(table, vec![BatchOperation { delete, bytes }]);
    assert!(is_over_quota(
        &teams.call(|sim, it| sim.call(it, &update(table, &key("new"), add(1))))
    ));
    assert!(is_over_quota(&teams.call(|sim, it| sim.call(it, &one(false, &item)))));
    assert!(teams.call(|sim, it| sim.call(it, &get(table, &key_0))).item().is_some());
    assert_eq!(teams.call(|sim, it| sim.call(it, &one(true, &key_0))).code(), None);
    for number in (0..400).step_by(2) {
        let key = key(&number.to_string());
        assert_eq!(teams.call(|sim, it| sim.call(it, &delete(table, &key))).code(), None);
    }
    pass_seconds(&mut teams.sim, 10);
    assert_eq!(teams.put(1, 1), Reply::Written(None));
}

#[test]
fn a_full_quota_survives_a_restart_and_opens_when_it_is_raised_or_removed() {
    let mut teams = Teams::full();
    teams.sim = teams.sim.after_power_cut();
    teams.clients = [0, 1].map(|it| teams.sim.connect(it));
    for (change, is_full) in [
        (QuotaCommand::List, true),
        (QuotaCommand::Set(Quota { bytes: Some(10 * QUOTA_BYTES), ..shop() }), false),
        (QuotaCommand::Set(Quota { bytes: Some(1), ..shop() }), true),
        (QuotaCommand::Remove(shop().pattern), false),
    ] {
        command(&mut teams.sim, change);
        pass_seconds(&mut teams.sim, 5);
        assert!(
            (0..8).all(|it| is_over_quota(&teams.put(it as usize % 2, it)) == is_full),
            "{is_full}"
        );
    }
    let changes = lines(&mut teams.sim, Log::Changes);
    assert_eq!(
        changes[changes.len() - 2..],
        ["operator.ada Accepted SetQuota shop-*: 1 B", "operator.ada Accepted RemoveQuota shop-*"]
    );
}

#[test]
fn a_quota_counts_created_and_restored_tables_and_overlaps_no_other() {
    let sim = &mut Sim::new(CONFIG, 2);
    let client = sim.connect(0);
    set_quota(sim, Quota { tables: Some(2), bytes: Some(QUOTA_BYTES), ..shop() });
    let overlapping = QuotaCommand::Set(Quota { pattern: "*-test".to_owned(), ..shop() });
    assert!(
        matches!(command(sim, overlapping), AdminAnswer::Refused(it) if it.contains("overlaps"))
    );
    let source = sim.create_table("shop-a", None, 1).record();
    let restore = |sim: &mut Sim, name: &str, size| {
        let restore = forebay_core::table::Restore {
            source_table: source.name.clone(),
            backup: None,
            unix_millis: 1,
            job: Some(String::new()),
        };
        let settings = TableSettings { restore: Some(restore), ..Default::default() };
        let record = TableRecord { name: name.to_owned(), ..source.clone() };
        let create = RestoreCommand::Create {
            table: bytes(&settings.add_to(record.to_item())),
            bytes: size,
        };
        sim.call(
            client,
            &AdminRequest { command: &AdminCommand::Restore(Box::new(create)).to_json() },
        )
    };
    assert!(is_over_quota(&restore(sim, "shop-b", QUOTA_BYTES + 1)));
    set_quota(sim, Quota { tables: Some(3), bytes: Some(QUOTA_BYTES), ..shop() });
    restore(sim, "shop-b", QUOTA_BYTES * 3 / 5).table();
    assert!(is_over_quota(&restore(sim, "shop-c", QUOTA_BYTES * 3 / 5)));
    set_quota(sim, Quota { tables: Some(2), ..shop() });
    assert!(is_over_quota(&restore(sim, "shop-c", 1)));
    assert!(is_over_quota(&sim.call(client, &create_table("shop-c", b'S', None, 1))));
    sim.create_table("mail", None, 1);
    sim.call(client, &DeleteTableRequest { name: "shop-a" });
    sim.create_table("shop-c", None, 1);
}

#[test]
fn a_new_index_needs_space_for_its_backfill() {
    let Teams { mut sim, clients, tables } = Teams::full();
    let used_bytes = usage(&mut sim).used_bytes;
    // The table has half of the bytes, so there is space for one copy of it.
    let mut declare = |quota_tenths, names: &[&str], revision| {
        set_quota(&mut sim, Quota { bytes: Some(used_bytes * quota_tenths / 10), ..shop() });
        let index = |name: &&str| Index {
            name: (*name).to_owned(),
            schema: KeySchema::partition_only("v", KeyType::S).into(),
            projected: Projected::All,
            is_local: false,
            declared_capacity: None,
        };
        let features =
            Features { indexes: names.iter().map(index).collect(), ..Features::default() };
        let settings = bytes(
            &TableSettings { revision, features, ..Default::default() }.add_to(Default::default()),
        );
        let table = ConfigureTarget::Existing(tables[0]);
        sim.call(
            clients[0],
            &ConfigureTableRequest { table, settings: &settings, enforce_capacity: false },
        )
    };
    assert!(is_over_quota(&declare(12, &["one"], 1)));
    assert_eq!(declare(17, &["one"], 1).code(), None);
    assert!(is_over_quota(&declare(17, &["one", "two"], 2)));
}

#[test]
fn a_full_quota_stays_full_while_leaders_move() {
    let mut cluster =
        Cluster::with_config(SimConfig { audits: false, shards: 1, ..CONFIG }, 5, &[0, 1, 2], 3);
    let table = cluster.create_table("shop-a", 1);
    let (id, group) = (table.id.0, table.partitions[0].group);
    let quota = QuotaCommand::Set(Quota { bytes: Some(50 * ITEM_BYTES), ..shop() });
    let system_leader = cluster.leader_of(GroupId::SYSTEM);
    assert_eq!(
        cluster.admin(system_leader, &AdminCommand::Quotas(quota)),
        Some(AdminAnswer::Accepted)
    );
    // For six seconds.
    let write = |cluster: &mut Cluster| {
        let is_written = |number: &u64| {
            cluster.millis(100);
            let leader = cluster.leader_of(group);
            cluster
                .ask(leader, &put(id, &large(*number)))
                .is_some_and(|it| it.0 == Kind::WriteReply)
        };
        (0..60).filter(is_written).count()
    };
    assert!(write(&mut cluster) >= 45);
    cluster.millis(10_000);
    for group in [group, GroupId::SYSTEM, group] {
        let old = cluster.leader_of(group);
        cluster.admin(
            old,
            &AdminCommand::MoveLeader { group: group.0, to: 256 * ((old as u32 + 1) % 3) },
        );
        assert_eq!(write(&mut cluster), 0);
        assert_ne!(cluster.leader_of(group), old);
    }
}

#[test]
fn no_right_on_a_table_lifts_an_operators_limit() {
    let sim = &mut Sim::new(CONFIG, 3);
    let (team, operator) = (sim.connect_as(0, "client.app"), sim.connect_as(0, "operator.ada"));
    let table = sim.create_table("shop", None, 1).id.0;
    let declare = |sim: &mut Sim, revision, capacity| {
        let settings =
            TableSettings { revision, declared_capacity: Some(capacity), ..Default::default() };
        let settings = bytes(&settings.add_to(Default::default()));
        let table = ConfigureTarget::Existing(table);
        sim.call(
            team,
            &ConfigureTableRequest { table, settings: &settings, enforce_capacity: true },
        )
        .code()
    };
    assert_eq!(declare(sim, 1, provisioned(5, 5)), None);
    // The operator's limit may equal the one that the team has declared.
    for limit in [provisioned(5, 5), provisioned(2, 2)] {
        capacity(sim, operator, "shop", Some(limit));
        for lifted in [provisioned(900, 900), Capacity::OnDemand] {
            assert_eq!(declare(sim, 2, lifted), Some(ErrorCode::InvalidRequest));
        }
    }
    capacity(sim, operator, "shop", Some(Capacity::Unmetered));
    assert_eq!(declare(sim, 2, provisioned(9, 8)), None);
    pass_seconds(sim, 2);
    let last = lines(sim, Log::Changes).pop().unwrap();
    assert!(
        last.starts_with("client.app Accepted UpdateTable") && last.contains("9 read units and 8"),
        "{last}"
    );
}

/// Sums counters over nodes and restarts, as Prometheus's `increase` does.
#[derive(Default)]
struct Scraper(Vec<(Arc<ShardMetrics>, [u64; 2])>);

impl Scraper {
    /// Returns the table's half units of reads and of writes so far, and its bytes on the running nodes.
    fn scrape(&mut self, cluster: &Cluster) -> ([u64; 2], u64) {
        let mut stored_bytes = 0;
        for place in (0..cluster.nodes.len()).filter(|it| cluster.is_up(*it)) {
            let metrics = cluster.nodes[place].metrics.clone().unwrap();
            let all = TableUsage::sum(std::iter::once(&metrics.usage));
            let usage = all.get(&("ledger".to_owned(), "table")).copied().unwrap_or_default();
            stored_bytes += usage.stored_bytes.unwrap_or(0);
            self.0.retain(|it| !Arc::ptr_eq(&it.0, &metrics));
            self.0.push((metrics, [usage.read_half_units, 2 * usage.write_units]));
        }
        ([0, 1].map(|at| self.0.iter().map(|it| it.1[at]).sum()), stored_bytes)
    }
}

#[test]
fn the_metrics_units_equal_the_consumed_capacity_through_a_split_and_a_leaders_death() {
    const ITEMS: u64 = 300;
    let mut cluster = Cluster::new(7, &[0, 1, 2], 3);
    let table = cluster.create_table("ledger", 1);
    let (id, group): (u64, GroupId) = (table.id.0, table.partitions[0].group);
    let (mut consumed, mut scraper, mut place) = ([0; 2], Scraper::default(), 0);
    let envelope = Envelope { report: Report::Table, ..Envelope::EMPTY };
    let mut dead = 0;
    // So long that the units which a node has not published before its death are below 1 %.
    for number in 0..4 * ITEMS {
        match number {
            300 => drop(cluster.halve(group)),
            600 => {
                dead = cluster.leader_of(group);
                scraper.scrape(&cluster);
                cluster.kill(dead);
            }
            900 => cluster.start(dead),
            _ => {}
        }
        let mut frames = [SendBuf::new(), SendBuf::new()];
        frame::append_with(
            &mut frames[0],
            1,
            &envelope,
            &get(id, &key(&(number % ITEMS).to_string())),
        );
        frame::append_with(&mut frames[1], 1, &envelope, &put(id, &large(number % ITEMS)));
        for (frame, consumed) in frames.iter().zip(&mut consumed) {
            let is_served = (0..1_000).any(|_| {
                let reply = cluster.is_up(place).then(|| cluster.send(place, frame)).flatten();
                let is_served =
                    reply.is_some_and(|it| matches!(it.0, Kind::GetReply | Kind::WriteReply));
                if !is_served {
                    place = (place + 1) % 3;
                    cluster.millis(5);
                }
                is_served
            });
            assert!(is_served, "request {number}");
            *consumed += cluster.envelope.get().consumed.unwrap().halves;
        }
        cluster.millis(40);
    }
    cluster.millis(3_000);
    let (counted, stored_bytes) = scraper.scrape(&cluster);
    println!(
        "half units of reads and writes: {counted:?} in the metrics, {consumed:?} in the replies"
    );
    assert!((0..2).all(|at| 100 * counted[at].abs_diff(consumed[at]) <= consumed[at]));
    assert!(
        (ITEMS * ITEM_BYTES..ITEMS * ITEM_BYTES * 11 / 10).contains(&stored_bytes),
        "{stored_bytes}"
    );
}
