//! An on-demand table's maximum, and the splits for a warm throughput.

use forebay_core::admission::Capacity;
use forebay_core::item::Item;
use forebay_core::message::{ConfigureTableRequest, ConfigureTarget, compat};
use forebay_core::table::{ExtendedSettings, TableSettings, Throughput};
use forebay_core::time::Nanos;

use crate::requests::{bytes, get, item, key, put};
use crate::shell::{Reply, Sim, SimConfig};

fn configure(sim: &mut Sim, table: u64, revision: u64, throughput: Throughput) {
    let settings = TableSettings {
        revision,
        declared_capacity: Some(Capacity::OnDemand),
        extended: Some(ExtendedSettings { table: throughput, ..ExtendedSettings::default() }),
        ..TableSettings::default()
    };
    let request = ConfigureTableRequest {
        table: ConfigureTarget::Existing(table),
        settings: &bytes(&settings.add_to(Item::new())),
        enforce_capacity: throughput.warm == [0; 2],
    };
    let client = sim.connect(0);
    assert_eq!(sim.call(client, &request).code(), None);
}

#[test]
fn an_on_demand_maximum_limits_one_operation_until_it_is_removed() {
    let mut sim = Sim::new(SimConfig::SMALL, 1);
    let table = sim.create_table("users", None, 1).id.0;
    configure(&mut sim, table, 1, Throughput { on_demand_max: [0, 10], ..Throughput::default() });
    let mut sim = sim.after_power_cut();
    let (client, ann) = (sim.connect(0), bytes(&item("ann", "x")));
    let writes = |sim: &mut Sim| {
        (0..100).take_while(|_| sim.call(client, &put(table, &ann)).code().is_none()).count()
    };
    let served = writes(&mut sim);
    assert!((10..16).contains(&served), "{served} writes with a maximum of 10 a second");
    let Reply::Error(error) = sim.call(client, &put(table, &ann)) else { panic!("it was served") };
    assert!(compat::throttle_name(&error.message).is_some(), "{error:?}");
    assert!(error.message.contains("10 write units a second by its on-demand maximum;"));
    assert!((0..100).all(|_| sim.call(client, &get(table, &key("ann"))).code().is_none()));
    configure(&mut sim, table, 2, Throughput::default());
    assert_eq!(writes(&mut sim), 100);
}

#[test]
fn an_idle_table_splits_for_its_warm_throughput_and_no_further() {
    let mut sim = Sim::new(SimConfig::SMALL, 2);
    let table = sim.create_table("users", None, 1).id.0;
    configure(&mut sim, table, 1, Throughput { warm: [0, 5000], ..Throughput::default() });
    for _ in 0..200 {
        sim.now = sim.now + Nanos::PER_SECOND / 4;
        sim.steps(20);
    }
    assert_eq!(sim.hosts[0].metrics.partitions_divided.get(), 4);
}
