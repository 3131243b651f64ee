//! The client against scripted shards, in virtual time.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use forebay_archive::{LocalBoxFuture, Runtime, Scratch};
use forebay_core::message::{
    ChangeReply, ChangeRequest, ErrorCause, ErrorCode, ErrorReply, Kind, PartitionQueue,
    PartitionRequest,
};
use futures_util::FutureExt;

use super::client::Client;
use super::cluster::Transport;
use super::*;

/// Every shard claims the only partition.
#[derive(Default)]
pub(crate) struct World {
    now: Cell<Duration>,
    /// The next responses to anything but a list.
    errors: RefCell<VecDeque<CallError>>,
    /// The port and the time of those requests.
    sent: RefCell<Vec<(u16, Duration)>>,
    lists: Cell<u32>,
}

fn shard(port: u16) -> SocketAddr {
    ([127, 0, 0, 1], port).into()
}

impl Transport for World {
    fn own_shards(&self) -> Vec<SocketAddr> {
        Vec::new()
    }

    fn all_shards(&self) -> Vec<SocketAddr> {
        (1..=3).map(shard).collect()
    }

    fn call<'a>(
        &'a self,
        shard: SocketAddr,
        request: Request<'a>,
    ) -> LocalBoxFuture<'a, Result<Reply, CallError>> {
        Box::pin(async move {
            if let Request::Change(ChangeRequest::Partition(..)) | Request::Admin(_) = request {
                self.sent.borrow_mut().push((shard.port(), self.now.get()));
                self.errors.borrow_mut().pop_front().map_or(Ok(()), Err)?;
            } else {
                self.lists.update(|lists| lists + 1);
            }
            let (table_name, first, end, status, is_heir) = Default::default();
            let partitions = vec![PartitionQueue {
                table: 1,
                table_name,
                group: 1,
                first,
                end,
                status,
                is_heir,
            }];
            Ok(Reply::Change(ChangeReply { partitions, ..ChangeReply::default() }))
        })
    }
}

impl Runtime for World {
    fn now_micros(&self) -> u64 {
        unreachable!("the client reads no wall clock")
    }

    fn elapsed(&self) -> Duration {
        self.now.get()
    }

    fn sleep(&self, duration: Duration) -> LocalBoxFuture<'_, ()> {
        Box::pin(async move { self.now.update(|now| now + duration) })
    }

    fn random(&self) -> u64 {
        0
    }

    fn scratch(&self) -> std::io::Result<Box<dyn Scratch>> {
        unreachable!("the client sorts nothing")
    }
}

/// Calls `send` twice, with these errors first.
fn run(errors: Vec<CallError>, send: impl AsyncFn(&Client)) -> Rc<World> {
    let world = Rc::new(World { errors: RefCell::new(errors.into()), ..World::default() });
    let client = Client::new(world.clone(), world.clone());
    (0..2).for_each(|_| send(&client).now_or_never().unwrap());
    world
}

async fn tick(client: &Client) {
    client.send((1, b"key"), |_| PartitionRequest::Tick).await.unwrap();
}

fn ports(world: &World) -> Vec<u16> {
    world.sent.borrow().iter().map(|(port, _)| *port).collect()
}

fn decoded(code: ErrorCode, retry_after_micros: u64, message: &str) -> CallError {
    let reply = ErrorReply { code: code as u16, retry_after_micros, message, item: None };
    let payload = rkyv::to_bytes::<rkyv::rancor::Failure>(&reply).unwrap();
    Reply::decode(shard(1), (Kind::ErrorReply as u16, &payload), Default::default()).unwrap_err()
}

fn redirect(port: u16) -> CallError {
    CallError { leader: Some(shard(port)), ..CallError::new(ErrorCode::NotLeader, "") }
}

#[test]
fn a_throttle_keeps_the_route_and_its_delay_is_honoured() {
    // The second delay is longer than the client's timeout.
    for micros in [300_000, 3_000_000] {
        let throttles = vec![decoded(ErrorCode::Overloaded, micros, ""); 6];
        let world = run(throttles.clone(), tick);
        assert_eq!((ports(&world), world.lists.get()), (vec![1; 8], 1));
        let delay = Duration::from_micros(micros);
        assert!(world.sent.borrow()[..7].windows(2).all(|it| it[1].1 - it[0].1 >= delay));

        let direct = async |it: &Client| drop(it.call_shard(shard(1), Request::Admin(b"")).await);
        assert_eq!(run(throttles, direct).sent.borrow()[1].1, delay);
    }
}

#[test]
fn an_old_route_does_not_hide_a_partition_that_a_recovery_has_merged() {
    let world = run(Vec::new(), async |client| {
        let mut old = client.survey(&[1], |_| false).await.remove(0);
        (old.first, old.end) = (b"a".to_vec(), Some(b"b".to_vec()));
        client.learn(old);
        tick(client).await;
    });
    assert_eq!(ports(&world), [1, 1]);
}

#[test]
fn only_a_lost_route_causes_a_search() {
    let world = run(vec![redirect(3)], tick);
    assert_eq!((ports(&world), world.lists.get()), (vec![1, 3, 3], 1));
    let lists = |error| run(vec![error], tick).lists.get();
    assert_eq!(lists(decoded(ErrorCode::DiskFull, 0, "")), 1);
    assert_eq!(lists(decoded(ErrorCode::WrongPartition, 0, "")), 2);
    assert_eq!(lists(CallError::silent("")), 2);
}

#[test]
fn the_system_leader_is_found_past_a_dead_one_and_remembered() {
    let ask = async |client: &Client| drop(client.call_system(Request::Admin(b"")).await.unwrap());
    assert_eq!(ports(&run(vec![CallError::silent(""), redirect(1)], ask)), [1, 2, 3, 3]);
}

#[test]
fn an_error_is_classified_by_its_code_whatever_its_message() {
    assert_eq!(
        decoded(ErrorCode::InvalidRequest, 0, "does not lead; try again").class(),
        Class::Rejected
    );
    assert_eq!(decoded(ErrorCode::ShuttingDown, 0, "invalid").class(), Class::Outdated);
    assert!(decoded(ErrorCode::LeadershipLost, 0, "").is_outcome_unknown());
    let unreadable =
        Reply::decode(shard(1), (Kind::ChangeReply as u16, &[]), ErrorCause::Other).unwrap_err();
    assert_eq!(unreadable, CallError::unexpected(shard(1)));
}
