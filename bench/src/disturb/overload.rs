//! The search for the peak, the overload phase, and their results.
//!
//! ```text
//!   offered            ┌───────────────┐ --times-peak
//!   peak ─ ─ ─ ─ ─ ─ ─ │ ─ ─ ─ ─ ─ ─ ─ │ ─ ─ ─ ─ ─ ─ ─
//!   40 %  ─────────────┘               └──────────────
//!           base load      overload        recovery
//! ```
//!
//! The peak is the highest rate that holds with a steady index lag. A closed loop would overstate it, because the
//! server acknowledges Puts before their index rows are written.
//!
//! The base load defines normal latency. Calm cannot, because even a healthy cluster is slower at 40 % of its peak.

use std::sync::Arc;
use std::time::{Duration, Instant};

use forebay_core::time::Nanos;
use forebay_net::ring;
use serde::Serialize;

use super::cluster::Subject;
use super::heavy::{Attempts, Heavy, Log, Second};
use super::phases::Phase;
use crate::compare::statistics::{Spread, quotient};
use crate::error::BenchError;
use crate::protocols::Target;

/// The rate before and after the overload, as a share of the peak.
const BASE_SHARE: f64 = 0.4;
/// The stretch of the overload whose goodput is reported.
pub(super) const WORST_SECONDS: usize = 10;
/// Latency is normal once this many seconds in a row have a p99 of at most this multiple of the base load's.
const NORMAL_SECONDS: usize = 5;
const NORMAL_FACTOR: f64 = 3.0;
/// The search changes the rate by this factor until one rate holds and another does not. It then bisects.
const SEARCH_STEP: f64 = 1.5;
/// It ends when those two rates are this close, or after this many trials.
const SEARCH_PRECISION: f64 = 1.11;
const TRIALS_MAX: usize = 8;
/// A rate holds only if this share of its calls succeeds at the first attempt.
const FIRST_TRY_SHARE_MIN: f64 = 0.99;
/// A steady lag grows by less than this in a second, or by no more than its noise in all.
const LAG_GROWTH_MILLIS_PER_SECOND: f64 = 50.0;
const LAG_NOISE_MILLIS: f64 = 250.0;

/// One rate of the search for the peak.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub(super) struct PeakTrial {
    pub(super) rate: u64,
    pub(super) holds: bool,
}

/// Tries rates, starting at `guess`, until [`peak`] has a result.
pub(super) async fn find_peak<T: Target<Codec: Send>>(
    subject: &Subject<'_>,
    target: &Arc<T>,
    guess: f64,
) -> Result<Vec<PeakTrial>, BenchError> {
    let (mut trials, mut next) = (Vec::new(), Some((guess as u64).max(1)));
    while let Some(rate) = next {
        subject.runner.step(&format!("searching for the peak, at {rate} Puts/s"));
        let run = offer(subject, target, &[(None, rate, subject.args.duration_s)]).await?;
        let holds = holds(&run.log.seconds, &run.lags_millis);
        subject
            .runner
            .step(&format!("{rate} Puts/s {}", if holds { "hold" } else { "do not hold" }));
        trials.push(PeakTrial { rate, holds });
        subject.settle()?;
        next = next_rate(&trials);
    }
    let words = format!("none of {} rates held; use an idle machine, or give --peak", trials.len());
    peak(&trials).map(|_| trials).ok_or(BenchError::CannotBegin { words })
}

/// The highest rate that held.
pub(super) fn peak(trials: &[PeakTrial]) -> Option<u64> {
    trials.iter().filter(|trial| trial.holds).map(|trial| trial.rate).max()
}

/// The rate to try after these trials; None if the search is over.
pub(super) fn next_rate(trials: &[PeakTrial]) -> Option<u64> {
    let too_high = trials.iter().filter(|trial| !trial.holds).map(|trial| trial.rate as f64);
    let rate = match (peak(trials).map(|rate| rate as f64), too_high.reduce(f64::min)) {
        (Some(low), Some(high)) if high > low * SEARCH_PRECISION => (low * high).sqrt(),
        (Some(low), None) => low * SEARCH_STEP,
        (None, Some(high)) => high / SEARCH_STEP,
        _ => return None,
    };
    (trials.len() < TRIALS_MAX).then_some(rate.ceil() as u64)
}

/// Whether the server kept up with a trial. `lags_millis` has one entry for each second.
pub(super) fn holds(seconds: &[Second], lags_millis: &[Option<f64>]) -> bool {
    let calls: usize = seconds.iter().map(|second| second.latencies_us.len()).sum();
    let attempts = Attempts::of(seconds.iter().flat_map(|second| &second.endings));
    let needed = calls.max(attempts.sent() as usize) as f64 * FIRST_TRY_SHARE_MIN;
    // The lag may rise to its level in the first third, so the last third is compared with the second.
    let third = lags_millis.len().div_ceil(3);
    let mut medians = lags_millis.rchunks(third).map(|lags| {
        Spread::of(&Vec::from_iter(lags.iter().map(|lag| lag.unwrap_or(f64::INFINITY)))).median
    });
    let growth_millis = medians.next().unwrap_or(0.0) - medians.next().unwrap_or(0.0);
    attempts.succeeded as f64 >= needed
        && growth_millis <= LAG_NOISE_MILLIS.max(LAG_GROWTH_MILLIS_PER_SECOND * third as f64)
}

/// The overloading client's results. All but `seconds`, the lag and the recovery cover only the overload itself.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Overload {
    pub(super) peak_ops_s: u64,
    pub(super) offered_ops_s: u64,
    /// The lowest goodput of any ten seconds in a row, divided by the peak.
    pub(super) worst_goodput_to_peak: f64,
    /// The goodput of the whole overload, divided by the peak.
    pub(super) mean_goodput_to_peak: f64,
    pub(super) attempts: Attempts,
    /// The connections that the client began to open.
    pub(super) connects: u64,
    pub(super) cores: Cores,
    /// Of the attempts that were sent.
    pub(super) timed_out_or_5xx_share: f64,
    pub(super) throttled_share: f64,
    /// Calls that the client started over 100 ms late.
    pub(super) late_calls: u64,
    pub(super) index_lag_ms_max: Option<f64>,
    /// The highest p99 that counts as normal; None if the base load failed.
    pub(super) normal_p99_us: Option<f64>,
    /// From the overload's end; None if latency did not become normal.
    pub(super) normal_after_s: Option<usize>,
    pub(super) first_error: Option<String>,
    /// From the start of the base load.
    pub(super) seconds: Vec<SecondRow>,
    #[serde(skip)]
    pub(super) began: Nanos,
}

/// The CPU time that each part of the measurement has used.
#[derive(Clone, Copy)]
pub(super) struct CpuSeconds {
    /// This process, which runs both clients.
    pub(super) clients: f64,
    pub(super) routers: f64,
    /// The nodes' processes, including their routers.
    pub(super) nodes: f64,
}

/// CPU time divided by elapsed time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub(super) struct Cores {
    /// The overloading client and the light one.
    pub(super) clients: f64,
    pub(super) routers: f64,
    /// The nodes without their routers: mostly the shards.
    pub(super) rest_of_nodes: f64,
}

impl Cores {
    /// Between two results of [`Subject::cpu_seconds`].
    pub(super) fn between(before: CpuSeconds, after: CpuSeconds, seconds: f64) -> Cores {
        let clients = (after.clients - before.clients) / seconds;
        let routers = (after.routers - before.routers) / seconds;
        let nodes = (after.nodes - before.nodes) / seconds;
        Cores { clients, routers, rest_of_nodes: nodes - routers }
    }

    /// The share of the CPU time that clients and routers took. Work on rejected attempts is mostly theirs.
    pub(super) fn front_share(self) -> f64 {
        let front = self.clients + self.routers;
        quotient(front, front + self.rest_of_nodes)
    }
}

/// One second of the overloading client.
#[derive(Clone, Debug, Serialize)]
pub(super) struct SecondRow {
    pub(super) offered: usize,
    pub(super) goodput: u64,
    /// Infinite, and null in JSON, if more than 1 % of the calls failed.
    pub(super) p99_us: f64,
    pub(super) index_lag_ms: Option<f64>,
}

/// Measures the base load, the overload and the recovery.
pub(super) async fn run<T: Target<Codec: Send>>(
    subject: &Subject<'_>,
    target: &Arc<T>,
    peak: u64,
) -> Result<Overload, BenchError> {
    let args = subject.args;
    let [base, high] = [BASE_SHARE, args.times_peak].map(|it| (peak as f64 * it).ceil() as u64);
    let stages = [
        (Some("base load"), base, args.duration_s),
        (Some(Phase::Overload.name()), high, args.overload_duration_s),
        (Some("recovery"), base, args.overload_duration_s),
    ];
    let run = offer(subject, target, &stages).await?;
    let from = args.duration_s as usize;
    Ok(Overload::of(run, peak, high, from..from + args.overload_duration_s as usize))
}

impl Overload {
    /// `during` has the seconds of the overload itself.
    pub(super) fn of(
        run: Run,
        peak: u64,
        offered: u64,
        during: std::ops::Range<usize>,
    ) -> Overload {
        let Run { log: Log { mut seconds, first_error }, lags_millis, cores, began } = run;
        // Calls that were in flight at the end have added seconds in which nothing was offered.
        seconds.resize_with(lags_millis.len(), Second::default);
        let p99s_us = Vec::from_iter(seconds.iter_mut().map(|it| p99_us(&mut it.latencies_us)));
        let normal_p99_us = NORMAL_FACTOR * Spread::of(&p99s_us[..during.start]).median;
        let normal_p99_us = normal_p99_us.is_finite().then_some(normal_p99_us);
        let overloaded = &seconds[during.clone()];
        let attempts = Attempts::of(overloaded.iter().flat_map(|second| &second.endings));
        let share = |count: u64| quotient(count as f64, attempts.sent() as f64);
        let goodputs = Vec::from_iter(overloaded.iter().map(|second| second.goodput));
        let rows = seconds.iter().zip(&p99s_us).zip(&lags_millis).map(|((second, p99_us), lag)| {
            let (offered, goodput) = (second.latencies_us.len(), second.goodput);
            SecondRow { offered, goodput, p99_us: *p99_us, index_lag_ms: *lag }
        });
        Overload {
            peak_ops_s: peak,
            offered_ops_s: offered,
            worst_goodput_to_peak: worst_rate(&goodputs) / peak as f64,
            mean_goodput_to_peak: goodputs.iter().sum::<u64>() as f64
                / (peak * during.len() as u64) as f64,
            attempts,
            connects: overloaded.iter().map(|second| second.connects).sum(),
            cores,
            timed_out_or_5xx_share: share(attempts.timed_out + attempts.server_errors),
            throttled_share: share(attempts.throttled),
            late_calls: overloaded.iter().map(|second| second.late_calls).sum(),
            index_lag_ms_max: lags_millis.iter().flatten().copied().reduce(f64::max),
            normal_p99_us,
            normal_after_s: normal_p99_us.and_then(|it| normal_after(&p99s_us[during.end..], it)),
            first_error,
            seconds: rows.collect(),
            began,
        }
    }
}

/// 0 without calls.
fn p99_us(latencies_us: &mut [f64]) -> f64 {
    latencies_us.sort_by(f64::total_cmp);
    let rank = (latencies_us.len() * 99).div_ceil(100);
    rank.checked_sub(1).map_or(0.0, |index| latencies_us[index])
}

/// The lowest mean of [`WORST_SECONDS`] counts in a row, or the mean of all if there are fewer.
pub(super) fn worst_rate(counts: &[u64]) -> f64 {
    let length = WORST_SECONDS.min(counts.len());
    let sums = counts.windows(length).map(|window| window.iter().sum::<u64>());
    sums.min().unwrap_or(0) as f64 / length as f64
}

/// The first second from which [`NORMAL_SECONDS`] in a row, or all if there are fewer, have a normal p99.
pub(super) fn normal_after(p99s_us: &[f64], normal_us: f64) -> Option<usize> {
    let mut stretches = p99s_us.windows(NORMAL_SECONDS.min(p99s_us.len()));
    stretches.position(|stretch| stretch.iter().all(|p99_us| *p99_us <= normal_us))
}

/// What [`offer`] has recorded.
pub(super) struct Run {
    pub(super) log: Log,
    /// The index lag at the end of each second; None if no node responded in time.
    pub(super) lags_millis: Vec<Option<f64>>,
    /// During the window of the overload, if the run has one.
    pub(super) cores: Cores,
    pub(super) began: Nanos,
}

/// Runs the heavy client through stages without a gap. A stage is a window's name, a rate, and its seconds.
async fn offer<T: Target<Codec: Send>>(
    subject: &Subject<'_>,
    target: &Arc<T>,
    stages: &[(Option<&'static str>, u64, u64)],
) -> Result<Run, BenchError> {
    let client = Heavy::connect(target, subject.args.records, subject.args.connections).await?;
    let (began, mut lags_millis) = (ring::now(), Vec::new());
    // The windows are marked ahead, because an overloaded node can delay this task's polls for seconds.
    let mut from = began;
    for &(window, _, seconds) in stages {
        subject.runner.windows.mark_at(window, from);
        from = from + seconds * Nanos::PER_SECOND;
    }
    subject.runner.windows.mark_at(None, from);
    let rates = stages.iter().map(|&(_, rate, seconds)| (rate, seconds));
    let calls = tokio::spawn(Arc::clone(&client).offer(rates.collect()));
    let mut cores = Cores::default();
    for &(window, rate, seconds) in stages {
        let (stage_began, cpu_before) = (Instant::now(), subject.cpu_seconds());
        if let Some(window) = window {
            subject.runner.step(&format!("measuring {window}, at {rate} Puts/s"));
        }
        for _ in 0..seconds {
            let due = client.began + Duration::from_secs(lags_millis.len() as u64 + 1);
            tokio::time::sleep_until(due.into()).await;
            let is_missed = due.elapsed() > Duration::from_secs(1);
            lags_millis.push(if is_missed { None } else { subject.index_lag_millis() });
        }
        if window == Some(Phase::Overload.name()) {
            cores = Cores::between(
                cpu_before,
                subject.cpu_seconds(),
                stage_began.elapsed().as_secs_f64(),
            );
        }
    }
    calls.await.expect("the heavy client does not panic");
    Ok(Run { log: client.take_log(), lags_millis, cores, began })
}
