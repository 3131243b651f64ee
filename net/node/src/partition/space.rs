//! What a partition does on a full disk: lets backlogs give way, and tells the client what frees space.

use forebay_core::changes::feed::StopReason;
use forebay_core::changes::{BaseConfig, Cause, FULL_DISK_BUDGET_PART};
use forebay_core::message::ErrorCode;
use forebay_core::table::StreamView;
use forebay_core::time::Nanos;
use forebay_storage::store::HOW_TO_FREE_SPACE;

use super::{ItemWrite, Log, Partition, ReplicaView};
use crate::refusal::Refusal;

/// After a rejected delete, another region's cursor may hold this part of the queue's limit: 1 MiB by default.
const CURSOR_LIMIT_PART: u64 = 1_024;
/// On full disks, an index's backlog beyond which deletes wait: a small part of the deliveries' reserve.
const INDEX_BACKLOG_BYTES_MAX: u64 = 32 << 10;

fn streams_old_images(base: &BaseConfig) -> bool {
    let view = base.stream.as_ref().filter(|it| it.disabled.is_none()).map(|it| it.view);
    view.is_some_and(StreamView::has_old_image)
}

#[cold]
pub(super) fn followers_full() -> Refusal {
    let words = format!(
        "the disk is full on the partition's other replicas; start any node that is down, or {HOW_TO_FREE_SPACE}"
    );
    Refusal::new(ErrorCode::DiskFull, words)
}

impl Partition {
    /// **Rule (free space).** Throttles deletes while an index lags on full disks. The stream would copy their old images
    /// while the index holds their records, and so use up the reserve that the index needs to catch up.
    pub(super) fn admit_delete(&self, replica: ReplicaView<'_>) -> Result<(), Refusal> {
        if let Some(queue) = self.changes.queue()
            && queue.config().base().is_some_and(streams_old_images)
            && let Some(index) = queue.index_behind(INDEX_BACKLOG_BYTES_MAX)
            && replica.lacks_space(0)
        {
            let (words, detail) = index.throttle(queue.config());
            let words = format!(
                "{words}; the disk is full, so if this lasts, add disk space, disable the stream, or delete an index \
                 or a table"
            );
            return Err(Refusal::throttled(words, detail).retry_after(50 * Nanos::PER_MILLI));
        }
        Ok(())
    }

    /// Discards the large backlogs of the archive and of other regions, if full disks block this partition's writes.
    pub(crate) fn shed_backlogs(&mut self, log: &mut Log<'_>) {
        if !log.replica().lacks_space(0) || log.tables.is_retired(log.group) {
            return;
        }
        if let Some(queue) = self.changes.queue_mut() {
            queue.drop_cursors(FULL_DISK_BUDGET_PART);
            self.tidy_soon(log);
        }
        if let Some(status) = self.changes.feed.status().filter(|_| log.replica().leads())
            && !status.is_finished()
            && status.backlog_bytes() > status.state.budget_bytes / FULL_DISK_BUDGET_PART
        {
            // If this fails too, the next rejected write tries again.
            let _ = self.stop_run(log, StopReason::DiskFull, true);
        }
    }

    /// Handles a write that a full disk has rejected. A delete is rejected only for its record, so even a small backlog
    /// gives way to it. The error loses its advice to delete items, where that frees nothing or has just failed.
    pub(crate) fn on_full_disk(
        &mut self,
        log: &mut Log<'_>,
        request: ItemWrite<'_>,
        refusal: &mut Refusal,
    ) {
        let is_delete = request.is_delete();
        if is_delete && self.changes.needs_old_values() {
            self.queue().drop_cursors(CURSOR_LIMIT_PART);
            self.tidy_soon(log);
        } else if is_delete && self.changes.feed.is_running() {
            // Deletes need no records from here on. The archive still gets the backlog.
            let _ = self.stop_run(log, StopReason::DiskFull, false);
        }
        let Some(base) = self.changes.base().filter(|_| request.cause == Cause::Client) else {
            return;
        };
        let words = if streams_old_images(base) {
            "the disk is full, and deleting this table's items frees no space, because its stream keeps their old \
             images for 24 hours; add disk space, disable the stream, or delete an index, a table or another \
             table's items"
        } else if is_delete && base.queues_changes() {
            "the disk is full, and earlier changes still wait for this table's indexes, stream or other regions; \
             retry, and if this lasts, add disk space, disable the stream, or delete an index or a table"
        } else {
            return;
        };
        refusal.message = words.into();
    }
}
