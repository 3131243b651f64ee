//! The leader's side of a change queue: makes each next record, and tracks deliveries.
//!
//! Making a record changes nothing, because the group may refuse the proposal. [`Queue::proposed`] follows once the
//! record has its slot. A new leader builds its [`Queue`] from the applied rows, and has them delivered again.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Body, Change, Config, Control, Cursors, Note, Place, Record, cursor};
use crate::derived::stream::{Shard, ShardId};
use crate::planted::{self, Flaw};
use crate::table::{from_json, to_json};

/// A lagging partition admits a write this often, even if nothing is delivered.
const TRICKLE_MICROS: u64 = 100_000;
/// Delivered records for which a lagging partition admits one write.
const RECORDS_PER_WRITE: u64 = 2;

/// The replicated state of a queue. Control records carry it, and the group stores the newest in a row of its own.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    /// The records up to here were delivered, and their rows are deleted (**Rule F5**).
    pub trimmed: Place,
    /// The indexes whose [backfill](super::IndexTarget::backfill) is at most this have all items of the partition.
    pub backfilled: u64,
    /// The backfill under way.
    pub backfill: Option<Backfill>,
    /// The open stream shard.
    pub shard: Option<Shard>,
    /// The partition's epoch, and the queue's offset, when that shard was opened.
    pub shard_start: (u64, u64),
    /// The derived tables have the records up to here, although a cursor may still need them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub delivered: Option<Place>,
    /// The other regions of a global table. The child of a split begins without any, and copies its values again.
    #[serde(default, skip_serializing_if = "Cursors::is_empty")]
    pub cursors: Cursors,
}

/// See [`State::backfill`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backfill {
    /// What [`State::backfilled`] becomes.
    pub revision: u64,
    /// The keys up to this one are in the indexes; empty at first.
    pub after: Vec<u8>,
}

/// What the child of a split takes over from its parent's queue. Its configuration is too large for a split entry: the
/// child gets it from the parent's replica on its shard, or from the coordinator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Inheritance {
    position: u64,
    time_micros: u64,
    revision: u64,
    backfilled: u64,
    /// Of the parent's open shard; both 0 if it has none.
    stream: u64,
    shard_micros: u64,
}

impl Inheritance {
    pub(crate) fn encode(&self, to: &mut Vec<u8>) {
        let Inheritance { position, time_micros, revision, backfilled, stream, shard_micros } =
            *self;
        crate::feed::push_numbers(
            &[position, time_micros, revision, backfilled, stream, shard_micros],
            to,
        );
    }

    pub(crate) fn take(bytes: &mut &[u8]) -> Option<Inheritance> {
        let [position, time_micros, revision, backfilled, stream, shard_micros] =
            crate::feed::take_numbers(bytes)?;
        Some(Inheritance { position, time_micros, revision, backfilled, stream, shard_micros })
    }

    /// Whether the child may begin with this configuration: the parent's at the split, or a later one.
    #[must_use]
    pub fn admits(&self, config: &Config) -> bool {
        revision_of(config) >= self.revision
    }
}

fn revision_of(config: &Config) -> u64 {
    match config {
        Config::Base(base) => base.revision,
        Config::Index { floor, .. } => *floor,
        Config::Stream { .. } => 0,
    }
}

/// A queue, as its leader reports it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueStatus {
    /// As proposed.
    pub config: Config,
    /// As proposed.
    pub state: State,
    /// The record that logged the configuration was delivered. So it is chosen, and its stream shard is visible.
    pub is_settled: bool,
    /// The last record that the derived tables have. Every later change of the partition's keys is newer.
    pub delivered: Place,
    /// The time of the last change, or a later one.
    pub changed_micros: u64,
    /// How long the oldest undelivered record has waited.
    pub lag_micros: u64,
    /// Bytes of the undelivered records.
    pub backlog_bytes: u64,
    /// Full disks leave the partition no majority with space. The shard fills this in.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_disk_full: bool,
    /// The peers that lack records, by their tables' ids.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub peers: BTreeMap<u64, Lag>,
    /// Of a replica that is being removed: the position after which none of this region's writes can follow.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub final_position: Option<u64>,
}

impl QueueStatus {
    /// Each peer's region, its lag, and whether the partition has to be copied to it.
    pub fn peer_regions(&self) -> impl Iterator<Item = (&str, Lag, bool)> {
        self.state.cursors.iter().filter_map(|(peer, cursor)| {
            let region = self.config.regions()?.region_of(*peer)?;
            let lag = self.peers.get(peer).copied().unwrap_or_default();
            Some((region, lag, cursor.watermark_micros().is_none()))
        })
    }
}

/// How far another region is behind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lag {
    /// How long the oldest record has waited.
    pub micros: u64,
    /// Bytes of the records that wait.
    pub bytes: u64,
}

/// See the module's docs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Queue {
    group: u64,
    config: Config,
    state: State,
    head: Place,
    delivered: Place,
    /// The last position that needs a delivery. Trims need none, or they would never end.
    due: u64,
    configured_position: u64,
    /// That of this region's last write, or a later one.
    written_position: u64,
    changed_micros: u64,
    /// Since when the oldest undelivered record waits.
    waiting_since: Option<u64>,
    /// Delivered records that no write of a lagging partition has used up.
    credit: u64,
    /// Since when each peer's oldest record waits.
    peers_waiting_since: BTreeMap<u64, u64>,
    /// The cursors in `state` have moved since a record logged them.
    has_unlogged_progress: bool,
}

impl Queue {
    /// The queue whose last applied record, state and configuration are these.
    #[must_use]
    pub fn new(group: u64, head: Place, state: State, config: Config) -> Queue {
        let behind = state.cursors.iter().filter_map(|(peer, it)| Some((*peer, it.delivered?)));
        let behind = behind.filter(|(_, delivered)| delivered.position < head.position);
        Queue {
            group,
            config,
            head,
            delivered: state.delivered.unwrap_or(state.trimmed),
            peers_waiting_since: behind.map(|(peer, it)| (peer, it.time_micros)).collect(),
            has_unlogged_progress: false,
            state,
            due: head.position,
            configured_position: head.position,
            written_position: head.position,
            changed_micros: head.time_micros,
            waiting_since: None,
            credit: 0,
        }
    }

    /// The first record of a split's child, and the queue that it continues.
    pub fn inherit<'a>(
        (group, epoch): (u64, u64),
        (parent, inheritance): (u64, Inheritance),
        config: &Config,
        now_micros: u64,
        to: &'a mut Vec<u8>,
    ) -> (Queue, Record<'a>) {
        let Inheritance { position, time_micros, backfilled, stream, shard_micros, .. } =
            inheritance;
        let skipped = config.base().filter(|_| planted::has(Flaw::ChildSkipsBackfill));
        let backfilled = skipped.map_or(backfilled, |base| base.backfill());
        let state = State { backfilled, ..State::default() };
        let queue =
            Queue::new(group, Place { time_micros, ..Place::default() }, state, config.clone());
        let shard = Some((stream, ShardId { opened_micros: shard_micros, group: parent }));
        let record =
            queue.reconfigure(config, epoch, Some((parent, position)), shard, now_micros, to);
        (queue, record)
    }

    /// As proposed.
    #[inline]
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// As proposed.
    #[must_use]
    pub fn state(&self) -> &State {
        &self.state
    }

    /// The last position that needs a delivery so far.
    #[must_use]
    pub fn due(&self) -> u64 {
        self.due
    }

    /// See [`QueueStatus::delivered`].
    #[must_use]
    pub fn delivered(&self) -> Place {
        self.delivered
    }

    /// See [`QueueStatus::is_settled`].
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.delivered.position >= self.configured_position
    }

    /// See there.
    #[must_use]
    pub fn status(&self, now_micros: u64) -> QueueStatus {
        QueueStatus {
            config: self.config.clone(),
            state: self.state.clone(),
            is_settled: self.is_settled(),
            delivered: self.delivered,
            changed_micros: self.changed_micros,
            lag_micros: self.lag_micros(now_micros),
            backlog_bytes: self.waiting_since.map_or(0, |_| self.backlog_bytes()),
            is_disk_full: false,
            peers: self.peer_lags(now_micros).collect(),
            final_position: self
                .is_leaving()
                .then(|| self.written_position.max(self.configured_position)),
        }
    }

    /// See [`Regions::is_leaving`](crate::global::Regions::is_leaving).
    #[must_use]
    pub fn is_leaving(&self) -> bool {
        self.config.regions().is_some_and(|it| it.is_leaving)
    }

    fn peer_lags(&self, now_micros: u64) -> impl Iterator<Item = (u64, Lag)> {
        self.peers_waiting_since.iter().filter_map(move |(peer, since)| {
            // A dropped cursor has no backlog, but its lag goes on growing.
            let delivered = self.state.cursors.get(peer)?.delivered.unwrap_or(self.head);
            let bytes = self.head.offset_bytes.saturating_sub(delivered.offset_bytes);
            Some((*peer, Lag { micros: now_micros.saturating_sub(*since), bytes }))
        })
    }

    /// The last position that neither the derived tables nor a peer needs.
    #[must_use]
    pub fn trimmable(&self) -> u64 {
        let peers = self.state.cursors.values().filter_map(|it| it.delivered);
        peers.map(|it| it.position).fold(self.delivered.position, u64::min)
    }

    /// Whether a new leader would repeat deliveries that a [trim](Queue::trim) of no rows can spare it.
    #[must_use]
    pub fn has_unlogged_progress(&self) -> bool {
        self.has_unlogged_progress
    }

    /// A peer has the records up to `place`.
    pub fn note_shipped(&mut self, peer: u64, place: Place) {
        let delivered = self.state.cursors.get_mut(&peer).and_then(|it| it.delivered.as_mut());
        let Some(delivered) = delivered.filter(|it| it.position < place.position) else { return };
        (*delivered, self.has_unlogged_progress) = (place, true);
        match place.position < self.due {
            true => self.peers_waiting_since.insert(peer, place.time_micros),
            false => self.peers_waiting_since.remove(&peer),
        };
    }

    /// A peer has this copy up to a key, or to its end.
    pub fn note_copied(&mut self, peer: u64, copy: u64, up_to: Option<Vec<u8>>) {
        if let Some(cursor) = self.state.cursors.get_mut(&peer).filter(|it| it.copy == copy) {
            cursor.copy_after = cursor.copy_after.take().zip(up_to).map(|(old, new)| old.max(new));
            self.has_unlogged_progress = true;
        }
    }

    /// Drops the cursors whose backlog exceeds this part of the limit. Writes never wait for another region.
    pub fn drop_cursors(&mut self, limit_part: u64) {
        let limit_bytes =
            self.config.base().map_or(0, |base| base.limits.backlog_bytes / limit_part);
        let is_over =
            |it: &mut Place| self.head.offset_bytes.saturating_sub(it.offset_bytes) > limit_bytes;
        for cursor in self.state.cursors.values_mut() {
            self.has_unlogged_progress |= cursor.delivered.take_if(is_over).is_some();
        }
    }

    fn lag_micros(&self, now_micros: u64) -> u64 {
        self.waiting_since.map_or(0, |since| now_micros.saturating_sub(since))
    }

    fn backlog_bytes(&self) -> u64 {
        self.head.offset_bytes.saturating_sub(self.delivered.offset_bytes)
    }

    /// What a split proposed now passes to the child.
    #[must_use]
    pub fn inheritance(&self) -> Inheritance {
        let shard = self.state.shard.map(|shard| (shard.stream, shard.id.opened_micros));
        let (stream, shard_micros) = shard.unwrap_or_default();
        let (position, time_micros) = (self.due, self.head.time_micros);
        let (revision, backfilled) = (revision_of(&self.config), self.state.backfilled);
        Inheritance { position, time_micros, revision, backfilled, stream, shard_micros }
    }

    /// Whether the backlog allows one more change now.
    #[must_use]
    pub fn admits_change(&self, now_micros: u64) -> bool {
        let limits = self.config.base().map(|base| base.limits).unwrap_or_default();
        let is_paced =
            self.credit >= RECORDS_PER_WRITE || now_micros >= self.changed_micros + TRICKLE_MICROS;
        self.backlog_bytes() <= limits.backlog_bytes
            && (is_paced || self.lag_micros(now_micros) < limits.lag_micros)
    }

    /// The record has its slot.
    pub fn proposed(&mut self, record: Record<'_>, now_micros: u64) {
        self.head = record.place();
        match record.body() {
            Body::Change(change) => {
                if !change.is_remote {
                    self.written_position = self.head.position;
                }
                self.changed_micros = self.head.time_micros;
                self.credit = self.credit.saturating_sub(RECORDS_PER_WRITE);
            }
            Body::Control(control) => {
                self.state = from_json(control.state).expect("this queue made the record");
                self.has_unlogged_progress = false;
                self.peers_waiting_since.retain(|peer, _| self.state.cursors.contains_key(peer));
                if let Some(config) = from_json(control.config) {
                    (self.config, self.configured_position) = (config, self.head.position);
                }
                if control.note.is_empty() {
                    return;
                }
            }
        }
        self.due = self.head.position;
        self.waiting_since.get_or_insert(now_micros);
        for peer in self.state.cursors.keys() {
            self.peers_waiting_since.entry(*peer).or_insert(now_micros);
        }
    }

    /// The derived tables have the records up to `place`. `next_micros` is the time of the record after it, or now.
    pub fn note_delivered(&mut self, place: Place, next_micros: u64) {
        if place.position > self.delivered.position {
            // Credit from before the lag must not pay for writes during it.
            self.credit = place.position - self.delivered.position;
            self.delivered = place;
            self.has_unlogged_progress |= !self.state.cursors.is_empty();
        }
        self.waiting_since = (self.delivered.position < self.due).then_some(next_micros);
    }

    /// **Rule F6.** Timestamps rise, whatever a new leader's clock says.
    #[must_use]
    pub fn next_time(&self, now_micros: u64) -> u64 {
        now_micros.max(self.head.time_micros + 1)
    }

    /// The record of a write. The queue fills in [`Change::stream`].
    #[inline]
    pub fn change<'a>(
        &self,
        change: Change<'_>,
        now_micros: u64,
        to: &'a mut Vec<u8>,
    ) -> Record<'a> {
        // In a global table, a write that changes nothing still needs its version.
        let view = self.config.base().and_then(|base| Some(base.stream?.view));
        let view = view.filter(|_| change.old != change.new_image());
        let stream = view.zip(self.state.shard.map(|shard| shard.id.opened_micros));
        Record::encode(
            self.head,
            self.next_time(now_micros),
            Body::Change(Change { stream, ..change }),
            to,
        )
    }

    fn control<'a>(
        &self,
        (state, config, note): (&State, Option<&Config>, Option<Note>),
        now_micros: u64,
        to: &'a mut Vec<u8>,
    ) -> Record<'a> {
        let trim = (self.state.trimmed.position, state.trimmed.position);
        let is_held = !state.cursors.is_empty() || state.delivered.is_some();
        let state = State { delivered: is_held.then_some(self.delivered), ..state.clone() };
        let json = [Some(to_json(&state)), config.map(to_json), note.as_ref().map(to_json)];
        let [state, config, note] =
            json.each_ref().map(|json| json.as_deref().unwrap_or_default().as_bytes());
        Record::encode(
            self.head,
            self.next_time(now_micros),
            Body::Control(Control { trim, state, config, note }),
            to,
        )
    }

    /// Logs a configuration, and opens and closes stream shards as it, the epoch and the shard's size require.
    pub fn configure<'a>(
        &self,
        config: &Config,
        epoch: u64,
        now_micros: u64,
        to: &'a mut Vec<u8>,
    ) -> Record<'a> {
        let shard = self.state.shard.map(|shard| (shard.stream, shard.id));
        self.reconfigure(config, epoch, None, shard, now_micros, to)
    }

    /// `earlier` is the stream and the shard that have the last changes of the partition's keys.
    fn reconfigure<'a>(
        &self,
        config: &Config,
        epoch: u64,
        after: Option<(u64, u64)>,
        earlier: Option<(u64, ShardId)>,
        now_micros: u64,
        to: &'a mut Vec<u8>,
    ) -> Record<'a> {
        let (mut state, mut note) = (self.state.clone(), Note { after, ..Note::default() });
        let Some(base) = config.base() else {
            return self.control((&state, Some(config), Some(note)), now_micros, to);
        };
        // A backfill's rows must be at least as new as its revision.
        let time_micros = self.next_time(now_micros.max(base.revision));
        state.cursors = cursor::follow(&state.cursors, base.regions.as_ref(), self.head);
        let revision = base.backfill();
        if state
            .backfill
            .as_ref()
            .is_none_or(|it| it.revision < revision || revision <= state.backfilled)
        {
            state.backfill =
                (revision > state.backfilled).then(|| Backfill { revision, after: Vec::new() });
        }
        let stream = base.stream.map(|stream| stream.created);
        if state.shard.map(|shard| shard.stream) != stream || self.is_shard_over(epoch) {
            note.closed =
                state.shard.map(|shard| Shard { closed_micros: Some(time_micros), ..shard });
            note.opened = stream.map(|stream| Shard {
                stream,
                id: ShardId { opened_micros: time_micros, group: self.group },
                parent: earlier.filter(|(its, _)| *its == stream).map(|(_, id)| id),
                closed_micros: None,
            });
            (state.shard, state.shard_start) = (note.opened, (epoch, self.head.offset_bytes));
        }
        self.control((&state, Some(config), Some(note)), time_micros, to)
    }

    /// Whether the open stream shard should be closed, by logging the configuration again. After a split, consumers
    /// read the child's shard only when it is.
    #[must_use]
    pub fn is_shard_over(&self, epoch: u64) -> bool {
        let (opened_epoch, opened_bytes) = self.state.shard_start;
        let bytes_max = self.config.base().map_or(u64::MAX, |base| base.limits.shard_bytes);
        let is_full = self.head.offset_bytes.saturating_sub(opened_bytes) > bytes_max;
        self.state.shard.is_some() && (opened_epoch != epoch || is_full)
    }

    /// A record whose delivery moves the watermark to the present.
    pub fn tick<'a>(&self, now_micros: u64, to: &'a mut Vec<u8>) -> Record<'a> {
        self.control((&self.state, None, Some(Note::default())), now_micros, to)
    }

    /// Logs that the backfill under way has come up to a key, or to its end.
    pub fn backfilled<'a>(
        &self,
        up_to: Option<Vec<u8>>,
        now_micros: u64,
        to: &'a mut Vec<u8>,
    ) -> Record<'a> {
        let mut state = self.state.clone();
        match (state.backfill.take(), up_to) {
            (Some(it), Some(key)) => {
                state.backfill = Some(Backfill { after: key.max(it.after), ..it })
            }
            (Some(it), None) => state.backfilled = it.revision,
            (None, _) => {}
        }
        self.control((&state, None, None), now_micros, to)
    }

    /// Deletes the rows up to `trimmed`, which is delivered and at most [`TRIM_ROWS_MAX`](super::TRIM_ROWS_MAX) further.
    pub fn trim<'a>(&self, trimmed: Place, now_micros: u64, to: &'a mut Vec<u8>) -> Record<'a> {
        self.control((&State { trimmed, ..self.state.clone() }, None, None), now_micros, to)
    }
}
