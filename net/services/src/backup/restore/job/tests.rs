//! The stored job, and its shared lease, against a model of the system group in virtual time.

use std::net::SocketAddr;
use std::rc::Rc;

use forebay_archive::{LocalBoxFuture, Runtime};
use forebay_dynamodb::restore::RestoreState;
use serde_json::{Value, json};

use super::*;
use crate::archiver::tests::world::World;
use crate::{CallError, Reply, Request, Transport};

/// As release 0.2.0 stores a large restore.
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

/// Runs a test with the lease of [`SPLIT`].
fn run(test: impl AsyncFnOnce(&System, &SystemClient, Lease<'_>)) {
    let stored = StoredJob { table: 1, name: String::new(), revision: 0, job: Some(SPLIT.into()) };
    let system = Rc::new(System { world: Rc::default(), stored: stored.into() });
    let cluster = SystemClient::new(system.clone(), system.world.clone());
    system.world.block_on(async {
        test(&system, &cluster, take(&cluster).await.unwrap()).await;
    });
}

async fn take(cluster: &SystemClient) -> Option<Lease<'_>> {
    Lease::take_free(cluster, "").await.unwrap()
}

#[test]
fn a_table_opens_only_after_every_deadline_that_a_task_can_have() {
    run(async |system, cluster, first| {
        let deadline =
            async || Lease::borrow(cluster, "", 1).await.unwrap().until_unix_millis.get();
        assert_eq!((deadline().await, first.job.borrow().loaded.items), (0, 0));
        first.share().await.unwrap();
        assert!(deadline().await > 0 && take(cluster).await.is_none());
        system.world.sleep(Duration::from_millis(LEASE_MILLIS + 1)).await;
        let next = take(cluster).await.unwrap();
        assert_eq!((deadline().await, first.renew().await), (0, Err(lost())));
        next.share().await.unwrap();
        next.unshare();
        let last = deadline().await;
        next.renew().await.unwrap();
        next.outlast_doubts().await;
        assert!(deadline().await == 0 && (1..system.world.now_micros() / 1000).contains(&last));
        next.open().await.unwrap();
        assert!(Lease::borrow(cluster, "", 1).await.is_err());
    });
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
