//! The access list: all keys, roles, policies and issuers, as one list that is copied by differences.
//!
//! ```text
//!   system group's leader ◄── "what follows revision 7?" ── MemDS ◄── the same ── router
//!                         ──► AccessPage ─────────────────►       ──────────────►
//! ```
//!
//! Every change has a revision of its own, and a deletion leaves a tombstone. A [`Follower`] applies pages only if the
//! result has the sender's digest, and otherwise reads the list from its start. That covers a dropped tombstone, a
//! recovery that has lost changes, and a replaced cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use forebay_core::random;
use forebay_core::time::Nanos;
use serde::{Deserialize, Serialize};

use super::{AccessKey, Entry, Grants};

/// The tombstones that a list keeps.
pub const TOMBSTONES_MAX: usize = 1024;
/// The most changes in one page. Policies count by their length too.
const PAGE_CHANGES_MAX: usize = 256;
/// Lists that were confirmed further apart than this are ordered by time, not by revision, because a replaced cluster's
/// revisions may be lower.
const CONCURRENT_NANOS: u64 = Nanos::PER_SECOND;

/// The last change of one entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// See [`Entry::name`].
    pub name: String,
    /// A number that grows with every change of the list, and follows the wall clock.
    pub revision: u64,
    /// None after a deletion.
    pub entry: Option<Arc<Entry>>,
}

impl Change {
    fn digest(&self) -> u64 {
        if self.entry.is_some() { random::next(&mut { self.revision }) } else { 0 }
    }

    fn lacks_secret(&self) -> bool {
        self.entry.as_deref().is_some_and(Entry::lacks_secret)
    }

    /// The change's share of a page.
    fn weight(&self) -> usize {
        1 + match self.entry.as_deref() {
            Some(Entry::Policy(it)) => it.document.text.len(),
            Some(Entry::Resource(it)) => it.document.text.len(),
            Some(Entry::Role(it, _)) => it.trust.text.len(),
            Some(Entry::Issuer(it)) => it.keys.len(),
            Some(Entry::Tags(it)) => {
                let policy = it.deleted.as_ref().and_then(|it| it.policy.as_ref());
                let tags = it.tags.iter().map(|it| it.0.len() + it.1.len());
                tags.chain(policy.map(|it| it.text.len())).sum()
            }
            _ => 0,
        } / 512
    }
}

/// The changes that follow a revision, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessPage {
    /// The revision that the caller has asked with.
    pub after: u64,
    /// The revision of the sender's list. The page is the last if it reaches that.
    pub revision: u64,
    /// The digest of the sender's list.
    pub digest: u64,
    /// The changes.
    pub changes: Vec<Change>,
    /// How long ago the system group's leader confirmed the sender's list.
    pub age_millis: u64,
    /// Whether some secrets in the sender's list are wrapped.
    pub lacks_secrets: bool,
    /// Whether the drives of all nodes are encrypted.
    pub drives_encrypted: bool,
}

impl AccessPage {
    /// The page with empty secrets, for operators.
    #[must_use]
    pub fn without_secrets(mut self) -> AccessPage {
        for entry in self.changes.iter_mut().flat_map(|it| &mut it.entry) {
            if !entry.secrets().is_empty() {
                Arc::make_mut(entry).secrets_mut().1.fill("".into());
            }
        }
        self
    }

    /// The revision to ask with next. None if this page is the last.
    #[must_use]
    pub fn next(&self) -> Option<u64> {
        self.changes.last().map(|it| it.revision).filter(|it| *it < self.revision)
    }
}

/// The entries, and the most recent tombstones.
#[derive(Clone, Debug, Default)]
pub struct AccessList {
    revisions: BTreeMap<String, u64>,
    changes: BTreeMap<u64, Change>,
    tombstones: BTreeSet<u64>,
    digest: u64,
    /// The number of entries with wrapped secrets.
    wrapped: usize,
}

impl AccessList {
    /// The revision of the last change; 0 before the first.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.changes.last_key_value().map_or(0, |it| *it.0)
    }

    /// The number of entries.
    #[must_use]
    pub fn entry_count(&self) -> usize {
        self.changes.len() - self.tombstones.len()
    }

    /// Whether some secrets are wrapped.
    #[must_use]
    pub fn lacks_secrets(&self) -> bool {
        self.wrapped > 0
    }

    /// The last change under this name, which may be a deletion.
    #[must_use]
    pub fn change(&self, name: &str) -> Option<&Change> {
        self.changes.get(self.revisions.get(name)?)
    }

    /// The entry with this name.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&Entry> {
        self.change(name)?.entry.as_deref()
    }

    /// All changes, oldest first.
    pub fn changes(&self) -> impl Iterator<Item = &Change> {
        self.changes.values()
    }

    /// The entries whose names begin with `prefix`, by name.
    pub fn entries<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a Entry> {
        let named = self
            .revisions
            .range::<str, _>((Bound::Included(prefix), Bound::Unbounded))
            .take_while(move |it| it.0.starts_with(prefix));
        named.filter_map(|(_, revision)| self.changes.get(revision)?.entry.as_deref())
    }

    /// The access keys, in the order of their last changes.
    pub fn keys(&self) -> impl Iterator<Item = (&AccessKey, &Grants)> {
        self.changes().filter_map(|change| match change.entry.as_deref() {
            Some(Entry::Key(key, grants)) => Some((key, grants)),
            _ => None,
        })
    }

    /// Applies a change. Returns the name of the tombstone that it has displaced.
    pub fn apply(&mut self, change: Change) -> Option<String> {
        self.remove(&change.name);
        // Only a recovery can leave two changes with one revision. Neither may be lost.
        let mut change = change;
        while self.changes.contains_key(&change.revision) {
            change.revision = change.revision.wrapping_add(1);
        }
        self.digest = self.digest.wrapping_add(change.digest());
        self.wrapped += usize::from(change.lacks_secret());
        self.tombstones.extend(change.entry.is_none().then_some(change.revision));
        self.revisions.insert(change.name.clone(), change.revision);
        self.changes.insert(change.revision, change);
        let oldest = self.tombstones.first().filter(|_| self.tombstones.len() > TOMBSTONES_MAX)?;
        let name = self.changes[oldest].name.clone();
        self.remove(&name);
        Some(name)
    }

    fn remove(&mut self, name: &str) {
        if let Some(old) = self.revisions.remove(name).and_then(|it| self.changes.remove(&it)) {
            self.digest = self.digest.wrapping_sub(old.digest());
            self.wrapped -= usize::from(old.lacks_secret());
            self.tombstones.remove(&old.revision);
        }
    }

    /// The first page of the changes that follow a revision.
    #[must_use]
    pub fn page(&self, after: u64) -> AccessPage {
        let mut weight = 0;
        let changes =
            self.changes.range(after.saturating_add(1)..).map(|it| it.1).take_while(|it| {
                let fits = weight < PAGE_CHANGES_MAX;
                weight += it.weight();
                fits
            });
        AccessPage {
            after,
            revision: self.revision(),
            digest: self.digest,
            changes: changes.cloned().collect(),
            lacks_secrets: self.lacks_secrets(),
            ..AccessPage::default()
        }
    }
}

/// A server's copy of the access list. It is kept through any outage.
#[derive(Debug, Default)]
pub struct Follower {
    /// None before the first complete list.
    list: Option<AccessList>,
    /// The list had this age at that time. A clock that has just started cannot name an earlier moment.
    age: (u64, Nanos),
    drives_encrypted: bool,
    reading: Option<Reading>,
}

/// The pages of an update that is not complete yet. The default begins to read the whole list.
#[derive(Debug, Default)]
struct Reading {
    is_difference: bool,
    after: u64,
    changes: BTreeMap<String, Change>,
}

impl Follower {
    /// The list, once it has arrived.
    #[must_use]
    pub fn list(&self) -> Option<&AccessList> {
        self.list.as_ref()
    }

    /// The revision to ask with.
    #[must_use]
    pub fn after(&self) -> u64 {
        let own = || self.list().map_or(0, AccessList::revision);
        self.reading.as_ref().map_or_else(own, |it| it.after)
    }

    /// Whether the drives of all nodes are encrypted.
    #[must_use]
    pub fn drives_encrypted(&self) -> bool {
        self.drives_encrypted
    }

    /// The time since the system group's leader confirmed the list.
    #[must_use]
    pub fn age_nanos(&self, now: Nanos) -> Option<u64> {
        self.list().map(|_| self.age.0.saturating_add(now.since(self.age.1)))
    }

    /// The response to a follower of this copy.
    #[must_use]
    pub fn page(&self, after: u64, now: Nanos) -> Option<AccessPage> {
        Some(AccessPage {
            age_millis: self.age_nanos(now)?.div_ceil(Nanos::PER_MILLI),
            drives_encrypted: self.drives_encrypted,
            ..self.list()?.page(after)
        })
    }

    /// Takes the response to a request that was sent at `asked_at`. Returns the changes that it has applied, if the
    /// page has completed an update.
    pub fn take(&mut self, page: AccessPage, asked_at: Nanos, now: Nanos) -> Option<Vec<Change>> {
        let age_nanos =
            page.age_millis.saturating_mul(Nanos::PER_MILLI).saturating_add(now.since(asked_at));
        let mut is_much_newer = true;
        if let Some((list, own_age_nanos)) = self.list.as_ref().zip(self.age_nanos(now)) {
            if (page.revision, page.digest) == (list.revision(), list.digest) {
                if age_nanos <= own_age_nanos {
                    (self.age, self.drives_encrypted) = ((age_nanos, now), page.drives_encrypted);
                }
                if list.lacks_secrets() && !page.lacks_secrets {
                    self.reading.get_or_insert_default();
                }
                self.reading.as_ref()?;
            }
            is_much_newer = own_age_nanos.saturating_sub(age_nanos) > CONCURRENT_NANOS;
            let is_much_older = age_nanos.saturating_sub(own_age_nanos) > CONCURRENT_NANOS;
            if is_much_older || page.revision < list.revision() && !is_much_newer {
                return None;
            }
        }
        // The other server has responded first, or this one lags behind the pages so far.
        if page.after != self.after() || page.revision < page.after && !is_much_newer {
            return None;
        }
        let difference = || Reading { is_difference: page.after > 0, ..Reading::default() };
        let (mut reading, next) = (self.reading.take().unwrap_or_else(difference), page.next());
        reading.changes.extend(page.changes.into_iter().map(|it| (it.name.clone(), it)));
        if let Some(after) = next {
            self.reading = Some(Reading { after, ..reading });
            return None;
        }
        let base = self.list.as_ref().filter(|_| reading.is_difference);
        let digest =
            reading.changes.values().fold(base.map_or(0, |it| it.digest), |sum, change| {
                let old = base.and_then(|it| it.change(&change.name)).map_or(0, Change::digest);
                sum.wrapping_add(change.digest()).wrapping_sub(old)
            });
        if digest != page.digest || page.revision < page.after {
            self.reading = Some(Reading::default());
            return None;
        }
        (self.age, self.drives_encrypted) = ((age_nanos, now), page.drives_encrypted);
        Some(self.apply(reading))
    }

    fn apply(&mut self, Reading { is_difference, mut changes, .. }: Reading) -> Vec<Change> {
        let list = self.list.get_or_insert_default();
        // A leader without the cluster key can still revoke keys and change policies. The known secrets stay valid.
        for change in changes.values_mut().filter(|it| it.lacks_secret()) {
            if let Some((entry, known)) = change.entry.as_mut().zip(list.get(&change.name))
                && known.secrets().len() == entry.secrets().len()
            {
                Arc::make_mut(entry).secrets_mut().1.clone_from_slice(known.secrets());
            }
        }
        let mut gone = Vec::new();
        if !is_difference {
            let former = std::mem::take(list).changes.into_values();
            gone.extend(
                former
                    .filter(|it| !changes.contains_key(&it.name))
                    .map(|it| Change { entry: None, ..it }),
            );
        }
        changes.keys().for_each(|name| list.remove(name));
        changes.values().for_each(|change| _ = list.apply(change.clone()));
        gone.into_iter().chain(changes.into_values()).collect()
    }
}
