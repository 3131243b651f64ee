//! Transactions: clients that drive the production coordinator, each node's production recovery, and the checks.
//!
//! ```text
//!   clients ─ steps ─► nodes ◄─ recovery
//!      │                 └─ applied entries ─► each key's chosen writes ─┐
//!      └─ answers ───────────────────────────────────────────────────────┴─► whole, once, and no cycle
//! ```
//!
//! The [`keys`] are in the run's main table and in a second one. Clients and recoveries are killed and paused at
//! random, and the second table and the table of homes split. These faults come on top of the run's plan.
//!
//! Receipts expire within a run. In every fourth run they expire within seconds, and for a while some transactions lose
//! all their Commits (**Rule (complete commit)**). Clients never use a token again in those runs.
//!
//! In another fourth, no client claims its token, as in earlier releases. In the remaining runs, some tokens are used
//! for two different transactions (**Rule (token claims)**), and the retries of others mix both kinds of coordinator.
//!
//! In a third of those, requests have principals (**Rule (tokens)**). Retries come from other principals, or from none,
//! and different principals use one token for different transactions.

mod client;
mod connection;
mod graph;
mod history;
pub(crate) mod keys;

use std::cell::RefCell;
use std::net::SocketAddr;
use std::ops::Range;
use std::rc::Rc;

use forebay_archive::LocalBoxFuture;
use forebay_core::key::KeyRef;
use forebay_core::message::transact::Step;
use forebay_core::table::TableDescription;
use forebay_core::time::Nanos;
use forebay_core::transaction::HOME_TABLE;
use forebay_net::machine::Machine;
use forebay_services::{RecoveryOptions, Request, TransactionRecovery};
use forebay_storage::sim_disk::SimRandom;
use forebay_storage::store::ChosenEntry;

use super::checks::{LIVENESS_NANOS, SETUP_NANOS_MAX};
use super::far_zones::FarZones;
use super::process::{Direct, Host, Process, unix_micros};
use super::world::World;
use super::{FailureKind, Options, between, mixed};
use client::Client;
use connection::Connection;
use graph::Id;
use history::{Answer, History};
use keys::{ACCOUNTS, Content, FLAGS};

const SECOND: u64 = 1_000_000_000;

pub(super) const SECOND_TABLE: &str = "branch";
/// The tables that these runs add.
pub(super) const TABLES: [&str; 2] = [SECOND_TABLE, HOME_TABLE];
/// Processes of clients. In runs with routers, the first uses them.
pub(super) const PROCESSES: usize = 2;
const CLIENTS_PER_PROCESS: usize = 4;
/// Longer than a late Decide can commit after its coordinator's timeout: shards accept an attempt for 30 s.
const LATE_DECIDE_MICROS: u64 = 33_000_000;
/// How long Commits are lost.
const LOSS_NANOS: u64 = 7 * SECOND;

/// The transactions of a run, in numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Transactions {
    /// Requests that committed.
    pub committed: u64,
    /// Requests that found their token's receipt.
    pub replayed: u64,
    /// Requests that a conflict or a condition cancelled.
    pub cancelled: u64,
    /// Requests whose client died between two steps.
    pub abandoned: u64,
    /// Transactional reads that returned items.
    pub reads: u64,
    /// Receipts that were deleted.
    pub expired_receipts: u64,
}

impl Transactions {
    /// Adds those of another run.
    pub fn add(&mut self, other: &Transactions) {
        self.committed += other.committed;
        self.replayed += other.replayed;
        self.cancelled += other.cancelled;
        self.abandoned += other.abandoned;
        self.reads += other.reads;
        self.expired_receipts += other.expired_receipts;
    }
}

/// What the world, the clients and the recoveries tell each other.
#[derive(Debug, Default)]
struct Shared {
    /// By node.
    shards: Vec<Vec<SocketAddr>>,
    /// The main table and the [`TABLES`], as they were created.
    tables: [Option<TableDescription>; 3],
    /// The longest round trip between zones; 0 if they are near.
    round_trip_nanos: u64,
    has_faults: bool,
    has_retries: bool,
    has_claims: bool,
    /// Requests have principals.
    has_principals: bool,
    is_stopping: bool,
    /// One attempt in five loses all its Commits.
    loses_commits: bool,
    history: History,
    counts: Transactions,
    /// A transaction has committed that began after the last fault.
    is_live: bool,
    violation: Option<String>,
}

impl Shared {
    fn is_working(&self) -> bool {
        !self.is_stopping && self.tables.iter().all(Option::is_some)
    }

    fn loses(&self, step: &Step) -> bool {
        self.loses_commits
            && matches!(step, Step::Commit { attempt, .. } if attempt.id.is_multiple_of(5))
    }

    /// `is_calm`: the request began after the last fault.
    fn note_answer(&mut self, id: Id, request: usize, answer: Answer, is_calm: bool) {
        self.history.answer(id, request, answer);
        self.is_live |= is_calm && answer == Answer::Committed;
        self.counts.committed += u64::from(answer == Answer::Committed);
        self.counts.replayed += u64::from(answer == Answer::Replayed);
        self.counts.cancelled += u64::from(answer == Answer::Cancelled);
    }
}

impl Direct for Shared {
    fn shards(&self) -> &[Vec<SocketAddr>] {
        &self.shards
    }

    fn drops(&self, request: Request<'_>) -> bool {
        matches!(request, Request::Transact(it) if self.loses(&it.step))
    }
}

/// The transactions' clients, recovery and history in a run.
pub(super) struct Transacting {
    shared: Rc<RefCell<Shared>>,
    random: SimRandom,
    has_routers: bool,
    receipt_micros: u64,
    /// When Commits are lost.
    loss: Range<u64>,
    /// The clients have stopped, and no lock is left.
    is_settled: bool,
}

/// Checks the main table's items at one instant.
pub(super) fn check_restored<'a>(
    items: impl Iterator<Item = (&'a [u8], &'a [u8])>,
) -> Result<(), String> {
    check_sets(&[ACCOUNTS, FLAGS], items)
}

/// The same for the items of both tables.
pub(super) fn check_restored_together<'a>(
    items: impl Iterator<Item = (&'a [u8], &'a [u8])>,
) -> Result<(), String> {
    check_sets(&[ACCOUNTS, FLAGS, keys::SPREAD_ACCOUNTS], items)
}

fn check_sets<'a>(
    sets: &[Range<usize>],
    items: impl Iterator<Item = (&'a [u8], &'a [u8])>,
) -> Result<(), String> {
    let mut contents = [None; keys::COUNT];
    for (key, item) in items {
        if let Some(key) = keys::number(KeyRef::trusted(key).partition_key()) {
            contents[key] = Some(Content::of(key, item));
        }
    }
    sets.iter().try_for_each(|set| keys::check_invariant(set, &contents[set.clone()]))
}

impl Transacting {
    /// It has a random stream of its own.
    pub(super) fn draw(options: &Options) -> Transacting {
        let mut random = SimRandom::new(mixed(options.seed, 900));
        let has_retries = options.seed % 4 != 3;
        let from = between(&mut random, 3 * SECOND, options.nanos / 2);
        let round_trip_nanos =
            if options.far_zones { FarZones::round_trip_nanos(options) } else { 0 };
        let timeout_micros = client::timeout_micros(round_trip_nanos);
        let (receipt_micros, loss) = match has_retries {
            true => (client::RETRIES_MICROS + timeout_micros + LATE_DECIDE_MICROS, 0..0),
            // Without retries, a receipt only has to outlive its coordinator's timeout.
            false => (2 * timeout_micros, from..from + LOSS_NANOS),
        };
        let has_claims = !options.seed.is_multiple_of(4);
        let has_principals = matches!(options.seed % 8, 5 | 6);
        let shared = Shared {
            round_trip_nanos,
            has_retries,
            has_claims,
            has_principals,
            ..Shared::default()
        };
        let shared = Rc::new(RefCell::new(shared));
        let has_routers = options.routers;
        Transacting { shared, random, has_routers, receipt_micros, loss, is_settled: false }
    }

    fn host(&self, node: usize, seed: u64, local: Nanos, now: u64) -> Rc<Host<Shared>> {
        Rc::new(Host::new(node, Rc::clone(&self.shared), seed, local, unix_micros(now)))
    }

    /// Starts a process of clients, whose clock shows `local`.
    pub(super) fn start_clients(
        &self,
        number: usize,
        seed: u64,
        local: Nanos,
        now: u64,
    ) -> Box<dyn Machine> {
        let host = self.host(0, seed, local, now);
        let connection = Rc::new(Connection::new(host.clone(), self.has_routers && number == 0));
        let client = || Client(Rc::clone(&connection));
        let mut tasks: Vec<LocalBoxFuture<'static, ()>> = vec![Box::pin(client().create_tables())];
        (0..CLIENTS_PER_PROCESS).for_each(|_| tasks.push(Box::pin(client().work())));
        Box::new(Process::new(host, tasks))
    }

    /// Starts a node's recovery, whose clock shows `local`.
    pub(super) fn start_recovery(
        &self,
        node: usize,
        seed: u64,
        local: Nanos,
        now: u64,
    ) -> Box<dyn Machine> {
        let host = self.host(node, seed, local, now);
        let options =
            RecoveryOptions { receipt_micros: self.receipt_micros, ..RecoveryOptions::default() };
        let recovery = TransactionRecovery::new(host.clone(), host.clone(), options);
        Box::new(Process::new(host, vec![Box::pin(async move { recovery.run().await })]))
    }

    /// A member has applied this entry. Returns whether it writes one of the [`keys`].
    pub(super) fn applied(&self, entry: &ChosenEntry, now: u64) -> bool {
        self.shared.borrow_mut().history.applied(entry, now)
    }

    /// Why the run is not over yet.
    pub(super) fn what_is_left(&self) -> Option<String> {
        (!self.is_settled).then(|| "transactions are still under way".to_owned())
    }
}

impl World {
    /// Tells clients and recoveries where the nodes are, and what stage the run is at.
    pub(super) fn inform_transactions(&mut self) {
        let Some(transacting) = &self.transacting else { return };
        let mut shared = transacting.shared.borrow_mut();
        shared.shards = self.shards_by_node();
        shared.tables[0].clone_from(&self.work.table);
        shared.has_faults = self.now < self.healed_at;
        shared.is_stopping = self.now >= self.options.nanos || self.work.is_paused;
        shared.loses_commits = shared.has_faults && transacting.loss.contains(&self.now);
    }

    /// Five times a second.
    pub(super) fn look_at_transactions(&mut self) {
        self.inform_transactions();
        let transacting = self.transacting.as_mut().expect("it has transactions");
        let mut random = SimRandom::new(transacting.random.bits());
        let (oldest, violation, is_live) = {
            let mut shared = transacting.shared.borrow_mut();
            let expired_receipts = shared.history.expired_receipts.len() as u64;
            self.stats.transactions = Transactions { expired_receipts, ..shared.counts };
            (shared.history.oldest_attempt(), shared.violation.take(), shared.is_live)
        };
        // No request is under way later than two timeouts after the clients have stopped.
        let timeout_micros = client::timeout_micros(transacting.shared.borrow().round_trip_nanos);
        let is_quiet = self.now >= self.options.nanos + 2 * timeout_micros * Nanos::PER_MICRO;
        transacting.is_settled |= is_quiet && oldest.is_none();
        let is_settled = transacting.is_settled;
        // Recoveries never stop deleting receipts, and the replicas are to be compared at rest.
        for role in self.transacting_roles() {
            // A run of gray failures allows no elections after its setup, so the tables must not be late.
            if self.now > SETUP_NANOS_MAX {
                self.disturb_role(role, is_settled, &mut random);
            }
        }
        if self.now < self.healed_at && !self.options.gray && random.chance(1, 20) {
            self.split_auxiliary(&mut random);
        }
        let is_overdue = |(at, _): &(u64, _)| self.now > self.healed_at.max(*at) + LIVENESS_NANOS;
        if let Some(message) = violation {
            self.fail(FailureKind::Transaction, message);
        } else if let Some((at, group)) = oldest.filter(is_overdue) {
            let message = format!(
                "group {group} has had a lock or an unfinished commit since {at} ns, and all faults ended at {} ns",
                self.healed_at
            );
            self.fail(FailureKind::Liveness, message);
        } else if is_quiet && !is_live {
            self.fail(FailureKind::Liveness, "no transaction has committed since the last fault");
        }
    }

    /// At the end of the run.
    pub(super) fn check_transactions(&mut self) {
        let Some(transacting) = &self.transacting else { return };
        let checked = transacting.shared.borrow().history.check(transacting.is_settled);
        if let Err(message) = checked {
            self.failure.take_if(|failure| failure.kind == FailureKind::Liveness);
            self.fail(FailureKind::Transaction, message);
        }
    }
}
