//! Remembers when the certificates of a server's clients expire, because clients have no metrics of their own.

use std::collections::BTreeMap;

/// Bounds the metric's series. The certificates that expire last give way.
const CERTIFICATES_MAX: usize = 256;
/// A certificate is no longer in use so long after its expiry, or after its last handshake if it was renewed.
const KEPT_SECONDS: u64 = 86_400;

/// Each certificate's last handshake, by its expiry and its name. Times are seconds since 1970.
#[derive(Debug, Default)]
pub(super) struct Expiries(BTreeMap<(u64, String), u64>);

impl Expiries {
    pub(super) fn note(&mut self, name: String, ends_at: u64, now: u64) {
        self.0.insert((ends_at, name), now);
        if self.0.len() > CERTIFICATES_MAX {
            self.0.pop_last();
        }
    }

    /// The earliest expiry for each name. Applications may share a name, and one may have missed a renewal.
    pub(super) fn current(&mut self, now: u64) -> BTreeMap<String, u64> {
        let by_name = |(ends_at, name): &(u64, String)| (name.clone(), *ends_at);
        let latest = BTreeMap::from_iter(self.0.keys().map(by_name));
        self.0.retain(|(ends_at, name), seen_at| {
            now < KEPT_SECONDS + if latest[name] == *ends_at { *ends_at } else { *seen_at }
        });
        self.0.keys().rev().map(by_name).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_renewed_certificate_shows_until_a_day_after_its_last_handshake() {
        let mut expiries = Expiries::default();
        expiries.note("app".into(), 500_000, 0);
        expiries.note("app".into(), 900_000, 1);
        let shown = [2, KEPT_SECONDS, 900_000 + KEPT_SECONDS]
            .map(|now| expiries.current(now).remove("app"));
        assert_eq!(shown, [Some(500_000), Some(900_000), None]);
        (0..1000).for_each(|it| expiries.note(it.to_string(), it, 0));
        assert_eq!(expiries.current(0).len(), CERTIFICATES_MAX);
    }
}
