//! A shard reads the envelopes of requests, and refuses a client that cannot read those of its replies.

use forebay_core::message::{Envelope, ErrorCause, ErrorCode, Kind, PageBudget};
use forebay_net::client::guard;
use forebay_net::frame::{self, Header};
use forebay_net::machine::SendBuf;

use crate::requests::{get, key};
use crate::shell::{Client, Reply, Sim, SimConfig};

/// A table, and a client that has made the offer.
fn world(shards: usize) -> (Sim, u64, Client) {
    let mut sim = Sim::new(SimConfig { shards, ..SimConfig::SMALL }, 1);
    let client = sim.connect(0);
    let table = sim.create_table("things", None, shards as u32).id.0;
    let mut out = SendBuf::new();
    guard::append_request(&mut out);
    sim.send_bytes(client, &out);
    (sim, table, client)
}

#[test]
fn a_handshake_without_an_offer_ends_the_connection() {
    let (mut sim, ..) = world(1);
    let (old, mut out) = (sim.connect(0), SendBuf::new());
    let request = forebay_core::message::DescribeNodeRequest { protocol_version: 3 };
    frame::append(&mut out, frame::SIGN_OF_LIFE, &request);
    sim.send_bytes(old, &out);
    let Reply::Error(error) = sim.wait(old, 0) else { panic!("it was admitted") };
    assert!(error.message.contains("older than 0.5.0"), "{error:?}");
    assert_eq!(sim.envelope(old, 0).get(), Envelope::EMPTY, "it could not read one");
}

#[test]
fn an_error_has_its_cause_in_the_envelope() {
    let (mut sim, table, client) = world(2);
    let is_elsewhere = |number: &u64| {
        let mut out = SendBuf::new();
        frame::append(&mut out, *number, &get(table, &key(&number.to_string())));
        sim.send_bytes(client, &out);
        sim.wait(client, *number).code() == Some(ErrorCode::WrongPartition)
    };
    let number =
        (1_000..1_064).find(is_elsewhere).expect("half of the keys are on the other shard");
    assert_eq!(sim.envelope(client, number).get().cause(), ErrorCause::NotHere);
}

#[test]
fn a_malformed_or_unsuitable_envelope_fails_only_its_request() {
    let (mut sim, table, client) = world(1);
    let (mut out, key) = (SendBuf::new(), key("a"));
    let budget = PageBudget { item_bytes_max: u32::MAX, ..PageBudget::default() };
    let header = Header { kind: Kind::Scan as u16, version: 1, correlation: 1_000 };
    frame::append_payload(
        &mut out,
        header,
        &Envelope { budget: Some(budget), ..Envelope::EMPTY },
        |_| {},
    );
    let envelope = Envelope { budget: Some(PageBudget::PROBE), ..Envelope::EMPTY };
    frame::append_with(&mut out, 1_001, &envelope, &get(table, &key));
    frame::append(&mut out, 1_002, &get(table, &key));
    sim.send_bytes(client, &out);
    let codes = [1_000, 1_001, 1_002].map(|correlation| sim.wait(client, correlation).code());
    assert_eq!(
        codes,
        [Some(ErrorCode::MalformedMessage), Some(ErrorCode::UnsupportedVersion), None]
    );
}
