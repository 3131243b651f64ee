//! The links' timeouts and limits, with their reasons.

use forebay_core::message::peer::{BATCH_BYTES, ENTRY_BYTES_MAX};
use forebay_core::time::Nanos;

/// The settings of a shard's links. All nodes use the same, but nothing depends on that.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkSettings {
    /// The timeout for opening a connection.
    pub dial_nanos_max: u64,
    /// The timeout for the handshake.
    pub hello_nanos_max: u64,
    /// The first delay between two dials. It doubles after each failure, with jitter between 50% and 100%.
    pub backoff_nanos_min: u64,
    /// The longest delay between two dials. It also applies after a rejection that is not transient.
    pub backoff_nanos_max: u64,
    /// The shard with the higher number delays its first dial by this much, so that Hellos rarely cross.
    pub yield_nanos: u64,
    /// A connection that lasts this long resets the backoff.
    pub stable_nanos: u64,
    /// A keep-alive is sent after this long without any other message.
    pub keep_alive_nanos: u64,
    /// A connection is closed after this long without receiving anything.
    pub silent_nanos_max: u64,
    /// A connection is closed if a frame stays incomplete for this long, even while bytes arrive. The default
    /// allows a full batch over a 1 Mbit/s line, and heartbeats can wait behind a frame for that long.
    pub frame_nanos_max: u64,
    /// The limit on queued and in-flight bytes per peer, above which entries are cut off. It bounds the cost of a
    /// slow peer, and is of the same order as the groups' own windows.
    pub data_bytes_max: usize,
    /// Bytes queued and in flight to one peer beyond which messages without entries are dropped too.
    pub queue_bytes_max: usize,
    /// The limit on queued handshake and liveness bytes. Above it, the newest message replaces the queued ones.
    pub urgent_bytes_max: usize,
    /// The limit on group messages delivered in one turn. The rest wait for later turns, and liveness messages
    /// overtake them.
    pub turn_messages_max: usize,
    /// The limit on one connection's backlog. Further batches are dropped.
    pub waiting_bytes_max: usize,
    /// The limit on accepted connections that have not sent a Hello. One more closes the oldest.
    pub strangers_max: usize,
    /// A turn that starts this much later than planned means that the process was paused.
    pub late_nanos_max: u64,
    /// After a pause, timeouts are suspended for at most this long while the sockets drain.
    pub drain_nanos_max: u64,
}

impl LinkSettings {
    /// For a data centre's network.
    pub const DEFAULT: LinkSettings = LinkSettings {
        dial_nanos_max: 1000 * Nanos::PER_MILLI,
        hello_nanos_max: 1000 * Nanos::PER_MILLI,
        backoff_nanos_min: 20 * Nanos::PER_MILLI,
        backoff_nanos_max: 1000 * Nanos::PER_MILLI,
        yield_nanos: 30 * Nanos::PER_MILLI,
        stable_nanos: 1000 * Nanos::PER_MILLI,
        keep_alive_nanos: 300 * Nanos::PER_MILLI,
        silent_nanos_max: 1000 * Nanos::PER_MILLI,
        frame_nanos_max: 3000 * Nanos::PER_MILLI,
        data_bytes_max: 8 << 20,
        queue_bytes_max: 12 << 20,
        urgent_bytes_max: 256 << 10,
        turn_messages_max: 1024,
        waiting_bytes_max: 16 << 20,
        strangers_max: 64,
        late_nanos_max: 50 * Nanos::PER_MILLI,
        drain_nanos_max: 50 * Nanos::PER_MILLI,
    };
}

const _: () = {
    let settings = LinkSettings::DEFAULT;
    // Two keep-alives in a row may be late before a live peer times out.
    assert!(settings.silent_nanos_max > 3 * settings.keep_alive_nanos);
    // A link that blocks heartbeats for this long is effectively silent, but one that is merely slow stays open.
    assert!(settings.frame_nanos_max > settings.silent_nanos_max);
    // The largest entry fits, and a batch of small messages beside a full queue of entries.
    assert!(settings.data_bytes_max >= ENTRY_BYTES_MAX);
    assert!(settings.queue_bytes_max >= settings.data_bytes_max + 2 * BATCH_BYTES);
    // A peer's whole queue may arrive in one turn.
    assert!(settings.waiting_bytes_max > settings.queue_bytes_max);
};
