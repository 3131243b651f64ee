//! How long a request to the object store is repeated while the store is unavailable.

use std::time::Duration;

use crate::objects::ObjectError;
use crate::runtime::Runtime;

/// The pauses between a request's attempts, and a limit for attempts that fail slowly.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Retries {
    pauses_millis: &'static [u64],
    period: Duration,
    /// The period begins at the first failure. A long sort on the same thread makes requests in flight time out.
    ignores_first_attempt: bool,
    /// A denial is repeated too, since it passes while a key is being replaced.
    pub(crate) repeats_denials: bool,
}

impl Retries {
    /// For callers that lose little by a failure, and should report an outage soon.
    pub(crate) const BRIEF: Retries = Retries {
        pauses_millis: &[10, 100],
        period: Duration::from_secs(10),
        ignores_first_attempt: false,
        repeats_denials: false,
    };
    /// For a replay or a task, which a failure starts again: about half a minute of pauses.
    pub(crate) const PATIENT: Retries = Retries {
        pauses_millis: &[10, 100, 250, 500, 1000, 2000, 4000, 8000, 8000, 8000],
        period: Duration::from_secs(120),
        ignores_first_attempt: true,
        repeats_denials: false,
    };

    /// Calls `send` until it has another result than [`ObjectError::Unavailable`], or the retries are used up.
    pub(crate) async fn run<T, F: Future<Output = Result<T, ObjectError>>>(
        self,
        runtime: &dyn Runtime,
        send: impl Fn() -> F,
    ) -> Result<T, ObjectError> {
        let began = runtime.elapsed();
        let mut result = send().await;
        let deadline =
            self.period + if self.ignores_first_attempt { runtime.elapsed() } else { began };
        for millis in self.pauses_millis {
            let may_pass = matches!(result, Err(ObjectError::Unavailable(_)))
                || self.repeats_denials && matches!(result, Err(ObjectError::Denied(_)));
            if !may_pass || runtime.elapsed() >= deadline {
                break;
            }
            runtime.sleep(Duration::from_millis(*millis)).await;
            result = send().await;
        }
        result
    }
}
