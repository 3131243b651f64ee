//! With `share_zones`: a zone that flaps, is lost and returns, and a second zone's loss during the return.
//!
//! ```text
//!   flaps ─► is lost ─► groups share the other zones ─► returns ─► a second zone is down ─► groups are in three zones
//! ```
//!
//! Throughout, no group has three voters in one zone, and a group begins to have two there only after a zone has
//! been down for the rebuild delay.

use std::collections::BTreeMap;

use forebay_core::ids::{GroupId, Slot};
use forebay_core::paxos::{Configuration, MemberRole};
use forebay_net::replication::{DEAD_AFTER_NANOS, MEMBERS_WANTED};

use super::{MILLI, Script, Task};
use crate::drives::rebuild_after_nanos;
use crate::membership::what_is_missing;
use crate::moves::place_of;
use crate::{FailureKind, Options, between};

/// Node `n` is in zone `n % ZONES`.
const ZONES: usize = 3;
/// So long after its start, a zone may still count as down: its nodes connect, and orders are under way.
const RETURN_MILLIS: u64 = 1_500;
/// The longest time between two checks.
const CHECK_MILLIS: u64 = 5;
/// Whatever the script waits for happens within this time.
const WAIT_MILLIS_MAX: u64 = 120_000;

impl Options {
    /// Whether the run's nodes are in three zones, one of which is lost.
    pub(crate) fn loses_zone(&self) -> bool {
        self.losses && self.nodes >= 5 && self.seed % 5 == 1
    }
}

/// The zones' outages, and what the groups' leaders have shown.
#[derive(Default)]
struct Watch {
    delay_nanos: u64,
    /// When each zone last went down, and when it started again.
    outages: BTreeMap<usize, (u64, Option<u64>)>,
    /// Each group's newest configuration, with its slot.
    groups: BTreeMap<GroupId, (Slot, Configuration)>,
}

/// The most voters that the group has in one zone.
fn crowding(configuration: &Configuration) -> usize {
    let voters = || configuration.voters();
    voters().map(|one| voters().filter(|other| other.az == one.az).count()).max().unwrap_or(0)
}

impl Watch {
    fn allows_sharing(&self, now: u64) -> bool {
        // The nodes' clocks run slightly fast or slow.
        let delay_nanos = self.delay_nanos - self.delay_nanos / 100;
        self.outages.values().any(|(stopped, started)| {
            now >= stopped + delay_nanos
                && started.is_none_or(|at| now < at + RETURN_MILLIS * MILLI)
        })
    }

    /// Records a leader's configuration, and returns the rule that it breaks.
    fn note(&mut self, group: GroupId, slot: Slot, new: Configuration, now: u64) -> Option<String> {
        let old = self.groups.get(&group);
        if old.is_some_and(|(known, _)| *known >= slot) {
            return None;
        }
        // The child of a split begins with its parent's members.
        let shares = |(_, known): &(Slot, Configuration)| crowding(known) > 1;
        let has_shared = old.map_or_else(|| self.groups.values().any(shares), shares);
        self.groups.insert(group, (slot, new));
        match crowding(&new) {
            3.. => Some(format!("group {group} has three voters in one zone: {new:?}")),
            2 if !has_shared && !self.allows_sharing(now) => {
                Some(format!("group {group} shares a zone before the rebuild delay has passed"))
            }
            _ => None,
        }
    }

    /// The groups that lack three storage replicas outside this zone.
    fn unhealed(&self, zone: usize) -> Option<String> {
        let is_healed = |configuration: &Configuration| {
            let stored = configuration.members().iter().filter(|it| it.role == MemberRole::Storage);
            stored.filter(|it| place_of(it.peer) % ZONES != zone).count() >= MEMBERS_WANTED
        };
        let (group, _) = self.groups.iter().find(|(_, (_, it))| !is_healed(it))?;
        Some(format!("group {group} has no third replica outside zone {zone}"))
    }

    /// Nothing, once some group has a member in this zone.
    fn unused(&self, zone: usize) -> Option<String> {
        let mut members = self.groups.values().flat_map(|(_, it)| it.members());
        members
            .all(|it| place_of(it.peer) % ZONES != zone)
            .then(|| format!("no group moves back to zone {zone}"))
    }

    fn unspread(&self) -> Option<String> {
        let (group, _) = self.groups.iter().find(|(_, (_, it))| crowding(it) > 1)?;
        Some(format!("group {group} still shares a zone"))
    }
}

impl Script<'_> {
    pub(super) fn lose_zone(&mut self) -> Option<()> {
        if !self.world.options.loses_zone() {
            return Some(());
        }
        let delay_nanos = rebuild_after_nanos(self.world.options.seed).max(DEAD_AFTER_NANOS);
        let (watch, delay_millis) =
            (&mut Watch { delay_nanos, ..Watch::default() }, delay_nanos / MILLI);
        let zone = self.random.below(ZONES);
        // The next outage would complete the delay, if this one counted.
        self.stop_zone(watch, zone);
        self.watch_for(watch, delay_millis / 3, delay_millis - RETURN_MILLIS)?;
        self.start_zone(watch, zone);
        self.watch_for(watch, RETURN_MILLIS, 2 * RETURN_MILLIS)?;

        self.stop_zone(watch, zone);
        self.watch_for(watch, 1_000, delay_millis)?;
        let group = self.pick_group();
        if group != GroupId::SYSTEM {
            self.split(group);
        }
        self.watch_until(watch, |_, watch| watch.unhealed(zone))?;
        self.watch_for(watch, 0, 1_000)?;

        self.start_zone(watch, zone);
        self.watch_for(watch, RETURN_MILLIS, RETURN_MILLIS)?;
        self.watch_until(watch, |_, watch| watch.unused(zone))?;
        self.watch_for(watch, 0, 300)?;
        // Groups with two voters there have no quorum meanwhile.
        let second = (zone + 1 + self.random.below(2)) % ZONES;
        self.stop_zone(watch, second);
        self.watch_for(watch, 100, delay_millis + 3_000)?;
        self.start_zone(watch, second);
        self.watch_for(watch, RETURN_MILLIS, RETURN_MILLIS)?;
        self.watch_until(watch, |script, watch| {
            watch.unspread().or_else(|| what_is_missing(&script.world.nodes, script.world.now))
        })?;
        self.perform(Task::Audit)
    }

    fn stop_zone(&mut self, watch: &mut Watch, zone: usize) {
        self.say(format!("zone {zone} loses power"));
        (zone..self.world.options.nodes).step_by(ZONES).for_each(|place| self.stop(place));
        watch.outages.insert(zone, (self.world.now, None));
        self.note_fault();
    }

    fn start_zone(&mut self, watch: &mut Watch, zone: usize) {
        self.say(format!("zone {zone} returns"));
        (zone..self.world.options.nodes).step_by(ZONES).for_each(|place| self.start(place));
        watch.outages.get_mut(&zone).expect("it was stopped").1 = Some(self.world.now);
        self.note_fault();
    }

    /// Lets a random time pass.
    fn watch_for(&mut self, watch: &mut Watch, least_millis: u64, most_millis: u64) -> Option<()> {
        let end = self.world.now + between(&mut self.random, least_millis, most_millis) * MILLI;
        self.watch_until(watch, |script, _| (script.world.now < end).then(String::new))
    }

    /// Checks the groups' configurations until there is no obstacle.
    fn watch_until(
        &mut self,
        watch: &mut Watch,
        obstacle: impl Fn(&Self, &Watch) -> Option<String>,
    ) -> Option<()> {
        let end = self.world.now + WAIT_MILLIS_MAX * MILLI;
        loop {
            let now = self.world.now;
            let running = self.world.nodes.iter().filter_map(|it| it.shard.as_ref()?.replication());
            let mut led =
                running.flat_map(|it| it.members.statuses().filter_map(|own| it.lead(own.ordinal)));
            let violation =
                led.find_map(|(group, _, at)| watch.note(group, at.slot, at.configuration, now));
            drop(led);
            match (violation, obstacle(self, watch)) {
                (Some(words), _) => self.world.fail(FailureKind::Agreement, words),
                (None, Some(words)) if now > end => self.world.fail(FailureKind::Liveness, words),
                (None, Some(_)) => {}
                (None, None) => return Some(()),
            }
            self.pass(CHECK_MILLIS, CHECK_MILLIS)?;
        }
    }
}
