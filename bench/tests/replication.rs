//! `replication` with two real regions. `.ci/soak` has `gameday --regions`, whose time limit needs an idle machine.

use crate::support::{bench, durable_dir, forebay, numbers_after, succeeds};

#[test]
fn every_write_crosses_the_long_link_and_its_rate_is_compared_with_a_local_one() {
    let Some(_) = forebay() else { return };
    let text = succeeds(&bench("replication --delay 200 --duration 1", durable_dir().path()));
    let number = |label| numbers_after(&text, label)[0].0;
    let arrived = number("verified:");
    assert!(text.contains(&format!("{arrived} of {arrived} acknowledged")), "{text}");
    assert!(number("the last took") >= 200.0, "{text}");
    let rates: Vec<f64> = numbers_after(&text, "ms link:").iter().map(|it| it.0).collect();
    // Each step lasts at least a second.
    assert!(rates.iter().sum::<f64>() <= arrived, "{text}");
    // The printed rates are rounded.
    let (long, local) = (rates[1] + rates[2], rates[0] + rates[3]);
    let ratios = (long - 1.0) / (local + 1.0) - 0.01..=(long + 1.0) / (local - 1.0) + 0.01;
    assert!(long > 0.0 && ratios.contains(&number("link carries")), "{text}");
    assert!(number("delay plus: p50") > 0.0, "{text}");
}
