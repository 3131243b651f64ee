//! `backup`, `restore` and `export` from an archive, with a real node. `archive.rs` restores to many past seconds.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Output;

use forebay_net::client::{BatchWrite, Client, ClientConfig, Item};

use crate::support::nodes::{PATIENCE, wait_for};
use crate::support::process::{Node, code, forebay, refused_with, smallest_config, stderr, stdout};
use crate::support::writers::{create, delete, put_patiently};
use crate::support::{scratch, text};

/// Of 10 KB each, so that a backup has three chunks.
const ITEMS: usize = 1000;

#[track_caller]
fn well(output: Output) -> Output {
    assert_eq!(code(&output), 0, "{}", stderr(&output));
    output
}

/// The only subdirectory, apart from the probes.
fn only(dir: &Path) -> PathBuf {
    let mut entries = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    entries.find(|path| path.is_dir() && !path.ends_with("probes")).unwrap()
}

#[tokio::test]
async fn a_backup_outlives_its_table_and_a_failed_restore_stays_closed_until_it_is_resumed() {
    let Some(dir) = scratch() else { return };
    let (file, archive) = (dir.path().join("forebay.toml"), dir.path().join("archive"));
    smallest_config(&file, &dir.path().join("data"), 2);
    let section = format!("[archive]\nurl = {archive:?}\ninterval_seconds = 0.2\n");
    fs::write(&file, fs::read_to_string(&file).unwrap() + &section).unwrap();
    let node = Node::configured(&file);
    let native = node.native().to_string();
    let run = |line: &str| {
        forebay(&[&line.split(' ').collect::<Vec<_>>()[..], &["--node", &native]].concat())
    };
    let config = ClientConfig {
        request_timeout: PATIENCE,
        silence_max: PATIENCE,
        ..ClientConfig::default()
    };
    let client = Client::connect(node.native(), config).await.unwrap();
    let table = create(&client, "orders", 3).await;
    let put = |n| {
        BatchWrite::Put(Item::new().with("id", format!("{n}")).with("body", "x".repeat(10_000)))
    };
    let results = table.batch_write(&(0..ITEMS).map(put).collect::<Vec<_>>()).await.unwrap();
    assert!(results.iter().all(Result::is_ok));
    let backed_up = stdout(&well(run("export orders -")));

    wait_for("archiving", || code(&run("backup list")) == 0);
    well(run("ttl orders expires"));
    well(run("archive exclude orders"));
    let id = stdout(&well(run("backup create orders monday"))).trim().to_owned();
    refused_with(run("backup create orders monday"), 2, &["choose another name"]);
    refused_with(run("backup create absent monday"), 2, &["table not found"]);
    well(run("archive include orders"));
    put_patiently(&table, &Item::new().with("id", "later")).await;
    refused_with(
        run("restore orders --to copy --time 2001-01-01T00:00:00Z"),
        2,
        &["is restorable from"],
    );
    refused_with(run("restore orders --to orders --backup monday"), 2, &["table orders exists"]);
    delete(&client, "orders").await;
    assert!(stdout(&well(run("export orders - --backup monday"))) == backed_up);

    let chunk = only(&only(&archive).join("backup-chunks").join(&id)).join("00000002");
    let aside = dir.path().join("aside");
    fs::rename(&chunk, &aside).unwrap();
    refused_with(
        run("restore orders --to orders --backup monday"),
        17,
        &["00000002 is missing", "forebay ttl orders 'expires'"],
    );
    refused_with(run("scan orders"), 1, &["closed until its restore is complete"]);
    refused_with(run("restore orders --to orders --time now"), 2, &["an unfinished restore"]);
    fs::rename(&aside, &chunk).unwrap();
    let said = stderr(&well(run("restore orders --to orders")));
    assert!(said.contains("resuming") && !said.contains("after 0 item"), "{said}");
    assert!(stdout(&well(run("export orders -"))) == backed_up);
    assert_eq!(client.table("orders").await.unwrap().ttl().await.unwrap(), None);

    let without_a_cluster = ["backup", "list", "--archive", text(&archive)];
    assert!(stdout(&well(forebay(&without_a_cluster))).contains(&id));
    well(run("backup delete orders monday --yes"));
    assert!(!stdout(&well(run("backup list"))).contains(&id) && !chunk.exists());
    node.stop();
}
