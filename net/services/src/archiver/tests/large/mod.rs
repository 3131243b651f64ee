//! What the jobs of a large table cost, with its ranges scaled down.
//!
//! `FOREBAY_LARGE_TABLES=1` takes tables of 100 MB and 1 GB, and compares the process's peak memory. Run each test alone.

mod keys;
mod rig;
mod takeover;

use futures_util::future::join;
use rig::Rig;

use super::*;
use crate::backup::restore::{Job, run_restores};
use crate::backup::tasks::run_tasks;
use crate::backup::{Source, SystemClient};
use crate::scheduler::{self, JobKind};

const MINUTE: Duration = Duration::from_secs(60);

/// The ranges of the smaller table and of the larger one, and their size.
fn sizes() -> ([u64; 2], u64) {
    match std::env::var_os("FOREBAY_LARGE_TABLES") {
        Some(_) => ([100, 1000], 1_000_000),
        None => ([40, 120], 100_000),
    }
}

#[derive(Debug)]
struct Cost {
    /// By node.
    downloaded: [u64; 3],
    uploaded: u64,
    requests: u64,
    scratch_bytes: u64,
    kills: u64,
}

impl Rig {
    /// Repeats `job` until it succeeds. In a storm, its node is killed every minute, and the board with it.
    fn measure(
        self: &Rc<Rig>,
        job: impl AsyncFn(&SystemClient, &Archive) -> Result<(), Error>,
    ) -> Cost {
        let open = |number| {
            let (node, archive) = self.node(number);
            (SystemClient::new(node.clone(), node), archive)
        };
        let serve = async |number| {
            let (cluster, archive) = open(number);
            let read = async |_: &Source, _: &scheduler::Job| unreachable!("the table is large");
            let restores = run_restores(&cluster, (&archive, TABLE.cluster), read, |_, _, _| {});
            join(run_tasks(&cluster.shards(TABLE.cluster), &cluster, &archive), restores).await
        };
        let _ = (
            self.downloaded.take(),
            self.uploaded.take(),
            self.requests.take(),
            self.scratch_bytes.take(),
        );
        let (mut nodes, mut kills) = ([0, 1, 2].map(|number| Box::pin(serve(number))), 0);
        loop {
            let number = kills as usize % 3;
            let (cluster, archive) = open(number);
            let work = async {
                while let Err(error) = Box::pin(job(&cluster, &archive)).await {
                    assert!(self.is_stormy.get() && error.is_transient(), "{error}");
                }
            };
            let life = if !self.is_stormy.get() {
                600 * MINUTE
            } else if kills == 0 {
                MINUTE / 4
            } else {
                MINUTE
            };
            if self
                .world
                .block_on(beside(join_all(&mut nodes), timeout(&self.world, life, work)))
                .is_some()
            {
                let (downloaded, uploaded, requests) =
                    (self.downloaded.take(), self.uploaded.take(), self.requests.take());
                return Cost {
                    downloaded,
                    uploaded,
                    requests,
                    scratch_bytes: self.scratch_bytes.get().1,
                    kills,
                };
            }
            assert!(self.is_stormy.get() && kills < 300, "the job does not end");
            (nodes[number], kills) = (Box::pin(serve(number)), kills + 1);
            self.board.take();
        }
    }
}

/// The costs of a first snapshot, of a restore from a pinned backup, of that backup's copy, and of the next snapshot.
fn run(ranges: u64, is_stormy: bool) -> [Cost; 4] {
    let (rig, table) =
        (Rig::new(ranges, sizes().1), ArchivedTable::new(TABLE.cluster, model::definition()));
    let (world, (_, archive)) = (&rig.world, rig.node(0));
    let write = |is_base| {
        rig.is_stormy.set(false);
        world.block_on(async {
            archive.put_table(&table).await.unwrap();
            let time_micros = rig.archive(&archive, is_base).await;
            archive.update_index(&archive.view(TABLE).await.unwrap()).await.unwrap();
            let status = archive.status(&table).await.unwrap();
            rig.is_stormy.set(is_stormy);
            (time_micros, status, rig.digest(0, ALL_HASHES).1)
        })
    };
    let work = |cluster: &SystemClient, archive: &Archive, owner| {
        cluster.coordinator(JobKind::Backup, "orders", "").work(archive, TABLE.cluster, owner)
    };
    let snapshot = |digest| {
        rig.measure(async |cluster, archive| {
            // As a node does, it skips a verification that has ended.
            let last = archive.table_folder(TABLE).last_verification().await?;
            if last.is_none_or(|it| it.totals.digest != digest) {
                let work = work(cluster, archive, Owner::Verification(TABLE.id));
                let result = verify_with(archive, TABLE, SNAPSHOT, Some(&work)).await?;
                assert!(
                    result.is_ok()
                        && (result.compared_partitions, result.totals.digest) == (4, digest),
                    "{result:?}"
                );
            }
            archive.folder(TABLE.cluster).end_work(&Owner::Verification(TABLE.id)).await
        })
    };
    let (_, based, digest) = write(true);
    let first = snapshot(digest);
    assert_eq!(first.scratch_bytes, 0, "a base is not sorted");

    let (time_micros, logged, digest) = write(false);
    let id = world
        .block_on(archive.patient().begin_backup(table.clone(), "big", Some(time_micros)))
        .unwrap()
        .id;
    let secure = async |cluster: &SystemClient, archive: &Archive| {
        secure_backup(
            archive,
            &cluster.shards(TABLE.cluster),
            &archive.backup(None, &id).await?,
            PATIENCE,
        )
        .await
    };
    let pin = rig.measure(async |cluster, archive| secure(cluster, archive).await.map(drop));
    assert!(pin.uploaded < logged.snapshot_bytes / 100, "{pin:?}");

    let source =
        Source { name: "orders".into(), key: TABLE, time_micros, backup: Some(id.clone()) };
    rig.job.borrow_mut().job = Some(Job::new(source, true, true).to_json());
    let restore = rig.measure(async |_, archive| {
        while rig.job.borrow().job.is_some() {
            assert_eq!(Job::of(&rig.job.borrow()).unwrap().failure, None);
            world.pause(100).await;
        }
        archive.folder(TABLE.cluster).end_work(&Owner::Restore(TABLE.id)).await
    });
    assert!(rig.versions[0] == rig.versions[1]);
    let stored_bytes = logged.snapshot_bytes + logged.log_bytes - based.log_bytes;
    println!(
        "{ranges} ranges: {stored_bytes} bytes are stored; the pin has uploaded {}",
        pin.uploaded
    );
    assert!(is_stormy || restore.downloaded.iter().sum::<u64>() <= 2 * stored_bytes, "{restore:?}");

    let copy = rig.measure(async |cluster, archive| {
        let ((backup, recipe), work) =
            (secure(cluster, archive).await?, work(cluster, archive, Owner::Backup(id.clone())));
        assert_eq!(
            copy_backup(archive, &backup, &recipe, Some(&work)).await?.totals().unwrap().digest,
            digest
        );
        Ok(())
    });
    rig.measure(async |_, archive| archive.backups_of(TABLE.cluster).delete(&id).await);
    let costs = [first, restore, copy, snapshot(digest)];
    costs.iter().for_each(|cost| println!("{cost:?}"));
    costs
}

fn peak_memory_kib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    status.split_whitespace().skip_while(|it| *it != "VmHWM:").nth(1).unwrap().parse().unwrap()
}

#[test]
fn nodes_share_a_large_table_and_their_memory_and_scratch_space_do_not_follow_its_size() {
    let [(small, small_kib), (large, large_kib)] =
        sizes().0.map(|ranges| (run(ranges, false), peak_memory_kib()));
    for cost in small.iter().chain(&large) {
        assert!(
            cost.downloaded.iter().all(|it| 2 * it <= cost.downloaded.iter().sum()),
            "{cost:?}"
        );
    }
    let [small, large] =
        [small, large].map(|costs| costs.iter().map(|it| it.scratch_bytes).max().unwrap());
    assert!(2 * large < 3 * small, "{small}, {large}");
    println!("peak memory: {small_kib} and {large_kib} KiB");
    // Otherwise other tests share the process.
    assert!(sizes().1 < 1_000_000 || 2 * large_kib < 3 * small_kib);
}

#[test]
fn latency_failed_requests_and_kills_less_than_double_the_transfers() {
    let [calm, stormy] = [false, true].map(|is_stormy| run(sizes().0[0].max(80), is_stormy));
    let bytes = |cost: &Cost| cost.uploaded + cost.downloaded.iter().sum::<u64>();
    for (calm, stormy) in calm.iter().zip(&stormy) {
        assert!(
            stormy.kills > 0
                && bytes(stormy) < 2 * bytes(calm)
                && stormy.requests < 2 * calm.requests,
            "{stormy:?}"
        );
    }
}
