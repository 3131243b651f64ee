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

use crate::admin::KeyList;

/// Copies that were confirmed further apart than this are ordered by time, not by revision: a recreated
/// cluster starts without keys, at revision 0.
const CONCURRENT_NANOS: u64 = Nanos::PER_SECOND;

/// The newest list of access keys that a server has received.
#[derive(Debug, Default)]
pub(crate) struct KeyCache {
    copy: Option<Copy>,
    /// It needs no copy, because a MemDS server that starts under a leader without the cluster key gets none.
    remaining: Option<Remaining>,
}

/// See [`KeyList::remaining`].
#[derive(Debug)]
struct Remaining {
    revision: u64,
    ids: BTreeSet<String>,
    asked_at: Nanos,
}

#[derive(Debug)]
struct Copy {
    revision: u64,
    keys: Vec<AccessKey>,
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
        // A later confirmation outdates the ids, even a recreated cluster's with a lower revision.
        self.remaining
            .take_if(|it| now.since(it.asked_at).saturating_sub(age_nanos) > CONCURRENT_NANOS);
        if let Some((revision, ids)) = list.remaining.take()
            && self.remaining.as_ref().is_none_or(|known| known.revision <= revision)
        {
            self.remaining = Some(Remaining { revision, ids, asked_at });
        }
        let is_replaced = self.replace(list, age_nanos, now);
        let copy = self.copy.as_mut()?;
        let count = copy.keys.len();
        self.remaining.take_if(|it| it.revision <= copy.revision);
        if let Some(remaining) = &self.remaining {
            copy.keys.retain(|key| remaining.ids.contains(&key.info.id));
        }
        (is_replaced || copy.keys.len() < count).then_some(&copy.keys[..])
    }

    /// Confirms the copy, or replaces it with a newer list and returns true.
    fn replace(&mut self, list: KeyList, age_nanos: u64, now: Nanos) -> bool {
        if let Some(own_age_nanos) = self.age_nanos(now)
            && let Some(copy) = &mut self.copy
        {
            if list.revision == copy.revision {
                copy.age = (age_nanos.min(own_age_nanos), now);
                return false;
            }
            let is_newer = match age_nanos.abs_diff(own_age_nanos) > CONCURRENT_NANOS {
                true => age_nanos < own_age_nanos,
                false => list.revision > copy.revision,
            };
            if !is_newer {
                return false;
            }
        }
        let KeyList { revision, keys: Some(keys), drives_encrypted, .. } = list else {
            return false;
        };
        self.copy = Some(Copy { revision, keys, drives_encrypted, age: (age_nanos, now) });
        true
    }

    /// The response to a router that has `revision`; None before the leader's first response.
    pub(crate) fn list(&self, revision: Option<u64>, now: Nanos) -> Option<KeyList> {
        let (list, age_nanos) = match self.copy.as_ref().zip(self.age_nanos(now)) {
            Some((copy, age)) => (KeyList::since(revision, copy.revision, &copy.keys), age),
            None => {
                let known = self.remaining.as_ref()?;
                (
                    KeyList::since(Some(known.revision), known.revision, &[]),
                    now.since(known.asked_at),
                )
            }
        };
        Some(KeyList {
            age_millis: age_nanos.div_ceil(Nanos::PER_MILLI),
            remaining: self.remaining.as_ref().map(|it| (it.revision, it.ids.clone())),
            drives_encrypted: self.drives_encrypted(),
            ..list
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
    fn such_a_revocation_passes_through_a_restarted_or_lagging_server() {
        let keys =
            [1, 2].map(|it: u8| AccessKey::generate(it.to_string(), Default::default(), 0, || it));
        let (now, later) = (Nanos(0), Nanos(9 * Nanos::PER_SECOND));
        for cached in [None, Some(6)] {
            let (mut memds, mut router) = (KeyCache::default(), KeyCache::default());
            router.update(KeyList::since(None, 7, &keys), now, now);
            if let Some(revision) = cached {
                memds.update(KeyList::since(None, revision, &keys), now, now);
            }
            memds.update(KeyList::without_secrets(cached, 8, &keys[1..]), now, now);
            let list = memds.list(Some(7), now).unwrap();
            assert_eq!(router.update(list, now, now), Some(&keys[1..]), "{cached:?}");
            let recreated = KeyList::since(None, 2, &keys);
            assert_eq!(memds.update(recreated, later, later), Some(&keys[..]));
        }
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
