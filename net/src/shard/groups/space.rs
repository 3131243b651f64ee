//! What a leader does on a full disk: raises the [`Claim`] of some entries, and lets backlogs give way.

use forebay_core::changes::BaseConfig;
use forebay_core::changes::feed::StopReason;
use forebay_core::message::ErrorCode;
use forebay_core::space::Claim;
use forebay_core::table::StreamView;
use forebay_core::time::Nanos;
use forebay_core::version::ClusterVersion;
use forebay_storage::store::{GroupOrdinal, HOW_TO_FREE_SPACE};

use super::Groups;
use crate::shard::request::refusal::Refusal;

/// After a rejected delete, another region's cursor may hold this part of the queue's limit: 1 MiB by default.
const CURSOR_LIMIT_PART: u64 = 1_024;
/// On full disks, an index's backlog beyond which deletes wait: a small part of the deliveries' reserve.
const INDEX_BACKLOG_BYTES_MAX: u64 = 32 << 10;

fn streams_old_images(base: &BaseConfig) -> bool {
    let view = base.stream.as_ref().filter(|it| it.disabled.is_none()).map(|it| it.view);
    matches!(view, Some(StreamView::OldImage | StreamView::NewAndOldImages))
}

#[cold]
pub(super) fn followers_full() -> Refusal {
    let words = format!(
        "the disk is full on the partition's other replicas; start any node that is down, or {HOW_TO_FREE_SPACE}"
    );
    Refusal::new(ErrorCode::DiskFull, words)
}

impl Groups {
    /// Gives at least `claim` to the entries that `propose` proposes.
    pub(in crate::shard) fn claiming<T>(
        &mut self,
        claim: Claim,
        propose: impl FnOnce(&mut Groups) -> T,
    ) -> T {
        let outer = self.store.memtable.set_claim(claim);
        let proposed = propose(self);
        self.store.memtable.set_claim(outer);
        proposed
    }

    /// Whether any replica of the group has a full disk.
    pub(in crate::shard) fn is_disk_full(&self, group: GroupOrdinal) -> bool {
        self.store.pages.is_short_of_space(self.now)
            || self.cluster().is_some_and(|it| it.has_full_peer(group))
    }

    /// Whether the group is led here, and full disks keep it from taking writes. Only then may it give up data: one full
    /// replica of three fails no write. An absent replica gets `patience_nanos` to return with space.
    pub(in crate::shard) fn lacks_space(&self, group: GroupOrdinal, patience_nanos: u64) -> bool {
        // Earlier versions do not know their followers' disks.
        let cluster = self.cluster().filter(|it| it.version() >= ClusterVersion::COMPLETENESS);
        self.is_disk_full(group)
            && cluster.is_none_or(|it| it.lacks_space(&self.store, group, patience_nanos, self.now))
    }

    /// Whether the group [lacks space](Groups::lacks_space), and has records that a consumer has yet to take.
    pub(in crate::shard) fn has_backlog_on_full_disks(&self, group: GroupOrdinal) -> bool {
        self.lacks_space(group, 0)
            && self.queue(group).is_some_and(|it| it.status(self.unix_micros()).backlog_bytes > 0)
    }

    /// **Rule (free space).** Throttles deletes while an index lags on full disks. The stream would copy their old images
    /// while the index holds their records, and so use up the reserve that the index needs to catch up.
    pub(super) fn admit_delete(&self, group: GroupOrdinal) -> Result<(), Refusal> {
        if let Some(queue) = self.queue(group)
            && queue.config().base().is_some_and(streams_old_images)
            && let Some(index) = queue.index_behind(INDEX_BACKLOG_BYTES_MAX)
            && self.lacks_space(group, 0)
        {
            let words = format!(
                "{}; the disk is full, so if this lasts, add disk space, disable the stream, or delete an index or a table",
                index.throttle_message(queue.config())
            );
            return Err(
                Refusal::new(ErrorCode::Overloaded, words).retry_after(50 * Nanos::PER_MILLI)
            );
        }
        Ok(())
    }

    /// Replaces the advice to delete items, where that frees nothing or has just failed.
    #[cold]
    pub(super) fn explain_full_disk(
        &self,
        group: GroupOrdinal,
        is_delete: bool,
        refusal: Refusal,
    ) -> Refusal {
        let base = self.queue(group).and_then(|queue| queue.config().base());
        let Some(base) = base.filter(|_| refusal.code == ErrorCode::DiskFull) else {
            return refusal;
        };
        let words = if streams_old_images(base) {
            "the disk is full, and deleting this table's items frees no space, because its stream keeps their old \
             images for 24 hours; add disk space, disable the stream, or delete an index, a table or another \
             table's items"
        } else if is_delete && base.queues_changes() {
            "the disk is full, and earlier changes still wait for this table's indexes, stream or other regions; \
             retry, and if this lasts, add disk space, disable the stream, or delete an index or a table"
        } else {
            return refusal;
        };
        Refusal::constant(ErrorCode::DiskFull, words)
    }

    /// Frees what may give way after a write was rejected. A delete is rejected only for its record, so even a small
    /// backlog of its partition gives way to it.
    #[cold]
    pub(in crate::shard) fn make_space(
        &mut self,
        group: GroupOrdinal,
        is_delete: bool,
        refusal: &Refusal,
    ) {
        self.shed_backlogs(refusal);
        if refusal.code != ErrorCode::DiskFull || !is_delete {
            return;
        }
        if let Some((queue, _)) = self.queue_mut(group)
            && queue.config().base().is_some_and(|base| base.queues_changes())
        {
            queue.drop_cursors(CURSOR_LIMIT_PART);
            self.tidy_soon(group);
        } else if self.led(group).is_some_and(|led| led.feed.is_running()) {
            // Deletes need no records from here on. The archive still gets the backlog.
            let _ = self.log_control(group, [], |feed, range| {
                feed.stop(range, StopReason::DiskFull, false)
            });
        }
    }
}
