//! Starts a node's background threads. The node keeps serving if one fails.

use std::sync::mpsc::{Receiver, Sender, channel};

use crate::common::exit::Failure;

/// Runs `work` on a new thread, in the current span. The result disconnects when the thread ends. If the thread fails,
/// `report` gets a message for the operator.
pub(super) fn spawn(
    name: &'static str,
    report: impl Fn(String) + Clone + Send + 'static,
    work: impl FnOnce() -> Result<(), Failure> + Send + 'static,
) -> Receiver<()> {
    let failed = move |cause: &str| {
        report(format!("the thread {name} has failed ({cause}); restart the node"))
    };
    let ((running, ended), span, not_started) =
        (channel(), tracing::Span::current(), failed.clone());
    let spawned = std::thread::Builder::new().name(name.to_owned()).spawn(move || {
        let (_running, _span): (Sender<()>, _) = (running, span.entered());
        match std::panic::catch_unwind(std::panic::AssertUnwindSafe(work)) {
            Ok(Ok(())) => {}
            Ok(Err(failure)) => failed(&failure.message),
            Err(_) => failed("it panicked"),
        }
    });
    if let Err(error) = spawned {
        not_started(&error.to_string());
    }
    ended
}
