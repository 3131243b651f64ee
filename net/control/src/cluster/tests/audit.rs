//! The audit log in the system group.

use super::*;
use crate::audit::{Log, Record};
use crate::cluster::items::{AUDIT_KEY, json_item};
use crate::cluster::security::audit::RECORDS_MAX;

fn sequences(world: &World) -> Vec<u64> {
    let known = world.items.iter().filter_map(|(key, item)| read(key, item));
    known
        .filter_map(|it| if let Known::Audit(record) = it { Some(record.sequence) } else { None })
        .collect()
}

#[test]
fn the_next_leader_files_a_record_that_only_its_change_has_and_drops_the_oldest() {
    let mut world = World::new();
    let table = world.create("shop", 1);
    world.settle();
    for sequence in [1, 2, RECORDS_MAX] {
        let item = json_item(AUDIT_KEY, &Record { sequence, ..Record::default() }).unwrap();
        world.items.insert(audit_key(Log::Changes, sequence).as_bytes().to_vec(), item);
    }
    world.lead_anew();
    world.state.context.audit.request = Some(Record::new("DeleteTable", "shop", ""));
    world.state.delete(table);
    world.state.context.bind_request();
    let Write { key, item, .. } = world.state.context.next_write().unwrap();
    world.items.insert(
        key.as_bytes().to_vec(),
        world.state.context.audit.stamp(&key, &item.unwrap()).unwrap(),
    );
    for _ in 0..2 {
        world.lead_anew();
        world.turn();
        assert_eq!(sequences(&world), [RECORDS_MAX + 1, RECORDS_MAX, 2]);
    }
}

#[test]
fn golden_bytes_of_a_records_key() {
    let key = audit_key(Log::Refusals, 2);
    assert!(key.as_bytes().ends_with(b"/audit\x01\xff\xff\xff\xff\xff\xff\xff\xfd"));
    assert_eq!(audit_end(key.as_bytes()), Some(audit_key(Log::Refusals, 0)));
}

#[test]
fn the_end_of_the_last_drain_or_maintenance_carries_its_record() {
    let ends: [fn(&mut World); 2] = [
        |world| assert_eq!(world.drain(&[2; 16], true), Ok(true)),
        |world| world.maintain(&[2; 16], Nanos(0), Nanos(0)).unwrap(),
    ];
    for end in ends {
        let mut world = World::new();
        let state = &mut world.state;
        state.drains.set(&state.context, &mut state.placement, [[2; 16]].into());
        state.maintenance.until.insert([2; 16], u64::MAX);
        state.context.audit.request = Some(Record::new("End", "", ""));
        end(&mut world);
        let context = &mut world.state.context;
        context.bind_request();
        let Write { key, item, .. } = context.next_write().unwrap();
        assert!(context.audit.stamp(&key, &item.unwrap()).is_some());
    }
}
