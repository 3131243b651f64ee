//! The archive that a stored directory has from format 9 on.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use forebay_core::item::Item;
use forebay_net::client::Client;

use super::security::key_options;
use super::{addresses, all_items};
use crate::support::nodes::PATIENCE;
use crate::support::process::{Node, command, stderr, stdout};

/// Beside `data`. A cluster stores its archive's absolute path, and this one holds wherever the two are unpacked.
pub(super) const URL: &str = "/proc/self/cwd/archive";
/// The table that is backed up after its last write, and the backup's name.
pub(super) const BACKUP: [&str; 2] = ["visits", "stored"];

/// Runs `forebay ARGUMENTS` in `dir`, and expects success.
fn run(dir: &Path, arguments: &[&str]) -> String {
    let output =
        command().current_dir(dir).args(arguments).args(key_options(dir)).output().unwrap();
    assert!(output.status.success(), "{arguments:?}: {}{}", stdout(&output), stderr(&output));
    stdout(&output)
}

async fn scan(client: &Client, name: &str) -> Vec<Item> {
    let table = client.table(name).await.expect("it is there");
    all_items(table.scan()).await
}

/// Whether the idle table `blobs` is restorable beyond its newest segment, which takes a heartbeat.
pub(super) fn relies_on_heartbeat(dir: &Path) -> bool {
    let status = run(dir, &["archive", "status", "blobs", "--json", "--archive", URL]);
    let status: serde_json::Value = serde_json::from_str(&status).unwrap();
    let table = &status["tables"][0];
    let window = table["windows"].as_array().and_then(|it| it.last());
    let until_micros = window.and_then(|it| it["until_unix_micros"].as_u64());
    let segments = format!("*/tables/{}/log/*", table["id"].as_str().unwrap());
    let mut find = Command::new("find");
    find.arg(dir.join("archive")).args(["-type", "f", "-path", &segments, "-printf", "%f\n"]);
    let names = stdout(&find.output().expect("find is there"));
    let newest = names.lines().filter_map(|it| it.split_once('-')?.0.parse::<u64>().ok()).max();
    newest.is_some() && until_micros > newest
}

/// Reads every object, without a cluster.
pub(super) fn verify(dir: &Path) {
    run(dir, &["archive", "verify", "--archive", URL]);
}

/// The backup equals its table, and the archive continues with the backlog that the data directory held.
pub(super) async fn check_restores(dir: &Path, node: &Node, client: &Client) {
    let address = addresses(node, "native")[0].to_string();
    let restore = async |source: &str, copy: &str, options: &[&str]| {
        run(dir, &[&["restore", source, "--to", copy, "--node", &address], options].concat());
        scan(client, copy).await == scan(client, source).await
    };
    let [table, backup] = BACKUP;
    assert!(restore(table, "from-backup", &["--backup", backup]).await);
    assert!(restore("blobs", "from-log", &[]).await);
    // The last writes of this table arrive once the node has archived its backlog.
    let begun = Instant::now();
    while !restore("mixed", &format!("after-{}", begun.elapsed().as_millis()), &[]).await {
        assert!(begun.elapsed() < PATIENCE, "the archive lacks the last writes");
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
}
