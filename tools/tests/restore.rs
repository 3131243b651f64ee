//! `backup`, `restore`, `rollback` and `export` from an archive, with a real node. `archive.rs` restores to many past seconds.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Output;

use forebay_net::client::{BatchWrite, Client, ClientConfig, Item};

use crate::support::nodes::{PATIENCE, wait_for};
use crate::support::process::{
    Node, code, command, forebay, refused_with, smallest_config, stderr, stdout,
};
use crate::support::writers::{create, delete, put_patiently};
use crate::support::{scratch, text};

/// Of 10 KB each, so that a backup has two chunks, and their writes and a base together are still a small table.
const ITEMS: usize = 600;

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

/// A node with its data in `dir/name`, and the archive `dir/archive`.
async fn start(dir: &Path, name: &str) -> (Node, Client) {
    start_ahead(dir, name, 0).await
}

/// The same, with a clock that is ahead.
async fn start_ahead(dir: &Path, name: &str, millis: u64) -> (Node, Client) {
    let (file, archive) = (dir.join(name).with_extension("toml"), dir.join("archive"));
    smallest_config(&file, &dir.join(name), 2);
    let section = format!("[archive]\nurl = {archive:?}\ninterval_seconds = 0.2\n");
    fs::write(&file, fs::read_to_string(&file).unwrap() + &section).unwrap();
    let mut program = Node::configured_command(command(), &file);
    program.env("FOREBAY_CLOCK_OFFSET_MILLIS", millis.to_string());
    let node = Node::spawn(program);
    let config = ClientConfig {
        request_timeout: PATIENCE,
        silence_max: PATIENCE,
        ..ClientConfig::default()
    };
    let client = Client::connect(node.native(), config).await.unwrap();
    (node, client)
}

fn run(node: &Node, line: &str) -> Output {
    let native = node.native().to_string();
    forebay(&[&line.split(' ').collect::<Vec<_>>()[..], &["--node", &native]].concat())
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(quick, ignore = "slow")]
async fn after_a_jump_of_the_clock_items_expire_only_once_an_operator_accepts_the_time() {
    let Some(dir) = scratch() else { return };
    let (mut node, client) = start(dir.path(), "node").await;
    let table = create(&client, "sessions", 2).await;
    well(run(&node, "ttl sessions expires"));
    let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
    for id in 0..8 {
        let session = Item::new().with("id", format!("live-{id}")).with("expires", now + 3_600);
        put_patiently(&table, &session).await;
    }
    assert!(stdout(&well(run(&node, "admin accept-time"))).contains("no jump"));
    wait_for("the time is saved", || dir.path().join("node/clock").exists());
    node.kill();

    let (node, client) = start_ahead(dir.path(), "node", 86_400_000).await;
    let table = client.table("sessions").await.unwrap();
    for id in 0..8 {
        let session = Item::new().with("id", format!("over-{id}")).with("expires", now - 60);
        put_patiently(&table, &session).await;
    }
    let items = || stdout(&well(run(&node, "scan sessions")));
    wait_for("the sweeps", || !items().contains("over-"));
    assert_eq!(items().matches("live-").count(), 8);
    let asked = run(&node, "admin accept-time");
    assert_eq!(code(&asked), 22);
    assert!(stderr(&asked).contains("jumped forward by"), "{}", stderr(&asked));
    well(run(&node, "admin accept-time --yes"));
    wait_for("expiry on both shards", || !items().contains("live-"));
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(quick, ignore = "slow")]
async fn a_lost_cluster_returns_with_all_its_tables_at_one_time() {
    let Some(dir) = scratch() else { return };
    let (mut lost, client) = start(dir.path(), "lost").await;
    wait_for("archiving", || code(&run(&lost, "backup list")) == 0);
    let [debits, credits] =
        [create(&client, "debits", 2).await, create(&client, "credits", 3).await];
    put_patiently(&create(&client, "idle", 1).await, &Item::new().with("id", "old")).await;
    create(&client, "deleted", 1).await;
    well(run(&lost, "ttl debits expires"));
    let backup = stdout(&well(run(&lost, "backup create deleted monday")));
    delete(&client, "deleted").await;
    let credits_id = credits.description().id.0;
    let writer = tokio::spawn(async move {
        for n in 0_u64.. {
            let item = Item::new().with("id", n.to_string());
            let _ = client
                .transact_write()
                .action(debits.put(&item))
                .action(credits.put(&item))
                .send()
                .await;
        }
    });
    wait_for("transactions", || stdout(&run(&lost, "scan debits")).lines().count() > 20);
    for table in ["idle", "debits", "credits"] {
        well(run(&lost, &format!("export {table} - --time now")));
    }
    lost.kill();
    writer.abort();
    let folder = only(&dir.path().join("archive")).join(format!("tables/{credits_id:016x}"));

    // The new cluster shares the archive.
    let (node, client) = start(dir.path(), "new").await;
    let all = format!("restore --all --archive {}", text(&dir.path().join("archive")));
    refused_with(run(&node, &format!("{all} --skip credit")), 2, &["--skip credit names no table"]);
    create(&client, "credits", 1).await;
    refused_with(run(&node, &all), 2, &["table credits exists", "--skip credits"]);
    delete(&client, "credits").await;
    let restored = well(run(&node, &all));
    let said = stderr(&restored);
    for words in [
        "3 tables",
        "forebay ttl debits 'expires'",
        "access keys are not archived",
        "no table is missing",
    ] {
        assert!(said.contains(words), "{said}");
    }
    assert!(stdout(&restored).contains(backup.trim()));
    delete(&client, "credits").await;
    // As if nothing of this table had reached the archive.
    let aside = dir.path().join("aside");
    fs::rename(&folder, &aside).unwrap();
    refused_with(run(&node, &all), 2, &["not all tables are restorable", "--skip credits"]);
    let said = stderr(&well(run(&node, &format!("{all} --skip credits"))));
    assert!(said.contains("may be incomplete: table credits is skipped"), "{said}");
    fs::rename(&aside, &folder).unwrap();
    let said = stderr(&well(run(&node, &format!("{all} --time now"))));
    assert!(said.contains("resuming") && said.contains("debits: restored before"), "{said}");

    let items = |table| {
        BTreeSet::from_iter(
            stdout(&well(run(&node, &format!("scan {table}")))).lines().map(str::to_owned),
        )
    };
    assert_eq!(items("debits"), items("credits"));
    assert!(items("debits").len() > 20 && items("idle").len() == 1);
    assert_eq!(client.table("debits").await.unwrap().ttl().await.unwrap(), None);
    node.stop();
}

#[tokio::test]
async fn an_export_or_a_restore_without_a_time_has_every_acknowledged_write_or_fails() {
    let Some(dir) = scratch() else { return };
    let (node, client) = start(dir.path(), "data").await;
    let run = |line: &str| run(&node, line);
    wait_for("archiving", || code(&run("backup list")) == 0);
    let table = create(&client, "orders", 3).await;
    put_patiently(&table, &Item::new().with("id", "first")).await;
    let exported = well(run("export orders -"));
    assert!(stdout(&exported).contains("first") && stderr(&exported).contains("; as of 20"));
    put_patiently(&table, &Item::new().with("id", "second")).await;
    let said = stderr(&well(run("restore orders --to copy")));
    assert!(said.contains("2 items") && !said.contains("not included"), "{said}");

    well(run("ttl orders expires"));
    let folder = dir.path().join("folder");
    well(run(&format!("export orders {}", text(&folder))));
    assert!(fs::read_to_string(folder.join("table.json")).unwrap().contains("expires"));

    well(run("archive exclude orders"));
    refused_with(run("export orders -"), 2, &["is excluded", "--scan"]);
    refused_with(run("restore orders --to stale"), 2, &["is excluded", "--time latest"]);
    assert!(stderr(&well(run("restore orders --to stale --time latest"))).contains("not included"));
    delete(&client, "orders").await;
    assert!(stderr(&run("export orders -")).contains("no table orders"));
    node.stop();
}

#[tokio::test]
#[cfg_attr(quick, ignore = "slow")]
async fn timestamps_two_days_ahead_are_reported_and_harm_no_backup_or_transaction() {
    let Some(dir) = scratch() else { return };
    let (node, client) = start_ahead(dir.path(), "data", 2 * 86_400_000).await;
    wait_for("archiving", || code(&run(&node, "backup list")) == 0);
    create(&client, "orders", 3).await;
    well(run(&node, "backup create orders early"));
    node.stop();

    let (node, client) = start(dir.path(), "data").await;
    let tables = [client.table("orders").await.unwrap(), create(&client, "other", 2).await];
    for n in 0..10 {
        let item = Item::new().with("id", n.to_string());
        let both =
            client.transact_write().action(tables[0].put(&item)).action(tables[1].put(&item));
        both.send().await.unwrap();
    }
    wait_for("the report", || stdout(&run(&node, "archive status orders")).contains("SKIPPED"));
    for table in ["orders", "other"] {
        well(run(&node, &format!("backup create {table} late")));
        for moment in ["--backup late", "--time now"] {
            let exported = well(run(&node, &format!("export {table} - {moment}")));
            assert_eq!(stdout(&exported).lines().count(), 10, "{table} {moment}");
        }
    }
    for time in ["1msago", "2200-01-01T00:00:00Z"] {
        let refused = run(&node, &format!("restore orders --to second --time {time}"));
        refused_with(refused, 2, &["a wrong clock"]);
    }
    assert!(
        stderr(&well(run(&node, "restore orders --to latest --time latest"))).contains("backlog")
    );
    assert!(stdout(&well(run(&node, "archive verify orders"))).contains("backlog"));
    let ahead = node.metric("forebay_shard_timestamps_ahead_nanoseconds{shard=\"0\"}");
    assert_eq!(ahead.div_ceil(3_600_000_000_000), 48);
    node.stop();
}

#[tokio::test]
#[cfg_attr(quick, ignore = "slow")]
async fn a_backup_outlives_its_table_and_a_failed_restore_stays_closed_until_it_is_resumed() {
    let Some(dir) = scratch() else { return };
    let archive = dir.path().join("archive");
    let (node, client) = start(dir.path(), "data").await;
    let run = |line: &str| run(&node, line);
    let table = create(&client, "orders", 3).await;
    let put = |n| {
        BatchWrite::Put(Item::new().with("id", format!("{n}")).with("body", "x".repeat(10_000)))
    };
    let results = table.batch_write(&(0..ITEMS).map(put).collect::<Vec<_>>()).await.unwrap();
    assert!(results.iter().all(Result::is_ok));
    let backed_up = stdout(&well(run("export orders - --scan")));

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

    let chunk = only(&only(&archive).join("backup-chunks").join(&id)).join("00000001");
    let aside = dir.path().join("aside");
    fs::rename(&chunk, &aside).unwrap();
    refused_with(
        run("restore orders --to orders --backup monday"),
        17,
        &["00000001 is missing", "forebay ttl orders 'expires'"],
    );
    refused_with(run("scan orders"), 1, &["closed until its restore is complete"]);
    refused_with(run("restore orders --to orders --time now"), 2, &["an unfinished restore"]);
    refused_with(run("backup delete orders monday --yes"), 1, &["being restored to table orders"]);
    fs::rename(&aside, &chunk).unwrap();
    let said = stderr(&well(run("restore orders --to orders")));
    assert!(said.contains("resuming") && said.contains("Z after "), "{said}");
    assert!(said.contains("forebay ttl orders 'expires'"), "{said}");
    assert!(stdout(&well(run("export orders - --scan"))) == backed_up);
    assert_eq!(client.table("orders").await.unwrap().ttl().await.unwrap(), None);

    let without_a_cluster = ["backup", "list", "--archive", text(&archive)];
    assert!(stdout(&well(forebay(&without_a_cluster))).contains(&id));
    well(run("backup delete orders monday --yes"));
    assert!(!stdout(&well(run("backup list"))).contains(&id) && !chunk.exists());
    node.stop();
}

#[tokio::test]
#[cfg_attr(quick, ignore = "slow")]
async fn a_restored_table_passes_through_the_wal_once_and_is_restorable_without_its_source() {
    let Some(dir) = scratch() else { return };
    let (node, client) = start(dir.path(), "data").await;
    let run = |line: &str| run(&node, line);
    let wal_bytes = || -> u64 {
        let series = |shard| format!("forebay_shard_log_written_bytes_total{{shard=\"{shard}\"}}");
        (0..2).map(|shard| node.metric(&series(shard))).sum()
    };
    wait_for("archiving", || code(&run("backup list")) == 0);
    let table = create(&client, "orders", 3).await;
    let put = |n| {
        BatchWrite::Put(Item::new().with("id", format!("{n}")).with("body", "x".repeat(10_000)))
    };
    let results = table.batch_write(&(0..ITEMS).map(put).collect::<Vec<_>>()).await.unwrap();
    assert!(results.iter().all(Result::is_ok));
    let items = stdout(&well(run("export orders - --scan")));
    well(run("backup create orders monday"));
    delete(&client, "orders").await;

    let before = wal_bytes();
    well(run("restore orders --to copy --backup monday"));
    well(run("backup delete orders monday --yes"));
    wait_for("the copy's base", || code(&run("export copy -")) == 0);
    let bytes_per_item = (wal_bytes() - before) / ITEMS as u64;
    assert!((10_000..15_000).contains(&bytes_per_item), "{bytes_per_item} bytes for each item");
    assert!(stdout(&well(run("export copy -"))) == items);
    well(run("archive verify copy"));
    node.stop();
}

#[tokio::test]
#[cfg_attr(quick, ignore = "slow")]
async fn an_excluded_table_stays_for_its_backup_and_only_a_command_deletes_unexplained_chunks() {
    let Some(dir) = scratch() else { return };
    let (node, client) = start(dir.path(), "data").await;
    let run = |line: &str| run(&node, line);
    wait_for("archiving", || code(&run("backup list")) == 0);
    put_patiently(&create(&client, "orders", 2).await, &Item::new().with("id", "a")).await;
    well(run("archive exclude orders"));
    // A file in place of this folder keeps the pumps from learning of the backup.
    let folder = only(&dir.path().join("archive"));
    fs::write(folder.join("requests"), "").unwrap();
    for ends_by_itself in [false, true] {
        refused_with(run("backup create orders last"), 1, &["is not complete"]);
        let words = ["backup last", "forebay jobs cancel orders backup"];
        refused_with(run("tables delete orders --yes"), 1, &words);
        match ends_by_itself {
            true => fs::remove_file(folder.join("requests")).unwrap(),
            false => drop(well(run("jobs cancel orders backup --yes"))),
        }
    }
    wait_for("the deletion", || code(&run("tables delete orders --yes")) == 0);
    let export = || run("export orders - --backup last");
    wait_for("the backup", || code(&export()) == 0);
    assert_eq!(stdout(&export()).lines().count(), 1);

    fs::rename(folder.join("backups"), dir.path().join("aside")).unwrap();
    assert!(stdout(&well(run("archive status"))).contains("UNEXPLAINED"));
    refused_with(run("archive clean"), 22, &["--yes"]);
    assert!(stdout(&well(run("archive clean --yes"))).contains("deleted the objects of backup"));
    assert!(!stdout(&well(run("archive status"))).contains("UNEXPLAINED"));
    node.stop();
}

#[tokio::test]
#[cfg_attr(quick, ignore = "slow")]
async fn the_nodes_pin_copy_and_restore_a_large_table_for_the_commands() {
    let Some(dir) = scratch() else { return };
    let (node, client) = start(dir.path(), "data").await;
    let run = |line: &str| run(&node, line);
    let table = create(&client, "orders", 3).await;
    for n in 0..60 {
        put_patiently(
            &table,
            &Item::new().with("id", format!("{n}")).with("body", "x".repeat(300_000)),
        )
        .await;
    }
    wait_for("archiving", || code(&run("backup list")) == 0);
    let id = stdout(&well(run("backup create orders monday --no-wait"))).trim().to_owned();
    delete(&client, "orders").await;
    let folder = only(&dir.path().join("archive"));
    wait_for("the copy", || !stdout(&well(run("backup list"))).contains("pinned"));

    let list = only(&only(&folder.join("backup-chunks").join(id))).join("list");
    let (aside, restore) = (dir.path().join("aside"), "restore orders --to again --backup monday");
    fs::rename(&list, &aside).unwrap();
    refused_with(run(restore), 17, &["the nodes restore", "list is missing"]);
    fs::rename(&aside, &list).unwrap();
    let said = stderr(&well(run(restore)));
    assert!(said.contains("resuming") && said.contains("the nodes restore"), "{said}");
    assert_eq!(stdout(&well(run("scan again"))).lines().count(), 60);
    let said = stderr(&well(run("restore orders --to third --backup monday --here")));
    assert!(said.contains("60 items") && !said.contains("the nodes restore"), "{said}");
    node.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clock_that_jumps_across_a_restart_is_reported_and_expires_nothing_early() {
    let Some(dir) = scratch() else { return };
    let (node, client) = start(dir.path(), "data").await;
    let (table, now) =
        (create(&client, "sessions", 1).await, std::time::UNIX_EPOCH.elapsed().unwrap().as_secs());
    well(run(&node, "ttl sessions expires"));
    put_patiently(&table, &Item::new().with("id", "later").with("expires", now + 3_600)).await;
    wait_for("saved", || dir.path().join("data/clock").exists());
    node.stop();

    let (node, client) = start_ahead(dir.path(), "data", 86_400_000).await;
    wait_for("reported", || node.said().contains("the clock has jumped"));
    let table = client.table("sessions").await.unwrap();
    put_patiently(&table, &Item::new().with("id", "due").with("expires", now)).await;
    wait_for("swept", || !stdout(&run(&node, "scan sessions")).contains("due"));
    assert!(stdout(&well(run(&node, "scan sessions"))).contains("later"));
    wait_for("no lag of 0", || stdout(&run(&node, "archive status")).contains("unknown"));
    node.stop();
}

fn items(node: &Node, table: &str) -> BTreeSet<String> {
    stdout(&well(run(node, &format!("scan {table}")))).lines().map(str::to_owned).collect()
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(quick, ignore = "slow")]
async fn a_plans_run_restores_into_a_new_cluster_and_a_failing_plan_shows_in_health() {
    let Some(dir) = scratch() else { return };
    let (mut lost, client) = start(dir.path(), "lost").await;
    wait_for("archiving", || code(&run(&lost, "backup list")) == 0);
    for name in ["shop-orders", "shop-users", "other"] {
        put_patiently(&create(&client, name, 2).await, &Item::new().with("id", name)).await;
    }
    well(run(&lost, "backup plan put daily --tables shop-* --every 1d --keep 30d"));
    wait_for("a run", || stdout(&well(run(&lost, "backup runs"))).contains("complete"));
    refused_with(run(&lost, "archive exclude shop-users"), 1, &["the backup plan daily names it"]);
    assert!(
        stderr(&well(run(&lost, "restore shop-users --to copy --run daily"))).contains("1 item")
    );

    let typo = well(run(&lost, "backup plan put typo --tables shpo-* --every 1s --keep 1d"));
    assert!(stderr(&typo).contains("no table matches shpo-*"));
    wait_for("the report", || {
        stdout(&run(&lost, "jobs")).contains("backup plan typo: it has missed")
    });
    assert!(lost.metrics().of("archive_backup_problems") > 0.0);
    assert!(stdout(&run(&lost, "health")).contains("backup plan typo"));
    lost.kill();

    let (node, _) = start(dir.path(), "new").await;
    let restore =
        format!("restore --all --run daily --archive {}", text(&dir.path().join("archive")));
    assert!(stderr(&well(run(&node, &restore))).contains("2 tables"));
    assert!(stderr(&well(run(&node, &restore))).contains("shop-users: restored before"));
    assert_eq!(items(&node, "shop-orders"), [r#"{"id":"shop-orders"}"#.to_owned()].into());
    node.stop();
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(quick, ignore = "slow")]
async fn a_rollback_shows_its_changes_first_and_can_be_undone() {
    let Some(dir) = scratch() else { return };
    let (node, client) = start(dir.path(), "data").await;
    let run = |line: &str| run(&node, line);
    wait_for("archiving", || code(&run("backup list")) == 0);
    let table = create(&client, "orders", 3).await;
    let put = async |id: &str, n: u64| {
        put_patiently(&table, &Item::new().with("id", id).with("n", n)).await
    };
    for id in ["changed", "deleted", "other", "same"] {
        put(id, 1).await;
    }
    well(run("backup create orders good"));
    for id in ["added", "changed", "other"] {
        put(id, 2).await;
    }
    well(run("delete orders deleted"));
    let bad = items(&node, "orders");

    let preview = run("rollback orders --backup good");
    assert_eq!(
        (code(&preview), &*stdout(&preview)),
        (22, "would add 1 item, change 2, delete 1\n")
    );
    assert!(stderr(&preview).contains("half rolled back") && items(&node, "orders") == bad);
    refused_with(
        run("rollback orders --time 2001-01-01T00:00:00Z --yes"),
        2,
        &["is restorable from"],
    );

    let done = well(run(
        "rollback orders --backup good --key added --key changed --key deleted --key same --yes",
    ));
    assert_eq!(stdout(&done), "added 1 item, changed 1, deleted 1\n");
    let expected = [("changed", 1), ("deleted", 1), ("other", 2), ("same", 1)];
    assert_eq!(
        items(&node, "orders"),
        expected.map(|(id, n)| format!(r#"{{"id":"{id}","n":{n}}}"#)).into()
    );

    let undo = stderr(&done).split('`').nth(1).unwrap().replace('\'', "");
    assert!(!undo.contains("--yes"), "{undo}");
    well(run(&format!("{} --yes", undo.trim_start_matches("forebay "))));
    assert_eq!(items(&node, "orders"), bad);
    node.stop();
}
