//! Tests that frames survive any fragmentation of the stream, and that every changed byte is
//! detected.

use forebay_core::admission::Units;
use forebay_core::message::{ArchivedDescribeNodeRequest, ArchivedGetReply, GetReply, Kind};
use proptest::prelude::*;

use super::*;

fn sample() -> SendBuf {
    let mut out = SendBuf::new();
    append(&mut out, 7, &GetReply { item: Some(b"the item") });
    append(&mut out, 8, &GetReply { item: None });
    out
}

#[test]
fn golden_bytes_of_a_frame() {
    let mut out = SendBuf::new();
    append(&mut out, 0x0102_0304_0506_0708, &GetReply { item: Some(b"item") });
    let hex: String = out.iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(
        hex,
        concat!(
            "30000000",         // frame_bytes
            "c7dae5d3",         // checksum
            "0100",             // protocol_version
            "0280",             // kind
            "0100",             // message_version
            "0000",             // reserved
            "0807060504030201", // correlation
            "10000000",         // payload_bytes
            "00000000",         // fields
            "6974656d",         // the item, archived before the struct that points to it
            "01000000",         // Some
            "f8ffffff",         // relative pointer: 8 back
            "04000000",         // length
        )
    );
}

#[test]
fn a_flipped_bit_anywhere_is_refused_or_leaves_the_frame_incomplete() {
    let good = sample();
    let first = split(&good).unwrap().unwrap().frame_bytes;
    for bit in 0..first * 8 {
        let mut bad = SendBuf::new();
        bad.extend_from_slice(&good[..first]);
        bad[bit / 8] ^= 1 << (bit % 8);
        assert!(!matches!(split(&bad), Ok(Some(_))), "bit {bit}");
    }
}

#[test]
fn kinds_and_messages_come_back() {
    let bytes = sample();
    let frame = split(&bytes).unwrap().unwrap();
    assert_eq!(Kind::from_wire(frame.kind), Some(Kind::GetReply));
    assert_eq!(frame.correlation, 7);
    let reply: &ArchivedGetReply = frame.message().unwrap();
    assert_eq!(reply.item.as_ref().unwrap().get(), b"the item");
}

#[test]
fn lengths_outside_the_limits_are_refused_before_the_rest_arrives() {
    for length in [0u32, 16, 31, 33, 40, u32::MAX, FRAME_BYTES_MAX as u32 + 16] {
        assert!(matches!(split(&length.to_le_bytes()), Err(FrameError::Length { .. })), "{length}");
    }
}

proptest! {
    #[test]
    fn any_cutting_of_the_stream_yields_the_same_frames(cuts in prop::collection::vec(1usize..40, 1..40)) {
        let mut stream = SendBuf::new();
        for n in 0..10u64 {
            append(&mut stream, n, &GetReply { item: Some(&vec![n as u8; n as usize * 13]) });
        }
        let mut inbox = Inbox::default();
        let mut seen = Vec::new();
        let mut at = 0;
        for cut in cuts.iter().cycle() {
            let end = (at + cut).min(stream.len());
            inbox.receive(&stream[at..end], |frame| {
                let reply: &ArchivedGetReply = frame.message().expect("valid");
                seen.push((frame.correlation, reply.item.as_ref().unwrap().get().to_vec()));
            }).unwrap();
            at = end;
            if at == stream.len() { break; }
        }
        prop_assert_eq!(inbox.pending_bytes(), 0);
        prop_assert_eq!(seen.len(), 10);
        for (n, (correlation, item)) in seen.into_iter().enumerate() {
            prop_assert_eq!(correlation, n as u64);
            prop_assert_eq!(item, vec![n as u8; n * 13]);
        }
    }

    #[test]
    fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        let mut inbox = Inbox::default();
        let _ = inbox.receive(&bytes, |frame| { let _ = frame.message::<ArchivedGetReply>(); });
    }
}

#[test]
fn a_template_gives_the_bytes_of_its_message_under_any_correlation() {
    let message = forebay_core::message::WriteReply { attributes: None };
    let (template, mut alike, mut made) = (Template::of(&message), SendBuf::new(), SendBuf::new());
    for correlation in (0..5_000_u64).map(|number| number.wrapping_mul(0x9e37_79b9_7f4a_7c15)) {
        template.append(&mut alike, correlation);
        append(&mut made, correlation, &message);
    }
    assert!(alike[..] == made[..]);
}

#[test]
fn golden_bytes_of_a_frame_with_an_envelope() {
    let (mut out, envelope) =
        (SendBuf::new(), Envelope { consumed: Some(Units { halves: 3 }), ..Envelope::EMPTY });
    append_with(&mut out, 9, &envelope, &GetReply { item: None });
    let hex: String = out[8..].iter().map(|byte| format!("{byte:02x}")).collect();
    let golden = concat!(
        "0100028001000000",         // protocol_version, kind, message_version, reserved
        "0900000000000000",         // correlation
        "0c000000",                 // payload_bytes
        "00010000",                 // fields
        "000000000000000000000000", // the archive
        "0300000000000000",         // consumed
        "000000000000000000000000", // padding
    );
    assert_eq!(hex, golden);
    assert_eq!(split_arrival(&out).unwrap().unwrap().open().unwrap().1, envelope);
}

#[test]
fn an_offer_has_its_golden_bytes_and_a_released_server_reads_past_it() {
    let mut out = SendBuf::new();
    crate::guard::append_router_request(&mut out, 0);
    let frame = split(&out).unwrap().unwrap();
    assert_eq!(frame.payload, b"envelope\x01\x01\0\0\0\0\0\0\x02\0");
    assert_eq!((u32_at(&out, 28), frame.message_version), (0, 1));
    assert_eq!(frame.message::<ArchivedDescribeNodeRequest>().unwrap().protocol_version, 2);
}
