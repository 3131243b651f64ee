//! Runs the jobs that the partitions led here need, as their statuses change.

use std::collections::BTreeMap;

use futures_util::future::join;

use super::JobSet;
use crate::runtime::client::Result;
use crate::runtime::cluster::Partition;
use crate::runtime::led::Led;

impl Led {
    /// Runs `task` with a group and each key that is `due` for it, until the key is due no more. A split, or a move to
    /// another shard, restarts the task. So does the next change after it has ended. Never returns.
    pub(crate) async fn run_jobs<K: Clone + Ord, F: Future<Output = Result<()>>>(
        &self,
        due: impl Fn(&Partition) -> Vec<K>,
        task: impl Fn(u64, K) -> F,
    ) {
        let (inbox, set, mut started) = (self.subscribe(), JobSet::default(), BTreeMap::new());
        let keys_of = |it: &Partition| {
            Vec::from_iter(due(it).into_iter().map(|key| (it.group, key, it.shard, it.end.clone())))
        };
        let follow = async {
            loop {
                inbox.changed().await;
                for group in inbox.take() {
                    let keys = self.get(group).map(|it| keys_of(&it)).unwrap_or_default();
                    let before: Vec<_> = started.remove(&group).unwrap_or_default();
                    before.iter().filter(|key| !keys.contains(key)).for_each(|key| set.cancel(key));
                    keys.iter().cloned().for_each(|key| set.start(key));
                    started.extend((!keys.is_empty()).then_some((group, keys)));
                }
            }
        };
        let task = &task;
        let tasks = set.run(|(group, key, _, _)| async move { _ = task(group, key).await });
        let _: ((), ()) = join(follow, tasks).await;
    }
}
