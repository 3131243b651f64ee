//! A simulated client: it connects to each node or each router, sends real frames, and records every outcome.
//!
//! ```text
//!   wanted ─► Attempt ─ send ─► under way ─ answer ─► ended
//!               │  ▲               │ refused, lost, too slow
//!               │  └───────────────┴──────────────────────► sent again, or not
//!               └─ wait ─► waiting ─► Attempt
//! ```
//!
//! [`forebay_core::routing`] chooses each request's target and retries, as for every real client, so the checkers
//! test the histories that its rules produce. The load is open-loop: an operation that finds too many others
//! waiting is counted and dropped. The client is a state machine, which the world drives.
//!
//! A client finds a key's partition in the table's description. Some clients send the partition's epoch with each
//! request, as released clients do, and the others route by key alone. If no node knows the partition, the client
//! fetches the description again.

mod ranges;
mod replies;
mod requests;
mod table_churn;
mod throttling;

use std::collections::VecDeque;

use forebay_core::admission;
use forebay_core::ids::{GroupId, IdMap};
use forebay_core::key::partition_hash;
use forebay_core::message::{ErrorCode, Message};
use forebay_core::routing::{self, Attempt, Candidates, Event, Policy, Reason, State, Step};
use forebay_core::table::{PartitionDescription, TableDescription};
use forebay_core::time::Nanos;
use forebay_net::client::guard;
use forebay_net::frame::{self, FrameSerializer, Inbox};
use forebay_net::machine::SendBuf;
use forebay_storage::sim_disk::SimRandom;
use ranges::RangeRead;
use requests::Of;
use rkyv::Serialize;
pub(super) use table_churn::Passing;
pub(super) use throttling::Spending;

use super::between;
use super::history::Outcome;
use super::network::WireId;
use super::shell::Host;
use super::workload::{Part, REGISTERS, Stage, Target, Workload};
use super::world::CLIENTS;

const MILLI: u64 = 1_000_000;

/// Table of every run.
pub(super) const TABLE: &str = "ledger";
/// One client in so many names epochs.
const NAMES_EPOCHS_ONE_IN: usize = 3;
/// The client that reads ranges, or makes tables, and does nothing else.
pub(super) const READER: usize = CLIENTS - 1;
/// How long an operation may take in all, and how long a connection on which requests wait may be silent.
/// Some clients soon look for another leader; others go on asking one that was stopped and does not know
/// that it leads no more.
const PATIENCE_NANOS: [(u64, u64); 3] =
    [(1_500 * MILLI, 1_400 * MILLI), (600 * MILLI, 300 * MILLI), (1_500 * MILLI, 1_400 * MILLI)];
/// Operations of one client that are under way.
const UNDER_WAY_MAX: usize = 24;
/// And those that wait for a connection or a leader.
const WAITING_MAX: usize = 4;
/// And while all is read in the end.
const AUDITING_MAX: usize = 12;
/// Between two operations of one client, at random.
const PACE_NANOS: (u64, u64) = (30 * MILLI, 120 * MILLI);
/// Between two questions about the table.
const SETUP_NANOS: u64 = 100 * MILLI;
/// From then on, if there is no table yet, whoever knows of none is asked to make it: that is who leads
/// the system group. Before, nobody is believed.
const GUIDED_NANOS: u64 = 1_000 * MILLI;
/// Between two looks at what is left to be read.
const AUDIT_NANOS: u64 = 30 * MILLI;
/// Before the next dial.
const PAUSE_NANOS: (u64, u64) = (5 * MILLI, 60 * MILLI);
/// How old the state may be that an eventual read is answered from; 0: any age.
const STALENESS_MILLIS: [u32; 4] = [0, 0, 150, 1_000];
/// Smallest batches are two; these are the largest.
const BATCH_MAX: usize = 5;

#[derive(Debug)]
enum Request {
    Table,
    One(Part),
    Get {
        part: Part,
        target: Target,
        /// It belongs to the last reading.
        audits: bool,
    },
    /// Of any replica, and how old it may be in milliseconds (0: of any age).
    Eventual {
        target: Target,
        age_max: u32,
    },
    Many(Vec<Part>),
    /// Of the range read that is under way.
    Page,
    /// About a table that comes and goes.
    Passing,
    /// About the table that has a limit.
    Limited,
    /// It costs a unit of that limit.
    Spend(admission::Operation),
}

/// A request, from its beginning to its end.
#[derive(Debug)]
struct Operation {
    correlation: u64,
    request: Request,
    group: GroupId,
    frame: SendBuf,
    /// None: it is for one node and no other.
    attempt: Option<Attempt<usize>>,
    began: u64,
    /// When the last sending has taken too long.
    until: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Line {
    /// No connection; the next dial at this time.
    Idle(u64),
    Dialing,
    Open(WireId),
}

/// A client's side of its connection to one node.
#[derive(Debug)]
pub(super) struct Link {
    line: Line,
    inbox: Inbox,
    asked: VecDeque<Operation>,
    /// Requests that nobody waits for any more, whose answers may still come.
    late: Vec<u64>,
    /// Since when something is under way and nothing has arrived.
    silent_since: Option<u64>,
    /// What is to be sent.
    pub(super) out: SendBuf,
}

impl Link {
    /// The connection in use.
    pub(super) fn wire(&self) -> Option<WireId> {
        match self.line {
            Line::Open(wire) => Some(wire),
            Line::Idle(_) | Line::Dialing => None,
        }
    }
}

/// The nodes, and who leads one group, as far as a client knows.
struct Known<'a> {
    leader: &'a mut Option<usize>,
    links: &'a [Link],
    now: u64,
}

impl Candidates for Known<'_> {
    type At = usize;

    fn leader(&mut self) -> Option<usize> {
        *self.leader
    }

    fn leads(&mut self, at: &usize) {
        *self.leader = Some(*at);
    }

    fn does_not_lead(&mut self, at: &usize) {
        self.leader.take_if(|leader| leader == at);
    }

    fn count(&mut self) -> usize {
        self.links.len()
    }

    fn nth(&mut self, number: usize) -> Option<usize> {
        Some(number)
    }

    fn state(&mut self, at: &usize) -> State {
        match self.links[*at].line {
            Line::Open(_) => State::Ready,
            Line::Dialing => State::Resting { nanos: PAUSE_NANOS.0 },
            Line::Idle(at) => State::Resting { nanos: at.saturating_sub(self.now) },
        }
    }
}

/// One client's connections and outstanding requests.
#[derive(Debug)]
pub(super) struct Client {
    pub(super) number: usize,
    patience_nanos: u64,
    silence_nanos: u64,
    /// Whom it has connections to: all nodes, or all routers.
    pub(super) hosts: Vec<Host>,
    pub(super) is_routed: bool,
    /// The latest beginning of a write, and of a strong read, that succeeded.
    pub(super) last_write: u64,
    pub(super) last_read: u64,
    /// By host.
    pub(super) links: Vec<Link>,
    /// Operations that wait, and until when.
    waiting: Vec<(u64, Operation)>,
    /// Who leads each group, as far as it knows.
    leaders: IdMap<GroupId, Option<usize>>,
    /// The table, as it was described last.
    described: Option<TableDescription>,
    names_epochs: bool,
    /// It does nothing else.
    pub(super) makes_tables: bool,
    /// It uses up a table's limit, and does nothing else.
    pub(super) spends: bool,
    range: Option<Box<RangeRead>>,
    /// It is to be described again, not before.
    describe_at: Option<u64>,
    /// Connections that it gave up.
    pub(super) closes: Vec<WireId>,
    /// Nodes to dial.
    pub(super) dials: Vec<usize>,
    next_correlation: u64,
    next_at: u64,
    /// The last reading waits after a refusal.
    audit_at: u64,
    random: SimRandom,
    item: Vec<u8>,
    /// The turn that the world has been asked for.
    pub(super) due: Option<u64>,
}

impl Client {
    /// Lengthens the timeouts, for nodes that are far away.
    pub(super) fn extend_patience(&mut self, nanos: u64) {
        self.patience_nanos += nanos;
        self.silence_nanos += nanos;
    }

    pub(super) fn new(
        number: usize,
        hosts: Vec<Host>,
        is_routed: bool,
        seed: u64,
        now: u64,
    ) -> Client {
        let mut random = SimRandom::new(seed);
        let link = |_| Link {
            line: Line::Idle(now),
            inbox: Inbox::default(),
            asked: VecDeque::new(),
            late: Vec::new(),
            silent_since: None,
            out: SendBuf::new(),
        };
        let (patience_nanos, silence_nanos) = PATIENCE_NANOS[number % PATIENCE_NANOS.len()];
        Client {
            number,
            patience_nanos,
            silence_nanos,
            links: hosts.iter().map(link).collect(),
            hosts,
            is_routed,
            last_write: 0,
            last_read: 0,
            waiting: Vec::new(),
            leaders: IdMap::default(),
            described: None,
            names_epochs: number % NAMES_EPOCHS_ONE_IN == NAMES_EPOCHS_ONE_IN - 1,
            makes_tables: false,
            spends: false,
            range: None,
            describe_at: None,
            closes: Vec::new(),
            dials: Vec::new(),
            next_correlation: 1,
            next_at: now + between(&mut random, 0, PACE_NANOS.1),
            audit_at: 0,
            random,
            item: Vec::new(),
            due: None,
        }
    }

    /// What a strong read is about that this node was asked for and has not answered.
    pub(super) fn strong_read(&self, node: usize, correlation: u64) -> Option<Target> {
        let asked = self.links[node].asked.iter().find(|asked| asked.correlation == correlation)?;
        match asked.request {
            Request::Get { target, .. } => Some(target),
            _ => None,
        }
    }

    /// Whether a read that this node was asked for has no answer yet.
    pub(super) fn awaits_read(&self, node: usize) -> bool {
        self.links[node].asked.iter().any(|asked| matches!(asked.request, Request::Get { .. }))
    }

    /// Whether this connection is the one in use to that node.
    pub(super) fn uses(&self, node: usize, wire: WireId) -> bool {
        self.links[node].wire() == Some(wire)
    }

    /// When it has something to do; None: only when something arrives.
    pub(super) fn due_at(&self, stage: Stage) -> Option<u64> {
        if stage == Stage::Over {
            return None;
        }
        let paced = (stage != Stage::Drain).then_some(self.next_at);
        let links = self.links.iter().filter_map(|link| match link.line {
            Line::Idle(at) => Some(at),
            Line::Dialing => None,
            Line::Open(_) => {
                let silent = link.silent_since.map(|since| since + self.silence_nanos);
                let late = link.asked.iter().map(|asked| asked.until);
                late.chain(silent).min()
            }
        });
        let waiting = self.waiting.iter().map(|(at, _)| *at);
        let describes = self.describe_at.filter(|_| stage != Stage::Drain);
        paced.into_iter().chain(links).chain(waiting).chain(describes).min()
    }

    /// The connection that was asked for is open.
    pub(super) fn opened(&mut self, node: usize, wire: WireId) {
        let link = &mut self.links[node];
        debug_assert_eq!(link.line, Line::Dialing);
        link.line = Line::Open(wire);
        link.inbox = Inbox::default();
        guard::append_offer(&mut link.out, frame::SIGN_OF_LIFE);
    }

    /// It could not be made, or is gone: it is tried again after a pause.
    pub(super) fn pause(&mut self, node: usize, now: u64) {
        let pause = between(&mut self.random, PAUSE_NANOS.0, PAUSE_NANOS.1);
        self.links[node].line = Line::Idle(now + pause);
    }

    /// The connection is gone, and whatever was under way on it may have arrived.
    pub(super) fn lost(&mut self, node: usize, now: u64, work: &mut Workload) {
        self.pause(node, now);
        let link = &mut self.links[node];
        link.out.clear();
        link.late.clear();
        link.silent_since = None;
        for asked in std::mem::take(&mut link.asked) {
            self.failed(node, Event::Lost { sent: true }, asked, now, work);
        }
    }

    fn known(&mut self, group: GroupId, now: u64) -> Known<'_> {
        Known { leader: self.leaders.entry(group).or_default(), links: &self.links, now }
    }

    /// The group that has the key, and the epoch to name, as far as this client knows.
    fn route(&mut self, target: Target, work: &Workload) -> (GroupId, u64) {
        let hash = partition_hash(&work.table().hash_seed, target.name().as_bytes());
        self.route_of_hash(hash, work)
    }

    fn route_of_hash(&mut self, hash: u64, work: &Workload) -> (GroupId, u64) {
        let known = self.described.get_or_insert_with(|| work.table().clone());
        let begins = |partition: &PartitionDescription| partition.hash_first <= hash;
        let after = known.partitions.partition_point(begins);
        // In a gap whoever serves the partition before it knows more.
        let partition = &known.partitions[after.saturating_sub(1)];
        (partition.group, if self.names_epochs { partition.epoch } else { 0 })
    }

    /// Begins a request about a group.
    fn ask<M>(
        &mut self,
        group: GroupId,
        of: Of,
        message: &M,
        request: Request,
        now: u64,
        work: &mut Workload,
    ) where
        M: Message + for<'a> Serialize<FrameSerializer<'a>>,
    {
        let correlation = self.next_correlation;
        self.next_correlation += 1;
        let mut frame = SendBuf::new();
        frame::append(&mut frame, correlation, message);
        let (until, turn) = (now + self.patience_nanos, self.random.below(self.links.len()));
        let (attempt, step) = match of {
            Of::Node(to) => (None, Step::Send { to, until: Nanos(until) }),
            Of::Leader | Of::Any => {
                let request = routing::Request::new(M::KIND, of == Of::Leader);
                let mut attempt = Attempt::new(request, Policy::default(), Nanos(until), turn);
                let step = attempt.next(Nanos(now), &mut self.known(group, now));
                (Some(attempt), step)
            }
        };
        let operation =
            Operation { correlation, request, group, frame, attempt, began: now, until };
        self.carry_out(step, operation, now, work);
    }

    fn carry_out(
        &mut self,
        step: Step<usize>,
        mut operation: Operation,
        now: u64,
        work: &mut Workload,
    ) {
        match step {
            Step::Send { to, until } => {
                operation.until = until.0;
                let link = &mut self.links[to];
                link.out.extend_from_slice(&operation.frame);
                link.silent_since.get_or_insert(now);
                link.asked.push_back(operation);
            }
            Step::Wait { nanos } => self.waiting.push((now + nanos, operation)),
            Step::GiveUp(Reason::Unknown) => over(operation, Outcome::Unknown, work, now),
            Step::GiveUp(_) => over(operation, Outcome::NoEffect, work, now),
        }
    }

    /// `node` has not answered.
    fn failed(
        &mut self,
        node: usize,
        event: Event<usize>,
        mut operation: Operation,
        now: u64,
        work: &mut Workload,
    ) {
        let random = self.random.bits();
        let Some(attempt) = &mut operation.attempt else {
            return over(operation, Outcome::Unknown, work, now);
        };
        let is_strange = matches!(&event, Event::Refused(refusal) if is_strange(refusal.code))
            && operation.group != GroupId::SYSTEM;
        let known = &mut self.known(operation.group, now);
        let step = attempt.failed(node, event, Nanos(now), random, known);
        if is_strange && step == Step::GiveUp(Reason::Refused) {
            self.describe_at.get_or_insert(now);
        }
        self.carry_out(step, operation, now, work);
    }

    /// Its time has come, or something has arrived.
    pub(super) fn act(&mut self, now: u64, work: &mut Workload) {
        for node in 0..self.links.len() {
            let link = &mut self.links[node];
            match link.line {
                Line::Idle(at) if at <= now => {
                    link.line = Line::Dialing;
                    self.dials.push(node);
                }
                Line::Open(wire)
                    if link.silent_since.is_some_and(|at| at + self.silence_nanos <= now) =>
                {
                    self.closes.push(wire);
                    self.lost(node, now, work);
                }
                Line::Open(_) => self.look_for_late(node, now, work),
                Line::Idle(_) | Line::Dialing => {}
            }
        }
        while let Some(at) = self.waiting.iter().position(|(due, _)| *due <= now) {
            let (_, mut operation) = self.waiting.remove(at);
            let known = &mut self.known(operation.group, now);
            let attempt = operation.attempt.as_mut().expect("only those with one wait");
            let step = attempt.next(Nanos(now), known);
            self.carry_out(step, operation, now, work);
        }
        if work.table.is_some()
            && matches!(work.stage, Stage::Work | Stage::Audit)
            && self.describe_at.is_some_and(|at| at <= now)
        {
            self.describe_at = Some(now + SETUP_NANOS);
            self.describe_table(now, work);
        }
        match work.stage {
            Stage::Setup => self.set_up(now, work),
            Stage::Work | Stage::Audit if self.spends => self.spend(now, work),
            Stage::Work | Stage::Audit if self.makes_tables => self.make_tables(now, work),
            Stage::Work if self.number == READER => self.read_on(now, work),
            Stage::Work => self.work(now, work),
            Stage::Audit => self.audit(now, work),
            Stage::Drain | Stage::Over => {}
        }
    }

    /// What this node was asked and has not answered in its time.
    fn look_for_late(&mut self, node: usize, now: u64, work: &mut Workload) {
        let is_late = |asked: &Operation| asked.until <= now;
        while let Some(at) = self.links[node].asked.iter().position(is_late) {
            let link = &mut self.links[node];
            let asked = link.asked.remove(at).expect("found there");
            link.late.push(asked.correlation);
            if link.asked.is_empty() {
                link.silent_since = None;
            }
            self.failed(node, Event::Late { sent: true }, asked, now, work);
        }
    }

    fn under_way(&self) -> usize {
        self.waiting.len() + self.links.iter().map(|link| link.asked.len()).sum::<usize>()
    }

    fn set_up(&mut self, now: u64, work: &mut Workload) {
        if self.next_at > now {
            return;
        }
        self.next_at = now + SETUP_NANOS;
        if self.number > 0 || self.under_way() > 0 {
            return;
        }
        if work.table.is_some() {
            work.stage = Stage::Work;
        } else {
            self.ask_for_table(now, work);
        }
    }

    fn work(&mut self, now: u64, work: &mut Workload) {
        while self.next_at <= now {
            self.next_at += between(&mut self.random, PACE_NANOS.0, PACE_NANOS.1);
            if work.is_paused {
                continue;
            }
            work.operations.wanted += 1;
            // Drawn first: what a client wants does not depend on its luck.
            let (what, key) = (self.random.below(100), self.random.below(REGISTERS));
            let target = match what {
                70..85 => Target::Entry(work.ledger.len()),
                85..92 if work.ledger.len() > 0 => {
                    Target::Entry(self.random.below(work.ledger.len()))
                }
                _ => Target::Register(key),
            };
            if self.waiting.len() < WAITING_MAX && self.under_way() < UNDER_WAY_MAX {
                self.operate(what, key, target, now, work);
            } else {
                work.operations.not_sent += 1;
            }
        }
    }

    fn audit(&mut self, now: u64, work: &mut Workload) {
        if now < self.audit_at {
            self.next_at = self.audit_at;
            return;
        }
        self.next_at = self.next_at.max(now + AUDIT_NANOS);
        if work.reread.is_some() && self.is_routed {
            return;
        }
        for _ in 0..work.targets.len() {
            let is_reachable = |node: usize| self.links[node].wire().is_some();
            if self.under_way() >= AUDITING_MAX || !work.reread.is_none_or(is_reachable) {
                return;
            }
            let target = work.targets.pop().expect("counted");
            work.auditing += 1;
            match work.reread {
                Some(node) => self.get_eventually(target, Of::Node(node), now, work),
                None => self.get(target, true, now, work),
            }
        }
    }
}

/// The node does not know the partition.
fn is_strange(code: ErrorCode) -> bool {
    matches!(code, ErrorCode::WrongPartition | ErrorCode::UnknownTable)
}

/// Without an answer, all parts of a request end alike.
fn over(operation: Operation, outcome: Outcome, work: &mut Workload, now: u64) {
    let Operation { began, request, attempt, .. } = operation;
    match request {
        Request::Table | Request::Page | Request::Passing => {}
        Request::Limited | Request::Spend(_) => {}
        Request::Eventual { target, .. } => {
            let refused = outcome == Outcome::NoEffect;
            work.operations.refused += u64::from(refused);
            work.operations.unknown += u64::from(!refused);
            // One of the last reading.
            if attempt.is_none() {
                work.auditing -= 1;
                work.targets.push(target);
            }
        }
        Request::One(part) => work.ended(part, outcome, began, now),
        Request::Get { part, target, audits } => {
            work.ended(part, outcome, began, now);
            if audits {
                work.auditing -= 1;
                work.targets.push(target);
            }
        }
        Request::Many(parts) => {
            parts.into_iter().for_each(|part| work.ended(part, outcome, began, now));
        }
    }
}
