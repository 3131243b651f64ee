//! `version-15.txt` has each object of an archive as its path and its bytes in hexadecimal. Never change it.
//!
//! It holds a snapshot and a backup in ranges, outlines, and a pinned backup whose copy has run all its tasks.

use forebay_core::keyring::from_hex;

use super::*;

#[test]
fn an_archive_with_ranges_pins_and_an_unfinished_job_opens() {
    // The job ends from its stored results, and also from its stored tasks.
    for (left_out, runs_tasks) in [("nothing", false), ("/results/", true)] {
        let setup = Setup::new(1);
        let Setup { world, archive, .. } = &setup;
        for line in include_str!("version-15.txt").lines().filter(|it| !it.contains(left_out)) {
            let (path, object) = line.split_once(' ').unwrap();
            if !runs_tasks || !path.ends_with("-0.json") || path.ends_with("-0-0.json") {
                world.objects.contents().insert(path.to_owned(), from_hex(object).unwrap());
            }
        }
        world.block_on(beside(setup.take_tasks(), async {
            let [complete, pinned] = &archive.backups(None).await.unwrap()[..] else { panic!() };
            let recipe = pinned.recipe(archive).await.unwrap();
            let pinned_micros = archive.table_folder(TABLE).pinned_micros().await.unwrap();
            assert_eq!(pinned_micros, recipe.start_micros());
            let work = setup.work(Owner::Backup(pinned.id.clone()));
            let copied = copy_backup(archive, pinned, &recipe, Some(&work)).await.unwrap();
            assert!(copied.is_complete() && copied.totals() == complete.totals());
            assert_eq!(world.result_puts.get() > 0, runs_tasks);
            archive.table_folder(TABLE).clear_findings().await.unwrap();
            let result = verify(archive, TABLE, EVERYTHING).await.unwrap();
            assert!(result.is_ok() && Some(result.totals) == complete.totals(), "{result:?}");
        }));
    }
}
