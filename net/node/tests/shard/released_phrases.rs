//! The Rust client of release 0.5.0 derives a throttle's cause from the start of its message.

use forebay_core::admission::Capacity;
use forebay_core::message::{AdminRequest, ErrorCode};
use forebay_net::admin::AdminCommand;

use crate::requests::{bytes, get, item, key, put};
use crate::shell::{Reply, Sim, SimConfig};

#[test]
fn a_throttling_error_starts_with_its_cause() {
    let mut sim = Sim::new(SimConfig::SMALL, 10);
    let table = sim.create_table("users", None, 1).id.0;
    let client = sim.connect(0);
    let capacity = Some(Capacity::Provisioned { read_units: 1, write_units: 1 });
    let command = AdminCommand::Table { name: "users".to_owned(), capacity }.to_json();
    sim.call(client, &AdminRequest { command: &command });
    let (item, key) = (bytes(&item("ann", "x")), key("ann"));
    for (is_write, cause) in [
        (true, "TableWriteProvisionedThroughputExceeded"),
        (false, "TableReadProvisionedThroughputExceeded"),
    ] {
        let throttled = (0..20).find_map(|_| {
            let reply = match is_write {
                true => sim.call(client, &put(table, &item)),
                false => sim.call(client, &get(table, &key)),
            };
            if let Reply::Error(error) = reply { Some(error) } else { None }
        });
        let error = throttled.expect("one unit a second is soon spent");
        assert_eq!(error.code, ErrorCode::Overloaded);
        assert!(error.message.starts_with(cause), "{error:?}");
    }
}
