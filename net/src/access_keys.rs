//! The cache of the cluster's access keys on MemDS servers and routers.
//!
//! ```text
//!   system group's leader ◄── "I have revision 7" ── MemDS ◄── "I have revision 7" ── router
//!                         ──► KeyList ─────────────►       ──► KeyList ─────────────►
//! ```
//!
//! Both poll at a fixed rate, and get the complete list when it has changed. The cache is kept through any outage.
//! Its age is the time since the leader last confirmed it.

use std::collections::BTreeSet;

use forebay_core::time::Nanos;
use forebay_dynamodb::auth::AccessKey;

use crate::replication::KeyList;

/// Copies that were confirmed further apart than this are ordered by time, not by revision: a recreated
/// cluster starts without keys, at revision 0.
const CONCURRENT_NANOS: u64 = Nanos::PER_SECOND;

/// See the module's docs.
#[derive(Debug, Default)]
pub(crate) struct KeyCache {
    copy: Option<Copy>,
}

#[derive(Debug)]
struct Copy {
    revision: u64,
    keys: Vec<AccessKey>,
    /// See [`KeyList::remaining`].
    remaining: Option<(u64, BTreeSet<String>)>,
    drives_encrypted: bool,
    /// The copy had this age at that time. A clock that has just started cannot name an earlier moment.
    age: (u64, Nanos),
}

impl KeyCache {
    /// None before the first list.
    pub(crate) fn revision(&self) -> Option<u64> {
        self.copy.as_ref().map(|copy| copy.revision)
    }

    pub(crate) fn drives_encrypted(&self) -> bool {
        self.copy.as_ref().is_some_and(|copy| copy.drives_encrypted)
    }

    pub(crate) fn age_nanos(&self, now: Nanos) -> Option<u64> {
        self.copy.as_ref().map(|Copy { age: (nanos, at), .. }| nanos.saturating_add(now.since(*at)))
    }

    /// Takes the response to a request that was sent at `asked_at`. Returns the keys if they replace the former ones.
    pub(crate) fn update(
        &mut self,
        mut list: KeyList,
        asked_at: Nanos,
        now: Nanos,
    ) -> Option<&[AccessKey]> {
        let age_nanos =
            list.age_millis.saturating_mul(Nanos::PER_MILLI).saturating_add(now.since(asked_at));
        if let Some(own_age_nanos) = self.age_nanos(now)
            && let Some(copy) = &mut self.copy
        {
            let is_newer = match age_nanos.abs_diff(own_age_nanos) > CONCURRENT_NANOS {
                true => age_nanos < own_age_nanos,
                false => list.revision > copy.revision,
            };
            if list.revision == copy.revision {
                copy.age = (age_nanos.min(own_age_nanos), now);
                list.keys = None;
            } else if !is_newer {
                return None;
            }
            // A lower revision is a recreated cluster's.
            let known = copy.remaining.take().filter(|_| list.revision >= copy.revision);
            list.remaining = list.remaining.max(known);
        }
        let KeyList { revision, keys, remaining, drives_encrypted, .. } = list;
        let is_replaced = keys.is_some();
        if let Some(keys) = keys {
            let age = (age_nanos, now);
            self.copy = Some(Copy { revision, keys, remaining: None, drives_encrypted, age });
        }
        let copy = self.copy.as_mut()?;
        let count = copy.keys.len();
        copy.remaining = remaining.filter(|(revision, _)| *revision > copy.revision);
        if let Some((_, ids)) = &copy.remaining {
            copy.keys.retain(|key| ids.contains(&key.info.id));
        }
        (is_replaced || copy.keys.len() < count).then_some(&copy.keys[..])
    }

    /// The response to a router that has `revision`; None before the first list.
    pub(crate) fn list(&self, revision: Option<u64>, now: Nanos) -> Option<KeyList> {
        let (copy, age_nanos) = self.copy.as_ref().zip(self.age_nanos(now))?;
        let age_millis = age_nanos.div_ceil(Nanos::PER_MILLI);
        Some(KeyList {
            age_millis,
            remaining: copy.remaining.clone(),
            drives_encrypted: copy.drives_encrypted,
            ..KeyList::since(revision, copy.revision, &copy.keys)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn offer(cache: &mut KeyCache, revision: u64, age_millis: u64, at_millis: u64) -> bool {
        let now = Nanos(at_millis * Nanos::PER_MILLI);
        cache
            .update(KeyList { age_millis, ..KeyList::since(None, revision, &[]) }, now, now)
            .is_some()
    }

    #[test]
    fn a_revoked_key_does_not_return_from_a_server_that_lags() {
        let mut cache = KeyCache::default();
        assert!(offer(&mut cache, 7, 0, 100) && offer(&mut cache, 8, 200, 400));
        assert!(!offer(&mut cache, 7, 0, 401), "read before the change, and delivered after it");
        assert!(!offer(&mut cache, 7, 60_000, 60_100), "its server is cut off");
        assert_eq!(cache.revision(), Some(8));
    }

    #[test]
    fn a_leader_without_the_cluster_key_still_revokes() {
        let keys = [1, 2, 3]
            .map(|it: u8| AccessKey::generate(it.to_string(), Default::default(), 0, || it));
        let (mut memds, mut router, now) = (KeyCache::default(), KeyCache::default(), Nanos(0));
        let mut publish = |list, router: &mut KeyCache| {
            memds.update(list, now, now);
            router.update(memds.list(router.revision(), now)?, now, now).map(<[_]>::to_vec)
        };
        assert_eq!(publish(KeyList::without_secrets(None, 6, &keys[..2]), &mut router), None);
        assert_eq!(publish(KeyList::since(None, 6, &keys[..2]), &mut router).unwrap(), keys[..2]);
        let revoking = KeyList::without_secrets(Some(6), 8, &keys[1..]);
        assert_eq!(publish(revoking.clone(), &mut router).unwrap(), keys[1..2]);
        assert_eq!(publish(revoking, &mut router), None);
        let lagging = KeyList::since(Some(6), 7, &keys);
        assert_eq!(router.update(lagging, now, now), Some(&keys[1..]));
        assert_eq!(publish(KeyList::since(Some(6), 9, &keys), &mut router).unwrap(), keys);
    }

    #[test]
    fn the_keys_of_a_replaced_cluster_go_and_stay_gone() {
        let mut cache = KeyCache::default();
        assert!(offer(&mut cache, 7, 0, 100) && offer(&mut cache, 0, 0, 9_000));
        assert!(!offer(&mut cache, 7, 9_000, 9_100));
    }

    #[test]
    fn the_age_counts_from_the_leaders_last_confirmation() {
        let (mut cache, at) = (KeyCache::default(), |millis| Nanos(millis * Nanos::PER_MILLI));
        assert_eq!(cache.list(None, at(0)), None);
        offer(&mut cache, 7, 5_000, 100);
        assert_eq!(
            cache.list(Some(7), at(300)).map(|it| (it.age_millis, it.keys)),
            Some((5_200, None))
        );
        cache.update(
            KeyList { age_millis: 10, ..KeyList::since(Some(7), 7, &[]) },
            at(400),
            at(450),
        );
        offer(&mut cache, 7, 9_000, 460);
        assert_eq!(cache.age_nanos(at(500)), Some(110 * Nanos::PER_MILLI));
    }
}
