//! `figures --only control-flood`: checks that flooding the operator HTTP endpoint does not slow
//! requests down.
//!
//! ```text
//!   core 0   shard
//!   core 1   load generator (first, SCHED_FIFO) · control lane · the flood · or one of its controls
//! ```
//!
//! Three controls replace the flood on its core: nothing, an identical flood of an unrelated HTTP
//! server, and a thread that burns the whole core. Latency that only the node's flood causes is the
//! node's fault. Latency that both floods cause is the machine's.
//!
//! The flood runs at a tenth of the endpoint's peak rate. At higher rates the core saturates, and
//! the result shows the kernel's scheduler. If the disk's interrupt is bound to that core, durable
//! writes need it too, because their completions pass through softirq and kernel work queues. The
//! report therefore says where the interrupts went. Gets need no disk, and show the store alone.
//!
//! `--flood-percent 100` shows the saturated case. With the disk's interrupt on the flooded core,
//! either flood can starve `ksoftirqd`, `kblockd` and the `dio` workers, and stall puts for
//! seconds. A disk with a queue per core, or `rq_affinity` 2, avoids this.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use crate::compare::background::{self, Flood};
use crate::compare::contest::{Background, Contest, Entrant};
use crate::compare::statistics::Spread;
use crate::error::BenchError;
use crate::fleet::{Member, Place, Store};
use crate::sys;
use crate::workload::WorkloadName;

use super::Figures;
use super::interrupts::DiskInterrupts;

/// Share of the store's peak that is offered to it. The generator has the flooded core too, and goes
/// first there: much more, and it leaves the others no core to be seen on, and is the limit itself.
const OF_PEAK: f64 = 0.1;
/// How long the flood's own peak is looked for.
const PEAK_TIME: Duration = Duration::from_secs(2);
/// What is asked for.
const PAGE: &str = "/metrics";

const FLOOD: &str = "flood of the node";
const OTHER: &str = "flood of another server";
const HOG: &str = "CPU hog";
const NOTHING: &str = "nothing";

/// p99.9 with each of the four beside.
pub(super) fn control_flood(bench: &mut Figures<'_>) -> Result<(), BenchError> {
    let (connections, percent) = (bench.args.flood_connections, bench.args.flood_percent);
    let realtime = sys::may_run_first();
    let place = bench.args.bench.place();
    let core = bench.args.bench.client();
    // The node pins its shard by itself, as on a real machine: its other lanes use the other core.
    let member = Member::start(&Store::Forebay, "forebay", &place.unpinned())?;
    let http = member.http.expect("a started forebay has an operator HTTP");
    let fill = bench.args.bench.fill(&member)?;
    let page = forebay_launcher::http::get(http, PAGE)
        .map_err(|source| BenchError::connection(http, source))?;
    let other = Member::page_server(&page, &Place { core, ..place })?;
    let flood = Flood {
        address: http,
        path: PAGE,
        connections,
        core,
        rate: None,
        answered: Arc::default(),
    };
    let peak = flood.peak(PEAK_TIME)?;
    let rate = (percent < 100).then(|| (peak * f64::from(percent) / 100.0).max(1.0));
    let pace = match rate {
        Some(rate) => format!("{rate:.0} requests a second, {percent} % of its peak ({peak:.0})"),
        None => format!("requests without pause (its peak: {peak:.0} a second)"),
    };
    let generator = match realtime {
        true => {
            "The load generator has real-time priority on that core (SCHED_FIFO), so it does not \
             measure its own scheduling delay."
        }
        false => {
            "The load generator has normal priority on that core (SCHED_FIFO was refused), so the \
             results include its own scheduling delay."
        }
    };
    bench.begin(
        "A flooded control lane",
        &format!(
            "The shard has its own core; the control lane and everything below share the other. \
             {connections} connections request `{PAGE}` ({} B) from the operator HTTP endpoint: \
             {pace}. Controls: the same flood of an unrelated HTTP server with the same page, a \
             thread that burns the core, and nothing. {generator}",
            page.len()
        ),
    );
    bench.say_commands([&member.command, &fill, &other.command]);
    for workload in [WorkloadName::Gets, WorkloadName::Puts] {
        let words = bench.args.bench.load_words(workload, 1);
        let store_peak = super::open_loop::peak(&member, &words)?;
        let offered = (store_peak * OF_PEAK).max(1.0) as u64;
        let first = if realtime { " --realtime" } else { "" };
        let load = format!("{words} --rate {offered}{first}");
        let of = |address, answered: &Arc<AtomicU64>| Flood {
            address,
            rate,
            answered: Arc::clone(answered),
            ..flood.clone()
        };
        let (answered, answered_other) = (Arc::default(), Arc::default());
        let node_flood = of(http, &answered);
        let other_flood = of(other.http.expect("a page server says where"), &answered_other);
        let besides: [(&str, Option<Background<'_>>); 4] = [
            (OTHER, Some(Box::new(move || other_flood.start()))),
            (FLOOD, Some(Box::new(move || node_flood.start()))),
            (HOG, Some(Box::new(move || background::hog(1, core)))),
            (NOTHING, None),
        ];
        let entrants = besides.map(|(name, beside)| Entrant {
            name: name.to_owned(),
            member: &member,
            load: load.clone(),
            beside,
            is_witness: false,
        });
        let title = format!("{}, open loop, {offered} a second", workload.label());
        bench.say(&format!("### {title}\n"));
        let before = DiskInterrupts::read(&bench.args.bench.data_dir);
        let contest = bench.hold(&title, &entrants)?;
        let seconds = ((bench.args.bench.duration + bench.args.bench.warmup)
            * u64::from(bench.args.bench.rounds)) as f64;
        let answers = |count: &AtomicU64| count.load(Relaxed) as f64 / seconds;
        let mut text = verdict(&contest);
        text.push_str(&format!(
            "Responses per second during the flood: node {:.0}, the other server {:.0}.\n",
            answers(&answered),
            answers(&answered_other)
        ));
        if let (Some(before), Some(after)) =
            (before, DiskInterrupts::read(&bench.args.bench.data_dir))
        {
            text.push_str(&format!("{}\n", after.since(&before)));
        }
        bench.say(&text);
    }
    Ok(())
}

/// p99.9 under the flood by that under each control, round by round.
fn verdict(contest: &Contest) -> String {
    let of = |name: &str| -> Vec<f64> {
        let kept = contest.rounds.iter().filter(|round| round.kept);
        kept.flat_map(|round| &round.runs)
            .filter(|run| run.name == name)
            .map(|run| run.report.overall.p999_us)
            .collect()
    };
    let flood = of(FLOOD);
    let parts: Vec<String> = [OTHER, HOG, NOTHING]
        .into_iter()
        .map(|name| {
            let ratio = Spread::ratio(&flood, &of(name));
            format!(
                "{:.2} times that with {name} ({:.2}–{:.2})",
                ratio.median, ratio.min, ratio.max
            )
        })
        .collect();
    format!("p99.9 under the flood of the node is {}.\n", parts.join(", "))
}
