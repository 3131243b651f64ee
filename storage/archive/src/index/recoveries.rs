//! The objects in which `forebay admin recover` records a key range's recovery, before the range serves again.
//!
//! The range's new runs name the recovery too, but their first segment may arrive much later than their first write, or
//! never. Until then, only this object keeps readers from [the lost members' runs](crate::index::histories).
//!
//! A *pending* record precedes that, and excludes no run by itself. It passes a doubt on to the command's next run, and
//! to the first recovery of its keys, whose own record may never be written.
//!
//! A restore to a time before the recovery still returns the table as it was then, with any lost writes that the lost
//! nodes have uploaded. The exception is a transaction whose home had a lost range: the lost nodes and the recovery may
//! disagree on whether it has committed. So each recovered range's gap begins when the first such transaction locked
//! its items.
//!
//! The record is missing after `--without-archive`, with credentials that can only read, or if root runs the command on
//! another user's directory, whose nodes might be unable to read it. Until the range's first upload, a restore can then
//! return the lost nodes' items, or a part of an interrupted transaction.

use std::collections::BTreeMap;

use forebay_core::message::Standing;
use forebay_core::routing::KeyRange;
use serde::{Deserialize, Serialize};

use crate::archive::Archive;
use crate::error::Error;
use crate::format::json;
use crate::index::Index;
use crate::layout::{Folder, Name, TableKey};
use crate::transfers::Downloads;

static ALL_KEYS: KeyRange = KeyRange::ALL;

/// An object's body.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Body {
    #[serde(with = "json::range")]
    range: KeyRange,
    /// See [`Archive::put_recovery`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    doubted_micros: Option<u64>,
    /// Set in a pending record: the range's previous recovery, or 0. Any later recovery settles the record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pending_after_micros: Option<u64>,
}

/// A recovery, as a record or a run shows it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RecoveredRange<'a> {
    pub(crate) range: &'a KeyRange,
    /// The time that identifies the recovery.
    pub(crate) micros: u64,
    /// Earlier runs do not count from this time on.
    pub(crate) from_micros: u64,
}

/// What an index has of one object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RecordedRecovery {
    /// Its time identifies the recovery.
    name: Name,
    /// None while the object is unreadable.
    body: Option<Body>,
}

impl Archive {
    /// Records that from `recovered_micros` on, only runs that name this recovery or a later one have these keys.
    ///
    /// With `doubted_micros`, the earlier runs end at that time already, because they may lack a transaction's commit.
    pub async fn put_recovery(
        &self,
        table: TableKey,
        range: &KeyRange,
        recovered_micros: u64,
        doubted_micros: Option<u64>,
    ) -> Result<(), Error> {
        // A later run of the command may know less, so a record never replaces one with another doubt.
        let random = Standing::hash_of(range) ^ doubted_micros.unwrap_or(0);
        let name = Name { micros: recovered_micros, random };
        let body = Body { range: range.clone(), doubted_micros, pending_after_micros: None };
        self.store.put_shared(&table.path(Folder::Recoveries, name), &body).await
    }

    /// Keeps `doubted_micros` for the recovery of these keys that will follow the one at `previous_micros`, at about
    /// `planned_micros`.
    pub async fn put_pending_recovery(
        &self,
        table: TableKey,
        range: &KeyRange,
        (previous_micros, planned_micros): (u64, u64),
        doubted_micros: u64,
    ) -> Result<(), Error> {
        let random = !Standing::hash_of(range) ^ doubted_micros;
        let path = table.path(Folder::Recoveries, Name { micros: planned_micros, random });
        let (doubted_micros, pending_after_micros) = (Some(doubted_micros), Some(previous_micros));
        self.store
            .put_shared(&path, &Body { range: range.clone(), doubted_micros, pending_after_micros })
            .await
    }
}

impl Index {
    /// The earliest doubt in the pending records of these keys, whose last recovery was at `recovered_micros`.
    pub(crate) fn pending_doubt(&self, range: &KeyRange, recovered_micros: u64) -> Option<u64> {
        let bodies = self.recoveries.iter().filter_map(|it| it.body.as_ref());
        let pending = bodies.filter(|it| it.pending_after_micros >= Some(recovered_micros));
        pending.filter(|it| it.range.overlaps(range)).filter_map(|it| it.doubted_micros).min()
    }

    /// Call it after the segments and heartbeats were read, so that no object is missing that precedes any of them.
    pub(crate) async fn refresh_recoveries(
        &mut self,
        archive: &Archive,
        table: TableKey,
    ) -> Result<(), Error> {
        let known = BTreeMap::from_iter(self.recoveries.iter().map(|it| (it.name, &it.body)));
        let names = archive.store.names(&table.folder(Folder::Recoveries)).await?;
        let body_of = |name| known.get(&name).and_then(|it| (*it).clone());
        let mut all = Vec::from_iter(
            names.into_iter().map(|name| RecordedRecovery { name, body: body_of(name) }),
        );
        let unread = all.iter().enumerate().filter(|(_, it)| it.body.is_none());
        let unread =
            Vec::from_iter(unread.map(|(at, it)| (at, table.path(Folder::Recoveries, it.name), 0)));
        let mut objects = Downloads::of(archive, unread.into_iter());
        while let Some((at, path, bytes)) = objects.next().await? {
            match bytes.and_then(|it| json::decode(&path, &it)) {
                Ok(body) => all[at].body = Some(body),
                // The object does not expire, so it may outlive its key.
                Err(Error::Key { .. }) => {}
                Err(error) => self.tolerate(all[at].name, error)?,
            }
        }
        self.recoveries = all;
        Ok(())
    }

    /// Each recovery, with the doubts of the pending records that it has settled.
    pub(crate) fn recovered_ranges(&self) -> impl Iterator<Item = RecoveredRange<'_>> {
        let mut all = Vec::from_iter(self.named_ranges());
        for pending in self.recoveries.iter().filter_map(|it| it.body.as_ref()) {
            let Some((after_micros, doubted_micros)) =
                pending.pending_after_micros.zip(pending.doubted_micros)
            else {
                continue;
            };
            let follows = |it: &RecoveredRange<'_>| {
                it.micros > after_micros && it.range.overlaps(&pending.range)
            };
            let later = Vec::from_iter(all.iter().copied().filter(follows));
            for recovery in all.iter_mut().filter(|it| follows(it)) {
                if !later
                    .iter()
                    .any(|it| it.micros < recovery.micros && it.range.overlaps(recovery.range))
                {
                    recovery.from_micros = recovery.from_micros.min(doubted_micros);
                }
            }
        }
        all.into_iter()
    }

    /// Each recovery that an object or a run names. An unreadable object may concern any key,
    /// so it counts for all until a run names its recovery or a later one.
    fn named_ranges(&self) -> impl Iterator<Item = RecoveredRange<'_>> {
        let found = |range, micros: u64, doubted_micros: Option<u64>| RecoveredRange {
            range,
            micros,
            from_micros: micros.min(doubted_micros.unwrap_or(micros)),
        };
        let named_micros = self.runs.iter().map(|it| it.recovered_micros).max().unwrap_or(0);
        let recorded =
            self.recoveries.iter().filter_map(move |RecordedRecovery { name, body }| match body {
                Some(Body { pending_after_micros: Some(_), .. }) => None,
                Some(body) => Some(found(&body.range, name.micros, body.doubted_micros)),
                None => (name.micros > named_micros).then(|| found(&ALL_KEYS, name.micros, None)),
            });
        let recovered = self.runs.iter().filter(|run| run.recovered_micros > 0);
        recorded.chain(recovered.flat_map(move |run| {
            run.coverage.iter().map(move |it| found(&it.range, run.recovered_micros, None))
        }))
    }
}
