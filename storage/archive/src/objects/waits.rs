//! Tracks what the requests to an object store wait for, so that another thread can report one that hangs.
//!
//! A request waits from a poll until its future is woken. So a download that is slow, or whose caller does not poll it
//! for a while, does not count as hanging.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Wake, Waker};
use std::time::Instant;

/// The requests in flight. Clones share them, also across threads.
#[derive(Clone, Debug, Default)]
pub struct Waits(Arc<Mutex<Vec<Weak<Wait>>>>);

#[derive(Debug)]
struct Wait {
    what: String,
    /// While it waits: since when, and the task to wake.
    state: Mutex<Option<(Instant, Waker)>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Wait {
    /// A task polls all its futures when any is woken, so a poll alone is no progress.
    fn begin(&self, waker: &Waker) {
        let mut state = lock(&self.state);
        let since = state.take().map_or_else(Instant::now, |(since, _)| since);
        *state = Some((since, waker.clone()));
    }
}

/// Weak, because a waker can outlive its request.
struct Progress(Weak<Wait>);

impl Wake for Progress {
    fn wake(self: Arc<Self>) {
        let waiting = self.0.upgrade().and_then(|wait| lock(&wait.state).take());
        waiting.into_iter().for_each(|(_, waker)| waker.wake());
    }
}

impl Waits {
    fn add(&self, what: String) -> Arc<Wait> {
        let (wait, mut all) = (Arc::new(Wait { what, state: Mutex::default() }), lock(&self.0));
        all.retain(|it| it.strong_count() > 0);
        all.push(Arc::downgrade(&wait));
        wait
    }

    /// Runs a request. `what` describes it, as the subject of a message.
    pub(super) async fn watch<T>(&self, what: String, request: impl Future<Output = T>) -> T {
        let (wait, mut request) = (self.add(what), pin!(request));
        let waker = Waker::from(Arc::new(Progress(Arc::downgrade(&wait))));
        poll_fn(|task| {
            wait.begin(task.waker());
            request.as_mut().poll(&mut Context::from_waker(&waker))
        })
        .await
    }

    /// Runs a call that blocks the thread.
    pub fn watch_blocking<T>(&self, what: &str, call: impl FnOnce() -> T) -> T {
        let wait = self.add(what.to_owned());
        wait.begin(Waker::noop());
        call()
    }

    /// The request that has waited longest, and since when.
    #[must_use]
    pub fn longest(&self) -> Option<(Instant, String)> {
        let all = Vec::from_iter(lock(&self.0).iter().filter_map(Weak::upgrade));
        let waiting = all.iter().filter_map(|it| Some((lock(&it.state).as_ref()?.0, &it.what)));
        waiting.min().map(|(since, what)| (since, what.clone()))
    }
}

#[cfg(test)]
mod tests {
    use std::task::Poll;

    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn a_request_waits_from_its_poll_until_it_is_woken_or_dropped() {
        let (waits, wakers) = (Waits::default(), Mutex::new(Vec::new()));
        let never = poll_fn(|task| {
            lock(&wakers).push(task.waker().clone());
            Poll::<()>::Pending
        });
        let mut request = Box::pin(waits.watch("an upload".into(), never));
        assert_eq!((&mut request).now_or_never(), None);
        let first = waits.longest().unwrap();
        (&mut request).now_or_never();
        assert_eq!(waits.watch_blocking("a check", || waits.longest()), Some(first));
        lock(&wakers)[0].wake_by_ref();
        assert_eq!(waits.longest(), None, "it has made progress, and its caller is busy");
        assert_eq!(waits.watch_blocking("a check", || waits.longest().unwrap().1), "a check");
        (&mut request).now_or_never();
        assert_eq!(waits.longest().unwrap().1, "an upload");
        drop(request);
        assert_eq!(waits.longest(), None);
    }
}
