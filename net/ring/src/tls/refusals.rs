//! Counts rejected and broken TLS connections by reason, and logs them at a limited rate.
//!
//! ```text
//!   handshaker, shards ── count ──► counts ◄── load ── metrics
//!                          └─► latest details ──► log: once per reason and interval
//! ```
//!
//! Any thread may count. A shard never blocks for it: if the lock on the details is taken, only the count is
//! recorded.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Instant;

use super::TlsRefusal;
use crate::rejections;

const COUNT: usize = TlsRefusal::ALL.len();

/// All refusals of a node. Counters and a rate-limited log of TLS failures.
#[derive(Debug, Default)]
pub struct Refusals {
    counts: [AtomicU64; COUNT],
    handshakes: AtomicU64,
    peer_certificates: AtomicU64,
    last: Mutex<[Option<String>; COUNT]>,
}

impl Refusals {
    /// One more; `detail` says who and what.
    pub fn count(&self, refusal: TlsRefusal, detail: impl FnOnce() -> String) {
        self.counts[refusal as usize].fetch_add(1, Relaxed);
        if let Ok(mut last) = self.last.try_lock() {
            last[refusal as usize] = Some(detail());
        }
    }

    /// Notes why a handshake with another node has failed. A client's failure says nothing about this node's links.
    pub(crate) fn note_of_peer(&self, refusal: TlsRefusal) {
        use TlsRefusal::{BadCertificate, Expired, NotYetValid, RefusedByPeer, UnknownAuthority};
        if matches!(
            refusal,
            BadCertificate | Expired | NotYetValid | RefusedByPeer | UnknownAuthority
        ) {
            self.peer_certificates.fetch_add(1, Relaxed);
        }
    }

    /// The handshakes with other nodes in which either side has rejected the other's certificate.
    #[must_use]
    pub fn peer_certificates(&self) -> u64 {
        self.peer_certificates.load(Relaxed)
    }

    pub(crate) fn shaken(&self) {
        self.handshakes.fetch_add(1, Relaxed);
    }

    /// Handshakes that ended well.
    #[must_use]
    pub fn handshakes(&self) -> u64 {
        self.handshakes.load(Relaxed)
    }

    /// How often it was refused for this reason.
    #[must_use]
    pub fn get(&self, refusal: TlsRefusal) -> u64 {
        self.counts[refusal as usize].load(Relaxed)
    }
}

/// What the log has said so far.
#[derive(Debug, Default)]
pub(crate) struct Log {
    said: rejections::Log<TlsRefusal>,
}

impl Log {
    /// The lines that are due.
    pub(crate) fn due(&mut self, refusals: &Refusals, now: Instant) -> Vec<String> {
        let mut lines = Vec::new();
        for &refusal in TlsRefusal::ALL {
            let words = || {
                let last = refusals.last.lock();
                let mut last = last.unwrap_or_else(|poisoned| poisoned.into_inner());
                last[refusal as usize].take()
            };
            let count = refusals.get(refusal);
            let line = self.said.due(refusal, refusal.name(), count, now, words);
            lines.extend(line.map(|line| format!("TLS: {line}")));
        }
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rejections::LOG_INTERVAL;

    #[test]
    fn each_name_is_logged_once_an_interval_with_its_count() {
        let (refusals, mut log, start) = (Refusals::default(), Log::default(), Instant::now());
        assert!(log.due(&refusals, start).is_empty());
        refusals.count(TlsRefusal::Expired, || "from a".to_owned());
        assert_eq!(log.due(&refusals, start), ["TLS: expired: from a"]);
        for from in ["b", "c"] {
            refusals.count(TlsRefusal::Expired, || format!("from {from}"));
        }
        refusals.count(TlsRefusal::NotTls, || "from d".to_owned());
        let soon = start + LOG_INTERVAL / 2;
        assert_eq!(log.due(&refusals, soon), ["TLS: not_tls: from d"]);
        let later = start + LOG_INTERVAL;
        assert_eq!(log.due(&refusals, later), ["TLS: expired, 2 times; the last: from c"]);
        assert_eq!(refusals.get(TlsRefusal::Expired), 3);
    }
}
