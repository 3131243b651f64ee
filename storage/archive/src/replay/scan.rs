//! The first half of a replay: follows each run of a plan through the segments, and sorts the writes.
//!
//! The scan does not trust the index. It takes a record only if it continues the hash chain, and a run is done only
//! when the closed time of its records reaches the plan's time. Until then, a record after that time can still belong to
//! a transaction that committed before it (**Rule (closed time)**).

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use forebay_core::changes::feed::{ArchiveRecord, Base, Event};
use forebay_core::planted::{self, Bug};
use forebay_core::routing::KeyRange;
use futures_util::TryStreamExt;

use crate::archive::{Archive, REQUEST_COST_BYTES, REQUESTS_MAX};
use crate::error::Error;
use crate::format::{Mark, RunId, Section};
use crate::layout::{Name, TableKey};
use crate::snapshot::{Anchor, Comparable, LiveDigest, Snapshot};
use crate::sort::{Change, Sorted, Sorter};
use crate::timeline::{Plan, Timeline};

/// Hashes of the latest records, with which repeated records are compared. An older repetition is skipped unseen.
const HASHES_MAX: usize = 1 << 20;

/// A key range with one route.
#[derive(Clone, Debug)]
pub(super) struct Piece {
    pub(super) range: KeyRange,
    pub(super) starts_at_snapshot: bool,
    /// Its group, and the newest digest that the replay can reproduce.
    pub(super) live: Option<(u64, LiveDigest)>,
}

pub(super) struct Scanned {
    pub(super) pieces: Vec<Piece>,
    pub(super) writes: Vec<Sorted>,
    pub(super) anchors: Vec<Anchor>,
    /// What reading the segments cost, in bytes.
    pub(super) cost_bytes: u64,
}

/// How far the scan has followed a run.
struct Progress {
    start: Mark,
    /// The last record taken.
    mark: Mark,
    /// The last one at or before the plan's time.
    anchor: Mark,
    /// The last record that any route needs, if all need the run as an ancestor only.
    end_position: u64,
    has_reached_time: bool,
    /// No segment with a later name can continue the run.
    segment_micros_max: u64,
    /// Segments that came before their turn, by the position that they continue.
    early: BTreeSet<(u64, Name)>,
    comparable: Option<Comparable>,
    written_slot: u64,
}

impl Progress {
    /// Whether a segment named at this time or later may continue the run. After a wrong clock, a segment may be named
    /// days after those that follow it.
    fn awaits(&self, micros: u64) -> bool {
        !self.is_done() && micros <= self.segment_micros_max
    }

    fn is_done(&self) -> bool {
        self.has_reached_time || self.mark.position >= self.end_position
    }

    /// Takes the next record. Returns whether its writes belong to the plan's time.
    fn take(&mut self, record: ArchiveRecord<'_>, plan: &Plan<'_>) -> bool {
        let time_micros = record.time_micros();
        let (effective_micros, closed_micros) = match planted::has(Bug::RestoreByRecordTime) {
            true => (time_micros, time_micros),
            false => (record.effective_micros(), record.closed_micros()),
        };
        let is_effective = effective_micros <= plan.time_micros;
        self.has_reached_time = closed_micros >= plan.time_micros;
        // A later digest may include writes that the replay leaves out.
        if self.mark == self.anchor {
            self.note_control(record);
        }
        if is_effective || !self.has_reached_time {
            self.mark = Mark::after(record);
        }
        if time_micros <= plan.time_micros {
            self.anchor = self.mark;
        }
        if is_effective && record.changes_items() {
            self.written_slot = record.slot().0;
            // The snapshot has this write already, and no digest from before it does.
            let is_early =
                |it: &Snapshot| (effective_micros..time_micros).contains(&it.name.micros);
            if plan.snapshot.is_some_and(is_early) {
                self.compare_from_last_write();
            }
        }
        is_effective
    }

    /// Gives up the digests from before the last write.
    fn compare_from_last_write(&mut self) {
        if let Some(known) = &mut self.comparable {
            known.from_slot = known.from_slot.max(self.written_slot);
            known.live = known.live.filter(|it| it.slot >= known.from_slot);
        }
    }

    /// A digest is of the range at its slot, which is known only from a control record at or before that slot.
    fn note_control(&mut self, record: ArchiveRecord<'_>) {
        let Some(control) = record.control() else { return };
        let range = control.range;
        if control.state.base != Base::Complete {
            return;
        }
        match (&mut self.comparable, control.event) {
            (Some(known), Event::Tick(Some((slot, digest))))
                if known.range == range && slot.0 >= known.from_slot =>
            {
                known.live = Some(LiveDigest { slot: slot.0, digest });
            }
            (Some(known), _) if known.range == range => {}
            _ => {
                self.comparable = Some(Comparable { range, from_slot: record.slot().0, live: None })
            }
        }
    }
}

struct Scan<'a> {
    table: TableKey,
    plan: &'a Plan<'a>,
    runs: BTreeMap<RunId, Progress>,
    sorter: Sorter,
    /// For each recent section: its run, its first position, and the hashes from there on.
    hashes: VecDeque<(RunId, u64, Vec<u64>)>,
    hash_count: usize,
    corrupt: Vec<String>,
    cost_bytes: u64,
}

pub(super) async fn scan(
    archive: &Archive,
    timeline: &Timeline,
    plan: &Plan<'_>,
    key_hashes: (u64, u64),
) -> Result<Scanned, Error> {
    let (table, (runs, from_micros)) = (timeline.table, starts(timeline, plan));
    let sorter = Sorter::new(archive.runtime.clone(), archive.limits.sort_bytes, key_hashes);
    let (hashes, corrupt) = Default::default();
    let mut scan =
        Scan { table, plan, runs, sorter, hashes, hash_count: 0, corrupt, cost_bytes: 0 };
    let mut segments = (archive.segments(table, from_micros).await?)
        .map_ok(|(name, _)| async move { Ok((name, archive.get(&table.segment(name)).await)) })
        .try_buffered(REQUESTS_MAX);
    let mut reached_micros = 0;
    while scan.runs.values().any(|run| run.awaits(reached_micros)) {
        let Some((name, body)) = segments.try_next().await? else { break };
        reached_micros = name.micros;
        scan.take_segment(name, body)?;
        while let Some(name) = scan.next_early() {
            scan.take_segment(name, archive.get(&table.segment(name)).await)?;
        }
    }
    scan.finish()
}

/// Where each run starts, and the time of the first segment that may be needed.
fn starts(timeline: &Timeline, plan: &Plan<'_>) -> (BTreeMap<RunId, Progress>, u64) {
    let (mut runs, mut from_micros) = (BTreeMap::new(), u64::MAX);
    for leg in plan.pieces.iter().flat_map(|(_, route)| &route.legs) {
        let anchored = plan.snapshot.and_then(|it| Some((it.name.micros, it.anchor(leg.run)?)));
        let start_micros = anchored.map_or(leg.start.closed_micros(), |(micros, _)| micros);
        from_micros = from_micros.min(start_micros);
        let progress = runs.entry(leg.run).or_insert_with(|| Progress {
            start: leg.start,
            mark: leg.start,
            anchor: leg.start,
            end_position: 0,
            has_reached_time: start_micros >= plan.time_micros,
            segment_micros_max: timeline.index.run(leg.run).map_or(0, |it| it.segment_micros_max),
            early: BTreeSet::new(),
            comparable: anchored.and_then(|(_, anchor)| anchor.comparable.clone()),
            written_slot: 0,
        });
        progress.end_position = progress.end_position.max(leg.end_position.unwrap_or(u64::MAX));
    }
    (runs, from_micros)
}

impl Scan<'_> {
    /// A segment whose turn has come.
    fn next_early(&mut self) -> Option<Name> {
        let is_due = |run: &&mut Progress| {
            !run.is_done()
                && run.early.first().is_some_and(|(start, _)| *start <= run.mark.position)
        };
        Some(self.runs.values_mut().find(is_due)?.early.pop_first()?.1)
    }

    fn take_segment(&mut self, name: Name, body: Result<Vec<u8>, Error>) -> Result<(), Error> {
        let error = match body {
            Ok(body) => match Section::parse_all(&body) {
                Some(sections) => {
                    self.cost_bytes += REQUEST_COST_BYTES.max(body.len() as u64);
                    return sections.iter().try_for_each(|it| self.take_section(name, it));
                }
                None => Error::malformed(&self.table.segment(name)),
            },
            Err(error @ (Error::Corrupt { .. } | Error::Missing { .. })) => error,
            Err(error) => return Err(error),
        };
        // It matters only if no other segment has its records.
        if self.corrupt.len() < 10 {
            self.corrupt.push(error.to_string());
        }
        Ok(())
    }

    fn take_section(&mut self, name: Name, section: &Section<'_>) -> Result<(), Error> {
        let Some(run) = self.runs.get_mut(&section.run) else { return Ok(()) };
        // A break before the route's start would not end the route.
        let after = std::cmp::max_by_key(section.start, run.start, |mark| mark.position);
        let conflict =
            || Error::Conflict { run: section.run, after, path: self.table.segment(name) };
        if section.end.position < run.mark.position {
            let known = self.hashes.iter().rev().find_map(|(id, first, hashes)| {
                let at = section.end.position.checked_sub(*first).filter(|_| *id == section.run)?;
                hashes.get(at as usize)
            });
            return if known.is_some_and(|it| *it != section.end.hash) {
                Err(conflict())
            } else {
                Ok(())
            };
        }
        if section.contradicts(run.mark) {
            return Err(conflict());
        }
        if run.is_done() {
            return Ok(());
        }
        if section.start.position > run.mark.position {
            run.early.insert((section.start.position, name));
            return Ok(());
        }

        let (first, mut hashes) = (run.mark.position + 1, Vec::new());
        for record in section.records().skip_while(|record| record.position() < first) {
            if !run.mark.precedes(record) {
                return Err(conflict());
            }
            if run.take(record, self.plan) {
                sort_writes(self.plan, section.run, record, &mut self.sorter)?;
            }
            if run.mark.position == record.position() {
                hashes.push(run.mark.hash);
            }
            if run.is_done() {
                break;
            }
        }
        self.hash_count += hashes.len() + 8;
        self.hashes.push_back((section.run, first, hashes));
        while self.hash_count > HASHES_MAX
            && let Some((_, _, oldest)) = self.hashes.pop_front()
        {
            self.hash_count -= oldest.len() + 8;
        }
        Ok(())
    }

    fn finish(self) -> Result<Scanned, Error> {
        if let Some((run, progress)) = self.runs.iter().find(|(_, progress)| !progress.is_done()) {
            return Err(Error::LostRecords {
                run: *run,
                after: progress.mark,
                corrupt: self.corrupt,
            });
        }
        let pieces = self.plan.pieces.iter().map(|(range, route)| {
            let live = route.legs.last().and_then(|leg| {
                let known =
                    self.runs[&leg.run].comparable.as_ref().filter(|it| it.range == *range)?;
                Some((leg.run.group, known.live?))
            });
            Piece { range: range.clone(), starts_at_snapshot: route.starts_at_snapshot, live }
        });
        let pieces = pieces.collect();
        // A child that begins after the plan's time has no record in the snapshot, and continues from its parent.
        let has_begun = |(_, run): &(RunId, Progress)| run.anchor.position > 0;
        let anchors = self.runs.into_iter().filter(has_begun).map(|(run, mut progress)| {
            progress.compare_from_last_write();
            Anchor { run, mark: progress.anchor, comparable: progress.comparable }
        });
        let (anchors, cost_bytes) = (anchors.collect(), self.cost_bytes);
        Ok(Scanned { pieces, writes: self.sorter.finish()?, anchors, cost_bytes })
    }
}

/// Passes on the record's writes to keys whose route includes its run.
fn sort_writes(
    plan: &Plan<'_>,
    run: RunId,
    record: ArchiveRecord<'_>,
    sorter: &mut Sorter,
) -> Result<(), Error> {
    for write in record.writes() {
        let after = plan.pieces.partition_point(|(range, _)| range.first().as_bytes() <= write.key);
        let piece = plan.pieces[..after].last().filter(|(range, _)| range.contains(write.key));
        let Some((_, route)) = piece else { continue };
        let Some(leg) = route.legs.iter().position(|leg| leg.run == run) else { continue };
        // Other copies repeat what the route has, unless the live replica is wrong, which they would then conceal.
        if record.changes_items() || leg == 0 && !route.starts_at_snapshot {
            // An ancestor's writes precede every slot of the route's own group.
            let slot = if leg + 1 == route.legs.len() { record.slot().0 } else { 0 };
            let (key, item, time_micros) = (write.key, write.item, record.time_micros());
            sorter.push(Change { key, item, time_micros, slot })?;
        }
    }
    Ok(())
}
