//! What an operation met on its way, which its result does not show.

use std::cell::Cell;
use std::net::SocketAddr;

use super::Outcome;

tokio::task_local! {
    static TRACE: Cell<Trace>;
}

/// The failures that one operation's attempts have met.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Trace {
    /// The first try that failed. A redirect is not a failure.
    pub setback: Option<Outcome>,
    /// The shard of that try; without one, the last shard that was tried or named as the leader.
    pub shard: Option<SocketAddr>,
}

impl Trace {
    /// The outcome of an operation that succeeded after this.
    #[must_use]
    pub fn success(&self) -> Outcome {
        if self.setback.is_some() { Outcome::Retried } else { Outcome::Succeeded }
    }
}

/// Runs one operation on single items or pages, and returns its trace too.
pub async fn traced<T>(operation: impl Future<Output = T>) -> (T, Trace) {
    TRACE.scope(Cell::default(), async { (operation.await, TRACE.with(Cell::get)) }).await
}

/// The current operation goes to this shard, or has failed there.
pub(crate) fn note(shard: SocketAddr, setback: Option<Outcome>) {
    let _ = TRACE.try_with(|trace| {
        if trace.get().setback.is_none() {
            trace.set(Trace { setback, shard: Some(shard) });
        }
    });
}
