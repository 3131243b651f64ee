//! Change logs before cluster version 14: all indexes and the stream share one cursor, and a trim deletes its rows one
//! by one.

use forebay_core::changes::{ChangeLog, Place, Span, TRIM_ROWS_MAX};
use forebay_core::version::ClusterVersion;

use super::{Blocked, Log, ReplicaView};

/// Gives each consumer its own cursor, once the version allows it.
#[inline]
pub(super) fn follow_version(changes: &mut ChangeLog, replica: ReplicaView<'_>) {
    if let Some(queue) = changes.queue_mut().filter(|it| !it.is_upgraded())
        && replica.has_version(ClusterVersion::CHANGE_LOG)
    {
        queue.upgrade();
    }
}

/// How many of the archive's rows one record may delete, if the version limits that.
pub(super) fn trim_rows_max(replica: ReplicaView<'_>) -> Option<u64> {
    (!replica.has_version(ClusterVersion::CHANGE_LOG)).then_some(TRIM_ROWS_MAX)
}

/// The last of these rows that one record may delete.
pub(super) fn end_of_trim(log: &mut Log<'_>, span: Span) -> Result<Place, Blocked> {
    if span.rows() <= TRIM_ROWS_MAX {
        return Ok(span.last);
    }
    let position = span.after.position + TRIM_ROWS_MAX;
    Ok(Place { position, ..log.rows().place_at(position)?.unwrap_or(span.after) })
}
