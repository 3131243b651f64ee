//! Lost members that go on archiving after a recovery (**Rule (one history)**).

use forebay_core::changes::feed::StopReason;
use forebay_core::routing::KeyRange;
use futures_util::future::{LocalBoxFuture, join};

use super::*;

/// The lost members of partition 0, with pumps of their own.
struct Lost {
    model: Rc<Model>,
    recovered_micros: u64,
}

/// How the archive learns of a recovery.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// From the command's object, and from the new runs.
    Recorded,
    /// Only from the new runs.
    Named,
    /// From the first record of the next run, as before cluster version 16.
    Released,
    /// Not at all: as before cluster version 16, from a survivor that has missed the first run.
    Unmarked,
}

impl Setup {
    /// Archives some writes, and returns a restorable time.
    fn prepare(&self) -> u64 {
        let mut micros = 0;
        self.run(async |_| {
            self.write_for(1000).await;
            micros = self.settle().await;
        });
        micros
    }

    fn range(&self) -> KeyRange {
        self.model.partitions.borrow()[0].range.clone()
    }

    fn recover(&self, kind: Kind) -> Lost {
        let recovered_micros = self.world.next_micros();
        let named = if matches!(kind, Kind::Recorded | Kind::Named) { recovered_micros } else { 0 };
        let model = Rc::new(self.model.recover(0, named, kind != Kind::Unmarked));
        if kind == Kind::Recorded {
            let range = self.range();
            self.world.block_on(self.archive.put_recovery(TABLE, &range, named, None)).unwrap();
        }
        Lost { model, recovered_micros }
    }

    fn pump_of(&self, lost: &Lost) -> LocalBoxFuture<'_, ()> {
        let client = Client { model: lost.model.clone(), nodes: (0..NODES).collect() };
        let cluster = Rc::new(Shards::new(TABLE.cluster, Rc::new(client), self.world.clone()));
        let pump = Pump::new(self.archive.clone(), cluster, self.pump_options);
        Box::pin(async move { pump.run().await })
    }

    /// Runs `test` while only the lost members and the other partition reach the archive.
    fn run_without_survivor(&self, lost: &Lost, test: impl Future<Output = ()>) {
        self.world.block_on(beside(join(self.pump_of(lost), self.pump([1]).run()), test));
    }

    /// Every tenth of a second since then equals the model, or is refused. Returns the causes.
    async fn refusals_since(&self, from_micros: u64) -> Vec<GapCause> {
        let (timeline, mut causes) = (self.archive.timeline(TABLE).await.unwrap(), Vec::new());
        for micros in (from_micros..timeline.latest_micros().unwrap()).step_by(100_000) {
            match self.archive.replay(&timeline, micros).await {
                Ok(replay) => self.compare(&replay).await.unwrap(),
                Err(Error::NotRestorable { cause, .. }) => causes.push(cause),
                Err(error) => panic!("{error}"),
            }
        }
        causes.dedup();
        causes
    }
}

#[test]
fn restores_ignore_lost_members_that_split_and_begin_new_runs() {
    for kind in [Kind::Recorded, Kind::Named] {
        let setup = Setup::new(1);
        let (before, lost) = (setup.prepare(), setup.recover(kind));
        // This child inherits no run.
        setup.model.split(0);
        setup.run(async |_| {
            let test = async {
                setup.write_for(2000).await;
                lost.model.split(0);
                setup.write_for(1000).await;
                lost.model.partitions.borrow_mut()[0].stop(&setup.world, StopReason::Budget, false);
                lost.model.split(0);
                setup.model.split(0);
                setup.write_for(4000).await;
                setup.restore(setup.settle().await).await.unwrap();
                let causes = setup.refusals_since(before).await;
                assert!(
                    causes
                        .iter()
                        .all(|it| matches!(it, GapCause::Recovered | GapCause::BaseIncomplete))
                );
                assert_eq!(setup.gap_causes().await, [GapCause::Recovered]);
                let verified = verify(&setup.archive, TABLE, EVERYTHING).await.unwrap();
                assert!(verified.is_ok() && verified.compared_partitions == 4, "{verified:?}");
            };
            beside(setup.pump_of(&lost), test).await;
        });
    }
}

#[test]
fn a_recorded_recovery_refuses_the_lost_members_times_before_the_new_run_arrives() {
    let setup = Setup::new(2);
    let (before, lost) = (setup.prepare(), setup.recover(Kind::Recorded));
    setup.run_without_survivor(&lost, async {
        setup.write_for(3000).await;
        let latest_micros = async || setup.archive.timeline(TABLE).await.unwrap().latest_micros();
        assert_eq!(latest_micros().await, Some(lost.recovered_micros - 1));
        assert_eq!(setup.gap_causes().await, [GapCause::Recovered]);
        setup.restore(before).await.unwrap();

        let path = setup.paths("/recoveries/").remove(0);
        setup.world.objects.contents().get_mut(&path).unwrap().truncate(20);
        assert_eq!(latest_micros().await, Some(lost.recovered_micros - 1), "it is unreadable");
    });
}

#[test]
fn times_after_a_doubted_commit_are_refused_and_earlier_ones_stay_restorable() {
    let setup = Setup::new(2);
    let [before, after] = [(); 2].map(|()| setup.prepare());
    let Lost { recovered_micros, .. } = setup.recover(Kind::Named);
    setup.run(async |_| {
        let (archive, range) = (&setup.archive, setup.range());
        archive.put_recovery(TABLE, &range, recovered_micros, Some(before + 1)).await.unwrap();
        // The command's next run no longer sees the transaction.
        archive.put_recovery(TABLE, &range, recovered_micros, None).await.unwrap();
        setup.write_for(3000).await;
        setup.restore(setup.settle().await).await.unwrap();
        setup.restore(before).await.unwrap();
        let refused = archive.replay(&archive.timeline(TABLE).await.unwrap(), after).await.err();
        assert!(matches!(refused, Some(Error::NotRestorable { cause: GapCause::Recovered, .. })));
        assert!(verify(archive, TABLE, EVERYTHING).await.unwrap().is_ok());
    });
}

#[test]
fn a_pending_doubt_hides_no_time_and_lasts_until_the_ranges_next_recovery() {
    let setup = Setup::new(2);
    let [before, after] = [(); 2].map(|()| setup.prepare());
    let (archive, range) = (&setup.archive, setup.range());
    let pending = async || archive.timeline(TABLE).await.unwrap().pending_doubt_micros(&range);
    setup.run(async |_| {
        archive.put_pending_recovery(TABLE, &range, (0, after - 1), before).await.unwrap();
        setup.restore(after).await.unwrap();
        assert_eq!(pending().await, Some(before));
    });
    setup.recover(Kind::Recorded);
    assert_eq!(setup.world.block_on(pending()), None);
}

#[test]
fn a_pending_doubt_applies_to_the_next_recovery_without_its_record_and_to_no_later_one() {
    let setup = Setup::new(2);
    let [before, after] = [(); 2].map(|()| setup.prepare());
    let (archive, range) = (&setup.archive, setup.range());
    setup
        .world
        .block_on(archive.put_pending_recovery(TABLE, &range, (0, after), before + 1))
        .unwrap();
    setup.recover(Kind::Named);
    let between = setup.prepare();
    setup.recover(Kind::Named);
    let last = setup.prepare();
    setup.run(async |_| {
        let refused = archive.replay(&archive.timeline(TABLE).await.unwrap(), after).await.err();
        assert!(matches!(refused, Some(Error::NotRestorable { cause: GapCause::Recovered, .. })));
        for time_micros in [before, between, last] {
            setup.restore(time_micros).await.unwrap();
        }
    });
}

#[test]
fn a_snapshot_and_an_index_of_the_lost_members_items_do_not_replace_a_late_run() {
    let setup = Setup::new(3);
    let (_, lost) = (setup.prepare(), setup.recover(Kind::Named));
    let archive = &setup.archive;
    // The recovered range's first segments arrive after later ones of the lost members.
    let mut late = Vec::new();
    setup.run(async |_| {
        setup.write_for(3000).await;
        let is_late = |path: &String| {
            let body = format::unseal(path, &setup.world.objects.contents()[path]).unwrap();
            let sections = format::Section::parse_all(&body).unwrap();
            sections
                .iter()
                .any(|it| it.run.group == 0 && it.end.time_micros > lost.recovered_micros)
        };
        for path in setup.paths("/log/").into_iter().filter(is_late) {
            late.extend(setup.world.objects.contents().remove_entry(&path));
        }
    });
    setup.run_without_survivor(&lost, async {
        setup.world.pause(2000).await;
        let mut index = Index::default();
        for _ in 0..2 {
            archive.logged_timeline(TABLE, &mut index).await.unwrap();
        }
        verify(archive, TABLE, SNAPSHOT).await.unwrap();
        assert_eq!(archive.status(&setup.table().await).await.unwrap().snapshots, 1);
        setup.world.objects.contents().extend(late);
        let test = async {
            setup.write_for(1000).await;
            let now_micros = setup.settle().await;
            for _ in 0..2 {
                archive.logged_timeline(TABLE, &mut index).await.unwrap();
            }
            let polled = archive.logged_timeline(TABLE, &mut index).await.unwrap();
            assert_eq!(polled.gaps(), archive.timeline(TABLE).await.unwrap().gaps());
            expire(archive, &setup.table().await, Duration::ZERO, None).await.unwrap();
            assert_eq!(setup.paths("/expired/"), Vec::<String>::new());
            setup.refusals_since(lost.recovered_micros).await;
            setup.restore(now_micros).await.unwrap();
        };
        beside(setup.pump([0]).run(), test).await;
    });
}

#[test]
fn lost_members_stay_superseded_after_a_second_recovery_and_the_expiry_of_both() {
    let setup = Setup::new(4);
    let (_, first) = (setup.prepare(), setup.recover(Kind::Named));
    let (_, second) = (setup.prepare(), setup.recover(Kind::Named));
    let archive = &setup.archive;
    setup.run(async |_| {
        let test = async {
            setup.write_for(3000).await;
            setup.settle().await;
            assert!(verify(archive, TABLE, SNAPSHOT).await.unwrap().is_ok());
            expire(archive, &setup.table().await, Duration::ZERO, None).await.unwrap();
            assert_eq!(setup.paths("/expired/").len(), 1);
            archive.table_folder(TABLE).clear_findings().await.unwrap();
            for lost in [&first, &second] {
                lost.model.partitions.borrow_mut()[0].stop(&setup.world, StopReason::Budget, false);
            }
            // Only the lost members have a complete base during this gap.
            setup.write_for(4000).await;
            setup.model.partitions.borrow_mut()[0].stop(&setup.world, StopReason::Budget, false);
            setup.write_for(4000).await;
            setup.restore(setup.settle().await).await.unwrap();
            setup.refusals_since(second.recovered_micros).await;
            assert_eq!(setup.gap_causes().await, [GapCause::Budget]);
        };
        beside(join(setup.pump_of(&first), setup.pump_of(&second)), test).await;
    });
}

#[test]
fn heartbeats_of_lost_members_and_of_the_recovered_range_do_not_contradict_each_other() {
    let setup = Setup::new(5);
    setup.model.vouches.set(true);
    setup.prepare();
    setup.run(async |_| setup.world.pause(8000).await);
    let (idle_micros, lost) = (setup.world.now_micros() - 4_000_000, setup.recover(Kind::Recorded));
    setup.run(async |_| {
        let test = async {
            // The new run's first records are uploaded after the lost members have vouched for their time.
            setup.world.pause(6000).await;
            setup.write_for(3000).await;
            setup.settle().await;
            setup.world.pause(2000).await;
            lost.model.split(0);
            setup.world.pause(8000).await;
            setup.restore(idle_micros).await.unwrap();
            setup.restore(setup.world.now_micros() - 5_000_000).await.unwrap();
            assert_eq!(setup.archive.table_folder(TABLE).skipped().await.unwrap(), []);
        };
        beside(setup.pump_of(&lost), test).await;
    });
}

#[test]
fn an_older_archive_whose_run_follows_a_recovery_supersedes_the_runs_before_it() {
    let setup = Setup::new(6);
    let (_, lost) = (setup.prepare(), setup.recover(Kind::Released));
    setup.run(async |_| {
        let test = async {
            setup.world.pause(500).await;
            setup.write_for(2000).await;
            lost.model.split(0);
            setup.write_for(2000).await;
            let now_micros = setup.settle().await;
            setup.restore(now_micros).await.unwrap();
            setup.refusals_since(lost.recovered_micros).await;
            assert_eq!(setup.gap_causes().await, [GapCause::Recovered]);
            let timeline = setup.archive.timeline(TABLE).await.unwrap();
            assert!(timeline.has_misled_older_releases(now_micros - 1_000_000));
        };
        beside(setup.pump_of(&lost), test).await;
    });
}

#[test]
fn an_older_archive_that_does_not_show_the_right_history_needs_a_choice_until_a_new_base() {
    let setup = Setup::new(7);
    let (before, lost) = (setup.prepare(), setup.recover(Kind::Unmarked));
    let archive = &setup.archive;
    setup.run(async |_| {
        let micros = beside(setup.pump_of(&lost), async {
            let micros = setup.write_for(4000).await;
            setup.world.pause(2000).await;
            micros
        })
        .await;
        setup.restore(before).await.unwrap();
        let error = setup.restore(micros).await.unwrap_err();
        assert!(
            matches!(error, Error::NotRestorable { cause: GapCause::Ambiguous, .. }),
            "{error}"
        );
        assert!(archive.timeline(TABLE).await.unwrap().check_latest().is_err());
        assert!(!verify(archive, TABLE, STORE).await.unwrap().is_ok());
        assert_eq!(archive.folder(TABLE.cluster).requests().await.unwrap(), []);

        let replay = async |choice| {
            let archive = archive.clone().choosing(Some(choice));
            archive.replay(&archive.timeline(TABLE).await.unwrap(), micros).await.unwrap()
        };
        let newer = replay(HistoryChoice::Newer).await;
        setup.compare(&newer).await.unwrap();
        assert_ne!(replay(HistoryChoice::Older).await.totals(), newer.totals());

        setup.world.pause(62_000).await;
        verify(archive, TABLE, STORE).await.unwrap();
        setup.write_for(4000).await;
        setup.restore(setup.settle().await).await.unwrap();
        assert!(verify(archive, TABLE, STORE).await.unwrap().is_ok());
    });
}

#[test]
fn an_older_archive_refuses_the_keys_of_a_child_that_split_off_before_the_recovered_run() {
    let setup = Setup::new(9);
    let (_, lost) = (setup.prepare(), setup.recover(Kind::Released));
    setup.model.split(0);
    setup.run(async |_| {
        let test = async {
            let micros = setup.write_for(4000).await;
            setup.world.pause(2000).await;
            let refused = setup.restore(micros).await;
            assert!(matches!(
                refused,
                Err(Error::NotRestorable { cause: GapCause::Ambiguous, .. })
            ));
        };
        beside(setup.pump_of(&lost), test).await;
    });
}

#[test]
fn the_overlap_of_a_stopped_parent_and_its_child_after_a_wrong_clock_stays_restorable() {
    let setup = Setup::new(8);
    let before = setup.prepare();
    setup.run(async |_| {
        setup.model.raise(0, setup.world.now_micros() + 60_000_000);
        setup.model.partitions.borrow_mut()[0].stop(&setup.world, StopReason::Budget, false);
        setup.model.split(0);
        setup.world.pause(8000).await;
        let timeline = setup.archive.timeline(TABLE).await.unwrap();
        assert!(timeline.gaps().is_empty() && timeline.latest_micros() > Some(before + 7_000_000));
    });
}
