//! The delivery of one segment: tick, read, check, upload, download and compare.

use std::cell::Cell;
use std::net::SocketAddr;
use std::time::Duration;

use forebay_archive::format::{Mark, RunId, Section};
use forebay_archive::layout::Name;
use forebay_archive::{ArchivedTable, TableKey};
use forebay_core::changes::feed::{ArchiveRecord, Event, Records, push_record};
use forebay_core::key::KeyRef;
use forebay_core::message::{FeedCommand, FeedRequest};
use forebay_core::planted::{self, Bug};
use futures_util::future::{join, join_all};
use futures_util::{StreamExt, stream};

use super::state::{Checked, Partition};
use super::{Failure, Pump};

const TICKS_MAX: usize = 64;
const READS_MAX: usize = 8;
const READ_BYTES_MAX: usize = 512 << 10;
/// The definition is stored again after so many intervals, in case its objects were lost.
const DEFINITION_INTERVALS: u32 = 360;

/// Reads one run's records for a segment.
pub(super) struct Reading {
    shard: SocketAddr,
    run: RunId,
    hash_seed: [u8; 16],
    next_position: u64,
    /// The last position that the leader has reported.
    end_position: u64,
    /// None until the first record, if another pump delivered the one before.
    pub(super) checked: Option<Checked>,
    pub(super) records: Vec<u8>,
    pub(super) count: u64,
    /// When the earliest record that is no tick takes effect.
    changed_micros: Option<u64>,
    /// One of the records completes an unlogged base.
    has_stored_base: bool,
    failure: Option<Failure>,
    /// The next record has a key that cannot be the partition's. All replicas have that record, so no retry helps.
    is_poisoned: bool,
}

impl Reading {
    /// None if no records wait.
    fn new(group: u64, partition: &Partition, hash_seed: [u8; 16]) -> Option<Reading> {
        let (feed, delivered) = (partition.feed.as_ref()?, partition.delivered_position());
        let checked =
            partition.delivery.uploaded.clone().filter(|it| it.mark.position == delivered);
        let run = RunId { group, incarnation: feed.state.incarnation };
        (delivered < feed.end()).then(|| Reading {
            next_position: delivered + 1,
            end_position: feed.end(),
            ..Reading::after(checked, partition.shard, run, hash_seed)
        })
    }

    /// Takes the records that follow `checked`, or else those from the first position on.
    pub(super) fn after(
        checked: Option<Checked>,
        shard: SocketAddr,
        run: RunId,
        hash_seed: [u8; 16],
    ) -> Reading {
        Reading {
            shard,
            run,
            hash_seed,
            next_position: checked.as_ref().map_or(0, |it| it.mark.position) + 1,
            end_position: u64::MAX,
            checked,
            records: Vec::new(),
            count: 0,
            changed_micros: None,
            has_stored_base: false,
            failure: None,
            is_poisoned: false,
        }
    }

    fn has_ended(&self) -> bool {
        self.checked.as_ref().is_some_and(|checked| checked.has_ended)
    }

    /// Adds the record if it is the run's next, and its keys are the table's and the partition's.
    pub(super) fn take(&mut self, record: Option<ArchiveRecord<'_>>) -> Result<(), Failure> {
        let (group, position) = (self.run.group, self.next_position);
        let invalid =
            |problem| Failure::Error(format!("record {position} of group {group} {problem}"));
        let record = record.ok_or_else(|| invalid("is malformed"))?;
        let control = record.control();
        if control.as_ref().is_some_and(|it| it.state.incarnation != self.run.incarnation) {
            return Err(Failure::Stale);
        }
        if record.position() != position
            || self.checked.as_ref().is_some_and(|it| !it.mark.precedes(record))
        {
            return Err(invalid("does not continue the position, hash or time of the one before"));
        }
        let known = self.checked.as_ref().and_then(|checked| checked.control.as_ref());
        let range = control.as_ref().map(|it| &it.range).or(known.map(|(range, _)| range));
        for write in record.writes() {
            if !KeyRef::trusted(write.key).hash_is_of(&self.hash_seed) {
                self.is_poisoned = true;
                return Err(invalid("has a key of another table"));
            }
            if range.is_some_and(|range| !range.contains(write.key)) {
                self.is_poisoned = true;
                return Err(invalid("has a key outside the partition"));
            }
        }
        self.has_stored_base |=
            control.as_ref().is_some_and(|it| matches!(it.event, Event::BaseStored(_)));
        let slot = record.slot().0;
        let (mut written_position, mut stable_slot, mut checkpoint) = (self.checked.as_ref())
            .map_or((0, slot, None), |it| (it.written_position, it.stable_slot, it.checkpoint));
        match control.as_ref().map(|it| it.event) {
            Some(Event::Tick(logged)) if known.is_none_or(|it| Some(&it.0) == range) => {
                checkpoint = logged.map(|(slot, digest)| (slot.0, digest.0)).or(checkpoint);
            }
            _ => {
                (written_position, stable_slot) = (position, slot);
                self.changed_micros =
                    Some(record.effective_micros().min(self.changed_micros.unwrap_or(u64::MAX)));
            }
        }
        let recovered_micros = (control.as_ref().map(|it| it.recovered_micros))
            .or(self.checked.as_ref().map(|it| it.recovered_micros));
        let (mark, known) =
            (Mark::after(record), self.checked.take().and_then(|checked| checked.control));
        self.checked = Some(Checked {
            mark,
            written_position,
            stable_slot,
            checkpoint,
            offset_bytes: record.head().offset_bytes,
            recovered_micros: recovered_micros.unwrap_or(0),
            has_ended: control.as_ref().is_some_and(|control| control.event == Event::Stop),
            control: control.map(|control| (control.range, mark)).or(known),
        });
        push_record(record.bytes(), &mut self.records);
        (self.next_position, self.count) = (position + 1, self.count + 1);
        Ok(())
    }
}

impl Pump {
    /// A partition that fails is left out, and does not hold up the others.
    pub(super) async fn deliver(&self, table: u64) -> Result<(), Failure> {
        let ticked = self.tick(table, self.vouched_micros(table).await?).await;
        let mut readings = self.readings(table)?;
        // Each partition stays in one lane, so its records reach the store in order.
        let waiting_bytes: u64 = self
            .with_table(table, |it| it.partitions.values().map(Partition::waiting_bytes).sum())?;
        let wanted =
            (waiting_bytes as usize / self.options.segment_bytes.max(1)).min(readings.len());
        let permits = Vec::from_iter((1..wanted).map_while(|_| self.lanes.try_acquire().ok()));
        let mut lanes = Vec::from_iter((0..=permits.len()).map(|_| Vec::new()));
        if !permits.is_empty() {
            // The lanes end at different partitions, so chance keeps any from starving.
            let first = self.archive.runtime().random() as usize % readings.len();
            readings.rotate_left(first);
        }
        for (at, reading) in readings.into_iter().enumerate() {
            lanes[at % (permits.len() + 1)].push(reading);
        }
        // One lane's success must not hide another's failure.
        let has_failed = &Cell::new(false);
        let results =
            join_all(lanes.into_iter().map(|it| self.deliver_lane(table, it, has_failed))).await;
        results.into_iter().chain([ticked]).filter_map(Result::err).max().map_or(Ok(()), Err)
    }

    async fn deliver_lane(
        &self,
        table: u64,
        readings: Vec<Reading>,
        has_failed: &Cell<bool>,
    ) -> Result<(), Failure> {
        let space_bytes = Cell::new(self.options.segment_bytes.max(1));
        let readings = stream::iter(readings).map(|it| self.read(it, &space_bytes));
        let mut readings: Vec<_> = readings.buffered(READS_MAX).collect().await;
        // A gap and a new base are better than a feed that stalls until its budget is used.
        for Reading { run, .. } in readings.iter().filter(|it| it.is_poisoned && it.count == 0) {
            let stop = FeedCommand::Stop { discard: true };
            let _ = self.command((table, run.group), Some(run.incarnation), stop).await;
        }
        let failures = readings.iter_mut().filter_map(|reading| reading.failure.take());
        let failure = failures.max();
        readings.retain(|reading| reading.count > 0);
        if readings.is_empty() {
            return Err(failure.unwrap_or(Failure::Stale));
        }
        self.upload(table, readings, has_failed).await?;
        failure.map_or(Ok(()), Err)
    }

    async fn tick(&self, id: u64, vouched_micros: u64) -> Result<(), Failure> {
        let round = self.state.borrow_mut().next_round();
        let groups: Vec<u64> = self.with_table(id, |table| {
            let is_due =
                |it: &Partition| it.is_running() && it.delivery.ticked_round < table.tick_round;
            table.partitions.iter().filter(|(_, it)| is_due(it)).map(|(group, _)| *group).collect()
        })?;
        let tick = async |group| {
            let mut head = self.command((id, group), None, FeedCommand::Tick).await?.head;
            if head.time_micros <= vouched_micros {
                let raise = FeedCommand::Raise { time_micros: vouched_micros + 1 };
                head = self.command((id, group), None, raise).await?.head;
            }
            self.with_partition((id, group), |partition| {
                partition.delivery.ticked_round = round;
                partition.delivery.target_position = head.position;
            })
        };
        let results: Vec<_> =
            stream::iter(groups).map(tick).buffer_unordered(TICKS_MAX).collect().await;
        results.into_iter().filter_map(Result::err).max().map_or(Ok(()), Err)
    }

    fn readings(&self, id: u64) -> Result<Vec<Reading>, Failure> {
        let readings = self.with_table(id, |table| {
            let hash_seed = table.definition.as_ref()?.record.hash_seed;
            let partitions = table.partitions.iter();
            let mut readings: Vec<_> =
                partitions.filter_map(|(group, it)| Reading::new(*group, it, hash_seed)).collect();
            let served = readings.partition_point(|it| it.run.group <= table.last_group);
            readings.rotate_left(served);
            Some(readings)
        });
        readings?.ok_or(Failure::Stale)
    }

    async fn read(&self, mut reading: Reading, space_bytes: &Cell<usize>) -> Reading {
        while reading.next_position <= reading.end_position
            && space_bytes.get() > 0
            && !reading.has_ended()
            && reading.failure.is_none()
        {
            let bytes_max = space_bytes.get().min(READ_BYTES_MAX) as u32;
            let (group, position) = (reading.run.group, reading.next_position);
            match self.send(reading.shard, FeedRequest::Read { group, position, bytes_max }).await {
                // The record is still in flight, or another pump has delivered it.
                Ok(reply) if reply.records.is_empty() => break,
                Ok(reply) => {
                    space_bytes.set(space_bytes.get().saturating_sub(reply.records.len()));
                    let mut records = Records(&reply.records);
                    while !reading.has_ended()
                        && reading.failure.is_none()
                        && let Some(record) = records.next()
                    {
                        reading.failure = reading.take(record).err();
                    }
                }
                Err(error) => reading.failure = Some(error.into()),
            }
        }
        reading
    }

    async fn upload(
        &self,
        id: u64,
        mut readings: Vec<Reading>,
        has_failed: &Cell<bool>,
    ) -> Result<(), Failure> {
        let (mut body, mut micros) = (Vec::new(), self.archive.runtime().now_micros());
        for reading in &mut readings {
            let records = std::mem::take(&mut reading.records);
            Section::encode(reading.run, &records, &mut body);
            micros = micros.max(reading.checked.as_ref().map_or(0, |it| it.mark.time_micros));
            // After a change of leader, the oldest waiting record tells the lag.
            let first = Records(&records).next().flatten().map_or(micros, |it| it.time_micros());
            let _ = self.with_partition((id, reading.run.group), |partition| {
                partition.archived_micros = partition.archived_micros.min(first);
            });
        }
        let name = self.name_segment(id, micros)?;
        let stored = async {
            self.refresh_definition(id).await?;
            if let Some(changed_micros) = readings.iter().filter_map(|it| it.changed_micros).min() {
                let runs = Vec::from_iter(readings.iter().filter_map(|it| it.checked.as_ref()));
                self.note_fallen_clock(id, changed_micros, &body, &runs).await?;
            }
            self.put_segment(id, name, &body, readings.iter().any(|it| it.has_stored_base)).await
        };
        let stored: Result<u64, Failure> = stored.await;
        self.with_table(id, |table| {
            has_failed.update(|it| it || stored.is_err());
            table.is_store_failing = has_failed.get();
            // Rule (cursors): only a verified upload lets the cursor move.
            if stored.is_err() && !planted::has(Bug::AdvanceBeforeUpload) {
                return;
            }
            table.tick_round = table.tick_round.max(table.deferred_round);
            table.stats.uploaded_segments += 1;
            table.stats.uploaded_bytes += stored.as_ref().unwrap_or(&0);
            for Reading { run, checked, count, .. } in readings {
                table.stats.uploaded_records += count;
                table.last_group = run.group;
                let partition = table.partitions.get_mut(&run.group);
                if let Some(partition) =
                    partition.filter(|it| it.incarnation() == Some(run.incarnation))
                {
                    let control = checked.as_ref().and_then(|checked| checked.control.as_ref());
                    // A timestamp in the future would hide the lag.
                    partition.archived_micros = control
                        .map_or(partition.archived_micros, |(_, mark)| mark.closed_micros())
                        .min(self.archive.runtime().now_micros());
                    (partition.delivery.uploaded, partition.delivery.idle_micros) = (checked, None);
                }
            }
        })?;
        stored.map(drop)
    }

    /// A name for the table's next segment, with a time of at least `micros`.
    pub(super) fn name_segment(&self, id: u64, micros: u64) -> Result<Name, Failure> {
        self.with_table(id, |table| {
            table.segment_micros = micros.max(table.segment_micros + 1);
            self.archive.store.name_at(table.segment_micros)
        })
    }

    /// Uploads a segment and verifies it. Returns its stored size.
    pub(super) async fn put_segment(
        &self,
        id: u64,
        name: Name,
        body: &[u8],
        has_unlogged_base: bool,
    ) -> Result<u64, Failure> {
        let key = TableKey { cluster: self.cluster.id(), id };
        let newer = has_unlogged_base.then(|| self.archive.for_unlogged_bases());
        let archive = newer.as_ref().unwrap_or(&self.archive);
        // Without it, the index reads the segment.
        let outline = archive.put_outline(key, name, body);
        Ok(join(archive.store.put_verified(&key.segment(name), body), outline).await.0?)
    }

    /// Precedes every segment, because readers find a table by its definition.
    pub(super) async fn refresh_definition(&self, id: u64) -> Result<(), Failure> {
        self.store_definition(id, self.options.interval * DEFINITION_INTERVALS).await
    }

    /// Stores the table's definition, unless this pump has stored the same one within `age_max`.
    pub(super) async fn store_definition(&self, id: u64, age_max: Duration) -> Result<(), Failure> {
        let now = self.archive.runtime().elapsed();
        let (definition, stored) =
            self.with_table(id, |it| (it.definition.clone(), it.stored.clone()))?;
        let definition = definition.ok_or(Failure::Stale)?;
        if stored.is_some_and(|(stored, at)| stored == definition && now - at < age_max) {
            return Ok(());
        }
        self.archive.put_table(&ArchivedTable::new(self.cluster.id(), definition.clone())).await?;
        self.with_table(id, |table| {
            (table.stored, table.is_store_failing) = (Some((definition, now)), false);
        })
    }
}
