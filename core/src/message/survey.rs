//! Surveys: lists of a shard's feeds whose cost follows the changes, and the evidence that a partition is idle.

use super::{FeedReply, FeedRequest};
use crate::digest::Digest;
use crate::routing::KeyRange;

/// How far a later timestamp can be behind a leader's [clock](crate::clock) without an alarm: by the next leader's
/// skew, or by a step that is too small to count as a jump.
pub const IDLE_MARGIN_MICROS: u64 = 3_000_000;

/// Which of its partitions a leader lists. Only `Table` includes derived tables, which have no feeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub enum SurveyScope {
    /// All.
    All,
    /// All, with their [`Standing`]s.
    Standings,
    /// Those that have logged a record, or that the shard has begun to lead, since this [`Survey::serial`].
    Since(u64),
    /// Those of this table.
    Table(u64),
}

/// What a survey reports besides the partitions.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Survey {
    /// Where the next page starts, if one follows.
    pub next: Option<u64>,
    /// For the next [`SurveyScope::Since`]. None if the shard has lost a leadership since the requested one.
    pub serial: Option<u64>,
    /// By group. Empty while the shard's clock is in doubt.
    pub standings: Vec<Standing>,
}

/// What a leader saw under its lease, in the turn in which it listed the feed's head (**Rule (idle)**).
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Standing {
    /// The partition's group.
    pub group: u64,
    /// Later records and locks have later times.
    pub until_micros: u64,
    /// See [`Standing::hash_of`].
    pub range_hash: u64,
    /// A transaction may still commit at an earlier time.
    pub has_locks: bool,
    /// The slot and digest that a tick would log.
    pub checkpoint: Option<(u64, u128)>,
}

impl Standing {
    /// Identifies a partition's keys. A split changes them without a record.
    #[must_use]
    pub fn hash_of(range: &KeyRange) -> u64 {
        let end = range.end().map_or(&[][..], |end| end.as_bytes());
        Digest::of(range.first().as_bytes(), end).0 as u64
    }
}

/// All pages of a survey.
///
/// # Errors
/// The first error of `call`.
pub async fn survey_feeds<E, F: Future<Output = Result<FeedReply, E>>>(
    scope: SurveyScope,
    mut call: impl FnMut(FeedRequest) -> F,
) -> Result<(FeedReply, Survey), E> {
    let (mut partitions, mut all, mut from) = (Vec::new(), Survey::default(), 0);
    loop {
        let mut page = call(FeedRequest::Survey { scope, from }).await?;
        let survey: Survey = serde_json::from_slice(&page.records).unwrap_or_default();
        partitions.append(&mut page.partitions);
        all.standings.extend(survey.standings);
        if from == 0 {
            all.serial = survey.serial;
        }
        match survey.next {
            Some(next) if next > from => from = next,
            _ => return Ok((FeedReply { partitions, ..page }, all)),
        }
    }
}
