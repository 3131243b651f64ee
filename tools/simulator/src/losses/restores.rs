//! The oracle for restores: each equals the [model](super::model) at its time, or is refused for a gap that a reported
//! loss explains.

use std::cell::RefCell;
use std::time::Duration;

use forebay_archive::{Archive, Batch, Error, TableKey, Timeline};

use super::users::Desk;
use crate::archive::batches;
use crate::indexes::compare::Rows;

/// Between two restores of the latest time.
const PAUSE: Duration = Duration::from_millis(1_500);
/// Of each audit, besides the ends of the windows.
const RANDOM_TIMES: usize = 12;

pub(super) struct Restores<'a> {
    pub(super) archive: &'a Archive,
    pub(super) table: TableKey,
    pub(super) desk: &'a RefCell<Desk>,
}

impl Restores<'_> {
    /// Restores the latest time again and again, also while a recovered range's first segment is still missing.
    pub(super) async fn watch(&self) {
        loop {
            self.archive.runtime().sleep(PAUSE).await;
            let checked = async {
                let timeline =
                    self.archive.timeline(self.table).await.map_err(|it| it.to_string())?;
                match timeline.latest_micros() {
                    Some(micros) => self.check(&timeline, micros).await,
                    None => Ok(()),
                }
            };
            if let Err(violation) = checked.await {
                self.desk.borrow_mut().violation.get_or_insert(violation);
            }
        }
    }

    /// Checks the gaps, the ends of the windows, and random times between them.
    pub(super) async fn audit(&self, timeline: &Timeline) -> Result<(), String> {
        if let Some(gap) = timeline.gaps().iter().find(|it| !self.desk.borrow().ledger.explains(it))
        {
            return Err(format!("no reported loss explains the archive's {gap:?}"));
        }
        let ends = Vec::from_iter(
            timeline.windows().iter().flat_map(|it| [it.from_micros, it.until_micros]),
        );
        let (first, last) = (ends[0], ends[ends.len() - 1]);
        let random =
            (0..RANDOM_TIMES).map(|_| first + self.archive.runtime().random() % (last - first + 1));
        for micros in Vec::from_iter(ends.into_iter().chain(random)) {
            self.check(timeline, micros).await?;
        }
        Ok(())
    }

    pub(super) async fn items(&self, timeline: &Timeline, micros: u64) -> Result<Rows, Error> {
        let all = batches(&self.archive.replay(timeline, micros).await?).await?;
        Ok(all.iter().flat_map(Batch::iter).map(|(key, it)| (key.to_vec(), it.to_vec())).collect())
    }

    async fn check(&self, timeline: &Timeline, micros: u64) -> Result<(), String> {
        let is_in_gap = || {
            let mut gaps = timeline.gaps().into_iter();
            gaps.any(|it| (it.from_micros..=it.until_micros.unwrap_or(u64::MAX)).contains(&micros))
        };
        match self.items(timeline, micros).await {
            Ok(items) => {
                let Desk { model, ledger, .. } = &mut *self.desk.borrow_mut();
                ledger.restores += 1;
                model
                    .check(&items, micros, ledger)
                    .map_err(|it| format!("a restore to {micros} {it}"))
            }
            Err(Error::NotRestorable { .. }) if is_in_gap() => Ok(()),
            Err(error) => Err(format!("a restore to {micros} fails: {error}")),
        }
    }
}
