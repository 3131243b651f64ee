//! The foreground open loop of `heal`, and its latencies per time window.

use std::sync::Arc;

use forebay_core::time::Nanos;

use super::report::{HEALING, HealWindow};
use super::{CONNECTIONS, HealArgs, KEY_BYTES};
use crate::compare::statistics::Spread;
use crate::generator::{Interval, Plan};
use crate::protocols::forebay::Forebay;
use crate::runner::foreground::{Foreground, Offer, Recording, Windows};
use crate::workload::{Mix, OpKind, Shape, Sizes};

const INTERVAL_MILLIS: u64 = 250;

/// The window in which all members live.
pub(super) const BEFORE: &str = "before";
/// From the kill until the log replica is in place, or the node is back.
pub(super) const DEAD: &str = "dead";
/// From then until the group has three complete replicas.
pub(super) const COPYING: &str = "copying";
pub(super) const AFTER: &str = "after";

/// What the initial load and the foreground have in common.
pub(super) fn plan(args: &HealArgs, connections: u32, depth: u32) -> Plan {
    Plan {
        cores: args.client_core.into_iter().collect(),
        interval_millis: INTERVAL_MILLIS,
        key_bytes: KEY_BYTES,
        ..Plan::plain(connections, depth)
    }
}

/// Starts the load, in a window that is not measured.
pub(super) fn begin(
    args: &HealArgs,
    target: &Arc<Forebay>,
    windows: &Windows,
    began: Nanos,
) -> Foreground {
    // As many in flight as arrive in a second: a longer wait shows in the latency.
    let depth = (args.rate.div_ceil(CONNECTIONS.into()) as u32).max(1);
    let shape = Shape {
        mix: Mix::of(&[(OpKind::Get, 100 - args.puts), (OpKind::Put, args.puts)]),
        distribution: args.distribution,
        ..Shape::of(Sizes::Fixed(args.value_bytes as usize))
    };
    let (plan, records) = (plan(args, CONNECTIONS, depth), args.records());
    let traffic = Offer { plan, rate: args.rate, shape, records };
    windows.begin("warm-up");
    Foreground::begin(Arc::clone(target), traffic, windows.clone(), began, None)
}

/// The result of each measured window, and of both windows of the heal together.
pub(super) fn results(recording: &Recording, spans: &[(&str, Nanos, Nanos)]) -> Vec<HealWindow> {
    let result = |name, parts: &[&str]| {
        let mut total = Interval::nothing();
        parts.iter().filter_map(|part| recording.totals.get(part)).for_each(|it| total.add(it));
        let spans = spans.iter().filter(|(window, ..)| parts.contains(window));
        let seconds = spans.map(|(_, from, to)| to.since(*from)).sum::<u64>() as f64 / 1e9;
        let median_second_p99_us =
            recording.second_p99s_us.get(name).map(|it| Spread::of(it).median);
        HealWindow { median_second_p99_us, ..HealWindow::of(name, seconds, &total) }
    };
    let each = [BEFORE, DEAD, COPYING, AFTER].map(|name| result(name, &[name]));
    each.into_iter().chain([result(HEALING, &[DEAD, COPYING])]).collect()
}
