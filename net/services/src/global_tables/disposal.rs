//! Decides whether the table of a removed replica is deleted.
//!
//! The table stays until its former peers have learned of the removal from it; they would otherwise report lost writes. It
//! stays for good unless one of them confirms soon that it has the items.

use forebay_core::global::{Greeting, Replicas};

use super::{Remotes, greeting};
use crate::runtime::catalog::Table;
use crate::runtime::client::Client;

/// A lost peer must not prolong the wait, because `forebay replicas remove` waits for the outcome.
const WAIT_MICROS_MAX: u64 = 60_000_000;

/// Whether to delete the table. None if that is not known yet.
pub(super) async fn ask_peers(client: &Client, remotes: &Remotes, table: &Table) -> Option<bool> {
    let replicas = table.settings.feature_state.replicas.as_ref()?;
    // The removal was the last change of the members.
    if client.runtime.now_micros().abs_diff(replicas.regions.copy) > WAIT_MICROS_MAX {
        tracing::warn!(
            "keeping table {}: not all regions have confirmed its replica's removal",
            table.record.name
        );
        return Some(false);
    }
    let mut responses = Vec::new();
    for (region, member) in &replicas.regions.members {
        if !member.is_removed && member.table.is_some() && *region != replicas.regions.region {
            let (remote, mut is_gone) = (remotes.get(client, region).ok()?, false);
            responses.push(
                match greeting::send(&remote, region, table, false, &mut is_gone).await {
                    Err(_) if is_gone => None,
                    greeted => Some(greeted.ok()??),
                },
            );
        }
    }
    deletes(replicas, &responses)
}

/// A response is None if the peer has no replica any more.
fn deletes(replicas: &Replicas, responses: &[Option<Greeting>]) -> Option<bool> {
    let regions = &replicas.regions;
    let takes_part = |view: &Greeting, region: &String, table: u64| {
        view.members.get(region).is_some_and(|it| !it.is_removed && it.table == Some(table))
    };
    let mut staying = responses.iter().flatten().filter(|it| takes_part(it, &it.from, it.table));
    if staying.clone().any(|it| takes_part(it, &regions.region, regions.table)) {
        return None;
    }
    Some(staying.any(|it| it.filled.contains(&it.table) && !it.is_resyncing()))
}

#[cfg(test)]
mod tests {
    use super::super::round::tests::replica;
    use super::*;

    #[test]
    fn a_table_is_deleted_only_when_a_complete_replica_stays_and_knows_of_the_removal() {
        let verdict = |removed: &[&str], filled: u64| {
            let mut peer = Greeting { filled: [filled].into(), ..replica(2, 2).greeting() };
            removed.iter().for_each(|it| peer.members.get_mut(*it).unwrap().is_removed = true);
            deletes(&replica(1, 2), &[Some(peer)])
        };
        assert_eq!([verdict(&[], 2), verdict(&["1"], 2)], [None, Some(true)]);
        assert_eq!(
            [verdict(&["2"], 2), verdict(&["1", "2"], 2), verdict(&["1"], 1)],
            [Some(false); 3]
        );
        assert_eq!(deletes(&replica(1, 2), &[None]), Some(false));
    }
}
