//! What one round of the overseer has found about one global table, and what follows from it. It does no I/O.

use std::collections::BTreeMap;

use forebay_core::changes::Cursor;
use forebay_core::global::{Greeting, Regions, Replicas};

use crate::runtime::cluster::{Partition, cover_all};

/// Another replica, as it has just responded.
pub(super) struct Peer<'a> {
    pub(super) region: &'a str,
    pub(super) greeting: Option<Greeting>,
    /// Its region has responded that the table does not exist any more.
    pub(super) is_gone: bool,
    /// See [`Contacts`](super::contacts::Contacts).
    pub(super) has_contact: bool,
    pub(super) partitions: Vec<Partition>,
}

/// One global table's state here and in its peer regions.
pub(super) struct Round<'a> {
    pub(super) replicas: &'a Replicas,
    pub(super) own: Vec<Partition>,
    pub(super) peers: Vec<Peer<'a>>,
}

/// The cursors of a partition that knows exactly these members.
pub(super) fn cursors<'a>(
    partition: &'a Partition,
    regions: &Regions,
) -> Option<&'a BTreeMap<u64, Cursor>> {
    partition.regions().filter(|it| it.members == regions.members)?;
    Some(&partition.status.as_ref()?.state.cursors)
}

/// The time up to which one replica has delivered to all its peers (**Rule (coverage)**).
pub(super) fn watermark(partitions: &[Partition], regions: &Regions) -> Option<u64> {
    let of_partition = |it| cursors(it, regions)?.values().map(Cursor::watermark_micros).min()?;
    partitions.iter().map(of_partition).min()?.filter(|_| cover_all(partitions))
}

/// The time of the partitions' last change, or a later one.
pub(super) fn changed_micros(partitions: &[Partition]) -> impl Iterator<Item = u64> {
    partitions.iter().filter_map(|it| Some(it.status.as_ref()?.changed_micros))
}

/// Whether only a new record can move the partition's watermark past `changed_micros`.
pub(super) fn needs_tick(partition: &Partition, changed_micros: u64) -> bool {
    let Some(status) = &partition.status else { return false };
    let mut delivered = status.state.cursors.values().filter_map(|it| it.delivered);
    status.peers.is_empty() && delivered.any(|it| it.time_micros <= changed_micros)
}

/// What two replicas with these partitions have yet to send to each other.
pub(super) fn backlog_bytes(own: &[Partition], its: &[Partition]) -> u64 {
    let one_way = |from: &[Partition], to: &[Partition]| -> u64 {
        let lags = from.iter().filter_map(|it| it.status.as_ref()?.peers.get(&to.first()?.table));
        lags.map(|lag| lag.bytes).sum()
    };
    one_way(own, its) + one_way(its, own)
}

impl Round<'_> {
    /// Whether a complete replica has copied itself to this one, and all replicas know this one. A replica that did not
    /// would ignore its writes for good, once the others were lost.
    pub(super) fn may_open(&self) -> bool {
        let Replicas { regions, filled, .. } = self.replicas;
        let has_copied = |it: &&Partition| {
            let cursor = it.status.as_ref().and_then(|it| it.state.cursors.get(&regions.table));
            filled.contains(&it.table) && cursor.is_some_and(|it| it.watermark_micros().is_some())
        };
        let is_source = |it: &Peer<'_>| {
            it.greeting.as_ref().is_some_and(|it| !it.is_resyncing())
                && cover_all(it.partitions.iter().filter(has_copied))
        };
        let knows_members = |peer| {
            let mut theirs = self.peers.iter().flat_map(|it| &it.partitions);
            theirs.any(|it| it.table == peer && cursors(it, regions).is_some())
        };
        self.replicas.resync().is_none()
            && self.peers.iter().any(is_source)
            && regions.peers().filter_map(|(_, it)| it.table).all(knows_members)
    }

    /// Whether all replicas are complete, stay, and have received each other's last changes.
    pub(super) fn is_idle(&self) -> bool {
        let Round { replicas, own, peers } = self;
        let all = || peers.iter().map(|it| &it.partitions).chain([own]);
        let changed_micros = all().flat_map(|it| changed_micros(it)).max();
        let is_ready = |it: &Peer<'_>| {
            it.has_contact && it.greeting.as_ref().is_some_and(|it| !it.is_resyncing())
        };
        replicas.resync().is_none()
            && !replicas.is_filling()
            && !replicas.has_removal()
            && peers.iter().all(is_ready)
            && all().all(|it| watermark(it, &replicas.regions) > changed_micros)
    }

    /// Whether a partition here has dropped the cursor of a peer that responds again.
    pub(super) fn needs_copies(&self) -> bool {
        let own = || self.own.iter().filter_map(|it| cursors(it, &self.replicas.regions));
        let mut peers = self.peers.iter().filter_map(|it| Some(it.partitions.first()?.table));
        peers.any(|peer| own().filter_map(|it| it.get(&peer)).any(|it| it.delivered.is_none()))
    }
}

#[cfg(test)]
pub(super) mod tests {
    use forebay_core::changes::{BaseConfig, Config, Limits, Place, Queue, State};
    use forebay_core::global::Member;
    use forebay_core::table::{KeySchema, KeyType};

    use super::*;

    /// The replica with this table, of those with the tables `1..=count`. The first two are filled.
    pub(crate) fn replica(table: u64, count: u64) -> Replicas {
        let mut replicas = Replicas::first(1, &table.to_string(), table);
        let member = |table| Member { incarnation: 1, table: Some(table), ..Member::default() };
        replicas.regions.members = (1..=count).map(|it| (it.to_string(), member(it))).collect();
        Replicas { filled: [1, 2].into(), ..replicas }
    }

    /// Its only partition, which has copied itself to all the peers that it knows.
    pub(crate) fn partitions(Replicas { regions, .. }: Replicas) -> Vec<Partition> {
        let done = Cursor { delivered: Some(Place::default()), copy: 0, copy_after: None };
        let cursors = regions.peers().filter_map(|(_, it)| Some((it.table?, done.clone())));
        let (table, state) =
            (regions.table, State { cursors: cursors.collect(), ..State::default() });
        let config = Config::Base(Box::new(BaseConfig {
            revision: 1,
            schema: KeySchema::partition_only("id", KeyType::S),
            hash_seed: [0; 16],
            indexes: Vec::new(),
            ttl_attribute: None,
            stream: None,
            stream_table: None,
            limits: Limits::default(),
            regions: Some(regions),
        }));
        vec![Partition {
            shard: ([127, 0, 0, 1], 1).into(),
            table,
            table_name: "users".to_owned(),
            group: table,
            first: Vec::new(),
            end: None,
            status: Some(Queue::new(table, Place::default(), state, config).status(0)),
            is_heir: false,
            serial: 0,
        }]
    }

    pub(crate) fn peer(region: &str, replicas: Replicas) -> Peer<'_> {
        let greeting = Some(replicas.greeting());
        Peer {
            region,
            greeting,
            is_gone: false,
            has_contact: true,
            partitions: partitions(replicas),
        }
    }

    #[test]
    fn a_new_replica_never_opens_without_a_complete_source() {
        let [own, other] = [3, 4].map(|table| {
            let mut it = replica(table, 4);
            it.regions.members.values_mut().take(2).for_each(|it| it.is_removed = true);
            it
        });
        let replicas = &own;
        for peers in [Vec::new(), vec![peer("4", other)]] {
            assert!(!Round { replicas, own: Vec::new(), peers }.may_open());
        }
    }

    #[test]
    fn a_new_replica_opens_only_when_every_other_knows_it() {
        let opens = |partitions| {
            let peers =
                vec![peer("1", replica(1, 3)), Peer { partitions, ..peer("2", replica(2, 3)) }];
            Round { replicas: &replica(3, 3), own: Vec::new(), peers }.may_open()
        };
        assert!(opens(partitions(replica(2, 3))));
        assert!(!opens(partitions(replica(2, 2))), "the second has not heard of it");
        assert!(!opens(Vec::new()), "the second does not respond");
    }

    #[test]
    fn a_lagging_index_causes_no_ticks() {
        let ticks = |peer_micros| {
            let mut partition = partitions(replica(1, 2)).remove(0);
            let status = partition.status.as_mut().unwrap();
            status.backlog_bytes = 100;
            let delivered = Place { time_micros: peer_micros, ..Place::default() };
            status.state.cursors.get_mut(&2).unwrap().delivered = Some(delivered);
            needs_tick(&partition, 5)
        };
        assert!(ticks(5) && !ticks(6));
    }
}
