//! Requests for keys of an existing table that no MemDS server has a route to.
//!
//! A partition's leader publishes its route, so a new partition has none until its first election has ended. Such a
//! request waits, as it would for any other election. A thread repeats at most [`LOOKUPS_MAX`] lookups in each pause,
//! however many requests wait, so the load on MemDS stays bounded. The other requests find the result in the cache.

use std::collections::VecDeque;

use forebay_core::message::ErrorCode;
use forebay_core::time::Nanos;

use super::Router;
use super::lookups::{Asked, What};
use super::refusal::RouterRefusal;
use super::requests::Search;

/// How long after its arrival a request stops waiting for a route.
const WAIT_NANOS_MAX: u64 = 5 * Nanos::PER_SECOND;
const PAUSE_NANOS: u64 = 5 * Nanos::PER_MILLI;
const LOOKUPS_MAX: usize = 4;
/// The limit on waiting keys, which are all checked after each pause.
const KEYS_MAX: usize = 4096;
/// The retry delay for a key whose route no MemDS server has yet.
pub(super) const NO_ROUTE_NANOS: u64 = 250 * Nanos::PER_MILLI;

/// One thread's waiting keys, in the order of their last lookups.
#[derive(Debug, Default)]
pub(super) struct Unrouted {
    keys: VecDeque<Asked>,
    paused_until: Nanos,
}

impl Unrouted {
    pub(super) fn due_at(&self) -> Option<Nanos> {
        (!self.keys.is_empty()).then_some(self.paused_until)
    }
}

pub(super) fn no_route_yet() -> RouterRefusal {
    let words = "no MemDS server has a route to this key yet";
    RouterRefusal::constant(ErrorCode::Overloaded, words).retry_after(NO_ROUTE_NANOS)
}

impl Router {
    /// Lets the request of a completed lookup wait for its key's route.
    pub(super) fn await_route(&mut self, asked: Asked) {
        let waited_nanos = self.now.since(self.requests.at(asked.slot).caller.asked_at);
        if waited_nanos >= WAIT_NANOS_MAX || self.unrouted.keys.len() >= KEYS_MAX {
            return self.refuse(asked.slot, &no_route_yet());
        }
        self.unrouted.keys.push_back(asked);
    }

    /// After each pause, resumes the requests whose routes have arrived, and repeats some lookups.
    pub(super) fn look_for_routes(&mut self) {
        if self.unrouted.due_at().is_none_or(|at| self.now < at) {
            return;
        }
        self.unrouted.paused_until = self.now + PAUSE_NANOS;
        let mut lookups = 0;
        for asked in std::mem::take(&mut self.unrouted.keys) {
            let (What::Key(number), Some(_)) = (asked.what, self.requests.search(&asked)) else {
                continue;
            };
            let request = self.requests.at(asked.slot);
            let (key, search) = match &mut request.batch {
                Some(batch) => {
                    let wanted = &mut batch.wanted[usize::from(number)];
                    (&wanted.key, &mut wanted.search)
                }
                None => (&request.key, &mut request.search),
            };
            if let Some(route) = self.routes.find(asked.table, key.as_bytes()).cloned() {
                self.found(asked.slot, number, route);
            } else if lookups < LOOKUPS_MAX {
                lookups += 1;
                *search = Search::default();
                self.lookups.ask(asked, key.as_bytes());
            } else {
                self.await_route(asked);
            }
        }
    }
}
