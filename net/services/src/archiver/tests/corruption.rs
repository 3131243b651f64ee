//! Missing, corrupt and conflicting objects, and live replicas that differ from the archive.

use forebay_archive::format::{Section, seal, unseal};
use forebay_core::changes::feed::push_record;

use super::*;

/// Archives two seconds of writes. Returns a time before them, a segment from their middle, and a time after them.
async fn archive_some(setup: &Setup) -> (u64, String, u64) {
    let before = setup.settle().await;
    setup.write_for(1000).await;
    let segment = setup.paths("/log/").pop().unwrap();
    setup.write_for(1000).await;
    (before, segment, setup.settle().await)
}

/// Stores an index, as maintenance does.
async fn index(setup: &Setup) {
    let options =
        MaintenanceOptions { verify_interval: Duration::MAX, ..MaintenanceOptions::default() };
    verify(&setup.archive, TABLE, STORE).await.unwrap();
    let maintenance = Maintenance::new(setup.archive.clone(), setup.client(0..NODES), options);
    beside(setup.maintain(&maintenance), setup.world.pause(1000)).await;
    assert_eq!((maintenance.statuses().len(), maintenance.last_error()), (1, None));
}

type Corruption = fn(&Setup, &str);

const CORRUPTIONS: [Corruption; 5] = [
    |setup, path| drop(setup.world.objects.contents().remove(path)),
    |setup, path| _ = setup.world.objects.contents().get_mut(path).unwrap().pop(),
    |setup, path| setup.world.objects.contents().get_mut(path).unwrap()[150] ^= 4,
    // Another object of the same kind.
    |setup, path| {
        let other = setup.paths(&path[..60]).into_iter().find(|other| other != path).unwrap();
        let mut objects = setup.world.objects.contents();
        let other = objects[&other].clone();
        objects.insert(path.to_owned(), other);
    },
    // The same contents, from another cluster.
    |setup, path| {
        let mut objects = setup.world.objects.contents();
        let foreign = seal(&path.replacen("c1", "c2", 1), &unseal(path, &objects[path]).unwrap());
        objects.insert(path.to_owned(), foreign);
    },
];

#[test]
fn a_lost_segment_fails_restores_after_it_and_leads_to_a_new_base() {
    for (number, corrupt) in CORRUPTIONS.into_iter().enumerate() {
        for is_indexed in [false, true] {
            let setup = Setup::new(1);
            setup.run(async |_| {
                let (before, segment, after) = archive_some(&setup).await;
                if is_indexed {
                    index(&setup).await;
                } else {
                    setup.world.objects.contents().retain(|path, _| !path.contains("/outlines/"));
                }
                corrupt(&setup, &segment);
                setup.restore(before).await.unwrap();
                match setup.restore(after).await.unwrap_err() {
                    Error::NotRestorable { cause: GapCause::Lost, .. } if !is_indexed => {}
                    Error::LostRecords { .. } if is_indexed => {}
                    error => panic!("{error}"),
                }
                let problems = verify(&setup.archive, TABLE, STORE).await.unwrap().problems;
                assert!(!problems.is_empty());
                assert_eq!(
                    problems.iter().any(|it| it.contains(&segment)),
                    number > 0,
                    "{problems:?}"
                );

                setup.write_for(1000).await;
                setup.restore(setup.settle().await).await.unwrap();
                assert_eq!(setup.gap_causes().await, [GapCause::Lost]);
                verify(&setup.archive, TABLE, STORE).await.unwrap();
                assert_eq!(setup.paths("/requests/"), [""; 0]);
            });
        }
    }
}

#[test]
fn a_corrupt_snapshot_is_reported_replaced_by_the_log_and_deletes_nothing() {
    for corrupt in CORRUPTIONS {
        let setup = Setup::new(2);
        setup.run(async |_| {
            archive_some(&setup).await;
            verify(&setup.archive, TABLE, SNAPSHOT).await.unwrap();
            let (chunk, time) = (setup.paths("/chunks/").swap_remove(1), setup.settle().await);
            corrupt(&setup, &chunk);
            assert!(setup.restore(time).await.unwrap_err().to_string().contains(&chunk));
            expire(&setup.archive, &setup.table().await, Duration::ZERO, None).await.unwrap_err();

            let verification = verify(&setup.archive, TABLE, STORE).await.unwrap();
            assert!(verification.problems[0].contains(&chunk));
            assert_eq!(verification.compared_partitions, 2);
            expire(&setup.archive, &setup.table().await, Duration::ZERO, None).await.unwrap();
            setup.restore(time).await.unwrap();
        });
    }
}

#[test]
fn reading_everything_finds_a_loss_before_the_newest_snapshot_until_it_is_repaired() {
    let setup = Setup::new(3);
    setup.run(async |_| {
        let (_, segment, after) = archive_some(&setup).await;
        let latest = setup.settle().await;
        index(&setup).await;
        verify(&setup.archive, TABLE, SNAPSHOT).await.unwrap();
        let object = setup.world.objects.contents().remove(&segment).unwrap();
        assert!(verify(&setup.archive, TABLE, STORE).await.unwrap().is_ok());
        assert!(!verify(&setup.archive, TABLE, EVERYTHING).await.unwrap().is_ok());
        assert_eq!(setup.gap_causes().await, [GapCause::Lost]);
        assert_eq!(setup.paths("/requests/"), [""; 0], "the snapshot is base enough");

        setup.world.objects.contents().insert(segment, object);
        setup.archive.table_folder(TABLE).clear_findings().await.unwrap();
        assert!(verify(&setup.archive, TABLE, EVERYTHING).await.unwrap().is_ok());
        setup.restore(after).await.unwrap();
        setup.restore(latest).await.unwrap();
    });
}

#[test]
fn two_different_records_at_one_position_fail_the_restore() {
    for (random, is_indexed) in [(0, false), (u64::MAX, false), (0, true), (u64::MAX, true)] {
        let setup = Setup::new(4);
        setup.run(async |_| {
            let (before, segment, after) = archive_some(&setup).await;
            if is_indexed {
                index(&setup).await;
            }
            // The section's first record alone, with another slot, just before or after the original.
            let body = unseal(&segment, &setup.world.objects.contents()[&segment]).unwrap();
            let section = Section::parse_all(&body).unwrap()[0];
            let mut record = section.records().next().unwrap().bytes().to_vec();
            record[9] ^= 1;
            let (mut records, mut forged) = (Vec::new(), Vec::new());
            push_record(&record, &mut records);
            Section::encode(section.run, &records, &mut forged);
            let path = format!("{}{random:016x}", &segment[..segment.len() - 16]);
            setup.world.objects.contents().insert(path.clone(), seal(&path, &forged));

            let error = setup.restore(after).await.unwrap_err();
            assert!(error.to_string().contains("conflicting records"), "{error}");
            let error =
                beside(setup.take_tasks(), setup.restore_by_ranges(after)).await.unwrap_err();
            assert!(error.to_string().contains("conflicting records"), "{error}");
            assert!(!verify(&setup.archive, TABLE, STORE).await.unwrap().is_ok());
            setup.restore(before).await.unwrap();
            setup.restore(setup.settle().await).await.unwrap();
            assert_eq!(setup.gap_causes().await, [GapCause::Conflict]);
        });
    }
}

#[test]
fn a_feed_that_was_put_back_conflicts_with_the_archive_and_takes_a_new_base() {
    let setup = Setup::new(5);
    setup.run(async |_| _ = setup.settle().await);
    let copy = |it: &model::Partition| (it.feed.clone(), it.rows.clone(), it.items.clone());
    let copies: Vec<_> = setup.model.partitions.borrow().iter().map(copy).collect();
    let items: Vec<_> = copies.iter().flat_map(|(_, _, items)| items.clone()).collect();
    setup.run(async |_| _ = setup.write_for(20_000).await);
    for (partition, copy) in setup.model.partitions.borrow_mut().iter_mut().zip(copies) {
        (partition.feed, partition.rows, partition.items) = copy;
    }
    setup.run(async |_| {
        setup.world.pause(2000).await;
        assert!(!verify(&setup.archive, TABLE, STORE).await.unwrap().is_ok());
        let time = setup.settle().await;
        let timeline = setup.archive.timeline(TABLE).await.unwrap();
        let replay = setup.archive.replay(&timeline, time).await.unwrap();
        assert_eq!(read(&replay, None).await.unwrap(), items);
        assert_eq!(setup.gap_causes().await, [GapCause::Conflict]);
    });
}

#[test]
fn a_corrupt_index_or_a_foreign_file_changes_nothing() {
    let setup = Setup::new(5);
    setup.run(async |_| {
        let (_, segment, after) = archive_some(&setup).await;
        index(&setup).await;
        CORRUPTIONS[2](&setup, &setup.paths("/indexes/")[0]);
        for path in ["README".to_owned(), format!("{segment}.bak")] {
            setup.world.objects.contents().insert(path, b"text".to_vec());
        }
        setup.restore(after).await.unwrap();
        assert!(verify(&setup.archive, TABLE, EVERYTHING).await.unwrap().is_ok());
        assert_eq!(setup.archive.tables(None).await.unwrap().len(), 1);
    });
}

#[test]
fn an_item_that_all_replicas_lose_is_a_mismatch_which_suspends_deletion() {
    let setup = Setup::new(6);
    setup.run(async |_| {
        archive_some(&setup).await;
        assert!(verify(&setup.archive, TABLE, SNAPSHOT).await.unwrap().is_ok());
        let (key, item) = setup.model.partitions.borrow_mut()[1].items.pop_first().unwrap();
        setup.settle().await;
        let mismatches = verify(&setup.archive, TABLE, SNAPSHOT).await.unwrap().mismatches;
        let [Mismatch { group: 1, live, archived, .. }] = mismatches[..] else {
            panic!("{mismatches:?}")
        };
        assert_eq!(archived - live, forebay_core::digest::Digest::of(&key, &item));
        assert_eq!(setup.paths("/snapshots/").len(), 1);

        // It stays although the item is right again.
        setup.model.partitions.borrow_mut()[1].items.insert(key, item);
        setup.settle().await;
        assert!(!verify(&setup.archive, TABLE, STORE).await.unwrap().is_ok());
        let (table, oldest) = (setup.table().await, setup.paths("/log/").swap_remove(0));
        expire(&setup.archive, &table, Duration::ZERO, None).await.unwrap();
        assert_eq!(setup.paths(&oldest).len(), 1);

        setup.archive.table_folder(TABLE).clear_findings().await.unwrap();
        assert!(verify(&setup.archive, TABLE, STORE).await.unwrap().is_ok());
        expire(&setup.archive, &table, Duration::ZERO, None).await.unwrap();
        assert_eq!(setup.paths(&oldest).len(), 0);
    });
}

#[test]
fn the_cursor_stays_while_a_replica_contradicts_the_leader() {
    let setup = Setup::new(7);
    setup.model.lying_node.set(Some(2));
    let cursor = || setup.model.partitions.borrow()[0].feed.status().unwrap().state.cursor;
    setup.run(async |pumps| {
        setup.write_for(2000).await;
        assert_eq!(cursor(), 0);
        assert!(pumps[0].stats().tables[0].last_error.as_ref().unwrap().contains("contradicts"));
        setup.model.lying_node.set(None);
        setup.write_for(1000).await;
        assert!(cursor() > 0);
        assert_eq!(pumps[0].stats().tables[0].last_error, None);
    });
}

#[test]
fn the_pump_uploads_no_record_that_breaks_the_chain() {
    let setup = Setup::new(8);
    setup.run(async |pumps| {
        setup.settle().await;
        (0..20).for_each(|_| setup.model.write(KEYS));
        setup.model.partitions.borrow_mut()[0].rows.last_entry().unwrap().get_mut()[33] ^= 1;
        setup.write_for(2000).await;
        let [stalled, other] = [0, 1].map(|node| pumps[node].stats().tables.remove(0));
        assert!(stalled.last_error.unwrap().contains("does not continue"));
        assert!(stalled.lag_micros > 1_500_000 && other.lag_micros < 1_000_000);
        assert!(verify(&setup.archive, TABLE, EVERYTHING).await.unwrap().is_ok());
    });
}

#[test]
fn a_record_with_a_foreign_key_leaves_a_gap_and_not_a_stalled_feed() {
    let setup = Setup::new(9);
    setup.run(async |_| {
        setup.write_for(500).await;
        let before = setup.settle().await;
        setup.model.log_foreign_key();
        setup.write_for(2000).await;
        let after = setup.settle().await;
        assert_eq!(setup.gap_causes().await.len(), 1);
        setup.restore(before).await.unwrap();
        setup.restore(after).await.unwrap();
    });
}
