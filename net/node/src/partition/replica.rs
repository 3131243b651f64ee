//! [`ReplicaView`]: a read-only view of one group's replica, whether or not it leads.

use forebay_core::changes::rows::{self, RowKey};
use forebay_core::ids::GroupId;
use forebay_core::retry::LeaderTerm;
use forebay_core::routing::{KeyRange, Separator};
use forebay_core::split::Lineage;
use forebay_core::table::from_json;
use forebay_core::time::Nanos;
use forebay_storage::store::{GroupOrdinal, Read, Store};
use serde::de::DeserializeOwned;

use super::Blocked;
use crate::replication::Replication;

/// What the control plane has told a shard about its partitions.
pub(crate) trait LocalTables {
    /// The partition's keys and epoch. After a split, its lineage has newer ones.
    fn range_and_epoch(&self, group: GroupOrdinal) -> Option<(&KeyRange, u64)>;
    /// Whether the partition's table was deleted, and only the archive or transactions still need it.
    fn is_retired(&self, group: GroupOrdinal) -> bool;
}

/// A replica's key range, fence, free space and reserved rows.
#[derive(Clone, Copy)]
pub(crate) struct ReplicaView<'a> {
    pub(crate) group: GroupOrdinal,
    pub(crate) store: &'a Store,
    /// None until a shard of a cluster knows the topology.
    pub(crate) replication: Option<&'a Replication>,
    pub(crate) tables: &'a dyn LocalTables,
    pub(crate) now: Nanos,
}

impl<'a> ReplicaView<'a> {
    pub(crate) fn id(self) -> GroupId {
        self.store.groups.id(self.group)
    }

    pub(super) fn leads(self) -> bool {
        self.replication.is_some_and(|it| it.has_member(self.group) && it.leads(self.group))
    }

    fn cluster(self) -> Option<&'a Replication> {
        self.replication.filter(|it| it.topology().is_some())
    }

    pub(crate) fn lineage(self) -> Option<&'a Lineage> {
        self.store.groups.lineage(self.group)
    }

    /// The partition's epoch, which every split raises.
    pub(super) fn epoch(self) -> u64 {
        let described = || self.tables.range_and_epoch(self.group).map_or(0, |(_, epoch)| epoch);
        self.lineage().map_or_else(described, Lineage::epoch)
    }

    /// The term that routers name in their writes; None unless this replica leads.
    #[inline]
    pub(crate) fn leader_term(self) -> Option<LeaderTerm> {
        let ballot = self.replication?.leader_ballot(self.group)?;
        Some(LeaderTerm { epoch: self.epoch(), ballot })
    }

    /// The partition's keys. None if the group is no partition.
    pub(crate) fn range(self) -> Option<&'a KeyRange> {
        self.lineage()
            .map(Lineage::range)
            .or_else(|| Some(self.tables.range_and_epoch(self.group)?.0))
    }

    /// The partition's keys, without those that a proposed split gives away.
    pub(crate) fn unfenced_range(self) -> Option<KeyRange> {
        let range = self.range()?;
        let cut = self.replication?.fence(self.group).and_then(Separator::from_bytes);
        KeyRange::new(range.first().clone(), cut.into_iter().chain(range.end().cloned()).min())
    }

    /// Whether `key` is in the upper half of a split that this leader has proposed.
    #[inline]
    pub(crate) fn is_fenced(self, key: &[u8]) -> bool {
        self.replication.and_then(|it| it.fence(self.group)).is_some_and(|cut| cut <= key)
    }

    /// Whether this leader has proposed a split that is not applied yet.
    pub(crate) fn is_splitting(self) -> bool {
        self.replication.is_some_and(|it| it.is_dividing(self.group))
    }

    /// Whether any replica of the group has a full disk.
    pub(crate) fn is_disk_full(self) -> bool {
        self.store.pages.is_short_of_space(self.now)
            || self.cluster().is_some_and(|it| it.has_full_peer(self.group))
    }

    /// Whether the group is led here, and full disks keep it from taking writes. Only then may it give up data: one full
    /// replica of three fails no write. An absent replica gets `patience_nanos` to return with space.
    pub(crate) fn lacks_space(self, patience_nanos: u64) -> bool {
        let cluster = self.cluster();
        self.is_disk_full()
            && cluster
                .is_none_or(|it| it.lacks_space(self.store, self.group, patience_nanos, self.now))
    }

    /// Reads an applied reserved row.
    pub(crate) fn row(
        self,
        key: impl FnOnce(GroupId) -> RowKey,
    ) -> Result<Option<&'a [u8]>, Blocked> {
        match self.store.get_reserved(self.group, &key(self.id())) {
            Read::Item(value) => Ok(Some(value)),
            Read::Absent => Ok(None),
            Read::Wait(page) => Err(Blocked::Page(page)),
            Read::Damaged => Err(Blocked::damaged()),
        }
    }

    /// Like [`ReplicaView::row`], for JSON. `null` counts as absent.
    pub(crate) fn json_row<T: DeserializeOwned>(
        self,
        key: impl FnOnce(GroupId) -> RowKey,
    ) -> Result<Option<T>, Blocked> {
        self.row(key)?.map_or(Ok(None), |json| from_json(json).ok_or_else(Blocked::damaged))
    }

    /// False if the cached pages show that the row is absent.
    pub(crate) fn may_have_row(self, key: impl FnOnce(GroupId) -> RowKey) -> bool {
        self.store.has_records(self.group) && !matches!(self.row(key), Ok(None))
    }

    /// Whether the partition may have a configuration, its own or its parent's.
    pub(crate) fn may_have_queue(self) -> bool {
        self.lineage().and_then(Lineage::inherited_queue).is_some()
            || self.may_have_row(rows::config_key)
    }
}
