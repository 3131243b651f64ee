//! Drives one operation: sends, waits and retries as [`forebay_core::routing`] decides. That module
//! also documents what is resent and what never is.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use forebay_core::message::ErrorCode::{TooStale, WrongPartition};
use forebay_core::routing::{self, Attempt, Candidates, Event, Policy, Reason, Step};
use forebay_core::time::Nanos;
use tokio::time::sleep;

use super::availability::{Outcome, trace};
use super::cluster::{Cluster, Place};
use super::config::ClientConfig;
use super::connection::CallError;
use super::deadline::{Deadline, random};
use super::endpoint::{Endpoint, State};
use super::error::{ClientError, Lost, ProtocolError, UnknownCause};
use super::exchange::NoReply;
use super::wire::{Answer, Call, ErrorResponse, Received};

/// A busy node may miss a deadline that is this near.
const LAST_MOMENT_NANOS: u64 = 500 * Nanos::PER_MILLI;

/// The retry state of one operation.
pub(super) struct Attempts<'a> {
    cluster: &'a Cluster,
    config: &'a ClientConfig,
    call: Call<'a>,
    place: Place,
    deadline: Deadline,
    /// The number of the node to begin with.
    turn: usize,
    /// The guard's generation that a write belongs to: that of its transaction, or of its first send.
    generation: Option<u64>,
}

/// Why there was no answer, in words for the application.
enum Failure {
    Connect(SocketAddr, std::io::Error),
    Lost(Lost),
    Late,
    Refused(ErrorResponse),
}

impl Failure {
    /// Notes this try at `shard` in the operation's trace.
    fn trace(&self, shard: SocketAddr) {
        let outcome = match self {
            Failure::Connect(_, error) => Outcome::of_io_error(error),
            Failure::Lost(lost) => lost.outcome(),
            Failure::Late => Outcome::Timeout,
            Failure::Refused(ErrorResponse { leader: Some(leader), .. }) => {
                return trace::note(*leader, None);
            }
            Failure::Refused(ErrorResponse { code: WrongPartition | TooStale, .. }) => {
                return trace::note(shard, None);
            }
            Failure::Refused(refusal) => Outcome::of_cause(refusal.code, refusal.cause),
        };
        trace::note(shard, outcome.is_failure().then_some(outcome));
    }
}

impl<'a> Attempts<'a> {
    pub(super) fn new(
        cluster: &'a Cluster,
        config: &'a ClientConfig,
        call: Call<'a>,
        place: Place,
        deadline: Deadline,
    ) -> Attempts<'a> {
        // Groups are led by different nodes, and their first guesses are as different.
        let turn = place.group.0 as usize;
        Attempts { cluster, config, call, place, deadline, turn, generation: None }
    }

    /// Begins with node number `turn`, leader or not.
    pub(super) fn begin_at(self, turn: usize) -> Attempts<'a> {
        Attempts { turn, ..self }
    }

    /// Fails rather than send the request to the cluster of another generation.
    pub(super) fn within(self, generation: Option<u64>) -> Attempts<'a> {
        Attempts { generation, ..self }
    }

    /// Sends the request until it is answered or nothing more can be done.
    pub(super) async fn run(mut self) -> Result<Received, ClientError> {
        let ClientConfig { retries_max, redirects_max, .. } = *self.config;
        let policy = Policy { retries_max, redirects_max, ..Policy::default() };
        let (deadline, cluster) = (self.deadline, self.cluster);
        let mut attempt = Attempt::new(self.call.request, policy, deadline.end(), self.turn);
        let mut known = Known { cluster, place: self.place };
        let mut failure = Failure::Late;
        let mut step = attempt.next(deadline.now(), &mut known);
        loop {
            let sent = deadline.now();
            step = match step {
                Step::Wait { nanos } => {
                    sleep(Duration::from_nanos(nanos)).await;
                    attempt.next(deadline.now(), &mut known)
                }
                Step::GiveUp(reason) => return Err(self.error(reason, failure)),
                Step::Send { to, until } => match self.send(&to, until).await {
                    Ok(received) => {
                        trace::note(to.addr(), None);
                        attempt.answered(&to, &mut known);
                        return Ok(received);
                    }
                    Err(NoAnswer::Final(error)) => return Err(error),
                    Err(NoAnswer::Failed(event, why)) => {
                        why.trace(to.addr());
                        if !self.is_cut_short(&failure, &why, sent) {
                            failure = why;
                        }
                        attempt.failed(to, event, deadline.now(), random(), &mut known)
                    }
                },
            }
        }
    }

    async fn send(&mut self, to: &Arc<Endpoint>, until: Nanos) -> Result<Received, NoAnswer> {
        let connection = match to.connection(self.deadline).await {
            Ok(connection) => connection,
            Err(error) => {
                let why = Failure::Connect(to.addr(), error);
                return Err(NoAnswer::Failed(Event::Unreachable, why));
            }
        };
        self.cluster.hear(to);
        let generation = self.cluster.guard.generation();
        if self.generation.is_some_and(|it| it != generation) {
            let words = "the cluster was replaced during this operation";
            let source = std::io::Error::new(std::io::ErrorKind::ConnectionAborted, words);
            return Err(NoAnswer::Final(connect_error(to, source)));
        }
        if self.call.request.writes {
            self.generation = Some(generation);
        }
        let received = match connection.call(&self.call, self.deadline.instant(until)).await {
            Ok(received) => received,
            Err(CallError::NoReply(NoReply { sent, lost })) => {
                to.reap_closed();
                return Err(NoAnswer::Failed(Event::Lost { sent }, Failure::Lost(lost)));
            }
            Err(CallError::Deadline { sent }) => {
                return Err(NoAnswer::Failed(Event::Late { sent }, Failure::Late));
            }
        };
        match received.answer(to.addr().ip(), self.call.request.writes) {
            Ok(Answer::Reply) => Ok(received),
            Ok(Answer::Refused(refusal)) => {
                if let Some(named) = refusal.leader {
                    self.cluster.note_redirect(self.place.group, to.addr(), named);
                }
                let event = Event::Refused(routing::NodeRefusal {
                    code: refusal.code,
                    retry_after_nanos: refusal.retry_after.map(|wish| wish.as_nanos() as u64),
                    leader: refusal.leader.map(|leader| self.cluster.endpoint_at(leader)),
                });
                Err(NoAnswer::Failed(event, Failure::Refused(refusal)))
            }
            Err(error) => Err(NoAnswer::Final(error)),
        }
    }

    /// Whether a read that was refused before was sent again too late to be answered. The refusal then tells the
    /// application more than a timeout does. A write's outcome would be unknown.
    fn is_cut_short(&self, before: &Failure, last: &Failure, sent: Nanos) -> bool {
        matches!((before, last), (Failure::Refused(_), Failure::Late))
            && !self.call.request.writes
            && self.deadline.end().since(sent) < LAST_MOMENT_NANOS
    }

    /// `why` is what came of the last attempt.
    fn error(&self, reason: Reason<Arc<Endpoint>>, why: Failure) -> ClientError {
        let unknown = |cause| ClientError::Unknown { cause };
        match (reason, why) {
            (Reason::Nowhere, _) => no_shard(self.place.shard.0),
            (Reason::Unreachable(at), Failure::Connect(addr, error)) if addr == at.addr() => {
                connect_error(&at, error)
            }
            (Reason::Unreachable(at), _) => connect_error(&at, at.error()),
            (Reason::Refused | Reason::Unknown | Reason::Timeout, Failure::Refused(refusal)) => {
                refusal.into_error(self.call.request.writes)
            }
            (Reason::Unknown, Failure::Lost(lost)) => unknown(UnknownCause::Lost(lost)),
            (Reason::Unknown, _) => {
                unknown(UnknownCause::Timeout { waited: self.deadline.waited() })
            }
            (Reason::Lost, Failure::Lost(Lost::Protocol(error))) => ClientError::Protocol(error),
            (Reason::Lost, Failure::Lost(lost)) => ClientError::Lost(lost),
            (Reason::Timeout | Reason::Refused | Reason::Lost, _) => self.deadline.timeout(),
        }
    }
}

/// How an attempt ended without an answer that can be used.
enum NoAnswer {
    Failed(Event<Arc<Endpoint>>, Failure),
    Final(ClientError),
}

/// The nodes' shards that may have a member of one group.
struct Known<'a> {
    cluster: &'a Cluster,
    place: Place,
}

impl Candidates for Known<'_> {
    type At = Arc<Endpoint>;

    fn leader(&mut self) -> Option<Arc<Endpoint>> {
        self.cluster.leader(self.place.group)
    }

    fn leads(&mut self, at: &Arc<Endpoint>) {
        self.cluster.remember(self.place.group, at);
    }

    fn does_not_lead(&mut self, at: &Arc<Endpoint>) {
        self.cluster.forget(self.place.group, at);
    }

    fn count(&mut self) -> usize {
        self.cluster.refresh_nodes();
        self.cluster.node_count()
    }

    fn nth(&mut self, number: usize) -> Option<Arc<Endpoint>> {
        self.cluster.shard(number, self.place)
    }

    fn state(&mut self, at: &Arc<Endpoint>) -> routing::State {
        match at.state() {
            State::Open | State::New => routing::State::Ready,
            State::Resting(time) => routing::State::Resting { nanos: time.as_nanos() as u64 },
            State::Due => routing::State::Due,
        }
    }

    fn wake(&mut self, at: &Arc<Endpoint>) {
        at.wake();
    }

    fn search(&mut self) {
        let Known { cluster, place } = *self;
        cluster.search();
        let mut shards = (0..cluster.node_count()).filter_map(|nth| cluster.shard(nth, place));
        if !shards.any(|it| matches!(it.state(), State::Open | State::New)) {
            cluster.search_by_name();
        }
    }
}

fn connect_error(endpoint: &Endpoint, source: std::io::Error) -> ClientError {
    ClientError::Connect { addr: endpoint.addr().to_string(), source }
}

/// The shard that a description names and no node has.
pub(super) fn no_shard(shard: u16) -> ClientError {
    ClientError::Protocol(ProtocolError::NoShard { shard })
}
