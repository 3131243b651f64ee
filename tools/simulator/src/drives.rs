//! Failed drives and reboots, one at a time, on top of any plan of faults.
//!
//! Each node has two drives: one with its even shards, and one with its odd ones. The shards of a failed drive reopen
//! on empty stores while the others keep running. The drive is back, or replaced, at the node's next start. Groups
//! wait for absent nodes, with a delay that some absences outlast. The clients' histories show what is lost.

use forebay_core::ids::GroupId;
use forebay_core::paxos::MemberId;
use forebay_storage::sim_disk::SimRandom;

use super::membership::what_is_missing;
use super::node::Down;
use super::plan::FIRST_FAULT_NANOS;
use super::world::World;
use super::{between, mixed};

const SECOND: u64 = 1_000_000_000;
/// Names the random stream of these faults.
const PART: u64 = 0x6472_6976_6573;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// All nodes but one lack the same drive for a while, so most groups have no other majority.
    UnmountedWidely,
    Replaced,
    Reboot,
    Unmounted,
}

const KINDS: [Kind; 4] = [Kind::UnmountedWidely, Kind::Replaced, Kind::Reboot, Kind::Unmounted];

#[derive(Debug)]
struct Incident {
    kind: Kind,
    places: Vec<usize>,
    /// The members on the failed drives.
    members: Vec<(GroupId, MemberId)>,
}

/// The drive failures of a run.
#[derive(Debug, Default)]
pub(super) struct Drives {
    count: u64,
    /// When the incident ends, or the next one may begin.
    due: u64,
    incident: Option<Incident>,
}

impl Drives {
    /// Why no other data may be lost now.
    pub(super) fn obstacle(&self) -> Option<String> {
        self.incident.as_ref().map(|it| format!("{:?} lasts", it.kind))
    }
}

/// How long groups wait for an absent node.
pub(super) fn rebuild_after_nanos(seed: u64) -> u64 {
    [0, 8, 12][(mixed(seed, PART) % 3) as usize] * SECOND
}

impl World {
    /// Begins or ends an incident, if one is due.
    pub(super) fn fail_drives(&mut self) {
        if self.now < self.drives.due.max(FIRST_FAULT_NANOS + SECOND) {
            return;
        }
        let mut random = SimRandom::new(mixed(self.options.seed, PART + self.now));
        if let Some(incident) = self.drives.incident.take() {
            self.drives.due = self.now + between(&mut random, SECOND, 4 * SECOND);
            return self.end_incident(incident);
        }
        let mut kind = KINDS[(self.options.seed.wrapping_add(self.drives.count) % 4) as usize];
        let (nodes, place) = (self.options.nodes, random.below(self.options.nodes));
        let is_unsettled =
            self.nodes.iter().any(|it| it.forgets || (it.exists() && it.topology.is_none()));
        if is_unsettled || self.now + 3 * SECOND > self.healed_at {
            return;
        }
        // A group may lose only one member's data at a time (module `membership`).
        if kind == Kind::Replaced
            && what_is_missing(&self.nodes, self.now)
                .or_else(|| self.who_is_missed(place))
                .is_some()
        {
            if self.now < self.drives.due + 10 * SECOND {
                return;
            }
            kind = Kind::Unmounted;
        }
        let (places, seconds) = match kind {
            Kind::UnmountedWidely => ((0..nodes).filter(|it| *it != place).collect(), (2, 7)),
            Kind::Reboot => (vec![place], (6, 14)),
            Kind::Replaced | Kind::Unmounted => (vec![place], (1, 12)),
        };
        let nanos = between(&mut random, seconds.0 * SECOND, seconds.1 * SECOND);
        self.drives.due = (self.now + nanos).min(self.healed_at - SECOND);
        self.drives.count += 1;
        self.disturbs_memds(self.drives.due);
        let (drive, mut members) = (random.below(2), Vec::new());
        self.trace.say(self.now, || format!("{kind:?}: drive {drive} of nodes {places:?}"));
        for place in &places {
            match kind {
                Kind::Reboot => self.crash(*place, Down::Process),
                _ => members.extend(self.fail_drive(*place, drive)),
            }
        }
        self.drives.incident = Some(Incident { kind, places, members });
    }

    /// Returns the members that were on the drive.
    pub(super) fn fail_drive(&mut self, place: usize, drive: usize) -> Vec<(GroupId, MemberId)> {
        let (first, mut members) = (drive % self.beside(place).count(), Vec::new());
        let runs = self.beside(place).any(|one| self.nodes[one].shard.is_some());
        for one in self.beside(place).skip(first).step_by(2) {
            self.end_shard(one, Down::Process);
            members.extend(self.nodes[one].lose_drive());
        }
        if runs {
            self.start(place);
        }
        self.stats.drives_failed += 1;
        members
    }

    fn end_incident(&mut self, Incident { kind, places, members }: Incident) {
        self.trace.say(self.now, || format!("{kind:?} is over"));
        let is_replaced = kind == Kind::Replaced;
        for place in places {
            self.crash(place, Down::Process);
            let shards = self.nodes.iter_mut().filter(|it| it.place() == place);
            shards.for_each(|shard| shard.regain_drive(is_replaced));
            self.starts_again(place, false);
        }
        if is_replaced {
            self.stats.drives_replaced += 1;
            self.members_end(members);
        }
    }
}
