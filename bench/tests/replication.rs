//! `replication` with two real regions. `.ci/run` has `gameday --regions`, whose time limit needs an idle machine.

use crate::support::{bench, durable_dir, forebay, succeeds};

#[test]
fn a_long_link_is_compared_with_a_local_one() {
    let Some(_) = forebay() else { return };
    let text = succeeds(&bench("replication --delay 20 --duration 1", durable_dir().path()));
    assert!(text.contains("the 20 ms link carries") && text.contains("delay plus: p50"), "{text}");
}
