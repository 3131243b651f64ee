//! What the archive holds of one run, in a size that does not grow with its records.

use forebay_core::changes::feed::{ArchiveRecord, Base, Event, RunUpdate, Stop, StopReason};
use forebay_core::routing::{KeyRange, Separator};
use serde::{Deserialize, Serialize};

use crate::format::{Mark, RunId, Section, json};

/// Restorable times, both ends included.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Window {
    /// The first.
    pub from_micros: u64,
    /// The last.
    pub until_micros: u64,
}

/// Why a time is not restorable.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, thiserror::Error,
)]
#[serde(rename_all = "snake_case")]
pub enum GapCause {
    /// The time is past the watermark.
    #[error("the archive has not reached that time")]
    NotYetArchived,
    /// The time precedes the first run.
    #[error("archiving had not begun")]
    NotBegun,
    /// Retention has deleted it.
    #[error("that time is older than the retention period")]
    Expired,
    /// A run had begun, but its copy sweep had not finished.
    #[error("the partition's base was not complete")]
    BaseIncomplete,
    /// The table opted out, or a run was ended to take a new base.
    #[error("archiving was turned off")]
    TurnedOff,
    /// The pump fell too far behind.
    #[error("the backlog exceeded its budget")]
    Budget,
    /// The backlog was discarded to free disk space.
    #[error("a disk was full")]
    DiskFull,
    /// A recovery ended the run.
    #[error("a partition was recovered after the loss of its replicas")]
    Recovered,
    /// Objects are missing or corrupt.
    #[error("archive objects are missing or corrupt")]
    Lost,
    /// Two segments have different records at one position.
    #[error("the archive has conflicting records")]
    Conflict,
    /// Two runs have the keys, and nothing shows which of them is the lost members'.
    #[error(
        "the archive has two histories, because lost nodes went on archiving after a recovery, and it does not show \
         which is right; select one with --history older or --history newer"
    )]
    Ambiguous,
}

impl From<StopReason> for GapCause {
    fn from(reason: StopReason) -> GapCause {
        match reason {
            StopReason::Requested => GapCause::TurnedOff,
            StopReason::Budget => GapCause::Budget,
            StopReason::DiskFull => GapCause::DiskFull,
            StopReason::Recovered => GapCause::Recovered,
        }
    }
}

/// A run's first record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Begin {
    /// Before that record.
    pub(crate) start: Mark,
    pub(crate) parent: Option<Parent>,
    /// Why the group's previous run ended.
    pub(crate) previous_stop: Option<GapCause>,
}

/// The parent's last record before a split.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Parent {
    pub(crate) run: RunId,
    pub(crate) position: u64,
    pub(crate) time_micros: u64,
}

/// The run has every write to `range` that takes effect until a time (**Rule (coverage)**, **Rule (closed time)**).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Coverage {
    #[serde(with = "json::range")]
    pub(crate) range: KeyRange,
    pub(crate) until_micros: u64,
}

/// A replay cannot continue past `after`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Break {
    pub(crate) after: Mark,
    pub(crate) cause: GapCause,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Run {
    pub(crate) id: RunId,
    pub(crate) begin: Option<Begin>,
    /// When its base became complete.
    pub(crate) complete_micros: Option<u64>,
    /// If its base is [unlogged](RunId::unlogged_base): the position of that base's last record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) unlogged_base_end: Option<u64>,
    pub(crate) stop: Option<GapCause>,
    /// By time. Splits only narrow the range.
    pub(crate) coverage: Vec<Coverage>,
    /// The start and end of each stretch of consecutive records, by position.
    pub(crate) spans: Vec<(Mark, Mark)>,
    pub(crate) breaks: Vec<Break>,
    /// The latest time in the name of a segment with its records.
    pub(crate) segment_micros_max: u64,
    /// The time of its last record that is no tick; 0 if an earlier release has indexed that.
    #[serde(default)]
    pub(crate) written_micros: u64,
    /// The position and the hash of that record. Release 0.2.0 does not index them.
    #[serde(default)]
    pub(crate) written: Option<(u64, u64)>,
    /// See [`RunUpdate::recovered_micros`].
    #[serde(default, skip_serializing_if = "json::is_zero")]
    pub(crate) recovered_micros: u64,
}

impl Run {
    pub(crate) fn new(id: RunId) -> Run {
        Run {
            id,
            begin: None,
            complete_micros: None,
            unlogged_base_end: None,
            stop: None,
            coverage: Vec::new(),
            spans: Vec::new(),
            breaks: Vec::new(),
            segment_micros_max: 0,
            written_micros: 0,
            written: None,
            recovered_micros: 0,
        }
    }

    /// Sections may come in any order, repeat and overlap.
    pub(crate) fn add(&mut self, section: &Section<'_>, segment_micros: u64) {
        self.segment_micros_max = self.segment_micros_max.max(segment_micros);
        let mut known = self.spans.iter().flat_map(|(start, end)| [*start, *end]);
        if known.any(|mark| section.contradicts(mark)) {
            self.add_break(Break { after: section.start, cause: GapCause::Conflict });
        }
        let mut written = None;
        for record in section.records() {
            let control = record.control();
            if !control.as_ref().is_some_and(|it| matches!(it.event, Event::Tick(_))) {
                written = Some(record);
            }
            if let Some(control) = control {
                self.add_control(record, control);
            }
        }
        if let Some(head) = written.map(|it| it.head()) {
            self.note_written(head.time_micros, Some((head.position, head.hash)));
        }
        self.spans.push((section.start, section.end));
        self.join_spans();
    }

    /// Whether all of `other` follows the known records, so that its records need no comparison with them.
    pub(crate) fn precedes(&self, other: &Run) -> bool {
        self.end().zip(other.spans.first()).is_none_or(|(end, (start, _))| {
            end.position < start.position
                || (end.position, end.hash) == (start.position, start.hash)
        })
    }

    /// Adds what other segments hold of the run.
    pub(crate) fn merge(&mut self, other: Run) {
        (self.begin, self.stop) = (other.begin.or(self.begin), other.stop.or(self.stop));
        self.complete_micros = self.complete_micros.into_iter().chain(other.complete_micros).min();
        self.unlogged_base_end = other.unlogged_base_end.or(self.unlogged_base_end);
        self.segment_micros_max = self.segment_micros_max.max(other.segment_micros_max);
        self.recovered_micros = self.recovered_micros.max(other.recovered_micros);
        self.note_written(other.written_micros, other.written);
        other.coverage.into_iter().for_each(|it| self.cover(it.range, it.until_micros));
        other.breaks.into_iter().for_each(|it| self.add_break(it));
        for &(after, _) in &other.spans {
            if self
                .spans
                .iter()
                .any(|(_, end)| end.position == after.position && end.hash != after.hash)
            {
                self.add_break(Break { after, cause: GapCause::Conflict });
            }
        }
        self.spans.extend(other.spans);
        self.join_spans();
    }

    fn note_written(&mut self, micros: u64, record: Option<(u64, u64)>) {
        (self.written_micros, self.written) =
            (self.written_micros, self.written).max((micros, record));
    }

    fn join_spans(&mut self) {
        self.spans.sort_by_key(|(start, _)| start.position);
        self.spans.dedup_by(|(start, end), (_, previous_end)| {
            let touches = start.position <= previous_end.position;
            if touches && end.position > previous_end.position {
                *previous_end = *end;
            }
            touches
        });
    }

    fn add_control(
        &mut self,
        record: ArchiveRecord<'_>,
        RunUpdate { event, state, range, recovered_micros, .. }: RunUpdate,
    ) {
        self.recovered_micros = self.recovered_micros.max(recovered_micros);
        let (time_micros, until_micros) = (record.time_micros(), record.closed_micros());
        match (event, state.stop) {
            (Event::Begin(parent), Stop::Running(previous_stop)) => {
                let parent = parent.map(|(group, it)| Parent {
                    run: RunId { group: group.0, incarnation: it.incarnation },
                    position: it.position,
                    time_micros: it.time_micros,
                });
                let previous_stop = previous_stop.map(GapCause::from);
                self.begin = Some(Begin { start: Mark::before(record), parent, previous_stop });
            }
            (Event::BaseStored(position), _) => self.unlogged_base_end = Some(position),
            (_, Stop::Stopped { reason, .. }) => self.stop = Some(reason.into()),
            _ => {}
        }
        if state.base == Base::Complete && self.complete_micros.is_none_or(|it| time_micros < it) {
            self.complete_micros = Some(time_micros);
        }
        // An unlogged base has no writes, so it proves nothing about any time.
        if !self.id.is_unlogged_base() {
            self.cover(range, until_micros);
        }
    }

    /// Whether segments of an unlogged base may still arrive. A split's child always logs its base.
    pub(crate) fn may_await_unlogged_base(&self) -> bool {
        self.complete_micros.is_none() && self.begin.is_none_or(|it| it.parent.is_none())
    }

    pub(crate) fn cover(&mut self, range: KeyRange, until_micros: u64) {
        match self.coverage.iter_mut().find(|coverage| coverage.range == range) {
            Some(coverage) => coverage.until_micros = coverage.until_micros.max(until_micros),
            None => self.coverage.push(Coverage { range, until_micros }),
        }
        self.coverage.sort_by_key(|coverage| coverage.until_micros);
    }

    pub(crate) fn add_break(&mut self, found: Break) {
        if !self.breaks.contains(&found) {
            self.breaks.push(found);
        }
    }

    /// How far a replay from `from` gets.
    pub(crate) fn reach(&self, from: Mark) -> Mark {
        let has =
            |(start, end): &&(Mark, Mark)| (start.position..end.position).contains(&from.position);
        let end = self.spans.iter().find(has).map_or(from, |(_, end)| *end);
        let breaks = self.breaks.iter().map(|it| it.after);
        let ahead = breaks.filter(|after| after.position >= from.position);
        ahead.chain([end]).min_by_key(|mark| mark.position).unwrap_or(end)
    }

    /// The time just before its first known record.
    pub(crate) fn start_micros(&self) -> u64 {
        let first = self.spans.first().map(|(start, _)| *start);
        self.begin.map(|begin| begin.start).or(first).map_or(0, |mark| mark.time_micros)
    }

    /// Of its group, which keeps it in all splits. None until a control record is known.
    pub(crate) fn first_key(&self) -> Option<&Separator> {
        self.coverage.first().map(|it| it.range.first())
    }

    /// After its last known record.
    pub(crate) fn end(&self) -> Option<Mark> {
        self.spans.last().map(|(_, end)| *end)
    }
}
