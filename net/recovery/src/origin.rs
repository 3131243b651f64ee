//! Chooses what a lost range continues from, and finds the time until which that is complete.
//!
//! A copy of a survivor has the writes of one storage replica. It lacks later writes that only a log replica had, and
//! those behind a corrupt part of the WAL. If the archive has forked, a survivor is preferred to the earlier folder,
//! even if that folder has later writes.

use forebay_archive::{Archive, ClusterId, Recipe, TableKey, Timeline};
use forebay_control::recover::{
    Activity, OpenTransaction, ReplicaDetails, ReplicaReport, Seal, Source,
};
use forebay_core::archive::ClusterArchive;
use forebay_core::clock::SKEW_MICROS_MAX;
use forebay_core::ids::TableId;
use forebay_core::routing::KeyRange;

use crate::nodes::Nodes;
use crate::quorums::{Quorum, has_state, is_new, takes_part};
use crate::view::View;
use crate::{Error, Result};

/// Heartbeats overtake the entries that are queued on a link, and a leader notices a lost lease late.
const HEARTBEAT_MARGIN_MICROS: u64 = 5_000_000;
/// An archive whose last writes are not restorable replaces a survivor only if that costs less than this.
const UNRESTORABLE_MICROS_MAX: u64 = 5_000_000;
/// Timestamps that a wrong clock has left in the future rise by one for each record. This allows for the lost ones.
const LOST_RECORDS_MAX: u64 = 100_000_000;

/// A table's timeline in each folder that the cluster has used, with the time until which that is its own history.
pub(crate) struct History(Vec<(Timeline, u64)>);

/// What the archive has of a range.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Archived {
    pub(crate) restorable_micros: u64,
    /// The time of the last record, other than a tick, that can concern the range.
    pub(crate) written_micros: u64,
    /// Whether the survivor has all records until then. None if only timestamps can tell.
    pub(crate) is_held: Option<bool>,
    /// A run began at this time, after all chosen writes of a survivor that has never had a feed.
    pub(crate) missed_run_micros: Option<u64>,
    /// The group's last run has not stopped, so its writes have records for the archive.
    pub(crate) is_fed: bool,
    /// The cluster has left this folder, whose last writes it may have abandoned.
    pub(crate) is_former: bool,
    pub(crate) newest_micros: u64,
}

pub(crate) struct Origin {
    pub(crate) seal: Seal,
    /// The replica with the newest state, even if the archive is ahead of it.
    pub(crate) survivor: Option<(ReplicaReport, ReplicaDetails)>,
    /// It is set if the range is to be filled from the archive.
    pub(crate) recipe: Option<Recipe>,
    pub(crate) recorded: Recorded,
}

/// What the cluster's current folder says about a lost range.
#[derive(Clone, Copy, Default)]
pub(crate) struct Recorded {
    /// It has records of the table.
    pub(crate) has_records: bool,
    /// The range's last recovery, or 0.
    pub(crate) recovered_micros: u64,
    /// The [`doubted_micros`] of an earlier round, or of an interrupted run of the command.
    pub(crate) doubted_micros: Option<u64>,
}

impl History {
    pub(crate) async fn read(
        archive: Option<(&Archive, &ClusterArchive)>,
        table: TableId,
    ) -> Result<History> {
        let mut timelines = Vec::new();
        let Some((archive, stored)) = archive else { return Ok(History(timelines)) };
        let former = stored.ancestors.first().map(|it| (it.cluster_id, it.shared_micros));
        for (folder, own_micros) in [(stored.cluster_id, u64::MAX)].into_iter().chain(former) {
            let key = TableKey { cluster: ClusterId(folder), id: table.0 };
            timelines.push((archive.timeline(key).await?, own_micros));
        }
        Ok(History(timelines))
    }

    /// `lineage` is the survivor, if any, and the replica whose split has created it. That split may never have been chosen.
    async fn latest(
        &self,
        nodes: &Nodes,
        range: &KeyRange,
        lineage: &[&(ReplicaReport, ReplicaDetails)],
    ) -> Result<Option<(Timeline, Archived)>> {
        // A parent's records say nothing about a child that was split off while no feed ran.
        let has_feed = lineage.first().is_some_and(|it| it.1.feed_micros > 0);
        let recorded = lineage.iter().take(1 + usize::from(has_feed));
        for (whole, own_micros) in &self.0 {
            let timeline = whole.narrowed(range);
            let Some(window) = timeline.windows().iter().rfind(|it| it.from_micros <= *own_micros)
            else {
                continue;
            };
            let written_micros = lineage
                .first()
                .map_or(0, |(it, _)| whole.written_micros(it.id.group.0, &it.range, range));
            let last = recorded
                .clone()
                .find_map(|(it, _)| Some((it.id, whole.last_write(it.id.group.0)?)));
            let last = last.filter(|(_, it)| it.time_micros <= *own_micros);
            let is_held = match last {
                Some((replica, it)) if nodes.has_record(replica, it).await? => {
                    (it.time_micros >= written_micros).then_some(true)
                }
                Some((_, it)) => (it.time_micros <= written_micros).then_some(false),
                None => None,
            };
            // Only a parent's run that has the child's keys shows that the split was never chosen.
            let missed_runs =
                lineage.iter().zip([whole, &timeline]).filter_map(|((it, details), runs)| {
                    // An earlier recovery has abandoned the runs before its floor.
                    let floor_micros = earlier_floor_micros(details);
                    runs.next_run_micros(it.id.group.0, details.feed_micros.max(floor_micros))
                });
            let archived = Archived {
                restorable_micros: window.until_micros.min(*own_micros),
                written_micros,
                is_held,
                missed_run_micros: missed_runs.min(),
                is_fed: last.is_some_and(|(_, it)| !it.is_stopped),
                is_former: *own_micros != u64::MAX,
                newest_micros: timeline.newest_record_micros().unwrap_or(0),
            };
            return Ok(Some((timeline, archived)));
        }
        Ok(None)
    }
}

pub(crate) async fn choose(
    nodes: &Nodes,
    view: &View,
    history: &History,
    table: TableId,
    range: &KeyRange,
) -> Result<Origin> {
    let recorded = history.0.first().map_or_else(Recorded::default, |(timeline, _)| Recorded {
        has_records: timeline.newest_record_micros().is_some(),
        recovered_micros: timeline.recovered_micros(range),
        doubted_micros: timeline.pending_doubt_micros(range),
    });
    let mut replicas = view.replicas_in(table, range);
    // A live group's replica is about to apply the split that takes these keys from it.
    replicas.retain(|(it, quorum)| has_state(it) && (*quorum == Quorum::Lost || !takes_part(it)));
    replicas.sort_by_key(|(it, _)| {
        (
            it.activity != Activity::Contradicted,
            it.epoch,
            it.applied,
            it.activity == Activity::Forced,
        )
    });
    let mut survivor = None;
    for (replica, _) in replicas.into_iter().rev() {
        let details = nodes.inspect(replica.id).await?;
        // A new group without a seal is only partly filled.
        if !is_new(replica) || details.seal.is_some() {
            survivor = Some((replica.clone(), details));
            break;
        }
    }
    if let Some(seal) = survivor.as_ref().filter(|it| is_new(&it.0)).and_then(|it| it.1.seal) {
        return Ok(Origin { seal, survivor, recipe: None, recorded });
    }
    let parent = survivor.as_ref().and_then(|(own, details)| {
        let group = view.groups.get(&own.parent?)?;
        // Only a forced parent applies a split that was never chosen.
        (details.feed_micros > 0 || group.quorum == Quorum::Lost).then_some(())?;
        group
            .replicas
            .iter()
            .find(|it| it.id.peer == own.id.peer && has_state(it) && !it.range.overlaps(&own.range))
    });
    let parent = match parent {
        Some(it) => Some((it.clone(), nodes.inspect(it.id).await?)),
        None => None,
    };
    // The ambiguous times may have writes that the survivor lacks.
    if let Some((whole, _)) = history.0.first() {
        let name = &view.catalog.tables[&table].record.name;
        let checked = whole.narrowed(range).check_latest();
        checked.map_err(|it| Error::Refused(format!("table {name}: {it}")))?;
    }
    let latest =
        history.latest(nodes, range, &Vec::from_iter(survivor.iter().chain(&parent))).await?;
    let now_micros = view.now_micros();
    let mut seal =
        seal(survivor.as_ref().map(|it| &it.1), latest.as_ref().map(|it| it.1), now_micros);
    // **Rule (one history).** The floor orders the recoveries of a key, so it rises whatever the clocks say.
    for (timeline, _) in &history.0 {
        seal.floor_micros = seal.floor_micros.max(timeline.recovered_micros(range) + 1);
    }
    let latest = latest.filter(|_| seal.source == Source::Archive);
    let recipe = latest.map(|(timeline, it)| timeline.recipe(it.restorable_micros)).transpose()?;
    Ok(Origin { seal, survivor, recipe, recorded })
}

/// The time from which the lost members' runs may disagree with the other partitions about a transaction. `open` are the
/// open transactions of all tables.
///
/// If a transaction's home is lost, the recovery may commit it although the lost members have not, or the reverse. The
/// partitions that still have its locks follow the recovery. A restore to a later time than those locks could then be
/// torn, in any lost range.
pub(crate) fn doubted_micros<'a>(
    open: impl Iterator<Item = &'a OpenTransaction>,
    has_lost_range: impl Fn(TableId) -> bool,
) -> Option<u64> {
    let locked = open.filter(|it| !it.keys.is_empty() && has_lost_range(TableId(it.home_table)));
    locked.filter(|it| it.prepared_micros > 0).map(|it| it.prepared_micros + 1).min()
}

/// The floor of the replica's last recovery, or of its parent's.
fn earlier_floor_micros(details: &ReplicaDetails) -> u64 {
    details.seal.map_or(0, |it| it.floor_micros).max(details.recovered_micros)
}

pub(crate) fn seal(
    survivor: Option<&ReplicaDetails>,
    archived: Option<Archived>,
    now_micros: u64,
) -> Seal {
    let logged = survivor.map_or(0, |it| it.feed_micros.max(it.queue_micros));
    let earlier_floor = survivor.map_or(0, earlier_floor_micros);
    let floor_micros =
        match logged.max(earlier_floor).max(archived.map_or(0, |it| it.newest_micros)) {
            newest if newest > now_micros + 2 * SKEW_MICROS_MAX => newest + LOST_RECORDS_MAX,
            newest => now_micros.max(newest + 1),
        };
    let seal = |source, complete_micros, is_estimate| Seal {
        source,
        complete_micros,
        is_estimate,
        floor_micros,
        era: 0,
        supersedes: false,
    };
    let restorable = archived.map(|it| it.restorable_micros);
    let Some(survivor) = survivor else {
        return seal(archived.map_or(Source::Empty, |_| Source::Archive), restorable, false);
    };
    // Another region's clock can advance the queue's time, but not the feed's.
    let (chosen, logged) = match archived.is_some_and(|it| it.is_fed) {
        true => (survivor.chosen_micros.min(survivor.feed_micros), survivor.feed_micros),
        false => (survivor.chosen_micros, logged),
    };
    let lacking = archived.filter(|it| it.is_held != Some(true) && it.written_micros > chosen);
    let is_ahead = lacking.filter(|it| !it.is_former).is_some_and(|it| {
        let (last_write, floor_micros) = match survivor.feed_micros {
            // Its writes have no records, so only a run that it has missed limits their age. A child has no seal,
            // but its inherited transaction floor is at least that of its parent's seal.
            0 => (
                it.missed_run_micros.unwrap_or(u64::MAX),
                earlier_floor.max(survivor.transaction_floor_micros),
            ),
            _ => (logged, earlier_floor),
        };
        // If the survivor lacks a record, its later ones were never chosen.
        let presumed = match it.is_held {
            Some(_) => last_write.min(it.written_micros.saturating_sub(UNRESTORABLE_MICROS_MAX)),
            None => last_write,
        };
        it.written_micros.min(it.restorable_micros) > chosen.max(presumed).max(floor_micros)
    });
    if is_ahead {
        return seal(Source::Archive, restorable, false);
    }
    // A timestamp in the future says nothing about the time of day.
    let proved = restorable
        .filter(|_| lacking.is_none())
        .into_iter()
        .chain([chosen])
        .filter(|it| (1..=now_micros + SKEW_MICROS_MAX).contains(it))
        .max();
    let estimated = survivor
        .current_micros
        .checked_sub(HEARTBEAT_MARGIN_MICROS)
        .filter(|_| archived.is_none_or(|it| !it.is_fed));
    let sealed = survivor.seal.and_then(|it| Some((it.complete_micros?, !it.is_estimate)));
    let best = proved.map(|it| (it, true)).max(estimated.map(|it| (it, false))).max(sealed);
    seal(Source::Replica, best.map(|it| it.0), best.is_some_and(|(_, is_proved)| !is_proved))
}
