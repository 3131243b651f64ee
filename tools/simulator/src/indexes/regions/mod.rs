//! A global table in three regions, each a [`World`] of its own with its own faults.
//!
//! ```text
//!   region 0 (the run's cluster) ◄── wan ──► region 1 (a standalone node) ◄── wan ──► region 2 (the same)
//!         └──────────────── applied entries ─► model ─► each survivor ends with the model's items
//! ```
//!
//! One region creates the table, and adds the others while all write the same keys. Links are cut in one direction or
//! both, and deliver requests again seconds later. Clocks differ, partitions split, items expire, small budgets drop
//! cursors, and every third run loses a region for good.
//! The other runs of odd seeds have a [`departure`], and change the table's [`definition`].

mod definition;
mod departure;
mod model;
mod operator;
pub(crate) mod rollbacks;
mod wan;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;

use forebay_core::global::ReplicaChange;
use forebay_core::message::{CatalogRequest, ChangeRequest};
use forebay_core::table::from_json;
use forebay_storage::sim_disk::SimRandom;
use forebay_storage::store::ChosenEntry;

use crate::process::unix_micros;
use crate::world::World;
use crate::{Options, between, mixed};
use model::Model;
pub(crate) use model::describe;
pub(super) use operator::tasks;
pub(super) use wan::Regional;
use wan::Wan;

pub(super) const TABLE: &str = "global";
const NAMES: [&str; 3] = ["region-0", "region-1", "region-2"];
const SECOND_MICROS: u64 = 1_000_000;

/// What the regions of a run did.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Replicated {
    /// Writes that were acknowledged in some region.
    pub writes: u64,
    /// Items that the survivors had in the end, as the model did.
    pub items: u64,
    /// Verifications between two regions, all without a difference.
    pub verifications: u64,
    /// Requests for new copies after a cursor was dropped.
    pub resyncs: u64,
    /// Regions that were lost for good.
    pub lost: u64,
    /// Acknowledged writes of regions that were removed while they lagged, all found in the others.
    pub drained_writes: u64,
}

impl Replicated {
    /// Adds another run's.
    pub fn add(&mut self, other: &Replicated) {
        self.writes += other.writes;
        self.items += other.items;
        self.verifications += other.verifications;
        self.resyncs += other.resyncs;
        self.lost += other.lost;
        self.drained_writes += other.drained_writes;
    }
}

/// What the regions share. Times are those of the true wall clock.
#[derive(Debug, Default)]
struct Globe {
    wan: Wan,
    model: Model,
    /// The region that creates the table.
    home: usize,
    /// For each region: who adds it, and when.
    additions: [(usize, u64); 3],
    /// The region that is to be lost, and from when on.
    loss: Option<(usize, u64)>,
    /// The region that was lost, or whose removal was requested.
    lost: Option<usize>,
    departure: Option<departure::Departure>,
    /// The changes of the definition that were acknowledged, by their numbers.
    defined: BTreeSet<usize>,
    /// A table that becomes global at version 12 keeps separate settings.
    changes_definition: bool,
    /// The writers stop then.
    end_micros: u64,
    /// The regions that have taken a write.
    opened: BTreeSet<usize>,
    /// Those that have nothing left to send, and those that have passed all checks.
    drained: BTreeSet<usize>,
    passed: BTreeSet<usize>,
    /// By region.
    awaited: [&'static str; 3],
    failure: Option<String>,
    stats: Replicated,
}

impl Globe {
    fn survivors(&self) -> BTreeSet<usize> {
        (0..NAMES.len()).filter(|region| Some(*region) != self.lost).collect()
    }
}

/// One region's view of the run.
#[derive(Clone, Debug)]
pub(super) struct Site {
    region: usize,
    globe: Rc<RefCell<Globe>>,
    /// In a run of [`rollbacks`], whose regions do lose writes and differ for a while.
    user: Option<Rc<rollbacks::User>>,
}

impl Site {
    pub(super) fn set_shards(&self, shards: Vec<std::net::SocketAddr>) {
        self.globe.borrow_mut().wan.shards[self.region] = shards;
    }

    pub(super) fn applied(&self, entry: &ChosenEntry) -> bool {
        let globe = &mut *self.globe.borrow_mut();
        // Until it learns of its removal, it takes writes that reach no other region.
        if globe.lost == Some(self.region) || self.user.is_some() {
            return false;
        }
        globe.model.applied(self.region, globe.lost, entry).unwrap_or_else(|problem| {
            globe.failure.get_or_insert(problem);
            true
        })
    }

    /// An indexer sends this request to its own region.
    fn note_request(&self, request: &ChangeRequest) {
        let ChangeRequest::Catalog(CatalogRequest::ChangeReplicas { change, .. }) = request else {
            return;
        };
        let globe = &mut *self.globe.borrow_mut();
        match from_json(change.as_bytes()) {
            Some(ReplicaChange::Verified(peer, found)) => match found.first_difference {
                // The plan has forged a replica's state, in another table.
                Some(key) if !globe.model.has_key_with_hash_in(&key) => {}
                Some(_) if self.user.is_some() => {}
                Some(key) => {
                    let own = NAMES[self.region];
                    globe
                        .failure
                        .get_or_insert(format!("{own} finds that {peer} differs in {key}"));
                }
                None => globe.stats.verifications += 1,
            },
            Some(ReplicaChange::Resync { .. }) => globe.stats.resyncs += 1,
            _ => {}
        }
    }

    pub(super) fn result(&self) -> Result<Replicated, String> {
        let globe = self.globe.borrow();
        globe.failure.clone().map_or(Ok(globe.stats), Err)
    }

    /// Why the run is not over yet.
    pub(super) fn what_is_left(&self) -> Option<String> {
        let globe = self.globe.borrow();
        let waits =
            |region: &usize| format!("{} waits for {}", NAMES[*region], globe.awaited[*region]);
        let waiting: Vec<_> = globe.survivors().difference(&globe.passed).map(waits).collect();
        (!waiting.is_empty()).then(|| waiting.join("; "))
    }
}

/// The regions of a run. The first has the run's options.
pub(crate) fn worlds(options: &Options) -> Vec<World> {
    let mut random = SimRandom::new(mixed(options.seed, 900));
    let (start, end_micros) = (unix_micros(0), unix_micros(options.nanos));
    let length = end_micros - start;
    let (home, second) = (random.below(3), 1 + random.below(2));
    let additions = [0, 1, 2].map(|region| {
        let is_last = region != (home + second) % 3;
        let adder = if is_last && random.chance(1, 2) { (home + second) % 3 } else { home };
        (adder, start + between(&mut random, SECOND_MICROS, length / 4))
    });
    let loss = (random.below(3), start + between(&mut random, length / 3, length * 3 / 4));
    let loss = random.chance(1, 3).then_some(loss);
    let departs = loss.is_none() && options.seed % 2 == 1;
    let globe = Rc::new(RefCell::new(Globe {
        loss,
        departure: departs
            .then(|| departure::Departure::draw(options.seed, home, start..end_micros)),
        defined: BTreeSet::new(),
        changes_definition: departs,
        wan: Wan::draw(&mut random, start..end_micros),
        model: Model::default(),
        home,
        additions,
        lost: None,
        end_micros,
        opened: BTreeSet::new(),
        drained: BTreeSet::new(),
        passed: BTreeSet::new(),
        awaited: [""; 3],
        failure: None,
        stats: Replicated::default(),
    }));
    let world = |region: usize| {
        let Options { nanos, planted, trace, .. } = *options;
        let standalone = Options::new(mixed(options.seed, 900 + region as u64), 1);
        let standalone = Options { nanos, planted, trace, regions: true, ..standalone };
        let mut world = World::new(if region == 0 { options } else { &standalone });
        world.indexing.as_mut().expect("regions have indexers").site =
            Some(Site { region, globe: Rc::clone(&globe), user: None });
        world
    };
    (0..NAMES.len()).map(world).collect()
}
