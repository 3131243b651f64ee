//! Retries beyond the client's own, which end after a few seconds.
//!
//! A throttled request had no effect and succeeds once the table has capacity again, so every command waits for
//! it without a limit. `export` and `import`, whose requests are idempotent, also wait for a node to restart.

use std::time::{Duration, Instant};

use forebay_core::message::ErrorCode;
use forebay_net::client::ClientError;
use forebay_server::console;
use forebay_server::exit::Failure;

use super::failed;
use crate::cli::data::transient::{OUTAGE_MAX, is_outage, is_throttle};

const PAUSE: Duration = Duration::from_millis(500);
/// An operator may raise the capacity meanwhile, so a longer delay from the node is cut to this.
const PAUSE_MAX: Duration = Duration::from_secs(2);
const NOTICE_INTERVAL: Duration = Duration::from_secs(60);

/// The retry state of one command.
#[derive(Debug, Default)]
pub(crate) struct Retries {
    outage_max: Duration,
    outage_since: Option<Instant>,
    noticed_at: Option<Instant>,
}

impl Retries {
    /// Waits out throttles only.
    pub(crate) fn on_throttle() -> Retries {
        Retries::default()
    }

    /// Waits out throttles and short outages. A write may then be applied twice.
    pub(crate) fn on_throttle_or_outage() -> Retries {
        Retries { outage_max: OUTAGE_MAX, ..Retries::default() }
    }

    /// Repeats a request until it succeeds or fails permanently.
    pub(crate) async fn run<T>(
        &mut self,
        mut request: impl AsyncFnMut() -> Result<T, ClientError>,
    ) -> Result<T, Failure> {
        loop {
            match request().await {
                Ok(response) => {
                    self.made_progress();
                    return Ok(response);
                }
                Err(error) if self.wait(&error).await => {}
                Err(error) => return Err(failed(error)),
            }
        }
    }

    pub(crate) fn made_progress(&mut self) {
        self.outage_since = None;
    }

    /// Pauses and returns true if the request should be sent again.
    pub(crate) async fn wait(&mut self, error: &ClientError) -> bool {
        let Some(pause) = self.pause(error, Instant::now()) else { return false };
        if self.noticed_at.is_none_or(|at| at.elapsed() >= NOTICE_INTERVAL) {
            self.noticed_at = Some(Instant::now());
            console::note(&match is_throttle(error) {
                true => "throttled; waiting for capacity (see `forebay admin table`)".to_owned(),
                false => format!("{error}; retrying"),
            });
        }
        tokio::time::sleep(pause).await;
        true
    }

    fn pause(&mut self, error: &ClientError, now: Instant) -> Option<Duration> {
        if let ClientError::Refused { code: ErrorCode::Overloaded, retry_after, .. } = error {
            self.made_progress();
            return Some(retry_after.unwrap_or(PAUSE).min(PAUSE_MAX));
        }
        let since = *self.outage_since.get_or_insert(now);
        (is_outage(error) && now - since < self.outage_max).then_some(PAUSE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(code: ErrorCode, retry_after: Option<Duration>) -> ClientError {
        ClientError::refused_because(code, Default::default(), String::new(), retry_after)
    }

    #[test]
    fn a_throttle_is_waited_out_however_long_it_lasts() {
        let (start, hour) = (Instant::now(), Duration::from_secs(3600));
        for mut retries in [Retries::on_throttle(), Retries::on_throttle_or_outage()] {
            let throttle = refused(ErrorCode::Overloaded, Some(hour));
            assert_eq!(retries.pause(&throttle, start), Some(PAUSE_MAX));
            assert_eq!(retries.pause(&throttle, start + hour), Some(PAUSE_MAX));
            assert_eq!(retries.pause(&refused(ErrorCode::DiskFull, None), start + hour), None);
        }
    }

    #[test]
    fn an_outage_is_waited_out_for_a_minute_and_only_on_request() {
        let (start, outage) = (Instant::now(), refused(ErrorCode::NotLeader, None));
        assert_eq!(Retries::on_throttle().pause(&outage, start), None);
        let mut retries = Retries::on_throttle_or_outage();
        assert_eq!(retries.pause(&outage, start), Some(PAUSE));
        assert_eq!(retries.pause(&outage, start + OUTAGE_MAX), None);
        retries.made_progress();
        assert_eq!(retries.pause(&outage, start + OUTAGE_MAX), Some(PAUSE));
    }
}
