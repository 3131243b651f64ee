//! Restores all tables of a cluster to one time.
//!
//! A plan is not stored. Each restored table records its time, so a repeated run finds it there.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use forebay_archive::{
    Archive, ArchivedTable, ClusterId, Definition, Error, TableKey, TableList, Window,
};
use forebay_core::planted::{self, Bug};
use forebay_core::plural::counted;
use forebay_core::table::TableStatus;
use forebay_dynamodb::backup::{BackupError, BackupFault};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::common_time::{History, histories, latest};
use super::{Occupant, Reader, Step, complete, create_closed};
use crate::backup::{Found, Result, Source, SystemClient, of_archive, time};

/// Tables whose timelines or definitions are read at a time.
const READS_MAX: usize = 16;
/// Giving up more of the other tables' writes for one table's sake is the operator's decision.
const SETBACK_MILLIS_MAX: u64 = 5 * 60_000;
/// An error names so many tables at most.
const NAMES_MAX: usize = 10;

/// The wanted time, in milliseconds since 1970.
#[derive(Clone, Copy, Debug)]
pub enum When {
    /// The latest common time, or that of an interrupted run.
    Latest,
    /// This time, or that of an interrupted run, because a relative time moves.
    Relative(u64),
    /// This time only.
    Exactly(u64),
}

/// What to restore.
#[derive(Clone, Debug)]
pub struct Selection {
    /// The cluster's id in the archive.
    pub cluster: ClusterId,
    /// The time.
    pub when: When,
    /// The tables to leave out, by name or hexadecimal id.
    pub skipped: Vec<String>,
    /// What each new table's name has before its source's.
    pub prefix: String,
}

/// The tables to restore.
#[derive(Debug, Default)]
pub struct Plan {
    /// Their common time.
    pub time_micros: u64,
    /// An earlier run has chosen it.
    pub is_resumed: bool,
    /// By name, including those that are complete already.
    pub tables: Vec<Planned>,
    /// The other tables that the cluster may have had then or later, each with the reason.
    pub left_out: Vec<(String, String)>,
    /// The restored tables that the cluster has deleted after the time.
    pub deleted_later: Vec<String>,
    /// The time of the tables whose timestamps are in the future, if they have none in common with the others.
    pub ahead_micros: Option<u64>,
    /// Each reason why a transaction may be restored only in part.
    pub caveats: Vec<String>,
}

/// One table of a [`Plan`].
#[derive(Debug)]
pub struct Planned {
    /// The new table's name.
    pub name: String,
    /// Its source.
    pub found: Found,
}

impl Selection {
    /// Changes nothing. It fails if a table is not restorable then, or if `target` has another table of its name.
    /// `show` gets the number of tables whose times were read, and that of all.
    pub async fn plan(
        &self,
        archive: &Archive,
        target: &SystemClient,
        show: impl FnMut(u64, u64),
    ) -> Result<Plan> {
        let (tables, is_listed) = self.read(archive, show).await?;
        let lookups =
            stream::iter(&tables).map(async |it| target.definition(&self.name_of(it)).await);
        let existing: Vec<_> = lookups.buffered(READS_MAX).try_collect().await?;
        let mut plan = self.decide(tables, &existing)?;
        plan.caveats.extend(self.skipped.iter().map(|it| format!("table {it} is skipped")));
        if !is_listed {
            let words = "the archive has no current list of the cluster's tables, so check that none is missing";
            plan.caveats.push(words.to_owned());
        }
        Ok(plan)
    }

    fn name_of(&self, history: &History) -> String {
        format!("{}{}", self.prefix, history.table.name())
    }

    /// Also returns whether the cluster had no other tables for certain.
    async fn read(
        &self,
        archive: &Archive,
        mut show: impl FnMut(u64, u64),
    ) -> Result<(Vec<History>, bool)> {
        let is_skipped = |it: &ArchivedTable| self.skipped.iter().any(|word| is_named(it, word));
        let wanted_micros = match self.when {
            When::Latest => None,
            When::Exactly(millis) | When::Relative(millis) => Some(millis.saturating_mul(1000)),
        };
        let read = async |key: TableKey| {
            let table = match archive.table(key).await {
                Ok(table) if is_skipped(&table) => {
                    return Ok(Some((table, Vec::new(), Vec::new())));
                }
                table => table,
            };
            let timeline = archive.timeline(key).await?;
            archive.check_unaltered(&timeline, wanted_micros).await?;
            if wanted_micros.is_none() {
                timeline.check_latest()?;
            }
            let windows = timeline.windows().to_vec();
            match table {
                // Retention is deleting it.
                Err(Error::UnknownTable(_)) if windows.is_empty() => Ok::<_, Error>(None),
                table => Ok(Some((table?, windows, archive.table_folder(key).skipped().await?))),
            }
        };
        let keys = archive.folder(self.cluster).table_keys().await.map_err(of_archive)?;
        let (unread, keys): (Vec<_>, Vec<_>) =
            keys.into_iter().partition(|key| self.skipped.contains(&id_of(*key)));
        let mut reads = stream::iter(&keys).map(|key| read(*key)).buffered(READS_MAX);
        let (mut tables, mut skipped_times) = (Vec::new(), BTreeMap::new());
        for (done, key) in (1..).zip(&keys) {
            let table = reads.next().await.expect("each key has a result");
            if let Some((table, windows, skipped)) =
                table.map_err(|error| unreadable(*key, error))?
            {
                tables.push((table, windows));
                skipped_times.insert(*key, skipped);
            }
            show(done, keys.len() as u64);
        }
        // It is read last, so that it is newer than the records even if the cluster still runs.
        let list = archive.folder(self.cluster).table_list().await.map_err(of_archive)?;
        let is_listed = list.as_ref().is_some_and(|it| !it.is_outdated);
        if let Some(list) = list {
            add_listed(self.cluster, list, &mut tables);
        }
        let is_known = |word: &str| {
            tables.iter().any(|it| is_named(&it.0, word))
                || unread.iter().any(|it| id_of(*it) == word)
        };
        if let Some(word) = self.skipped.iter().find(|word| !is_known(word)) {
            let message = format!(
                "--skip {word} names no table of cluster {}; `forebay archive status --archive URL` lists them",
                self.cluster
            );
            return Err(BackupError::new(BackupFault::NoTable, message));
        }
        tables.retain(|it| !is_skipped(&it.0));
        let mut tables = histories(tables);
        for history in &mut tables {
            history.skipped = skipped_times.remove(&history.table.key).unwrap_or_default();
        }
        Ok((tables, is_listed))
    }

    /// `existing` has the target's table of each new name.
    ///
    /// If only some tables' timestamps are far in the future, a common time would lack all their writes since the clock
    /// was wrong, so they get a time of their own. A transaction puts all its tables ahead. So one can span both sets
    /// only if it came after the other tables' time.
    fn decide(&self, tables: Vec<History>, existing: &[Option<Definition>]) -> Result<Plan> {
        let has_two_sets = |millis: &u64| {
            let is_far = |it: &History| it.last_millis() > millis + SETBACK_MILLIS_MAX;
            matches!(self.when, When::Latest)
                && tables.iter().any(|it| it.is_ahead(*millis) && is_far(it))
                && tables.iter().any(|it| !it.is_ahead(*millis) && it.is_restorable(*millis))
        };
        let Some(millis) = latest(&tables, u64::MAX).filter(has_two_sets) else {
            return self.decide_together(tables, existing);
        };
        let pairs = tables.into_iter().zip(existing.iter().cloned());
        let (ahead, others): ((Vec<_>, Vec<_>), _) = pairs.partition(|(it, _)| it.is_ahead(millis));
        let mut plan = self.decide_together(others.0, &others.1)?;
        let ahead = self.decide_together(ahead.0, &ahead.1)?;
        plan.caveats.push(format!(
            "the restore uses a separate time for {}, so a transaction after {} between those and the others has only \
             their part", counted(ahead.tables.len(), "table"), time(plan.time_micros)));
        plan.ahead_micros = Some(ahead.time_micros);
        plan.is_resumed |= ahead.is_resumed;
        plan.tables.extend(ahead.tables);
        plan.tables.sort_by(|a, b| a.name.cmp(&b.name));
        plan.left_out.extend(ahead.left_out);
        plan.caveats.extend(ahead.caveats);
        Ok(plan)
    }

    fn decide_together(
        &self,
        tables: Vec<History>,
        existing: &[Option<Definition>],
    ) -> Result<Plan> {
        let mut pairs = tables.iter().zip(existing);
        let begun = pairs.find_map(|(it, existing)| {
            Some((self.name_of(it), restored_millis(it, existing.as_ref()?)?))
        });
        let begun =
            begun.filter(|(_, millis)| !matches!(self.when, When::Exactly(it) if it != *millis));
        let millis = self.choose_time(&tables, begun.as_ref().map(|it| it.1)).map_err(|mut message| {
            if let Some((name, _)) = &begun {
                message += &format!(". The time is that of the restored table {name}; delete the restored tables to choose another");
            }
            BackupError::new(BackupFault::InvalidTime, message)
        })?;
        let (time_micros, is_resumed) = (millis * 1000, begun.is_some());
        let mut plan = Plan { time_micros, is_resumed, ..Plan::default() };
        for (history, existing) in tables.into_iter().zip(existing) {
            let (name, source_name) = (self.name_of(&history), history.table.name().to_owned());
            if !history.is_restorable(millis) {
                if (history.created_millis()..history.end_millis).contains(&millis) {
                    plan.caveats.push(format!("table {source_name} is left out"));
                }
                plan.left_out.extend(why_left_out(&history, millis).map(|why| (source_name, why)));
                continue;
            }
            plan.deleted_later.extend(history.is_deleted().then(|| name.clone()));
            let time_micros = if planted::has(Bug::RestoreToOwnLatest) {
                history.last_millis() * 1000
            } else {
                time_micros
            };
            let source =
                Source { name: source_name, key: history.table.key, time_micros, backup: None };
            let existing = existing.as_ref().filter(|it| it.record.status != TableStatus::Deleting);
            if existing.is_some_and(|it| restored_millis(&history, it) != Some(millis)) {
                return Err(taken(&name, &source));
            }
            plan.tables.push(Planned {
                name,
                found: Found { source, table: history.table, estimated_bytes: 0 },
            });
        }
        Ok(plan)
    }

    /// The error is a message for the user.
    fn choose_time(
        &self,
        tables: &[History],
        begun_millis: Option<u64>,
    ) -> std::result::Result<u64, String> {
        let text = |millis: u64| time(millis.saturating_mul(1000));
        let newest =
            tables.iter().map(History::last_millis).max().ok_or("no table is left to restore")?;
        let millis = match (begun_millis, self.when) {
            (Some(millis), _) | (_, When::Exactly(millis) | When::Relative(millis)) => millis,
            (None, When::Latest) => latest(tables, newest).unwrap_or(newest),
        };
        let skip = |at| {
            let missing = tables.iter().filter(|it| it.is_missing(at)).take(NAMES_MAX);
            let flags: String = missing.map(|it| format!(" --skip {}", it.table.name())).collect();
            (!flags.is_empty()).then(|| {
                format!("; to leave out the tables that the archive lacks then, add{flags}")
            })
        };
        let common = latest(tables, millis);
        if common != Some(millis) {
            let earlier = common.map(|it| format!("; all are at --time {}", text(it)));
            let advice = earlier.into_iter().chain(skip(millis)).collect::<String>();
            return Err(format!(
                "not all tables are restorable at {} (see `forebay archive status`){advice}",
                text(millis)
            ));
        }
        if matches!(self.when, When::Latest) && newest - millis > SETBACK_MILLIS_MAX {
            return Err(format!(
                "the common time would lose the writes until {}; to accept that, add --time {}{}",
                text(newest),
                text(millis),
                skip(millis + 1).unwrap_or_default()
            ));
        }
        Ok(millis)
    }
}

impl Planned {
    /// Begins or resumes the table's restore, and completes it. Returns its items, or None if it was complete before.
    pub async fn restore(
        &self,
        target: &SystemClient,
        reader: impl Future<Output = Result<Reader>>,
        show: impl Fn(Step, u64),
    ) -> Result<Option<u64>> {
        let Planned { name, found } = self;
        let is_new = match target.occupant(name).await? {
            Occupant::None => true,
            Occupant::Unfinished(job) if job.source == found.source => false,
            Occupant::Restored(it)
                if it.unix_millis == found.source.time_micros / 1000
                    && it.source_table == found.source.name =>
            {
                return Ok(None);
            }
            _ => return Err(taken(name, &found.source)),
        };
        let reader = reader.await?;
        let totals = reader.totals;
        if is_new {
            create_closed(
                target,
                Found { estimated_bytes: totals.bytes, ..found.clone() },
                name,
                false,
            )
            .await?;
        }
        complete(target, name, &found.source, async { Ok(reader) }, show).await?;
        Ok(Some(totals.items))
    }
}

fn id_of(key: TableKey) -> String {
    format!("{:016x}", key.id)
}

fn is_named(table: &ArchivedTable, word: &str) -> bool {
    table.name() == word || id_of(table.key) == word
}

/// Adds the tables of which nothing has reached the archive, and the deletions that no definition shows.
fn add_listed(cluster: ClusterId, list: TableList, tables: &mut Vec<(ArchivedTable, Vec<Window>)>) {
    let mut listed = BTreeMap::from_iter(list.tables.into_iter().map(|it| (it.record.id.0, it)));
    for (ArchivedTable { key, definition, deleted_micros }, _) in tables.iter_mut() {
        match listed.remove(&key.id) {
            Some(it) if it.record.status == TableStatus::Deleting => {
                definition.record.status = TableStatus::Deleting;
                definition.settings.history.deleted_unix_millis =
                    it.settings.history.deleted_unix_millis;
            }
            None if !list.is_outdated && deleted_micros.is_none() => {
                definition.record.status = TableStatus::Deleting
            }
            _ => {}
        }
    }
    tables.extend(listed.into_values().map(|it| (ArchivedTable::new(cluster, it), Vec::new())));
}

/// The time of `existing`, if it is a restore of this table to a time, finished or not.
fn restored_millis(source: &History, existing: &Definition) -> Option<u64> {
    let (theirs, ours) = (&source.table.definition.record, &existing.record);
    let restore = existing.settings.restore.as_ref().filter(|it| it.backup.is_none())?;
    // A restored table keeps its source's hash seed, which is random.
    let is_copy = ours.hash_seed == theirs.hash_seed
        && ours.id != theirs.id
        && restore.source_table == theirs.name;
    (is_copy && ours.status != TableStatus::Deleting).then_some(restore.unix_millis)
}

/// None for a table that was certainly deleted before the time.
fn why_left_out(history: &History, millis: u64) -> Option<String> {
    (history.end_millis > millis).then(|| {
        if history.created_millis() > millis {
            format!("it was created later, at {}", time(history.created_millis() * 1000))
        } else if history.table.definition.settings.archive_disabled {
            "it was excluded from the archive".to_owned()
        } else if history.table.definition.record.status == TableStatus::Deleting {
            let last = time(history.last_millis() * 1000);
            format!("it was deleted, and the archive lacks any writes after {last}")
        } else {
            format!("it was deleted by {}", time(history.end_millis.saturating_mul(1000)))
        }
    })
}

pub(in crate::backup) fn taken(name: &str, source: &Source) -> BackupError {
    let message = format!(
        "table {name} exists, and is not a restore of {source}; delete it, or add --skip {}",
        source.name
    );
    BackupError::new(BackupFault::TableExists, message)
}

fn unreadable(key: TableKey, error: Error) -> BackupError {
    let problem = match error {
        Error::UnknownTable(_) => "the archive has lost a table's definition".to_owned(),
        Error::Missing { .. } | Error::Corrupt { .. } | Error::CutShort { .. } => error.to_string(),
        error => return of_archive(error),
    };
    BackupError::new(
        BackupFault::Corrupt,
        format!("{problem}; to restore the other tables, add --skip {:016x}", key.id),
    )
}
