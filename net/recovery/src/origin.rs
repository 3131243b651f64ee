//! Chooses what a lost range continues from, and finds the time until which that is complete.

use forebay_archive::{Archive, ClusterId, Recipe, TableKey, Timeline};
use forebay_core::archive::ClusterArchive;
use forebay_core::clock::SKEW_MICROS_MAX;
use forebay_core::ids::TableId;
use forebay_core::routing::KeyRange;
use forebay_net::recover::{Activity, ReplicaDetails, ReplicaReport, Seal, Source};

use crate::Result;
use crate::nodes::Nodes;
use crate::quorums::{Quorum, has_state, is_new, takes_part};
use crate::view::View;

/// Heartbeats overtake the entries that are queued on a link, and a leader notices a lost lease late.
const HEARTBEAT_MARGIN_MICROS: u64 = 5_000_000;
/// Timestamps that a wrong clock has left in the future rise by one for each record. This allows for the lost ones.
const LOST_RECORDS_MAX: u64 = 100_000_000;

/// A table's timeline in each folder that the cluster has used, with the time until which that is its own history.
pub(crate) struct History(Vec<(Timeline, u64)>);

/// What the archive has of a range.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Archived {
    pub(crate) restorable_micros: u64,
    /// The time of the last record, other than a tick, of the survivor's group or its later children.
    pub(crate) written_micros: u64,
    pub(crate) newest_micros: u64,
}

pub(crate) struct Origin {
    pub(crate) seal: Seal,
    /// The replica with the newest state, even if the archive is ahead of it.
    pub(crate) survivor: Option<(ReplicaReport, ReplicaDetails)>,
    /// It is set if the range is to be filled from the archive.
    pub(crate) recipe: Option<Recipe>,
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

    fn latest(
        &self,
        range: &KeyRange,
        survivor: Option<&ReplicaReport>,
    ) -> Option<(Timeline, Archived)> {
        self.0.iter().find_map(|(timeline, own_micros)| {
            let written_micros = survivor
                .map_or(u64::MAX, |it| timeline.written_micros(it.id.group.0, &it.range, range));
            let timeline = timeline.narrowed(range);
            let window = timeline.windows().iter().rfind(|it| it.from_micros <= *own_micros)?;
            let archived = Archived {
                restorable_micros: window.until_micros.min(*own_micros),
                written_micros,
                newest_micros: timeline.newest_record_micros().unwrap_or(0),
            };
            Some((timeline, archived))
        })
    }
}

pub(crate) async fn choose(
    nodes: &Nodes,
    view: &View,
    history: &History,
    table: TableId,
    range: &KeyRange,
) -> Result<Origin> {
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
        return Ok(Origin { seal, survivor, recipe: None });
    }
    let latest = history.latest(range, survivor.as_ref().map(|it| &it.0));
    let now_micros = view.now_micros();
    let seal = seal(survivor.as_ref().map(|it| &it.1), latest.as_ref().map(|it| it.1), now_micros);
    let latest = latest.filter(|_| seal.source == Source::Archive);
    let recipe = latest.map(|(timeline, it)| timeline.recipe(it.restorable_micros)).transpose()?;
    Ok(Origin { seal, survivor, recipe })
}

pub(crate) fn seal(
    survivor: Option<&ReplicaDetails>,
    archived: Option<Archived>,
    now_micros: u64,
) -> Seal {
    // A range that was recovered a moment ago has no records yet.
    let earlier = survivor.and_then(|it| it.seal);
    let refilled = earlier.filter(|it| !it.is_estimate).and_then(|it| it.complete_micros);
    let logged = survivor.map(|it| it.feed_micros.max(it.queue_micros)).max(refilled);
    let newest =
        logged.max(archived.map(|it| it.newest_micros)).max(earlier.map(|it| it.floor_micros));
    let floor_micros = match newest.unwrap_or(0) {
        newest if newest > now_micros + 2 * SKEW_MICROS_MAX => newest + LOST_RECORDS_MAX,
        newest => now_micros.max(newest + 1),
    };
    let is_same =
        archived.zip(survivor).is_some_and(|(it, own)| it.written_micros == own.feed_micros);
    let (chosen, has_led) = survivor.and_then(|it| it.chosen_micros).unzip();
    let chosen = chosen.or(logged).max(refilled);
    let restorable = archived.map(|it| it.restorable_micros);
    let written =
        archived.filter(|_| !is_same).map(|it| it.written_micros.min(it.restorable_micros));
    let has_later = |micros: Option<u64>| written > micros.max(earlier.map(|it| it.floor_micros));
    // A follower's last entries were most likely chosen, so they are kept, but the report does not rely on them.
    let is_ahead = has_later(if has_led == Some(true) { chosen } else { logged });
    let Some(survivor) = survivor.filter(|_| !is_ahead) else {
        let source = if is_ahead { Source::Archive } else { Source::Empty };
        return Seal { source, complete_micros: restorable, is_estimate: false, floor_micros };
    };
    // A timestamp in the future says nothing about the time of day.
    let proved = chosen
        .max(restorable.filter(|_| !has_later(chosen)))
        .filter(|it| (1..=now_micros + SKEW_MICROS_MAX).contains(it));
    let estimated =
        survivor.current_micros.checked_sub(HEARTBEAT_MARGIN_MICROS).filter(|_| archived.is_none());
    Seal {
        source: Source::Replica,
        complete_micros: proved.max(estimated),
        is_estimate: estimated > proved,
        floor_micros,
    }
}
