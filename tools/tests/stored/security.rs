//! What a stored directory has from format 13 on: an audit log, certificates' rights, and in two cases a cluster key.

use std::path::Path;

use super::{addresses, archive};
use crate::support::nodes::wait_for;
use crate::support::process::{Node, command, stdout};

/// Beside `data`.
pub(super) const KEY_FILE: &str = "cluster-key";

/// What a command that runs in `dir` needs for the archive.
pub(super) fn key_options(dir: &Path) -> &'static [&'static str] {
    if dir.join(KEY_FILE).exists() { &["--cluster-key", KEY_FILE] } else { &[] }
}

pub(super) fn check(dir: &Path, node: &Node) {
    let (address, key) = (addresses(node, "native")[0].to_string(), key_options(dir).join(" "));
    let shows = |line: &str, words: &[&str]| {
        wait_for(&format!("`{line}` shows {words:?}"), || {
            let mut program = command();
            program.current_dir(dir).env("FOREBAY_NODE", &address).args(line.split_whitespace());
            let output = program.output().unwrap();
            output.status.success() && words.iter().all(|it| stdout(&output).contains(it))
        });
    };
    shows("audit --table gone", &["CreateTable", "DeleteTable"]);
    shows(&format!("audit --archive {} {key}", archive::URL), &["CreateKey", "RevokeCertificate"]);
    shows("admin rights list", &["client.shop: read v*", "client.old: revoked"]);
    // Unpacked files are copies, so the archive forks, and copies the tables again.
    for table in ["blobs", "mixed"] {
        shows(&format!("export {table} - --time now {key}"), &["Item"]);
    }
}
