//! The faults that make routers lose responses. They come on top of any other plan.

use forebay_storage::sim_disk::SimRandom;

use super::super::plan::{FIRST_FAULT_NANOS, Fault, HEALED_BEFORE_END_NANOS, Plan, Planned};
use super::super::{Options, between, mixed, roles};
use super::{MILLI, SECOND};

/// Names the random stream of these faults.
const PART: u64 = 0x72_6574_7269_6573;

impl Plan {
    /// Adds about one fault a second.
    pub(crate) fn with_retries(mut self, options: &Options) -> Plan {
        let (random, nodes) = (&mut SimRandom::new(mixed(options.seed, PART)), options.nodes);
        let (mut at, end) = (FIRST_FAULT_NANOS, options.nanos - HEALED_BEFORE_END_NANOS);
        let routers = Vec::from_iter(roles::routers().map(|number| nodes + 1 + number));
        let mut add = |at, nanos: u64, fault| {
            self.faults.push(Planned { at, nanos: nanos.min(end - at), fault })
        };
        // On slow links, a few writes are in flight whenever a fault begins.
        for from in 0..nodes {
            for to in (0..nodes).filter(|to| *to != from).chain(routers.iter().copied()) {
                let nanos = between(random, MILLI, if to < nodes { 15 } else { 50 } * MILLI);
                add(at, end, Fault::SlowLink { from, to, nanos });
            }
        }
        while at + 2 * SECOND < end {
            at += between(random, 300 * MILLI, 1_500 * MILLI);
            let (node, router) = (random.below(nodes), routers[random.below(routers.len())]);
            let nanos = between(random, 100 * MILLI, 1_200 * MILLI);
            match random.below(10) {
                0 | 1 => add(at, nanos, Fault::Kill { place: node }),
                2 => add(at, nanos, Fault::Sever { node }),
                // The next leader has restarted.
                3 => (0..nodes).for_each(|place| add(at, nanos / 4, Fault::Kill { place })),
                // A send arrives after the router has given up its connection.
                4 | 5 => add(
                    at,
                    200 * MILLI,
                    Fault::SlowLink { from: router, to: node, nanos: 2 * nanos },
                ),
                6 | 7 => add(at, SECOND, Fault::Cut { from: node, to: router }),
                8 => add(at, MILLI, Fault::Reset { a: router, b: node }),
                _ => add(at, nanos, Fault::Kill { place: router }),
            }
            // The term may end before the router asks.
            match random.below(3) {
                0 => add(at + 200 * MILLI, MILLI, Fault::HandOver { roll: random.bits() }),
                1 => add(at + 100 * MILLI, SECOND, Fault::Split { place: random.bits() }),
                _ => {}
            }
        }
        self
    }
}
