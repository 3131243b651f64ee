//! The decisions, from made-up surveys. The simulator runs whole recoveries.

use forebay_control::recover::{
    Activity, Bytes, CatalogImage, OpenTransaction, PHANTOM, ReplicaDetails, ReplicaId,
    ReplicaReport, Source, TableImage,
};
use forebay_core::archive::{ArchiveSettings, ClusterArchive};
use forebay_core::ids::{Ballot, GroupId, Slot, TableId};
use forebay_core::liveness::Peer;
use forebay_core::paxos::{Az, Configuration, ConfigurationAt, MemberId};
use forebay_core::routing::KeyRange;
use forebay_core::table::{KeySchema, KeyType, TableRecord, TableSettings, TableStatus};

use crate::origin::{Archived, doubted_micros, seal};
use crate::quorums::{Quorum, judge};
use crate::ranges::lost;
use crate::reconcile::{follow_shards, merge_copies, merge_named_archive, sole_record};

const TABLE: TableId = TableId(1);

fn halves() -> [KeyRange; 2] {
    [KeyRange::of_hashes(0, 99), KeyRange::of_hashes(100, u64::MAX)]
}

/// The replica on `node` of a group with members on `nodes`.
fn replica(group: u64, node: u32, nodes: [u32; 3]) -> ReplicaReport {
    let member = |node: u32| (MemberId(group * 100 + u64::from(node)), Peer(node * 256), Az(0));
    let configuration = Configuration::bootstrap(&nodes.map(member), 1).unwrap();
    ReplicaReport {
        id: ReplicaId { group: GroupId(group), member: member(node).0, peer: member(node).1 },
        table: TABLE,
        range: KeyRange::ALL,
        epoch: 1,
        parent: None,
        activity: Activity::Voting,
        configurations: vec![ConfigurationAt { slot: Slot(0), configuration }],
        promised: Ballot(1),
        trimmed: Slot(0),
        last: Slot(10),
        log_end: None,
        applied: Some(Slot(10)),
        revision: 0,
        is_corrupt: false,
        transactions: Vec::new(),
    }
}

fn serving_half(group: u64, half: usize) -> ReplicaReport {
    let range = halves()[half].clone();
    ReplicaReport { range, epoch: 2, activity: Activity::Serving, ..replica(group, 3, [3, 4, 5]) }
}

fn catalog(id: TableId, status: TableStatus) -> CatalogImage {
    let record = TableRecord {
        id,
        name: "orders".to_owned(),
        schema: KeySchema::partition_only("id", KeyType::S),
        hash_seed: [0; 16],
        status,
        created_unix_millis: 100 - id.0,
        founded: false,
        capacity: None,
    };
    CatalogImage {
        tables: [(
            id,
            TableImage { record, settings: TableSettings::default(), is_retired: false },
        )]
        .into(),
        partitions: [(id, vec![sole_record(id, &KeyRange::ALL, (GroupId(7), 1), PHANTOM)])].into(),
        ..CatalogImage::default()
    }
}

fn lost_ranges(replicas: Vec<ReplicaReport>) -> Vec<KeyRange> {
    let catalog = catalog(TABLE, TableStatus::Active);
    lost(&catalog, &judge(replicas)).remove(&TABLE).unwrap_or_default()
}

#[test]
fn a_range_is_lost_with_one_replica_or_none() {
    let [a, b] = [0, 1].map(|node| replica(7, node, [0, 1, 2]));
    assert_eq!(lost_ranges(vec![]), [KeyRange::ALL]);
    assert_eq!(lost_ranges(vec![a.clone()]), [KeyRange::ALL]);
    assert_eq!(lost_ranges(vec![a, b]), []);
}

#[test]
fn a_survivor_that_missed_a_move_does_not_count_against_the_new_members() {
    let mut replicas = Vec::from([3, 4].map(|node| replica(7, node, [2, 3, 4])));
    replicas.iter_mut().for_each(|it| it.configurations[0].slot = Slot(9));
    replicas.push(replica(7, 0, [0, 1, 2]));
    assert_eq!(lost_ranges(replicas), []);
}

#[test]
fn a_survivor_that_missed_a_split_gets_only_the_half_without_a_quorum() {
    assert_eq!(lost_ranges(vec![replica(7, 0, [0, 1, 2]), serving_half(9, 1)]), halves()[..1]);
}

#[test]
fn a_child_waits_for_the_member_that_its_parent_has_yet_to_create() {
    let child = ReplicaReport {
        parent: Some(GroupId(7)),
        range: halves()[1].clone(),
        ..replica(9, 0, [0, 1, 2])
    };
    assert_eq!(judge([child.clone()])[&GroupId(9)].quorum, Quorum::Lost);
    assert_eq!(judge([child, replica(7, 1, [0, 1, 2])])[&GroupId(9)].quorum, Quorum::Electing);
}

#[test]
fn an_unchosen_split_never_gives_two_partitions_one_id() {
    let mut parent = replica(7, 0, [0, 1, 2]);
    parent.configurations.push(parent.configurations[0]);
    for (child, is_risky) in [(None, false), (Some(serving_half(9, 1)), true)] {
        let groups = judge(child.into_iter().chain([parent.clone()]));
        assert_eq!(groups[&GroupId(7)].may_split_twice(&groups), is_risky);
    }
    let mut catalog = catalog(TABLE, TableStatus::Active);
    let id = catalog.partitions[&TABLE][0].group;
    follow_shards(&mut catalog, &judge([serving_half(id.0, 1)]), 0);
    assert_eq!(catalog.partitions[&TABLE].iter().filter(|it| it.group == id).count(), 1);
}

#[test]
fn a_definition_from_the_archive_gets_a_feature_state_or_keeps_the_known_one() {
    let (mut known, mut archived) = (CatalogImage::default(), catalog(TABLE, TableStatus::Active));
    for revision in [1, 2] {
        let settings = &mut archived.tables.get_mut(&TABLE).unwrap().settings;
        (settings.revision, settings.features.stream_view) =
            (revision, Some(forebay_core::table::StreamView::KeysOnly));
        crate::reconcile::merge_archived(&mut known, &archived, revision * 5_000);
        let settings = &known.tables[&TABLE].settings;
        assert_eq!(
            (settings.revision, settings.feature_state.stream().map(|it| it.created)),
            (revision, Some(7_000))
        );
    }
}

#[test]
fn the_archive_brings_back_no_table_whose_kept_stream_proves_its_deletion() {
    use forebay_core::table::{DeletedBase, Derived};
    let (stream, archived) = (TableId(2), catalog(TABLE, TableStatus::Active));
    let mut known = catalog(stream, TableStatus::Active);
    let TableImage { record, settings, .. } = known.tables.get_mut(&stream).unwrap();
    settings.derived = Some(Derived { table: TABLE.0, created: 0, index: None, is_ready: true });
    settings.deleted_base = Some(Box::new(DeletedBase {
        name: record.name.clone(),
        schema: record.schema.clone(),
        streams: Vec::new(),
        revision: 1,
        is_complete: true,
    }));
    crate::reconcile::merge_archived(&mut known, &archived, 0);
    assert!(known.tables.keys().eq([&stream]));
}

#[test]
fn a_lease_without_followers_is_no_quorum() {
    let leader = ReplicaReport { activity: Activity::Serving, ..replica(7, 0, [0, 1, 2]) };
    assert_eq!(judge([leader.clone()])[&GroupId(7)].quorum, Quorum::Electing);
    assert_eq!(judge([leader, replica(7, 1, [0, 1, 2])])[&GroupId(7)].quorum, Quorum::Live);
}

#[test]
fn a_log_joins_the_candidate_only_without_a_gap() {
    for (trimmed, count) in [(10, 2), (11, 1)] {
        let state = replica(7, 0, [0, 1, 2]);
        let log = ReplicaReport {
            applied: None,
            trimmed: Slot(trimmed),
            last: Slot(20),
            ..replica(7, 3, [0, 1, 3])
        };
        let (leader, survivors) = judge([state.clone(), log])[&GroupId(7)].candidate().unwrap();
        assert_eq!((leader, survivors.len()), (state.id, count));
    }
}

#[test]
fn a_replica_without_a_vote_continues_the_group_if_its_log_reaches_furthest() {
    let ending = |node, (origin, last)| ReplicaReport {
        last: Slot(last),
        log_end: Some((Ballot(origin), Slot(last))),
        ..replica(7, node, [0, 1, 2])
    };
    for (voter, put_back, is_donor) in [
        ((1, 12), (1, 13), true),
        ((1, 12), (1, 12), false),
        // The longer log is a deposed leader's.
        ((1, 20), (2, 12), true),
        ((2, 12), (1, 20), false),
        // Without both origins, only the slots can be compared.
        ((0, 20), (2, 12), false),
    ] {
        let ended = ending(1, put_back);
        let ended = ReplicaReport { activity: Activity::Ended, configurations: vec![], ..ended };
        let group = &judge([ending(0, voter), ended.clone()])[&GroupId(7)];
        assert_eq!(group.donor(true), is_donor.then_some(&ended), "{voter:?}, {put_back:?}");
        assert_eq!(group.candidate().is_none(), is_donor, "{voter:?}, {put_back:?}");
    }
    let voter = ending(0, (1, 12));
    let group = &judge([voter.clone()])[&GroupId(7)];
    assert_eq!(group.donor(false), Some(&voter), "a voter that must not be forced");
}

#[test]
fn an_old_catalog_learns_of_splits_and_finished_creations() {
    let mut catalog = catalog(TABLE, TableStatus::Creating);
    follow_shards(&mut catalog, &judge([serving_half(7, 0), serving_half(9, 1)]), 0);
    let record = &catalog.tables[&TABLE].record;
    assert_eq!((record.status, record.founded), (TableStatus::Active, true));
    let listed = catalog.partitions[&TABLE].iter().map(|it| (it.group.0, it.range.clone()));
    assert!(listed.eq([7, 9].into_iter().zip(halves())));
}

#[test]
fn a_later_table_takes_the_name_of_its_deleted_namesake() {
    let (mut old, groups) = (catalog(TableId(5), TableStatus::Active), judge([serving_half(9, 1)]));
    merge_copies(&mut old, &[catalog(TABLE, TableStatus::Active)], &groups);
    follow_shards(&mut old, &groups, 0);
    let states = old.tables.values().map(|it| (it.record.status, it.is_retired));
    assert!(states.eq([(TableStatus::Active, false), (TableStatus::Deleting, true)]));
    assert!(KeyRange::cover_all(old.partitions[&TABLE].iter().map(|it| &it.range)));
}

#[test]
fn the_archive_replaces_a_survivor_only_if_it_can_restore_a_write_that_the_survivor_lacks() {
    const SECOND: u64 = 1_000_000;
    // The survivor's chosen and last record; the archive's last write, and its restorable time.
    let choose = |survivor: Option<(u64, u64)>, (written, restorable): (u64, u64), is_held| {
        let survivor = survivor.map(|(chosen, last)| ReplicaDetails {
            chosen_micros: chosen * SECOND,
            feed_micros: last * SECOND,
            ..ReplicaDetails::default()
        });
        let archived = Archived {
            restorable_micros: restorable * SECOND,
            written_micros: written * SECOND,
            is_held,
            missed_run_micros: None,
            is_fed: true,
            is_former: false,
            newest_micros: 200 * SECOND,
        };
        let seal = seal(survivor.as_ref(), Some(archived), 1_000 * SECOND);
        (seal.source, seal.complete_micros.map(|it| it / SECOND))
    };
    let (follower, forced, restarted) = (Some((100, 100)), Some((100, 180)), Some((0, 180)));
    assert_eq!(choose(None, (80, 90), Some(false)), (Source::Archive, Some(90)));
    assert_eq!(choose(follower, (100, 150), Some(true)), (Source::Replica, Some(150)));
    for survivor in [follower, forced] {
        assert_eq!(choose(survivor, (80, 90), Some(true)), (Source::Replica, Some(100)));
        assert_eq!(choose(survivor, (120, 90), Some(false)), (Source::Replica, Some(100)));
        assert_eq!(choose(survivor, (120, 150), Some(false)), (Source::Archive, Some(150)));
    }
    for survivor in [forced, restarted] {
        assert_eq!(choose(survivor, (120, 150), Some(true)), (Source::Replica, Some(150)));
        assert_eq!(choose(survivor, (120, 119), Some(false)), (Source::Archive, Some(119)));
    }
    assert_eq!(choose(restarted, (80, 90), Some(true)), (Source::Replica, Some(90)));
    assert_eq!(choose(restarted, (120, 10), Some(false)), (Source::Replica, None));
    assert_eq!(choose(restarted, (120, 120), None), (Source::Replica, None));
    assert_eq!(choose(follower, (120, 150), None), (Source::Archive, Some(150)));
    let without_feed = Some((0, 0));
    assert_eq!(choose(without_feed, (120, 10), Some(false)), (Source::Replica, None));
    assert_eq!(choose(without_feed, (120, 150), Some(false)), (Source::Archive, Some(150)));
    let with_remote_clock = Some((160, 100));
    assert_eq!(choose(with_remote_clock, (120, 150), Some(false)), (Source::Archive, Some(150)));
    assert_eq!(seal(None, None, 1_000).source, Source::Empty);
}

#[test]
fn a_survivor_that_was_split_off_after_its_table_left_the_archive_is_kept() {
    let survivor = ReplicaDetails { current_micros: 7_000_000, ..ReplicaDetails::default() };
    let stopped = Archived {
        restorable_micros: 100,
        written_micros: 100,
        is_held: None,
        missed_run_micros: None,
        is_fed: false,
        is_former: false,
        newest_micros: 100,
    };
    let seal = seal(Some(&survivor), Some(stopped), 9_000_000);
    assert_eq!((seal.source, seal.complete_micros), (Source::Replica, Some(2_000_000)));
}

#[test]
fn the_archive_replaces_a_survivor_without_a_feed_once_a_missed_run_is_restorable() {
    let source = |restorable_micros, is_held, transaction_floor_micros| {
        let survivor = ReplicaDetails { transaction_floor_micros, ..ReplicaDetails::default() };
        let archived = Archived {
            restorable_micros,
            written_micros: 900_000_000,
            is_held,
            missed_run_micros: Some(99),
            is_fed: true,
            is_former: false,
            newest_micros: 900_000_000,
        };
        seal(Some(&survivor), Some(archived), 1_000_000_000).source
    };
    // The run is of its own group, or of the parent whose split was never chosen.
    for is_held in [Some(false), None] {
        assert_eq!(source(99, is_held, 0), Source::Replica);
        assert_eq!(source(100, is_held, 0), Source::Archive);
        assert_eq!(source(100, is_held, 101), Source::Replica, "a recovery has abandoned the run");
    }
}

#[test]
fn a_named_archive_stands_in_only_if_no_survivor_knows_of_one() {
    let archive = |id| ClusterArchive {
        cluster_id: [id; 16],
        started_by: [0; 16],
        is_on: false,
        settings: ArchiveSettings::default(),
        ancestors: Vec::new(),
        claims: Default::default(),
    };
    let mut catalog = CatalogImage::default();
    assert!(merge_named_archive(&mut catalog, None).unwrap().contains("add --archive"));
    assert!(merge_named_archive(&mut catalog, Some(&archive(1))).is_some());
    assert_eq!(merge_named_archive(&mut catalog, Some(&archive(2))), None);
    assert_eq!(catalog.archive, Some(archive(1)));
}

#[test]
fn a_folder_that_the_cluster_has_left_replaces_no_survivor() {
    let survivor =
        ReplicaDetails { feed_micros: 50, chosen_micros: 50, ..ReplicaDetails::default() };
    let former = Archived {
        restorable_micros: 100,
        written_micros: 100,
        is_held: Some(false),
        missed_run_micros: None,
        is_fed: true,
        is_former: true,
        newest_micros: 100,
    };
    let kept = seal(Some(&survivor), Some(former), 1_000);
    assert_eq!((kept.source, kept.complete_micros), (Source::Replica, Some(50)));
    assert_eq!(seal(None, Some(former), 1_000).source, Source::Archive);
}

#[test]
fn a_repeated_recovery_keeps_the_sealed_estimate() {
    let first = seal(
        Some(&ReplicaDetails { current_micros: 7_000_000, ..ReplicaDetails::default() }),
        None,
        9_000_000,
    );
    let second = seal(
        Some(&ReplicaDetails { seal: Some(first), ..ReplicaDetails::default() }),
        None,
        20_000_000,
    );
    assert_eq!((second.complete_micros, second.is_estimate), (Some(2_000_000), true));
}

#[test]
fn timestamps_continue_above_those_that_a_wrong_clock_has_left() {
    let survivor = ReplicaDetails {
        queue_micros: 1 << 40,
        chosen_micros: 1 << 40,
        ..ReplicaDetails::default()
    };
    let seal = seal(Some(&survivor), None, 1_000);
    assert!(seal.floor_micros > (1 << 40) + 1_000_000);
    assert_eq!(seal.complete_micros, None);
}

#[test]
fn the_lost_members_runs_are_doubted_from_the_first_lock_whose_home_is_in_a_table_with_a_loss() {
    let open = |home_table, prepared_micros, keys| OpenTransaction {
        start_micros: 1,
        id: 1,
        prepared_micros,
        home_table,
        keys: vec![Bytes(vec![1]); keys],
    };
    let doubted = |open: &[OpenTransaction]| doubted_micros(open.iter(), |it| it == TABLE);
    // One has no locks left, and the other's home is intact.
    let harmless = [open(TABLE.0, 20, 0), open(2, 10, 1)];
    assert_eq!(doubted(&harmless), None);
    let waiting = [open(TABLE.0, 45, 1), open(TABLE.0, 40, 2)];
    assert_eq!(doubted(&[harmless, waiting].concat()), Some(41));
}
