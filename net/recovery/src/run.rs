//! The order of a recovery's steps. Each round starts from a new view, so a repeated command is only another round.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use forebay_archive::{Archive, ClusterId, TableKey};
use forebay_control::recover::{
    Bytes, RecoverAnswer, RecoverStep, ReplicaDetails, ReplicaId, ReplicaReport, Source,
};
use forebay_core::archive::ClusterArchive;
use forebay_core::ids::{Ballot, GroupId, TableId};
use forebay_core::liveness::Peer;
use forebay_core::paxos::{Az, MemberId};
use forebay_core::routing::{KeyRange, PartitionRecord};
use futures_util::lock::Mutex;
use futures_util::{StreamExt, stream};

use crate::claims;
use crate::leader::Leader;
use crate::nodes::{Nodes, Rows};
use crate::origin::{self, History, Origin, doubted_micros};
use crate::quorums::{Quorum, is_new};
use crate::reconcile;
use crate::reconcile::sole_record;
use crate::report::{Event, Loss, Report, is_internal};
use crate::view::{Surveyor, View};
use crate::{Error, Host, Request, Result};

const ROUNDS_MAX: usize = 64;
const STEPS_AT_ONCE: usize = 32;
/// Each may sort a part of the archive.
const FILLS_AT_ONCE: usize = 2;
/// A new group's epoch exceeds all known ones by this, for the splits that only lost replicas knew.
const EPOCH_STEP: u64 = 1024;
/// Routers learn within this time that an emptied index serves no reads.
const DEFINITION_AGE_MAX: Duration = Duration::from_millis(1500);
const FORKED: &str = "This cluster runs on copied files, or another cluster uses its folder in the archive. So it leaves \
                      that folder as it is, and continues in a new one; see `forebay archive status`.";

/// A lost range, and what it continues from.
struct Piece {
    loss: Loss,
    origin: Origin,
    /// The survivor, if it continues the range in its own group.
    leader: Option<Leader>,
}

/// What the archive learns about a range's recovery.
#[derive(Clone, Copy)]
enum Record {
    /// It has begun, with this [`doubted_micros`].
    Pending(u64),
    /// The range is about to serve again.
    Sealed,
}

/// One run of `forebay admin recover`.
pub struct Recovery {
    host: Host,
    request: Request,
    nodes: Nodes,
    surveyor: Surveyor,
    archive: OnceCell<Option<Archive>>,
    /// The cluster's folders when the first round began. The cluster may fork as soon as its system group serves again,
    /// but the later rounds still read the folder that the plan has read.
    folders: Option<ClusterArchive>,
    /// The result of [`claims::claim`].
    owns_folder: Mutex<Option<bool>>,
    leaders: BTreeMap<GroupId, Leader>,
    /// The ranges that the plan starts empty, by table.
    planned_empty: Vec<(TableId, KeyRange)>,
    /// The tables whose consumers know of the loss, and whether of an empty range.
    resynced: BTreeSet<(TableId, bool)>,
    created: Cell<usize>,
    is_archive_unwritable: Cell<bool>,
    /// The earliest [`doubted_micros`] of all rounds, because the locks end as soon as their home is released.
    doubted_micros: Option<u64>,
    report: RefCell<Report>,
}

async fn all<T>(
    at_once: usize,
    work: impl IntoIterator<Item = impl Future<Output = Result<T>>>,
) -> Result<Vec<T>> {
    // A failure must not cancel the others, such as a refill that has run for long.
    stream::iter(work).buffer_unordered(at_once).collect::<Vec<_>>().await.into_iter().collect()
}

async fn checked(host: &Host, request: &Request) -> Result<Nodes> {
    let mut nodes =
        Nodes::new(host.transport.clone(), host.runtime.clone(), request.topology.clone());
    nodes.check(request).await.map(|()| nodes)
}

fn worse_than_planned() -> Error {
    Error::Refused(
        "a survivor has turned out to be unusable; run the command without --yes for a new plan"
            .into(),
    )
}

impl Recovery {
    /// Checks that exactly the named nodes and drives are gone.
    ///
    /// # Errors
    /// They are not.
    pub async fn check(host: Host, request: Request) -> Result<Recovery> {
        let nodes = checked(&host, &request).await?;
        let mut surveyor = Surveyor::default();
        surveyor.named_archive = request.archive.clone().map(|settings| ClusterArchive {
            cluster_id: request.topology.cluster_id,
            started_by: [0; 16],
            // The command's settings may not suit the nodes.
            is_on: false,
            settings,
            ancestors: Vec::new(),
            claims: Default::default(),
        });
        let (archive, leaders, planned_empty, resynced, created, report) = Default::default();
        Ok(Recovery {
            host,
            request,
            nodes,
            surveyor,
            archive,
            folders: None,
            owns_folder: Mutex::default(),
            leaders,
            planned_empty,
            resynced,
            created,
            is_archive_unwritable: Cell::default(),
            doubted_micros: None,
            report,
        })
    }

    /// What [`Recovery::run`] would do. It changes nothing, so it does not count the survivors' last log entries.
    ///
    /// # Errors
    /// A shard or the archive cannot be read.
    pub async fn plan(&mut self) -> Result<Report> {
        for _ in 0..ROUNDS_MAX {
            let view = self.surveyor.view(&self.nodes, true).await?;
            if self.read_archive(&view).await? {
                continue;
            }
            match self.pieces(&view).await {
                Ok(tables) => {
                    let mut report = Report::default();
                    if view.has_lost_system() {
                        let group = view.groups.get(&GroupId::SYSTEM);
                        let survivor = group.and_then(|it| it.candidate()).map(|it| it.0);
                        let donor = view.system_donor();
                        report.add_system(&view, survivor, donor.is_some());
                    }
                    report.add_waiting(&view);
                    tables
                        .iter()
                        .flatten()
                        .for_each(|it| report.add_range(&view, &it.loss, &it.origin));
                    return Ok(report);
                }
                Err(error) => self.retry_after(error).await?,
            }
        }
        Err(Error::Changed)
    }

    /// Recovers every range without a quorum. If there is none, it changes nothing.
    ///
    /// # Errors
    /// Some ranges may serve again, and the others have no quorum, as before.
    pub async fn run(&mut self) -> Result<()> {
        let plan = self.plan().await?;
        if plan.is_empty()
            && self.surveyor.view(&self.nodes, false).await?.abandoned().next().is_none()
        {
            self.report.replace(plan);
            return Ok(());
        }
        if !plan.emptied().is_empty() && !self.request.may_start_empty {
            let names = Vec::from_iter(plan.emptied()).join(", ");
            return Err(Error::Refused(format!(
                "no usable replica or archive is left for keys of {names}; read the plan, and add --start-empty"
            )));
        }
        let emptied = plan.losses.into_iter().filter(Loss::loses_all_items);
        self.planned_empty = emptied.map(|it| (it.table_id, it.range)).collect();
        // The plan may have taken long.
        self.nodes = checked(&self.host, &self.request).await?;
        (self.host.observe)(Event::Step("barring the lost nodes and drives"));
        self.nodes.bar().await?;
        (self.host.observe)(Event::Step("collecting the survivors' logs"));
        for _ in 0..ROUNDS_MAX {
            let view = self.surveyor.view(&self.nodes, true).await?;
            if !view.has_lost_system() && view.lost.is_empty() {
                return self.discard(view.abandoned(), &[]).await;
            }
            match self.round(&view).await {
                Ok(()) => {}
                Err(Error::Corrupt(_)) => return Err(worse_than_planned()),
                Err(error) => self.retry_after(error).await?,
            }
        }
        Err(Error::Changed)
    }

    /// What [`Recovery::run`] has done, also if it has failed.
    pub fn report(&self) -> Report {
        self.report.borrow().clone()
    }

    async fn retry_after(&mut self, error: Error) -> Result<()> {
        match error {
            Error::Corrupt(replica) if self.surveyor.corrupt.insert(replica) => {}
            Error::Changed => self.host.runtime.sleep(Duration::from_millis(300)).await,
            error => return Err(error),
        }
        Ok(())
    }

    async fn round(&mut self, view: &View) -> Result<()> {
        let open = view.groups.values().flat_map(|it| &it.replicas).flat_map(|it| &it.transactions);
        let doubted = doubted_micros(open, |table| view.lost.contains_key(&table));
        self.doubted_micros = self.doubted_micros.into_iter().chain(doubted).min();
        if self.force(view).await? {
            return Ok(());
        }
        self.folders = self.folders.take().or_else(|| view.catalog.archive.clone());
        if view.has_lost_system() {
            return self.recover_system(view).await;
        }
        let tables = self.pieces(view).await?;
        let is_planned = |it: &Loss| {
            self.planned_empty
                .iter()
                .any(|(id, range)| *id == it.table_id && range.overlaps(&it.range))
        };
        if tables.iter().flatten().any(|it| it.loss.loses_all_items() && !is_planned(&it.loss)) {
            return Err(worse_than_planned());
        }
        self.report.borrow_mut().add_waiting(view);
        if self.resynced.is_empty() {
            (self.host.observe)(Event::Interrupted(&self.report.borrow()));
        }
        self.store_doubt(view, &tables).await?;
        self.resync(view, &tables).await?;
        // A range with a survivor waits for no other range's refill.
        let copied = tables
            .iter()
            .flatten()
            .filter(|it| it.leader.is_none())
            .flat_map(|it| &it.origin.survivor);
        let copied = BTreeSet::from_iter(copied.map(|it| it.0.id));
        let kept = BTreeSet::from_iter(
            tables.iter().flatten().flat_map(|it| &it.leader).flat_map(|it| view.kept(it)),
        );
        let ready = tables.iter().flatten().filter(|piece| {
            let replicas = view.replicas_in(piece.loss.table_id, &piece.loss.range);
            piece.leader.is_some()
                && self.record_of(view, piece).is_none()
                && replicas.iter().all(|it| !copied.contains(&it.0.id))
        });
        let released =
            all(STEPS_AT_ONCE, ready.map(|it| self.finish(view, std::slice::from_ref(it), &kept)))
                .await?;

        if released.is_empty() {
            if self.resynced.iter().any(|(_, is_emptied)| *is_emptied) {
                self.host.runtime.sleep(DEFINITION_AGE_MAX).await;
            }
            all(FILLS_AT_ONCE, tables.into_iter().map(|it| self.refill(view, it, &kept))).await?;
        }
        Ok(())
    }

    /// Forces the groups that have keys of lost ranges, or has their donors apply their own logs. Returns whether that
    /// has outdated the view.
    async fn force(&mut self, view: &View) -> Result<bool> {
        let ranges = view.lost.iter().flat_map(|(id, all)| all.iter().map(|it| (*id, it)));
        let ids =
            ranges.flat_map(|(id, range)| view.replicas_in(id, range)).map(|it| it.0.id.group);
        let ids = BTreeSet::from_iter(ids.chain([GroupId::SYSTEM]));
        let groups =
            ids.iter().filter_map(|id| view.groups.get(id)).filter(|it| it.quorum == Quorum::Lost);
        let donors = groups.clone().filter_map(|it| it.donor(!it.may_split_twice(&view.groups)));
        let donors = Vec::from_iter(donors.filter_map(|it| Some((it, it.log_end?.1))));
        let apply = |it: &ReplicaReport| {
            let step =
                RecoverStep::Force { replica: it.id, survivors: Vec::new(), seen: Ballot(0) };
            self.nodes.step(it.id.peer, step)
        };
        all(STEPS_AT_ONCE, donors.iter().map(|it| apply(it.0))).await?;
        let has_applied = donors.iter().any(|(it, last)| it.applied < Some(*last));
        let candidates =
            groups.filter(|it| !it.may_split_twice(&view.groups)).filter_map(|it| it.candidate());
        let forced = candidates.map(|(id, survivors)| {
            Leader::force(&self.nodes, id, survivors, view.highest_ballot(id.group))
        });
        let forced = all(STEPS_AT_ONCE, forced).await?;
        let is_outdated = forced.iter().any(|it| self.leaders.get(&it.id.group) != Some(it));
        self.leaders = forced.into_iter().map(|it| (it.id.group, it)).collect();
        Ok(is_outdated || has_applied)
    }

    async fn recover_system(&self, view: &View) -> Result<()> {
        (self.host.observe)(Event::Step("recovering the system group"));
        let (nodes, mut catalog) = (&self.nodes, view.catalog.clone());
        if let Some(((archive, _), stored)) = self.archive(view)?.zip(catalog.archive.as_mut()) {
            claims::adopt_lost(archive, stored).await?;
        }
        let replicas = view.groups.get(&GroupId::SYSTEM).map_or(&[][..], |it| &it.replicas);
        let donor = view.system_donor();
        // The new group of an interrupted run may lack the donor's secrets.
        let survivor = self.leaders.get(&GroupId::SYSTEM).filter(|_| donor.is_none());
        let leader = match survivor {
            Some(leader) => leader.clone(),
            None if let Some(donor) = donor => self.succeed_donor(view, donor.id).await?,
            None if !self.request.may_start_empty => return Err(worse_than_planned()),
            None => {
                (self.host.observe)(Event::RecreatingSystem);
                let is_free = |peer: Peer| {
                    peer.is_first_shard() && replicas.iter().all(|it| it.id.peer != peer)
                };
                let member = self
                    .new_member(view, is_free)
                    .or_else(|_| self.new_member(view, Peer::is_first_shard))?;
                self.discard(replicas.iter().filter(|it| it.id.peer == member.1), &[]).await?;
                let record = sole_record(TableId(0), &KeyRange::ALL, (GroupId::SYSTEM, 0), member);
                Leader::create(nodes, record, None, view.highest_ballot(GroupId::SYSTEM)).await?
            }
        };
        let (old, new) = (nodes.read_catalog(leader.id).await?.rows(), catalog.rows());
        let puts = new
            .iter()
            .filter(|(key, it)| old.get(*key) != Some(it))
            .map(|(key, it)| (key, &it[..]));
        let deletes = old.keys().filter(|key| !new.contains_key(*key)).map(|key| (key, &[][..]));
        let rows = puts.chain(deletes).map(|(key, it)| (Bytes(key.clone()), Bytes(it.to_vec())));
        leader.write(nodes, &Vec::from_iter(rows)).await?;
        if let Some((archive, stored)) = self.archive(view)? {
            leader.restore_system(nodes, archive, ClusterId(stored.cluster_id)).await?;
        }
        leader.flush(nodes).await?;
        self.discard(replicas.iter(), &view.kept(&leader)).await?;
        self.report.borrow_mut().add_system(view, survivor.map(|it| it.id), donor.is_some());
        // A later run would not repeat them.
        self.report.borrow().warnings.iter().for_each(|it| (self.host.observe)(Event::Warning(it)));
        nodes
            .step(leader.id.peer, RecoverStep::Audit(String::new(), "the system group".into()))
            .await?;
        leader.release(nodes).await
    }

    /// Replaces a replica of the system group with a new group on its shard, which gets its access keys and pairings.
    async fn succeed_donor(&self, view: &View, donor: ReplicaId) -> Result<Leader> {
        let nodes = &self.nodes;
        (self.host.observe)(Event::RecreatingSystem);
        let member = self.new_member(view, |peer| peer == donor.peer)?;
        if nodes.step(donor.peer, RecoverStep::KeepSecrets(donor)).await? != RecoverAnswer::Done {
            return Err(Error::Corrupt(donor));
        }
        let replicas = view.groups[&GroupId::SYSTEM].replicas.iter();
        self.discard(replicas.filter(|it| it.id == donor || is_new(it)), &[]).await?;
        let record = sole_record(TableId(0), &KeyRange::ALL, (GroupId::SYSTEM, 0), member);
        let leader =
            Leader::create(nodes, record, None, view.highest_ballot(GroupId::SYSTEM)).await?;
        leader.write_secrets(nodes).await?;
        Ok(leader)
    }

    fn archive<'a>(&'a self, view: &'a View) -> Result<Option<(&'a Archive, &'a ClusterArchive)>> {
        let Some(stored) = self.folders.as_ref().or(view.catalog.archive.as_ref()) else {
            return Ok(None);
        };
        if self.archive.get().is_none() {
            let _ = self.archive.set((self.host.open_archive)(&stored.settings)?);
        }
        Ok(self.archive.get().and_then(Option::as_ref).map(|it| (it, stored)))
    }

    /// Checks the archive before its first use, and reads its catalog. Returns whether that has outdated the view.
    async fn read_archive(&mut self, view: &View) -> Result<bool> {
        let has_items = |id| !is_internal(&view.catalog.tables[id].record.name);
        if self.surveyor.archived.is_some()
            || !(view.has_lost_system() || view.lost.keys().any(has_items))
        {
            return Ok(false);
        }
        let Some((archive, stored)) = self.archive(view)? else { return Ok(false) };
        let (folder, folders) = (ClusterId(stored.cluster_id), archive.clusters().await?);
        // An unmounted directory or a mistyped prefix must not pass for an archive without items.
        if !folders.contains(&folder)
            && stored
                .ancestors
                .first()
                .is_none_or(|it| !folders.contains(&ClusterId(it.cluster_id)))
        {
            return Err(Error::Archive(format!("it has no folder of cluster {folder}")));
        }
        if view.has_lost_system() {
            self.surveyor.archived = Some(reconcile::archived(archive, folder).await?);
        }
        Ok(view.has_lost_system())
    }

    /// The lost ranges of each table, in key order.
    async fn pieces(&self, view: &View) -> Result<Vec<Vec<Piece>>> {
        let of_table = async |(&table_id, ranges): (&TableId, &Vec<KeyRange>)| {
            let (table, mut pieces) = (&view.catalog.tables[&table_id].record.name, Vec::new());
            let archive = if is_internal(table) { None } else { self.archive(view)? };
            let firsts = reconcile::first_keys(
                view.catalog.partitions.get(&table_id).map_or(&[], Vec::as_slice),
            );
            let history = History::read(archive, table_id).await?;
            for range in ranges {
                let origin = origin::choose(&self.nodes, view, &history, table_id, range).await?;
                let fits = |it: &&ReplicaReport| {
                    it.range == *range
                        && !reconcile::is_namesake(it, &firsts)
                        && view.listed(table_id, range).is_none_or(|listed| {
                            listed.epoch < it.epoch
                                || (listed.group, listed.epoch) == (it.id.group, it.epoch)
                        })
                };
                let survivor = origin.survivor.as_ref().filter(|_| origin.recipe.is_none());
                let id = survivor.map(|it| &it.0).filter(fits).map(|it| it.id);
                let leader =
                    id.and_then(|id| self.leaders.get(&id.group).filter(|it| it.id == id)).cloned();
                let loss = Loss {
                    table_id,
                    table: table.clone(),
                    range: range.clone(),
                    seal: origin.seal,
                };
                pieces.push(Piece { loss, origin, leader });
            }
            Ok(pieces)
        };
        all(STEPS_AT_ONCE, view.lost.iter().map(of_table)).await
    }

    /// Restarts the indexes, streams and replicas of the tables with losses. That precedes the releases, so nothing
    /// that they get from here on can have gone to a lost replica.
    async fn resync(&mut self, view: &View, tables: &[Vec<Piece>]) -> Result<()> {
        let mut families = BTreeMap::<TableId, BTreeSet<_>>::new();
        let lost = tables
            .iter()
            .flatten()
            .map(|it| (it.loss.table_id, it.loss.seal.source == Source::Empty));
        let lost = BTreeSet::from_iter(lost);
        for (id, is_emptied) in lost.difference(&self.resynced) {
            let derived = view.catalog.tables[id].settings.derived.as_ref();
            families
                .entry(derived.map_or(*id, |it| TableId(it.table)))
                .or_default()
                .insert((*id, *is_emptied));
        }
        let steps = families.into_iter().map(|(base, lost)| RecoverStep::Resync(base, lost));
        self.change_catalog(view, steps.collect()).await?;
        self.resynced.extend(lost);
        Ok(())
    }

    async fn change_catalog(&self, view: &View, steps: Vec<RecoverStep>) -> Result<()> {
        let (leader, mut term) = (view.system_replica().ok_or(Error::Changed)?.id.peer, None);
        let flush = (!steps.is_empty()).then_some(RecoverStep::Flush);
        for step in steps.into_iter().chain(flush) {
            let ballot = self.nodes.step(leader, step).await?;
            if *term.get_or_insert_with(|| ballot.clone()) != ballot {
                return Err(Error::Changed);
            }
        }
        Ok(())
    }

    /// Gives a table's ranges new groups where they need them, and releases all.
    async fn refill(
        &self,
        view: &View,
        mut pieces: Vec<Piece>,
        kept: &BTreeSet<ReplicaId>,
    ) -> Result<()> {
        let unled = pieces.iter_mut().filter(|it| it.leader.is_none());
        all(FILLS_AT_ONCE, unled.map(|it| self.fill(view, it))).await?;
        self.finish(view, &pieces, kept).await
    }

    async fn fill(&self, view: &View, piece: &mut Piece) -> Result<()> {
        let (nodes, Loss { table_id, range, .. }) = (&self.nodes, &piece.loss);
        let source = piece.origin.survivor.as_ref().map(|it| it.0.id);
        let unfinished =
            view.replicas_in(*table_id, range).into_iter().map(|it| it.0).filter(|it| is_new(it));
        self.discard(unfinished, source.as_slice()).await?;
        let group = (GroupId(self.host.runtime.random() | 1), new_epoch(view, &piece.loss));
        let record = sole_record(*table_id, range, group, self.new_member(view, |_| true)?);
        let leader =
            Leader::create(nodes, record, Some(&view.catalog.tables[table_id]), Ballot(0)).await?;
        let (first, mut items) = (range.first().as_bytes(), 0);
        // Returns whether later rows can be in the range.
        let mut store = async |mut rows: Rows| -> Result<bool> {
            let is_past =
                rows.last().zip(range.end()).is_some_and(|(it, end)| it.0.0[..] >= *end.as_bytes());
            rows.retain(|(key, _)| range.contains(&key.0));
            leader.write(nodes, &rows).await?;
            items += rows.len() as u64;
            (self.host.observe)(Event::Filled(&piece.loss, items));
            Ok(!is_past)
        };
        if let Some(recipe) = &piece.origin.recipe {
            (self.host.observe)(Event::Step(&format!(
                "reading the archive of {}",
                piece.loss.table
            )));
            let (archive, _) = self.archive(view)?.expect("the recipe is from there");
            let mut stored =
                archive.stored_items(recipe, &first[..first.len().saturating_sub(1)]).await?;
            let row = |(key, it): (&[u8], &[u8])| (Bytes(key.to_vec()), Bytes(it.to_vec()));
            while let Some(batch) = stored.next_batch().await?
                && store(batch.iter().map(row).collect()).await?
            {}
        } else if let Some(source) = source {
            let mut next = Some(Bytes(first.to_vec()));
            while let Some(from) = next {
                let (rows, rest) = nodes.read(source, from).await?;
                next = if store(rows).await? { rest } else { None };
            }
        }
        let mut own = ReplicaDetails::default();
        if let Some((source, details)) = &piece.origin.survivor {
            leader
                .copy_transactions(nodes, source.id, piece.origin.recipe.is_none().then_some(range))
                .await?;
            own.transaction_floor_micros = details.transaction_floor_micros;
        }
        leader.seal(nodes, &view.catalog.tables[table_id], &own, piece.loss.seal).await?;
        piece.leader = Some(leader);
        Ok(())
    }

    /// The record that the catalog needs. A split's child that it lacks reports itself.
    fn record_of(&self, view: &View, piece: &Piece) -> Option<PartitionRecord> {
        let (id, Loss { table_id, range, .. }) = (piece.leader.as_ref()?.id, &piece.loss);
        let own = piece.origin.survivor.as_ref().map(|it| &it.0).filter(|it| it.id == id);
        let is_needed = own.is_none_or(is_new)
            || view.listed(*table_id, range).is_some_and(|it| it.group != id.group);
        let epoch = own.map_or_else(|| new_epoch(view, &piece.loss), |it| it.epoch);
        is_needed.then(|| {
            sole_record(
                *table_id,
                range,
                (id.group, epoch),
                (id.member, id.peer, self.az(view, id.peer)),
            )
        })
    }

    /// Releases ranges of one table, each of which has its leader. It discards their other replicas, unless `kept`.
    async fn finish(
        &self,
        view: &View,
        pieces: &[Piece],
        kept: &BTreeSet<ReplicaId>,
    ) -> Result<()> {
        let nodes = &self.nodes;
        let led = Vec::from_iter(pieces.iter().filter_map(|it| Some((it, it.leader.as_ref()?))));
        for (Piece { loss, origin, .. }, leader) in &led {
            if let Some((_, own)) = origin.survivor.as_ref().filter(|it| it.0.id == leader.id) {
                leader.seal(nodes, &view.catalog.tables[&loss.table_id], own, loss.seal).await?;
            }
        }
        all(
            STEPS_AT_ONCE,
            led.iter().map(|(piece, _)| self.put_record(view, piece, Record::Sealed)),
        )
        .await?;
        // From the last key down, so that each record takes its keys from an old partition.
        let records = pieces.iter().rev().filter_map(|it| self.record_of(view, it));
        self.change_catalog(view, records.map(RecoverStep::Record).collect()).await?;
        let old = pieces.iter().flat_map(|it| view.replicas_in(it.loss.table_id, &it.loss.range));

        self.discard(
            old.filter(|it| it.1 == Quorum::Lost && !kept.contains(&it.0.id)).map(|it| it.0),
            &[],
        )
        .await?;
        for (Piece { loss, origin, .. }, leader) in led {
            self.report.borrow_mut().add_range(view, loss, origin);
            (self.host.observe)(Event::Releasing(loss));
            nodes
                .step(leader.id.peer, RecoverStep::Audit(loss.table.clone(), loss.to_string()))
                .await?;
            leader.release(nodes).await?;
        }
        Ok(())
    }

    /// The first release can end the locks that show the doubt, and the command may be interrupted after that.
    async fn store_doubt(&self, view: &View, tables: &[Vec<Piece>]) -> Result<()> {
        let Some(doubted) = self.doubted_micros else { return Ok(()) };
        let is_new = |it: &&Piece| it.origin.recorded.doubted_micros.is_none_or(|it| doubted < it);
        let put = |piece| self.put_record(view, piece, Record::Pending(doubted));
        let was_unwritable = self.is_archive_unwritable.get();
        all(STEPS_AT_ONCE, tables.iter().flatten().filter(is_new).map(put)).await?;
        // The sealed ranges' records matter more, and get an attempt of their own.
        self.is_archive_unwritable.set(was_unwritable);
        Ok(())
    }

    /// **Rule (one history).** Tells the archive's readers of a range's recovery, before it takes any write. A
    /// failure does not keep the range from serving, because its next run tells them too.
    async fn put_record(&self, view: &View, piece: &Piece, record: Record) -> Result<()> {
        let (loss, recorded) = (&piece.loss, piece.origin.recorded);
        let Some(stored) = view.catalog.archive.as_ref().filter(|_| loss.has_items()) else {
            return Ok(());
        };
        let is_archived =
            stored.is_on && view.catalog.tables[&loss.table_id].settings.is_archived();
        if !is_archived && !recorded.has_records {
            return Ok(());
        }
        let mut is_doubt_lost = true;
        let obstacle = match self.archive(view)? {
            None => "the command has left the archive out".to_owned(),
            Some((archive, stored)) => {
                // The lock makes the ranges share one claim.
                let mut owns_folder = self.owns_folder.lock().await;
                // Each further attempt would delay another range.
                if self.is_archive_unwritable.get() {
                    return Ok(());
                }
                let table = TableKey { cluster: ClusterId(stored.cluster_id), id: loss.table_id.0 };
                let claimed = match *owns_folder {
                    Some(owns) => Ok(owns),
                    None => claims::claim(&self.nodes, view, archive, table.cluster).await,
                };
                *owns_folder = claimed.as_ref().ok().copied();
                drop(owns_folder);
                let written = match claimed {
                    Ok(true) => self
                        .write_record(archive, table, piece, record)
                        .await
                        .map_err(|it| it.to_string()),
                    Ok(false) => {
                        self.report.borrow_mut().warnings.insert(FORKED.to_owned());
                        Ok(())
                    }
                    Err(Error::Archive(words)) => Err(words),
                    Err(error) => return Err(error),
                };
                let Err(words) = written else { return Ok(()) };
                self.is_archive_unwritable.set(true);
                // The pending record has the doubt, or its failure has had a warning of its own.
                is_doubt_lost = matches!(record, Record::Pending(_));
                words
            }
        };
        let duration = if is_doubt_lost { "Even after that" } else { "Until then" };
        self.report.borrow_mut().warnings.insert(format!(
            "The recovery is not recorded in the archive: {obstacle}. Make sure that the lost nodes are off. If they \
             still reach the archive, restores return their items until the recovered ranges are archived again. \
             {duration}, a restore to a time between the loss and now may have a part of an interrupted transaction."
        ));
        Ok(())
    }

    async fn write_record(
        &self,
        archive: &Archive,
        table: TableKey,
        Piece { loss, origin, .. }: &Piece,
        record: Record,
    ) -> std::result::Result<(), forebay_archive::Error> {
        let (range, floor_micros, recorded) =
            (&loss.range, loss.seal.floor_micros, origin.recorded);
        match record {
            Record::Pending(doubted) if recorded.recovered_micros < floor_micros => {
                let times = (recorded.recovered_micros, floor_micros);
                archive.put_pending_recovery(table, range, times, doubted).await
            }
            // If an interrupted run has recorded this recovery, nothing would settle a pending record.
            Record::Pending(_) | Record::Sealed => {
                let doubts = self.doubted_micros.into_iter().chain(recorded.doubted_micros);
                archive.put_recovery(table, range, floor_micros, doubts.min()).await
            }
        }
    }

    async fn discard(
        &self,
        replicas: impl Iterator<Item = &ReplicaReport>,
        kept: &[ReplicaId],
    ) -> Result<()> {
        let ids = replicas.map(|it| it.id).filter(|it| !kept.contains(it));
        all(STEPS_AT_ONCE, ids.map(|it| self.nodes.step(it.peer, RecoverStep::Discard(it))))
            .await
            .map(drop)
    }

    /// Takes turns among the shards with the most free space. Rebalancing evens out the rest.
    fn new_member(&self, view: &View, fits: impl Fn(Peer) -> bool) -> Result<(MemberId, Peer, Az)> {
        let mut shards = Vec::from_iter(
            view.shards.iter().filter(|(peer, it)| fits(**peer) && !it.is_driveless),
        );
        let words = "no shard that could take the group has a drive (the system group needs a shard 0); see `forebay replace-drive --help`";
        let most =
            shards.iter().map(|it| it.1.free_bytes).max().ok_or(Error::Refused(words.into()))?;
        shards.retain(|it| it.1.free_bytes >= most / 2);
        shards.sort_by_key(|it| it.0.shard());
        let peer = *shards[self.created.replace(self.created.get() + 1) % shards.len()].0;
        Ok((MemberId(self.host.runtime.random() | 1), peer, self.az(view, peer)))
    }

    fn az(&self, view: &View, peer: Peer) -> Az {
        Az(self.nodes.topology.member(&view.shards[&peer].node_id).map_or(0, |it| it.az))
    }
}

fn new_epoch(view: &View, Loss { table_id, range, .. }: &Loss) -> u64 {
    let held = view.replicas_in(*table_id, range).into_iter().map(|it| it.0.epoch);
    held.chain(view.listed(*table_id, range).map(|it| it.epoch)).max().unwrap_or(0) + EPOCH_STEP
}
