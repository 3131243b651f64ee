//! What the commands and the servers share.

pub(crate) mod address;
pub(crate) mod admin_client;
pub(crate) mod archive;
pub(crate) mod audit;
pub(crate) mod availability;
pub(crate) mod backup;
pub(crate) mod certs;
pub(crate) mod console;
pub(crate) mod dev_cluster_file;
pub(crate) mod disk_profile;
pub(crate) mod exit;
pub(crate) mod formats;
pub(crate) mod identity;
pub(crate) mod jobs;
pub(crate) mod key_file;
pub(crate) mod logging;
pub(crate) mod names;
pub(crate) mod redundancy;
pub(crate) mod region;
pub(crate) mod signals;
pub(crate) mod superseded;
pub(crate) mod transient;
pub(crate) mod transport;

pub(crate) use forebay_net::client::availability::unix_seconds;
use rand::TryRngCore;

use exit::{Exit, Failure};

/// A random id for a new cluster.
pub(crate) fn new_cluster_id() -> Result<[u8; 16], Failure> {
    let mut id = [0; 16];
    rand::rngs::OsRng.try_fill_bytes(&mut id).map(|()| id).map_err(|error| {
        Failure::new(Exit::Other, format!("cannot generate a cluster id: {error}"))
    })
}

/// Parses a length of time up to `max`, which is whole days. The unit is required.
pub(crate) fn parse_seconds(text: &str, max: u32) -> Result<u32, String> {
    const UNITS: [(&str, u32); 5] = [("s", 1), ("m", 60), ("min", 60), ("h", 3_600), ("d", 86_400)];
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(0));
    let factor = UNITS.iter().find(|(name, _)| *name == unit.trim()).map(|(_, factor)| *factor);
    let seconds = factor.and_then(|factor| factor.checked_mul(number.parse().ok()?));
    seconds.filter(|seconds| (1..=max).contains(seconds)).ok_or_else(|| {
        format!("expected a time from 1s to {}d, such as 90s, 15min or 2h", max / 86_400)
    })
}

/// Runs `work` on one of tokio's blocking threads.
pub(crate) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let done = tokio::task::spawn_blocking(work).await;
    done.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}
