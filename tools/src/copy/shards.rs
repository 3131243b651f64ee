//! Decides which stream shards are read, and from where. It does no I/O.
//!
//! *Invariant*: of each item's records since the copy began, none is skipped, and the last is applied last. Where the
//! stream cannot show that, the result is a [`Gap`], or the stream is no longer [unbroken](Shards::is_unbroken).

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::api::stream::{Listed, PAGE_SHARDS, RETAINED_SECONDS};

/// Why records may be missing.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Gap(pub(super) String);

/// The progress in one stream.
#[derive(Serialize, Deserialize)]
pub(super) struct Shards {
    pub(super) arn: String,
    by_id: BTreeMap<String, Shard>,
    /// When the shards were last listed. Shards that were missing then have no older record.
    listed_unix_seconds: u64,
    /// When the last poll ended.
    #[serde(default)]
    pub(super) polled_unix_seconds: u64,
    /// No record since before the scan, or before the last comparison, can have been missed.
    /// Release 0.2.0 did not check that.
    #[serde(default)]
    pub(super) is_unbroken: bool,
}

/// The progress in one shard.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Shard {
    parent: Option<String>,
    pub(super) is_closed: bool,
    pub(super) is_done: bool,
    /// Its first sequence number, until it is opened.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) first: Option<String>,
    /// It has a child, or needs none because it ended before the copy.
    is_continued: bool,
    pub(super) iterator: Option<String>,
    /// The sequence number and the time of the last record that was applied.
    pub(super) last: Option<(String, u64)>,
    /// Every record from before this time is applied, or is older than the copy.
    complete_unix_seconds: u64,
}

impl Shard {
    /// Notes that a page which was requested at `now` has been applied.
    pub(super) fn advance(
        &mut self,
        iterator: Option<String>,
        last: Option<(String, u64)>,
        now: u64,
    ) {
        self.is_done = iterator.is_none();
        self.is_closed |= self.is_done;
        // DynamoDB also returns empty pages in the middle of a closed shard.
        if last.is_some() || !self.is_closed {
            self.complete_unix_seconds = last.as_ref().map_or(now, |(_, at)| now.min(*at));
        }
        (self.iterator, self.last) = (iterator, last.or(self.last.take()));
    }

    /// Whether reading from the oldest record skips nothing, given the usual retention. That is how a quiet shard
    /// resumes: it has had no record, or its last one has expired.
    pub(super) fn may_start_at_horizon(&self, now: u64) -> bool {
        now.abs_diff(self.complete_unix_seconds) < RETAINED_SECONDS
            && self.last.as_ref().is_none_or(|(_, at)| at + RETAINED_SECONDS < now)
    }
}

impl Shards {
    /// Only shards without children matter to a scan that begins now.
    pub(super) fn new(arn: String, listed: &[Listed], now: u64) -> Shards {
        let parents: BTreeSet<_> = listed.iter().filter_map(|it| it.parent.as_ref()).collect();
        let shard = |it: &Listed| {
            let is_done = it.is_closed || parents.contains(&it.id);
            let (is_continued, complete_unix_seconds) = (is_done, now);
            (
                it.id.clone(),
                Shard { is_done, is_continued, complete_unix_seconds, ..Shard::default() },
            )
        };
        let mut by_id: BTreeMap<_, _> = listed.iter().map(shard).collect();
        // A parent that a later listing shows must not be read after its child.
        for parent in parents {
            let done = Shard {
                is_done: true,
                is_continued: true,
                complete_unix_seconds: now,
                ..Shard::default()
            };
            by_id.entry(parent.clone()).or_insert(done);
        }
        Shards { arn, by_id, listed_unix_seconds: now, polled_unix_seconds: now, is_unbroken: true }
    }

    /// Takes some of the stream's shards.
    pub(super) fn add(&mut self, listed: &[Listed]) {
        for Listed { id, parent, is_closed, first } in listed.iter().cloned() {
            let mut complete_unix_seconds = self.listed_unix_seconds;
            if let Some(parent) = parent.as_ref().and_then(|it| self.by_id.get_mut(it)) {
                // A child's records follow its parent's.
                complete_unix_seconds = complete_unix_seconds.max(parent.complete_unix_seconds);
                parent.is_continued = true;
            }
            self.by_id
                .entry(id)
                .or_insert(Shard { parent, first, complete_unix_seconds, ..Shard::default() })
                .is_closed |= is_closed;
        }
    }

    /// The shards that have been read to their end, and whose children are unknown.
    pub(super) fn childless(&self) -> Vec<String> {
        self.by_id
            .iter()
            .filter(|(_, it)| it.is_done && !it.is_continued)
            .map(|(id, _)| id.clone())
            .collect()
    }

    /// About how many requests a listing takes.
    pub(super) fn listing_pages(&self) -> usize {
        self.by_id.len().div_ceil(PAGE_SHARDS)
    }

    /// Takes a complete listing that began at `now`.
    pub(super) fn update(&mut self, listed: &[Listed], now: u64) -> Result<(), Gap> {
        let has_new_root =
            listed.iter().any(|it| it.parent.is_none() && !self.by_id.contains_key(&it.id));
        self.add(listed);
        let parents: BTreeSet<_> = listed.iter().filter_map(|it| it.parent.as_ref()).collect();
        let ids: BTreeSet<_> = listed.iter().map(|it| &it.id).collect();
        self.by_id.iter_mut().for_each(|(id, it)| it.is_continued |= parents.contains(id));
        for (id, shard) in &self.by_id {
            let is_old = now.abs_diff(shard.complete_unix_seconds) >= RETAINED_SECONDS;
            if shard.is_closed && !shard.is_continued && (has_new_root || shard.is_done && is_old) {
                return Err(Gap(format!("no shard continues {id}")));
            }
            let unknown = shard.parent.as_ref().filter(|it| !self.by_id.contains_key(*it));
            if let Some(parent) = unknown.filter(|_| is_old && !shard.is_done) {
                return Err(Gap(format!("{parent} was trimmed")));
            }
        }
        // One listing may lack a shard by chance, so only old ones are forgotten.
        let awaited = self.by_id.values().filter(|it| !it.is_done);
        let awaited: BTreeSet<_> = awaited.filter_map(|it| it.parent.clone()).collect();
        self.by_id.retain(|id, it| {
            let is_named = ids.contains(id) || parents.contains(id) || awaited.contains(id);
            is_named || !it.is_done || now < it.complete_unix_seconds + 2 * RETAINED_SECONDS
        });
        self.listed_unix_seconds = now;
        Ok(())
    }

    /// The unfinished shards whose parents are done. No two of them hold records of one item.
    pub(super) fn readable(&mut self) -> Vec<(&String, &mut Shard)> {
        let waits: Vec<_> = self.by_id.values().map(|it| it.is_done || self.waits(it)).collect();
        self.by_id.iter_mut().zip(waits).filter(|(_, waits)| !waits).map(|(it, _)| it).collect()
    }

    /// The earliest time that a record can have in the shards that are about to be read from their oldest record.
    pub(super) fn unopened_since(&self) -> Option<u64> {
        let unopened = self
            .by_id
            .values()
            .filter(|it| !it.is_done && it.iterator.is_none() && !self.waits(it));
        unopened.map(|it| it.complete_unix_seconds).min()
    }

    fn waits(&self, shard: &Shard) -> bool {
        shard.parent.as_ref().is_some_and(|id| self.by_id.get(id).is_none_or(|it| !it.is_done))
    }

    /// Whether only open shards are left, and all of them are being read.
    pub(super) fn is_at_open_shards(&self) -> bool {
        self.by_id.values().all(|it| match it.is_done {
            true => it.is_continued,
            false => !it.is_closed && it.iterator.is_some(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 86_400;

    /// `a.` is closed, and `a>b` is a child of `a`.
    fn listing(text: &str) -> Vec<Listed> {
        let shard = |word: &str| {
            let mut names = word.trim_end_matches('.').rsplit('>').map(str::to_owned);
            Listed {
                id: names.next().unwrap(),
                parent: names.next(),
                is_closed: word.ends_with('.'),
                first: None,
            }
        };
        text.split(' ').map(shard).collect()
    }

    /// Reads each readable shard to its end, and returns their names.
    fn read(shards: &mut Shards) -> String {
        let read = |(id, shard): (&String, &mut Shard)| {
            (shard.is_done, shard.iterator) = (shard.is_closed, Some(String::new()));
            id.clone()
        };
        shards.readable().into_iter().map(read).collect()
    }

    #[test]
    fn children_wait_for_their_parents_even_if_a_listing_lacks_those() {
        let mut shards = Shards::new(String::new(), &listing("z>a a>b"), DAY);
        assert_eq!((&*read(&mut shards), shards.is_at_open_shards()), ("b", true));
        for (listed, expected, is_current) in [
            ("z. z>a. a>b.", "b", false),
            ("a>b. b>c d>e", "c", false),
            ("a>b. b>c b>d. d>e", "cd", false),
            ("z. z>a. a>b. b>c b>d. d>e", "ce", true),
        ] {
            shards.update(&listing(listed), DAY).unwrap();
            assert_eq!((&*read(&mut shards), shards.is_at_open_shards()), (expected, is_current));
        }
    }

    #[test]
    fn a_new_shard_has_no_record_from_before_the_last_listing_without_it() {
        let mut shards = Shards::new(String::new(), &listing("a"), 5);
        read(&mut shards);
        shards.update(&listing("a. a>b"), 9).unwrap();
        for expected in [None, Some(5), None] {
            assert_eq!(shards.unopened_since(), expected);
            read(&mut shards);
        }
    }

    #[test]
    fn a_broken_lineage_is_a_gap() {
        let after = |listed, now| {
            Shards::new(String::new(), &listing("a"), 0).update(&listing(listed), now)
        };
        assert_eq!(after("a. b", 1), Err(Gap("no shard continues a".into())));
        assert_eq!(after("b>c", DAY), Err(Gap("b was trimmed".into())));
    }

    #[test]
    fn only_a_shard_that_was_quiet_within_the_retention_resumes_at_the_horizon() {
        let may = |last: Option<u64>, complete_unix_seconds| {
            let last = last.map(|at| (String::new(), at));
            Shard { last, complete_unix_seconds, ..Shard::default() }.may_start_at_horizon(3 * DAY)
        };
        let recently = 3 * DAY - 3600;
        assert!(may(None, recently) && may(Some(DAY), recently));
        assert!(!may(None, 2 * DAY) && !may(Some(DAY), 2 * DAY) && !may(Some(recently), recently));
    }
}
