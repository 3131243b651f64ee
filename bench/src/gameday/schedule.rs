//! The seeded schedule of faults. Each round has every chosen kind once, in a random order after the upgrade.

use std::time::Duration;

use rand::rngs::SmallRng;
use rand::seq::SliceRandom as _;
use rand::{Rng as _, SeedableRng as _};

use crate::fleet::site::ZONES;

/// Longer than `replace_after_seconds`, so that replicas are rebuilt on other nodes.
pub(super) const HOLD_LONG: Duration = Duration::from_secs(7);

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Kind {
    /// Cut the power of one node
    PowerNode,
    /// Cut the power of one zone
    PowerZone,
    /// Cut the power of all nodes at once
    PowerAll,
    /// Cut the link between two nodes in different zones
    CutLink,
    /// Cut a zone off from the others; clients still reach it
    CutZone,
    /// Restart a zone's nodes one by one, with SIGTERM
    Restart,
    /// Upgrade at least half of the nodes from --previous, and roll them back later in the round
    Upgrade,
    /// Cut the power of all nodes twice: they return at new IP addresses, and then at each other's
    NewAddresses,
    /// Give every node in turn an empty volume, with the manual's rolling procedure
    NewVolumes,
    #[value(skip)]
    Rollback,
    #[value(skip)]
    FinishUpgrade,
}

impl Kind {
    pub(super) fn is_power_off(self) -> bool {
        matches!(self, Kind::PowerNode | Kind::PowerZone | Kind::PowerAll | Kind::NewAddresses)
    }

    /// Whether the cluster must run on the files of `forebay generate cluster`.
    pub(super) fn needs_generated_files(self) -> bool {
        matches!(self, Kind::NewAddresses | Kind::NewVolumes)
    }
}

/// One step of the schedule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Fault {
    pub(super) kind: Kind,
    pub(super) nodes: Vec<usize>,
    /// The other side of a cut.
    pub(super) peers: Vec<usize>,
    /// The time without faults before it.
    pub(super) calm: Duration,
    /// How long a power-off or a cut lasts.
    pub(super) hold: Duration,
}

impl Fault {
    /// Upgrades all nodes for good, once the older binary has stored some data.
    pub(super) fn finish_upgrade(nodes: usize) -> Fault {
        let (nodes, calm) = (Vec::from_iter(0..nodes), Duration::from_secs(30));
        Fault { kind: Kind::FinishUpgrade, nodes, peers: Vec::new(), calm, hold: Duration::ZERO }
    }

    /// The nodes that `forebay health` may blame while the fault lasts, and the words of the cause.
    pub(super) fn symptom(&self) -> (Vec<usize>, &'static str) {
        match self.kind {
            // Nothing tells the two ends of a link apart.
            Kind::CutLink => ([&self.nodes[..], &self.peers].concat(), "is cut off from"),
            Kind::CutZone => (self.nodes.clone(), "is cut off from"),
            Kind::PowerAll => (self.nodes.clone(), "is unreachable"),
            _ => (self.nodes.clone(), "is down"),
        }
    }

    pub(super) fn name(&self) -> String {
        let (node, zone, count) = (self.nodes[0] + 1, self.nodes[0] % ZONES + 1, self.nodes.len());
        match self.kind {
            Kind::PowerNode => format!("node {node} off"),
            Kind::PowerZone => format!("zone {zone} off"),
            Kind::PowerAll => "all off".to_owned(),
            Kind::CutLink => format!("link {node}–{} cut", self.peers[0] + 1),
            Kind::CutZone => format!("zone {zone} cut"),
            Kind::Restart => format!("restart zone {zone}"),
            Kind::Upgrade => format!("upgrade {count} nodes"),
            Kind::NewAddresses => "new addresses".to_owned(),
            Kind::NewVolumes => "new volumes".to_owned(),
            Kind::Rollback => format!("roll back {count} nodes"),
            Kind::FinishUpgrade => "finish the upgrade".to_owned(),
        }
    }
}

/// The endless sequence of rounds for a cluster of `nodes` nodes.
pub(super) fn rounds(seed: u64, kinds: &[Kind], nodes: usize) -> impl Iterator<Item = Vec<Fault>> {
    let mut rng = SmallRng::seed_from_u64(seed);
    std::iter::repeat_with(move || {
        let mut kinds = kinds.to_vec();
        kinds.shuffle(&mut rng);
        let mut round: Vec<_> = kinds.into_iter().map(|it| draw(it, nodes, &mut rng)).collect();
        if let Some(at) = round.iter().position(|fault| fault.kind == Kind::Upgrade) {
            let rollback = Fault { kind: Kind::Rollback, ..round[at].clone() };
            // At least one other fault hits the upgraded nodes.
            round.swap(0, at);
            round.insert(rng.random_range(round.len().min(2)..=round.len()), rollback);
        }
        round
    })
}

fn draw(kind: Kind, count: usize, rng: &mut SmallRng) -> Fault {
    let mut all = Vec::from_iter(0..count);
    all.shuffle(rng);
    let (zone, others): (Vec<_>, Vec<_>) = all.iter().partition(|&it| it % ZONES == all[0] % ZONES);
    let (nodes, peers) = match kind {
        Kind::PowerNode => (vec![all[0]], Vec::new()),
        Kind::PowerZone | Kind::Restart => (zone, Vec::new()),
        Kind::PowerAll | Kind::FinishUpgrade | Kind::NewAddresses | Kind::NewVolumes => {
            (all, Vec::new())
        }
        Kind::CutLink => (vec![all[0]], vec![others[0]]),
        Kind::CutZone => (zone, others),
        Kind::Upgrade | Kind::Rollback => {
            (all[..rng.random_range(count.div_ceil(2)..=count)].to_vec(), Vec::new())
        }
    };
    let calm = Duration::from_millis(rng.random_range(1000..2500));
    let hold = match kind != Kind::PowerAll && rng.random_ratio(1, 6) {
        true => HOLD_LONG,
        false => Duration::from_millis(rng.random_range(300..2500)),
    };
    Fault { kind, nodes, peers, calm, hold }
}

#[cfg(test)]
mod tests {
    use clap::ValueEnum as _;

    use super::*;

    #[test]
    fn a_seed_repeats_its_rounds_and_each_has_every_fault_and_ends_rolled_back() {
        let kinds = Kind::value_variants();
        let of = |seed| rounds(seed, kinds, 6).take(50).collect::<Vec<_>>();
        assert_eq!(of(1), of(1));
        assert_ne!(of(1), of(2));
        for round in of(1) {
            let at = |kind| round.iter().position(|fault| fault.kind == kind).unwrap();
            assert_eq!(round.len(), kinds.len() + 1);
            let sizes = [Kind::PowerNode, Kind::PowerZone, Kind::PowerAll];
            assert_eq!(sizes.map(|kind| round[at(kind)].nodes.len()), [1, 2, 6]);
            let cut = &round[at(Kind::CutZone)];
            assert!(cut.peers.iter().all(|peer| peer % ZONES != cut.nodes[0] % ZONES));
            assert!(at(Kind::Upgrade) + 1 < at(Kind::Rollback));
            assert_eq!(round[at(Kind::Upgrade)].nodes, round[at(Kind::Rollback)].nodes);
        }
    }
}
