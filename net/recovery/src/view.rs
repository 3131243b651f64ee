//! A view of the cluster on which two surveys agree. One survey is not atomic, so it can miss a replica that moves, or
//! a table that is being created or deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use forebay_control::recover::{
    Activity, CatalogImage, RecoverAnswer, RecoverCommand, ReplicaId, ReplicaReport, TableImage,
};
use forebay_core::archive::ClusterArchive;
use forebay_core::derived;
use forebay_core::ids::{Ballot, GroupId, TableId};
use forebay_core::liveness::Peer;
use forebay_core::routing::{KeyRange, PartitionRecord, Separator};
use futures_util::future::try_join_all;

use crate::leader::Leader;
use crate::nodes::{Nodes, Surveys};
use crate::quorums::{self, Groups, Quorum, has_state, is_new};
use crate::ranges::{self, LostRanges};
use crate::{Error, Result, reconcile};

const PAUSE: Duration = Duration::from_millis(100);
/// A group that has lost a member, and elects no leader for so long, has no quorum either.
const ELECTION: Duration = Duration::from_secs(30);

pub(crate) struct View {
    /// Without their replicas, which are in `groups`.
    pub(crate) shards: Surveys,
    pub(crate) groups: Groups,
    /// The replicas with keys of each lost range, by its table and first key.
    holders: BTreeMap<(TableId, Separator), Vec<ReplicaId>>,
    /// It is reconciled if the system group has no quorum.
    pub(crate) catalog: CatalogImage,
    pub(crate) warnings: BTreeSet<String>,
    pub(crate) lost: LostRanges,
}

/// What one view passes on to the next.
#[derive(Default)]
pub(crate) struct Surveyor {
    electing_since: BTreeMap<GroupId, Duration>,
    /// The replicas whose states could not be read.
    pub(crate) corrupt: BTreeSet<ReplicaId>,
    /// The archive's definitions and rights.
    pub(crate) archived: Option<CatalogImage>,
    /// It stands in if no survivor knows of an archive.
    pub(crate) named_archive: Option<ClusterArchive>,
}

impl View {
    pub(crate) fn has_lost_system(&self) -> bool {
        self.groups.get(&GroupId::SYSTEM).is_none_or(|it| it.quorum == Quorum::Lost)
    }

    /// The replica with the newest catalog.
    pub(crate) fn system_replica(&self) -> Option<&ReplicaReport> {
        let replicas =
            self.groups.get(&GroupId::SYSTEM)?.replicas.iter().filter(|it| has_state(it));
        replicas.max_by_key(|it| (it.activity == Activity::Serving, !is_new(it), it.applied))
    }

    /// The replica whose state a new system group begins with, because the newest survivors cannot vote: they were
    /// put back from snapshots, for example.
    pub(crate) fn system_donor(&self) -> Option<&ReplicaReport> {
        let candidate = self.groups.get(&GroupId::SYSTEM)?.candidate();
        let has_voter = candidate.and_then(|it| self.replica(it.0)).is_some_and(|it| !is_new(it));
        self.system_replica().filter(|it| !has_voter && !is_new(it))
    }

    /// The replicas that have the keys of a lost range, each with its group's quorum.
    pub(crate) fn replicas_in(
        &self,
        table: TableId,
        range: &KeyRange,
    ) -> Vec<(&ReplicaReport, Quorum)> {
        let ids = self.holders.get(&(table, range.first().clone())).into_iter().flatten();
        ids.filter_map(|id| Some((self.replica(*id)?, self.groups[&id.group].quorum))).collect()
    }

    /// The catalog's partition that begins where the range does.
    pub(crate) fn listed(&self, table: TableId, range: &KeyRange) -> Option<&PartitionRecord> {
        let records = self.catalog.partitions.get(&table)?;
        let earlier = &records[..records.partition_point(|it| it.range.first() <= range.first())];
        earlier.last().filter(|it| it.range.first() == range.first())
    }

    pub(crate) fn replica(&self, id: ReplicaId) -> Option<&ReplicaReport> {
        self.groups.get(&id.group)?.replicas.iter().find(|it| it.id == id)
    }

    /// The survivors that stay members after the leader's release.
    pub(crate) fn kept(&self, leader: &Leader) -> Vec<ReplicaId> {
        let members = self.replica(leader.id).and_then(|it| it.configurations.last());
        let stays =
            |id: &ReplicaId| members.is_none_or(|it| it.configuration.find(id.member).is_some());
        leader.survivors.iter().copied().filter(stays).collect()
    }

    pub(crate) fn highest_ballot(&self, id: GroupId) -> Ballot {
        let group = self.groups.get(&id);
        let promised = group.into_iter().flat_map(|it| &it.replicas).map(|it| it.promised);
        let announced =
            self.shards.values().map(|it| it.system_ballot).filter(|_| id == GroupId::SYSTEM);
        let listed = group.and_then(|it| self.listed(it.newest().table, &it.newest().range));
        promised.chain(announced).chain(listed.map(|it| it.ballot)).max().unwrap_or_default()
    }

    /// The median of the shards' clocks. The operator's may be wrong.
    pub(crate) fn now_micros(&self) -> u64 {
        let mut clocks = Vec::from_iter(self.shards.values().map(|it| it.now_micros));
        clocks.sort_unstable();
        clocks.get(clocks.len() / 2).copied().unwrap_or(0)
    }

    /// Prepares the searches, because a table may have a hundred thousand partitions.
    fn index(&mut self) {
        for records in self.catalog.partitions.values_mut() {
            records.sort_by(|a, b| (a.range.first(), a.epoch).cmp(&(b.range.first(), b.epoch)));
        }
        for replica in self.groups.values().flat_map(|it| &it.replicas) {
            let Some(lost) = self.lost.get(&replica.table) else { continue };
            let later = &lost[lost.partition_point(|it| it.first() < replica.range.first())..];
            for range in later.iter().take_while(|it| it.overlaps(&replica.range)) {
                self.holders
                    .entry((replica.table, range.first().clone()))
                    .or_default()
                    .push(replica.id);
            }
        }
    }

    /// The new groups of an interrupted recovery whose tables were deleted since.
    pub(crate) fn abandoned(&self) -> impl Iterator<Item = &ReplicaReport> {
        let new = self.groups.values().flat_map(|it| &it.replicas).filter(|it| is_new(it));
        new.filter(|it| {
            it.id.group != GroupId::SYSTEM && !self.catalog.tables.contains_key(&it.table)
        })
    }

    async fn reconcile(&mut self, nodes: &Nodes, archived: Option<&CatalogImage>) -> Result<()> {
        let now_micros = self.now_micros();
        let first_shards = nodes.peers().filter(|it| it.is_first_shard());
        let copies = try_join_all(first_shards.map(|it| definitions(nodes, it))).await?;
        reconcile::merge_copies(&mut self.catalog, &copies, &self.groups);
        if let Some(archived) = archived {
            self.warnings.extend(reconcile::merge_archived(
                &mut self.catalog,
                archived,
                now_micros,
            ));
        }
        let deleted = reconcile::deleted_bases(&self.catalog);
        for (id, groups) in ranges::by_table(&self.groups) {
            if self.catalog.tables.contains_key(&id)
                || deleted.contains(&id)
                || groups.iter().all(|it| is_new(it.newest()))
            {
                continue;
            }
            let description = nodes.inspect(groups[0].newest().id).await?.description;
            let Some(table) = TableImage::from_bytes(&description.0) else {
                self.warnings.insert(format!("The table with id {:016x} has replicas, but no readable definition. It is not recovered.", id.0));
                continue;
            };
            // An index or a stream is of no use without its definition.
            if derived::kind_of(&table.record.name).is_none() {
                let name = &table.record.name;
                self.warnings
                    .insert(format!("Table {name} keeps its items, but its settings are lost."));
                self.catalog.tables.insert(id, table);
            }
        }

        self.warnings.extend(reconcile::follow_shards(&mut self.catalog, &self.groups, now_micros));
        Ok(())
    }
}

/// A node's copy of the tables' definitions.
async fn definitions(nodes: &Nodes, peer: Peer) -> Result<CatalogImage> {
    let (mut copy, mut next) = (CatalogImage::default(), Some(TableId(0)));
    while let Some(after) = next {
        let answer = nodes.ask(peer, RecoverCommand::Definitions(after)).await?;
        let RecoverAnswer::Definitions(page, archive, policy) = answer else {
            return Err(Error::Changed);
        };
        (next, copy.archive, copy.policy) = (page.last().map(|it| it.0), archive, *policy);
        for (id, item) in page {
            let words = "this release cannot read a table's definition; use the nodes' binary";
            let table = TableImage::from_bytes(&item.0).ok_or(Error::Refused(words.to_owned()))?;
            copy.tables.insert(id, table);
        }
    }
    Ok(copy)
}

impl Surveyor {
    /// With `awaits_elections`, no group of the view is [`Quorum::Electing`].
    pub(crate) async fn view(&mut self, nodes: &Nodes, awaits_elections: bool) -> Result<View> {
        let (mut before, deadline) = (None, nodes.runtime.elapsed() + 3 * ELECTION);
        while nodes.runtime.elapsed() < deadline {
            match self.look(nodes).await {
                Ok(view) => {
                    let verdict = Some((view.has_lost_system(), view.lost.clone()));
                    let waits = awaits_elections
                        && view.groups.values().any(|it| it.quorum == Quorum::Electing);
                    let is_healthy = !view.has_lost_system() && view.lost.is_empty();
                    if (std::mem::replace(&mut before, verdict) == before || is_healthy) && !waits {
                        return Ok(view);
                    }
                }
                Err(Error::Corrupt(replica)) if self.corrupt.insert(replica) => {}
                Err(Error::Changed) => {}
                Err(error) => return Err(error),
            }
            nodes.runtime.sleep(PAUSE).await;
        }
        Err(Error::Changed)
    }

    async fn look(&mut self, nodes: &Nodes) -> Result<View> {
        let (mut shards, now) = (nodes.survey().await?, nodes.runtime.elapsed());
        let replicas = shards.values_mut().flat_map(|it| std::mem::take(&mut it.replicas));
        let mut groups = quorums::judge(replicas.map(|it| ReplicaReport {
            applied: it.applied.filter(|_| !self.corrupt.contains(&it.id)),
            is_corrupt: it.is_corrupt || self.corrupt.contains(&it.id),
            ..it
        }));
        let before = std::mem::take(&mut self.electing_since);
        for (id, group) in groups.iter_mut().filter(|(_, it)| it.quorum == Quorum::Electing) {
            let since = before.get(id).copied().unwrap_or(now);
            self.electing_since.insert(*id, since);
            if now - since >= ELECTION {
                group.quorum = Quorum::Lost;
            }
        }
        let (holders, catalog, warnings, lost) = Default::default();
        let mut view = View { shards, groups, holders, catalog, warnings, lost };
        if let Some(replica) = view.system_replica() {
            view.catalog = nodes.read_catalog(replica.id).await?;
        }
        if view.has_lost_system() {
            view.reconcile(nodes, self.archived.as_ref()).await?;
            view.warnings.extend(reconcile::merge_named_archive(
                &mut view.catalog,
                self.named_archive.as_ref(),
            ));
        }
        view.lost = ranges::lost(&view.catalog, &view.groups);
        view.index();
        Ok(view)
    }
}
