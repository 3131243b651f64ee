//! The stored job, and the leases on its ranges, against a model of the system group in virtual time.

use std::net::SocketAddr;
use std::rc::Rc;

use forebay_archive::{LocalBoxFuture, Runtime};
use forebay_dynamodb::restore::RestoreState;
use serde_json::{Value, json};

use super::*;
use crate::archiver::tests::world::World;
use crate::{CallError, Reply, Request, Transport};

const SPLIT: &str = r#"{"source":{"name":"orders","key":{"cluster":"01010101010101010101010101010101","id":7},"time_micros":5,"backup":null},"is_for_nodes":true,"loaded":{"last_key":[],"items":0},"failure":null,"runner":0,"lease_until_unix_millis":100,"ranges":[{"loaded":{"last_key":[1,2],"items":3},"runner":9,"lease_until_unix_millis":100,"complete":null},{"loaded":{"last_key":[],"items":0},"runner":0,"lease_until_unix_millis":0,"complete":null}]}"#;

struct System {
    world: Rc<World>,
    stored: RefCell<StoredJob>,
}

impl Transport for System {
    fn own_shards(&self) -> Vec<SocketAddr> {
        Vec::new()
    }

    fn all_shards(&self) -> Vec<SocketAddr> {
        vec![([127, 0, 0, 1], 1).into()]
    }

    fn call<'a>(
        &'a self,
        _: SocketAddr,
        request: Request<'a>,
    ) -> LocalBoxFuture<'a, std::result::Result<Reply, CallError>> {
        let Request::Admin(json) = request else { unreachable!("a lease loads nothing") };
        let command = serde_json::from_slice::<Value>(json).unwrap()["restore"].take();
        let mut stored = self.stored.borrow_mut();
        if let RestoreCommand::Store { revision, job, .. } =
            serde_json::from_value(command).unwrap()
            && revision == stored.revision
            && stored.job.is_some()
        {
            (stored.revision, stored.job) = (revision + 1, job);
        }
        let (unix_millis, jobs) = (self.world.now_micros() / 1000, vec![stored.clone()]);
        let state = json!({ "restore": RestoreState { unix_millis, jobs, ..Default::default() } });
        Box::pin(std::future::ready(Ok(Reply::Admin(state.to_string().into_bytes()))))
    }
}

/// Runs a test with the leases of both ranges of [`SPLIT`].
fn run(test: impl AsyncFnOnce(&System, &SystemClient, [Lease<'_>; 2])) {
    let stored = StoredJob { table: 1, name: String::new(), revision: 0, job: Some(SPLIT.into()) };
    let system = Rc::new(System { world: Rc::default(), stored: stored.into() });
    let cluster = SystemClient::new(system.clone(), system.world.clone());
    system.world.block_on(async {
        let leases = [take(&cluster).await.unwrap(), take(&cluster).await.unwrap()];
        test(&system, &cluster, leases).await;
    });
}

async fn take(cluster: &SystemClient) -> Option<Lease<'_>> {
    Lease::take_free(cluster, "").await.unwrap()
}

#[test]
fn a_lapsed_range_is_resumed_and_only_the_last_one_opens_the_table() {
    run(async |system, cluster, [low, high]| {
        assert_eq!([low.hashes(), high.hashes()], [(0, u64::MAX / 2), (1 << 63, u64::MAX)]);
        assert!(take(cluster).await.is_none());
        low.job.borrow_mut().loaded = Prefix { last_key: vec![7; 3_000], items: 5 };
        low.renew().await.unwrap();
        assert_eq!(high.complete(SnapshotShare::default()).await, Ok(false));
        system.world.sleep(Duration::from_millis(LEASE_MILLIS + 1)).await;
        let next = take(cluster).await.unwrap();
        assert!(take(cluster).await.is_none());
        assert_eq!(next.job.borrow().loaded, Prefix { last_key: vec![7; 64], items: 5 });
        assert_eq!(next.in_doubt_until_unix_millis.get(), low.until_unix_millis());
        assert_eq!(low.renew().await, Err(lost()));
        assert_eq!(low.complete(SnapshotShare::default()).await, Err(lost()));
        assert_eq!(next.complete(SnapshotShare::default()).await, Ok(true));
        assert_eq!(system.stored.borrow().job, None);
    });
}

#[test]
fn a_command_takes_all_ranges_over_and_outlasts_their_leases() {
    run(async |system, cluster, [low, high]| {
        system.world.sleep(RENEW_INTERVAL).await;
        low.renew().await.unwrap();
        let source = low.job.borrow().source.clone();
        let whole = Lease::take(cluster, "", &source).await.unwrap();
        assert_eq!((whole.hashes(), &whole.job.borrow().loaded), (ALL_HASHES, &Prefix::default()));
        assert_eq!(whole.in_doubt_until_unix_millis.get(), low.until_unix_millis());
        assert_eq!(low.renew().await, Err(lost()));
        assert_eq!(high.complete(SnapshotShare::default()).await, Err(lost()));
    });
}

#[test]
fn ranges_that_lack_an_item_of_the_snapshot_leave_the_table_closed() {
    run(async |system, cluster, leases| {
        let mut share = SnapshotShare::default();
        share.of.add(b"key", b"item");
        for lease in leases {
            assert_eq!(lease.complete(share).await, Ok(false));
        }
        assert!(take(cluster).await.is_none());
        assert!(Job::of(&system.stored.borrow()).unwrap().failure.unwrap().contains("manifest"));
    });
}

#[test]
fn stored_ranges_are_read_and_the_largest_job_fits() {
    let mut job: Job = serde_json::from_str(SPLIT).unwrap();
    assert_eq!(job.to_json(), SPLIT);
    let totals = json!({"items": u64::MAX, "bytes": u64::MAX, "digest": json!(forebay_archive::Totals::default())["digest"]});
    let range = Range {
        loaded: Prefix { last_key: vec![u8::MAX; RANGE_KEY_BYTES_MAX], items: u64::MAX },
        runner: u64::MAX,
        lease_until_unix_millis: u64::MAX,
        complete: serde_json::from_value(json!({"read": totals, "of": totals})).unwrap(),
    };
    (job.ranges, job.failure) = (vec![range; RANGES_MAX], Some("\0".repeat(1_000)));
    assert!(job.to_json().len() < 32 << 10);
}

#[test]
fn a_stored_job_is_read_and_waits_for_a_node_only_without_a_lease_or_a_failure() {
    let golden = r#"{"source":{"name":"orders","key":{"cluster":"01010101010101010101010101010101","id":7},"time_micros":5,"backup":null},"is_for_nodes":true,"loaded":{"last_key":[1,2],"items":3},"failure":null,"runner":9,"lease_until_unix_millis":100}"#;
    let job: Job = serde_json::from_str(golden).unwrap();
    assert_eq!(job.to_json(), golden);
    assert!(job.waits_for_a_node(101) && !job.waits_for_a_node(100));
    let jumped = Job { lease_until_unix_millis: 86_400_000, ..job.clone() };
    assert!(jumped.waits_for_a_node(100) && !jumped.waits_for_a_node(86_390_000));
    assert_eq!([9_000, 86_400_000].map(|until| awaited_end(until, 100)), [9_000, 6_100]);
    assert!(!Job { failure: Some(String::new()), ..job.clone() }.waits_for_a_node(101));
    assert!(!Job { is_for_nodes: false, ..job }.waits_for_a_node(101));
}
