//! The cache of the cluster's access keys on MemDS servers and routers.
//!
//! ```text
//!   system group's leader ◄── "I have revision 7" ── MemDS ◄── "I have revision 7" ── router
//!                         ──► KeyList ─────────────►       ──► KeyList ─────────────►
//! ```
//!
//! Both poll at a fixed rate, and get the complete list when it has changed. The cache is kept through any outage.
//! Its age is the time since the leader last confirmed it.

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
        list: KeyList,
        asked_at: Nanos,
        now: Nanos,
    ) -> Option<&[AccessKey]> {
        let age_nanos =
            list.age_millis.saturating_mul(Nanos::PER_MILLI).saturating_add(now.since(asked_at));
        if let Some(own_age_nanos) = self.age_nanos(now)
            && let Some(copy) = &mut self.copy
        {
            if list.revision == copy.revision {
                copy.age = (age_nanos.min(own_age_nanos), now);
                return None;
            }
            let is_newer = match age_nanos.abs_diff(own_age_nanos) > CONCURRENT_NANOS {
                true => age_nanos < own_age_nanos,
                false => list.revision > copy.revision,
            };
            if !is_newer {
                return None;
            }
        }
        let copy = Copy {
            revision: list.revision,
            keys: list.keys?,
            drives_encrypted: list.drives_encrypted,
            age: (age_nanos, now),
        };
        Some(&self.copy.insert(copy).keys)
    }

    /// The response to a router that has `revision`; None before the first list.
    pub(crate) fn list(&self, revision: Option<u64>, now: Nanos) -> Option<KeyList> {
        let (copy, age_nanos) = self.copy.as_ref().zip(self.age_nanos(now))?;
        let age_millis = age_nanos.div_ceil(Nanos::PER_MILLI);
        Some(KeyList {
            age_millis,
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
            .update(
                KeyList { revision, age_millis, keys: Some(Vec::new()), drives_encrypted: false },
                now,
                now,
            )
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
            KeyList { revision: 7, age_millis: 10, keys: None, drives_encrypted: false },
            at(400),
            at(450),
        );
        offer(&mut cache, 7, 9_000, 460);
        assert_eq!(cache.age_nanos(at(500)), Some(110 * Nanos::PER_MILLI));
    }
}
