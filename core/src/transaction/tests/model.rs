//! A model of transactions for stateright, which explores every order of the steps and of a few [faults](Fault).
//!
//! The model keeps the state of a serial execution beside the partitions. A transaction takes effect there when its
//! receipt is chosen, and its conditions must hold at that moment. Items and answers must agree with that state.
//!
//! A paused coordinator is one whose requests come late. A dead one sends no more: in every state, one pass of recovery
//! must finish all that has begun.

use std::collections::BTreeSet;
use std::fmt;
use std::iter::successors;

use stateright::{Model, Property};
use xxhash_rust::xxh3::xxh3_64;

use super::cluster::*;
use crate::changes::rows::{TransactionRow, transaction_row};
use crate::message::transact::{Address, Attempt, Step, TransactRequest};
use crate::planted::{self, Bug};
use crate::transaction::rows::{AttemptRow, ClaimRow, Receipt};
use crate::transaction::{
    Coordinator, Next, Outcome, RECEIPT_MICROS, ReadOutcome, Reader, Response,
};

const KEYS: [usize; 4] = [W, X, Z, OTHER];
/// Of the [`KEYS`].
type Counts = [u8; KEYS.len()];

fn index(key: usize) -> usize {
    KEYS.iter().position(|other| *other == key).unwrap()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// A client stops waiting for a reply. The request arrives at any later time, or never.
    Timeout,
    /// A step stops after any entry, and runs again from its start.
    Pause,
    /// A new leader keeps any prefix of the unchosen entries.
    NewLeader,
    /// Recovery takes over any attempt, alive or not.
    Recovery,
    /// The partition of this key splits before it.
    Split(usize),
    /// The partition of the home table splits, and the child gets the tokens.
    SplitHomeTable,
    /// The lifetime of a receipt passes, and sweeps begin.
    Expiry,
    /// A Prepare arrives twice, which Rule (send once) forbids.
    RepeatedPrepare,
}

/// What a client does.
#[derive(Clone, Copy, Debug)]
pub(super) enum Job {
    /// With its token.
    Write(&'static str, &'static [(Op, usize)]),
    Read(&'static [usize]),
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Scenario {
    /// They run concurrently.
    pub(super) jobs: &'static [Job],
    /// The first so many jobs claim their tokens. The others are clients of an earlier release.
    pub(super) claimants: usize,
    /// The principals of the first so many claimants.
    pub(super) principals: &'static [&'static str],
    /// Keys and counts, in this order.
    pub(super) plain_writes: &'static [(usize, u8)],
    pub(super) faults: &'static [Fault],
    /// Of all kinds, in one history.
    pub(super) faults_max: u8,
    /// Each must happen in some history.
    pub(super) sometimes: &'static [&'static str],
    pub(super) bug: Option<Bug>,
}

#[derive(Clone, Hash)]
enum Machine {
    Coordinator(Box<Coordinator>),
    Reader(Reader),
    Wrote(Outcome),
    Read(ReadOutcome),
}

/// The driver of a job or of a recovery.
#[derive(Clone, Hash)]
struct Client {
    machine: Shared<Machine>,
    round: Vec<(Shared<Sent>, Option<Response>)>,
    /// The serial states since its first response; for a write only the first, and only if its token had committed.
    seen: Option<BTreeSet<Counts>>,
}

impl Client {
    fn new(machine: Machine, requests: Vec<TransactRequest>) -> Client {
        let round = requests.into_iter().map(|it| (Shared::new(Sent::new(it)), None)).collect();
        Client { machine: Shared::new(machine), round, seen: None }
    }

    fn of_coordinator((coordinator, next): (Coordinator, Next<Outcome>)) -> Shared<Client> {
        Shared::new(Client::new(Machine::Coordinator(coordinator.into()), requests(next).0))
    }
}

/// What to send, and the outcome if there is one.
fn requests<T>(next: Next<T>) -> (Vec<TransactRequest>, Option<T>) {
    match next {
        Next::Round { requests, .. } => (requests, None),
        Next::Done { outcome, afterwards } => (afterwards, Some(outcome)),
    }
}

#[derive(Clone, PartialEq, Hash)]
pub(super) struct World {
    cluster: Cluster,
    /// One for each job, and then the recoveries under way.
    clients: Vec<Shared<Client>>,
    /// Requests whose replies no client waits for.
    strays: Vec<Shared<Sent>>,
    plain_writes_done: usize,
    faults_left: u8,
    elapsed_micros: u64,
    serial: Counts,
    /// The jobs that have committed, and their attempts.
    commits: Vec<(usize, Attempt)>,
    /// The properties that events have broken.
    broken: BTreeSet<&'static str>,
}

pub(super) const ATOMIC: &str = "whole or absent";
pub(super) const SERIALIZABLE: &str = "conditions hold at the commit point";
pub(super) const AT_MOST_ONCE: &str = "a token commits at most once";
pub(super) const TRUE_ANSWERS: &str = "answers are true";
pub(super) const CONSISTENT_READS: &str = "a read sees one state";
pub(super) const COMMIT_TIMES: &str = "the commit time is above all prepare times";

/// What happened, for a person, and the state after it.
#[derive(Clone, PartialEq)]
pub(super) struct Event(&'static str, usize, Option<Shared<Sent>>, World);

impl fmt::Debug for Event {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(to, "{} {} {:?}", self.0, self.1, self.2.as_deref())
    }
}

impl World {
    fn require(&mut self, holds: bool, property: &'static str) {
        self.broken.extend((!holds).then_some(property));
    }

    fn with_fault(&self) -> World {
        World { faults_left: self.faults_left - 1, ..self.clone() }
    }

    fn add_stray(&mut self, sent: Shared<Sent>) {
        self.strays.push(sent);
        self.strays.sort_by_key(Shared::fingerprint);
    }

    fn outcome(&self, job: usize) -> Option<&Outcome> {
        match &*self.clients[job].machine {
            Machine::Wrote(outcome) => Some(outcome),
            _ => None,
        }
    }

    fn any_outcome(&self, test: fn(&Outcome) -> bool) -> bool {
        (0..self.clients.len()).filter_map(|job| self.outcome(job)).any(test)
    }

    /// An unlocked item has its serial value, unless entries in flight are about to change that.
    fn is_whole_or_absent(&self) -> bool {
        KEYS.into_iter().zip(self.serial).all(|(key, count)| {
            let address = address(key);
            let partition = &self.cluster.0[self.cluster.route(&address)];
            !partition.unchosen.is_empty()
                || partition.locks.is_locked(&address.key)
                || count_of(partition.current(&address.key)) == count
        })
    }

    /// The latest prepare time among the attempt's chosen locks.
    fn prepared_micros(&self, attempt: Attempt) -> Option<u64> {
        let rows = self.cluster.0.iter().flat_map(|partition| &partition.rows);
        let rows = rows.filter_map(|(key, value)| match transaction_row(key)? {
            TransactionRow::Attempt(position) => AttemptRow::parse(position as u8, value),
            _ => None,
        });
        rows.filter(|row| row.identity.attempt == attempt).map(|row| row.prepared_micros).max()
    }
}

impl Scenario {
    fn allows(&self, world: &World, fault: Fault) -> bool {
        world.faults_left > 0 && self.faults.contains(&fault)
    }

    fn is_planted(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    fn write_of(&self, job: usize) -> (&'static str, &'static [(Op, usize)]) {
        let Job::Write(token, actions) = self.jobs[job] else { panic!("job {job} reads") };
        (token, actions)
    }

    /// The commit of any job that has this one's token, and its actions or its principal (**Rule (tokens)**).
    fn commit_of_token(&self, world: &World, job: usize) -> Option<(usize, Attempt)> {
        let (token, actions) = self.write_of(job);
        world.commits.iter().copied().find(|(other, _)| {
            let has_same_principal = self.principals.get(*other) == self.principals.get(job);
            let (other_token, other_actions) = self.write_of(*other);
            other_token == token && (other_actions == actions || has_same_principal)
        })
    }

    fn set_serial(&self, world: &mut World, serial: Counts) {
        world.serial = serial;
        for (job, client) in self.jobs.iter().zip(&mut world.clients) {
            if matches!(job, Job::Read(_)) && client.seen.is_some() {
                client.change(|it| it.seen.get_or_insert_default().insert(serial));
            }
        }
    }

    fn commit(&self, world: &mut World, Receipt { attempt, commit_micros, .. }: Receipt) {
        let ids = |job| successors(Some(job as u64), |id| Some(xxh3_64(&id.to_le_bytes())));
        let job = (0..self.jobs.len()).find(|job| ids(*job).take(9).any(|id| id == attempt.id));
        let (job, mut serial) = (job.unwrap(), world.serial);
        world.require(self.commit_of_token(world, job).is_none(), AT_MOST_ONCE);
        world.require(world.prepared_micros(attempt) < Some(commit_micros), COMMIT_TIMES);
        let is_allowed = world.outcome(job).is_none_or(|it| matches!(it, Outcome::Unknown(_)));
        world.require(is_allowed, TRUE_ANSWERS);
        for &(op, key) in self.write_of(job).1 {
            let count = &mut serial[index(key)];
            world.require(*count == 0 || matches!(op, Op::Add | Op::Delete), SERIALIZABLE);
            *count = if matches!(op, Op::Add | Op::Create) { *count + 1 } else { 0 };
        }
        world.commits.push((job, attempt));
        world.commits.sort_unstable();
        self.set_serial(world, serial);
    }

    fn choose(&self, world: &mut World, at: usize, count: usize) {
        if world.cluster.0[at].unchosen.is_empty() {
            return;
        }
        for (key, value) in world.cluster.0[at].change(|partition| partition.choose(count)) {
            if let (Some(TransactionRow::Receipt(_)), Some(value)) = (transaction_row(&key), value)
                && ClaimRow::parse(0, &value).is_none()
            {
                self.commit(world, Receipt::parse(&value).unwrap());
            }
        }
    }

    fn choose_all(&self, world: &mut World) {
        (0..world.cluster.0.len()).for_each(|at| self.choose(world, at, usize::MAX));
    }

    /// Whether a job's answer is true now. [`Scenario::commit`] checks that it stays true.
    fn is_true(&self, world: &World, job: usize, outcome: &Outcome) -> bool {
        let commit = self.commit_of_token(world, job);
        let is_own = commit.is_some_and(|(other, _)| other == job);
        let has_same_actions = |(other, _)| self.write_of(other) == self.write_of(job);
        let was_committed = world.clients[job].seen.as_ref().is_some_and(|it| !it.is_empty());
        let is_visible = |attempt, key| {
            let address = address(key);
            let partition = &world.cluster.0[world.cluster.route(&address)];
            partition.locks.holder(&address.key).is_none_or(|(it, _)| it.attempt != attempt)
                || count_of(partition.current(&address.key)) == world.serial[index(key)]
        };
        match outcome {
            Outcome::Committed { is_replay, .. } => commit.is_some_and(|commit| {
                let mut keys = self.write_of(job).1.iter().map(|(_, key)| *key);
                *is_replay != is_own
                    && has_same_actions(commit)
                    && keys.all(|key| is_visible(commit.1, key))
            }),
            Outcome::Mismatch => commit.is_some_and(|commit| !has_same_actions(commit)),
            // **Rule (receipts).**
            Outcome::Cancelled(_) => !is_own && (!was_committed || world.elapsed_micros > 0),
            Outcome::InProgress | Outcome::Failed(_) => !is_own,
            Outcome::Unknown(_) => true,
        }
    }

    fn is_consistent(&self, world: &World, job: usize, outcome: &ReadOutcome) -> bool {
        let (Job::Read(keys), ReadOutcome::Items(items)) = (self.jobs[job], outcome) else {
            return true;
        };
        let found = Vec::from_iter(items.iter().map(|(_, item)| count_of(item.as_deref())));
        let mut seen = world.clients[job].seen.iter().flatten();
        seen.any(|state| keys.iter().map(|key| &state[index(*key)]).eq(&found))
    }

    /// Gives a client the response to a request of its round.
    fn respond(&self, world: &mut World, (at, request): (usize, usize), response: Response) {
        let mut client = Client::clone(&world.clients[at]);
        client.round[request].1 = Some(response);
        if let (Some(job), None) = (self.jobs.get(at), &client.seen) {
            let counts = matches!(job, Job::Read(_)) || self.commit_of_token(world, at).is_some();
            client.seen = Some(counts.then_some(world.serial).into_iter().collect());
        }
        let is_complete = client.round.iter().all(|(_, response)| response.is_some());
        world.clients[at] = Shared::new(client);
        if is_complete {
            self.advance(world, at);
        }
    }

    fn advance(&self, world: &mut World, at: usize) {
        let client = world.clients[at].clone();
        let responses = client.round.iter().filter_map(|(_, it)| it.clone()).collect();
        let (mut machine, is_job) = (Machine::clone(&client.machine), at < self.jobs.len());
        let (requests, end) = match &mut machine {
            Machine::Coordinator(coordinator) => {
                // A recovery may have begun at any time.
                let elapsed_micros = if is_job { world.elapsed_micros } else { 0 };
                let (requests, end) = requests(coordinator.advance(responses, elapsed_micros));
                let is_true = end.as_ref().is_none_or(|it| !is_job || self.is_true(world, at, it));
                world.require(is_true, TRUE_ANSWERS);
                (requests, end.map(Machine::Wrote))
            }
            Machine::Reader(reader) => {
                let (requests, end) = requests(reader.advance(responses));
                let is_consistent = end.as_ref().is_none_or(|it| self.is_consistent(world, at, it));
                world.require(is_consistent, CONSISTENT_READS);
                (requests, end.map(Machine::Read))
            }
            Machine::Wrote(_) | Machine::Read(_) => panic!("it has no round"),
        };
        let Some(end) = end else {
            let seen = client.seen.clone();
            world.clients[at] = Shared::new(Client { seen, ..Client::new(machine, requests) });
            return;
        };
        requests.into_iter().for_each(|it| world.add_stray(Shared::new(Sent::new(it))));
        match is_job {
            true => world.clients[at] = Shared::new(Client::new(end, Vec::new())),
            false => _ = world.clients.remove(at),
        }
    }

    /// The ways in which a request can arrive. `asker` is its client and its place in the round; a stray has none.
    fn arrivals(
        &self,
        before: &World,
        sent: &Shared<Sent>,
        asker: Option<(usize, usize)>,
        events: &mut Vec<Event>,
    ) {
        let at = before.cluster.route(&sent.to);
        let is_prepare = matches!(sent.step, Step::Prepare(..));
        let mut arrive = |what, mut world: World, entries_max: usize| {
            let (reply, has_paused) = world.cluster.0[at].change(|it| it.serve(sent, entries_max));
            if !has_paused && entries_max != usize::MAX {
                return false;
            }
            match (reply, asker) {
                (None, _) => {}
                (Some(_), None) => {
                    world.strays.remove(world.strays.iter().position(|it| it == sent).unwrap());
                }
                (Some(reply), Some(asker)) => {
                    let is_early = matches!(sent.step, Step::Release(_) | Step::Validate { .. })
                        || is_prepare && self.is_planted(Bug::PrepareUnchosen);
                    self.choose(&mut world, at, if is_early { 0 } else { usize::MAX });
                    self.respond(&mut world, asker, Ok(reply));
                }
            }
            events.push(Event(what, world.cluster.0[at].unchosen.len(), Some(sent.clone()), world));
            true
        };
        arrive("served; unchosen:", before.clone(), usize::MAX);
        if is_prepare && self.allows(before, Fault::RepeatedPrepare) {
            let mut world = before.with_fault();
            world.add_stray(sent.clone());
            arrive("served and repeated; unchosen:", world, usize::MAX);
        }
        if self.allows(before, Fault::Pause) {
            (1..).find(|entries| !arrive("paused; unchosen:", before.with_fault(), *entries));
        }
    }

    fn split(&self, mut world: World, cut: Address) -> Option<Event> {
        let (at, group) = (world.cluster.route(&cut), world.cluster.0.len());
        let parent = &world.cluster.0[at];
        let must_wait = parent.locks.count() > 0 && !self.is_planted(Bug::SplitWithLocks);
        if must_wait || *parent.first() == cut {
            return None;
        }
        self.choose(&mut world, at, usize::MAX);
        let child = world.cluster.0[at].change(|parent| parent.split(cut, group as u64));
        world.cluster.0.push(Shared::new(child));
        Some(Event("split of partition", at, None, world))
    }

    fn fault(&self, before: &World, fault: Fault, events: &mut Vec<Event>) {
        let mut world = before.with_fault();
        match fault {
            Fault::NewLeader => {
                for (at, partition) in before.cluster.0.iter().enumerate() {
                    for kept in 0..=partition.unchosen.len() {
                        let mut world = world.clone();
                        self.choose(&mut world, at, kept);
                        world.cluster.0[at].change(Partition::change_leader);
                        if world.cluster != before.cluster {
                            events.push(Event("new leader of partition", at, None, world));
                        }
                    }
                }
            }
            Fault::Recovery => {
                for (number, recovery) in before.cluster.recoveries().into_iter().enumerate() {
                    let mut world = world.clone();
                    world.clients.push(Client::of_coordinator(recovery));
                    events.push(Event("recovery", number, None, world));
                }
            }
            Fault::Split(key) => events.extend(self.split(world, address(key))),
            Fault::SplitHomeTable => {
                events.extend(self.split(world, Address { table: HOME_TABLE_ID, key: vec![1] }));
            }
            Fault::Expiry if world.elapsed_micros == 0 => {
                world.elapsed_micros = 2 * RECEIPT_MICROS;
                world.cluster.pass(world.elapsed_micros);
                events.push(Event("minutes pass:", 20, None, world));
            }
            _ => {}
        }
    }

    /// All clients die, and their requests are lost.
    fn recovers(&self, world: &World) -> bool {
        if !world.cluster.has_attempts() {
            return true;
        }
        let mut world = world.clone();
        self.choose_all(&mut world);
        world.cluster.recover();
        !world.cluster.has_attempts() && world.is_whole_or_absent()
    }
}

impl Model for Scenario {
    type State = World;
    type Action = Event;

    fn init_states(&self) -> Vec<World> {
        let client = |(number, job): (usize, &Job)| match *job {
            Job::Write(token, actions) => {
                let request = request(actions.iter().map(action).collect(), token, number as u64);
                let begun = match number < self.claimants {
                    true => Coordinator::claiming_as(
                        self.principals.get(number).copied(),
                        request,
                        "first",
                        0,
                    ),
                    false => Coordinator::new(request),
                };
                Client::of_coordinator(begun.unwrap())
            }
            Job::Read(keys) => {
                let (reader, next) = Reader::new(keys.iter().copied().map(get).collect()).unwrap();
                Shared::new(Client::new(Machine::Reader(reader), requests(next).0))
            }
        };
        let mut cluster = Cluster::new();
        if !self.jobs.iter().any(|job| matches!(job, Job::Read(_))) {
            cluster.0.iter_mut().for_each(|partition| partition.change(|it| it.slot = None));
        }
        cluster.0[1].change(|fast| fast.now_micros += 1_000);
        vec![World {
            cluster,
            clients: self.jobs.iter().enumerate().map(client).collect(),
            strays: Vec::new(),
            plain_writes_done: 0,
            faults_left: self.faults_max,
            elapsed_micros: 0,
            serial: Counts::default(),
            commits: Vec::new(),
            broken: BTreeSet::new(),
        }]
    }

    fn actions(&self, before: &World, events: &mut Vec<Event>) {
        // The checker has threads of its own.
        planted::plant(self.bug);
        for (at, client) in before.clients.iter().enumerate() {
            let unanswered = client.round.iter().enumerate().filter(|(_, it)| it.1.is_none());
            for (request, (sent, _)) in unanswered {
                self.arrivals(before, sent, Some((at, request)), events);
                if self.allows(before, Fault::Timeout) {
                    let mut world = before.with_fault();
                    world.add_stray(sent.clone());
                    self.respond(&mut world, (at, request), lost());
                    events.push(Event("timeout of client", at, Some(sent.clone()), world));
                }
            }
        }
        before.strays.iter().for_each(|sent| self.arrivals(before, sent, None, events));
        if let Some(&(key, count)) = self.plain_writes.get(before.plain_writes_done) {
            let (mut world, address) = (before.clone(), address(key));
            let at = world.cluster.route(&address);
            let partition = &mut world.cluster.0[at];
            if !partition.locks.is_locked(&address.key) || self.is_planted(Bug::WriteThroughLock) {
                partition.change(|it| it.write(&address.key, item(key, count).as_deref()));
                self.choose(&mut world, at, usize::MAX);
                let mut serial = world.serial;
                serial[index(key)] = count;
                self.set_serial(&mut world, serial);
                world.plain_writes_done += 1;
                events.push(Event("plain write of key", key, None, world));
            }
        }
        for (at, partition) in before.cluster.0.iter().enumerate() {
            if before.elapsed_micros > 0 && partition.receipts().next().is_some() {
                let mut world = before.clone();
                world.cluster.0[at].change(|it| {
                    it.sweep(usize::MAX);
                    // The next sweep may come at any time.
                    it.locks.sweep = (0, 0);
                });
                events.push(Event("sweep of partition", at, None, world));
            }
        }
        for fault in self.faults.iter().filter(|_| before.faults_left > 0) {
            self.fault(before, *fault, events);
        }
    }

    fn next_state(&self, _: &World, Event(.., mut world): Event) -> Option<World> {
        // Entries that no leader can lose any more need no states of their own.
        if !self.allows(&world, Fault::NewLeader) {
            self.choose_all(&mut world);
        }
        Some(world)
    }

    fn properties(&self) -> Vec<Property<Scenario>> {
        type Of = Property<Scenario>;
        let mut sometimes = vec![
            Of::sometimes("committed", |_, world| {
                world.any_outcome(|it| matches!(it, Outcome::Committed { .. }))
            }),
            Of::sometimes("replayed", |_, world| {
                world.any_outcome(|it| matches!(it, Outcome::Committed { is_replay: true, .. }))
            }),
            Of::sometimes("cancelled", |_, world| {
                world.any_outcome(|it| matches!(it, Outcome::Cancelled(_)))
            }),
            Of::sometimes("in progress", |_, it| it.any_outcome(|it| *it == Outcome::InProgress)),
            Of::sometimes("mismatch", |_, it| it.any_outcome(|it| *it == Outcome::Mismatch)),
            Of::sometimes("unknown, but committed", |_, world| {
                world.any_outcome(|it| matches!(it, Outcome::Unknown(_)))
                    && !world.commits.is_empty()
            }),
            Of::sometimes("a later attempt committed", |_, world| {
                world.commits.iter().any(|(job, attempt)| attempt.id != *job as u64)
            }),
            Of::sometimes("two committed", |_, world| world.commits.len() == 2),
            Of::sometimes("swept", |_, world| {
                let mut receipts = world.cluster.0.iter().flat_map(|it| it.receipts());
                !world.commits.is_empty() && receipts.next().is_none()
            }),
            Of::sometimes("read written items", |_, world| {
                world.clients.iter().any(|client| match &*client.machine {
                    Machine::Read(ReadOutcome::Items(all)) => all.iter().all(|it| it.1.is_some()),
                    _ => false,
                })
            }),
        ];
        sometimes.retain(|property| self.sometimes.contains(&property.name));
        assert_eq!(sometimes.len(), self.sometimes.len());
        let always = [
            Of::always(ATOMIC, |_, world| world.is_whole_or_absent()),
            Of::always("recovery leaves no lock, and no half", Scenario::recovers),
            Of::always(SERIALIZABLE, |_, world| !world.broken.contains(SERIALIZABLE)),
            Of::always(AT_MOST_ONCE, |_, world| !world.broken.contains(AT_MOST_ONCE)),
            Of::always(TRUE_ANSWERS, |_, world| !world.broken.contains(TRUE_ANSWERS)),
            Of::always(CONSISTENT_READS, |_, world| !world.broken.contains(CONSISTENT_READS)),
            Of::always(COMMIT_TIMES, |_, world| !world.broken.contains(COMMIT_TIMES)),
        ];
        always.into_iter().chain(sometimes).collect()
    }
}
