//! The archive of real nodes, in a directory and in MinIO.

use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Output;
use std::time::{Duration, Instant, SystemTime};

use forebay_core::calendar::utc;
use forebay_core::testing::or_soak;
use forebay_net::client::{Client, ClientConfig, Item};
use rand::seq::IteratorRandom;
use serde_json::Value;

use crate::support::history::Recording;
use crate::support::minio::{self, Minio};
use crate::support::nodes::{Layout, Nodes, PATIENCE, make_certificates, wait_for};
use crate::support::process::{
    AWS_KEY_ID, AWS_SECRET, Node, code, command, forebay, smallest_config, stderr, stdout,
};
use crate::support::writers::{create, delete, put_patiently};
use crate::support::{http, scratch, text};

/// Writes that were acknowledged longer than this before a loss must be in the archive.
const RECOVERY_POINT: Duration = Duration::from_secs(15);
/// The archive's own tests restore to many more times.
const RESTORES: usize = 5;

fn run(command: &[&str], options: &[&str]) -> Output {
    forebay(&[command, options].concat())
}

#[track_caller]
pub(super) fn run_well(command: &[&str], options: &[&str]) -> String {
    let output = run(command, options);
    assert_eq!(code(&output), 0, "{command:?}: {}{}", stdout(&output), stderr(&output));
    stdout(&output)
}

/// The table's entry in `archive status`; null if there is none yet.
fn status(table: &str, options: &[&str]) -> Value {
    let output = run(&["archive", "status", "--json"], options);
    let status: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    let mut tables = status["tables"].as_array().into_iter().flatten();
    tables.find(|entry| entry["name"] == table).cloned().unwrap_or_default()
}

/// The first and the last second of the table's newest restorable window.
fn window(table: &str, options: &[&str]) -> Option<(u64, u64)> {
    let status = status(table, options);
    let window = status["windows"].as_array()?.last()?;
    let (from, until) =
        (window["from_unix_micros"].as_u64()?, window["until_unix_micros"].as_u64()?);
    Some((from.div_ceil(1_000_000), until / 1_000_000))
}

fn now_seconds() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs()
}

/// Waits until the archive has everything that was written so far, and returns its window.
pub(super) fn wait_until_archived(table: &str, options: &[&str]) -> (u64, u64) {
    let (now, mut found) = (now_seconds(), None);
    wait_for("archived", || {
        std::thread::sleep(Duration::from_millis(300));
        found = window(table, options).filter(|(from, until)| *until > now && until >= from);
        found.is_some()
    });
    found.unwrap()
}

pub(super) async fn connect(at: SocketAddr) -> Client {
    let config = ClientConfig {
        request_timeout: PATIENCE,
        silence_max: PATIENCE,
        ..ClientConfig::default()
    };
    Client::connect(at, config).await.unwrap()
}

/// `keys` name the archive in a configuration, and `options` on the command line.
async fn lose_a_cluster_and_restore_it(dir: &Path, keys: &str, options: &[&str]) {
    // Node 1 names another archive, and node 2 none. Both must follow the cluster.
    let elsewhere = dir.join("elsewhere");
    let mut nodes = Layout::of(3).lines("checkpoint_seconds = 1\n").start(dir);
    nodes.own_sections[0] = format!("[archive]\n{keys}interval_seconds = 1\nverify_seconds = 3\n");
    nodes.end(0);
    nodes.restart(0);
    nodes.init(3);
    let table = create(&nodes.connect().await, "ledger", 2).await;
    let (first_second, _) = wait_until_archived("ledger", options);
    nodes.own_sections[1] = format!("[archive]\nurl = {elsewhere:?}\n");
    let recording = Recording::begin(&table);
    for victim in [1, 0, 2] {
        recording.wait_for_writes(or_soak(150, 500));
        let split = nodes.admin(&[
            "split",
            "--node",
            &nodes.natives[victim].to_string(),
            "--table",
            "ledger",
        ]);
        assert_eq!(code(&split), 0, "{}", stderr(&split));
        nodes.kill(victim);
        recording.wait_for_writes(or_soak(150, 500));
        nodes.restart(victim);
        nodes.wait_until_whole(3);
    }
    let node = nodes.natives[0].to_string();
    wait_for("reported", || {
        run_well(&["archive", "status"], &["--node", &node]).contains(text(&elsewhere))
    });
    wait_for("archived for long enough", || {
        std::thread::sleep(Duration::from_secs(1));
        window("ledger", options).is_some_and(|(_, until)| until >= first_second + RESTORES as u64)
    });
    wait_for("verified in the background", || {
        status("ledger", options)["verification"]["compared_partitions"].as_u64() > Some(0)
    });
    let lost_at = SystemTime::now();
    for place in 0..3 {
        nodes.kill(place);
        fs::remove_dir_all(nodes.data_dir(place)).unwrap();
    }
    let history = recording.end().await;
    assert!(!elsewhere.exists());

    run_well(&["archive", "verify"], options);
    let (from, until) = window("ledger", options).unwrap();
    assert_eq!(from, first_second, "a gap: {}", status("ledger", options));
    fs::create_dir(dir.join("new")).unwrap();
    let nodes = Nodes::start(&dir.join("new"), 3);
    nodes.init(3);
    let (client, node) = (nodes.connect_patiently().await, nodes.natives[0].to_string());
    run_well(&["restore", "ledger", "--to", "latest", "--node", &node], options);
    let latest = client.table("latest").await.unwrap();
    history.check(&latest, lost_at - RECOVERY_POINT, SystemTime::now()).await;
    for second in (from..=until).choose_multiple(&mut rand::rng(), RESTORES) {
        let name = format!("at-{second}");
        run_well(
            &["restore", "ledger", "--to", &name, "--node", &node, "--time", &utc(second)],
            options,
        );
        let time = SystemTime::UNIX_EPOCH + Duration::from_secs(second);
        history.check(&client.table(&name).await.unwrap(), time, time).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[cfg_attr(quick, ignore = "slow")]
async fn a_lost_cluster_is_restored_from_a_directory_to_any_second() {
    let Some(dir) = scratch() else { return };
    let archive = dir.path().join("archive");
    let keys = format!("url = {archive:?}\n");
    lose_a_cluster_and_restore_it(dir.path(), &keys, &["--archive", text(&archive)]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[cfg_attr(quick, ignore = "slow")]
async fn a_lost_cluster_is_restored_from_minio_to_any_second() {
    let Some(dir) = scratch() else { return };
    let Some(minio) = Minio::start(dir.path()) else { return };
    minio.enable_versioning();
    let endpoint = minio.endpoint();
    let keys = format!("url = {:?}\nendpoint = {endpoint:?}\n", minio::URL);
    let options = ["--archive", minio::URL, "--archive-endpoint", &endpoint];
    lose_a_cluster_and_restore_it(dir.path(), &keys, &options).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[cfg_attr(quick, ignore = "slow")]
async fn writes_continue_through_wrong_credentials_and_an_outage_and_only_a_full_backlog_leaves_a_gap()
 {
    let Some(dir) = scratch() else { return };
    let Some(mut minio) = Minio::start(dir.path()) else { return };
    let (file, credentials) = (dir.path().join("forebay.toml"), dir.path().join("credentials"));
    let set_secret = |secret: &str| {
        let text = format!(
            "[default]\naws_access_key_id = {AWS_KEY_ID}\naws_secret_access_key = {secret}\n"
        );
        fs::write(&credentials, text).unwrap();
    };
    smallest_config(&file, &dir.path().join("data"), 2);
    let (url, endpoint) = (minio::URL, minio.endpoint());
    let section = format!(
        "[archive]\nurl = {url:?}\nendpoint = {endpoint:?}\ncredentials = {credentials:?}\n\
         interval_seconds = 0.5\nbacklog_bytes = \"16MiB\"\n"
    );
    fs::write(&file, fs::read_to_string(&file).unwrap() + &section).unwrap();
    let check = || stdout(&forebay(&["check", "--config", text(&file)]));
    set_secret("wrong-secret");
    assert!(check().contains("BAD      archive"), "{}", check());

    let node = Node::configured(&file);
    let (client, native) = (connect(node.native()).await, node.native().to_string());
    let recording = Recording::begin(&create(&client, "ledger", 2).await);
    let large = create(&client, "large", 1).await;
    let is_failing = || node.status()["roles"][0]["health"]["state"] == "failing";
    wait_for("rejected", || is_failing() && node.said().contains("credentials"));
    recording.wait_for_writes(200);
    let maintenance_threads = || {
        let tasks = fs::read_dir(format!("/proc/{}/task", node.pid()))
            .unwrap()
            .map(|it| it.unwrap().path());
        Vec::from_iter(
            tasks.filter(|it| fs::read(it.join("comm")).is_ok_and(|it| it == b"archive-verify\n")),
        )
    };
    wait_for("maintained", || !maintenance_threads().is_empty());
    let threads = maintenance_threads();
    set_secret(AWS_SECRET);
    assert!(check().contains("good     archive"), "{}", check());
    let (from, _) = wait_until_archived("ledger", &["--node", &native]);
    wait_until_archived("large", &["--node", &native]);
    assert_eq!(maintenance_threads(), threads, "new credentials restart nothing");

    minio.kill();
    wait_for("late", || is_failing() && node.metric("forebay_archive_lag_seconds{}") >= 2);
    wait_for("on the overview", || {
        http::get(node.http(), "/overview").body.contains(": archive: ")
    });
    recording.wait_for_writes(200);
    let history = recording.end().await;
    for _ in 0..50 {
        put_patiently(&large, &Item::new().with("id", "a").with("body", vec![0_u8; 400_000])).await;
    }
    wait_for("counted", || node.metric("forebay_archive_gaps_total{}") == 1);
    minio.restart();
    wait_until_archived("large", &["--node", &native]);
    assert_eq!(status("large", &["--node", &native])["gaps"][0]["cause"], "budget");
    assert_eq!(wait_until_archived("ledger", &["--node", &native]).0, from, "no gap");
    wait_for("healthy", || !is_failing());
    run_well(&["restore", "ledger", "--to", "restored"], &["--node", &native]);
    let now = SystemTime::now();
    history.check(&client.table("restored").await.unwrap(), now, now).await;
    let log = node.stop();
    assert!(!log.contains("wrong-secret") && !log.contains(AWS_SECRET), "{log}");
}

#[test]
fn only_https_needs_cas_and_a_bundle_can_supply_them() {
    let Some(dir) = scratch() else { return };
    let (none, certificates) = (dir.path().join("none"), dir.path().join("certificates"));
    fs::create_dir(&none).unwrap();
    make_certificates(&certificates, &["store"]);
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let at = server.local_addr().unwrap();
    std::thread::spawn(move || server.incoming().for_each(drop));
    for (scheme, bundle, expected) in [
        ("https", PathBuf::new(), "install the package ca-certificates"),
        ("https", none.join("ca.pem"), "AWS_CA_BUNDLE names"),
        ("https", certificates.join("authority.pem"), "check that it is reachable"),
        ("http", PathBuf::new(), "check that it is reachable"),
    ] {
        let (mut status, endpoint) = (command(), format!("{scheme}://{at}"));
        status.args([
            "archive",
            "status",
            "--archive",
            minio::URL,
            "--archive-endpoint",
            &endpoint,
        ]);
        status.env_remove("SSL_CERT_FILE").env("SSL_CERT_DIR", &none).env("AWS_CA_BUNDLE", bundle);
        let said = stderr(&status.output().unwrap());
        assert!(said.contains(expected), "{said}");
    }
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    entries.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}

/// With the default interval, so that only a flush explains what the archive has.
#[tokio::test]
async fn dev_archives_the_last_writes_before_a_deletion_and_a_stop() {
    let Some(dir) = scratch() else { return };
    let (data, archive) = (dir.path().join("data"), dir.path().join("archive"));
    let options = ["--archive", text(&archive)];
    let node = Node::dev(&data, &options);
    let (client, native) = (connect(node.native()).await, node.native().to_string());
    let write_last = async |name: &str| {
        let table = create(&client, name, 1).await;
        wait_for("restorable", || window(name, &options).is_some());
        put_patiently(&table, &Item::new().with("id", "last")).await;
    };
    let has_last = |name: &str| {
        let verified = run_well(&["archive", "verify", name, "--json"], &options);
        serde_json::from_str::<Value>(&verified).unwrap()["tables"][0]["items"] == 1
    };
    // Both waits are bounded. On a machine that is too slow for them, the writes stay in the feeds.
    write_last("deleted").await;
    let deleting_since = Instant::now();
    delete(&client, "deleted").await;
    if !has_last("deleted") {
        assert!(deleting_since.elapsed() >= Duration::from_secs(3));
        wait_for("flushed", || has_last("deleted"));
    }
    create(&client, "skipped", 1).await;
    run_well(&["archive", "exclude", "skipped"], &["--node", &native]);
    write_last("stopped").await;
    let log = node.stop();
    assert!(has_last("stopped") || log.contains("the rest stays"), "{log}");

    // Without the option, it keeps its archive.
    let node = Node::dev(&data, &[]);
    let native = node.native().to_string();
    wait_for("archiving", || node.said().contains("archiving to"));
    assert_eq!(status("skipped", &["--node", &native])["state"], "excluded");
    assert_eq!(status("deleted", &["--node", &native])["state"], "deleted");
    run_well(&["archive", "stop", "--yes"], &["--node", &native]);
    assert_eq!(status("stopped", &["--node", &native])["state"], "stopped");
    node.stop();

    run_well(&["archive", "verify"], &options);
    let segment = files(&archive).into_iter().find(|path| text(path).contains("/log/")).unwrap();
    let mut bytes = fs::read(&segment).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&segment, bytes).unwrap();
    let output = run(&["archive", "verify"], &options);
    assert_eq!(code(&output), 17, "{}", stderr(&output));
    assert!(
        stdout(&output).contains(text(Path::new(segment.file_name().unwrap()))),
        "{}",
        stdout(&output)
    );
    fs::remove_dir_all(segment.ancestors().nth(3).unwrap().join("definitions")).unwrap();
    assert_eq!(
        run_well(&["archive", "acknowledge", "--all"], &options).matches("cleared").count(),
        1
    );
}

#[test]
fn a_node_that_sees_another_directory_writes_nothing_there() {
    let Some(dir) = scratch() else { return };
    let (archive, unmounted) = (dir.path().join("archive"), dir.path().join("unmounted"));
    let node = Node::dev(&dir.path().join("data"), &["--archive", text(&archive)]);
    let native = node.native().to_string();
    wait_for("archiving", || node.said().contains("archiving to"));
    fs::rename(&archive, &unmounted).unwrap();
    fs::create_dir(&archive).unwrap();
    wait_for("reported", || {
        run_well(&["archive", "status", "--node", &native], &[]).contains("mount the same")
    });
    run_well(&["tables", "create", "orders", "--key", "id:S", "--node", &native], &[]);
    let listed = run(&["backup", "list", "--node", &native], &[]);
    assert!(code(&listed) != 0 && stderr(&listed).contains("mount"), "{}", stderr(&listed));
    fs::remove_dir(&archive).expect("it is empty");
    fs::rename(&unmounted, &archive).unwrap();
    wait_for("restorable", || window("orders", &["--node", &native]).is_some());
    node.stop();
}

#[test]
fn the_package_and_the_images_bring_the_cas_for_s3() {
    let depends = include_str!("../Cargo.toml").lines().find(|it| it.starts_with("depends"));
    let images =
        [include_str!("../package/Containerfile"), include_str!("../package/Containerfile.source")];
    assert!(images.into_iter().chain([depends.unwrap()]).all(|it| it.contains("ca-certificates")));
}

#[tokio::test]
async fn a_folder_with_only_delete_markers_is_no_backup_table_or_cluster() {
    use forebay_archive::{ClusterId, ObjectError, Objects as _, TableKey};

    let Some(dir) = scratch() else { return };
    let Some(minio) = Minio::start(dir.path()) else { return };
    minio.enable_versioning();
    let (bucket, cluster) = (minio.bucket(), ClusterId([1; 16]));
    let archive = forebay_server::archive::open(bucket.clone());
    let paths =
        ["backup-chunks/01800000000000-0123abcd/a/b", "tables/0000000000000007/log/0000001/a"]
            .map(|path| format!("{cluster}/{path}"));
    let found = async || {
        let table = archive.table_unless_empty(TableKey { cluster, id: 7 }).await;
        let backups = archive.backups_of(cluster).unexplained().await.unwrap();
        [
            !matches!(table, Ok(None)),
            !backups.is_empty(),
            !archive.clusters().await.unwrap().is_empty(),
        ]
    };
    for path in &paths {
        bucket.put(path, vec![1]).await.unwrap();
    }
    assert_eq!(found().await, [true; 3]);
    for path in &paths {
        bucket.delete(path).await.unwrap();
        assert!(matches!(bucket.get(path).await, Err(ObjectError::NotFound)));
    }
    assert_eq!(found().await, [false; 3]);
}
