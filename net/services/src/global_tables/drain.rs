//! Decides when a replica that is being removed can go (**Rule (region drain)**). It does no I/O.
//!
//! The leaving region decides by itself, from its partitions' cursors. If no replica stays, all go together, when each
//! has the others' writes.

use std::collections::BTreeMap;
use std::time::Duration;

use forebay_core::planted::{self, Bug};

use super::round::{Peer, Round, cursors};
use crate::runtime::cluster::{Partition, cover_all};

/// How a removal ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    Drained,
    /// All replicas leave, and all are drained.
    AllDrained,
    GivenUp,
}

/// The removals of one table. A new overseer begins their waits again.
#[derive(Default)]
pub(super) struct Drains {
    /// By table: since when a forced removal has found it unreachable.
    unreachable_since: BTreeMap<u64, Duration>,
}

/// Whether the replicas that stay are intact, and have the last writes of partitions that cover all keys.
fn is_drained(round: &Round<'_>, region: &str, partitions: &[Partition]) -> bool {
    let Some(targets) = round.replicas.drain_targets(region) else { return false };
    let own = round.replicas.greeting();
    targets.into_iter().all(|target| {
        let has_sent = |it: &&Partition| {
            let cursor = cursors(it, &round.replicas.regions).and_then(|it| it.get(&target));
            let delivered = cursor.filter(|it| it.copy_after.is_none()).and_then(|it| it.delivered);
            let last = it.status.as_ref().and_then(|it| it.final_position);
            last.zip(delivered).is_some_and(|(last, at)| last <= at.position)
        };
        let mut greetings = round.peers.iter().flat_map(|it| &it.greeting).chain([&own]);
        greetings.any(|it| it.table == target && !it.is_resyncing())
            && cover_all(partitions.iter().filter(has_sent))
            || planted::has(Bug::DetachUndrained)
    })
}

impl Drains {
    /// A region whose replica can be detached now.
    pub(super) fn next_end<'a>(
        &mut self,
        round: &Round<'a>,
        now: Duration,
        timeout: Duration,
    ) -> Option<(&'a str, End)> {
        let (regions, safeguards) = (&round.replicas.regions, round.replicas.safeguards.as_ref()?);
        let is_leaving = |table: u64| safeguards.leaving.contains(&table);
        let mut gives_up = |table: u64, is_reachable: bool| {
            if is_reachable || !safeguards.forced.contains(&table) {
                self.unreachable_since.remove(&table);
                return false;
            }
            now >= *self.unreachable_since.entry(table).or_insert(now) + timeout
        };
        let is_lost = |it: &Peer<'_>| it.is_gone && regions.members[it.region].table.is_some();
        // Its writes have nowhere to go, and its operator must hear of that.
        if is_leaving(regions.table) && round.peers.iter().all(is_lost) {
            return Some((&regions.region, End::GivenUp));
        }
        let none_stays =
            regions.is_leaving && regions.peers().all(|(_, it)| round.replicas.is_leaving(it));
        let mut drained_peers = 0;
        for Peer { region, is_gone, partitions, .. } in &round.peers {
            let Some(table) = regions.members[*region].table else { continue };
            if *is_gone && (is_leaving(table) || is_leaving(regions.table))
                || gives_up(table, cover_all(partitions))
            {
                return Some((region, End::GivenUp));
            }
            if none_stays && is_drained(round, region, partitions) {
                drained_peers += 1;
            }
        }
        if gives_up(
            regions.table,
            round.peers.iter().any(|it| it.has_contact && cover_all(&it.partitions)),
        ) {
            return Some((&regions.region, End::GivenUp));
        }
        let is_done = regions.is_leaving
            && (!none_stays || drained_peers == round.peers.len())
            && is_drained(round, &regions.region, &round.own);
        is_done
            .then_some((&regions.region, if none_stays { End::AllDrained } else { End::Drained }))
    }
}

#[cfg(test)]
mod tests {
    use forebay_core::global::{Replicas, Safeguards};

    use super::super::round::tests::{partitions, peer, replica};
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(20);

    /// The first of two replicas, while it removes the one with this table.
    fn removing(table: u64, is_forced: bool) -> Replicas {
        let forced = is_forced.then_some(table).into_iter().collect();
        let safeguards = Safeguards { leaving: [table].into(), forced, ..Safeguards::default() };
        let mut replicas = Replicas { safeguards: Some(safeguards), ..replica(1, 2) };
        replicas.regions.is_leaving = table == 1;
        replicas
    }

    fn round(replicas: &Replicas) -> Round<'_> {
        Round { replicas, own: partitions(replicas.clone()), peers: vec![peer("2", replica(2, 2))] }
    }

    #[test]
    fn a_replica_goes_when_its_last_write_has_arrived_and_none_can_follow() {
        let (replicas, mut drains) = (removing(1, true), Drains::default());
        let mut round = round(&replicas);
        for (step, last, end) in
            [(0, None, None), (9, Some(1), None), (10, Some(0), Some(("1", End::Drained)))]
        {
            round.own[0].status.as_mut().unwrap().final_position = last;
            assert_eq!(drains.next_end(&round, TIMEOUT * step, TIMEOUT), end);
        }
    }

    #[test]
    fn replicas_that_all_leave_wait_for_each_others_writes() {
        let (mut replicas, mut drains) = (removing(1, false), Drains::default());
        replicas.safeguards.as_mut().unwrap().leaving.insert(2);
        let mut round = round(&replicas);
        round.peers[0].greeting.as_mut().unwrap().safeguards = Some(Safeguards::default());
        for (last, end) in [(None, None), (Some(1), None), (Some(0), Some(("1", End::AllDrained)))]
        {
            round.peers[0].partitions[0].status.as_mut().unwrap().final_position = last;
            assert_eq!(drains.next_end(&round, TIMEOUT, TIMEOUT), end);
        }
    }

    #[test]
    fn a_copy_of_a_region_can_give_up_its_replica() {
        let (replicas, mut drains) = (removing(1, true), Drains::default());
        let mut round = round(&replicas);
        round.own[0].status.as_mut().unwrap().final_position = Some(1);
        round.peers[0].has_contact = false;
        let ends = [1, 2].map(|step| drains.next_end(&round, TIMEOUT * step, TIMEOUT));
        assert_eq!(ends, [None, Some(("1", End::GivenUp))]);
    }

    #[test]
    fn only_a_forced_removal_gives_up_an_unreachable_region() {
        for (table, region, is_forced) in
            [(1, "1", false), (1, "1", true), (2, "2", false), (2, "2", true)]
        {
            let (replicas, mut drains) = (removing(table, is_forced), Drains::default());
            let mut round = round(&replicas);
            (round.peers[0].greeting, round.peers[0].partitions) = Default::default();
            assert_eq!(drains.next_end(&round, TIMEOUT, TIMEOUT), None);
            let end = drains.next_end(&round, TIMEOUT * 2, TIMEOUT);
            assert_eq!(end, is_forced.then_some((region, End::GivenUp)));
            round.peers[0].is_gone = true;
            assert_eq!(drains.next_end(&round, TIMEOUT * 2, TIMEOUT), Some((region, End::GivenUp)));
        }
    }
}
