//! Runs a transfer's parsing, sorting or compression on another thread, so that its requests go on meanwhile.

use forebay_dynamodb::backup::{BackupError, BackupFault};
use futures_util::future::try_join3;
use futures_util::stream::{self, LocalBoxStream, StreamExt as _};
use tokio::sync::mpsc::{Receiver, Sender, channel};

use crate::backup::Result;

/// Connects three steps, and returns the results of the last two. The first error ends all of them at once, so `drain`
/// never gets the output for a truncated input. A send fails only after such an error.
pub(super) async fn pipe<I: Send + 'static, O: Send + 'static, C: Send + 'static, D>(
    feed: impl AsyncFnOnce(Sender<I>) -> Result<()>,
    compute: impl FnOnce(Receiver<I>, Sender<O>) -> Result<C> + Send + 'static,
    drain: impl AsyncFnOnce(LocalBoxStream<'static, O>) -> Result<D>,
) -> Result<(C, D)> {
    let ((input, inputs), (output, mut outputs)) = (channel(1), channel(1));
    let thread = tokio::task::spawn_blocking(move || compute(inputs, output));
    let panicked = |error| Err(BackupError::new(BackupFault::Invalid, format!("a bug: {error}")));
    let computed = async { thread.await.unwrap_or_else(panicked) };
    let outputs = stream::poll_fn(move |context| outputs.poll_recv(context)).boxed_local();
    try_join3(feed(input), computed, drain(outputs))
        .await
        .map(|((), computed, drained)| (computed, drained))
}

/// The error of a step whose neighbour has ended.
pub(super) fn abandoned<T>(_: T) -> BackupError {
    BackupError::new(BackupFault::Unavailable, "the task was abandoned")
}
