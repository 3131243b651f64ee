//! Tests bulk loads that verify their ledger afterwards.

use crate::support::{bench, dev, durable_dir, fails, succeeds};

#[test]
fn a_load_keeps_a_ledger_reads_it_back_and_says_how_long_nothing_succeeded() {
    let dir = durable_dir();
    let options = "--memory 64MiB --log 64MiB --no-pin";
    let Some(node) = dev("io_uring", options, dir.path()) else { return };
    let load = format!("load --target forebay://{} --records 3k", node.native());
    let kept = format!("{load} --value-sizes uniform:20-3000 --ledger noted");
    let said = succeeds(&bench(&format!("{kept} --verify"), dir.path()));
    assert!(said.contains("longest gap without a success"), "{said}");
    assert!(
        said.contains("verified 3000 acknowledged keys: 0 hold a later put, 0 missing"),
        "{said}"
    );
    // A second load is a later one, also by a file that knows only the first.
    let verify = format!("verify-ledger --target forebay://{} --ledger first", node.native());
    std::fs::copy(dir.path().join("noted"), dir.path().join("first")).unwrap();
    succeeds(&bench(&kept, dir.path()));
    let said = succeeds(&bench(&verify, dir.path()));
    assert!(said.contains("3000 hold a later put"), "{said}");
    // Values of others are not what was acknowledged.
    succeeds(&bench(&load, dir.path()));
    let words = fails(&bench(&verify, dir.path()), 1);
    assert!(words.contains("3000"), "{words}");
    let words = fails(&bench(&format!("{load} --value-bytes 19 --ledger x"), dir.path()), 2);
    assert!(words.contains("at least 20 bytes"), "{words}");
}
