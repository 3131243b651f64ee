//! The runs of backup plans: their space, their expiry, their problems, and who may delete their backups.

use forebay_core::archive::{BackupPlan, RunState};
use forebay_dynamodb::backup::{BackupAction, BackupCall};

use super::*;
use crate::backup::plans::Planner;
use crate::backup::{Catalog, SystemClient, of_archive};
use crate::scheduler::Job;

const INTERVAL_SECONDS: u64 = 20;

impl Setup {
    fn catalog(&self) -> Catalog {
        let client = Client { model: self.model.clone(), nodes: (0..NODES).collect() };
        let cluster = SystemClient::new(Rc::new(client), self.world.clone());
        Catalog { archive: self.archive.clone(), own: Some((cluster, TABLE.cluster)), only: None }
    }

    fn put_plan(&self, intervals: u64, start_micros: u64) {
        self.model.plans.borrow_mut().push(BackupPlan {
            name: "daily".to_owned(),
            tables: vec!["ord*".to_owned()],
            start_micros,
            interval_seconds: INTERVAL_SECONDS,
            retention_seconds: intervals * INTERVAL_SECONDS,
        });
    }

    /// Runs `test` beside the pumps and a planner. The plan begins now, and keeps each run for so many intervals.
    fn run_plan(&self, intervals: u64, test: impl AsyncFnOnce(&Planner)) {
        let planner = Planner::new(self.catalog(), Duration::from_secs(4));
        let copy = async |backup: Backup, recipe: Recipe, _: &Job| {
            copy_backup(&self.archive, &backup, &recipe, None).await.map_err(of_archive)
        };
        self.run(async |_| {
            self.put_plan(intervals, self.settle().await);
            self.run_tasks_beside(beside(planner.run(copy), test(&planner))).await;
        });
    }

    async fn run_tasks_beside(&self, work: impl Future<Output = ()>) {
        let (cluster, _) = self.catalog().own.unwrap();
        beside(crate::backup::tasks::run_tasks(&self.client([0]), &cluster, &self.archive), work)
            .await;
    }

    /// Waits for the complete run with this number, and compares it with the model.
    async fn await_run(&self, number: u64) -> PlanRun {
        for _ in 0..10 * INTERVAL_SECONDS {
            if let Ok(run) = self.catalog().run("daily").await
                && run.summary.number >= number
            {
                let backup = self.archive.backup(None, &run.tables[0].backup).await.unwrap();
                let items = read(&backup.replay(&self.archive).unwrap(), None).await.unwrap();
                assert_eq!(items, Vec::from_iter(self.model.contents_at(run.summary.time_micros)));
                return run;
            }
            self.world.pause(1000).await;
        }
        panic!("run {number} is missing");
    }

    fn backup_bytes(&self) -> usize {
        let objects = self.world.objects.contents();
        let of_backups = objects
            .iter()
            .filter(|(path, _)| path.contains("/backup") || path.contains("/catalog/"));
        of_backups.map(|(_, object)| object.len()).sum()
    }
}

#[test]
fn ten_runs_of_an_unchanged_table_take_about_the_space_of_one() {
    let mut setup = Setup::new(1);
    setup.archive = setup.archive.clone().with_limits(Limits::default());
    setup.pump_options.copy_bytes_per_second = 1 << 20;
    (0..10_000).for_each(|_| setup.model.write(10_000));
    setup.run_plan(100, async |planner| {
        let (first, one) = (setup.await_run(1).await, setup.backup_bytes());
        let (tenth, ten) = (setup.await_run(10).await, setup.backup_bytes());
        println!("one run takes {one} bytes, and ten take {ten}");
        assert!(10 * ten <= 12 * one, "{one}, {ten}");
        assert_eq!((tenth.summary.reused, &tenth.tables[0].backup), (1, &first.tables[0].backup));
        setup.write_for(100).await;
        assert_eq!(setup.await_run(11).await.summary.reused, 0);
        assert_eq!(setup.await_run(12).await.summary.reused, 1);
        setup.model.definition.borrow_mut().as_mut().unwrap().settings.deletion_protection = true;
        assert_eq!(
            setup.await_run(13).await.summary.reused,
            0,
            "a backup has its table's settings"
        );
        assert_eq!(planner.problems(), [""; 0]);
    });
}

#[test]
fn a_backup_is_deleted_with_the_last_of_its_runs_and_by_no_call_before() {
    let setup = Setup::new(2);
    setup.run_plan(2, async |_| {
        let id = setup.await_run(1).await.tables[0].backup.clone();
        let sixth = setup.await_run(6).await;
        assert!(sixth.tables[0].backup == id && setup.paths(".ended").len() <= 3);
        let delete = BackupAction::Delete(id.clone());
        for (call, words) in [
            (BackupCall::new("orders", delete.clone()), "belongs to a backup plan"),
            (BackupCall::of_operator("orders", delete), "needs this backup"),
            (
                BackupCall::of_operator("", BackupAction::DeleteRun(sixth.summary.id)),
                "the last complete one",
            ),
        ] {
            let error = setup.catalog().serve(call).await.unwrap_err().message;
            assert!(error.contains(words), "{error}");
        }
        setup.write_for(200).await;
        setup.await_run(10).await;
        setup.archive.backups_of(TABLE.cluster).finish_deletions().await.unwrap();
        assert_eq!(setup.paths(&id), [""; 0]);
    });
}

#[test]
fn a_plan_whose_runs_fail_is_reported_and_keeps_its_last_complete_run() {
    let setup = Setup::new(3);
    setup.run_plan(1, async |planner| {
        let first = setup.await_run(1).await;
        let leader = std::mem::replace(&mut setup.model.partitions.borrow_mut()[0].leader, NODES);
        setup.world.pause(3500 * INTERVAL_SECONDS).await;
        let problems = planner.problems().join("\n");
        assert!(
            problems.contains("daily: it has missed the run")
                && problems.contains("table orders: "),
            "{problems}"
        );
        assert_eq!(setup.await_run(1).await, first);

        setup.model.partitions.borrow_mut()[0].leader = leader;
        assert_eq!(setup.await_run(3).await.summary.state, RunState::Complete);
        setup.world.pause(3000).await;
        assert_eq!(
            (planner.problems(), setup.paths(&format!("runs/{}", first.summary.id))),
            (vec![], vec![])
        );
    });
}

#[test]
fn the_runs_of_a_deleted_plan_stay_until_an_operator_deletes_them() {
    let setup = Setup::new(6);
    setup.run_plan(2, async |planner| {
        let second = setup.await_run(2).await;
        setup.model.plans.borrow_mut().clear();
        setup.world.pause(5000 * INTERVAL_SECONDS).await;
        assert_eq!(setup.paths(".ended").len(), 2);
        setup
            .catalog()
            .serve(BackupCall::of_operator("", BackupAction::DeleteRun(second.summary.id)))
            .await
            .unwrap();
        planner.note_change();
        setup.world.pause(3000).await;
        assert_eq!((setup.paths(".ended").len(), setup.await_run(1).await.summary.number), (1, 1));
    });
}

#[test]
fn an_operator_stops_an_unfinished_run_by_deleting_it() {
    let setup = Setup::new(7);
    let planner = Planner::new(setup.catalog(), Duration::from_secs(4));
    let copy = async |_: Backup, _: Recipe, _: &Job| std::future::pending().await;
    setup.run(async |_| {
        setup.put_plan(100, setup.settle().await);
        let test = async {
            setup.world.pause(10_000).await;
            let list = BackupCall::of_operator("", BackupAction::ListRuns { after: String::new() });
            let id = setup.catalog().serve(list).await.unwrap().runs.remove(0).id;
            setup.model.plans.borrow_mut().clear();
            setup.world.pause(2000).await;
            setup
                .catalog()
                .serve(BackupCall::of_operator("", BackupAction::DeleteRun(id)))
                .await
                .unwrap();
            planner.note_change();
            setup.world.pause(3000).await;
            assert_eq!(
                (setup.paths("/backup-runs/"), setup.paths("/backups/"), planner.problems()),
                (vec![], vec![], vec![])
            );
        };
        beside(planner.run(copy), test).await;
    });
}

#[test]
fn a_plans_name_finds_its_last_run_among_many_although_their_times_are_ahead() {
    let setup = Setup::new(8);
    setup.run_plan(100, async |planner| {
        let mut run = setup.await_run(1).await;
        let runs = setup.archive.backups_of(TABLE.cluster).runs();
        for number in 2..200 {
            let micros = run.summary.time_micros + number * 86_400_000_000;
            (run.summary.id, run.summary.number) = (Backup::id_of(micros, 0), number);
            runs.put(&run).await.unwrap();
        }
        planner.note_change();
        setup.world.pause(1500 * INTERVAL_SECONDS).await;
        let read_before = setup.archive.store.read_bytes();
        assert_eq!(setup.catalog().run("daily").await.unwrap().summary.number, 200);
        let run_bytes = serde_json::to_vec(&run).unwrap().len() as u64;
        let read_bytes = setup.archive.store.read_bytes() - read_before;
        assert!((run_bytes / 2..50 * run_bytes).contains(&read_bytes), "{read_bytes}");
    });
}

#[test]
fn a_run_does_not_reuse_a_backup_that_has_lost_a_chunk() {
    let setup = Setup::new(4);
    setup.run_plan(100, async |_| {
        let id = setup.await_run(1).await.tables[0].backup.clone();
        setup
            .world
            .objects
            .contents()
            .retain(|path, _| !(path.contains(&id) && path.ends_with("/00000000")));
        setup.world.pause(1500 * INTERVAL_SECONDS).await;
        assert_ne!(setup.await_run(2).await.tables[0].backup, id);
    });
}

#[test]
fn tables_are_marked_at_one_time_unless_a_wrong_clock_has_put_some_far_ahead() {
    let setup = Setup::new(5);
    (107..110).for_each(|table| setup.model.add_empty_table(table));
    setup.run(async |_| {
        let now_micros = setup.settle().await;
        let (near_micros, far_micros) = (now_micros + 10_000_000, now_micros + 86_400_000_000);
        setup.model.raise(2, near_micros);
        setup.model.raise(4, far_micros);
        let marks = mark_together(
            &setup.client(0..NODES),
            &*setup.world,
            &[107, 108, 109, 110],
            PATIENCE / 10,
        )
        .await;
        let [Ok(first), Ok(second), Ok(ahead), Err(_)] = Vec::from_iter(marks.values())[..] else {
            panic!("{marks:?}")
        };
        assert!(
            first == second && (near_micros..far_micros).contains(first) && *ahead >= far_micros
        );
    });
}

forebay_core::catches! {
    MarkTablesApart => tables_are_marked_at_one_time_unless_a_wrong_clock_has_put_some_far_ahead,
    ReuseChangedTable => ten_runs_of_an_unchanged_table_take_about_the_space_of_one,
    ExpireReusedBackup => a_backup_is_deleted_with_the_last_of_its_runs_and_by_no_call_before,
}
