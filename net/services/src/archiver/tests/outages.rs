//! Work on a whole table goes on through short failures of the store.

use futures_util::future::join;

use super::*;

#[test]
fn a_backup_keeps_its_chunks_through_an_outage_of_seconds() {
    let setup = Setup::new(1);
    setup.run(async |_| {
        let (time_micros, archive) = (setup.settle().await, &setup.archive);
        let begun = archive.begin_backup(setup.table().await, "monday", None).await.unwrap();
        let recipe = archive.timeline(TABLE).await.unwrap().recipe(time_micros).unwrap();
        let outage = async {
            while setup.paths("/backup-chunks/").len() < 2 {
                setup.world.pause(1).await;
            }
            setup.world.is_store_down.set(true);
            setup.world.pause(10_000).await;
            setup.world.is_store_down.set(false);
        };
        let (backup, ()) = join(begun.write(archive, &recipe, None), outage).await;
        setup.compare(&backup.unwrap().replay(archive).unwrap()).await.unwrap();
    });
}

#[test]
fn a_replay_repeats_the_downloads_that_timed_out_during_a_long_sort() {
    let (setup, mut time_micros) = (Setup::new(2), 0);
    setup.run(async |_| {
        setup.write_for(10_000).await;
        time_micros = setup.settle().await;
    });
    setup.world.first_spill_micros.set(micros(Duration::from_secs(600)));
    setup.world.block_on(setup.restore(time_micros)).unwrap();
    assert!(setup.world.timeouts.get() > 0);
}
