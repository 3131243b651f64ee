//! Ports for stores that cannot choose their own.
//!
//! Another program may bind a port between the search and the store's start, so callers retry with
//! new ports ([`attempts`]).

use std::net::SocketAddr;

use crate::error::BenchError;

/// How many times a store is started before a port conflict is reported.
const ATTEMPTS_MAX: u32 = 10;

/// A loopback address that is free now, and that no earlier call has returned.
pub(crate) fn free_address() -> Result<SocketAddr, BenchError> {
    forebay_launcher::free_address()
        .map_err(|source| BenchError::Io { what: "looking for a free port", source })
}

/// Calls `start` until it brings a store, or an error other than that its process ended: another
/// program may have been quicker to take its port.
pub(crate) fn attempts<T>(
    mut start: impl FnMut() -> Result<T, BenchError>,
) -> Result<T, BenchError> {
    for _ in 1..ATTEMPTS_MAX {
        match start() {
            Err(BenchError::DoesNotStart { words, .. }) if is_about_a_port(&words) => {}
            other => return other,
        }
    }
    start()
}

/// Whether a store's last words say that its port was taken.
fn is_about_a_port(words: &str) -> bool {
    let words = words.to_ascii_lowercase();
    words.contains("address already in use")
        || words.contains("failed listening")
        || words.contains("failed to listen")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_taken_port_is_worth_another_attempt() {
        let fail = |words: &str| BenchError::DoesNotStart {
            name: "x".to_owned(),
            words: words.to_owned(),
            command: String::new(),
        };
        let mut tries = 0;
        let ended: Result<(), _> = attempts(|| {
            tries += 1;
            Err(fail("bad configuration"))
        });
        assert!(ended.is_err() && tries == 1);
        let mut tries = 0;
        let ended = attempts(|| {
            tries += 1;
            if tries < 3 { Err(fail("listen: Address already in use")) } else { Ok(tries) }
        });
        assert_eq!(ended.unwrap(), 3);
    }
}
