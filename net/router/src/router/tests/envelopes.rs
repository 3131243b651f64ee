//! The router writes envelopes in the encoding that each upstream has agreed to.

use forebay_core::admission::OVERLOAD_THROTTLE;
use forebay_core::message::{
    Encoding, Envelope, ErrorCode, ErrorDetail, ErrorReply, IdentityReply, compat,
};

use super::http::put;
use super::world::{MILLI, Overload, World};
use crate::frame::{self, Arrival, Frame, SIGN_OF_LIFE};
use crate::machine::SendBuf;

/// The release of the world's servers. By default they know only the released forms.
#[derive(Debug, Default)]
pub(super) struct Release {
    encoding: Encoding,
    /// The number of frames that had fields.
    with_fields: usize,
}

impl Release {
    /// Checks a frame's encoding, and returns it in the released form, which the world's servers handle.
    pub(super) fn receive(&mut self, arrival: &Arrival<'_>) -> (u16, u16, u64, SendBuf) {
        let Frame { kind, message_version, correlation, payload, .. } = arrival.frame;
        let (frame, envelope) = arrival.open().unwrap();
        let in_released_form = compat::read(kind, message_version, correlation, payload).unwrap().2;
        let has_fields = envelope != in_released_form;
        match self.encoding {
            Encoding::Released => assert!(!has_fields, "a released server got {envelope:?}"),
            Encoding::Fields => assert!(has_fields || frame.message_version == message_version),
        }
        self.with_fields += usize::from(has_fields);
        let mut out = SendBuf::new();
        let version = compat::write(&mut out, frame.message_version, &envelope, |out| {
            out.extend_from_slice(frame.payload)
        });
        (kind, version, correlation | compat::marks_of(&envelope), out)
    }

    pub(super) fn identify(&self, out: &mut SendBuf, identity: &IdentityReply) {
        let envelope = Envelope { accepts_offer: true, ..Envelope::EMPTY };
        frame::append_with(out, self.encoding, SIGN_OF_LIFE, &envelope, identity);
    }

    /// Refuses a write. Only a released server's message has the phrase.
    pub(super) fn shed(&self, out: &mut SendBuf, correlation: u64) {
        let message =
            if self.encoding == Encoding::Released { OVERLOAD_THROTTLE } else { "reworded" };
        let error = ErrorReply {
            code: ErrorCode::Overloaded as u16,
            // As with `write_queue_milliseconds = 30000`.
            retry_after_micros: 7_500_000,
            message,
            item: None,
        };
        frame::append_error(out, self.encoding, correlation, (&error, ErrorDetail::SHED));
    }
}

#[test]
fn a_shed_write_is_a_throttle_in_both_encodings_whatever_its_message() {
    for encoding in [Encoding::Released, Encoding::Fields] {
        let mut world = World::new(1, 3, 1, None);
        (world.release.encoding, world.overload) = (encoding, Some(Overload::Sheds));
        let conn = world.connect_http();
        // The first is queued before the shard has responded to the handshake.
        for id in [1, 2] {
            world.send_http(conn, put("users", id));
            world.run_for(600 * MILLI);
            assert_eq!(world.take_statuses(conn), [400], "{encoding:?}");
        }
        assert_eq!(world.release.with_fields >= 2, encoding == Encoding::Fields);
    }
}
