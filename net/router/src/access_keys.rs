//! The cache of the cluster's [access list](forebay_dynamodb::auth::AccessList) on MemDS servers and routers.
//!
//! ```text
//!   system group's leader ◄── "I have revision 7" ── MemDS ◄── "I have revision 7" ── router
//!                         ──► the later changes ───►       ──► the later changes ───►
//! ```
//!
//! The cache is kept through any outage. Its age is the time since the leader last confirmed it.
//!
//! A server signals every change, so it is polled only once a second and after each signal. The leader ends MemDS's
//! long poll for tables, and MemDS announces its identity to its routers again. A poll for keys is never held, because
//! its round trip counts towards the age, and the age orders two servers' lists.

use forebay_core::time::Nanos;
use forebay_dynamodb::auth::{AccessAnswer, Change, Follower};

use crate::admin::{AdminAnswer, KeyCommand};

/// The interval between polls of a server that has nothing new.
pub(crate) const SIGNALLED_POLL_NANOS: u64 = Nanos::PER_SECOND;

/// Whether the response shows that its sender has nothing new, and will signal the next change.
pub(crate) fn is_settled(answer: &AdminAnswer) -> bool {
    matches!(answer, AdminAnswer::Access(AccessAnswer::Page(page)) if page.after == page.revision)
}

/// A server's copy of the access list.
#[derive(Debug, Default)]
pub(crate) struct AccessCache {
    pub(crate) follower: Follower,
    /// The list has had its secrets. Until then, a router waits instead of calling all keys unknown.
    is_usable: bool,
}

/// The list's revision, whether it lacks secrets, and whether all drives are encrypted.
pub(crate) type Revisions = Option<(u64, bool, bool)>;

impl AccessCache {
    /// The next poll.
    pub(crate) fn poll(&self) -> KeyCommand {
        KeyCommand::Fetch { revision: None, after: Some(self.follower.after()) }
    }

    /// Changes whenever the responses to routers do, apart from their age.
    pub(crate) fn revisions(&self) -> Revisions {
        let list = self.follower.list()?;
        Some((list.revision(), list.lacks_secrets(), self.follower.drives_encrypted()))
    }

    /// None until the list is usable, like the next.
    pub(crate) fn revision(&self) -> Option<u64> {
        self.follower.list().filter(|_| self.is_usable).map(|it| it.revision())
    }

    pub(crate) fn age_nanos(&self, now: Nanos) -> Option<u64> {
        self.follower.age_nanos(now).filter(|_| self.is_usable)
    }

    /// Takes the response to a poll that was sent at `asked_at`. Returns the changes for a verifier, and whether more
    /// pages follow.
    pub(crate) fn update(
        &mut self,
        answer: AdminAnswer,
        asked_at: Nanos,
        now: Nanos,
    ) -> (Option<Vec<Change>>, bool) {
        let AdminAnswer::Access(AccessAnswer::Page(page)) = answer else { return (None, false) };
        let after = self.follower.after();
        let mut changes = self.follower.take(page, asked_at, now);
        let is_paging = changes.is_none() && self.follower.after() > after;
        if !self.is_usable {
            let list = self.follower.list().filter(|it| !it.lacks_secrets());
            changes = list.map(|it| it.changes().cloned().collect());
            self.is_usable = changes.is_some();
        }
        (changes, is_paging)
    }
}

#[cfg(test)]
mod tests {
    use forebay_dynamodb::auth::{AccessKey, AccessList, Entry, Grants};

    use super::*;

    #[test]
    fn a_new_router_waits_for_the_secrets_and_then_gets_all_entries() {
        let key = AccessKey::generate("app".to_owned(), Default::default(), 0, || 1);
        let secret = format!("wrapped:{}", "0".repeat(200)).as_str().into();
        let lists = [AccessKey { secret, ..key.clone() }, key].map(|key| {
            let (mut list, entry) = (AccessList::default(), Entry::Key(key, Grants::default()));
            list.apply(Change { name: entry.name(), revision: 7, entry: Some(entry.into()) });
            list
        });
        let mut cache = AccessCache::default();
        let results = lists.map(|list| {
            let updates = (0..3).filter_map(|_| {
                let page = AccessAnswer::Page(list.page(cache.follower.after()));
                cache.update(AdminAnswer::Access(page), Nanos(0), Nanos(0)).0
            });
            (updates.flatten().count(), cache.revision())
        });
        assert_eq!(results, [(0, None), (1, Some(7))]);
    }
}
