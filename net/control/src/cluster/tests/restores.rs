//! Tables that are closed while they are restored.

use forebay_core::admission::Capacity;
use forebay_core::table::Restore;

use super::*;

fn create_closed(world: &mut World) -> Result<TableId, NotStored> {
    let source = world.create("source", 1);
    world.settle();
    let source = world.state.catalog.table(source).unwrap().clone();
    let source = TableRecord { capacity: Some(Capacity::OnDemand), ..source };
    let (source_table, job) = (source.name.clone(), Some("begun".to_owned()));
    let restore = Some(Restore { source_table, backup: None, unix_millis: 1, job });
    let (name, schema) = ("copy".to_owned(), source.schema.clone());
    let new = NewTable { name, schema, partitions: 0, created_unix_millis: 2 };
    world.state.creations.create_closed(
        &mut world.state.context,
        new,
        &source,
        TableSettings { restore, ..Default::default() },
        5,
    )
}

#[test]
fn a_table_stays_closed_and_unmetered_until_its_opening_is_chosen() {
    let mut world = World::new();
    let copy = create_closed(&mut world).unwrap();
    world.settle();
    world.state.store_job(copy, 0, Some("loading".to_owned()), 1);
    world.state.store_job(copy, 0, None, 1);
    world.settle();
    world.lead_anew();
    assert!(world.state.catalog.is_closed(copy));
    assert_eq!(world.state.catalog.job(copy).unwrap().job.as_deref(), Some("loading"));
    let seed = |name| world.state.catalog.named(name).unwrap().hash_seed;
    assert_eq!((seed("copy"), world.state.catalog.capacity(copy).unwrap().1), (seed("source"), 5));
    let without_restore = |revision| TableSettings { revision, ..Default::default() };
    assert_eq!(world.state.store_settings(copy, without_restore(2), None, 1), Err(NotStored::Busy));
    let tells_capacity = |world: &mut World| {
        world.state.work(world.now);
        world
            .state
            .context
            .take_orders()
            .iter()
            .any(|order| matches!(order, Order::Capacity { .. }))
    };
    assert!(!tells_capacity(&mut world));

    world.state.store_job(copy, 1, None, 1);
    assert!(world.state.catalog.is_closed(copy));
    world.turn();
    assert!(!world.state.catalog.is_closed(copy) && tells_capacity(&mut world));
    world.state.store_job(copy, 2, Some("a late runner".to_owned()), 1);
    assert_eq!(world.state.store_settings(copy, without_restore(3), None, 1), Ok(true));
    let restore = world.state.catalog.settings(copy).unwrap().restore.clone().unwrap();
    assert_eq!((&*restore.source_table, restore.job), ("source", None));
}
