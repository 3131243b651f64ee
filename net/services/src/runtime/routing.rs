//! Sends one request: to a shard, or to a group's leader as [`forebay_core::routing`] decides.

use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use forebay_archive::timeout;
use forebay_core::ids::{GroupId, ShardId};
use forebay_core::message::ErrorCode;
use forebay_core::routing::{self, Attempt, Candidates, Event, NodeRefusal, Policy, State, Step};
use forebay_core::time::Nanos;

use super::client::Client;
use super::{CallError, Class, Reply, Request};

/// A longer retry delay is cut to this, because the table's capacity may be raised meanwhile.
const DELAY_MAX: Duration = Duration::from_secs(5);
/// Few of each, because every caller retries too, with newer routes.
const RETRIES_MAX: u32 = 2;
const REDIRECTS_MAX: u32 = 3;
/// How many timeouts a request waits in a queue that moves.
const WAITS_MAX: u32 = 10;

/// The shards to which one request may go.
pub(super) struct Members {
    leader: Option<SocketAddr>,
    shards: Vec<SocketAddr>,
    /// Those that are of no use to this request, even if others name them as the leader.
    failed: Vec<SocketAddr>,
}

impl Members {
    /// Only the last known leader, and those that redirects name.
    pub(super) fn led_by(shard: SocketAddr) -> Members {
        Members { leader: Some(shard), shards: vec![shard], failed: Vec::new() }
    }
}

impl Candidates for Members {
    type At = SocketAddr;

    fn leader(&mut self) -> Option<SocketAddr> {
        self.leader
    }

    fn leads(&mut self, at: &SocketAddr) {
        self.leader = Some(*at);
    }

    fn does_not_lead(&mut self, at: &SocketAddr) {
        self.leader.take_if(|leader| leader == at);
    }

    fn count(&mut self) -> usize {
        self.shards.len()
    }

    fn nth(&mut self, number: usize) -> Option<SocketAddr> {
        Some(self.shards[number]).filter(|shard| !self.failed.contains(shard))
    }

    fn state(&mut self, at: &SocketAddr) -> State {
        if self.failed.contains(at) { State::Resting { nanos: u64::MAX } } else { State::Ready }
    }
}

fn nanos(duration: Duration) -> u64 {
    duration.as_nanos().try_into().unwrap_or(u64::MAX)
}

impl Client {
    /// A thousand busy tables can queue more requests than a shard serves within the timeout. If those gave up and
    /// queued again, each would reach the shard just before its deadline, and none would succeed.
    async fn exchange(&self, shard: SocketAddr, request: Request<'_>) -> Result<Reply, CallError> {
        let (runtime, slow) = (&*self.runtime, self.timeout / 2);
        let began = runtime.elapsed();
        let mut call = pin!(self.cluster.call(shard, request));
        for _ in 0..WAITS_MAX {
            let response = timeout(runtime, self.timeout, call.as_mut()).await;
            let now = runtime.elapsed();
            if let Some(response) = response {
                if now > began + slow && response.as_ref().err().is_none_or(|it| it.code.is_some())
                {
                    self.slow_at.borrow_mut().insert(shard, now);
                }
                return response;
            }
            if self.slow_at.borrow().get(&shard).is_none_or(|at| now > *at + slow) {
                break;
            }
        }
        Err(CallError::silent(format!("the shard at {shard} does not respond")))
    }

    /// Returns a throttle only after its retry delay, so that no caller can retry too early.
    async fn fail<T>(&self, error: CallError) -> Result<T, CallError> {
        if let Some(delay) = error.retry_after.filter(|_| error.class() == Class::Throttled) {
            self.runtime.sleep(delay.min(DELAY_MAX)).await;
        }
        Err(error)
    }

    /// Sends a request once, without following a redirect.
    pub(crate) async fn call_shard(
        &self,
        shard: SocketAddr,
        request: Request<'_>,
    ) -> Result<Reply, CallError> {
        match self.exchange(shard, request).await {
            Ok(reply) => Ok(reply),
            Err(error) => self.fail(error).await,
        }
    }

    /// Sends a request to the system group's leader.
    pub(crate) async fn call_system(&self, request: Request<'_>) -> Result<Reply, CallError> {
        self.call_group((GroupId::SYSTEM, ShardId(0)), request, &|_| {}).await
    }

    /// Sends a request to the leader of a group whose members are on shards of this number. `observe` gets the error
    /// of every failed send.
    pub(crate) async fn call_group(
        &self,
        (group, number): (GroupId, ShardId),
        request: Request<'_>,
        observe: &dyn Fn(&CallError),
    ) -> Result<Reply, CallError> {
        let leader = self.leaders.borrow().get(&group).copied();
        let members = &mut Members {
            leader,
            shards: self.cluster.shards_numbered(number),
            failed: Vec::new(),
        };
        // At once, because the caller may drop this future before it ends.
        let observe = |error: &CallError| {
            observe(error);
            self.note_failure(group, error);
        };
        let result = self.call_leader(members, request, &observe).await;
        self.leaders.borrow_mut().extend(members.leader.map(|leader| (group, leader)));
        result.map(|(_, reply)| reply)
    }

    /// Forgets the group's leader if the error casts doubt on it. The next search then begins at a random shard.
    pub(crate) fn note_failure(&self, group: GroupId, error: &CallError) {
        if !error.class().keeps_route() {
            self.leaders.borrow_mut().remove(&group);
            self.turn.set(self.runtime.random() as usize);
        }
    }

    /// Follows redirects, and waits out throttles. Returns the leader and its response, or the last error.
    pub(super) async fn call_leader(
        &self,
        members: &mut Members,
        request: Request<'_>,
        observe: &dyn Fn(&CallError),
    ) -> Result<(SocketAddr, Reply), CallError> {
        let now = || Nanos(nanos(self.runtime.elapsed()));
        let names_partition =
            !matches!(request, Request::Settings(_) | Request::DeleteTable(_) | Request::Admin(_));
        // A service's writes may be repeated, like reads.
        let kind = routing::Request { writes: false, needs_leader: true, names_partition };
        let policy =
            Policy { retries_max: RETRIES_MAX, redirects_max: REDIRECTS_MAX, ..Policy::default() };
        // The deadline ends the retries only. Each send has the full timeout.
        let mut attempt = Attempt::new(kind, policy, now() + nanos(self.timeout), self.turn.get());
        let (mut step, mut last) = (attempt.next(now(), members), None);
        loop {
            step = match step {
                Step::Send { to, .. } => {
                    let error = match self.exchange(to, request).await {
                        Ok(reply) => {
                            attempt.answered(&to, members);
                            return Ok((to, reply));
                        }
                        Err(error) => last.insert(error),
                    };
                    observe(error);
                    // A standalone node's other shards do not redirect to the one with the system group.
                    let event = match error
                        .code
                        .filter(|it| names_partition || *it != ErrorCode::WrongPartition)
                    {
                        Some(code) => {
                            let retry_after_nanos =
                                error.retry_after.map(|it| nanos(it.min(DELAY_MAX)));
                            Event::Refused(NodeRefusal {
                                code,
                                retry_after_nanos,
                                leader: error.leader,
                            })
                        }
                        None => {
                            members.failed.push(to);
                            Event::Unreachable
                        }
                    };
                    attempt.failed(to, event, now(), self.runtime.random(), members)
                }
                Step::Wait { nanos } => {
                    self.runtime.sleep(Duration::from_nanos(nanos)).await;
                    attempt.next(now(), members)
                }
                Step::GiveUp(_) => {
                    let nowhere = || CallError::silent("no node of the cluster has responded");
                    return self.fail(last.unwrap_or_else(nowhere)).await;
                }
            };
        }
    }
}
