//! Waits until the pumps have made a time restorable.

use std::time::Duration;

use forebay_archive::{Archive, Error, TableKey, Timeline};

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Waits up to `patience` until `from_micros` or a later time is restorable, and returns the first such time.
pub async fn wait_restorable(
    archive: &Archive,
    table: TableKey,
    from_micros: u64,
    patience: Duration,
) -> Result<(Timeline, u64), Error> {
    wait_until(archive, table, from_micros, patience, false).await
}

/// The same for a marked time, which only records can prove (**Rule (completeness)**).
pub async fn wait_marked(
    archive: &Archive,
    table: TableKey,
    from_micros: u64,
    patience: Duration,
) -> Result<(Timeline, u64), Error> {
    wait_until(archive, table, from_micros, patience, true).await
}

async fn wait_until(
    archive: &Archive,
    table: TableKey,
    from_micros: u64,
    patience: Duration,
    is_marked: bool,
) -> Result<(Timeline, u64), Error> {
    let deadline = archive.runtime().elapsed().saturating_add(patience);
    let mut index = archive.stored_index(table).await?;
    let timeline = loop {
        let is_last = archive.runtime().elapsed() >= deadline;
        let read = match is_marked {
            true => archive.logged_timeline(table, &mut index).await,
            false => archive.refreshed_timeline(table, &mut index).await,
        };
        match read {
            Ok(timeline) if !is_last && timeline.latest_micros() < Some(from_micros) => {}
            Err(error) if !is_last && error.is_transient() => {}
            result => break result?,
        }
        archive.runtime().sleep(POLL_INTERVAL).await;
    };
    let time_micros = timeline.first_from(from_micros).unwrap_or(from_micros);
    timeline.check(time_micros)?;
    Ok((timeline, time_micros))
}
