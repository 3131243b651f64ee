//! Checks that the SDK's eventually consistent reads are no older than the routers' limit, unless a router has counted a
//! read without a fresh replica at that time, and the read took as long as the search for one.

use std::collections::BTreeSet;

use forebay_router::router::STALENESS_MAX_MILLIS;

use super::super::checks::INSPECT_NANOS;
use super::super::client::TABLE;
use super::super::history::{History, Op};
use super::super::staleness::{Answer, Read, Staleness};
use super::{KEY_PREFIX, MILLI};

/// A router searches for a fresh replica for 300 ms of its own clock, which may be fast.
const SEARCH_NANOS_MIN: u64 = 290 * MILLI;

/// The operation and the body of an eventually consistent read of this key. `choice` selects the operation.
pub(super) fn request(key: usize, choice: usize) -> (&'static str, String) {
    let value = format!(r#"{{"S":"{KEY_PREFIX}{key}"}}"#);
    match choice % 3 {
        0 => ("GetItem", format!(r#"{{"TableName":"{TABLE}","Key":{{"pk":{value}}}}}"#)),
        1 => {
            let condition = format!(
                r#""KeyConditionExpression":"pk = :k","ExpressionAttributeValues":{{":k":{value}}}"#
            );
            ("Query", format!(r#"{{"TableName":"{TABLE}",{condition}}}"#))
        }
        _ => (
            "BatchGetItem",
            format!(r#"{{"RequestItems":{{"{TABLE}":{{"Keys":[{{"pk":{value}}}]}}}}}}"#),
        ),
    }
}

/// The responses to those reads, and what may excuse them.
#[derive(Debug, Default)]
pub(super) struct EventualReads {
    answers: Vec<(usize, Answer)>,
    /// The routers' count of reads without a fresh replica, and when it was seen to have risen.
    stale_count: u64,
    stale_at: Vec<u64>,
}

impl EventualReads {
    pub(super) fn answered(
        &mut self,
        key: usize,
        found: Option<u64>,
        asked_at: u64,
        answered_at: u64,
    ) {
        let (read, age_millis) = (Read::Register { key, found }, STALENESS_MAX_MILLIS.into());
        self.answers.push((key, Answer { host: 0, asked_at, answered_at, age_millis, read }));
    }

    pub(super) fn note_stale_reads(&mut self, count: u64, now: u64) {
        if count > std::mem::replace(&mut self.stale_count, count) {
            self.stale_at.push(now);
        }
    }

    /// Returns how many reads were checked, or what is wrong with the first stale one.
    pub(super) fn check(
        &self,
        staleness: &Staleness,
        history: &History,
        excused_keys: &BTreeSet<usize>,
    ) -> Result<u64, String> {
        let (keys, mut checked): (Vec<&[Op]>, u64) = (history.keys().collect(), 0);
        for (key, answer) in &self.answers {
            let during = answer.asked_at..=answer.answered_at + INSPECT_NANOS;
            let has_fallen_back = answer.answered_at - answer.asked_at >= SEARCH_NANOS_MIN
                && self.stale_at.iter().any(|at| during.contains(at));
            if excused_keys.contains(key) || has_fallen_back {
                continue;
            }
            checked += 1;
            if let Some(problem) = staleness.check_undeleted(answer, keys[*key]) {
                return Err(format!("the SDK's read is staler than the router's limit: {problem}"));
            }
        }
        Ok(checked)
    }
}
