//! A deterministic executor with a virtual clock, and an object store with faults.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io::{self, Cursor};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use forebay_archive::{
    Entry, LocalBoxFuture, MemoryObjects, ObjectError, Objects, Runtime, Scratch, micros,
};

/// Ten seconds before an hour ends, so that histories span two folders.
pub(super) const START_MICROS: u64 = 500_000 * 3_600_000_000 - 10_000_000;

#[derive(Default)]
pub(crate) struct World {
    elapsed_micros: Cell<u64>,
    timers: RefCell<BTreeMap<(u64, u64), Waker>>,
    timer_count: Cell<u64>,
    random: Cell<u64>,
    pub(super) objects: MemoryObjects,
    pub(super) is_store_down: Cell<bool>,
    /// Of requests to the store and the shards: lost before or after their effect, or much delayed.
    pub(super) fault_percent: Cell<u64>,
    /// Added to each request to the store.
    pub(super) store_millis: Cell<u64>,
    pub(super) store_requests: Cell<u64>,
    pub(super) segment_gets: Cell<u64>,
    /// Of each snapshot's or backup's first chunk.
    pub(super) first_chunk_gets: Cell<u64>,
    pub(super) layout_gets: Cell<u64>,
    pub(super) result_puts: Cell<u64>,
    pub(super) verification_puts: Cell<u64>,
    pub(super) scratch_files: Cell<u64>,
    /// How long the next spill of a sort blocks the thread.
    pub(super) first_spill_micros: Cell<u64>,
    /// Requests to the store that were in flight for over a minute, and failed.
    pub(super) timeouts: Cell<u64>,
}

struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Woken>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl World {
    pub(super) fn new(seed: u64) -> World {
        World { random: seed.into(), ..World::default() }
    }

    pub(crate) fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        let (woken, mut future) = (Arc::new(Woken(false.into())), pin!(future));
        let waker = Waker::from(woken.clone());
        loop {
            if let Poll::Ready(result) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
                return result;
            }
            while !woken.0.swap(false, Ordering::Relaxed) {
                let ((due, _), timer) = self.timers.borrow_mut().pop_first().expect("deadlock");
                self.elapsed_micros.set(due.max(self.elapsed_micros.get()));
                timer.wake();
            }
        }
    }

    /// A time of its own for an event.
    pub(super) fn next_micros(&self) -> u64 {
        self.elapsed_micros.set(self.elapsed_micros.get() + 1);
        self.now_micros()
    }

    /// Lets time pass in which nothing runs.
    pub(super) fn skip(&self, duration: Duration) {
        self.elapsed_micros.update(|it| it + micros(duration));
    }

    pub(super) fn below(&self, end: u64) -> u64 {
        self.random() % end
    }

    pub(super) async fn pause(&self, millis: u64) {
        self.sleep(Duration::from_millis(millis)).await;
    }

    /// Performs a request after a delay. None if it or its reply is lost.
    pub(super) async fn request<T>(&self, perform: impl Future<Output = T>) -> Option<T> {
        let is_faulty = || self.below(300) < self.fault_percent.get();
        self.pause(if is_faulty() { self.below(1500) } else { self.below(4) }).await;
        if is_faulty() {
            return None;
        }
        let reply = perform.await;
        self.pause(self.below(3)).await;
        (!is_faulty()).then_some(reply)
    }

    fn store<'a, T: 'a>(
        &'a self,
        perform: LocalBoxFuture<'a, Result<T, ObjectError>>,
    ) -> LocalBoxFuture<'a, Result<T, ObjectError>> {
        self.store_requests.set(self.store_requests.get() + 1);
        Box::pin(async move {
            let began = self.elapsed();
            self.pause(self.store_millis.get()).await;
            let reply = if self.is_store_down.get() { None } else { self.request(perform).await };
            let is_late = self.elapsed() - began > Duration::from_secs(60);
            self.timeouts.set(self.timeouts.get() + u64::from(is_late));
            reply.filter(|_| !is_late).unwrap_or(Err(ObjectError::Unavailable("no reply".into())))
        })
    }
}

impl Runtime for World {
    fn now_micros(&self) -> u64 {
        START_MICROS + self.elapsed_micros.get()
    }

    fn elapsed(&self) -> Duration {
        Duration::from_micros(self.elapsed_micros.get())
    }

    fn sleep(&self, duration: Duration) -> LocalBoxFuture<'_, ()> {
        let id = self.timer_count.replace(self.timer_count.get() + 1);
        let due = self.elapsed_micros.get() + micros(duration);
        Box::pin(poll_fn(move |context| {
            if self.elapsed_micros.get() >= due {
                return Poll::Ready(());
            }
            self.timers.borrow_mut().insert((due, id), context.waker().clone());
            Poll::Pending
        }))
    }

    fn random(&self) -> u64 {
        let mut state = self.random.get();
        let number = forebay_core::random::next(&mut state);
        self.random.set(state);
        number
    }

    fn scratch(&self) -> io::Result<Box<dyn Scratch>> {
        self.elapsed_micros.set(self.elapsed_micros.get() + self.first_spill_micros.take());
        self.scratch_files.set(self.scratch_files.get() + 1);
        Ok(Box::new(Cursor::new(Vec::new())))
    }
}

impl Objects for World {
    fn put<'a>(
        &'a self,
        path: &'a str,
        bytes: Vec<u8>,
    ) -> LocalBoxFuture<'a, Result<(), ObjectError>> {
        self.result_puts.update(|it| it + u64::from(path.contains("/results/")));
        self.verification_puts.update(|it| it + u64::from(path.contains("/verifications/")));
        self.store(self.objects.put(path, bytes))
    }

    fn get<'a>(&'a self, path: &'a str) -> LocalBoxFuture<'a, Result<Vec<u8>, ObjectError>> {
        self.segment_gets.set(self.segment_gets.get() + u64::from(path.contains("/log/")));
        self.first_chunk_gets.update(|it| it + u64::from(path.ends_with("/00000000")));
        self.layout_gets.update(|it| it + u64::from(path.ends_with("/layout")));
        self.store(self.objects.get(path))
    }

    fn list<'a>(&'a self, folder: &'a str) -> LocalBoxFuture<'a, Result<Vec<Entry>, ObjectError>> {
        self.store(self.objects.list(folder))
    }

    fn delete<'a>(&'a self, path: &'a str) -> LocalBoxFuture<'a, Result<(), ObjectError>> {
        self.store(self.objects.delete(path))
    }
}
