//! `gameday --regions`: a global table in three clusters, 50 ms apart, whose clocks differ by half a second.
//!
//! ```text
//!   add replicas ─► cut a link ─► split ─► node off ─► cut a region off ─► region off ─► compare ─► forge
//! ```
//!
//! Writers in every region use the same keys all along. One more client prefers the region that loses power.
//!
//! It passes if that client is served elsewhere within 2 s, and if all regions and the archive end with exactly the
//! acknowledged items. Verification must find no difference, and then the one that the game day forges.

mod checks;
mod writers;

use std::path::Path;
use std::time::{Duration, Instant};

use forebay_launcher::relay::{Relay, Way};
use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};
use tokio::runtime::Runtime;

use super::verify::{self, Check, until};
use super::{TABLE, open_tables};
use crate::error::BenchError;
use crate::fleet::site::{Region, Site, ZONES};
use writers::Writers;

const NAMES: [&str; 3] = ["region-1", "region-2", "region-3"];
const CLOCK_OFFSETS_MILLIS: [i64; 3] = [0, 500, -500];
/// Replicated writes carry the fastest clock's time to every region.
const CLOCK_LEAD: Duration = Duration::from_millis(CLOCK_OFFSETS_MILLIS[1] as u64);
const DELAY: Duration = Duration::from_millis(50);
/// How long a fault lasts. A connection between regions is given up after three seconds.
const HOLD: Duration = Duration::from_secs(4);
const FAILOVER_MAX: Duration = Duration::from_secs(2);

struct World {
    sites: Vec<Site>,
    /// Its parties are the regions.
    relay: Relay,
    rng: SmallRng,
    began: Instant,
}

pub(super) fn run(runtime: &Runtime, data_dir: &Path, seed: u64) -> Result<(), BenchError> {
    eprintln!("seed {seed}: starting {} regions of {ZONES} nodes", NAMES.len());
    let start = |(at, clock_offset_millis)| {
        Site::start(
            data_dir,
            ZONES,
            None,
            Region { nodes_before: at * ZONES, clock_offset_millis, ..Region::default() },
        )
    };
    let sites =
        CLOCK_OFFSETS_MILLIS.into_iter().enumerate().map(start).collect::<Result<_, _>>()?;
    let relay = Relay::new(NAMES.len());
    relay.set_all(Way::Late(DELAY));
    let mut world =
        World { sites, relay, rng: SmallRng::seed_from_u64(seed), began: Instant::now() };
    let checks = world
        .play(runtime)
        .unwrap_or_else(|error| vec![Check::of("The regions recovered", Err(error.to_string()))]);
    verify::report(&checks, &world.sites, seed)?;
    println!("\nGame day passed");
    Ok(())
}

impl World {
    fn say(&self, step: &str) {
        eprintln!("{:7.1} s  {step}", self.began.elapsed().as_secs_f64());
    }

    fn pair(&mut self) -> Result<(), BenchError> {
        for (at, site) in self.sites.iter().enumerate() {
            site.forebay(&format!("admin regions name {} --node NODE", NAMES[at]))?;
            for (to, other) in self.sites.iter().enumerate().filter(|(to, _)| *to != at) {
                site.route(other, &mut self.relay, [at, to])?;
                let add =
                    format!("admin regions add {} {} --node NODE", NAMES[to], other.natives()[0]);
                until("pairing the regions", || site.forebay(&add).map_err(|it| it.to_string()))?;
            }
        }
        Ok(())
    }

    /// A link is known by the region that it does not touch.
    fn cut(&self, links: &[usize]) {
        links
            .iter()
            .for_each(|link| self.relay.set_both((link + 1) % 3, (link + 2) % 3, Way::Hold));
        std::thread::sleep(HOLD);
        self.relay.set_all(Way::Late(DELAY));
    }

    fn split(&self, region: usize) -> Result<(), BenchError> {
        self.say(&format!("split in {}", NAMES[region]));
        let split =
            || self.sites[region].forebay(&format!("admin split --node NODE --table {TABLE}"));
        until("splitting", || split().map_err(|it| it.to_string())).map(drop)
    }

    fn power_cycle(&mut self, region: usize, nodes: &[usize]) -> Result<(), BenchError> {
        self.sites[region].power_off(nodes, &mut self.rng)?;
        std::thread::sleep(HOLD);
        self.sites[region].boot(nodes)?;
        until("waiting for leaders", || verify::leaders(&self.sites[region])).map(drop)
    }

    fn play(&mut self, runtime: &Runtime) -> Result<Vec<Check>, BenchError> {
        self.pair()?;
        open_tables(runtime, &self.sites[0])?;
        let mut writers = Writers::new(runtime, self.sites.iter().map(Site::natives).collect());
        writers.start(0, self.rng.random());
        for region in [1, 2] {
            self.say(&format!("add a replica in {}", NAMES[region]));
            self.sites[region - 1]
                .forebay(&format!("replicas add {TABLE} {} --node NODE", NAMES[region]))?;
            writers.start(region, self.rng.random());
        }
        let [link, node, region, isolated, home] =
            std::array::from_fn(|_| self.rng.random_range(0..3));
        self.say(&format!("link {}–{} cut", NAMES[(link + 1) % 3], NAMES[(link + 2) % 3]));
        self.cut(&[link]);
        self.split(region)?;
        self.say(&format!("node {} of {} off", node + 1, NAMES[region]));
        self.power_cycle(region, &[node])?;
        self.say(&format!("{} cut off", NAMES[isolated]));
        self.cut(&[(isolated + 1) % 3, (isolated + 2) % 3]);
        self.split(isolated)?;

        let failover = writers.start_failover(home)?;
        self.say(&format!("{} off", NAMES[home]));
        self.power_cycle(home, &[0, 1, 2])?;
        let failover = failover.end()?;
        let detail = format!("the longest time without a write was {} ms", failover.as_millis());
        let failover = if failover <= FAILOVER_MAX { Ok(detail) } else { Err(detail) };

        self.say("verifying");
        let (tables, ledger) = writers.stop()?;
        let (converged, items) = checks::converged(runtime, &tables, &ledger);
        let mut checks = vec![Check::of("A client fails over within 2 s", failover), converged];
        if checks[1].passed {
            checks.extend([
                verify::archive(&self.sites[home], items, CLOCK_LEAD),
                checks::verified(&self.sites),
            ]);
            checks.push(checks::forgery(runtime, &self.sites, &tables));
        }
        Ok(checks)
    }
}
