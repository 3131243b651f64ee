//! When and where tables are verified.

use forebay_core::archive::ArchiverReport;
use futures_util::future::join3;

use super::idle::brisk;
use super::*;

fn report(node: u8) -> ArchiverReport {
    ArchiverReport { node_id: [node; 16], verifies: true, ..ArchiverReport::default() }
}

/// Never returns.
async fn verify_on(setup: &Setup, node: u8, options: MaintenanceOptions) {
    Verifier::new(setup.archive.clone(), setup.client([node.into()]), options, [node; 16])
        .run()
        .await;
}

#[test]
fn nodes_share_large_verifications_and_those_of_a_dead_node_are_overdue_until_they_move() {
    let (setup, options) = (Setup::vouching(1), MaintenanceOptions { small_bytes: 0, ..brisk() });
    (101..106).for_each(|table| setup.model.add_empty_table(table));
    setup.model.reports.replace((0..3).map(report).collect());
    let (maintenance, count) = (setup.maintenance(options), &setup.world.verification_puts);
    let verifiers = join_all([0, 1].map(|node| verify_on(&setup, node, options)));
    let test = async {
        setup.world.pause(30_000).await;
        assert_eq!((count.get(), setup.paths("/requests/").len()), (4, 2));
        assert!(maintenance.overdue_micros() > 30_000_000);
        setup.model.reports.borrow_mut().pop();
        setup.world.pause(10_000).await;
        assert_eq!((count.get(), maintenance.overdue_micros()), (6, 0));
        assert_eq!(setup.paths("/requests/"), [""; 0]);
    };
    setup.run(async |_| {
        setup.rest().await;
        beside(join3(maintenance.run(), setup.take_tasks(), verifiers), test).await;
    });
}

#[test]
fn a_large_table_is_read_again_only_after_enough_changes_or_by_the_scrub() {
    let mut setup = Setup::vouching(2);
    setup.pump_options.copy_bytes_per_second = 1 << 30;
    setup.pump_options.segment_bytes = 1 << 20;
    (0..3000).for_each(|_| setup.model.write(100_000));
    setup.model.reports.replace(vec![report(0)]);
    let read_everything_interval = Duration::from_secs(200);
    let options = MaintenanceOptions { small_bytes: 0, read_everything_interval, ..brisk() };
    let (maintenance, count) = (setup.maintenance(options), &setup.world.verification_puts);
    let test = async {
        for (writes, verifications) in [(0, 1), (1, 1), (1000, 2)] {
            (0..writes).for_each(|_| setup.model.write(100_000));
            setup.rest().await;
            assert_eq!(count.get(), verifications, "after {writes} writes");
        }
        let oldest = setup.paths("/log/").swap_remove(0);
        setup.world.objects.contents().remove(&oldest);
        setup.world.sleep(read_everything_interval).await;
        assert!(!maintenance.statuses()[0].problems.is_empty());
    };
    setup.run(async |_| {
        setup.rest().await;
        beside(join3(maintenance.run(), setup.take_tasks(), verify_on(&setup, 0, options)), test)
            .await;
    });
}

#[test]
fn a_full_read_downloads_each_snapshot_once_and_skips_what_was_read_since_the_last() {
    let setup = Setup::new(3);
    let (archive, world) = (&setup.archive, &setup.world);
    let downloads = async |read_since_micros| {
        world.first_chunk_gets.take();
        assert!(
            verify(archive, TABLE, VerifyOptions { read_since_micros, ..EVERYTHING })
                .await
                .unwrap()
                .is_ok()
        );
        world.first_chunk_gets.get()
    };
    setup.run(async |_| {
        let mut times = Vec::new();
        setup.write_for(4000).await;
        for _ in 0..3 {
            setup.write_for(1000).await;
            setup.settle().await;
            times.push(verify(archive, TABLE, SNAPSHOT).await.unwrap().finished_micros);
        }
        let (table, cluster) = (setup.table().await, setup.client(0..NODES));
        let begun = begin_backup(archive, &cluster, table.clone(), "new").await.unwrap();
        finish_backup(archive, &cluster, &begun, PATIENCE).await.unwrap();
        assert_eq!(downloads(None).await, 4);
        assert_eq!(
            downloads(Some(times[0])).await,
            2,
            "the oldest snapshot, and the newest for the rebuild"
        );
        expire(archive, &table, Duration::from_micros(world.now_micros() - times[0]), None)
            .await
            .unwrap();
        assert_eq!(downloads(Some(times[0])).await, 1, "retention has read the oldest");
        assert_eq!(downloads(Some(world.now_micros())).await, 4);
    });
}
