//! `figures --only hop`: measures the latency that a router adds, and its CPU cost under load.
//!
//! ```text
//!   one connection, one request at a time      many connections
//!     direct ──► leader                          direct ──► leader     CPU of the nodes for a Get
//!     routed ──► router ──► leader               routed ──► router …   CPU of the router for a Get
//!     relayed ─► bare relay ─► leader
//!   in turns of a hundred                      in turns of a run
//! ```
//!
//! Much of a hop is the wake-up time of a sleeping thread, so the measurement is repeated with a
//! busy-polling router on its own core.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use forebay_core::routing::NodeRefusal;
use forebay_launcher::procfs;
use forebay_launcher::relay;
use forebay_net::ring::pin_to_core;
use hdrhistogram::Histogram;

use super::{Figures, contest};
use crate::compare::BenchArgs;
use crate::compare::statistics::{Spread, quotient};
use crate::compare::table::{Table, whole};
use crate::error::BenchError;
use crate::fleet::cluster::{Cluster, Layout};
use crate::fleet::front::{Front, RouterKind};
use crate::fleet::{Place, share_cores};
use crate::generator::KEY_BYTES;
use crate::protocols::forebay::Forebay;
use crate::protocols::session::{Dial, Session};
use crate::protocols::{CONNECT_TIMEOUT, Outcome, Request, Setup, Target as _, TargetUrl, dial};
use crate::runner::tables::create_first;
use crate::workload::KeySpelling;

const TABLE: &str = "hop";
/// Requests of one kind and way before it is another's turn: so short that both meet the same machine.
const TURN: u64 = 100;
/// Longer than a Put takes.
const POLL_MICROS: u32 = 2000;
/// What a routed request may take beyond a direct one, at the median, in microseconds.
const AIM_US: f64 = 40.0;
/// A leader is found within so many attempts.
const ATTEMPTS_MAX: u32 = 500;
/// Between two.
const ATTEMPT_PAUSE: Duration = Duration::from_millis(10);

/// One way to the table, over a connection of its own to each address.
struct AccessPath {
    target: Forebay,
    session: Session<Forebay>,
}

impl AccessPath {
    fn open(url: &TargetUrl, dial: Dial) -> Result<AccessPath, BenchError> {
        let target = Forebay::setup(url, &Setup::plain(TABLE)).map_err(|error| error.of(url))?;
        let session = Session::connect_by(&target, CONNECT_TIMEOUT, dial)?;
        Ok(AccessPath { target, session })
    }

    /// One request and its answer, in nanoseconds. Who leads is found on the way, and not counted.
    fn ask(&mut self, request: Request<'_>) -> Result<u64, BenchError> {
        let mut attempts = 0;
        loop {
            let to = self.target.route(request.key());
            let (mut declined, mut failed) = (None, None);
            let began = Instant::now();
            self.session.ask(to, request, 0);
            self.session.exchange(|_, outcome| match outcome {
                Outcome::Done | Outcome::Value(_) => {}
                Outcome::Declined(refusal) => declined = Some(refusal),
                other => failed = Some(format!("{other:?}")),
            })?;
            let nanos = began.elapsed().as_nanos() as u64;
            attempts += 1;
            match (declined, failed) {
                (None, None) => return Ok(nanos),
                (Some(refusal), _) if attempts < ATTEMPTS_MAX => {
                    self.follow(request.key(), to, refusal);
                }
                (declined, failed) => {
                    let words = failed.unwrap_or_else(|| format!("{declined:?}"));
                    return Err(BenchError::Refused { what: "a request", words });
                }
            }
        }
    }

    /// Goes where the leader is said to be, or to the next node.
    fn follow(&self, key: &[u8], from: usize, refusal: NodeRefusal<SocketAddr>) {
        let addresses = self.target.addresses();
        let named = refusal.leader.and_then(|mut leader| {
            if leader.ip().is_unspecified() {
                leader.set_ip(addresses[from].ip());
            }
            addresses.iter().position(|known| *known == leader)
        });
        if named.is_none() {
            std::thread::sleep(ATTEMPT_PAUSE);
        }
        self.target.lead(key, from, named.unwrap_or((from + 1) % addresses.len()));
    }
}

/// A connection through a relay that forwards bytes without parsing them: the minimum cost of any proxy.
fn relayed(server: SocketAddr, timeout: Duration) -> std::io::Result<TcpStream> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let client = dial(listener.local_addr()?, timeout)?;
    let (near, far) = (listener.accept()?.0, TcpStream::connect_timeout(&server, timeout)?);
    relay::pass(&near, &far)?;
    relay::pass(&far, &near)?;
    Ok(client)
}

/// Latency and CPU, beside those without a router.
pub(super) fn hop(bench: &mut Figures<'_>) -> Result<(), BenchError> {
    bench.begin_cluster(
        "A router's hop",
        &format!(
            "Three nodes, two MemDS servers and one router. Latency: one connection, one request \
             at a time, alternating every {TURN} requests between direct, routed, and a relay that \
             only forwards bytes. CPU: {} connections, in alternating direct and routed runs.",
            bench.args.bench.connections
        ),
    );
    let place = bench.cluster_place();
    let (cluster, front) = start(bench, [&place, &place], RouterKind::PLAIN)?;
    let (direct, routed) = (cluster.url()?, front.url());
    let ways = [
        AccessPath::open(&direct, dial)?,
        AccessPath::open(&routed, dial)?,
        AccessPath::open(&direct, relayed)?,
    ];
    bench.say(&latencies("", &latency(&bench.args.bench, ways)?));
    cpu(bench, &cluster, &front)?;
    drop((front, cluster));
    polled(bench)
}

/// Nodes with a table in the first place; MemDS servers and a router in the second.
fn start(
    bench: &mut Figures<'_>,
    [of_nodes, of_front]: [&Place; 2],
    kind: RouterKind,
) -> Result<(Cluster, Front), BenchError> {
    let cluster = Cluster::start_of("forebay3", of_nodes, &Layout::default())?;
    bench.runner.block_on(create_first(&cluster, TABLE, 1))?;
    let load = format!("load --target {} {}", cluster.url()?, bench.cluster_data(TABLE));
    contest::load(&load)?;
    let mut front = Front::start(&cluster, of_front)?;
    front.route(1, kind)?;
    bench.say_commands(
        cluster.commands().iter().chain(front.commands()).chain([&contest::shown(&load)]),
    );
    Ok((cluster, front))
}

/// The latency again, of a router that does not sleep.
fn polled(bench: &mut Figures<'_>) -> Result<(), BenchError> {
    let args = &bench.args.bench;
    let (own, shared) = share_cores(args.server_core, args.client_core);
    let (Some(own), Some(shared)) = (own, shared.filter(|_| own != shared)) else {
        bench.say("A polling router needs its own core, and this machine has only one.\n");
        return Ok(());
    };
    bench.say(&format!(
        "A router that polls, with the MemDS servers on core {own}; the nodes and the client on core {shared}.\n"
    ));
    let [of_nodes, of_front] = [shared, own].map(|core| Place { core: Some(core), ..args.place() });
    let kind = RouterKind { poll_micros: Some(POLL_MICROS), ..RouterKind::PLAIN };
    let (cluster, front) = start(bench, [&of_nodes, &of_front], kind)?;
    let urls = [cluster.url()?, front.url()];
    // By a thread of its own: this one keeps its cores for the figures that follow.
    let measure = || {
        pin_to_core(shared)?;
        latency(args, [AccessPath::open(&urls[0], dial)?, AccessPath::open(&urls[1], dial)?])
    };
    let rounds = std::thread::scope(|scope| scope.spawn(measure).join());
    let rounds = rounds.unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
    bench.say(&latencies(", polled", &rounds));
    Ok(())
}

/// Of one kind of request by one way, round by round, in microseconds.
#[derive(Clone, Debug, Default)]
struct Rounds {
    medians: Vec<f64>,
    p99s: Vec<f64>,
}

/// Of Gets and of Puts, by each way.
fn latency<const WAYS: usize>(
    args: &BenchArgs,
    mut ways: [AccessPath; WAYS],
) -> Result<[[Rounds; WAYS]; 2], BenchError> {
    let (records, value) = (args.records, vec![7; args.value_bytes as usize]);
    let mut key = KeySpelling::new(KEY_BYTES);
    let mut all = [(); 2].map(|()| [(); WAYS].map(|()| Rounds::default()));
    let mut next = 0;
    for _ in 0..args.rounds {
        let mut times = vec![Histogram::<u64>::new(3).expect("three digits"); 2 * WAYS];
        let until = Instant::now() + Duration::from_secs(args.duration);
        while Instant::now() < until {
            for (kind, times) in times.chunks_mut(WAYS).enumerate() {
                for (way, times) in ways.iter_mut().zip(times) {
                    for record in next..next + TURN {
                        let key = key.spell(record % records);
                        let request = match kind {
                            0 => Request::Get { key },
                            _ => Request::Put { key, value: &value },
                        };
                        times.record(way.ask(request)?).expect("it grows");
                    }
                }
            }
            next += TURN;
        }
        for (times, rounds) in times.iter().zip(all.as_flattened_mut()) {
            rounds.medians.push(times.value_at_quantile(0.5) as f64 / 1e3);
            rounds.p99s.push(times.value_at_quantile(0.99) as f64 / 1e3);
        }
    }
    Ok(all)
}

/// The ways are the direct one, the routed one, and perhaps the relayed one.
fn latencies<const WAYS: usize>(remark: &str, all: &[[Rounds; WAYS]; 2]) -> String {
    let heads = [
        "median of rounds, us",
        "direct, p50",
        "routed, p50",
        "direct, p99",
        "routed, p99",
        "the hop",
        "min–max",
        "a bare relay's hop",
        "min–max",
    ];
    let mut table =
        Table::of(heads[..3 + 2 * WAYS].iter().map(|head| (*head).to_owned()).collect());
    let mut worst = 0.0_f64;
    for (name, ways) in ["Get", "Put"].iter().zip(all) {
        let (direct, routed) = (&ways[0], &ways[1]);
        let hop = |way: &Rounds| {
            let more = way.medians.iter().zip(&direct.medians).map(|(longer, less)| longer - less);
            Spread::of(&more.collect::<Vec<_>>())
        };
        worst = worst.max(hop(routed).median);
        let mut cells = vec![format!("{name}{remark}")];
        let columns = [&direct.medians, &routed.medians, &direct.p99s, &routed.p99s];
        cells.extend(columns.map(|values| format!("{:.1}", Spread::of(values).median)));
        for Spread { median, min, max } in ways[1..].iter().map(hop) {
            cells.extend([format!("{median:.1}"), format!("{min:.1}–{max:.1}")]);
        }
        table.cells(cells);
    }
    let verdict = if worst <= AIM_US { "reached" } else { "**missed**" };
    format!(
        "{}\nThe target is at most {AIM_US:.0} us more at the median: {verdict}.\n",
        table.render()
    )
}

/// What nodes and router use for a Get, at each depth.
fn cpu(bench: &mut Figures<'_>, cluster: &Cluster, front: &Front) -> Result<(), BenchError> {
    let args = &bench.args.bench;
    let (duration, warmup) = (args.duration, args.warmup);
    let load = format!(
        "--workload gets --connections {} --duration {duration} --warmup {warmup} {}",
        args.connections,
        bench.cluster_data(TABLE)
    );
    let mut table = Table::new([
        "CPU of one Get, us",
        "direct: the nodes",
        "min–max",
        "routed: the router",
        "min–max",
        "by direct",
        "Gets/s, direct / routed",
    ]);
    let mut commands = Vec::new();
    for &depth in &bench.args.depths {
        let (mut costs, mut rates) = ([const { Vec::new() }; 2], [const { Vec::new() }; 2]);
        for _ in 0..args.rounds {
            for (way, url) in [cluster.url()?, front.url()].iter().enumerate() {
                let cpu = || match way {
                    0 => procfs::cpu_nanos(cluster.pids(), ""),
                    _ => procfs::cpu_nanos(front.router_pids(), ""),
                };
                let (before, words) = (cpu(), format!("run --target {url} {load} --depth {depth}"));
                let report = contest::run(&words)?;
                let used = (cpu() - before) as f64 / 1e3;
                // The warm-up went on at about the same rate.
                let gets = report.achieved_ops_s * (report.duration_s + report.warmup_s);
                costs[way].push(quotient(used, gets));
                rates[way].push(report.achieved_ops_s);
                commands.push(contest::shown(&words));
            }
        }
        let [direct, routed] = [&costs[0], &costs[1]].map(|costs| Spread::of(costs));
        let spread = |cost: Spread| format!("{:.2}–{:.2}", cost.min, cost.max);
        table.row([
            format!("depth {depth}"),
            format!("{:.2}", direct.median),
            spread(direct),
            format!("{:.2}", routed.median),
            spread(routed),
            format!("{:.1}", Spread::ratio(&costs[1], &costs[0]).median),
            [&rates[0], &rates[1]].map(|rates| whole(Spread::of(rates).median)).join(" / "),
        ]);
    }
    bench.say_commands(&commands);
    bench.say(&format!(
        "{}\nThe router's CPU includes both MemDS lookups. The targets are 6.6 us at depth 1, and \
         3 times a direct Get's CPU at depth 16.\n",
        table.render()
    ));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hop_is_what_a_round_adds() {
        let of = |medians: [f64; 2]| Rounds { medians: medians.into(), p99s: medians.into() };
        let gets = [[10.0, 20.0], [40.0, 52.0], [30.0, 42.0]].map(of);
        let puts = [[100.0, 100.0], [130.0, 160.0], [120.0, 124.0]].map(of);
        let said = latencies("", &[gets, puts]);
        assert!(
            said.contains(" 31.0 | 30.0–32.0 ") && said.contains(" 45.0 | 30.0–60.0 "),
            "{said}"
        );
        assert!(said.contains(" 21.0 | 20.0–22.0 "), "{said}");
        assert!(said.contains("**missed**"), "{said}");
    }
}
