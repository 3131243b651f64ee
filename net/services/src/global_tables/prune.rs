//! Finds the items whose deletes a replica has lost, after its peers have purged the tombstones (**Rule (resync)**).
//!
//! Every value below a replica's floor has reached that replica. So an item was deleted if a peer with a higher floor
//! lacks it. If another peer has it, one of the two is wrong: the item stays, and verification reports it.

use forebay_core::global::{Content, Members, Versioned};
use forebay_core::planted::{self, Bug};
use forebay_core::routing::Separator;
use futures_util::future::try_join_all;

use super::verify::Side;
use crate::runtime::ClusterError;
use crate::runtime::client::{Result, Rows};

/// Key ranges that are pruned at once, because each takes a round trip for every slice.
const RANGES: u64 = 16;

/// The start and the end of each of them.
pub(super) fn ranges() -> impl Iterator<Item = (Vec<u8>, Option<Vec<u8>>)> {
    let start = |at| Separator::before_hash(at * (u64::MAX / RANGES + 1)).as_bytes().to_vec();
    (0..RANGES).map(move |at| (start(at), (at + 1 < RANGES).then(|| start(at + 1))))
}

/// Passes `store` the tombstones for each slice before `end`, and its last key, after which a pruning that fails can
/// resume. The first side is this region's.
pub(super) async fn prune(
    mut sides: Vec<Side<'_>>,
    members: &Members,
    end: Option<&[u8]>,
    mut store: impl AsyncFnMut(Rows, Vec<u8>) -> Result<()>,
) -> Result<()> {
    let mut reached = Some(Vec::new());
    while let Some(from) = reached.filter(|it| Some(&it[..]) != end) {
        let behind = sides.iter_mut().filter(|it| it.progress() == (false, &from[..]));
        try_join_all(behind.map(|it| it.read(members))).await?;
        // Until the floor has risen again, a delayed delivery could bring a deleted item back.
        if sides[0].floor_micros == 0 {
            return Err(ClusterError::Stale);
        }
        let unread = sides.iter().map(Side::progress).filter(|it| !it.0).map(|it| it.1);
        reached = unread.chain(end).min().map(<[u8]>::to_vec);
        let values: Vec<_> =
            sides.iter_mut().map(|it| it.take_before(reached.as_deref())).collect();
        let tombstone = |(key, own): (&Vec<u8>, &Vec<u8>)| {
            let own = Some(Versioned::of(own)).filter(|it| it.item().is_some())?;
            let peers = sides.iter().zip(&values).skip(1);
            let witnesses =
                peers.filter(|(it, _)| !it.prunes && own.written_micros() < it.floor_micros);
            // A peer that has just been pruned has a tombstone.
            let keeps_it = |its: &Vec<u8>| {
                let its = Versioned::of(its);
                its.item().is_some() || !its.outranks(&own)
            };
            let have_it: Vec<_> =
                witnesses.map(|(_, its)| its.get(key).is_some_and(keeps_it)).collect();
            let is_disputed = have_it.contains(&true) && !planted::has(Bug::PruneByOnePeer);
            (have_it.contains(&false) && !is_disputed).then(|| {
                // It has the item's version, so it outranks no later write.
                let (deleted_micros, mut bytes) =
                    (sides[0].floor_micros.max(own.written_micros()), Vec::new());
                Versioned { content: Content::Tombstone { deleted_micros }, ..own }
                    .encode(&mut bytes);
                (key.clone(), bytes)
            })
        };
        if let Some(last) = values[0].keys().next_back() {
            store(values[0].iter().filter_map(tombstone).collect(), last.clone()).await?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::rc::Rc;

    use forebay_archive::LocalBoxFuture;
    use forebay_core::global::Resync;
    use forebay_core::message::{
        ChangeReply, ChangeRequest, GlobalRequest, PartitionQueue, PartitionRequest,
    };
    use forebay_core::table::to_json;
    use futures_util::FutureExt;

    use super::super::round::tests::{partitions, replica};
    use super::*;
    use crate::runtime::client::Client;
    use crate::runtime::cluster::Transport;
    use crate::runtime::tests::World;
    use crate::runtime::{CallError, Reply, Request};

    /// Table n has every nth key, in slices of three. Table 4 has no floor, and table 5 is being pruned itself.
    struct Multiples;

    impl Transport for Multiples {
        fn own_shards(&self) -> Vec<SocketAddr> {
            Vec::new()
        }

        fn all_shards(&self) -> Vec<SocketAddr> {
            Vec::new()
        }

        fn call<'a>(
            &'a self,
            _: SocketAddr,
            request: Request<'a>,
        ) -> LocalBoxFuture<'a, std::result::Result<Reply, CallError>> {
            let Request::Change(ChangeRequest::Partition(table, PartitionRequest::Global(asked))) =
                request
            else {
                unreachable!("the routes are known")
            };
            let GlobalRequest::Hashes { after } = &**asked else { unreachable!("it only reads") };
            let (table, (table_name, first, end, is_heir)) = (*table, Default::default());
            let rows = (0..40_u8).step_by(table as usize).map(|key| (vec![key; 2], vec![1_u8]));
            let rows: Vec<_> = rows.filter(|it| it.0 > *after).take(3).collect();
            let next = rows.get(2).map(|it| it.0.clone());
            let mut replicas = replica(table, 5);
            replicas.regions.floor_micros = u64::from(table != 4);
            replicas.regions.resync = Some(Resync { is_copying: true, prunes: table == 5 });
            let status = partitions(replicas)[0].status.as_ref().map(to_json);
            let partitions = vec![PartitionQueue {
                table,
                table_name,
                group: table,
                first,
                end,
                status,
                is_heir,
            }];
            let reply = ChangeReply { rows, next, partitions, ..ChangeReply::default() };
            Box::pin(async move { Ok(Reply::Change(reply)) })
        }
    }

    /// The keys that the first of these tables loses, although every pruning fails after one slice.
    fn pruned(tables: &[u64]) -> Vec<u8> {
        let client = Client::new(Rc::new(Multiples), Rc::new(World::default()));
        for table in tables {
            client.learn(partitions(replica(*table, 5)).remove(0));
        }
        let (members, mut keys) = (replica(1, 5).regions.members, Vec::new());
        for (mut after, end) in ranges() {
            assert!((0..40).any(|_| {
                let sides = tables.iter().map(|it| Side::new(&client, *it, &after)).collect();
                let store = async |rows: Rows, last: Vec<u8>| {
                    keys.extend(rows.iter().map(|(key, _)| key[0]));
                    after = last;
                    Err(ClusterError::Stale)
                };
                prune(sides, &members, end.as_deref(), store).now_or_never().unwrap().is_ok()
            }));
        }
        keys
    }

    #[test]
    fn an_item_is_pruned_once_and_only_if_all_intact_peers_lack_it() {
        let odd = || (1..40_u8).step_by(2);
        assert_eq!(pruned(&[1, 2, 3]), Vec::from_iter(odd().filter(|it| it % 3 != 0)));
        assert_eq!(pruned(&[1, 2, 5]), Vec::from_iter(odd()));
        assert!(pruned(&[1, 4, 5]).is_empty());
    }

    forebay_core::catches! {
        PruneByOnePeer => an_item_is_pruned_once_and_only_if_all_intact_peers_lack_it,
    }
}
