//! Recovery: finishes the [transactions](forebay_core::transaction) that their coordinators have left on this node.
//!
//! ```text
//!   Overdue ─► for each attempt: Resolve at its home ─┬─► Commit everywhere ─► Release
//!                                                     └─► Release
//! ```
//!
//! Attempts share the search for routes, which asks each shard on its own. So a dead node delays only the attempts that
//! need it, and many such attempts cause no more requests than one.

#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::poll_fn;
use std::net::SocketAddr;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use forebay_archive::Runtime;
use forebay_core::calendar::utc;
use forebay_core::message::transact::{
    Address, Attempt, Failure, Identity, Step, TransactReply, TransactRequest,
};
use forebay_core::message::{CatalogRequest, ChangeRequest, ErrorCode};
use forebay_core::transaction::{Coordinator, Next, Outcome, RECEIPT_MICROS, Response};
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;

use crate::runtime::Class;
use crate::runtime::client::{Client, RETRY_PAUSE};
use crate::runtime::cluster::Transport;

/// After this long, an attempt gives up its turn. Its shard lists it again.
const TURN: Duration = Duration::from_secs(1);
/// The least time between two questions to a shard about one table.
const SEARCH_PAUSE: Duration = Duration::from_millis(100);

/// The pace of a [`TransactionRecovery`].
#[derive(Clone, Copy, Debug)]
pub struct RecoveryOptions {
    /// How long receipts are kept.
    pub receipt_micros: u64,
    /// How often each shard is asked for overdue attempts.
    pub poll_interval: Duration,
    /// Attempts at once. Others wait for their turn.
    pub attempts_max: usize,
}

impl Default for RecoveryOptions {
    fn default() -> RecoveryOptions {
        RecoveryOptions {
            receipt_micros: RECEIPT_MICROS,
            poll_interval: Duration::from_millis(250),
            attempts_max: 1_024,
        }
    }
}

/// What a [`TransactionRecovery`] has done. An attempt counts once for each partition that has listed it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecoveryStats {
    /// Counts the attempts whose commits it has completed.
    pub committed: u64,
    /// Counts the attempts whose locks it has released.
    pub aborted: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Job {
    /// Asks for overdue attempts.
    Poll(SocketAddr),
    /// The pause after that.
    Rest(SocketAddr),
    /// Asks a shard about a table.
    Search(SocketAddr, u64),
    /// An attempt, and the partition that holds its rows.
    Recover(Attempt, Address),
}

#[derive(Default)]
struct State {
    /// The attempts that wait or run.
    identities: BTreeMap<(Attempt, Address), Identity>,
    /// Those that wait, oldest first.
    waiting: VecDeque<(Attempt, Address)>,
    /// Tables with a missing route.
    sought: BTreeSet<u64>,
    /// Tables that the system group's leader does not have. Ids are never used again.
    deleted: BTreeSet<u64>,
    /// Shards whose failure is in the log.
    refusing: BTreeSet<SocketAddr>,
    stats: RecoveryStats,
}

/// The service that commits or aborts abandoned transactions.
pub struct TransactionRecovery {
    client: Client,
    options: RecoveryOptions,
    state: RefCell<State>,
}

impl TransactionRecovery {
    /// It does nothing until [`TransactionRecovery::run`] is polled.
    pub fn new(
        cluster: Rc<dyn Transport>,
        runtime: Rc<dyn Runtime>,
        options: RecoveryOptions,
    ) -> TransactionRecovery {
        TransactionRecovery {
            client: Client::new(cluster, runtime),
            options,
            state: RefCell::default(),
        }
    }

    /// Never returns. The future may be dropped at any time.
    pub async fn run(&self) {
        let (mut running, mut jobs) = (BTreeSet::new(), FuturesUnordered::new());
        let mut successor = None;
        self.state.borrow_mut().forget_attempts();
        loop {
            running.extend(successor.clone());
            for job in successor.take().into_iter().chain(self.start_jobs(&mut running)) {
                jobs.push(async move { (self.work(&job).await, job) });
            }
            let next = poll_fn(|context| match jobs.poll_next_unpin(context) {
                // Only the jobs that were just polled can have missed a route.
                Poll::Pending if !self.state.borrow().sought.is_empty() => Poll::Ready(None),
                poll => poll.map(Some),
            });
            match next.await {
                Some(Some((next, job))) => {
                    running.remove(&job);
                    successor = next;
                }
                Some(None) => self.client.runtime.sleep(self.options.poll_interval).await,
                None => {}
            }
        }
    }

    /// The statistics now.
    #[must_use]
    pub fn stats(&self) -> RecoveryStats {
        self.state.borrow().stats
    }

    /// Adds the jobs that are due to `running`, and returns them.
    fn start_jobs(&self, running: &mut BTreeSet<Job>) -> Vec<Job> {
        let (state, cluster) = (&mut *self.state.borrow_mut(), &self.client.cluster);
        let awake =
            cluster.own_shards().into_iter().filter(|it| !running.contains(&Job::Rest(*it)));
        let mut due: Vec<Job> = awake.map(Job::Poll).collect();
        for table in std::mem::take(&mut state.sought) {
            due.extend(cluster.all_shards().into_iter().map(|shard| Job::Search(shard, table)));
        }
        let free = self.options.attempts_max - (state.identities.len() - state.waiting.len());
        let turns = state.waiting.drain(..free.min(state.waiting.len()));
        due.extend(turns.map(|(attempt, holder)| Job::Recover(attempt, holder)));
        due.retain(|job| running.insert(job.clone()));
        if state.identities.is_empty() {
            // Recoveries are rare, so what they have learned would be out of date by the next.
            self.client.retain_routes(|_| false);
            state.deleted.clear();
        }
        due
    }

    /// Returns the job that follows it.
    async fn work(&self, job: &Job) -> Option<Job> {
        match job {
            Job::Poll(shard) => return (!self.poll(*shard).await).then_some(Job::Rest(*shard)),
            Job::Rest(_) => self.client.runtime.sleep(self.options.poll_interval).await,
            Job::Search(shard, table) => self.search(*shard, *table).await,
            Job::Recover(attempt, holder) => {
                let key = (*attempt, holder.clone());
                let identity = self.state.borrow().identities[&key].clone();
                self.recover(identity, holder.clone()).await;
                self.state.borrow_mut().identities.remove(&key);
            }
        }
        None
    }

    /// Returns whether the shard should be asked again at once.
    async fn poll(&self, shard: SocketAddr) -> bool {
        let step = Step::Overdue { receipt_micros: self.options.receipt_micros };
        let request = TransactRequest { table: 0, key: Vec::new(), step };
        let response = self.client.transact(shard, request).await;
        let State { identities, waiting, refusing, .. } = &mut *self.state.borrow_mut();
        // A shard that starts, stops or stalls does not respond.
        let is_passing =
            |it: &Failure| it.is(ErrorCode::LeadershipLost) || it.is(ErrorCode::ShuttingDown);
        if let Some(failure) = response.as_ref().err().filter(|it| !is_passing(it))
            && refusing.insert(shard)
        {
            tracing::warn!(%shard, error = failure.message, "the recovery of transactions failed, and will be retried");
        }
        let Ok(TransactReply::Overdue { attempts, is_behind }) = response else { return false };
        refusing.remove(&shard);
        for (identity, holder) in attempts {
            let key = (identity.attempt, holder);
            if identities.insert(key.clone(), identity).is_none() {
                waiting.push_back(key);
            }
        }
        is_behind
    }

    /// Learns which of the table's partitions the shard leads. If it leads the system group, it also knows whether the
    /// table exists.
    async fn search(&self, shard: SocketAddr, table: u64) {
        if let Ok(partitions) = self.client.list(shard, vec![table]).await {
            let exists = ChangeRequest::Catalog(CatalogRequest::Exists { table });
            if partitions.is_empty()
                && self.client.call(shard, exists).await.is_ok_and(|reply| reply.count == 0)
            {
                self.state.borrow_mut().deleted.insert(table);
            }
            partitions.into_iter().for_each(|partition| _ = self.client.learn(partition));
        }
        self.client.runtime.sleep(SEARCH_PAUSE).await;
    }

    async fn recover(&self, identity: Identity, holder: Address) {
        let (runtime, attempt) = (&*self.client.runtime, identity.attempt);
        let (began, home_table) = (runtime.elapsed(), identity.home.table);
        let (mut coordinator, mut next) =
            Coordinator::recover(identity, holder.clone(), TURN.as_micros() as u64);
        let send_all = |requests: Vec<_>| join_all(requests.into_iter().map(|it| self.send(it)));
        let mut is_answered = true;
        let (outcome, afterwards) = loop {
            match next {
                Next::Round { pause_micros, requests } => {
                    runtime.sleep(Duration::from_micros(pause_micros)).await;
                    let responses = send_all(requests).await;
                    is_answered = responses.iter().all(Result::is_ok);
                    let elapsed_micros = (runtime.elapsed() - began).as_micros() as u64;
                    next = coordinator.advance(responses, elapsed_micros);
                }
                Next::Done { outcome, afterwards } => break (outcome, afterwards),
            }
        };
        let is_released = send_all(afterwards).await.iter().all(Result::is_ok);
        tracing::debug!(?attempt, ?outcome, "recovery has taken over a transaction");
        let has_no_home = matches!(&outcome, Outcome::Failed(it) if it.is(ErrorCode::UnknownTable));
        if has_no_home && is_answered && holder.table != home_table {
            let partition = self.client.known(holder.table, &holder.key);
            tracing::warn!(
                table = partition.map_or(holder.table.to_string(), |it| it.table_name.clone()),
                began = utc(attempt.start_micros / 1_000_000),
                "released the locks of an unacknowledged transaction whose decision is lost; it may be partly applied"
            );
        }
        // After a Release that has failed, the attempt is listed again.
        let stats = &mut self.state.borrow_mut().stats;
        match outcome {
            Outcome::Committed { .. } if is_released => stats.committed += 1,
            Outcome::Failed(_) if is_answered => stats.aborted += 1,
            _ => {}
        }
    }

    /// Sends a step to the leader of its partition.
    async fn send(&self, request: TransactRequest) -> Response {
        let (runtime, table) = (&*self.client.runtime, request.table);
        let deadline = runtime.elapsed() + TURN;
        let partition = loop {
            if self.state.borrow().deleted.contains(&table) {
                return Err(Failure::new(ErrorCode::UnknownTable, "the table was deleted"));
            }
            if let Some(partition) = self.client.known(table, &request.key) {
                break partition;
            }
            if runtime.elapsed() >= deadline {
                return Err(Failure::new(ErrorCode::NotLeader, "the partition has no leader"));
            }
            self.state.borrow_mut().sought.insert(table);
            runtime.sleep(RETRY_PAUSE).await;
        };
        self.client.transact(partition.shard, request).await.map_err(|failure| {
            if !Class::of(ErrorCode::from_wire(failure.code)).keeps_route() {
                self.client.forget(&partition);
            }
            // A shard says so when its last partition of the table has moved. The Commit is still needed
            // (**Rule (complete commit)**).
            match failure.is(ErrorCode::UnknownTable) {
                true => Failure::new(ErrorCode::WrongPartition, failure.message),
                false => failure,
            }
        })
    }
}

impl State {
    /// The attempts of an earlier run have no jobs.
    fn forget_attempts(&mut self) {
        *self = State { stats: self.stats, ..State::default() };
    }
}
