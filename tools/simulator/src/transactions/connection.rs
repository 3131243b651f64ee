//! How a client's request finds its leader: by [`forebay_core::routing`], as for every real client.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use forebay_archive::{Runtime, timeout};
use forebay_core::message::transact::{Address, Failure};
use forebay_core::message::{ErrorCode, Message};
use forebay_core::routing::{
    Attempt, Candidates, Event, NodeRefusal, Policy, Reason, Request, State, Step,
};
use forebay_core::time::Nanos;
use forebay_net::frame::FrameSerializer;
use rkyv::Serialize;

use super::super::process::{Host, Response};
use super::super::roles;
use super::Shared;

/// How long one request may take, besides the round trips between far zones.
const PATIENCE_NANOS: u64 = 700 * Nanos::PER_MILLI;
/// How long a client avoids a server that was silent.
const REST: Duration = Duration::from_secs(1);

/// A client process's way to all shards, or to all routers.
pub(super) struct Connection {
    pub(super) host: Rc<Host<Shared>>,
    is_routed: bool,
    leaders: RefCell<BTreeMap<Address, SocketAddr>>,
    resting_until: RefCell<BTreeMap<SocketAddr, Duration>>,
}

/// The servers that may lead one key.
struct Known<'a> {
    connection: &'a Connection,
    key: &'a Address,
    servers: Vec<SocketAddr>,
}

impl Candidates for Known<'_> {
    type At = SocketAddr;

    fn leader(&mut self) -> Option<SocketAddr> {
        self.connection.leaders.borrow().get(self.key).copied()
    }

    fn leads(&mut self, at: &SocketAddr) {
        self.connection.leaders.borrow_mut().insert(self.key.clone(), *at);
    }

    fn does_not_lead(&mut self, at: &SocketAddr) {
        if self.leader() == Some(*at) {
            self.connection.leaders.borrow_mut().remove(self.key);
        }
    }

    fn count(&mut self) -> usize {
        self.servers.len()
    }

    fn nth(&mut self, number: usize) -> Option<SocketAddr> {
        Some(self.servers[number])
    }

    fn state(&mut self, at: &SocketAddr) -> State {
        let Connection { host, resting_until, .. } = self.connection;
        match resting_until.borrow().get(at).and_then(|it| it.checked_sub(host.elapsed())) {
            Some(rest) => State::Resting { nanos: rest.as_nanos() as u64 },
            None if host.connect(*at) => State::Ready,
            None => State::Due,
        }
    }
}

pub(super) fn lost() -> Failure {
    Failure::new(ErrorCode::LeadershipLost, "the reply was lost")
}

impl Connection {
    pub(super) fn new(host: Rc<Host<Shared>>, is_routed: bool) -> Connection {
        let (leaders, resting_until) = Default::default();
        Connection { host, is_routed, leaders, resting_until }
    }

    /// Sends a request to the leader of a key. The failure's code tells whether a write may have taken effect.
    pub(super) async fn call<M>(&self, key: &Address, message: &M) -> Result<Response, Failure>
    where
        M: Message + for<'a> Serialize<FrameSerializer<'a>>,
    {
        let host = &*self.host;
        let now = || Nanos(host.elapsed().as_nanos() as u64);
        let servers = match self.is_routed {
            true => roles::routers().map(roles::address).collect(),
            false => host.shared.borrow().shards.concat(),
        };
        let (request, known) =
            (Request::new(M::KIND, true), &mut Known { connection: self, key, servers });
        let mut attempt = Attempt::new(
            request,
            Policy::default(),
            now() + PATIENCE_NANOS + 4 * host.shared.borrow().round_trip_nanos,
            host.random() as usize,
        );
        let mut failure = Failure::new(ErrorCode::NotLeader, "no server is reachable");
        let mut step = attempt.next(now(), known);
        loop {
            step = match step {
                Step::Send { to, until } => {
                    let patience = Duration::from_nanos(until.since(now()));
                    let event = match timeout(host, patience, host.send(to, message)).await {
                        Some(Ok(response)) => {
                            attempt.answered(&to, known);
                            return Ok(response);
                        }
                        Some(Err((Some(code), words))) => {
                            failure = Failure::new(code, words);
                            Event::Refused(NodeRefusal {
                                code,
                                retry_after_nanos: None,
                                leader: None,
                            })
                        }
                        Some(Err((None, _))) => Event::Lost { sent: true },
                        None => {
                            self.resting_until.borrow_mut().insert(to, host.elapsed() + REST);
                            Event::Late { sent: true }
                        }
                    };
                    attempt.failed(to, event, now(), host.random(), known)
                }
                Step::Wait { nanos } => {
                    host.sleep(Duration::from_nanos(nanos)).await;
                    attempt.next(now(), known)
                }
                Step::GiveUp(Reason::Unknown) => return Err(lost()),
                Step::GiveUp(_) => return Err(failure),
            };
        }
    }
}
