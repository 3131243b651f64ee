//! Remembers when the certificates of a server's clients expire, because clients have no metrics of their own.

use std::collections::BTreeMap;

/// Bounds the metric's series. The certificates that expire last give way.
const NAMES_MAX: usize = 256;
/// A certificate that expired so long ago, and was not renewed, is no longer in use.
const KEPT_SECONDS: u64 = 86_400;

/// By name, when the certificate in the last handshake expires, in seconds since 1970.
#[derive(Debug, Default)]
pub(super) struct Expiries(BTreeMap<String, u64>);

impl Expiries {
    pub(super) fn note(&mut self, name: String, ends_at: u64) {
        self.0.insert(name, ends_at);
        if self.0.len() > NAMES_MAX
            && let Some(last) = self.0.iter().max_by_key(|it| it.1).map(|it| it.0.clone())
        {
            self.0.remove(&last);
        }
    }

    pub(super) fn current(&mut self, now_seconds: u64) -> BTreeMap<String, u64> {
        self.0.retain(|_, ends_at| now_seconds < *ends_at + KEPT_SECONDS);
        self.0.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_earliest_expiries_are_kept_and_each_until_a_day_later() {
        let mut expiries = Expiries::default();
        (1..=1000).rev().for_each(|it| expiries.note(it.to_string(), it));
        assert_eq!(expiries.current(0).into_values().max(), Some(NAMES_MAX as u64));
        expiries.note("1".into(), 5000);
        assert_eq!(expiries.current(KEPT_SECONDS + 1000), [("1".into(), 5000)].into());
    }
}
