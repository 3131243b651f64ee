//! The times of day that a table's timestamps have skipped, because a wrong clock put them into the future.
//!
//! Writes of such a period have timestamps after its end. A restore to a time within it would silently lack them.
//! A period also covers the idle times that a fallen clock has given to later writes, which a restore would include.

use futures_util::TryStreamExt;

use crate::error::Error;
use crate::folders::TableFolder;
use crate::layout::{Folder, HOUR_MICROS};
use crate::timeline::Window;

impl TableFolder<'_> {
    /// The table's skipped periods, oldest first. An object's name is the entire record.
    pub async fn skipped(self) -> Result<Vec<Window>, Error> {
        let parse = |name: &str| {
            let (from, until) = name.split_once('-')?;
            Some(Window { from_micros: from.parse().ok()?, until_micros: until.parse().ok()? })
        };
        let entries = self.store.list(&self.key.folder(Folder::Skipped)).await?;
        Ok(crate::timeline::union(entries.iter().filter_map(|it| parse(&it.name)).collect()))
    }

    /// Records that the `coming` times are skipped, and returns the entire period. `since_micros` is when the
    /// timestamps were last known to be right.
    ///
    /// The period ends at the next segment, not at the newest timestamp. To a clock that is behind, the table's past
    /// looks like the future, and it must stay restorable.
    pub async fn note_skipped(
        self,
        since_micros: Option<u64>,
        coming: Window,
    ) -> Result<Window, Error> {
        let has_now = |it: &Window| (it.from_micros..it.until_micros).contains(&coming.from_micros);
        let known = self.skipped().await?.into_iter().find(has_now);
        let from_micros = match (known, since_micros) {
            (Some(known), _) if known.until_micros >= coming.until_micros => return Ok(known),
            (Some(known), _) => known.from_micros,
            (None, Some(since_micros)) if since_micros <= coming.from_micros => since_micros,
            (None, _) => {
                // An idle table's timestamps were right as long as it had heartbeats.
                let idle = self.archive.timeline(self.key).await?.idle_micros.into_values();
                let idle_micros = idle.filter(|it| *it < coming.from_micros).max();
                let silent_micros = self.silent_since_micros(coming.from_micros).await?;
                silent_micros.max(idle_micros.map_or(0, |it| it + 1))
            }
        };
        let next = self.segments(coming.until_micros).await?.try_next().await?;
        let until_micros = next.map_or(coming.until_micros, |(name, _)| name.micros);
        let period = Window { from_micros, until_micros };
        self.put_skipped(period).await.map(|()| period)
    }

    /// Records a period, without its last microsecond.
    pub async fn put_skipped(self, period: Window) -> Result<(), Error> {
        let name = format!("{}-{}", period.from_micros, period.until_micros);
        self.store.put(&self.key.path(Folder::Skipped, name), &[]).await.map(drop)
    }

    /// The time just after the last segment that is named before `now_micros`; without one, `now_micros`.
    async fn silent_since_micros(self, now_micros: u64) -> Result<u64, Error> {
        let entries = self.store.list(&self.key.folder(Folder::Log)).await?;
        let hours = entries.iter().rev().filter_map(|entry| entry.name.parse::<u64>().ok());
        for hour in hours.filter(|hour| *hour <= now_micros / HOUR_MICROS) {
            let names = self.store.names(&self.key.hour(hour)).await?;
            if let Some(last) = names.iter().rfind(|name| name.micros < now_micros) {
                return Ok(last.micros + 1);
            }
        }
        Ok(now_micros)
    }

    /// Fails with [`Error::Skipped`] if the state at this timestamp is not the state at that time of day.
    pub async fn check_time_of_day(self, time_micros: u64) -> Result<(), Error> {
        let contains = |it: &Window| (it.from_micros..it.until_micros).contains(&time_micros);
        let period = self.skipped().await?.into_iter().find(contains);
        period.map_or(Ok(()), |it| Err(Error::Skipped(it)))
    }
}
