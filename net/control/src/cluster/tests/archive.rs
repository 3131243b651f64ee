//! The cluster's archive in the system group.

use super::*;
use crate::cluster::archive::protocol::{
    ArchiveSettings, ArchiverReport, Hold, HoldCommand, Holder, retired_name,
};

pub(super) fn start(
    world: &mut World,
    url: &str,
    retention_days: u32,
) -> Result<(String, u32), String> {
    let settings = ArchiveSettings {
        full_read_days: None,
        url: url.to_owned(),
        endpoint: None,
        region: None,
        path_style: None,
        instance_credentials: false,
        interval_millis: 10_000,
        retention_days,
        backlog_bytes: 1 << 30,
        copy_bytes_per_second: 1 << 20,
        verify_seconds: 3600,
        verify_bytes_per_second: 1 << 20,
    };
    world.state.archiving.start(&mut world.state.context, settings, [1; 16])?;
    world.turn();
    world.lead_anew();
    let stored = world.state.archiving.archive().expect("it survives a change of leader");
    assert_eq!((stored.cluster_id, stored.is_on), ([7; 16], true));
    Ok((stored.settings.url.clone(), stored.settings.retention_days))
}

impl World {
    fn hold_command(&mut self, command: HoldCommand) -> Vec<Hold> {
        self.state.archiving.hold_command(&mut self.state.context, &self.state.catalog, command)
    }

    fn check_deletable(&self, table: TableId) -> Result<(), String> {
        self.state.archiving.check_deletable(&self.state.catalog, table)
    }
}

#[test]
fn settings_can_change_at_any_time_but_the_location_only_after_a_stop() {
    let mut world = World::new();
    assert_eq!(start(&mut world, "/a", 35), Ok(("/a".to_owned(), 35)));
    assert_eq!(start(&mut world, "/a", 90), Ok(("/a".to_owned(), 90)));
    assert_eq!(start(&mut world, "/b", 1), Ok(("/a".to_owned(), 90)));
    world.state.archiving.stop(&mut world.state.context).unwrap();
    assert_eq!(start(&mut world, "/b", 1), Ok(("/b".to_owned(), 1)));
}

#[test]
fn a_copy_of_all_nodes_leaves_the_folder_before_it_can_claim_it() {
    let mut world = World::new();
    start(&mut world, "/a", 35).unwrap();
    // Returns whether claims wait, and the number of forks.
    let mut restart = |directories: &[u64], accepts_copy| {
        world.turn();
        world.lead_anew();
        for (node, &directory_id) in (0..).zip(directories) {
            let report = ArchiverReport {
                node_id: [node; 16],
                directory_id,
                accepts_copy,
                ..ArchiverReport::default()
            };
            world.state.note_archiver(report, world.now).unwrap();
            world.state.archiving.check_directories(&mut world.state.context, 1).unwrap();
        }
        (
            world.state.archiving.may_be_copy(),
            world.state.archiving.archive().unwrap().ancestors.len(),
        )
    };
    assert_eq!(restart(&[1, 1, 1], false), (false, 0));
    assert_eq!(restart(&[2], false), (true, 0));
    assert_eq!(restart(&[2, 1], false), (false, 0), "one node has a new disk");
    assert_eq!(restart(&[2, 2, 2], false), (false, 0), "and then the others");
    assert_eq!(restart(&[3, 3, 3], true), (false, 0));
    assert_eq!(restart(&[4, 4, 4], false), (false, 1));
}

#[test]
fn a_shorter_retention_applies_once_every_nodes_configuration_agrees() {
    let mut world = World::new();
    start(&mut world, "/a", 35).unwrap();
    assert_eq!(start(&mut world, "/a", 1).unwrap().1, 35);
    let mut report = |node: u8, retention_days| {
        let report =
            ArchiverReport { node_id: [node; 16], retention_days, ..ArchiverReport::default() };
        world.state.note_archiver(report, world.now).unwrap();
        world.state.archiving.archive().unwrap().settings.retention_days
    };
    assert_eq!([report(0, Some(1)), report(1, Some(1))], [35, 35], "node 2 is down");
    assert_eq!(report(2, None), 35, "it runs an older release");
    assert_eq!(report(2, Some(35)), 35);
    assert_eq!(report(2, Some(7)), 7);
    assert_eq!(report(2, Some(0)), 1, "it has no section");
    assert_eq!([report(0, Some(0)), report(1, Some(0))], [1, 1]);
}

/// A world with an archive, and a table whose deletion has just begun.
fn deleting() -> (World, TableId) {
    let mut world = World::new();
    start(&mut world, "/a", 35).unwrap();
    let table = world.create("table", 2);
    world.settle();
    world.answers.clear();
    world.state.delete(table);
    (world, table)
}

#[test]
fn a_deleted_table_waits_for_the_archive_while_its_name_is_free() {
    let (mut world, old) = deleting();
    world.away = [1, 2].map(|node| peer_of(node, ShardId(0))).into();
    (0..5000).for_each(|_| world.turn());
    assert!(world.answers.is_empty(), "two nodes may still take writes");
    world.away.pop_first();
    (0..100).for_each(|_| world.turn());
    assert_eq!((world.answers.len(), world.state.catalog.names_after("").count()), (1, 0));

    world.away.clear();
    let new = world.create("table", 1);
    for _ in 0..2 {
        (0..10_000).for_each(|_| world.turn());
        world.lead_anew();
    }
    assert_eq!(world.state.catalog.named(&retired_name(old.0)).unwrap().name, "table");
    assert_eq!(
        (world.state.archive_state(world.now).deleting, world.groups.len()),
        (vec![old.0], 9)
    );
    world.state.table_flushed(old);
    world.settle();
    assert_eq!(world.state.catalog.named("table").unwrap().id, new);
    assert_eq!((world.groups.len(), world.items.len()), (3, 3));
}

#[test]
fn a_deleted_table_keeps_its_name_while_only_log_replicas_confirm_that_a_partition_is_closed() {
    let mut world = World::new();
    start(&mut world, "/a", 35).unwrap();
    let table = world.create("table", 1);
    world.settle();
    let record = world.state.catalog.get(table).unwrap().partitions.get(0).clone();
    let mut configuration = record.members.configuration;
    let [storage, others @ ..] = record.members.configuration.members() else { panic!() };
    for &forebay_core::paxos::Member { id, peer, az, .. } in others {
        for change in [MemberChange::Demote { id }, MemberChange::AddLogReplica { id, peer, az }] {
            configuration = configuration.changed(change, 3).unwrap();
        }
    }
    let at = ConfigurationAt { slot: Slot(4), configuration };
    let report =
        GroupReport { group: record.group, ballot: Ballot(4), at, marks: Marks::default() };
    assert!(world.state.reported(storage.peer, report));
    world.away = [storage.peer].into();
    world.state.delete(table);
    (0..4000).for_each(|_| world.turn());
    assert!(world.state.catalog.named("table").is_some());
    world.away.clear();
    (0..100).for_each(|_| world.turn());
    assert!(world.state.catalog.is_retired(table));
}

#[test]
fn a_new_leader_completes_a_retirement_and_the_end_of_archiving_drops_the_table() {
    let (mut world, table) = deleting();
    world.turn();
    let before = world.items.clone();
    (0..4000).for_each(|_| world.turn());
    // The removal of the item under its name was never chosen.
    world.items.extend(before);
    world.lead_anew();
    assert!(world.state.catalog.is_retired(table) && world.state.catalog.named("table").is_none());
    world.state.archiving.stop(&mut world.state.context).unwrap();
    world.settle();
    assert_eq!((world.groups.len(), world.items.len()), (0, 1));
}

#[test]
fn a_deletion_ends_once_a_partitions_majority_is_removed() {
    let (mut world, table) = deleting();
    world.away = (0..3).map(|node| peer_of(node, ShardId(0))).collect();
    let mut nodes = topology();
    for (place, deleting) in [(1, vec![table.0]), (2, Vec::new())] {
        nodes = Arc::new(nodes.struck_out(place).unwrap());
        world.state.set_nodes(Arc::clone(&nodes));
        (0..4000).for_each(|_| world.turn());
        assert_eq!(world.state.archive_state(world.now).deleting, deleting);
    }
    world.away.clear();
    world.settle();
    assert!(world.state.catalog.table(table).is_none());
}

#[test]
fn a_retired_tables_members_can_be_replaced() {
    let (mut world, table) = deleting();
    (0..4000).for_each(|_| world.turn());
    let group = world.groups.first().unwrap().0;
    grow(&mut world, group, 5);
    world.turn();
    world.lead_anew();
    assert!(world.state.catalog.is_retired(table));
    assert_eq!(world.state.catalog.written(group), Some(Slot(5)));
}

#[test]
fn definitions_come_in_pages_and_again_only_if_they_have_changed() {
    let mut world = World::new();
    (0..200).for_each(|number| _ = world.create(&format!("table-{number}"), 1));
    world.settle();
    let known = world.state.archive_state(world.now).generation.unwrap();
    world.create("new", 1);
    world.settle();
    let sent = |world: &World| {
        let page = |after| {
            Some(world.state.archiving.definitions(&world.state.catalog, known, after))
                .filter(|it| !it.is_empty())
        };
        let pages = std::iter::successors(page(0), |before| page(before.last()?.0));
        Vec::from_iter(pages.map(|page| page.iter().filter(|(_, item)| item.is_some()).count()))
    };
    assert_eq!(sent(&world), [1]);
    world.lead_anew();
    assert!(sent(&world).len() > 1 && sent(&world).iter().sum::<usize>() == 201);
}

#[test]
fn a_new_leader_does_not_wait_for_the_flush_of_dropped_partitions() {
    let (mut world, table) = deleting();
    world.turn();
    world.away.insert(peer_of(1, ShardId(0)));
    world.state.table_flushed(table);
    (0..10).for_each(|_| world.turn());
    world.lead_anew();
    assert!(world.state.archive_state(world.now).deleting.is_empty());
    world.away.clear();
    world.settle();
    assert!(world.groups.is_empty());
}

/// Whether the system group has taken the hold of a backup with this id.
fn hold(world: &mut World, table: TableId, id: &str) -> bool {
    let holder = Holder::Backup("last".to_owned());
    let hold = Hold { table: table.0, id: id.to_owned(), holder, secured_micros: None };
    let is_held = !world.hold_command(HoldCommand::Add(hold)).is_empty();
    world.turn();
    is_held
}

/// A world with an archive, and a table that is excluded from it.
fn excluded() -> (World, TableId) {
    let mut world = World::new();
    start(&mut world, "/a", 35).unwrap();
    let table = world.create("table", 2);
    world.settle();
    let settings = TableSettings { revision: 1, archive_disabled: true, ..Default::default() };
    world.state.store_settings(table, settings, None, 1).unwrap();
    world.settle();
    (world, table)
}

#[test]
fn an_excluded_table_cannot_be_deleted_under_any_leader_until_its_backups_are_secured_or_cancelled()
{
    let (mut world, table) = excluded();
    assert!(hold(&mut world, table, "1") && hold(&mut world, table, "2"));
    let secure = HoldCommand::Secure { table: table.0, id: Some("1".to_owned()), time_micros: 5 };
    for (id, command) in [("1", secure), ("2", HoldCommand::Release("2".to_owned()))] {
        world.lead_anew();
        let reason = world.check_deletable(table).unwrap_err();
        assert!(reason.starts_with(&format!("backup last ({id})")), "{reason}");
        assert!(reason.ends_with(&format!("`forebay jobs cancel table backup {id} --yes`")));
        world.hold_command(command);
        world.turn();
    }
    world.lead_anew();
    assert_eq!(world.check_deletable(table), Ok(()));
    assert_eq!(world.hold_command(HoldCommand::List(None))[0].secured_micros, Some(5));
    world.state.delete(table);
    assert!(!hold(&mut world, table, "3"), "the deletion came first");
}

#[test]
fn full_disks_do_not_drop_a_deleted_table_that_a_backup_still_needs() {
    let mut world = World::new();
    start(&mut world, "/a", 35).unwrap();
    let table = world.create("table", 2);
    world.settle();
    assert!(hold(&mut world, table, "1"));
    assert_eq!(world.check_deletable(table), Ok(()), "the archive will get its items");
    world.state.delete(table);
    world.turn();
    for (seconds, deleting) in [(0..70, vec![table.0]), (70..140, Vec::new())] {
        for second in seconds {
            world.state.retired_lacks_space(table, world.now + second * Nanos::PER_SECOND);
        }
        assert_eq!(world.state.archive_state(world.now).deleting, deleting);
        world.hold_command(HoldCommand::Release("1".to_owned()));
    }
}

#[test]
fn a_backup_plan_keeps_its_tables_in_the_archive_under_any_leader() {
    use forebay_core::archive::{BackupPlan, PlanCommand};

    let (mut world, table) = excluded();
    let (name, tables) = ("daily".to_owned(), vec!["ta*".to_owned()]);
    let plan =
        BackupPlan { name, tables, start_micros: 0, interval_seconds: 1, retention_seconds: 1 };
    let command = |world: &mut World, command| {
        let SystemState { archiving, context, catalog, .. } = &mut world.state;
        let plans = archiving.plan_command(context, catalog, command);
        world.turn();
        plans
    };
    let exclude = |world: &mut World, revision, archive_disabled| {
        let settings = TableSettings { revision, archive_disabled, ..Default::default() };
        let stored = world.state.store_settings(table, settings, None, 1);
        world.settle();
        stored
    };
    let put = PlanCommand::Put(plan.clone());
    assert!(command(&mut world, put.clone()).unwrap_err().contains("archive include table"));
    assert_eq!(exclude(&mut world, 2, false), Ok(true));
    command(&mut world, put).unwrap();
    world.lead_anew();
    assert_eq!(command(&mut world, PlanCommand::List), Ok(vec![plan]));
    assert!(
        matches!(exclude(&mut world, 3, true), Err(NotStored::Invalid(it)) if it.contains("plan daily"))
    );
    assert_eq!(command(&mut world, PlanCommand::Delete("daily".to_owned())), Ok(Vec::new()));
    assert_eq!(exclude(&mut world, 3, true), Ok(true));
}

forebay_core::catches! {
    DeleteUnderBackup => an_excluded_table_cannot_be_deleted_under_any_leader_until_its_backups_are_secured_or_cancelled,
}
