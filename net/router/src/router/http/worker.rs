//! The worker thread that assists each router thread. It parses and encodes large HTTP bodies, so that no turn of the
//! router's event loop takes long (**Rule (bounded turns)**).
//!
//! ```text
//!   event loop ── job ──► worker: verify, decompress and parse; advance a call; compress
//!              ◄─ what to do with the result ──┘
//! ```
//!
//! Parsers and compressors cannot yield, so 16 MB of JSON on the event loop would hold up that thread's other clients.
//! The worker runs its jobs in order. A call that has moved to the worker stays there until it ends. If the call's
//! client disconnects, the call continues only if it must release a transaction's locks.

use std::collections::HashMap;
use std::sync::mpsc::{Receiver, Sender, channel};

use forebay_dynamodb::auth::Verifier;
use forebay_dynamodb::http::{Framing, Request};
use forebay_dynamodb::{Call, Completion, Step};

use super::super::Router;
use super::super::requests::Origin;
use super::{Http, TURN_BYTES};
use crate::lane::Waker;
use crate::machine::{ConnId, Effects};

/// The body size above which a request or a response is processed on the worker thread instead of the event loop.
const LARGE_BYTES: usize = 128 * 1024;

type Job = Box<dyn FnOnce(&mut State) -> Continuation + Send>;
type Continuation = Box<dyn FnOnce(&mut Router, &mut Effects) + Send>;

/// The state that the worker keeps between jobs.
#[derive(Default)]
pub(super) struct State {
    calls: HashMap<ConnId, (Box<Call>, Framing)>,
    pub(super) verifier: Verifier,
}

/// The event loop's end of the channels to the worker thread. Each job and each result is sent with the bytes of memory
/// that are counted for the job.
#[derive(Debug)]
pub(in crate::router) struct Worker {
    jobs: Sender<(Job, usize)>,
    results: Receiver<(Continuation, usize)>,
}

/// The worker thread's end of the channels, and its state.
pub(in crate::router) struct Jobs {
    jobs: Receiver<(Job, usize)>,
    results: Sender<(Continuation, usize)>,
    state: State,
}

impl Worker {
    pub(in crate::router) fn new() -> (Worker, Jobs) {
        let ((submit, jobs), (results, finished)) = (channel(), channel());
        (
            Worker { jobs: submit, results: finished },
            Jobs { jobs, results, state: State::default() },
        )
    }

    /// Starts the thread, which ends when the returned `Worker` is dropped.
    pub(in crate::router) fn spawn(name: String, waker: Waker) -> std::io::Result<Worker> {
        let (worker, mut jobs) = Worker::new();
        std::thread::Builder::new().name(name).spawn(move || {
            while let Ok(job) = jobs.jobs.recv() {
                jobs.run(job);
                waker.wake();
            }
        })?;
        Ok(worker)
    }
}

impl Jobs {
    fn run(&mut self, (job, bytes): (Job, usize)) {
        // The send fails only if the router thread has stopped, and then the result is not needed.
        let _ = self.results.send((job(&mut self.state), bytes));
    }

    /// Runs the next queued job. Returns whether there was one.
    #[cfg(test)]
    pub(in crate::router) fn run_next(&mut self) -> bool {
        self.jobs.try_recv().map(|job| self.run(job)).is_ok()
    }
}

impl Http {
    pub(super) fn is_large(&self, bytes: usize) -> bool {
        bytes > LARGE_BYTES && self.worker.is_some()
    }

    /// Runs `job` on the worker thread. `bytes` is the memory that is counted for the job until it ends. Afterwards,
    /// the event loop runs `then` with the job's result.
    pub(super) fn offload<T: Send + 'static>(
        &mut self,
        bytes: usize,
        job: impl FnOnce(&mut State) -> T + Send + 'static,
        then: impl FnOnce(&mut Router, T, &mut Effects) + Send + 'static,
    ) {
        let job: Job = Box::new(|state| {
            let result = job(state);
            Box::new(|router, fx| then(router, result, fx))
        });
        let worker = self.worker.as_ref().expect("a router that serves the API has a worker");
        worker.jobs.send((job, bytes)).expect("the worker runs as long as the router");
        self.job_bytes += bytes;
    }

    /// Keeps the connection from reading its next request until the worker has finished with the current one. `bytes`
    /// is the memory to count for the connection meanwhile.
    pub(super) fn await_worker(&mut self, conn: ConnId, bytes: usize) {
        self.update(conn, |connection| {
            connection.await_response();
            connection.work_bytes = bytes;
        });
    }

    /// Verifies, decompresses and parses a request on the worker thread, and then begins the request's call. The
    /// signature is checked first, because even a small body can take seconds to decompress.
    pub(super) fn parse_on_worker(&mut self, conn: ConnId, mut request: Request, framing: Framing) {
        let (bytes, options) = (super::body_bytes(&request), self.options);
        let verified_at =
            self.access.as_ref().filter(|it| !it.is_dev).map(|it| (it.unix_seconds)());
        self.await_worker(conn, bytes);
        let job = move |state: &mut State| {
            let key = verified_at.map(|unix_seconds| state.verifier.verify(&request, unix_seconds));
            let key = key.transpose().map_err(|response| (response, framing))?;
            request.decompress().map_err(|response| (response, Framing::default()))?;
            let bytes = super::body_bytes(&request);
            let call = match key {
                Some(key) => Call::signed(request, options, key),
                None => Call::unverified(request, options, &state.verifier),
            };
            Ok((call, bytes, state.verifier.take_used()))
        };
        self.offload(bytes, job, move |router, parsed, fx| match parsed {
            _ if !router.http.owns(conn) => {}
            Ok((_, all_bytes, _))
                if all_bytes > bytes && !router.http.has_room(all_bytes - bytes) =>
            {
                router.respond(conn, super::out_of_memory(), framing, fx)
            }
            Ok((call, bytes, used)) => {
                if let Some(access) = &mut router.http.access {
                    access.used.extend(used);
                }
                router.begin_call(conn, call, (framing, bytes), fx)
            }
            Err((response, framing)) => router.respond(conn, response, framing, fx),
        });
    }

    /// Whether the next step of the connection's call must run on the worker thread: either the call is already there,
    /// or it holds enough bytes to move there now.
    pub(super) fn needs_worker(&mut self, conn: ConnId) -> bool {
        let bytes =
            self.get(conn).map_or(0, |it| if it.call().is_some() { it.work_bytes } else { 0 });
        self.is_large(bytes) || self.offloaded.contains_key(&conn)
    }
}

impl Router {
    pub(super) fn complete_on_worker(
        &mut self,
        conn: ConnId,
        index: usize,
        completion: Completion,
    ) {
        let (moved, now) = (self.http.get(conn).and_then(|it| it.await_response()), self.now);
        self.http.offloaded.entry(conn).or_default();
        let bytes = super::reply_bytes(&completion);
        let job = move |state: &mut State| {
            state.calls.extend(moved.map(|call| (conn, call)));
            let (call, framing) = state.calls.get_mut(&conn)?;
            call.set_clock(super::call_time(now));
            let step = call.complete(index, completion);
            let result = (step, call.take_afterwards(), *framing, call.must_finish());
            if let Step::Respond(_) = result.0 {
                state.calls.remove(&conn);
            }
            Some(result)
        };
        self.http.offload(bytes, job, move |router, result, fx| {
            let Some((step, afterwards, framing, must_finish)) = result else { return };
            afterwards
                .iter()
                .for_each(|request| router.send(router.caller(Origin::Detached, conn, 0), request));
            if must_finish || router.http.owns(conn) {
                return router.take_step(conn, step, framing, fx);
            }
            // The client has disconnected, so drop the call. A write that is sent now could take effect after the
            // client's next requests, and undo them.
            router.http.end_orphan(conn);
            router.http.offload(0, move |state| drop(state.calls.remove(&conn)), |_, (), _| {});
        });
    }

    /// Handles the results of the worker thread's finished jobs. Stops once the requests that these results send to
    /// shards have reached `TURN_BYTES`, and leaves the remaining results for the next turn of the event loop.
    pub(super) fn take_results(&mut self, fx: &mut Effects) {
        self.http.turn_bytes = 0;
        while self.http.turn_bytes < TURN_BYTES {
            let result = self.http.worker.as_ref().and_then(|it| it.results.try_recv().ok());
            let Some((then, bytes)) = result else { return };
            self.http.job_bytes -= bytes;
            then(self, fx);
        }
        fx.run_again = true;
    }
}
