//! The options that select a table's past state, for `restore` and `export`.

use std::time::{Duration, Instant, SystemTime};

use forebay_archive::{ArchivedTable, ClusterId, HistoryChoice};
use forebay_core::size::ByteSize;
use forebay_core::table::TableStatus;
use forebay_dynamodb::backup::RestorePoint;
use forebay_server::archive::access;
use forebay_server::console;
use forebay_server::exit::{Exit, Failure};
use forebay_services::archiver::wait_restorable;
use forebay_services::backup::restore::When;
use forebay_services::backup::{Access, Catalog, Found, Source, UNMARKED, time};

use crate::cli::connection::Connection;
use crate::common::ArchiveArgs;

/// How long the archive may take to reach a recent time, in addition to two of its intervals.
const CATCH_UP: Duration = Duration::from_secs(30);
const READING_LINE_INTERVAL: Duration = Duration::from_secs(5);
/// Later times are milliseconds that were taken for seconds, or typing errors.
const UNIX_SECONDS_MAX: u64 = 1 << 33;

/// A time as it was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Time {
    UnixMillis(u64),
    Ago(Duration),
    /// The last time that the archive has.
    Latest,
}

const NOW: Time = Time::Ago(Duration::ZERO);

impl Time {
    pub(super) fn parse(text: &str) -> Result<Time, String> {
        let text = text.trim();
        let seconds = text.strip_prefix('@').unwrap_or(text).parse::<f64>().ok();
        let time = if text == "now" {
            Some(NOW)
        } else if text == "latest" {
            Some(Time::Latest)
        } else if let Some(duration) = text.strip_suffix("ago") {
            humantime::parse_duration(duration.trim()).ok().map(Time::Ago)
        } else if let Some(seconds) = seconds {
            let is_plausible = (0.0..UNIX_SECONDS_MAX as f64).contains(&seconds);
            is_plausible.then(|| Time::UnixMillis((seconds * 1e3).round() as u64))
        } else {
            let time = chrono::DateTime::parse_from_rfc3339(text).ok();
            time.and_then(|time| time.timestamp_millis().try_into().ok()).map(Time::UnixMillis)
        };
        time.ok_or_else(|| {
            "write a time with its zone (2026-03-01T14:30:00Z, '2026-03-01 15:30:00+01:00'), Unix seconds, \
             '10m ago', now or latest"
                .to_owned()
        })
    }

    /// None for the latest time, which only the archive knows.
    pub(super) fn unix_millis(self) -> Option<u64> {
        match self {
            Time::UnixMillis(millis) => Some(millis),
            Time::Ago(ago) => Some(unix_millis_before(ago)),
            Time::Latest => None,
        }
    }
}

fn unix_millis_before(ago: Duration) -> u64 {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    now.saturating_sub(ago).as_millis() as u64
}

/// The option that settles an archive's ambiguous times.
#[derive(Debug, clap::Args)]
pub(crate) struct HistoryArgs {
    /// If the archive has two histories after a recovery, and cannot tell which is right: the one that began first, or later
    #[arg(long, value_name = "WHICH", value_parser = ["older", "newer"])]
    history: Option<String>,
}

impl HistoryArgs {
    pub(crate) fn choice(&self) -> Option<HistoryChoice> {
        let is_older = self.history.as_ref()? == "older";
        Some(if is_older { HistoryChoice::Older } else { HistoryChoice::Newer })
    }
}

/// A time or a backup, and the archive that has it.
#[derive(Debug, clap::Args)]
pub(crate) struct Moment {
    /// The table as it was then: 2026-03-01T14:30:00Z, Unix seconds, '10m ago', now, or the latest in the archive
    /// [default: now for a live table]
    #[arg(long, value_parser = Time::parse)]
    time: Option<Time>,
    /// The table as a backup has it
    #[arg(long, value_name = "NAME_OR_ID", conflicts_with_all = ["time", "table_id"])]
    backup: Option<String>,
    /// The table as a run of a backup plan has it: the run's id, or the plan's name for its last complete run
    #[arg(long, value_name = "ID_OR_PLAN", conflicts_with_all = ["time", "backup", "table_id"])]
    pub(super) run: Option<String>,
    /// Selects one of several archived tables of the same name
    #[arg(long, value_name = "ID", value_parser = |text: &str| u64::from_str_radix(text, 16))]
    table_id: Option<u64>,
    /// Selects one of several clusters that share the archive
    #[arg(long, value_name = "ID")]
    pub(super) cluster_id: Option<ClusterId>,
    #[command(flatten)]
    pub(super) history: HistoryArgs,
    #[command(flatten)]
    archive: ArchiveArgs,
}

impl Moment {
    pub(crate) fn is_given(&self) -> bool {
        let Moment { time, backup, run, table_id, cluster_id, history, archive } = self;
        time.is_some()
            || run.is_some()
            || backup.is_some()
            || table_id.is_some()
            || cluster_id.is_some()
            || history.choice().is_some()
            || archive.settings().is_some()
    }

    /// Names the time or the backup as the options give it. It is empty for the present.
    pub(crate) fn selection(&self) -> String {
        match (self.time, &self.backup) {
            _ if let Some(run) = &self.run => format!("run {run}"),
            (_, Some(backup)) => format!("backup {backup}"),
            (None | Some(NOW), _) => String::new(),
            (Some(Time::UnixMillis(millis)), _) => format!("{millis} ms"),
            (Some(Time::Ago(ago)), _) => format!("{} ms ago", ago.as_millis()),
            (Some(Time::Latest), _) => "latest".to_owned(),
        }
    }

    /// The time, unless it is the present, and the backup. None if other options select the state.
    pub(crate) fn of_own_cluster(&self) -> Option<(Option<u64>, Option<String>)> {
        let is_own = self.table_id.is_none()
            && self.run.is_none()
            && self.time != Some(Time::Latest)
            && self.cluster_id.is_none()
            && self.history.choice().is_none()
            && self.archive.settings().is_none();
        let time = self.time.filter(|it| *it != NOW);
        is_own.then(|| (time.and_then(Time::unix_millis), self.backup.clone()))
    }

    /// Whether the user has named no time.
    pub(super) fn is_default(&self) -> bool {
        self.time.is_none()
    }

    /// The time for a restore of all tables.
    pub(super) fn when(&self) -> When {
        match self.time {
            None | Some(Time::Latest) => When::Latest,
            Some(Time::UnixMillis(millis)) => When::Exactly(millis),
            Some(Time::Ago(ago)) => When::Relative(unix_millis_before(ago)),
        }
    }

    /// Opens the named archive, which needs no cluster, or else the cluster's.
    pub(crate) async fn open(&self, connection: &Connection) -> Result<(Access, Catalog), Failure> {
        let (settings, keys, own) = match self.archive.settings() {
            Some(settings) => (settings, self.archive.keys()?, None),
            None => {
                let cluster = connection.connect_as_operator().await?;
                let state = cluster.archive_state().await?;
                let (stored, active) = (state.archive, state.encryption.key);
                let message = "this cluster has no archive, and --archive names none";
                let stored = stored.ok_or_else(|| Failure::new(Exit::Usage, message))?;
                let keys = self.archive.keys_of_cluster(active, connection.certificates())?;
                (stored.settings, keys, Some((cluster, ClusterId(stored.cluster_id))))
            }
        };
        let access = Access { history: self.history.choice(), ..access(settings, keys) };
        let archive = access.open()?;
        let own = own.filter(|(_, id)| self.cluster_id.is_none_or(|only| only == *id));
        Ok((access, Catalog { archive, own, only: self.cluster_id }))
    }

    /// The table of this name that clients can use now, unless the options select another.
    pub(crate) async fn live(
        &self,
        catalog: &Catalog,
        table: &str,
    ) -> Result<Option<ArchivedTable>, Failure> {
        Ok(catalog.live(table).await?.filter(|it| {
            self.table_id.is_none_or(|id| id == it.key.id)
                && it.definition.record.status != TableStatus::Deleting
                && !it.definition.settings.is_closed()
        }))
    }

    /// Finds the state in the archive. Without a time, that is the present of a live table, and the latest state of
    /// any other. For a time of the last seconds, it waits for the archive to reach it.
    pub(crate) async fn find(
        &self,
        access: &Access,
        catalog: &Catalog,
        table: &str,
    ) -> Result<Found, Failure> {
        let patience = CATCH_UP + 2 * Duration::from_millis(access.settings.interval_millis);
        let is_default =
            self.backup.is_none() && self.run.is_none() && self.history.choice().is_none();
        if self.time.map_or(is_default, |time| time == NOW)
            && let Some(live) = self.live(catalog, table).await?
        {
            return find_present(catalog, live, patience).await;
        }
        let point = match (&self.backup, self.time.and_then(Time::unix_millis)) {
            _ if let Some(run) = &self.run => RestorePoint::Run(run.clone()),
            (Some(backup), _) => RestorePoint::Backup(backup.clone()),
            (None, Some(millis)) => RestorePoint::UnixMillis(millis),
            (None, None) => RestorePoint::Latest,
        };
        let recent = unix_millis_before(patience)..=unix_millis_before(Duration::ZERO);
        if let RestorePoint::UnixMillis(millis) = point
            && recent.contains(&millis)
            && let Some(live) = catalog.live(table).await?
            && live.definition.settings.is_archived()
        {
            // The search below reports what is wrong.
            let wait =
                |patience| wait_restorable(&catalog.archive, live.key, millis * 1000, patience);
            if wait(Duration::ZERO).await.is_err() {
                console::note(&format!("waiting for the archive to reach {}", time(millis * 1000)));
                let _ = wait(patience).await;
            }
        }
        let found = catalog.find(table, self.table_id, &point).await?;
        let Source { key, time_micros, .. } = found.source;
        // A backup does not depend on the table's other objects, so an error in those does not stop it.
        if self.backup.is_some()
            && catalog
                .archive
                .timeline(key)
                .await
                .is_ok_and(|it| it.has_misled_older_releases(time_micros))
        {
            console::note(&format!(
                "warning: lost nodes were still archiving at the time of this backup. If release 0.3.0 made it, it may \
                 have their outdated items; use --time {} instead",
                time(time_micros)
            ));
        }
        if point == RestorePoint::Latest {
            console::note(&catalog.describe_backlog(&found.source).await?);
        }
        if found.source.is_unmarked(&catalog.archive).await? {
            console::note(UNMARKED);
        }
        Ok(found)
    }

    /// Whether an interrupted command with these options may have begun with `source`. A relative time has moved since.
    pub(crate) async fn may_mean(
        &self,
        catalog: &Catalog,
        table: &str,
        source: &Source,
    ) -> Result<bool, Failure> {
        let backup = match (&self.backup, &self.run) {
            (Some(backup), _) => Some(catalog.backup(table, backup).await?.id),
            (None, Some(run)) => Some(catalog.backup_in_run(table, run).await?.id),
            (None, None) => None,
        };
        let is_same_state = match self.time {
            Some(Time::UnixMillis(millis)) => millis == source.time_micros / 1000,
            Some(NOW | Time::Latest) => source.backup.is_none(),
            Some(Time::Ago(ago)) => {
                source.backup.is_none() && source.time_micros / 1000 <= unix_millis_before(ago)
            }
            None => backup.is_none() || backup == source.backup,
        };
        Ok(source.name == table
            && self.cluster_id.is_none_or(|id| id == source.key.cluster)
            && self.table_id.is_none_or(|id| id == source.key.id)
            && is_same_state)
    }
}

/// Waits until the archive has every acknowledged write of a live table, and returns that state.
async fn find_present(
    catalog: &Catalog,
    live: ArchivedTable,
    patience: Duration,
) -> Result<Found, Failure> {
    let (cluster, _) = catalog.own.as_ref().expect("the table is live");
    let unarchived = |why| Failure::new(Exit::Usage, format!("table {} {why}", live.name()));
    let mut failure = if live.definition.settings.archive_disabled {
        unarchived("is excluded from the archive")
    } else if !cluster.archive_state().await?.archive.is_some_and(|it| it.is_on) {
        unarchived("is not archived, because archiving is stopped")
    } else {
        console::note("waiting for the archive to reach the last acknowledged write");
        match catalog.find_present(live, patience).await {
            Ok(found) => return Ok(found),
            Err(error) => error.into(),
        }
    };
    failure.message += "; --time latest takes what the archive has, without later writes";
    Err(failure)
}

/// Reports the bytes that a replay has downloaded. Their total is not known in advance.
pub(crate) fn reading_progress() -> impl FnMut(u64) + Send {
    let mut shown_at = Instant::now();
    move |bytes| {
        if shown_at.elapsed() >= READING_LINE_INTERVAL {
            shown_at = Instant::now();
            console::note(&format!("reading the archive: {}", ByteSize(bytes)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_read_as_people_write_them_but_never_guessed() {
        let noon = Ok(Time::UnixMillis(1_772_366_400_000));
        for text in
            ["2026-03-01T12:00:00Z", "2026-03-01 13:00:00+01:00", "1772366400", "@1772366400.0"]
        {
            assert_eq!(Time::parse(text), noon, "{text}");
        }
        assert_eq!(
            Time::parse(&time(1_772_366_400_250_000)),
            Ok(Time::UnixMillis(1_772_366_400_250))
        );
        for (text, seconds) in
            [("10m ago", 600), ("1h 30min ago", 5400), ("2 days ago", 172_800), ("now", 0)]
        {
            assert_eq!(Time::parse(text), Ok(Time::Ago(Duration::from_secs(seconds))), "{text}");
        }
        assert_eq!(Time::parse("latest"), Ok(Time::Latest));
        for text in
            ["2026-03-01T12:00:00", "2026-03-01", "1772366400000", "-5", "NaN", "10m", "ago", ""]
        {
            assert!(Time::parse(text).is_err(), "{text}");
        }
    }
}
