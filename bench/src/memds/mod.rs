//! `memds`: measures a MemDS server that holds a million partitions.
//!
//! ```text
//!   synthetic shards (threads) ◄── polls for led partitions ── MemdsServer ◄── one lookup per key ── clients
//! ```
//!
//! The server is the real one, over real sockets. Partitions, tables and shards are synthetic
//! ([`shards`]), because a cluster of this size needs many machines; the output says so.
//!
//! The command measures the time until the server has all routes, its memory per partition, its CPU
//! per lookup under load, and the latency of a single lookup.

mod shards;

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use forebay_core::message::{AnswerState, ArchivedLookupReply, LookupRequest, Question};
use forebay_launcher::procfs;
use forebay_net::frame::{self, Inbox};
use forebay_net::machine::SendBuf;
use forebay_router::memds::{MemdsConfig, MemdsServer};
use hdrhistogram::Histogram;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use crate::amount::{count32, seconds};
use crate::error::BenchError;
use crate::sys::Hardware;
use shards::{SyntheticCluster, serve};

/// For the server to hear of everything.
const FILL_MAX: Duration = Duration::from_secs(600);
/// Different frames with questions, sent again and again.
const FRAMES: usize = 4096;

/// `forebay-bench memds`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct MemdsArgs {
    /// Synthetic partitions
    #[arg(long, default_value_t = 1_000_000, value_parser = count32(1..=50_000_000))]
    pub(crate) partitions: u32,
    /// Tables that the partitions belong to
    #[arg(long, default_value_t = 100, value_parser = count32(1..=100_000))]
    pub(crate) tables: u32,
    /// Synthetic shards that report the partitions
    #[arg(long, default_value_t = 24, value_parser = count32(1..=1024))]
    pub(crate) shards: u32,
    /// Lookups per frame; a router batches the lookups of one turn
    #[arg(long, default_value_t = 16, value_parser = count32(1..=4096))]
    pub(crate) questions: u32,
    /// Client connections, each with one frame in flight
    #[arg(long, default_value_t = 8, value_parser = count32(1..=256))]
    pub(crate) connections: u32,
    /// Seconds of each measurement
    #[arg(long, value_name = "SECONDS", default_value_t = 5, value_parser = seconds(1..=3600))]
    pub(crate) duration: u64,
}

fn failed(what: &'static str) -> impl FnOnce(std::io::Error) -> BenchError {
    move |source| BenchError::Io { what, source }
}

/// `forebay-bench memds`.
pub(crate) fn memds(args: &MemdsArgs) -> Result<(), BenchError> {
    let made_up =
        SyntheticCluster { partitions: args.partitions, tables: args.tables, shards: args.shards };
    println!(
        "synthetic      {} partitions in {} tables, led by {} shards; there is no real cluster",
        args.partitions, args.tables, args.shards
    );
    println!("machine        {}", Hardware::here().line());
    let shards = serve(made_up).map_err(failed("listening as synthetic shards"))?;
    let (before, begun) = (resident_bytes(), Instant::now());
    let any = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let server = MemdsServer::start(MemdsConfig {
        guard: Default::default(),
        listen: any,
        http: None,
        nodes: shards[..1].to_vec(),
        tls: None,
    });
    let server =
        server.map_err(std::io::Error::other).map_err(failed("starting a MemDS server"))?;
    while !server.is_ready() {
        if begun.elapsed() > FILL_MAX {
            return Err(failed("waiting for the server to load all routes")(
                std::io::ErrorKind::TimedOut.into(),
            ));
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    let filled = begun.elapsed();
    let known = server.metrics().partitions.get();
    let cpu = server_cpu_nanos();
    println!(
        "time to fill   {:.2} s until it had all routes, {:.2} s of its thread's CPU",
        filled.as_secs_f64(),
        cpu as f64 / 1e9
    );
    let grown = resident_bytes().saturating_sub(before);
    println!("memory         {:.0} B per partition ({known} known)", grown as f64 / known as f64);

    let duration = Duration::from_secs(args.duration);
    let load = ask(server.addr(), made_up, args.questions, args.connections, duration)?;
    println!(
        "lookups        {:.0} per second of server CPU, {:.3} us each ({} per frame, {} connections); {:.0} per second here, where clients and synthetic shards share the cores",
        load.answers as f64 / (load.cpu_nanos as f64 / 1e9),
        load.cpu_nanos as f64 / 1e3 / load.answers as f64,
        args.questions,
        args.connections,
        load.answers as f64 / duration.as_secs_f64(),
    );
    say_latency("frames, us", &load.frames);
    let alone = ask(server.addr(), made_up, 1, 1, duration)?;
    say_latency("alone, us", &alone.frames);
    server.stop().map_err(std::io::Error::other).map_err(failed("stopping the MemDS server"))
}

fn say_latency(name: &str, latency: &Histogram<u64>) {
    let at = |quantile| latency.value_at_quantile(quantile) as f64 / 1e3;
    println!(
        "{name:<14} p50 {:.1}, p99 {:.1}, p99.9 {:.1}, of {}",
        at(0.5),
        at(0.99),
        at(0.999),
        latency.len()
    );
}

struct Load {
    answers: u64,
    /// Of the server's thread.
    cpu_nanos: u64,
    /// From the first byte sent to the last one received.
    frames: Histogram<u64>,
}

/// Asks for keys at random on so many connections, each with one frame under way.
fn ask(
    server: SocketAddr,
    made_up: SyntheticCluster,
    questions: u32,
    connections: u32,
    duration: Duration,
) -> Result<Load, BenchError> {
    let (cpu, until) = (server_cpu_nanos(), Instant::now() + duration);
    let asked = std::thread::scope(|scope| {
        let ask = |seed| scope.spawn(move || ask_on_one(server, made_up, questions, seed, until));
        let threads: Vec<_> = (0..connections).map(|seed| ask(u64::from(seed))).collect();
        let join = |thread: std::thread::ScopedJoinHandle<'_, _>| {
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        };
        threads.into_iter().map(join).collect::<Result<Vec<Histogram<u64>>, _>>()
    });
    let asked = asked.map_err(|source| BenchError::Connection { address: server, source })?;
    let cpu_nanos = server_cpu_nanos() - cpu;
    let mut frames = Histogram::new(3).expect("three digits");
    asked.iter().for_each(|one| frames.add(one).expect("the same digits"));
    Ok(Load { answers: frames.len() * u64::from(questions), cpu_nanos, frames })
}

fn ask_on_one(
    server: SocketAddr,
    made_up: SyntheticCluster,
    questions: u32,
    seed: u64,
    until: Instant,
) -> std::io::Result<Histogram<u64>> {
    let mut random = SmallRng::seed_from_u64(seed);
    let mut frame_of = || {
        let keys: Vec<(u64, [u8; 24])> = (0..questions)
            .map(|_| {
                let mut key = [7; 24];
                key[..8].copy_from_slice(&random.random::<u64>().to_be_bytes());
                (SyntheticCluster::table_id(random.random_range(0..made_up.tables)), key)
            })
            .collect();
        let questions = keys.iter().map(|(table, key)| Question { table: *table, key }).collect();
        let mut out = SendBuf::new();
        frame::append(&mut out, 1, &LookupRequest { questions });
        out
    };
    let frames: Vec<SendBuf> = (0..FRAMES).map(|_| frame_of()).collect();
    let mut stream = TcpStream::connect(server)?;
    stream.set_nodelay(true)?;
    let (mut inbox, mut bytes) = (Inbox::default(), vec![0; 256 * 1024]);
    let mut latency = Histogram::new(3).expect("three digits");
    for out in frames.iter().cycle() {
        let begun = Instant::now();
        if begun >= until {
            break;
        }
        stream.write_all(out)?;
        let mut known = None;
        while known.is_none() {
            let read = stream.read(&mut bytes)?;
            if read == 0 {
                return Err(std::io::ErrorKind::UnexpectedEof.into());
            }
            let received = inbox.receive(&bytes[..read], |frame| {
                let reply = frame.message::<ArchivedLookupReply<'_>>();
                let answers = reply.map(|reply| reply.answers.iter());
                let is_known = |state: u8| state == AnswerState::Known as u8;
                known = answers.map(|mut answers| answers.all(|answer| is_known(answer.state)));
            });
            received.map_err(std::io::Error::other)?;
        }
        latency.record(begun.elapsed().as_nanos() as u64).map_err(std::io::Error::other)?;
        if known == Some(false) {
            return Err(std::io::Error::other(
                "the server has no route for a key that a shard reported",
            ));
        }
    }
    Ok(latency)
}

/// What this process holds in memory.
fn resident_bytes() -> u64 {
    procfs::memory_bytes(std::process::id(), "VmRSS").unwrap_or(0)
}

/// CPU time of the server's thread, the kernel's work for it included.
fn server_cpu_nanos() -> u64 {
    procfs::cpu_nanos([std::process::id()], "memds")
}
