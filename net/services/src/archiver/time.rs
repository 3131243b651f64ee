//! The cluster's time for the archiver, whose node may have a wrong clock (**Rule (checked clock)**).

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use forebay_archive::{Archive, Error, LocalBoxFuture, Runtime, Scratch, micros, timeout};
use forebay_core::clock::SKEW_MICROS_MAX;
use forebay_core::message::list_feeds;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

use super::Shards;

/// How long to wait for a shard's reply.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// A runtime whose wall clock is the one by which the shards expire data.
pub(super) struct ClusterTime {
    host: Rc<dyn Runtime>,
    /// The shards' time, and when it was reported.
    reported: Cell<Option<(u64, Duration)>>,
}

impl ClusterTime {
    /// Replaces the archive's clock. It shows the host's time until a shard has reported its own.
    pub(super) fn install(archive: &mut Archive) -> Rc<ClusterTime> {
        let time = Rc::new(ClusterTime { host: archive.runtime().clone(), reported: None.into() });
        archive.store.runtime = time.clone();
        time
    }

    /// Takes the time in a shard's list of feeds.
    pub(super) fn set(&self, now_micros: u64) {
        self.reported.set(Some((now_micros, self.elapsed())));
    }

    /// Takes the earliest time of a majority of the shards.
    pub(super) async fn synchronize(&self, cluster: &Shards) -> Result<(), Error> {
        let read = async |shard| {
            let reply =
                timeout(self, REQUEST_TIMEOUT, list_feeds(u64::MAX, |it| cluster.feed(shard, it)));
            Some(reply.await?.ok()?.now_micros)
        };
        let replies: FuturesUnordered<_> = cluster.shards().into_iter().map(read).collect();
        let majority = replies.len() / 2 + 1;
        let times: Vec<u64> = replies.filter_map(std::future::ready).take(majority).collect().await;
        let silent = || Error::Behind("no shard has reported the time".into());
        times.into_iter().min().map(|it| self.set(it)).ok_or_else(silent)
    }
}

impl Runtime for ClusterTime {
    fn now_micros(&self) -> u64 {
        let own = self.host.now_micros();
        let theirs = self.reported.get().map(|(time, at)| time + micros(self.elapsed() - at));
        // A correct clock is more exact than a reply that took a while.
        theirs.filter(|it| it.abs_diff(own) > SKEW_MICROS_MAX / 2).unwrap_or(own)
    }

    fn elapsed(&self) -> Duration {
        self.host.elapsed()
    }

    fn sleep(&self, duration: Duration) -> LocalBoxFuture<'_, ()> {
        self.host.sleep(duration)
    }

    fn random(&self) -> u64 {
        self.host.random()
    }

    fn scratch(&self) -> std::io::Result<Box<dyn Scratch>> {
        self.host.scratch()
    }
}
