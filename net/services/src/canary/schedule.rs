//! Decides which paths a canary probes in each second. A *path* is an endpoint, or a shard that is asked directly.
//!
//! The canaries of a zone divide the paths among them, and probe each one once in a cycle. The work of a canary
//! therefore does not grow with the cluster. They agree by the wall clock, and exchange the paths after each cycle, so
//! that in time every canary uses every path. Routers and DynamoDB endpoints are divided only among the canaries that
//! know them.
//!
//! Writes cost most, and whether they fail does not depend on the client's zone. So the zones take turns to include the
//! write in a path's probe, and all canaries take turns to probe the [features](super::features).

use std::collections::BTreeSet;

/// Shorter than a slice of the alarms, so that every slice has a probe of every path.
pub(super) const CYCLE_SECONDS: usize = 9;
/// The canaries of so many zones probe a path at even intervals, and for different partitions.
const ZONES: usize = 3;

/// A position among some that take turns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Turn {
    rank: usize,
    /// At least one.
    count: usize,
}

impl Turn {
    /// The position of `own`, which is among `all`.
    fn among<T: PartialEq>(own: T, all: impl IntoIterator<Item = T>) -> Turn {
        let all = Vec::from_iter(all);
        Turn { rank: all.iter().take_while(|it| **it != own).count(), count: all.len() }
    }

    /// Whether this position is responsible for the task during a period.
    pub(super) fn owns(self, task: usize, period: usize) -> bool {
        (task + period) % self.count == self.rank
    }
}

/// A canary's part of the probes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Share {
    zone: usize,
    /// Among the canaries of its zone.
    pub(super) in_zone: Turn,
    /// Of its zone, among the zones with canaries.
    of_zone: Turn,
    /// Among all canaries.
    pub(super) in_cluster: Turn,
}

impl Share {
    /// `canaries` has the zone of each canary that shares the probes, and `own` is this one's index there.
    pub(super) fn new(canaries: &[Option<u16>], own: usize) -> Share {
        let (zone, all) = (canaries[own], 0..canaries.len());
        Share {
            zone: zone.unwrap_or(0).into(),
            in_zone: Turn::among(own, all.clone().filter(|it| canaries[*it] == zone)),
            of_zone: Turn::among(&zone, BTreeSet::from_iter(canaries)),
            in_cluster: Turn::among(own, all),
        }
    }

    /// Whether the probe of the path in this second includes the write. Each pass over the keys begins with the next
    /// zone, because a key would otherwise meet the same turn every time if the zones divide the keys evenly.
    pub(super) fn writes(self, path: usize, keys: usize, second: usize) -> bool {
        let cycle = second / CYCLE_SECONDS;
        self.of_zone.owns(path, cycle % keys + cycle / keys)
    }

    /// Whether this canary probes the path in this second. `is_own`: in every cycle, because no other canary may know it.
    pub(super) fn is_due(self, path: usize, is_own: bool, second: usize) -> bool {
        (path + self.zone * CYCLE_SECONDS / ZONES) % CYCLE_SECONDS == second % CYCLE_SECONDS
            && (is_own || self.in_zone.owns(path / CYCLE_SECONDS, second / CYCLE_SECONDS))
    }

    /// Which of so many keys the probe through an endpoint uses in this second.
    pub(super) fn key(self, path: usize, keys: usize, second: usize) -> usize {
        (second / CYCLE_SECONDS + path + self.zone * keys.div_ceil(ZONES)) % keys
    }
}

/// The second that follows `last`. A timer that fires near the change of a second neither skips nor repeats one.
pub(super) fn next_second(last: u64, now: u64) -> u64 {
    if now.abs_diff(last + 1) <= 1 { last + 1 } else { now }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shares(nodes: u16) -> Vec<Share> {
        let canaries = Vec::from_iter((0..nodes).map(|node| Some(node % 3 + 1)));
        (0..canaries.len()).map(|own| Share::new(&canaries, own)).collect()
    }

    #[test]
    fn in_a_cycle_each_zone_probes_every_path_once_and_one_zone_writes() {
        for nodes in [3, 12, 60] {
            // Each node has a shard, a router and a DynamoDB endpoint.
            let paths = 3 * usize::from(nodes);
            let (mut probes, mut writes) = (vec![[0; 3]; paths], vec![0; paths]);
            for share in shares(nodes) {
                for second in 900..900 + CYCLE_SECONDS {
                    let mut due = (0..paths).filter(|path| share.is_due(*path, false, second));
                    let (Some(path), None) = (due.next(), due.next()) else {
                        panic!("a canary probes one path a second");
                    };
                    probes[path][share.zone - 1] += 1;
                    writes[path] += usize::from(share.writes(path, nodes.into(), second));
                }
            }
            assert_eq!((probes, writes), (vec![[1; 3]; paths], vec![1; paths]));
            assert_eq!(shares(nodes).iter().filter(|it| it.in_cluster.owns(0, 7)).count(), 1);
        }
    }

    #[test]
    fn every_zone_writes_every_key_through_every_path() {
        for keys in [1, 2, 3, 5, 6, 15, 24, 96] {
            for (share, path) in shares(3).into_iter().flat_map(|it| (0..9).map(move |at| (it, at)))
            {
                let seconds = (0..ZONES * keys).map(|cycle| (7 * keys + cycle) * CYCLE_SECONDS);
                let writing = seconds.filter(|second| share.writes(path, keys, *second));
                let written = BTreeSet::from_iter(writing.map(|it| share.key(path, keys, it)));
                assert_eq!(written.len(), keys, "path {path}");
            }
        }
    }

    #[test]
    fn one_canary_uses_every_path_in_time_and_three_zones_use_three_keys_in_a_cycle() {
        let (share, alone) = (shares(12)[7], Share::new(&[None], 0));
        assert!((0..36).all(|path| (0..36).any(|second| share.is_due(path, false, second))));
        assert!((0..36).all(|path| (0..9).any(|second| share.is_due(path, true, second))));
        assert!((0..36).all(|path| alone.writes(path, 3, 5) && alone.in_cluster.owns(0, path)));
        assert_eq!(BTreeSet::from_iter(shares(3).iter().map(|it| it.key(5, 3, 900))).len(), 3);
        let seconds = [99, 100, 101, 102, 103, 7].map(|now| next_second(100, now));
        assert_eq!(seconds, [99, 101, 101, 101, 103, 7]);
    }
}
