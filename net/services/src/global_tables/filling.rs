//! Lets only the oldest replica fill a new one. The others begin their copies afterwards, and find little to send.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use forebay_archive::Definition;
use forebay_core::global::{Member, Regions, Replicas};
use tokio::sync::Mutex;

use super::Remotes;
use crate::runtime::client::Client;
use crate::runtime::cluster::{Partition, cover_all};
use crate::runtime::{Reply, Request};

/// How often a table's replicas are looked up while its copies wait.
pub(super) const LOOKUP_INTERVAL: Duration = Duration::from_millis(500);

/// How often they check that all of the oldest replica's partitions respond.
const SURVEY_INTERVAL: Duration = Duration::from_secs(15);
/// They wait no longer once that check, or the lookup, has not succeeded for so long.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// By table id. A table's partitions share their lookups.
#[derive(Default)]
pub(super) struct Filling(RefCell<BTreeMap<u64, Rc<Mutex<Watch>>>>);

#[derive(Default)]
struct Watch {
    replicas: Option<Replicas>,
    lookup_at: Duration,
    survey_at: Duration,
    /// When the oldest replica last responded, or else when the wait began.
    heard_at: Duration,
}

/// The oldest replica, unless that is this one or `peer`.
fn other_source(regions: &Regions, peer: u64) -> Option<&Member> {
    let oldest =
        regions.members.values().filter(|it| !it.is_removed).min_by_key(|it| it.incarnation);
    oldest.filter(|it| it.table != Some(regions.table) && it.table != Some(peer))
}

/// A resynchronization or a removal needs all copies, and may keep the new replica from opening. So no copy waits then.
fn waits(replicas: &Replicas, peer: u64) -> bool {
    !replicas.filled.contains(&peer)
        && other_source(&replicas.regions, peer).is_some_and(|it| replicas.is_filled(it))
        && !replicas.has_removal()
        && !replicas.regions.members.keys().any(|it| replicas.is_resyncing(it))
}

impl Filling {
    /// Whether the partition's copy to this peer should wait.
    pub(super) async fn should_wait(
        &self,
        (local, remotes): (&Client, &Remotes),
        partition: &Partition,
        peer: u64,
    ) -> bool {
        let Some(regions) = partition.regions() else { return false };
        let Some(source) = other_source(regions, peer).and_then(|it| it.table) else {
            return false;
        };
        let now = local.runtime.elapsed();
        self.0
            .borrow_mut()
            .retain(|_, it| !it.try_lock().is_ok_and(|it| now > it.lookup_at + SURVEY_INTERVAL));
        let new = || Rc::new(Mutex::new(Watch { heard_at: now, ..Watch::default() }));
        let watch = Rc::clone(self.0.borrow_mut().entry(partition.table).or_insert_with(new));
        let mut watch = watch.lock().await;
        if now >= watch.lookup_at {
            if let Ok(Reply::Settings(item)) =
                local.call_system(Request::Settings(&partition.table_name)).await
            {
                watch.replicas =
                    Definition::from_bytes(&item).and_then(|it| it.settings.feature_state.replicas);
            }
            watch.lookup_at = local.runtime.elapsed() + LOOKUP_INTERVAL;
        }
        let is_wanted = watch.replicas.as_ref().map(|it| waits(it, peer));
        if is_wanted == Some(true)
            && now >= watch.survey_at.max(watch.heard_at + SURVEY_INTERVAL)
            && let Some(Ok(remote)) = regions.region_of(source).map(|it| remotes.get(local, it))
        {
            if cover_all(&remote.survey(&[source], |found| cover_all(found)).await) {
                watch.heard_at = now;
            }
            watch.lookup_at = local.runtime.elapsed();
            watch.survey_at = watch.lookup_at + SURVEY_INTERVAL;
        }
        is_wanted != Some(false) && now < watch.heard_at + SILENCE_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::super::round::tests::replica;
    use super::*;

    #[test]
    fn the_second_replica_waits_only_while_an_intact_first_one_fills_the_third() {
        assert!(
            !waits(&replica(1, 3), 3) && !waits(&replica(2, 3), 1) && !waits(&replica(3, 3), 2)
        );
        let waits_after = |change: fn(&mut Replicas)| {
            let mut second = replica(2, 3);
            change(&mut second);
            waits(&second, 3)
        };
        assert!(waits_after(|_| {}));
        assert!(!waits_after(|it| _ = it.filled.insert(3)));
        assert!(!waits_after(|it| it.regions.members.get_mut("1").unwrap().is_removed = true));
        assert!(!waits_after(
            |it| it.peers.entry("1".into()).or_default().observed.is_resyncing = true
        ));
    }
}
