//! A shard responds in the encoding that its client's handshake has offered.

use forebay_core::admission::Units;
use forebay_core::message::{Encoding, Envelope, ErrorCause, ErrorCode, Kind, PageBudget, Report};
use forebay_net::client::guard;
use forebay_net::frame::{self, Header};
use forebay_net::machine::SendBuf;

use crate::requests::{bytes, get, item, key, put};
use crate::shell::{Client, Sim, SimConfig};

/// A table, a client that has made the offer, and a released one.
fn world(shards: usize) -> (Sim, u64, [Client; 2]) {
    let mut sim = Sim::new(SimConfig { shards, ..SimConfig::SMALL }, 1);
    let (new, released) = (sim.connect(0), sim.connect(0));
    let table = sim.create_table("things", None, shards as u32).id.0;
    let mut out = SendBuf::new();
    guard::append_request(&mut out);
    sim.send_bytes(new, &out);
    (sim, table, [new, released])
}

#[test]
fn both_encodings_report_the_consumed_capacity() {
    let (mut sim, table, clients) = world(1);
    let (row, envelope) =
        (bytes(&item("a", "x")), Envelope { report: Report::Table, ..Envelope::EMPTY });
    for (client, encoding) in clients.into_iter().zip([Encoding::Fields, Encoding::Released]) {
        let mut out = SendBuf::new();
        frame::append_with(&mut out, encoding, 1_000, &envelope, &put(table, &row));
        sim.send_bytes(client, &out);
        assert_eq!(sim.wait(client, 1_000).code(), None);
        assert_eq!(sim.envelope(client, 1_000).get().consumed, Some(Units { halves: 2 }));
    }
}

#[test]
fn a_cause_without_a_phrase_reaches_only_a_client_that_has_made_the_offer() {
    let (mut sim, table, [new, released]) = world(2);
    for (client, expected) in [(new, ErrorCause::NotHere), (released, ErrorCause::Other)] {
        let is_elsewhere = |number: &u64| {
            let mut out = SendBuf::new();
            frame::append(&mut out, *number, &get(table, &key(&number.to_string())));
            sim.send_bytes(client, &out);
            sim.wait(client, *number).code() == Some(ErrorCode::WrongPartition)
        };
        let number =
            (1_000..1_064).find(is_elsewhere).expect("half of the keys are on the other shard");
        assert_eq!(sim.envelope(client, number).get().cause(), expected);
    }
}

#[test]
fn a_malformed_or_unsuitable_envelope_fails_only_its_request() {
    let (mut sim, table, [client, _]) = world(1);
    let (mut out, key) = (SendBuf::new(), key("a"));
    let budget = PageBudget { item_bytes_max: u32::MAX, ..PageBudget::default() };
    let header = Header { kind: Kind::Scan as u16, version: 1, correlation: 1_000 };
    frame::append_payload(
        &mut out,
        Encoding::Fields,
        header,
        &Envelope { budget: Some(budget), ..Envelope::EMPTY },
        |_| {},
    );
    let envelope = Envelope { budget: Some(PageBudget::PROBE), ..Envelope::EMPTY };
    frame::append_with(&mut out, Encoding::Fields, 1_001, &envelope, &get(table, &key));
    frame::append(&mut out, 1_002, &get(table, &key));
    sim.send_bytes(client, &out);
    let codes = [1_000, 1_001, 1_002].map(|correlation| sim.wait(client, correlation).code());
    assert_eq!(
        codes,
        [Some(ErrorCode::MalformedMessage), Some(ErrorCode::UnsupportedVersion), None]
    );
}
