//! `replication`: measures how soon a write shows in another region, and what a long link carries.
//!
//! Each region is a standalone node on 127.0.0.1. It knows the other by the same port on 127.0.0.2, where a relay
//! adds the delay.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use forebay_core::table::{KeySchema, KeyType, to_json};
use forebay_launcher::relay::{Relay, Way};
use forebay_net::admin::{AdminCommand, Pairing, RegionCommand};
use forebay_net::client::{Client, ClientConfig, ClientError, Item, Table};
use hdrhistogram::Histogram;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use crate::amount::{count, seconds};
use crate::error::BenchError;
use crate::fleet::{Member, Place, Store};
use crate::runner::Runner;
use crate::transfers::percentiles;

const TABLE: &str = "replication";
const NAMES: [&str; 2] = ["near", "far"];
const PARTITIONS: u32 = 4;
/// Puts in flight.
const WRITERS: u32 = 64;
const VALUE_BYTES: usize = 200;
/// For the last writes to arrive.
const ARRIVAL_MAX: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(1);
const PROBE_INTERVAL: Duration = Duration::from_millis(20);

/// `forebay-bench replication`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ReplicationArgs {
    /// The link's delay in each direction
    #[arg(long, value_name = "MILLISECONDS", default_value_t = 100, value_parser = count(1..=1000))]
    delay: u64,
    /// Of each step
    #[arg(long, value_name = "SECONDS", default_value_t = 10, value_parser = seconds(1..=600))]
    duration: u64,
    /// Parent of the temporary directories
    #[arg(long, value_name = "DIR", default_value = ".")]
    data_dir: PathBuf,
}

/// `forebay-bench replication`.
pub(crate) fn replication(args: &ReplicationArgs) -> Result<(), BenchError> {
    let io = |what| move |source| BenchError::Io { what, source };
    let runner = Runner::start(0, None)?;
    let place = Place::at(&args.data_dir, None).with(["--no-pin"]);
    let members = [
        Member::start(&Store::Forebay, NAMES[0], &place)?,
        Member::start(&Store::Forebay, NAMES[1], &place)?,
    ];
    let nodes = members.each_ref().map(Member::native);
    let mut relay = Relay::new(nodes.len());
    for (at, node) in nodes.into_iter().enumerate() {
        TcpListener::bind(relayed(node))
            .and_then(|it| relay.forward(it, node, [1 - at, at]))
            .map_err(io("starting a relay"))?;
    }
    let verdict = runner.block_on(async {
        let mut table = GlobalTable::prepare(nodes).await?;
        table.measure(args, &relay).await?;
        table.verify().await
    });
    let verdict = verdict
        .map_err(|error| BenchError::NotInTime { what: "measuring", words: error.to_string() })?;
    println!("{}", verdict.map_err(|words| BenchError::ReplicationFailed { words })?);
    Ok(())
}

fn relayed(node: SocketAddr) -> SocketAddr {
    (Ipv4Addr::new(127, 0, 0, 2), node.port()).into()
}

#[derive(Clone)]
struct GlobalTable {
    near: Table,
    far: Table,
    /// The link's current delay.
    delay: Duration,
    last_key: Arc<AtomicU64>,
}

impl GlobalTable {
    async fn prepare(nodes: [SocketAddr; 2]) -> Result<GlobalTable, ClientError> {
        let mut clients = Vec::new();
        for at in [0, 1] {
            let client = Client::connect(nodes[at], ClientConfig::default()).await?;
            let pairing =
                Pairing { nodes: vec![relayed(nodes[1 - at]).to_string()], ..Pairing::default() };
            for command in [
                RegionCommand::Name(NAMES[at].to_owned()),
                RegionCommand::Add(NAMES[1 - at].to_owned(), pairing),
            ] {
                client.admin(to_json(&AdminCommand::Regions(Box::new(command))).as_bytes()).await?;
            }
            clients.push(client);
        }
        let schema = KeySchema::partition_only("id", KeyType::N);
        let near = clients[0].create_table(TABLE, schema).partitions(PARTITIONS).send().await?;
        near.add_replica(NAMES[1]).await?;
        while !near.replicas().await?.iter().all(|it| it.is_ready) {
            sleep(PROBE_INTERVAL).await;
        }
        Ok(GlobalTable {
            near,
            far: clients[1].table(TABLE).await?,
            delay: Duration::ZERO,
            last_key: Arc::default(),
        })
    }

    /// Returns the new item's key.
    async fn put(&self) -> Result<Item, ClientError> {
        let key = Item::new().with("id", self.last_key.fetch_add(1, Relaxed));
        self.near.put(&key.clone().with("value", vec![7; VALUE_BYTES])).send().await.map(|_| key)
    }

    /// Writes for this long, at most at this rate. Returns the number of writes.
    async fn load(&self, duration: Duration, per_second: f64) -> Result<u64, ClientError> {
        let (began, mut writers) = (Instant::now(), JoinSet::new());
        for writer in 0..WRITERS {
            let table = self.clone();
            writers.spawn(async move {
                let mut count = 0_u32;
                while began.elapsed() < duration {
                    let due = began
                        + Duration::from_secs_f64(f64::from(count * WRITERS + writer) / per_second);
                    if due > Instant::now() {
                        sleep_until(due).await;
                    }
                    table.put().await?;
                    count += 1;
                }
                Ok(u64::from(count))
            });
        }
        writers.join_all().await.into_iter().sum()
    }

    /// The time from a write's acknowledgement until the other region returns the item.
    async fn probe(self) -> Result<Duration, ClientError> {
        let (key, written) = (self.put().await?, Instant::now());
        // Reads that cannot succeed would only add load.
        sleep(self.delay).await;
        while self.far.get(&key).send().await?.is_none() {
            // Late probes pile up. At a fixed interval their reads would slow the replication that they wait for.
            sleep(POLL.max(written.elapsed().saturating_sub(self.delay) / 10)).await;
        }
        Ok(written.elapsed())
    }

    /// Waits until enough new writes have arrived that every partition has sent one, after its earlier ones.
    async fn drain(&self) -> Result<(), ClientError> {
        let probes: JoinSet<_> = (0..16 * PARTITIONS).map(|_| self.clone().probe()).collect();
        probes.join_all().await.into_iter().try_for_each(|it| it.map(drop))
    }

    /// Checks that the link's delay is in the path of writes, and that all of them have arrived.
    async fn verify(&self) -> Result<Result<String, String>, ClientError> {
        // A probe would not do, because it sleeps for the delay.
        let (sent, key) = (Instant::now(), self.put().await?);
        while self.far.get(&key).send().await?.is_none() && sent.elapsed() < ARRIVAL_MAX {
            sleep(POLL).await;
        }
        let (took, written) = (sent.elapsed(), self.last_key.load(Relaxed));
        if took < self.delay {
            return Ok(Err(format!("a write bypassed the link: it arrived after {took:?}")));
        }
        loop {
            let (mut arrived, mut items) = (0, self.far.scan().items());
            while items.next().await?.is_some() {
                arrived += 1;
            }
            let words =
                format!("{arrived} of {written} acknowledged writes are in the other region");
            if arrived == written {
                return Ok(Ok(format!("verified: {words}; the last took {} ms", took.as_millis())));
            }
            if sent.elapsed() > ARRIVAL_MAX {
                return Ok(Err(words));
            }
            sleep(PROBE_INTERVAL).await;
        }
    }

    fn set_delay(&mut self, relay: &Relay, delay: Duration) {
        self.delay = delay;
        relay.set_all(Way::Late(delay));
    }

    async fn measure(&mut self, args: &ReplicationArgs, relay: &Relay) -> Result<(), ClientError> {
        let (delay, duration) =
            (Duration::from_millis(args.delay), Duration::from_secs(args.duration));
        let mut rates = [0.0; 2];
        for at in [0, 1, 1, 0] {
            self.set_delay(relay, delay * at);
            let began = Instant::now();
            let count = self.load(duration, f64::INFINITY).await?;
            self.drain().await?;
            let rate = count as f64 / began.elapsed().as_secs_f64();
            println!(
                "{:>4} ms link: {rate:.0} writes/s reach the other region",
                (delay * at).as_millis()
            );
            rates[at as usize] += rate / 2.0;
        }
        println!("the {} ms link carries {:.2} of the local one", args.delay, rates[1] / rates[0]);

        self.set_delay(relay, delay);
        let probe = async {
            let (began, mut probes) = (Instant::now(), JoinSet::new());
            while began.elapsed() < duration {
                probes.spawn(self.clone().probe());
                sleep(PROBE_INTERVAL).await;
            }
            probes.join_all().await
        };
        let (count, probes) = tokio::join!(self.load(duration, rates[1] / 2.0), probe);
        let mut micros = Histogram::<u64>::new(3).expect("three digits are valid");
        for lag in probes {
            micros
                .record(lag?.saturating_sub(delay).as_micros() as u64)
                .expect("the histogram grows");
        }
        let rate = count? / args.duration;
        println!(
            "at {rate} writes/s, a write shows after the link's delay plus: {}",
            percentiles(&micros)
        );
        Ok(())
    }
}
