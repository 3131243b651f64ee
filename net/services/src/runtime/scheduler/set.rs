//! Runs one task for each job that a service has found due.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::task::Poll;

use futures_util::StreamExt;
use futures_util::future::{AbortHandle, AbortRegistration, Abortable};
use futures_util::stream::FuturesUnordered;
use futures_util::task::AtomicWaker;

/// The keys of a service's unfinished jobs: groups, for instance.
pub struct JobSet<K> {
    tasks: RefCell<BTreeMap<K, AbortHandle>>,
    unstarted: RefCell<Vec<(K, AbortRegistration)>>,
    waker: AtomicWaker,
}

impl<K> Default for JobSet<K> {
    fn default() -> JobSet<K> {
        let (tasks, unstarted, waker) = Default::default();
        JobSet { tasks, unstarted, waker }
    }
}

impl<K: Clone + Ord> JobSet<K> {
    /// Starts the key's task, unless it runs.
    pub fn start(&self, key: K) {
        self.tasks.borrow_mut().entry(key).or_insert_with_key(|key| {
            let (handle, registration) = AbortHandle::new_pair();
            self.unstarted.borrow_mut().push((key.clone(), registration));
            self.waker.wake();
            handle
        });
    }

    /// The tasks that have not ended.
    pub fn count(&self) -> usize {
        self.tasks.borrow().len()
    }

    /// Cancels the key's task, if it runs.
    pub fn cancel(&self, key: &K) {
        self.tasks.borrow_mut().remove(key).inspect(AbortHandle::abort);
    }

    /// Cancels the tasks that `is_wanted` does not select.
    pub fn retain(&self, is_wanted: impl Fn(&K) -> bool) {
        let mut tasks = self.tasks.borrow_mut();
        tasks.extract_if(.., |key, _| !is_wanted(key)).for_each(|(_, task)| task.abort());
    }

    /// Runs `task` for each key that is started. Never returns.
    pub async fn run<F: Future<Output = ()>>(&self, task: impl Fn(K) -> F) {
        let mut running = FuturesUnordered::new();
        poll_fn(|context| {
            self.waker.register(context.waker());
            for (key, registration) in self.unstarted.take() {
                let (handle, work) = (registration.handle(), task(key.clone()));
                running.push(async move {
                    let _ = Abortable::new(work, registration).await;
                    // The key of a cancelled task may have a new one.
                    if !handle.is_aborted() {
                        self.tasks.borrow_mut().remove(&key);
                    }
                });
            }
            while let Poll::Ready(Some(())) = running.poll_next_unpin(context) {}
            Poll::<()>::Pending
        })
        .await;
    }
}
