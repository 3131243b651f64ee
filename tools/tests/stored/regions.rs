//! Two regions of a global table, from format 12 on. They were killed while one had yet to send its last writes.

use std::process::Command;

use forebay_core::version::ClusterVersion;
use forebay_net::client::{BatchWrite, Item, KeySchema, KeyType, Table};

use super::{all_items, format_of, notes, sparse, stored, tarballs, trees};
use crate::support::nodes::{PATIENCE, wait_for};
use crate::support::process::command;
use crate::support::regions::DevRegions;
use crate::support::writers::put_patiently;
use crate::support::{scratch, text};

const CASE: &str = "regions";
const TABLE: &str = "global";

fn key(number: u64) -> Item {
    Item::new().with("id", number)
}

/// Items from before the table was global, from each region, and the gaps that deletes left.
fn expected() -> Vec<Item> {
    let item = |number| key(number).with("round", number / 20);
    (0..60).filter(|number| number % 7 != 0).map(item).collect()
}

async fn put_round(table: &Table, round: u64) {
    let puts = (round * 20..60).map(|number| BatchWrite::Put(key(number).with("round", round)));
    assert!(table.batch_write(&puts.collect::<Vec<_>>()).await.unwrap().iter().all(Result::is_ok));
}

async fn wait_until(table: &Table, is_done: impl Fn(&[Item]) -> bool) {
    let done = async {
        while !is_done(&all_items(table.scan()).await) {
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(PATIENCE, done).await.expect("the regions converge");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn two_regions_open_whole_and_go_on_replicating() {
    for tarball in tarballs(CASE) {
        let Some(dir) = scratch() else { return };
        assert!(
            Command::new("tar")
                .args(["-xf", text(&tarball), "-C", text(dir.path())])
                .status()
                .unwrap()
                .success()
        );
        let dropped = (format_of(&tarball) >= ClusterVersion(15))
            .then(|| trees::check(dir.path(), format_of(&tarball)));
        let (dev, mut expected) =
            (DevRegions::start(command(), &dir.path().join("data")), expected());
        for region in [0, 1, 0] {
            let table = dev.connect(region).await.table(TABLE).await.unwrap();
            wait_until(&table, |items| {
                items.len() == expected.len() && expected.iter().all(|it| items.contains(it))
            })
            .await;
            expected.push(key(100 + expected.len() as u64));
            put_patiently(&table, expected.last().unwrap()).await;
        }
        if let Some(dropped) = dropped {
            notes::check(&dev.connect(0).await, Some(dev.address(0, "dynamodb"))).await;
            trees::wait_until_freed(dir.path(), &dropped);
        }
        if format_of(&tarball) >= ClusterVersion(17) {
            let table = dev.connect(0).await.table(sparse::TABLE).await.unwrap();
            let items = all_items(table.scan()).await;
            assert!(
                items.len() == sparse::items().count()
                    && sparse::items().all(|it| items.contains(&it))
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "writes the stored directories anew, with the release that FOREBAY_RELEASED names"]
async fn write_the_directories() {
    let dir = scratch().expect("io_uring and O_DIRECT");
    let (data, options) = (dir.path().join("data"), ["--checkpoint-seconds", "1"]);
    let dev = DevRegions::start_with(super::write::program(), &data, &options);
    let schema = KeySchema::partition_only("id", KeyType::N);
    let first =
        dev.connect(0).await.create_table(TABLE, schema).partitions(2).send().await.unwrap();
    trees::create_dropped(first.client()).await;
    notes::create(dir.path(), first.client()).await;
    sparse::create(dir.path(), first.client()).await;
    put_round(&first, 0).await;
    first.add_replica("region-2").await.unwrap();
    while !first.replicas().await.unwrap().iter().all(|it| it.is_ready) {
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
    let second = dev.connect(1).await.table(TABLE).await.unwrap();
    put_round(&second, 1).await;
    wait_until(&first, |items| {
        items.iter().filter(|it| it.get("round") == Some(&1.into())).count() == 40
    })
    .await;
    // The first region's later writes stay in its backlog.
    let nowhere = br#"{"regions":{"add":["region-2",{"nodes":[],"tls":null}]}}"#;
    first.client().admin(nowhere).await.unwrap();
    tokio::time::sleep(std::time::Duration::from_secs(3)).await;
    put_round(&first, 2).await;
    first.client().delete_table(trees::DROPPED).await.unwrap();
    wait_for("dropped", || !trees::dropped(dir.path()).is_empty());
    for number in (0..60).step_by(7) {
        first.delete(&key(number)).send().await.unwrap();
    }
    assert_eq!(all_items(second.scan()).await.len(), 60);
    drop(dev);
    trees::check(dir.path(), ClusterVersion::NEWEST);
    let format = stored().join(std::env::var_os("FOREBAY_STORED").expect("the directory's name"));
    std::fs::create_dir_all(&format).unwrap();
    super::write::pack(dir.path(), &["data"], &format.join(CASE).with_extension("tar.xz"));
}
