//! Derived tables follow their base tables' features.

use forebay_core::admission::Capacity;
use forebay_core::derived::{index_table_name, stream_table_name};
use forebay_core::table::{
    Derived, FeatureState, Features, Index, IndexProgress, Progress, Projected, Restore,
    StreamView, Throughput,
};

use super::*;
use crate::cluster::LeadershipChange::{TableZones, Zones};
use crate::cluster::tables::kept_streams;

const DECLARED: Capacity = Capacity::Provisioned { read_units: 3, write_units: 4 };

fn features(key: &str) -> Features {
    let index = Index {
        name: "by-key".to_owned(),
        schema: KeySchema::partition_only(key, KeyType::N).into(),
        projected: Projected::All,
        is_local: false,
        declared_capacity: Some(DECLARED),
    };
    Features { indexes: vec![index], ttl_attribute: None, stream_view: Some(StreamView::KeysOnly) }
}

impl World {
    fn create_shop(&mut self, settings: TableSettings) -> Result<TableId, NotStored> {
        let schema = KeySchema::partition_only("id", KeyType::S);
        let new = NewTable { name: "shop".into(), schema, partitions: 2, created_unix_millis: 1 };
        self.state.creations.create_with_settings(&mut self.state.context, new, settings, None, 0)
    }

    fn with_index() -> (World, TableId) {
        let mut world = World::new();
        let settings = TableSettings { features: features("price"), ..TableSettings::default() };
        let shop = world.create_shop(settings).unwrap();
        world.settle_derived();
        (world, shop)
    }

    fn settle_derived(&mut self) {
        self.settle();
        while let Some(at) = self.state.deriving.wake_at() {
            assert!(at < Nanos(60 * Nanos::PER_SECOND), "it never comes to an end");
            self.now = self.now.max(at);
            self.settle();
        }
    }

    fn declare(&mut self, id: TableId, features: Features, enforced: Option<Capacity>) {
        let revision = self.state.catalog.settings(id).unwrap().revision + 1;
        let settings = TableSettings { revision, features, ..TableSettings::default() };
        assert_eq!(self.state.store_settings(id, settings, enforced, 1), Ok(true));
    }

    fn index(&self) -> (&TableRecord, &Derived) {
        let record = self.state.catalog.named(&index_table_name("shop", "by-key")).unwrap();
        (record, self.state.catalog.settings(record.id).unwrap().derived.as_ref().unwrap())
    }

    fn feature_state(&self, id: TableId) -> FeatureState {
        self.state.catalog.settings(id).unwrap().feature_state.clone()
    }

    fn report_backfilled(&mut self, id: TableId) {
        let revision = self.feature_state(id).revision;
        let index = IndexProgress { backfilled: revision, ..IndexProgress::default() };
        let indexes = [("by-key".to_owned(), index)].into();
        self.state
            .report_progress(
                id,
                &Progress { revision, applied: revision, indexes, is_stream_full: false },
            )
            .unwrap();
    }
}

#[test]
fn features_must_be_valid() {
    let declared = |key| TableSettings { features: features(key), ..TableSettings::default() };
    let invalid = World::new().create_shop(declared("id"));
    assert!(matches!(invalid, Err(NotStored::Invalid(_))), "{invalid:?}");
}

#[test]
fn a_derived_table_follows_its_index_and_users_cannot_change_it() {
    let (mut world, shop) = World::with_index();
    world.check();
    let (record, derived) = world.index();
    let (index, generation) = (record.id, world.state.deriving.generation());
    assert_eq!(record.hash_seed, world.state.catalog.table(shop).unwrap().hash_seed);
    assert_eq!((record.capacity, derived.is_ready), (None, false));
    assert!(!world.state.catalog.settings(index).unwrap().is_archived());
    assert_eq!(world.state.deriving.listed_after(&world.state.catalog, TableId(0)).count(), 3);

    world.report_backfilled(shop);
    assert!(world.index().1.is_ready);
    assert_ne!(world.state.deriving.generation(), generation);
    assert_eq!(world.state.catalog.settings(shop).unwrap().revision, 0);

    for (enforced, of_index) in [(Capacity::OnDemand, DECLARED), Default::default()] {
        world.declare(shop, features("price"), Some(enforced));
        world.settle_derived();
        world.lead_anew();
        let (record, derived) = world.index();
        assert_eq!((record.id, record.capacity, derived.is_ready), (index, Some(of_index), true));
    }
    let settings = TableSettings { revision: 1, ..TableSettings::default() };
    let changed = world.state.store_settings(index, settings, None, 1);
    assert!(matches!(changed, Err(NotStored::Invalid(_))), "{changed:?}");
}

#[test]
fn an_index_serves_no_more_reads_than_an_operators_limit_allows_its_table() {
    let units = |read_units, write_units| Capacity::Provisioned { read_units, write_units };
    let (mut world, shop) = World::with_index();
    for (limit, declared, of_index) in [
        (units(10, 5), Some(units(3000, 7)), units(10, 7)),
        (units(20, 5), Some(DECLARED), DECLARED),
        (units(30, 5), Some(Capacity::OnDemand), units(30, 10)),
        (units(40, 5), None, units(40, 10)),
        (Capacity::Unmetered, Some(DECLARED), Capacity::Unmetered),
    ] {
        let mut features = features("price");
        features.indexes[0].declared_capacity = declared;
        world.declare(shop, features, None);
        world.settle_derived();
        assert!(world.state.set_capacity(shop, limit).is_ok_and(|is_new| is_new));
        world.settle_derived();
        assert_eq!(world.index().0.capacity, Some(of_index), "{limit}");
    }
}

#[test]
fn a_new_leader_replaces_and_deletes_derived_tables_from_any_point() {
    for turns in 1..25 {
        let (mut world, shop) = World::with_index();
        let interrupt = |world: &mut World| {
            (0..turns).for_each(|_| world.turn());
            world.lead_anew();
            world.settle_derived();
            world.check();
        };
        world.report_backfilled(shop);
        world.settle_derived();
        let (old, streams) = (world.index().0.id, stream_table_name("shop"));
        world.declare(shop, Features { stream_view: None, ..features("weight") }, None);
        interrupt(&mut world);
        assert!(world.index().0.id != old && !world.index().1.is_ready);
        assert!(
            world.state.catalog.named(&streams).is_some(),
            "a disabled stream can still be read"
        );
        world.state.abandon_deletion_of(shop);
        interrupt(&mut world);
        assert!(world.items.is_empty() && world.state.deriving.listed_count() == 0);
    }
}

impl SystemState {
    /// Deletes a table, and gives up its stream.
    fn abandon_deletion_of(&mut self, id: TableId) {
        self.delete(id);
        self.abandon_flush(id, "the test wants that");
    }
}

impl World {
    /// Runs until the deleted table waits only for the coordinator. Returns the report that ends the wait.
    fn await_drain(&mut self, id: TableId) -> Progress {
        (0..200).for_each(|_| self.turn());
        let (_, settings) = self.state.catalog.draining_definition(id).expect("it drains");
        let revision = settings.feature_state.revision;
        Progress { revision, applied: revision, ..Progress::default() }
    }

    fn kept_stream(&self, label: &str) -> Option<TableId> {
        self.state.kept_streams.find(&self.state.catalog, "shop", label)
    }
}

#[test]
fn a_deleted_tables_stream_stays_until_it_expires_wherever_the_lead_changes() {
    for (turns, writes) in (1..8).flat_map(|turns| (0..5).map(move |writes| (turns, writes))) {
        let (mut world, shop) = World::with_index();
        let streams = world.state.catalog.named(&stream_table_name("shop")).unwrap().id;
        world.state.delete(shop);
        (0..turns).for_each(|_| world.turn());
        world.state.context.writes.truncate(writes);
        world.turn();
        world.lead_anew();
        let report = world.await_drain(shop);
        assert!(world.groups_of(shop).count() > 0, "its partitions stay for their last changes");

        let settings = TableSettings { features: features("price"), ..TableSettings::default() };
        world.create_shop(settings).unwrap();
        world.state.report_progress(shop, &report).unwrap();
        world.settle_derived();
        world.lead_anew();
        world.settle_derived();
        world.check();
        assert!(world.state.catalog.get(shop).is_none());
        assert_ne!(world.state.catalog.named(&stream_table_name("shop")).unwrap().id, streams);
        assert_eq!((world.kept_stream("~"), world.kept_stream("0")), (Some(streams), None));

        let expires_micros = report.revision + forebay_core::derived::stream::STORED_MICROS;
        for (micros, kept) in [(expires_micros - 1, Some(streams)), (expires_micros, None)] {
            kept_streams::expire(&mut world.state, || Some(micros));
            world.settle_derived();
            assert_eq!(world.kept_stream("~"), kept);
        }
        world.check();
    }
}

#[test]
fn a_recovery_that_loses_records_drops_a_deleted_tables_stream() {
    for has_lost_base in [false, true] {
        let (mut world, shop) = World::with_index();
        world.state.delete(shop);
        world.await_drain(shop);
        let lost = if has_lost_base { shop } else { world.kept_stream("~").unwrap() };
        world.state.resync(shop, &[(lost, !has_lost_base)].into(), 1);
        world.settle_derived();
        assert!(world.items.is_empty());
    }
}

#[test]
fn a_table_with_a_stream_gives_up_its_name_while_each_partition_lacks_another_node() {
    let (mut world, shop) = World::with_index();
    let shards = |group| world.groups.iter().filter(move |it| it.0 == group).map(|it| it.1);
    for group in world.groups_of(shop).collect::<Vec<_>>() {
        let is_new = |peer: &Peer| world.away.iter().all(|it| node_of(*it) != node_of(*peer));
        let away = shards(group).find(is_new).unwrap();
        world.away.insert(away);
    }
    world.state.delete(shop);
    world.await_drain(shop);
    assert!(world.state.catalog.named("shop").is_none());
}

#[test]
fn a_full_disk_or_an_operator_drops_a_deleted_tables_stream() {
    for (is_complete, is_full) in [(false, false), (false, true), (true, false), (true, true)] {
        let (mut world, shop) = World::with_index();
        world.state.delete(shop);
        let report = world.await_drain(shop);
        if is_complete {
            world.state.report_progress(shop, &report).unwrap();
        }
        let kept = world.kept_stream("~").unwrap();
        let full = Progress { is_stream_full: true, ..Progress::default() };
        match is_full {
            true => world.state.report_progress(if is_complete { kept } else { shop }, &full),
            false => world.state.delete_derived(kept),
        }
        .unwrap();
        world.settle_derived();
        assert!(world.items.is_empty() && world.groups.is_empty(), "{is_complete}, {is_full}");
    }
}

#[test]
fn a_recovery_drops_a_deleted_tables_stream_only_if_a_range_has_no_survivor() {
    for is_emptied in [false, true] {
        let (mut world, shop) = World::with_index();
        world.state.delete(shop);
        let report = world.await_drain(shop);
        world.state.report_progress(shop, &report).unwrap();
        world.settle_derived();
        let kept = world.kept_stream("~").unwrap();
        world.state.resync(shop, &[(kept, is_emptied)].into(), 1);
        world.settle_derived();
        assert_eq!(world.kept_stream("~").is_none(), is_emptied);
    }
}

#[test]
fn a_repeated_rebuild_request_begins_one_backfill() {
    let (mut world, shop) = World::with_index();
    world.report_backfilled(shop);
    assert!(matches!(world.state.rebuild(shop, Some("other"), 5000), Err(NotStored::Invalid(_))));
    for _ in 0..2 {
        world.state.rebuild(shop, None, 5000).unwrap();
        assert_eq!(world.feature_state(shop).indexes["by-key"].backfill, 5000);
    }
    assert!(world.index().1.is_ready);
}

#[test]
fn a_restored_table_begins_its_features_anew_when_it_opens() {
    let (source, shop) = World::with_index();
    let job = Some(String::new());
    let restore = Some(Restore { source_table: "old".into(), backup: None, unix_millis: 1, job });
    let mut world = World::new();
    let settings =
        TableSettings { restore, ..source.state.catalog.settings(shop).unwrap().clone() };
    let copy = world.create_shop(settings).unwrap();
    world.settle_derived();
    assert_eq!((world.state.deriving.listed_count(), world.feature_state(copy).revision), (0, 0));
    world.state.store_job(copy, 0, None, 7000);
    world.settle_derived();
    assert_eq!(world.index().1.created, 7000);
}

#[test]
fn throughput_settings_reach_the_index_and_survive_a_released_clients_update() {
    let throughput = Throughput { on_demand_max: [0, 7], warm: [0, 5000], warm_partitions: 5 };
    let mut settings = TableSettings { features: features("price"), ..TableSettings::default() };
    settings.set_throughput(Some("by-key"), throughput);
    let mut world = World::new();
    let shop = world.create_shop(settings).unwrap();
    world.settle_derived();
    world.declare(shop, features("price"), None);
    world.settle_derived();
    world.lead_anew();
    let index = world.index().0.id;
    assert_eq!(world.state.catalog.settings(index).unwrap().throughput(None), throughput);
    assert_eq!(world.state.catalog.capacity(index), Some((Capacity::Unmetered, 5)));
    world.declare(shop, Features::default(), None);
    assert_eq!(
        world.state.catalog.settings(shop).unwrap().throughput(Some("by-key")),
        Throughput::default()
    );
}

#[test]
fn a_follower_of_the_catalog_rereads_only_the_table_that_changed() {
    let (mut world, shop) = World::with_index();
    let mut cursor = Default::default();
    let mut read = |world: &World| {
        Vec::from_iter(std::iter::from_fn(|| world.state.deriving.journal().next(&mut cursor)))
    };
    assert_eq!(read(&world).len(), 3, "the table, its index and its stream");
    assert!(read(&world).is_empty());
    world.declare(
        shop,
        Features { ttl_attribute: Some("expires".to_owned()), ..features("price") },
        None,
    );
    world.settle_derived();
    assert_eq!(read(&world), [shop]);
}

#[test]
fn only_the_derived_table_of_a_disabled_stream_can_be_deleted() {
    let (mut world, shop) = World::with_index();
    let streams =
        |world: &World| world.state.catalog.named(&stream_table_name("shop")).map(|it| it.id);
    let (old, index) = (streams(&world).unwrap(), world.index().0.id);
    assert!(matches!(world.state.delete_derived(old), Err(NotStored::Invalid(_))));
    world.declare(shop, Features { stream_view: None, ..features("price") }, None);
    world.settle_derived();
    assert!(matches!(world.state.delete_derived(index), Err(NotStored::Invalid(_))));
    world.state.delete_derived(old).unwrap();
    world.settle_derived();
    assert_eq!((streams(&world), world.feature_state(shop).streams.len()), (None, 0));
    world.declare(shop, features("price"), None);
    world.settle_derived();
    assert_ne!(streams(&world).unwrap(), old);
}

#[test]
fn indexes_and_streams_follow_their_tables_leading_zones_also_under_the_next_leader() {
    let (mut world, _) = World::with_index();
    world.create("other", 1);
    world.settle_derived();
    let mut list = Topology::clone(&topology());
    for change in [Zones(vec![1]), TableZones("shop".into(), Some(vec![2]))] {
        list = list.with_leadership(&change).unwrap().unwrap();
    }
    let names = [index_table_name("shop", "by-key"), stream_table_name("shop"), "other".into()];
    for _ in 0..2 {
        world.state.set_nodes(Arc::new(list.clone()));
        let first_zones = names.each_ref().map(|name| {
            let table = world.state.catalog.named(name).unwrap().id;
            let group = world.groups_of(table).next().unwrap();
            (0..3).find(|node| {
                world.state.placement.leader_rank(group, peer_of(*node, ShardId(0))) == 0
            })
        });
        assert_eq!(first_zones, [Some(2), Some(2), Some(1)]);
        world.lead_anew();
    }
}
