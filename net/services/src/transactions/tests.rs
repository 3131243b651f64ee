//! Recovery against scripted shards, in virtual time. Each table has one partition, and its home's answer is fixed.

use std::cell::Cell;
use std::future::pending;
use std::pin::pin;
use std::task::{Context, Waker};

use forebay_archive::{LocalBoxFuture, Scratch};
use forebay_core::message::transact::Commitment;
use forebay_core::message::{ChangeReply, PartitionQueue};

use super::*;
use crate::runtime::{CallError, Reply, Request};

/// The table of all locks, which the node's own shard leads.
const LOCKED: u64 = 1;
/// Homes in this table have no receipt.
const ABORTING: u64 = 2;
/// Homes in this table have committed, with participants in [`LOCKED`] and [`OTHER`].
const COMMITTING: u64 = 3;
const OTHER: u64 = 4;
/// Its shard never responds.
const DEAD: u64 = 5;
/// The shard that leads the system group, and no partition.
const SYSTEM: u16 = 6;

#[derive(Default)]
struct World {
    now: Cell<Duration>,
    /// The attempts with rows in [`LOCKED`], by id, with their homes' tables.
    locks: RefCell<BTreeMap<u64, u64>>,
    /// Every step but Overdue.
    steps: RefCell<Vec<TransactRequest>>,
    lists: Cell<u64>,
    polls: Cell<u64>,
    /// So many polls find more receipts to delete.
    polls_behind: Cell<u64>,
    /// [`OTHER`]'s shard lists it once more, but has lost it.
    has_other_moved: Cell<bool>,
    is_other_listed: Cell<bool>,
    is_other_deleted: Cell<bool>,
}

/// Shard and table have the same number.
fn shard(port: u16) -> SocketAddr {
    ([127, 0, 0, 1], port).into()
}

fn start_of(table: u64) -> Address {
    Address { table, key: Vec::new() }
}

impl World {
    fn serve(&self, TransactRequest { table, step, .. }: TransactRequest) -> Response {
        Ok(match step {
            Step::Overdue { .. } => {
                let listed = |(id, home): (&u64, &u64)| {
                    let attempt = Attempt { start_micros: 0, id: *id };
                    (Identity { attempt, token: *id, home: start_of(*home) }, start_of(LOCKED))
                };
                let attempts = self.locks.borrow().iter().map(listed).collect();
                let is_behind = self.polls.replace(self.polls.get() + 1) < self.polls_behind.get();
                TransactReply::Overdue { attempts, is_behind }
            }
            _ if table == OTHER && self.has_other_moved.get() => {
                return Err(Failure::new(ErrorCode::UnknownTable, "not on this shard"));
            }
            Step::Resolve { attempt, .. } if table == COMMITTING => {
                TransactReply::Committed(Commitment {
                    attempt,
                    commit_micros: 1,
                    participants: vec![start_of(LOCKED), start_of(OTHER)],
                    keeper: Some(start_of(COMMITTING)),
                    costs: Vec::new(),
                })
            }
            Step::Resolve { .. } => TransactReply::Absent(None),
            // As at a home, the rows are listed until the last step.
            Step::Release(attempt) if table == LOCKED => {
                self.locks.borrow_mut().remove(&attempt.id);
                TransactReply::Done
            }
            _ => TransactReply::Done,
        })
    }

    fn count(&self, is_counted: impl Fn(&TransactRequest) -> bool) -> usize {
        self.steps.borrow().iter().filter(|it| is_counted(it)).count()
    }
}

impl Transport for World {
    fn own_shards(&self) -> Vec<SocketAddr> {
        vec![shard(LOCKED as u16)]
    }

    fn all_shards(&self) -> Vec<SocketAddr> {
        (1..=SYSTEM).map(shard).collect()
    }

    fn call<'a>(
        &'a self,
        shard: SocketAddr,
        request: Request<'a>,
    ) -> LocalBoxFuture<'a, Result<Reply, CallError>> {
        match request {
            Request::Change(request) => self.change(shard, request.clone()),
            Request::Transact(request) => self.transact(shard, request.clone()),
            other => panic!("recovery has sent {other:?}"),
        }
    }
}

impl World {
    fn change(
        &self,
        at: SocketAddr,
        request: ChangeRequest,
    ) -> LocalBoxFuture<'_, Result<Reply, CallError>> {
        let (own, mut reply) = (u64::from(at.port()), ChangeReply::default());
        match request {
            _ if own == DEAD => return Box::pin(pending()),
            ChangeRequest::ListFrom { tables, .. } => {
                self.lists.set(self.lists.get() + 1);
                let is_gone = || {
                    own == OTHER && self.is_other_listed.replace(true) && self.has_other_moved.get()
                };
                reply.partitions.extend((tables == [own] && !is_gone()).then(|| PartitionQueue {
                    table: own,
                    table_name: own.to_string(),
                    group: own,
                    first: Vec::new(),
                    end: None,
                    status: None,
                    is_heir: false,
                }));
            }
            ChangeRequest::Catalog(CatalogRequest::Exists { table }) if at.port() == SYSTEM => {
                reply.count = (table != OTHER || !self.is_other_deleted.get()).into();
            }
            _ => return Box::pin(async { Err(CallError::new(ErrorCode::NotLeader, "")) }),
        }
        Box::pin(async { Ok(Reply::Change(reply)) })
    }

    fn transact(
        &self,
        at: SocketAddr,
        request: TransactRequest,
    ) -> LocalBoxFuture<'_, Result<Reply, CallError>> {
        if !matches!(request.step, Step::Overdue { .. }) {
            assert_eq!(u64::from(at.port()), request.table);
            self.steps.borrow_mut().push(request.clone());
        }
        Box::pin(async {
            self.sleep(Duration::from_millis(10)).await;
            let error =
                |it: Failure| CallError::new(ErrorCode::from_wire(it.code).unwrap(), it.message);
            self.serve(request).map(Reply::Transact).map_err(error)
        })
    }
}

impl Runtime for World {
    fn now_micros(&self) -> u64 {
        self.now.get().as_micros() as u64
    }

    fn elapsed(&self) -> Duration {
        self.now.get()
    }

    fn sleep(&self, duration: Duration) -> LocalBoxFuture<'_, ()> {
        let due = self.now.get() + duration;
        Box::pin(poll_fn(move |context| {
            context.waker().wake_by_ref();
            if self.now.get() >= due { Poll::Ready(()) } else { Poll::Pending }
        }))
    }

    fn random(&self) -> u64 {
        unreachable!("recovery draws nothing")
    }

    fn scratch(&self) -> std::io::Result<Box<dyn Scratch>> {
        unreachable!("recovery sorts nothing")
    }
}

/// `test` gets a function that lets so many milliseconds pass, and returns the statistics.
fn with_recovery(
    attempts_max: usize,
    test: impl FnOnce(&World, &mut dyn FnMut(u64) -> RecoveryStats),
) {
    let (world, options) = (Rc::new(World::default()), RecoveryOptions::default());
    let recovery = TransactionRecovery::new(
        world.clone(),
        world.clone(),
        RecoveryOptions { attempts_max, ..options },
    );
    let mut run = pin!(recovery.run());
    test(&world, &mut |millis| {
        for _ in 0..millis / 5 {
            assert!(run.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
            world.now.set(world.now.get() + Duration::from_millis(5));
        }
        recovery.stats()
    });
}

#[test]
fn each_attempt_is_resolved_once_and_then_committed_or_released() {
    with_recovery(1, |world, run_for| {
        world.locks.borrow_mut().extend((0..40).map(|id| (id, ABORTING + id % 2)));
        assert!((1..10).contains(&run_for(400).aborted), "one at a time");
        assert_eq!(run_for(6000), RecoveryStats { committed: 20, aborted: 20 });
        assert_eq!(world.count(|it| matches!(it.step, Step::Resolve { .. })), 40);
        assert_eq!(world.count(|it| matches!(it.step, Step::Commit { .. })), 40);
        assert_eq!(
            world.count(|it| it.table == COMMITTING && matches!(it.step, Step::Release(_))),
            20
        );
    });
}

#[test]
fn a_dead_home_keeps_its_locks_and_delays_no_others() {
    with_recovery(1024, |world, run_for| {
        world.locks.borrow_mut().extend((0..200).map(|id| (id, DEAD)));
        run_for(1500);
        world.locks.borrow_mut().insert(200, ABORTING);
        assert_eq!(run_for(500), RecoveryStats { committed: 0, aborted: 1 });
        assert_eq!(world.locks.borrow().len(), 200);
        assert!(
            world.lists.get() < 150,
            "the attempts share their searches: {}",
            world.lists.get()
        );
    });
}

#[test]
fn a_participant_is_given_up_only_when_the_system_group_lacks_its_table() {
    with_recovery(1024, |world, run_for| {
        world.has_other_moved.set(true);
        world.locks.borrow_mut().insert(0, COMMITTING);
        assert_eq!(run_for(5000), RecoveryStats::default());
        assert_eq!(world.count(|it| it.table == OTHER), 1, "its shard has answered UnknownTable");
        assert_eq!(world.count(|it| matches!(it.step, Step::Release(_))), 0);
        world.is_other_deleted.set(true);
        assert_eq!(run_for(1000), RecoveryStats { committed: 1, aborted: 0 });
    });
}

#[test]
fn a_shard_is_asked_without_a_pause_only_while_it_is_behind() {
    with_recovery(1024, |world, run_for| {
        world.polls_behind.set(10);
        run_for(1000);
        assert_eq!((world.polls.get(), world.lists.get()), (14, 0));
    });
}
