//! `figures --only splits`: measures client-visible gaps while a large partition splits repeatedly
//! under load.
//!
//! ```text
//!   the largest partition      ├─────────── lower half ───────────┼─────────── upper half ───────────┤
//!   fixed-rate Puts on it       served throughout                  waits until the new group has a leader
//!   another table led by the same shard                            should be unaffected
//!
//!   for each split:  overlay half full ─► baseline ─► split ─► both halves led ─► the child's leader moves
//!                                                       └────────────── the longest gap ──────────────┘
//! ```
//!
//! A gap is the longest time between consecutive responses to Puts on one half. Each split makes
//! every node checkpoint, and the next split waits for that. The rate is constant, because a
//! backlog from a higher rate would look like a gap.
//!
//! Records are loaded in key order, which makes checkpoints cheap, and are then written at random.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use forebay_core::key::partition_hash;
use forebay_launcher::metrics::Metrics;

use super::Figures;
use super::fixed_rate::{Answers, FixedRatePuts, in_key_order, key_of};
use crate::compare::statistics::Spread;
use crate::compare::table::{Table as Rows, bytes, whole};
use crate::error::BenchError;
use crate::fleet::cluster::{Cluster, Layout};
use crate::generator::{KEY_BYTES, Plan};
use crate::run::loading::{self, LoadJob};
use crate::runner::gap::{Gaps, millis};
use crate::runner::observe;
use crate::runner::tables::{connect, create, create_first, refused, routes, target};

const TABLE: &str = "splits";
const OTHER: &str = "beside";
const VALUE_BYTES: u64 = 1000;
/// What a record takes beside its value, about.
const RECORD_BYTES: u64 = VALUE_BYTES + 2 * KEY_BYTES as u64;
/// Partition by memory of each node.
const TIMES: u64 = 10;
/// A node takes no less, in MiB.
const MEMORY_MIB_MIN: u64 = 32;
/// Of the load of records.
const LOAD_CONNECTIONS: u32 = 16;
const LOAD_DEPTH: u32 = 16;
/// Puts a second on the partition that divides, and on the other table.
const RATE: u64 = 5000;
const OTHER_RATE: u64 = 1000;
const OTHER_RECORDS: u64 = 10_000;
/// Load before the order, which shows what gaps there are without a split.
const CALM: Duration = Duration::from_millis(500);
/// Load after both halves are led: the child's lead moves to another shard meanwhile.
const AFTER: Duration = Duration::from_millis(1500);
/// For checkpoints and leaders.
const PATIENCE: Duration = Duration::from_secs(120);
const LOOK: Duration = Duration::from_millis(50);
/// What the upper half may be without an answer.
const AIM_MS: f64 = 50.0;

/// What one split came to.
#[derive(Clone, Debug)]
struct SplitResult {
    upper_ms: f64,
    lower_ms: f64,
    other_ms: f64,
    /// The longest of the three before the order.
    calm_ms: f64,
    /// Until both halves were led, as the operator's command saw it.
    took_ms: f64,
    /// Of the leader's memory for new writes, before the order.
    full: f64,
}

/// Gaps of the halves and of a neighbour, split after split.
pub(super) fn splits(bench: &mut Figures<'_>) -> Result<(), BenchError> {
    let size = (bench.args.split_gigabytes * 1e9) as u64;
    let memory_mib = (size / TIMES).div_ceil(1 << 20).max(MEMORY_MIB_MIN);
    bench.begin_cluster(
        "Splits under load",
        &format!(
            "Three nodes with `memory = {memory_mib} MiB`; one partition of {}, values of \
             {VALUE_BYTES} B. {RATE} Puts per second on the partition that splits, and \
             {OTHER_RATE} on another table that the same shard leads. The largest partition is \
             split in its middle, {} times.",
            bytes(size as f64),
            bench.args.splits
        ),
    );
    let shape = Layout { memory_mib, ..Layout::default() };
    let cluster = Cluster::start_of("forebay3", &bench.cluster_place(), &shape)?;
    bench.say_commands(cluster.commands());
    let table = bench.runner.block_on(create_first(&cluster, TABLE, 1))?;
    let seed = table.description().hash_seed;
    let records = in_key_order((size / RECORD_BYTES).max(1 << 10), &seed);
    let seconds = load(&cluster, &records)?;
    bench.say(&format!("Loaded {} records in {seconds:.0} s.\n", whole(records.len() as f64)));
    let (divided, failed, first) =
        bench.runner.block_on(divide_all(&cluster, &records, &seed, bench.args.splits))?;
    bench.say(&page(&divided));
    let first = first.map_or_else(String::new, |words| format!(" The first: {words}."));
    let named = if failed > 0 { "**" } else { "" };
    bench.say(&format!("Failed requests: {named}{failed}{named}.{first}\n"));
    Ok(())
}

fn load(cluster: &Cluster, records: &Arc<[u64]>) -> Result<f64, BenchError> {
    let plain = LoadJob::plain(
        Plan::plain(LOAD_CONNECTIONS, LOAD_DEPTH),
        records.len() as u64,
        VALUE_BYTES,
    );
    let order = LoadJob { sequence: Some(Arc::clone(records)), ..plain };
    eprintln!("loading {} records", order.records);
    loading::load_told(&target(cluster, TABLE)?, &order)
}

/// What is measured on.
struct Splitter<'a> {
    cluster: &'a Cluster,
    records: &'a [u64],
    seed: &'a [u8; 16],
    /// On the partition that divides, and on the other table.
    pulses: [FixedRatePuts; 2],
    other_group: u64,
    /// Of each node: the number of the checkpoint that must be there before the next split.
    due: Vec<f64>,
    failed: u64,
    first_failure: Option<String>,
}

type All = (Vec<SplitResult>, u64, Option<String>);

async fn divide_all(
    cluster: &Cluster,
    records: &Arc<[u64]>,
    seed: &[u8; 16],
    splits: u32,
) -> Result<All, BenchError> {
    let client = connect(cluster).await?;
    let table = client.table(TABLE).await.map_err(refused("finding the table"))?;
    let other = create(&client, OTHER, 1).await?;
    let others = in_key_order(OTHER_RECORDS, &other.description().hash_seed);
    let pulses = [
        FixedRatePuts::begin(&table, Arc::clone(records), VALUE_BYTES, RATE),
        FixedRatePuts::begin(&other, others, VALUE_BYTES, OTHER_RATE),
    ];
    let other_group = other.description().partitions[0].group.0;
    let (due, failed, first_failure) = (Vec::new(), 0, None);
    let mut trial =
        Splitter { cluster, records, seed, pulses, other_group, due, failed, first_failure };
    let mut divided = Vec::new();
    let mut stretches: Vec<Range<usize>> = std::iter::once(0..records.len()).collect();
    for number in 1..=splits {
        // The first of the largest.
        let largest = stretches.iter().enumerate().rev().max_by_key(|(_, one)| one.len());
        let (index, whole) =
            largest.map(|(index, one)| (index, one.clone())).expect("one at least");
        let middle = whole.start + whole.len() / 2;
        let one = trial.divide(&whole, middle).await?;
        eprintln!("split {number} of {splits}: {one:?}");
        divided.push(one);
        stretches.splice(index..=index, [whole.start..middle, middle..whole.end]);
    }
    let Splitter { pulses, failed, first_failure, .. } = trial;
    for pulse in pulses {
        pulse.end().await;
    }
    Ok((divided, failed, first_failure))
}

impl Splitter<'_> {
    /// Divides the partition of these records before the one at `middle`.
    async fn divide(
        &mut self,
        whole: &Range<usize>,
        middle: usize,
    ) -> Result<SplitResult, BenchError> {
        self.pulses[0].aim(whole.clone());
        let leader = self.leader_of(whole.start)?;
        observe::make_leader(self.cluster, self.other_group, leader, PATIENCE)?;
        self.fill(leader)?;
        self.take();
        tokio::time::sleep(CALM).await;
        let nodes = self.cluster.metrics()?;
        let full = full(&nodes[leader]);
        // Each node begins one when it has passed the split.
        self.due = nodes.iter().map(next_checkpoint).collect();
        let ordered_at = Instant::now();
        let (node, key) =
            (self.cluster.natives()[leader].to_string(), key_of(self.records[middle]));
        self.cluster.admin(["split", "--node", &node, "--table", TABLE, "--at", &key])?;
        let took = ordered_at.elapsed();
        tokio::time::sleep(AFTER).await;
        let ended_at = Instant::now();
        let [own, other] = self.take();
        let gaps = |answers: &Answers, places: Range<usize>| {
            let inside = answers.done.iter().filter(|(_, place)| places.contains(place));
            Gaps::of(&inside.map(|(at, _)| *at).collect::<Vec<_>>())
        };
        let all = [
            (gaps(&own, middle..whole.end), 0),
            (gaps(&own, whole.start..middle), 0),
            (gaps(&other, 0..usize::MAX), 1),
        ];
        let longest = |from: Instant, to: Instant| {
            all.each_ref().map(|(gaps, pulse): &(Gaps, usize)| {
                let pulse = &self.pulses[*pulse];
                millis(gaps.longest(pulse.nanos_at(from), pulse.nanos_at(to)))
            })
        };
        let [upper_ms, lower_ms, other_ms] = longest(ordered_at, ended_at);
        let calm_ms = longest(ordered_at - CALM, ordered_at).into_iter().fold(0.0, f64::max);
        let took_ms = took.as_secs_f64() * 1e3;
        Ok(SplitResult { upper_ms, lower_ms, other_ms, calm_ms, took_ms, full })
    }

    fn take(&mut self) -> [Answers; 2] {
        let answers = [self.pulses[0].take(), self.pulses[1].take()];
        for one in &answers {
            self.failed += one.failed;
            self.first_failure = self.first_failure.take().or_else(|| one.first_failure.clone());
        }
        answers
    }

    /// The node that leads the partition with this record.
    fn leader_of(&self, place: usize) -> Result<usize, BenchError> {
        let hash = partition_hash(self.seed, key_of(self.records[place]).as_bytes());
        let key = format!("{hash:016x}");
        let routes = routes(self.cluster, TABLE)?;
        let has_it = |end: &Option<String>| end.as_ref().is_none_or(|end| key < *end);
        let route = routes.iter().find(|route| route.first <= key && has_it(&route.end));
        let leader = route.and_then(|route| route.leader);
        let node = self.cluster.natives().iter().position(|at| Some(*at) == leader);
        node.ok_or_else(|| BenchError::NotInTime {
            what: "finding a partition's leader",
            words: format!("{route:?}"),
        })
    }

    /// Waits until every node has the checkpoint that a split waits for, and the leader's memory for new writes is half
    /// full.
    fn fill(&self, leader: usize) -> Result<(), BenchError> {
        observe::poll("waiting for checkpoints", PATIENCE, LOOK, || {
            let nodes = self.cluster.metrics()?;
            let number = |node: &Metrics| node.shard("checkpoint_number");
            let waits = nodes.iter().zip(&self.due).any(|(node, due)| number(node) < *due);
            let full = full(&nodes[leader]);
            if !waits && full >= 0.5 {
                return Ok(Ok(()));
            }
            let numbers: Vec<f64> = nodes.iter().map(number).collect();
            Ok(Err(format!("checkpoints {numbers:?}, memory {:.0} % full", full * 100.0)))
        })
    }
}

/// How full the part is that takes new writes: a half of the memory for them, the other one is merged meanwhile.
fn full(node: &Metrics) -> f64 {
    2.0 * node.shard("overlay_active_bytes") / node.shard("overlay_capacity_bytes").max(1.0)
}

/// The number of the first checkpoint that begins from now on.
fn next_checkpoint(node: &Metrics) -> f64 {
    let under_way = node.shard("overlay_frozen_bytes") > 0.0;
    node.shard("checkpoint_number") + if under_way { 2.0 } else { 1.0 }
}

impl SplitResult {
    /// In the order of the page's columns.
    fn columns(&self) -> [f64; 6] {
        let SplitResult { upper_ms, lower_ms, other_ms, calm_ms, took_ms, full } = *self;
        [upper_ms, lower_ms, other_ms, calm_ms, took_ms, full * 100.0]
    }
}

fn page(divided: &[SplitResult]) -> String {
    let mut rows = Rows::new([
        "split",
        "upper half, ms",
        "lower half, ms",
        "other table, ms",
        "before, ms",
        "until led, ms",
        "memory full, %",
    ]);
    let mut row = |name: String, columns: [f64; 6]| {
        let cells = columns.iter().map(|value| format!("{value:.1}"));
        rows.cells(std::iter::once(name).chain(cells).collect());
    };
    for (one, number) in divided.iter().zip(1..) {
        row(format!("{number}"), one.columns());
    }
    let spreads: [Spread; 6] = std::array::from_fn(|column| {
        Spread::of(&divided.iter().map(|one| one.columns()[column]).collect::<Vec<_>>())
    });
    row("median".to_owned(), spreads.map(|spread| spread.median));
    let mut worst = spreads.map(|spread| spread.max);
    // The emptier, the easier.
    worst[5] = spreads[5].min;
    row("worst".to_owned(), worst);
    let verdict = if worst[0] <= AIM_MS { "reached" } else { "**missed**" };
    format!(
        "The longest time without a response, for each half and for another table that the same \
         shard leads; `before` is the longest of the three in the {} ms before the split \
         command.\n\n{}\nThe target for the upper half is {AIM_MS:.0} ms in the worst split: \
         {verdict}.\n",
        CALM.as_millis(),
        rows.render()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_worst_split_is_held_against_the_aim() {
        let one = |upper_ms| SplitResult {
            upper_ms,
            lower_ms: 2.0,
            other_ms: 1.0,
            calm_ms: 1.5,
            took_ms: 120.0,
            full: 0.6,
        };
        let said = page(&[one(20.0), one(51.0), one(30.0)]);
        assert!(said.contains("**missed**"), "{said}");
        let row = |name: &str| said.lines().find(|line| line.starts_with(name)).unwrap().to_owned();
        assert!(row("| median").contains(" 30.0 ") && row("| worst").contains(" 51.0 "), "{said}");
        assert!(page(&[one(20.0)]).contains("reached"));
    }
}
