//! `failover --load`: kills a leader during a saturating bulk load.
//!
//! ```text
//!   three fresh nodes ◄── `load` with a ledger: 16 connections, each with 16 Puts in flight
//!        │    5 % ├───────────── a random moment ─────────────┤ 95 %
//!        │                              │ SIGKILL of a group's leader
//!        └── the longest gap, before the kill and for 5 s after ── every record is read back
//! ```
//!
//! The load is a closed loop, so all operations in flight soon wait for the failed group, however
//! many other groups exist. With `--how nothing`, the trial measures the cost of the undisturbed
//! load (`cost`).

use std::ffi::OsString;
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use forebay_launcher::ledger::Verdict;
use forebay_launcher::metrics::total;
use indicatif::ProgressBar;
use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};
use tokio::runtime::Runtime;

use super::cost::{LoadCost, LoadTimeline, Mark};
use super::report::{FailoverResults, Trial};
use super::trial::name_in;
use super::{FailoverArgs, How};
use crate::args::{self, LoadArgs, TrustArgs, VerifyArgs};
use crate::error::BenchError;
use crate::fleet::Place;
use crate::fleet::cluster::{Cluster, Layout};
use crate::generator::ledger;
use crate::run::loading::LoadProgress;
use crate::run::{self, Loaded};
use crate::runner::load::Writes;
use crate::runner::testbed::{CATCH_UP_MAX, RECOVERY_MAX};
use crate::runner::{gap, observe, tables};

/// What a node takes that is not told otherwise.
const MEMORY_MIB: u64 = 512;
/// The table of the load.
const TABLE: &str = "usertable";
/// Between two looks at how far the load has come.
const LOOK: Duration = Duration::from_millis(5);
/// Between two marks of its course.
const MARK: Duration = Duration::from_millis(500);
/// How long a record may take to be read back.
const READ_MILLIS: u64 = 10_000;
/// The load goes on for so long after a leader's death, and beyond that until it has succeeded again.
const AFTER: Duration = Duration::from_secs(5);
/// The part of the load in which a leader dies.
const PART: std::ops::Range<f64> = 0.05..0.95;

/// When a leader dies, and which.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Moment {
    /// The part of the records that are there.
    part: f64,
    /// Chooses among the groups.
    group: usize,
}

impl Moment {
    fn of(seed: u64, trial: usize) -> Moment {
        let mut rng = SmallRng::seed_from_u64(seed.wrapping_add(trial as u64));
        Moment { part: rng.random_range(PART), group: rng.random::<u32>() as usize }
    }
}

/// All trials.
pub(super) fn run(
    args: &FailoverArgs,
    records: u64,
    places: &[Place],
    runtime: &Runtime,
    results: &mut FailoverResults,
) -> Result<(), BenchError> {
    let seed = args.seed.unwrap_or_else(|| u64::from(SmallRng::from_os_rng().random::<u32>()));
    eprintln!("moments of --seed {seed}");
    let hows = args.hows();
    let count = args.trials() as usize * hows.len();
    for number in 0..count {
        let how = hows[number % hows.len()];
        let moment = Moment::of(seed, number / hows.len());
        let mut courses = Vec::new();
        for place in places {
            let mut heavy = BulkLoad::start(args, records, place, runtime)?;
            let (mut trial, course) = heavy.trial(how, moment)?;
            trial.other = place.program.is_some();
            let verdict = heavy.verify(how)?;
            if !results.take(trial, &verdict, &heavy.cluster, (number, count)) {
                return Ok(());
            }
            courses.push(course);
        }
        if how == How::Nothing {
            match LoadCost::of(&courses) {
                Some(price) => {
                    eprintln!("          {}", price.line());
                    results.prices.push(price);
                }
                None => eprintln!(
                    "          a follower fell behind immediately: no load cost was measured"
                ),
            }
        }
    }
    Ok(())
}

/// Three fresh nodes, and the load that they get.
struct BulkLoad<'a> {
    runtime: &'a Runtime,
    cluster: Cluster,
    load: LoadArgs,
}

/// What was done to the load.
struct Loss {
    node: usize,
    at: Instant,
    /// The longest time without a success before it.
    calm_nanos: u64,
}

impl BulkLoad<'_> {
    fn start<'a>(
        args: &FailoverArgs,
        records: u64,
        place: &Place,
        runtime: &'a Runtime,
    ) -> Result<BulkLoad<'a>, BenchError> {
        let shape = Layout { tls: args.tls, memory_mib: MEMORY_MIB, ..Layout::default() };
        let cluster = Cluster::start_of(name_in(place), place, &shape)?;
        let target = cluster.url()?.to_string();
        let load = load_args(&target, records, args.value_bytes(), &cluster.dir().join("ledger"));
        Ok(BulkLoad { runtime, cluster, load })
    }

    fn trial(&mut self, how: How, moment: Moment) -> Result<(Trial, LoadTimeline), BenchError> {
        let records = self.load.traffic.records;
        let (load, under_way) = (self.load.clone(), LoadProgress::on(ProgressBar::hidden()));
        let (mut course, mut there) = (LoadTimeline::default(), 0);
        let copies = self.copies();
        let (loaded, loss) = std::thread::scope(|scope| {
            let (begun, mut marked) = (Instant::now(), None::<Instant>);
            let loading = scope.spawn(|| run::load_with_progress(&load, &under_way));
            let (mut group, mut loss) = (None, None::<Loss>);
            let mut is_finished = false;
            while !is_finished {
                std::thread::sleep(LOOK);
                is_finished = loading.is_finished();
                let before = std::mem::replace(&mut there, under_way.bar.position());
                if there > before && loss.as_ref().is_some_and(|loss| loss.at.elapsed() > AFTER) {
                    under_way.is_enough.store(true, Relaxed);
                }
                // A short load ends before its second mark is due.
                let is_due = is_finished || marked.is_none_or(|at| at.elapsed() >= MARK);
                if how == How::Nothing && is_due {
                    marked = Some(Instant::now());
                    let mark = Mark {
                        records: there,
                        seconds: begun.elapsed().as_secs_f64(),
                        written_bytes: self.cluster.written_bytes().unwrap_or(0),
                    };
                    course.note(mark, self.copies() > copies);
                }
                if how != How::Kill || there == 0 || loss.is_some() {
                    continue;
                }
                let group = match group {
                    Some(group) => group,
                    None => *group.insert(self.group(moment)?),
                };
                if there as f64 >= moment.part * records as f64 {
                    loss = Some(self.kill(group, &under_way)?);
                }
            }
            let loaded = loading.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            Ok::<_, BenchError>((loaded, loss))
        })?;
        let gap_nanos = under_way.gap_longest.load(Relaxed);
        Ok((judge(how, moment, loaded, loss, gap_nanos, there)?, course))
    }

    /// The group that loses its leader.
    fn group(&self, moment: Moment) -> Result<u64, BenchError> {
        let table = self.runtime.block_on(tables::open(&self.cluster, TABLE))?;
        let partitions = &table.description().partitions;
        Ok(partitions[moment.group % partitions.len()].group.0)
    }

    fn kill(&mut self, group: u64, under_way: &LoadProgress) -> Result<Loss, BenchError> {
        let node = observe::leader(&self.cluster, group, RECOVERY_MAX)?;
        let calm_nanos = under_way.gap_longest.swap(0, Relaxed);
        let at = Instant::now();
        self.cluster.kill(node);
        Ok(Loss { node, at, calm_nanos })
    }

    /// Members that wait for another one's state because they fell behind, and those that have got it.
    fn copies(&self) -> f64 {
        let nodes = self.cluster.available_metrics();
        total(&nodes, "members_awaiting_snapshot") + total(&nodes, "snapshots_installed_total")
    }

    /// Reads back what was acknowledged.
    fn verify(&self, how: How) -> Result<Verdict, BenchError> {
        if how == How::Kill {
            // A group that is still without a leader would have every read wait.
            let group = self.group(Moment { part: 0.0, group: 0 })?;
            observe::leader(&self.cluster, group, CATCH_UP_MAX)?;
        }
        let args = VerifyArgs {
            target: self.load.traffic.data.target.clone(),
            trust: TrustArgs::default(),
            ledger: self.load.ledger.clone().expect("the load has one"),
            timeout_millis: READ_MILLIS,
        };
        run::read_back(&args).map(Verdict::from)
    }
}

/// `forebay-bench load` with its defaults.
fn load_args(target: &str, records: u64, value_bytes: u32, ledger: &Path) -> LoadArgs {
    let words = format!(
        "load --target {target} --table {TABLE} --records {records} --value-bytes {value_bytes} \
         --ledger"
    );
    // The ledger's place may have blanks in its name; the target has none.
    let words = words.split(' ').map(OsString::from).chain([ledger.into()]);
    args::parse(words).expect("the arguments were checked")
}

/// What a load came to that lost a leader, or nobody.
fn judge(
    how: How,
    moment: Moment,
    loaded: Result<Loaded, BenchError>,
    loss: Option<Loss>,
    gap_nanos: u64,
    acknowledged: u64,
) -> Result<Trial, BenchError> {
    let (recovered, gap_nanos) = match (&loaded, &loss) {
        // Nothing succeeded after it.
        (Ok(_), loss) if how == How::Kill && (loss.is_none() || gap_nanos == 0) => {
            let words =
                "--load: the load finished before a leader could be killed; load more records";
            return Err(BenchError::Usage(words.to_owned()));
        }
        (Ok(_), _) => (true, gap_nanos),
        (Err(BenchError::LoadIncomplete { .. }), Some(loss)) => {
            (false, loss.at.elapsed().as_nanos() as u64)
        }
        (Err(_), _) => return Err(loaded.expect_err("just looked")),
    };
    let records = loaded.as_ref().map_or(acknowledged, |loaded| loaded.records);
    Ok(Trial {
        how,
        other: false,
        node: loss.as_ref().map_or(0, |loss| loss.node + 1),
        after_percent: loss.as_ref().map(|_| moment.part * 100.0),
        broken: None,
        elections: None,
        stayed: false,
        recovered,
        calm_ms: gap::millis(loss.map_or(gap_nanos, |loss| loss.calm_nanos)),
        gap_ms: gap::millis(gap_nanos),
        return_gap_ms: None,
        caught_up_ms: 0.0,
        writes: Writes { asked: records, acknowledged: records, ..Writes::default() },
    })
}

impl From<ledger::Verdict> for Verdict {
    fn from(found: ledger::Verdict) -> Verdict {
        Verdict {
            keys: found.keys,
            open_done: found.newer,
            lost: found.missing + found.stale,
            wrong: found.damaged,
            not_served: found.refused,
            examples: found.examples,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload::Sizes;

    #[test]
    fn moments_are_of_their_seed_and_lie_within_the_load() {
        let parts: Vec<f64> = (0..1000).map(|trial| Moment::of(7, trial).part).collect();
        assert!(parts.iter().all(|part| PART.contains(part)));
        let early = parts.iter().filter(|part| **part < 0.5).count();
        assert!((400..600).contains(&early), "{early} of 1000 in the first half");
        assert_eq!(Moment::of(7, 3), Moment::of(7, 3));
        assert_ne!(Moment::of(7, 3), Moment::of(8, 3));
    }

    fn judged(how: How, died: bool, loaded: bool, gap_nanos: u64) -> Result<Trial, BenchError> {
        let loaded = match loaded {
            true => Ok(Loaded {
                records: 10,
                seconds: 1.0,
                sizes: Sizes::Fixed(1),
                gap_longest_nanos: None,
            }),
            false => {
                Err(BenchError::LoadIncomplete { failed: 3, records: 10, first: String::new() })
            }
        };
        let loss = died.then(|| Loss { node: 1, at: Instant::now(), calm_nanos: 2_000_000 });
        judge(how, Moment { part: 0.5, group: 0 }, loaded, loss, gap_nanos, 7)
    }

    #[test]
    fn a_load_that_goes_on_has_recovered_and_one_that_was_over_shows_nothing() {
        let trial = judged(How::Kill, true, true, 700_000_000).unwrap();
        assert!(trial.recovered && trial.node == 2 && trial.writes.acknowledged == 10);
        assert_eq!((trial.gap_ms, trial.calm_ms, trial.after_percent), (700.0, 2.0, Some(50.0)));
        let stuck = judged(How::Kill, true, false, 1).unwrap();
        assert!(!stuck.recovered && stuck.writes.acknowledged == 7);
        let calm = judged(How::Nothing, false, true, 5_000_000).unwrap();
        assert_eq!((calm.gap_ms, calm.calm_ms, calm.after_percent), (5.0, 5.0, None));
        for (died, gap_nanos) in [(false, 9), (true, 0)] {
            let error = judged(How::Kill, died, true, gap_nanos).unwrap_err().to_string();
            assert!(error.contains("load more records"), "{error}");
        }
        assert!(judged(How::Nothing, false, false, 9).is_err());
    }
}
