//! Compares the cluster's time with that of each region with which a partition led here shares a table.
//!
//! The result is only for operators. [`TtlChecks`](super::TtlChecks) reads the peers' clocks by itself.

use std::time::Duration;

use forebay_core::clock::SKEW_MICROS_MAX;
use forebay_core::message::ChangeRequest;
use forebay_core::size::duration;
use futures_util::future::join;

use super::Remotes;
use crate::runtime::client::Client;
use crate::runtime::cluster::Partition;
use crate::runtime::led::Led;
use crate::runtime::scheduler::JobSet;

const INTERVAL: Duration = Duration::from_secs(10);

fn peer_regions(partition: &Partition) -> impl Iterator<Item = &str> {
    partition.regions().into_iter().flat_map(|it| it.peers()).map(|(region, _)| region)
}

/// Keeps [`Led::clock_problems`] current. Never returns.
pub(crate) async fn run(client: &Client, led: &Led) {
    let (inbox, regions, remotes) = (led.subscribe(), JobSet::default(), &Remotes::default());
    let follow = async {
        loop {
            inbox.changed().await;
            for partition in inbox.take().into_iter().filter_map(|it| led.get(it).ok()) {
                peer_regions(&partition).for_each(|it| regions.start(it.to_owned()));
            }
        }
    };
    let watch = |region: String| async move {
        let is_shared = || led.all().values().any(|it| peer_regions(it).any(|it| it == region));
        while is_shared() {
            let found = compare(client, remotes, &region).await;
            note(led, &region, found);
            client.runtime.sleep(INTERVAL).await;
        }
        note(led, &region, None);
    };
    let _: ((), ()) = join(follow, regions.run(watch)).await;
}

fn note(led: &Led, region: &str, problem: Option<String>) {
    let mut problems = led.clock_problems.borrow_mut();
    let was_known = problems.remove(region).is_some();
    if let Some(problem) = problem {
        if !was_known {
            tracing::warn!("{problem}");
        }
        problems.insert(region.to_owned(), problem);
    }
}

/// Describes the skew, if there is one.
async fn compare(local: &Client, remotes: &Remotes, region: &str) -> Option<String> {
    let (remote, began) = (remotes.get(local, region).ok()?, local.runtime.elapsed());
    let (its_micros, own_micros) = (read_clock(&remote).await?, read_clock(local).await?);
    describe_skew(region, its_micros, own_micros, local.runtime.elapsed() - began)
}

/// Any shard will do, because each has checked its clock against its cluster's (**Rule (checked clock)**).
async fn read_clock(client: &Client) -> Option<u64> {
    let list = |shard| client.call(shard, ChangeRequest::List { tables: vec![0] });
    let mut shards = client.cluster.all_shards();
    // A dead node makes a comparison slow, and so inexact. It must not come first every time.
    let first = (client.runtime.random() as usize).checked_rem(shards.len())?;
    shards.rotate_left(first);
    for shard in shards {
        if let Ok(reply) = list(shard).await {
            return Some(reply.now_micros);
        }
    }
    None
}

/// The two clocks were read up to `delay` apart.
fn describe_skew(
    region: &str,
    its_micros: u64,
    own_micros: u64,
    delay: Duration,
) -> Option<String> {
    let skew_micros = its_micros.abs_diff(own_micros);
    (skew_micros > SKEW_MICROS_MAX + delay.as_micros() as u64).then(|| {
        let side = if its_micros > own_micros { "ahead of" } else { "behind" };
        format!(
            "the clocks of the region {region} are {} {side} this cluster's, so global tables expire items by the \
             earlier time; fix the time synchronization",
            duration(skew_micros as f64 / 1e6)
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_skew_is_named_unless_a_slow_link_explains_it() {
        let skew = |its_seconds: u64, delay_seconds| {
            let delay = Duration::from_secs(delay_seconds);
            describe_skew("us", its_seconds * 1_000_000, 100_000_000, delay)
        };
        assert_eq!([skew(102, 0), skew(96, 2)], [None, None]);
        assert!(skew(103, 0).unwrap().contains("ahead of"));
        assert!(skew(95, 2).unwrap().contains("behind"));
    }
}
