//! The first half of a replay: takes a recipe's writes from segments, and proves that they are all.
//!
//! The scan does not trust the index. The records of each run must form one hash chain, whose closed time reaches the
//! recipe's time. Until then, a record after that time can still belong to a transaction that committed before it
//! (**Rule (closed time)**).

use std::collections::BTreeMap;

use forebay_core::changes::feed::{ArchiveRecord, Event};
use forebay_core::planted::{self, Bug};
use forebay_core::routing::KeyRange;
use futures_util::TryStreamExt;
use serde::{Deserialize, Serialize};

use super::recipe::{Recipe, Start};
use super::trace::{Trace, combine, comparable_of};
use crate::archive::Archive;
use crate::error::Error;
use crate::format::{Batch, Mark, RunId, Section, json};
use crate::layout::Name;
use crate::partition_keys::PartitionKeys;
use crate::snapshot::{Anchor, LiveDigest};
use crate::sort::{Change, Sorter};
use crate::store::{REQUEST_COST_BYTES, REQUESTS_MAX};
use crate::transfers::Downloads;

/// Sections that a scan of all segments remembers. A repetition of older ones is skipped unseen.
const VISITS_MAX: usize = 1 << 16;
/// Unreadable segments that an error names.
const CORRUPT_MAX: usize = 10;

/// A key range with one lineage.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Piece {
    #[serde(with = "json::range")]
    pub(crate) range: KeyRange,
    pub(crate) starts_at_snapshot: bool,
    /// Its group, and the newest digest that the replay can reproduce.
    pub(crate) live: Option<(u64, LiveDigest)>,
}

/// The result of a complete scan.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Scanned {
    pub(crate) pieces: Vec<Piece>,
    pub(crate) anchors: Vec<Anchor>,
    /// What reading the segments cost, in bytes.
    pub(crate) cost_bytes: u64,
}

/// A section that a scan has taken: its run's number in the recipe, the positions of its start and end, the end's hash,
/// and its segment.
pub(crate) type Visit = (usize, u64, u64, u64, Name);

/// What a scan has seen in some segments.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Seen {
    /// By the run's number in the recipe.
    traces: BTreeMap<usize, Trace>,
    pub(crate) visits: Vec<Visit>,
    /// The errors of unreadable segments, which matter only if no other segment has their records.
    corrupt: Vec<String>,
    conflict: Option<(RunId, Mark, Name)>,
    cost_bytes: u64,
}

pub(crate) struct Scan {
    pub(crate) recipe: Recipe,
    pub(crate) seen: Seen,
    /// Of a key's writes before this time, the caller may keep only the last.
    pub(crate) settled_micros: u64,
    /// The keys whose writes are wanted, unless all are.
    pub(crate) only: Option<PartitionKeys>,
}

/// Adds a part of a base to the writes. It precedes them all, because a copy after a write only repeats that write.
pub(crate) fn sort_base(base: &Batch, sorter: &mut Sorter) -> Result<(), Error> {
    let push = |(key, item)| sorter.push(Change { key, item: Some(item), time_micros: 0, slot: 0 });
    Ok(base.iter().try_for_each(push)?)
}

impl Scan {
    pub(crate) fn new(recipe: Recipe) -> Scan {
        Scan { recipe, seen: Seen::default(), settled_micros: 0, only: None }
    }

    /// Reads all segments that the recipe needs.
    pub(super) async fn run(
        mut self,
        archive: &Archive,
        sorter: &mut Sorter,
    ) -> Result<Scanned, Error> {
        let (table, mut reached_micros) = (self.recipe.table, 0);
        let listed = archive.table_folder(table).segments(self.recipe.from_micros).await?;
        let mut segments = Downloads::new(
            archive,
            listed.map_ok(|(name, bytes)| (name, table.segment(name), bytes)),
        );
        segments.count_max = REQUESTS_MAX;
        while self.awaits(reached_micros)
            && let Some((name, _, body)) = segments.next().await?
        {
            reached_micros = name.micros;
            for (_, base) in self.take_segment(name, body, sorter)? {
                sort_base(&base, sorter)?;
            }
            if self.seen.visits.len() >= VISITS_MAX {
                self.check_loose_ends(archive, &self.seen.visits).await?;
                self.forget_checked();
            }
        }
        self.check_loose_ends(archive, &self.seen.visits).await?;
        self.finish()
    }

    /// Moves each run's start up to its first hole.
    fn forget_checked(&mut self) {
        for (number, trace) in &mut self.seen.traces {
            let start = &mut self.recipe.starts[*number];
            trace.anchor.get_or_insert(start.mark);
            start.mark = trace.reach(start);
            trace.spans.retain(|(first, _)| first.position > start.mark.position);
        }
        self.seen.visits.retain(|it| it.1 > self.recipe.starts[it.0].mark.position);
    }

    fn unfinished(&self) -> impl Iterator<Item = (&Start, Mark)> {
        self.recipe.starts.iter().enumerate().filter_map(|(number, start)| {
            let unseen = Trace::default();
            let trace = self.seen.traces.get(&number).unwrap_or(&unseen);
            (!trace.is_complete(start)).then(|| (start, trace.reach(start)))
        })
    }

    /// Whether a segment named at this time or later may be needed. After a wrong clock, a segment may be named days
    /// after those that follow it.
    pub(crate) fn awaits(&self, micros: u64) -> bool {
        self.unfinished().any(|(start, _)| micros <= start.segment_micros_max)
    }

    /// Adds what another scan has seen, without its visits.
    pub(crate) fn add(&mut self, other: Seen) {
        let seen = &mut self.seen;
        for (number, trace) in other.traces {
            seen.traces.entry(number).or_default().add(trace);
        }
        seen.corrupt.extend(other.corrupt);
        seen.corrupt.truncate(CORRUPT_MAX);
        seen.conflict = seen.conflict.or(other.conflict);
        seen.cost_bytes += other.cost_bytes;
    }

    /// Sorts a segment's writes. Returns its parts of bases, which are in key order, each with its position in its run.
    pub(crate) fn take_segment(
        &mut self,
        name: Name,
        body: Result<Vec<u8>, Error>,
        sorter: &mut Sorter,
    ) -> Result<Vec<(u64, Batch)>, Error> {
        let error = match body {
            Ok(body) => match Section::parse_all(&body) {
                Some(sections) => {
                    self.seen.cost_bytes += REQUEST_COST_BYTES.max(body.len() as u64);
                    let take = |it: &Section<'_>| {
                        Ok((it.start.position, self.take_section(name, it, sorter)?))
                    };
                    return sections.iter().map(take).collect();
                }
                None => Error::malformed(&self.recipe.table.segment(name)),
            },
            Err(error @ (Error::Corrupt { .. } | Error::Missing { .. })) => error,
            Err(error) => return Err(error),
        };
        self.add(Seen { corrupt: vec![error.to_string()], ..Seen::default() });
        Ok(Vec::new())
    }

    fn take_section(
        &mut self,
        name: Name,
        section: &Section<'_>,
        sorter: &mut Sorter,
    ) -> Result<Batch, Error> {
        let (starts, mut base) = (&self.recipe.starts, Batch::default());
        let Ok(number) = starts.binary_search_by_key(&section.run, |it| it.run) else {
            return Ok(base);
        };
        let Start { run, mark, end_position, .. } = starts[number];
        let first = std::cmp::max_by_key(section.start, mark, |it| it.position);
        if first.position >= end_position.min(section.end.position) {
            return Ok(base);
        }
        if section.contradicts(mark) {
            self.seen.conflict.get_or_insert((run, mark, name));
            return Ok(base);
        }
        let (mut trace, mut end) = (Trace::default(), first);
        for record in section.records().skip_while(|it| it.position() <= first.position) {
            if self.overlooks_unlogged_base(run, record) {
                self.seen.conflict.get_or_insert((run, end, name));
            }
            if self.take_record(record, &mut trace, &mut end) {
                self.take_writes(run, record, sorter, &mut base)?;
            }
            if trace.closed.is_some() || end.position >= end_position {
                break;
            }
        }
        trace.spans.push((first, end));
        self.seen.traces.entry(number).or_default().add(trace);
        self.seen.visits.push((number, first.position, end.position, end.hash, name));
        Ok(base)
    }

    /// Whether the record shows that the run's base is unlogged, while the recipe expects the base in the run itself.
    /// That happens if release 0.5.0 has rewritten the index, because it drops the fields that it does not know.
    fn overlooks_unlogged_base(&self, run: RunId, record: ArchiveRecord<'_>) -> bool {
        let mut lineages = self.recipe.lineages.iter();
        record.control().is_some_and(|it| matches!(it.event, Event::BaseStored(_)))
            && lineages.any(|it| !it.starts_at_snapshot && it.runs.first() == Some(&run))
    }

    /// Takes the record after `end`. Returns whether its writes belong to the recipe's time.
    fn take_record(&self, record: ArchiveRecord<'_>, trace: &mut Trace, end: &mut Mark) -> bool {
        let (time_micros, wanted_micros) = (record.time_micros(), self.recipe.time_micros);
        let (effective_micros, closed_micros) = match planted::has(Bug::RestoreByRecordTime) {
            true => (time_micros, time_micros),
            false => (record.effective_micros(), record.closed_micros()),
        };
        let (is_effective, is_closed) =
            (effective_micros <= wanted_micros, closed_micros >= wanted_micros);
        if is_effective || !is_closed {
            *end = Mark::after(record);
        }
        trace.closed = is_closed.then_some(*end);
        if time_micros <= wanted_micros {
            trace.anchor = Some(*end);
            trace.comparable = combine(trace.comparable.take(), comparable_of(record));
        } else {
            trace.next.get_or_insert_with(|| (record.position(), comparable_of(record)));
        }
        if is_effective {
            trace.effective_position = record.position();
        }
        if is_effective && record.changes_items() {
            trace.written_slot = record.slot().0;
            // The snapshot has an early write already, and no digest from before it does.
            let snapshot = self.recipe.snapshot.as_ref();
            let is_early = snapshot
                .is_some_and(|it| (effective_micros..time_micros).contains(&it.name.micros));
            if is_early || time_micros < self.settled_micros {
                trace.floor_slot = trace.written_slot;
            }
        }
        is_effective
    }

    /// Passes on the record's writes to keys whose lineage includes its run.
    fn take_writes(
        &self,
        run: RunId,
        record: ArchiveRecord<'_>,
        sorter: &mut Sorter,
        base: &mut Batch,
    ) -> Result<(), Error> {
        for write in
            record.writes().filter(|it| self.only.as_ref().is_none_or(|only| only.contains(it.key)))
        {
            let Some(lineage) = self.recipe.lineage_of(write.key) else { continue };
            let Some(at) = lineage.runs.iter().position(|it| *it == run) else { continue };
            if record.changes_items() {
                // An ancestor's writes precede every slot of the lineage's own group.
                let slot = if at + 1 == lineage.runs.len() { record.slot().0 } else { 0 };
                let (key, item, time_micros) = (write.key, write.item, record.time_micros());
                sorter.push(Change { key, item, time_micros, slot })?;
            } else if at == 0 && !lineage.starts_at_snapshot {
                // Other copies repeat what the lineage has, unless the live replica is wrong, which they would conceal.
                base.push(write.key, write.item.unwrap_or_default());
            }
        }
        Ok(())
    }

    pub(crate) fn has_loose_ends(&self) -> bool {
        let mut traces = self.seen.traces.iter();
        traces.any(|(number, it)| it.loose_ends(&self.recipe.starts[*number]).next().is_some())
    }

    /// Reads again those of the sections in which repeated records end, and compares them.
    pub(crate) async fn check_loose_ends(
        &self,
        archive: &Archive,
        visits: &[Visit],
    ) -> Result<(), Error> {
        let mut doubts = BTreeMap::<Name, Vec<(&Start, Mark)>>::new();
        for &(number, first, last, hash, name) in visits {
            let start = &self.recipe.starts[number];
            let ends =
                self.seen.traces.get(&number).into_iter().flat_map(|it| it.loose_ends(start));
            for end in ends.filter(|it| (first..=last).contains(&it.position) && it.hash != hash) {
                doubts.entry(name).or_default().push((start, end));
            }
        }
        for (name, ends) in doubts {
            let path = self.recipe.table.segment(name);
            let body = archive.store.get(&path).await?;
            for section in Section::parse_all(&body).ok_or_else(|| Error::malformed(&path))? {
                let mut ends = ends.iter().filter(|(start, _)| start.run == section.run);
                if let Some((start, _)) = ends.find(|(_, end)| section.contradicts(*end)) {
                    // A break before the lineage's start would not end the lineage.
                    let after = std::cmp::max_by_key(section.start, start.mark, |it| it.position);
                    return Err(Error::Conflict { run: section.run, after, path });
                }
            }
        }
        Ok(())
    }

    /// Call [`Scan::check_loose_ends`] with all visits first.
    pub(crate) fn finish(self) -> Result<Scanned, Error> {
        let Scan { recipe, seen, .. } = &self;
        if let Some((run, after, name)) = seen.conflict {
            return Err(Error::Conflict { run, after, path: recipe.table.segment(name) });
        }
        if let Some((start, after)) = self.unfinished().next() {
            return Err(Error::LostRecords {
                run: start.run,
                after,
                corrupt: seen.corrupt.clone(),
            });
        }
        let (mut anchors, mut comparables, unseen) =
            (Vec::new(), BTreeMap::new(), Trace::default());
        for (number, start) in recipe.starts.iter().enumerate() {
            let (run, trace) = (start.run, seen.traces.get(&number).unwrap_or(&unseen));
            if let Some(after) = trace.closed.filter(|it| it.position < trace.effective_position) {
                let path = recipe.table.folder(crate::layout::Folder::Log);
                return Err(Error::Conflict { run, after, path });
            }
            comparables.insert(run, trace.comparable_from(start, trace.floor_slot));
            let mark = trace.anchor.unwrap_or(start.mark);
            let comparable = trace.comparable_from(start, trace.written_slot);
            // A child that begins after the recipe's time has no record in the snapshot, and continues from its parent.
            anchors.extend((mark.position > 0).then_some(Anchor { run, mark, comparable }));
        }
        let pieces = recipe.lineages.iter().map(|lineage| {
            let live = lineage.runs.last().and_then(|run| {
                let known =
                    comparables.get(run)?.as_ref().filter(|it| it.range == lineage.range)?;
                Some((run.group, known.live?))
            });
            Piece {
                range: lineage.range.clone(),
                starts_at_snapshot: lineage.starts_at_snapshot,
                live,
            }
        });
        Ok(Scanned { pieces: pieces.collect(), anchors, cost_bytes: seen.cost_bytes })
    }
}
