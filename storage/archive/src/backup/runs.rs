//! The records of the *runs* of backup plans. A run names one backup for each of its tables, and several runs may name
//! the same backup (**Rule (run expiry)**).
//!
//! ```text
//!   a new run:  store `.begun` ─► check that the run whose backups it reuses has no intent ─► … ─► store `.ended`
//!   expiry:     store `.expired`, the intent ─► read all other runs ─► delete the backups that none of them names
//! ```
//!
//! Both store before they read, so at least one sees the other, however long a deposed leader has paused. The intent is
//! deleted last, so any leader can finish an expiry.

use std::collections::{BTreeMap, BTreeSet};

use forebay_core::archive::{RunState, RunSummary};
use forebay_core::planted::{self, Bug};
use futures_util::{StreamExt as _, stream};
use serde::{Deserialize, Serialize};

use super::{Backups, check_id};
use crate::error::Error;
use crate::layout::ClusterId;

const BEGUN: &str = "begun";
const ENDED: &str = "ended";
const EXPIRED: &str = "expired";
/// Records that are read at a time.
const READS_MAX: usize = 16;

/// One run of a backup plan. Later releases must read it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanRun {
    /// [`PlanRun::summarize`] keeps its counts in step with the tables.
    pub summary: RunSummary,
    /// By name.
    pub tables: Vec<RunTable>,
}

/// A table of a run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunTable {
    /// Its name.
    pub name: String,
    /// Its id.
    pub id: u64,
    /// The run's time, unless a wrong clock had put the table's timestamps far ahead of the other tables'.
    pub time_micros: u64,
    /// Its backup's id, which is recorded before the backup exists.
    pub backup: String,
    /// An earlier run has made that backup, and the table has not changed since.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_reused: bool,
    /// Why the run has no backup of it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
}

impl PlanRun {
    /// The tables that have a backup, or will get one.
    pub fn backed_up(&self) -> impl Iterator<Item = &RunTable> {
        self.tables.iter().filter(|it| it.failure.is_none())
    }

    /// Updates the summary from the tables.
    pub fn summarize(&mut self, has_ended: bool) {
        let failure = |it: &RunTable| Some(format!("table {}: {}", it.name, it.failure.as_ref()?));
        self.summary.failure = self.tables.iter().find_map(failure);
        self.summary.tables = self.tables.len();
        self.summary.reused = self.backed_up().filter(|it| it.is_reused).count();
        self.summary.missing = self.tables.len() - self.backed_up().count();
        self.summary.state = match (has_ended, self.summary.missing) {
            (false, _) => RunState::Running,
            (true, 0) => RunState::Complete,
            (true, _) => RunState::Partial,
        };
    }
}

/// The last of a run's records, in the order in which they are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RunRecord {
    /// Its backups are being made.
    Begun,
    /// Its record no longer changes.
    Ended,
    /// It is being deleted.
    Expired,
}

/// The runs in one cluster's folder.
#[derive(Clone, Copy)]
pub struct Runs<'a>(Backups<'a>);

impl<'a> Backups<'a> {
    /// The runs of the cluster's backup plans.
    #[must_use]
    pub fn runs(self) -> Runs<'a> {
        Runs(self)
    }
}

fn folder(cluster: ClusterId) -> String {
    format!("{cluster}/backup-runs")
}

/// A run that has gone since a listing may have passed its backups on to a run that the listing lacks.
fn changed() -> Error {
    Error::Behind("the runs of backup plans have changed meanwhile; try again".to_owned())
}

impl Runs<'_> {
    fn path(self, id: &str, record: &str) -> Result<String, Error> {
        check_id(id).map(|()| format!("{}/{id}.{record}", folder(self.0.cluster)))
    }

    /// All runs by id, also those that are being deleted.
    pub async fn list(self) -> Result<BTreeMap<String, RunRecord>, Error> {
        let mut all = BTreeMap::new();
        for entry in self.0.store.list(&folder(self.0.cluster)).await? {
            let (id, record) = match entry.name.split_once('.') {
                Some((id, BEGUN)) => (id, RunRecord::Begun),
                Some((id, ENDED)) => (id, RunRecord::Ended),
                Some((id, EXPIRED)) => (id, RunRecord::Expired),
                _ => continue,
            };
            if check_id(id).is_ok() {
                let last = all.entry(id.to_owned()).or_insert(record);
                *last = record.max(*last);
            }
        }
        Ok(all)
    }

    async fn read(self, id: &str) -> Result<Option<PlanRun>, Error> {
        match self.0.store.find(&self.path(id, ENDED)?).await? {
            None => self.0.store.find(&self.path(id, BEGUN)?).await,
            ended => Ok(ended),
        }
    }

    /// A run that had not expired when the call began.
    pub async fn get(self, id: &str) -> Result<Option<PlanRun>, Error> {
        // The intent outlives the records, so in this order no expiry goes unnoticed.
        match self.0.store.exists(&self.path(id, EXPIRED)?).await? {
            true => Ok(None),
            false => self.read(id).await,
        }
    }

    /// Stores a run's first record, or its last one if it has ended.
    pub async fn put(self, run: &PlanRun) -> Result<(), Error> {
        let record = if run.summary.state == RunState::Running { BEGUN } else { ENDED };
        self.0.store.put_shared(&self.path(&run.summary.id, record)?, run).await
    }

    /// A run that needs this backup, which the run `maker` has made.
    pub async fn needing(self, backup: &str, maker: &str) -> Result<Option<RunSummary>, Error> {
        let listed = self.list().await?;
        let others = listed.keys().rev().map(String::as_str).filter(|id| *id != maker);
        for id in [maker].into_iter().chain(others) {
            if let Some(run) = self.get(id).await?
                && run.backed_up().any(|it| it.backup == backup)
            {
                return Ok(Some(run.summary));
            }
        }
        if self.list().await? == listed { Ok(None) } else { Err(changed()) }
    }

    /// Records the intent to delete a run. From then on, the run can neither be restored nor reused.
    pub async fn expire(self, id: &str) -> Result<(), Error> {
        let now_micros = self.0.archive.runtime().now_micros();
        self.0.store.put_shared(&self.path(id, EXPIRED)?, &now_micros).await
    }

    /// Deletes the runs that have an intent, and the backups that only they name. It deletes nothing while another run
    /// is unreadable, because that run may name any backup.
    pub async fn delete_expired(self) -> Result<(), Error> {
        let (mut others, mut unneeded) = (self.list().await?, BTreeSet::new());
        let expired =
            BTreeMap::from_iter(others.extract_if(.., |_, record| *record == RunRecord::Expired));
        if expired.is_empty() {
            return Ok(());
        }
        for id in expired.keys() {
            match self.read(id).await {
                // An operator has given the run up. Its own backups stay, and can then be deleted one by one.
                Err(Error::Corrupt { .. }) => {}
                run => {
                    unneeded.extend(run?.into_iter().flat_map(|it| it.tables).map(|it| it.backup))
                }
            }
        }
        // This listing has begun after all the intents were stored. The first one may not have.
        others.extend(self.list().await?);
        let others = others.keys().filter(|id| !expired.contains_key(*id));
        let mut others = stream::iter(others).map(|id| self.read(id)).buffered(READS_MAX);
        while !unneeded.is_empty()
            && !planted::has(Bug::ExpireReusedBackup)
            && let Some(run) = others.next().await
        {
            let run = run?.ok_or_else(changed)?;
            run.tables.iter().for_each(|it| _ = unneeded.remove(&it.backup));
        }
        // Maintenance deletes the chunks, by each backup's own intent.
        for backup in &unneeded {
            self.0.forget(backup).await?;
        }
        for id in expired.keys() {
            for record in [BEGUN, ENDED, EXPIRED] {
                self.0.store.delete(&self.path(id, record)?).await?;
            }
            tracing::info!("run {id} of a backup plan has expired");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_run_keeps_its_fields() {
        let golden = r#"{"summary":{"cluster":"01010101010101010101010101010101","id":"00000000000005-0000000a","plan":"daily","number":2,"time_micros":5000,"begun_micros":4000,"previous":"00000000000001-0000000b","state":"partial","tables":2,"reused":1,"missing":1,"failure":"table b: gone"},"tables":[{"name":"a","id":7,"time_micros":5000,"backup":"00000000000001-0000000c","is_reused":true},{"name":"b","id":8,"time_micros":5000,"backup":"00000000000005-0000000c","failure":"gone"}]}"#;
        let mut run: PlanRun = serde_json::from_str(golden).unwrap();
        run.summarize(true);
        assert_eq!(serde_json::to_string(&run).unwrap(), golden);
    }
}
