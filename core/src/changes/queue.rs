//! The leader's side of a change queue: makes each next record, and tracks deliveries.
//!
//! Making a record changes nothing, because the group may refuse the proposal. [`Queue::proposed`] follows once the
//! record has its slot. A new leader builds its [`Queue`] from the applied rows, and has them delivered again.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::brake::Acknowledged;
use super::consumer::{self, Delivery};
use super::{
    Body, Change, Config, Consumer, ConsumerStatus, Control, Cursors, Lag, Note, Place,
    QueueStatus, Record, cursor,
};
use crate::derived::stream::{Shard, ShardId};
use crate::planted::{self, Bug};
use crate::table::{from_json, to_json};

/// A lagging partition admits a write this often, even if nothing is delivered.
const TRICKLE_MICROS: u64 = 100_000;

/// The replicated state of a queue. Control records carry it, and the group stores the newest in a row of its own.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    /// The records up to here were delivered, and their rows are deleted (**Rule (cursors)**).
    pub trimmed: Place,
    /// The indexes whose [backfill](super::IndexTarget::backfill) is at most this have all items of the partition.
    pub backfilled: u64,
    /// The backfill under way.
    pub backfill: Option<Backfill>,
    /// The open stream shard.
    pub shard: Option<Shard>,
    /// The partition's epoch, and the queue's offset, when that shard was opened.
    pub shard_start: (u64, u64),
    /// That shard has no records, so it is not closed by age.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_shard_empty: bool,
    /// Each consumer's cursor, unless there is only [`Consumer::All`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub consumers: Vec<(Consumer, Place)>,
    /// All derived tables have the records up to here, although the archive or a region may still need them.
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
        super::feed::push_numbers(
            &[position, time_micros, revision, backfilled, stream, shard_micros],
            to,
        );
    }

    pub(crate) fn take(bytes: &mut &[u8]) -> Option<Inheritance> {
        let [position, time_micros, revision, backfilled, stream, shard_micros] =
            super::feed::take_numbers(bytes)?;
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

/// The records after one place, up to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    /// Exclusive.
    pub after: Place,
    /// Inclusive.
    pub last: Place,
}

impl Span {
    /// Their number.
    #[must_use]
    pub fn rows(self) -> u64 {
        self.last.position.saturating_sub(self.after.position)
    }

    /// Their size.
    #[must_use]
    pub fn bytes(self) -> u64 {
        self.last.offset_bytes.saturating_sub(self.after.offset_bytes)
    }
}

/// What a new leader needs of the last applied record. The default is that of an empty queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tail {
    /// Where it ends.
    pub place: Place,
    /// See [`Record::shared_position`].
    pub shared_position: u64,
    is_change: bool,
}

impl From<Record<'_>> for Tail {
    fn from(record: Record<'_>) -> Tail {
        let (place, shared_position) = (record.place(), record.shared_position());
        Tail { place, shared_position, is_change: record.write().is_some() }
    }
}

/// A partition's configuration, its last record, and the cursors of its indexes, stream and regions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Queue {
    group: u64,
    config: Config,
    state: State,
    head: Place,
    /// Each consumer has its own cursor; see [`Queue::upgrade`].
    is_upgraded: bool,
    deliveries: Vec<Delivery>,
    /// Of the head; see [`Record::shared_position`].
    shared_position: u64,
    /// See [`Queue::held`].
    held: Option<Span>,
    /// The rows after `held` are deleted up to here. A new leader repeats that trim.
    skipped: Place,
    /// The last position that [needs a delivery](Record::is_due).
    due: u64,
    configured_position: u64,
    /// See [`Queue::note_applied`].
    applied: Place,
    /// That of this region's last write, or a later one.
    written_position: u64,
    changed_micros: u64,
    /// Since when each peer's oldest record waits.
    peers_waiting_since: BTreeMap<u64, u64>,
    /// Cursors have moved since a record logged them.
    has_unlogged_progress: bool,
}

impl Queue {
    /// The queue whose last applied record, state and configuration are these.
    #[must_use]
    pub fn new(group: u64, head: Place, state: State, config: Config) -> Queue {
        let behind = state.cursors.iter().filter_map(|(peer, it)| Some((*peer, it.delivered?)));
        let behind = behind.filter(|(_, delivered)| delivered.position < head.position);
        let all = (Consumer::All, state.delivered.unwrap_or(state.trimmed));
        let cursors =
            state.consumers.iter().copied().chain(state.consumers.is_empty().then_some(all));
        Queue {
            group,
            config,
            head,
            is_upgraded: !state.consumers.is_empty(),
            deliveries: cursors.map(|(consumer, cursor)| Delivery::new(consumer, cursor)).collect(),
            shared_position: 0,
            held: None,
            skipped: Place::default(),
            applied: Place::default(),
            peers_waiting_since: behind.map(|(peer, it)| (peer, it.time_micros)).collect(),
            has_unlogged_progress: false,
            state,
            due: head.position,
            configured_position: head.position,
            written_position: head.position,
            changed_micros: head.time_micros,
        }
    }

    /// Like [`Queue::new`], for a queue that has rows. [`Queue::set_held`] must precede its first trim.
    #[must_use]
    pub fn resume(group: u64, tail: Tail, state: State, config: Config) -> Queue {
        let mut queue = Queue::new(group, tail.place, state, config);
        queue.shared_position = tail.shared_position;
        queue.state.is_shard_empty &= !tail.is_change;
        if tail.shared_position > 0 {
            queue.upgrade();
        }
        queue
    }

    /// Lets each consumer continue from the common cursor, which formats before 14 store. That needs no record.
    #[inline]
    pub fn upgrade(&mut self) {
        if !std::mem::replace(&mut self.is_upgraded, true) {
            self.deliveries = consumer::follow(&[], &self.config, self.deliveries[0]);
        }
    }

    /// See [`Queue::upgrade`].
    #[must_use]
    pub fn is_upgraded(&self) -> bool {
        self.is_upgraded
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
        let skipped = config.base().filter(|_| planted::has(Bug::ChildSkipsBackfill));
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
        lowest(self.deliveries.iter()).expect("there is a consumer")
    }

    /// The last record that the consumer has; None if the partition has no such consumer. That of [`Consumer::All`] is
    /// the lowest.
    #[must_use]
    pub fn cursor(&self, consumer: Consumer) -> Option<Place> {
        lowest(self.deliveries.iter().filter(|it| [it.consumer, Consumer::All].contains(&consumer)))
    }

    /// The cursor that a barrier with this [number](Consumer::barrier_number) waits for. An unknown one gets the lowest.
    #[must_use]
    pub fn barrier_cursor(&self, number: u32) -> Place {
        let named = self.deliveries.iter().filter(|it| it.consumer.barrier_number() == number);
        lowest(named).unwrap_or_else(|| self.delivered())
    }

    fn waiting(&self) -> impl Iterator<Item = &Delivery> {
        self.deliveries.iter().filter(|it| it.cursor.position < self.due)
    }

    /// The consumers that lack records.
    pub fn behind(&self) -> impl Iterator<Item = Consumer> {
        self.waiting().map(|it| it.consumer)
    }

    /// An index with its own cursor, and a backlog of more than `bytes`.
    #[must_use]
    pub fn index_behind(&self, bytes: u64) -> Option<Consumer> {
        let mut indexes = self.waiting().filter(|it| !it.consumer.has_stream());
        indexes.find(|it| self.lag(it, 0).bytes > bytes).map(|it| it.consumer)
    }

    /// A consumer whose backlog is of unknown age until the next [`Queue::note_delivered`], and its cursor.
    #[must_use]
    pub fn undated(&self) -> Option<(Consumer, Place)> {
        self.waiting().find(|it| !it.is_dated).map(|it| (it.consumer, it.cursor))
    }

    /// The records up to here are applied, which settles a configuration even if all indexes lag.
    pub fn note_applied(&mut self, place: Place) {
        self.applied = place;
    }

    /// See [`QueueStatus::is_settled`].
    #[must_use]
    pub fn is_settled(&self) -> bool {
        let has_config = |cursor: Place| cursor.position >= self.configured_position;
        // The one cursor of all derived tables may be a stream's.
        let is_applied = has_config(self.applied) && self.deliveries[0].consumer != Consumer::All;
        (is_applied || self.deliveries.iter().any(|it| has_config(it.cursor)))
            && self.cursor(Consumer::Stream).is_none_or(has_config)
    }

    /// What the leader reports to the pump and the coordinator.
    #[must_use]
    pub fn status(&self, now_micros: u64) -> QueueStatus {
        let consumers = self.deliveries.iter().map(|it| ConsumerStatus {
            consumer: it.consumer,
            delivered: it.cursor,
            lag: self.lag(it, now_micros),
        });
        QueueStatus {
            config: self.config.clone(),
            state: State { consumers: Vec::new(), ..self.state.clone() },
            is_settled: self.is_settled(),
            delivered: self.delivered(),
            changed_micros: self.changed_micros,
            lag_micros: consumers.clone().map(|it| it.lag.micros).max().unwrap_or(0),
            backlog_bytes: consumers.clone().map(|it| it.lag.bytes).max().unwrap_or(0),
            by_consumer: consumers.filter(|it| it.consumer != Consumer::All).collect(),
            tombstones: None,
            size: None,
            is_disk_full: false,
            checks: None,
            sweep: None,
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

    /// The rows that nothing needs any more: those up to the lowest cursor. If that is the archive's, and they are gone,
    /// those that follow the [rows that it holds](Queue::held), up to the lowest other cursor.
    #[must_use]
    pub fn trimmable(&self) -> Span {
        let position = |place: &Place| place.position;
        let lower = |a, b| std::cmp::min_by_key(a, b, position);
        let peers = self.state.cursors.values().filter_map(|it| it.delivered);
        let fastest = self.deliveries.iter().map(|it| it.cursor).max_by_key(position);
        let delivered =
            fastest.filter(|_| planted::has(Bug::TrimByFastest)).unwrap_or(self.delivered());
        let (after, last) = (self.state.trimmed, peers.fold(delivered, lower));
        match self.held {
            Some(held) if held.after.position <= after.position => {
                Span { after: std::cmp::max_by_key(held.last, self.skipped, position), last }
            }
            Some(held) => Span { after, last: lower(last, held.after) },
            None => Span { after, last },
        }
    }

    /// See [`Record::shared_position`].
    #[must_use]
    pub fn shared_position(&self) -> u64 {
        self.shared_position
    }

    /// The rows from the first [shared](Record::shared) change that the archive still needs to the last.
    #[inline]
    #[must_use]
    pub fn held(&self) -> Option<Span> {
        self.held
    }

    /// The archive's cursor has moved, or a new leader has found it.
    pub fn set_held(&mut self, held: Option<Span>) {
        self.held = held.filter(|_| !planted::has(Bug::TrimPastArchive));
    }

    /// Whether a new leader would repeat deliveries that [`Queue::progress`] can spare it.
    #[must_use]
    pub fn has_unlogged_progress(&self) -> bool {
        self.has_unlogged_progress
    }

    /// A peer has the records up to `place`.
    pub fn note_shipped(&mut self, peer: u64, place: Place) {
        let delivered = self.state.cursors.get_mut(&peer).and_then(|it| it.delivered.as_mut());
        let Some(delivered) = delivered.filter(|it| it.position < place.position) else { return };
        self.has_unlogged_progress |= delivered.position < self.due;
        *delivered = place;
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

    fn lag(&self, delivery: &Delivery, now_micros: u64) -> Lag {
        if delivery.cursor.position >= self.due {
            return Lag::default();
        }
        Lag {
            micros: delivery.waiting_since.map_or(0, |since| now_micros.saturating_sub(since)),
            bytes: Span { after: delivery.cursor, last: self.head }.bytes().max(1),
        }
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

    /// The slowest consumer whose backlog forbids one more change now.
    #[inline]
    #[must_use]
    pub fn throttled_by(&self, now_micros: u64) -> Option<Consumer> {
        let limits = &self.config.base()?.limits;
        let may_trickle = now_micros >= self.changed_micros + TRICKLE_MICROS;
        let throttles = |it: &&Delivery| {
            let lag = self.lag(it, now_micros);
            let is_ahead = || !may_trickle && it.brake.is_ahead(self.head.position, now_micros);
            lag.bytes > limits.backlog_bytes || lag.micros >= limits.lag_micros && is_ahead()
        };
        self.waiting().filter(throttles).min_by_key(|it| it.cursor.position).map(|it| it.consumer)
    }

    /// The deliveries from a record on that follows `previous`. A new index gets the earlier changes by its backfill.
    fn deliveries_for(&self, config: Option<&Config>, previous: Place) -> Vec<Delivery> {
        match config.filter(|_| self.is_upgraded) {
            Some(config) => {
                consumer::follow(&self.deliveries, config, Delivery::new(Consumer::All, previous))
            }
            None => self.deliveries.clone(),
        }
    }

    /// The record has its slot.
    pub fn proposed(&mut self, record: Record<'_>, now_micros: u64) {
        let previous = std::mem::replace(&mut self.head, record.place());
        match record.body() {
            Body::Change(change) => {
                if record.shared_position() != self.shared_position {
                    self.shared_position = record.shared_position();
                    let after = self.held.map_or(previous, |held| held.after);
                    self.held = Some(Span { after, last: self.head });
                }
                self.state.is_shard_empty &= change.stream.is_none();
                if !change.is_remote {
                    self.written_position = self.head.position;
                }
                self.changed_micros = self.head.time_micros;
            }
            Body::Control(control) => {
                self.state = from_json(control.state).expect("this queue made the record");
                self.has_unlogged_progress = false;
                self.peers_waiting_since.retain(|peer, _| self.state.cursors.contains_key(peer));
                if let Some(config) = from_json(control.config) {
                    self.deliveries = self.deliveries_for(Some(&config), previous);
                    (self.config, self.configured_position) = (config, self.head.position);
                }
                if control.note.is_empty() {
                    return;
                }
            }
        }
        self.due = self.head.position;
        for delivery in &mut self.deliveries {
            delivery.waiting_since.get_or_insert(now_micros);
        }
        for peer in self.state.cursors.keys() {
            self.peers_waiting_since.entry(*peer).or_insert(now_micros);
        }
    }

    /// The consumer has the records up to `place`. `next_micros` is the time of the next one that is due, or now.
    pub fn note_delivered(&mut self, consumer: Consumer, place: Place, next_micros: u64) {
        for it in &mut self.deliveries {
            if ![it.consumer, Consumer::All].contains(&consumer)
                || place.position < it.cursor.position
            {
                continue;
            }
            if place.position > it.cursor.position {
                self.has_unlogged_progress |= it.cursor.position < self.due;
                it.cursor = place;
            }
            (it.waiting_since, it.is_dated) =
                ((place.position < self.due).then_some(next_micros), true);
        }
    }

    /// Sets the consumer's brake after a [delivery](Queue::note_delivered) of so many records.
    pub fn update_brake(
        &mut self,
        consumer: Consumer,
        records: u64,
        was_impeded: bool,
        now_micros: u64,
    ) {
        let (head, mut deliveries) = (self.head.position, self.deliveries.iter());
        let Some(at) = deliveries.position(|it| it.consumer == consumer) else { return };
        let lag_micros = self.lag(&self.deliveries[at], now_micros).micros;
        let backlog = self.due.saturating_sub(self.deliveries[at].cursor.position);
        let delivery = Acknowledged { records, backlog, lag_micros, was_impeded };
        self.deliveries[at].brake.update(delivery, head, now_micros);
    }

    /// Whether clients' writes wait because they are ahead of the deliveries to a lagging consumer.
    #[inline]
    #[must_use]
    pub fn is_braked(&self, now_micros: u64) -> bool {
        self.deliveries.iter().any(|it| it.brake.holds(self.head.position, now_micros))
    }

    /// **Rule (rising timestamps).** Timestamps rise, whatever a new leader's clock says.
    #[must_use]
    pub fn next_time(&self, now_micros: u64) -> u64 {
        now_micros.max(self.head.time_micros + 1)
    }

    /// Fills in [`Change::stream`]. The old image must still be complete.
    #[must_use]
    pub fn with_stream<'a>(&self, change: Change<'a>) -> Change<'a> {
        // In a global table, a write that changes nothing still needs its version.
        let view = self.config.base().and_then(|base| Some(base.stream?.view));
        let view = view.filter(|_| change.old != change.new_image());
        let stream = view.zip(self.state.shard.map(|shard| shard.id.opened_micros));
        Change { stream, ..change }
    }

    /// The record of a write. Its row is also the archive's, if the archive's rows are within `held_bytes_max`.
    #[inline]
    pub fn change<'a>(
        &self,
        change: Change<'_>,
        held_bytes_max: Option<u64>,
        now_micros: u64,
        to: &'a mut Vec<u8>,
    ) -> Record<'a> {
        let fits = held_bytes_max.is_some_and(|max| self.held.map_or(0, Span::bytes) <= max);
        let shared = change.archived.filter(|_| self.is_upgraded && fits);
        Record::encode(
            self.head,
            shared.map_or(self.shared_position, |it| it.position()),
            self.next_time(now_micros),
            Body::Change(change),
            to,
        )
    }

    /// A control record that deletes no rows.
    fn control<'a>(
        &self,
        parts: (&State, Option<&Config>, Option<Note>),
        now_micros: u64,
        to: &'a mut Vec<u8>,
    ) -> Record<'a> {
        let trimmed = self.state.trimmed.position;
        self.trimming_control((trimmed, trimmed), parts, now_micros, to)
    }

    /// Every control record logs the cursors, so no new leader looks for a row that is gone.
    fn trimming_control<'a>(
        &self,
        trim: (u64, u64),
        (state, config, note): (&State, Option<&Config>, Option<Note>),
        now_micros: u64,
        to: &'a mut Vec<u8>,
    ) -> Record<'a> {
        let keeps_earlier = trim.1 > state.trimmed.position;
        let deliveries = self.deliveries_for(config, self.head);
        let named = deliveries.iter().filter(|it| it.consumer != Consumer::All);
        let is_held = self.is_upgraded || !state.cursors.is_empty() || state.delivered.is_some();
        let state = State {
            consumers: named.map(|it| (it.consumer, it.cursor)).collect(),
            delivered: lowest(deliveries.iter()).filter(|_| is_held),
            ..state.clone()
        };
        let json = [Some(to_json(&state)), config.map(to_json), note.as_ref().map(to_json)];
        let [state, config, note] =
            json.each_ref().map(|json| json.as_deref().unwrap_or_default().as_bytes());
        Record::encode(
            self.head,
            self.shared_position,
            self.next_time(now_micros),
            Body::Control(Control { trim, keeps_earlier, state, config, note }),
            to,
        )
    }

    /// Logs a configuration, and opens and closes stream shards as it, the epoch and the shard's size and age require.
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
        if state.shard.map(|shard| shard.stream) != stream || self.is_shard_over(epoch, now_micros)
        {
            note.closed =
                state.shard.map(|shard| Shard { closed_micros: Some(time_micros), ..shard });
            note.opened = stream.map(|stream| Shard {
                stream,
                id: ShardId { opened_micros: time_micros, group: self.group },
                parent: earlier.filter(|(its, _)| *its == stream).map(|(_, id)| id),
                closed_micros: None,
            });
            (state.shard, state.shard_start) = (note.opened, (epoch, self.head.offset_bytes));
            state.is_shard_empty = note.opened.is_some();
        }
        self.control((&state, Some(config), Some(note)), time_micros, to)
    }

    /// Whether the open stream shard should be closed, by logging the configuration again. After a split, consumers
    /// read the child's shard only when it is.
    #[must_use]
    pub fn is_shard_over(&self, epoch: u64, now_micros: u64) -> bool {
        let (opened_epoch, opened_bytes) = self.state.shard_start;
        let Some((shard, base)) = self.state.shard.zip(self.config.base()) else { return false };
        let is_full = self.head.offset_bytes.saturating_sub(opened_bytes) > base.limits.shard_bytes;
        let is_old = now_micros.saturating_sub(shard.id.opened_micros) >= base.limits.shard_micros;
        opened_epoch != epoch || is_full || is_old && !self.state.is_shard_empty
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

    /// Logs the cursors.
    pub fn progress<'a>(&self, now_micros: u64, to: &'a mut Vec<u8>) -> Record<'a> {
        self.control((&self.state, None, None), now_micros, to)
    }

    /// Deletes the [trimmable](Queue::trimmable) rows up to `last`. [`Queue::note_trimmed`] follows its proposal.
    pub fn trim<'a>(&self, last: Place, now_micros: u64, to: &'a mut Vec<u8>) -> Record<'a> {
        let (after, trimmed) = match self.held.filter(|held| held.last.position < last.position) {
            Some(held) => (held.last, self.state.trimmed),
            None => (self.state.trimmed, last),
        };
        let state = State { trimmed, ..self.state.clone() };
        self.trimming_control((after.position, last.position), (&state, None, None), now_micros, to)
    }

    /// See [`Queue::trim`].
    pub fn note_trimmed(&mut self, last: Place) {
        self.skipped = std::cmp::max_by_key(self.skipped, last, |it| it.position);
    }
}

fn lowest<'a>(deliveries: impl Iterator<Item = &'a Delivery>) -> Option<Place> {
    deliveries.map(|it| it.cursor).min_by_key(|it| it.position)
}
