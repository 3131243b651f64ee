//! Decides which global tables get a round of the overseer, so that more idle tables cause no more requests.
//!
//! A few idle tables of each region take turns. Their rounds detect the region's outage, and give a region that has
//! restarted its [contact](super::contacts). The others wait for a change.

use std::collections::{BTreeMap, BTreeSet};

/// The idle tables of one region that get a round at a time.
const TABLES_MAX: usize = 4;

/// The result of a table's round.
pub(super) enum Finding {
    /// It has no work, and peers in these regions.
    Idle(Vec<String>),
    Busy,
    /// This region has not returned the greeting.
    Silent(String),
}

/// The schedule of the overseer's rounds. Tables are named by id.
#[derive(Default)]
pub(super) struct Turns {
    /// The number of each idle table's last round, and its peers' regions.
    idle: BTreeMap<u64, (u64, Vec<String>)>,
    /// Those whose turn it is.
    probes: BTreeSet<u64>,
    /// Whether each has changed since its round began.
    running: BTreeMap<u64, bool>,
    rounds: u64,
}

impl Turns {
    pub(super) fn retain(&mut self, tables: &BTreeSet<u64>) {
        self.idle.retain(|table, _| tables.contains(table));
    }

    /// The table has changed.
    pub(super) fn wake(&mut self, table: u64) {
        self.idle.remove(&table);
        self.running.entry(table).and_modify(|has_changed| *has_changed = true);
    }

    /// Gives a turn to the tables of each region that have waited longest.
    pub(super) fn wake_next(&mut self) {
        let (mut idle, mut counts) =
            (Vec::from_iter(&self.idle), BTreeMap::<&String, usize>::new());
        idle.sort_unstable_by_key(|(_, (round, _))| *round);
        self.probes.clear();
        for (table, (_, regions)) in idle {
            if regions.iter().any(|it| counts.get(it).is_none_or(|count| *count < TABLES_MAX)) {
                for region in regions {
                    *counts.entry(region).or_default() += 1;
                }
                self.probes.insert(*table);
            }
        }
    }

    /// Whether a round of the table begins now.
    pub(super) fn begin(&mut self, table: u64) -> bool {
        let is_due = self.probes.remove(&table) || !self.idle.contains_key(&table);
        is_due && !self.running.contains_key(&table) && self.running.insert(table, false).is_none()
    }

    pub(super) fn end(&mut self, table: u64, finding: Finding) {
        let has_changed = self.running.remove(&table) == Some(true);
        let was_idle = self.idle.remove(&table).is_some();
        self.rounds += 1;
        match finding {
            Finding::Idle(regions) if !has_changed => {
                _ = self.idle.insert(table, (self.rounds, regions))
            }
            // Each table reports the outage. One that is rejected for good wakes the others only once.
            Finding::Silent(region) if was_idle => {
                self.idle.retain(|_, it| !it.1.contains(&region))
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Of 100 tables, the last has its peer in another region than the others.
    fn idle(table: u64) -> Finding {
        Finding::Idle(vec![if table == 99 { "asia" } else { "us" }.to_owned()])
    }

    fn tick(turns: &mut Turns, find: impl Fn(u64) -> Finding) -> Vec<u64> {
        turns.wake_next();
        let begun = Vec::from_iter((0..100).filter(|table| turns.begin(*table)));
        begun.iter().for_each(|table| turns.end(*table, find(*table)));
        begun
    }

    #[test]
    fn idle_tables_take_turns_until_they_change_or_their_region_is_silent() {
        let turns = &mut Turns::default();
        assert_eq!(tick(turns, idle).len(), 100);
        assert_eq!(tick(turns, idle), [0, 1, 2, 3, 99]);
        turns.wake(50);
        assert!(turns.begin(50) && !turns.begin(50));
        turns.wake(50);
        turns.end(50, idle(50));
        assert_eq!(tick(turns, idle), [4, 5, 6, 7, 50, 99], "it changed during its round");
        let find = |table| if table == 11 { Finding::Silent("us".to_owned()) } else { idle(table) };
        assert_eq!(tick(turns, find), [8, 9, 10, 11, 99]);
        assert_eq!(tick(turns, find).len(), 100);
        tick(turns, find);
        assert_eq!(tick(turns, find), [4, 5, 6, 7, 11, 99]);
    }
}
