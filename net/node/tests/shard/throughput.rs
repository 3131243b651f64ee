//! An on-demand table's maximum, and the splits for a warm throughput.

use forebay_core::admission::Capacity;
use forebay_core::item::Item;
use forebay_core::message::{AdminRequest, ConfigureTableRequest, ConfigureTarget};
use forebay_core::table::{ExtendedSettings, TableSettings, Throughput};
use forebay_core::time::Nanos;
use forebay_net::admin::AdminCommand;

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

#[test]
fn only_a_new_table_with_declared_capacity_starts_with_its_burst() {
    let capacity = Capacity::Provisioned { read_units: 1, write_units: 1 };
    for (is_declared, age_seconds, expected) in
        [(true, 0, 290..310), (true, 200, 90..110), (true, 400, 1..5), (false, 0, 1..5)]
    {
        let mut sim = Sim::new(SimConfig::SMALL, 3);
        let table = sim.create_table("users", None, 1).id.0;
        sim.now = sim.now + age_seconds * Nanos::PER_SECOND;
        sim.steps(20);
        let (client, ann) = (sim.connect(0), bytes(&item("ann", "x")));
        let reply = if is_declared {
            let settings = TableSettings {
                revision: 1,
                declared_capacity: Some(capacity),
                ..TableSettings::default()
            };
            let (table, settings) =
                (ConfigureTarget::Existing(table), &bytes(&settings.add_to(Item::new())));
            sim.call(client, &ConfigureTableRequest { table, settings, enforce_capacity: true })
        } else {
            let command =
                AdminCommand::Table { name: "users".to_owned(), capacity: Some(capacity) };
            sim.call(client, &AdminRequest { command: &command.to_json() })
        };
        assert_eq!(reply.code(), None);
        sim.steps(20);
        let served =
            (0..400).take_while(|_| sim.call(client, &put(table, &ann)).code().is_none()).count();
        assert!(expected.contains(&served), "{served} writes at an age of {age_seconds} s");
    }
}
