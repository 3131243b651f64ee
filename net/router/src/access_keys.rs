//! The cache of the cluster's access keys on MemDS servers and routers.
//!
//! ```text
//!   system group's leader ◄── "I have revision 7" ── MemDS ◄── "I have revision 7" ── router
//!                         ──► KeyList ─────────────►       ──► KeyList ─────────────►
//! ```
//!
//! Both poll, and get the complete list when it has changed. The cache is kept through any outage. Its age is the
//! time since the leader last confirmed it.
//!
//! From cluster version 17 on, the response to the same poll is a page of the
//! [access list](forebay_dynamodb::auth::AccessList), which also has the policies. A server of an older release still
//! responds with a `KeyList`, which lacks the keys that a policy could deny.
//!
//! A server that responds with pages also signals every change, so it is polled only once a second and after each
//! signal. The leader ends MemDS's long poll for tables, and MemDS announces its identity to its routers again. A poll
//! for keys is never held, because its round trip counts towards the age, and the age orders two servers' lists.

use std::collections::BTreeSet;

use forebay_core::time::Nanos;
use forebay_dynamodb::auth::{AccessAnswer, AccessKey, Change, Follower};

use crate::admin::{AdminAnswer, KeyCommand, KeyList};

/// Copies that were confirmed further apart than this are ordered by time, not by revision: a recreated
/// cluster starts without keys, at revision 0.
const CONCURRENT_NANOS: u64 = Nanos::PER_SECOND;

/// The interval between polls of a server that signals changes.
pub(crate) const SIGNALLED_POLL_NANOS: u64 = Nanos::PER_SECOND;

/// Whether the response shows that its sender has nothing new, and will signal the next change.
pub(crate) fn is_settled(answer: &AdminAnswer) -> bool {
    matches!(answer, AdminAnswer::Access(AccessAnswer::Page(page)) if page.after == page.revision)
}

/// What a server has received of both kinds of list.
#[derive(Debug, Default)]
pub(crate) struct AccessCache {
    keys: KeyCache,
    follower: Follower,
    /// Whether the access list counts, not the list of keys.
    follows: bool,
}

/// See [`AccessCache::revisions`].
pub(crate) type Revisions = (Option<(u64, bool)>, Option<u64>, bool, bool);

/// What a response changes for a verifier.
#[derive(Clone, Debug)]
pub(crate) enum Update {
    /// These keys replace everything.
    Keys(Vec<AccessKey>),
    /// These entries replace everything.
    List(Vec<Change>),
    Changes(Vec<Change>),
}

impl AccessCache {
    /// The next poll.
    pub(crate) fn poll(&self) -> KeyCommand {
        KeyCommand::Fetch { revision: self.keys.revision(), after: Some(self.follower.after()) }
    }

    /// Changes whenever the responses to routers do, apart from their age.
    pub(crate) fn revisions(&self) -> Revisions {
        let list = self.follower.list().map(|it| (it.revision(), it.lacks_secrets()));
        (list, self.keys.revision(), self.follows, self.drives_encrypted())
    }

    /// The revision of the list that counts.
    pub(crate) fn revision(&self) -> Option<u64> {
        let list = self.follower.list().filter(|_| self.follows);
        list.map(|it| it.revision()).or(self.keys.revision())
    }

    pub(crate) fn has_list(&self) -> bool {
        self.follows || self.keys.revision().is_some()
    }

    pub(crate) fn drives_encrypted(&self) -> bool {
        if self.follows { self.follower.drives_encrypted() } else { self.keys.drives_encrypted() }
    }

    pub(crate) fn age_nanos(&self, now: Nanos) -> Option<u64> {
        if self.follows { self.follower.age_nanos(now) } else { self.keys.age_nanos(now) }
    }

    /// Takes the response to a poll that was sent at `asked_at`. Also returns whether more pages follow.
    pub(crate) fn update(
        &mut self,
        answer: AdminAnswer,
        asked_at: Nanos,
        now: Nanos,
    ) -> (Option<Update>, bool) {
        let (after, followed) = (self.follower.after(), self.follows);
        let (changes, has_new_keys) = match answer {
            AdminAnswer::Keys(list) => (None, self.keys.update(list, asked_at, now).is_some()),
            AdminAnswer::Access(AccessAnswer::Page(page)) => {
                (self.follower.take(page, asked_at, now), false)
            }
            _ => return (None, false),
        };
        let is_paging = changes.is_none() && self.follower.after() > after;
        // The access list counts, unless only older servers respond and their keys have changed since. A server that
        // has never had the secrets waits for them, instead of calling all keys unknown.
        let list = self.follower.list().filter(|it| followed || !it.lacks_secrets());
        let is_outdated =
            |(own, other): (u64, u64)| own.saturating_sub(other) > 2 * CONCURRENT_NANOS;
        self.follows = list.is_some_and(|list| {
            self.keys.revision() == Some(list.revision())
                || !self
                    .follower
                    .age_nanos(now)
                    .zip(self.keys.age_nanos(now))
                    .is_some_and(is_outdated)
        });
        let update = match (list, self.follows, followed) {
            (_, true, true) => changes.map(Update::Changes),
            (Some(list), true, false) => Some(Update::List(list.changes().cloned().collect())),
            _ => self
                .keys
                .copy
                .as_ref()
                .filter(|_| has_new_keys || followed)
                .map(|it| Update::Keys(it.keys.clone())),
        };
        (update, is_paging)
    }

    /// The response to a router's poll; None before the leader's first response.
    pub(crate) fn respond(
        &self,
        revision: Option<u64>,
        after: Option<u64>,
        now: Nanos,
    ) -> Option<AdminAnswer> {
        // A list without secrets still revokes keys on the routers that have the secrets.
        let Some(list) = self.follower.list().filter(|it| self.follows || it.lacks_secrets())
        else {
            return self.keys.list(revision, now).map(AdminAnswer::Keys);
        };
        let page = self.follower.page(after.unwrap_or(u64::MAX), now)?;
        Some(match after {
            Some(_) => AdminAnswer::Access(AccessAnswer::Page(page)),
            None => AdminAnswer::Keys(KeyList {
                age_millis: page.age_millis,
                drives_encrypted: page.drives_encrypted,
                ..KeyList::undeniable(revision, page.revision, list)
            }),
        })
    }
}

/// The newest list of access keys that a server has received.
#[derive(Debug, Default)]
struct KeyCache {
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
    fn revision(&self) -> Option<u64> {
        self.copy.as_ref().map(|copy| copy.revision)
    }

    fn drives_encrypted(&self) -> bool {
        self.copy.as_ref().is_some_and(|copy| copy.drives_encrypted)
    }

    fn age_nanos(&self, now: Nanos) -> Option<u64> {
        self.copy.as_ref().map(|Copy { age: (nanos, at), .. }| nanos.saturating_add(now.since(*at)))
    }

    /// Takes the response to a request that was sent at `asked_at`. Returns the keys if they replace the former ones.
    fn update(&mut self, mut list: KeyList, asked_at: Nanos, now: Nanos) -> Option<&[AccessKey]> {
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
    fn list(&self, revision: Option<u64>, now: Nanos) -> Option<KeyList> {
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
    use forebay_dynamodb::auth::{AccessList, Entry, Grants};

    use super::*;

    fn offer(cache: &mut KeyCache, revision: u64, age_millis: u64, at_millis: u64) -> bool {
        let now = Nanos(at_millis * Nanos::PER_MILLI);
        cache
            .update(KeyList { age_millis, ..KeyList::since(None, revision, &[]) }, now, now)
            .is_some()
    }

    #[test]
    fn the_access_list_counts_until_only_older_servers_have_news() {
        let key = AccessKey::generate("app".to_owned(), Default::default(), 0, || 1);
        let entry = Entry::Key(
            key.clone(),
            Grants { policies: vec!["denies".to_owned()], ..Grants::default() },
        );
        let mut list = AccessList::default();
        list.apply(Change { name: entry.name(), revision: 7, entry: Some(entry.into()) });
        let (mut cache, at) = (AccessCache::default(), |second| Nanos(second * Nanos::PER_SECOND));
        let page = |after| AdminAnswer::Access(AccessAnswer::Page(list.page(after)));
        let keys = |revision| AdminAnswer::Keys(KeyList::since(None, revision, &[]));
        let mut update = |answer, second| cache.update(answer, at(second), at(second)).0;
        assert!(matches!(update(keys(7), 0), Some(Update::Keys(_))));
        assert!(matches!(update(page(0), 0), Some(Update::List(_))));
        assert!(update(keys(8), 1).is_none(), "the newer server is about to respond");
        assert!(matches!(update(keys(8), 3), Some(Update::Keys(_))));
        assert!(matches!(update(page(7), 4), Some(Update::List(_))));
        let Some(AdminAnswer::Keys(for_older)) = cache.respond(None, None, at(4)) else { panic!() };
        assert_eq!(
            for_older.keys,
            Some(Vec::new()),
            "an older router gets no key that a policy could deny"
        );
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
