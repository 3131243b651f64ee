//! What a large job repeats and leaves behind after a fault.

use std::cell::Cell;
use std::ops::Range;

use forebay_core::archive::ArchiverReport;
use futures_util::future::join;
use futures_util::{TryStreamExt, stream};
use serde_json::json;

use super::*;

/// A table with a snapshot and a later log, whose pumps have stopped, and its last time.
fn written(seed: u64) -> (Setup, u64) {
    let (setup, mut time) = (Setup::new(seed), 0);
    setup.run_sharing(async {
        setup.write_and_snapshot().await;
        setup.write_for(6000).await;
        time = setup.settle().await;
    });
    (setup, time)
}

#[test]
fn a_lost_or_corrupt_temporary_object_repeats_at_most_one_task() {
    let (setup, _) = written(1);
    let world = &setup.world;
    let kinds: [fn(&str) -> bool; 5] = [
        |it| it.contains("/group-"),
        |it| it.contains("/writes-") && !it.contains("/group-"),
        |it| it.contains("/results/"),
        |it| it.contains("/tasks/"),
        |it| it.ends_with("/layout"),
    ];
    world.block_on(beside(setup.take_tasks(), async {
        let _ = (world.result_puts.take(), world.layout_gets.take());
        let totals = setup.verify_by_ranges(STORE).await.unwrap().totals;
        let tasks = world.result_puts.take();
        // Six workers read it once in each of two stages.
        assert!(world.layout_gets.get() <= 12, "{:?} of {tasks}", world.layout_gets);
        for (is_kind, is_lost) in kinds.into_iter().flat_map(|it| [(it, true), (it, false)]) {
            let harm = async {
                while setup.paths("/stages/").is_empty() {
                    world.pause(1).await;
                }
                loop {
                    match setup.paths("/work/").into_iter().find(|it| is_kind(it)) {
                        Some(path) if is_lost => break world.objects.contents().remove(&path),
                        Some(path) => break world.objects.contents().insert(path, vec![1]),
                        None => world.pause(5).await,
                    }
                }
            };
            let error = join(setup.verify_by_ranges(STORE), harm).await.0.unwrap_err();
            assert!(
                error.is_transient() && error.to_string().contains("repeats a task"),
                "{error}"
            );
            world.pause(20_000).await;
            let result = setup.verify_by_ranges(STORE).await.unwrap();
            assert!(result.is_ok() && result.totals == totals);
            assert!(world.result_puts.take() <= tasks + 1, "{error}");
        }
    }));
}

/// Performs an import's tasks: one with a number sorts a few items, and the others count a range's.
struct Importer(Archive, Cell<u64>);

impl Crew for Importer {
    fn run<'a>(
        &'a self,
        stage: &'a Stage,
        wanted: Vec<u32>,
        _: Range<f64>,
    ) -> LocalBoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            for number in wanted {
                let task: Result<(u64, Shuffle), ShuffledRange> =
                    self.0.task(&stage.folder, number).await?.unwrap();
                let result = match task {
                    Ok((first, shuffle)) => {
                        let rows = (first..first + 20).map(|it| vec![(model::key(it), vec![1])]);
                        json!(((), shuffle.write(&self.0, stream::iter(rows)).await?))
                    }
                    Err(range) => {
                        json!(range.read(&self.0, 1).await?.try_collect::<Vec<_>>().await?.len())
                    }
                };
                self.0.put_result(&stage.folder, number, &result).await?;
                self.1.update(|it| it + 1);
            }
            Ok(())
        })
    }
}

#[test]
fn a_lost_batch_of_an_import_repeats_one_sort_and_no_load() {
    let setup = Setup::new(2);
    let crew = Rc::new(Importer(setup.archive.clone(), Cell::new(0)));
    let work = Work::new(&setup.archive, TABLE.cluster, Owner::Command(1), crew.clone());
    let shuffle = work.shuffle(4);
    let (sorts, loads) = (
        [0, 20, 40].map(|it| Ok::<_, ()>((it, &shuffle))),
        Vec::from_iter(shuffle.ranges().map(Err::<(), _>)),
    );
    let sort = async || work.fill(&shuffle, &sorts, 0.0..1.0, |()| {}).await.unwrap();
    setup.world.block_on(async {
        sort().await;
        let batch = setup.paths("/shuffle/").into_iter().rfind(|it| it.ends_with("-0")).unwrap();
        setup.world.objects.contents().remove(&batch);
        assert!(work.map::<u64>(&loads, 0.0..1.0).await.unwrap_err().is_transient());
        sort().await;
        let items: u64 = work.map::<u64>(&loads, 0.0..1.0).await.unwrap().iter().sum();
        assert_eq!((items, crew.1.get()), (60, 3 + 4 + 1));
    });
}

#[test]
fn killed_tasks_and_replaced_runs_leave_no_chunks_and_publish_none() {
    let (setup, time) = written(3);
    let Setup { world, archive, .. } = &setup;
    let (pinned, recipe) = world.block_on(setup.pin(time));
    let copy = async |run| {
        let work = setup.work(Owner::Command(run));
        beside(setup.take_tasks(), copy_backup(archive, &pinned, &recipe, Some(&work))).await
    };
    let chunks = || {
        Vec::from_iter(
            setup.paths("/backup-chunks/").into_iter().filter(|it| it.split('/').count() == 6),
        )
    };
    world.block_on(async {
        for run in [1, 2, 2] {
            let enough = chunks().len() + 5;
            beside(copy(run), async {
                while chunks().len() < enough {
                    world.pause(2).await;
                }
            })
            .await;
        }
        let backup = copy(2).await.unwrap();
        let bytes = chunks().iter().map(|it| world.objects.contents()[it].len() as u64).sum();
        assert_eq!(backup.stored_bytes(), Some(bytes));
        assert!(copy(1).await.unwrap_err().to_string().contains("has replaced this one"));
        setup.compare(&backup.replay(archive).unwrap()).await.unwrap();
    });
}

#[test]
fn a_job_waits_for_busy_workers_but_not_for_absent_ones() {
    let (setup, time) = written(4);
    let restore = || {
        let workers = async {
            setup.world.pause(400_000).await;
            setup.take_tasks().await;
        };
        setup.world.block_on(beside(workers, setup.restore_by_ranges(time)))
    };
    assert!(restore().unwrap_err().to_string().contains("no node takes"));
    setup.model.reports.replace(vec![ArchiverReport { verifies: true, ..Default::default() }]);
    restore().unwrap();
}
