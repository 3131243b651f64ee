//! Compares the report of `forebay admin recover` with the clients' writes. Times are in microseconds since 1970.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::{Duration, UNIX_EPOCH};

use serde::Deserialize;

use crate::error::BenchError;
use crate::gameday::TABLE;

pub(super) fn now_micros() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_micros() as u64
}

pub(super) struct Key {
    pub(super) id: String,
    /// Its encoded form, as a report prints boundaries.
    pub(super) hex: String,
}

/// A Put, or with several keys a transaction.
pub(super) struct Write {
    pub(super) keys: Vec<Key>,
    pub(super) sent_micros: u64,
    pub(super) acknowledged_micros: Option<u64>,
}

#[derive(Debug, Deserialize)]
struct Loss {
    table: String,
    first: String,
    end: Option<String>,
    source: String,
    complete_until_unix_micros: Option<u64>,
}

impl Loss {
    fn has(&self, key: &Key) -> bool {
        self.first <= key.hex && self.end.as_ref().is_none_or(|end| key.hex < *end)
    }

    /// When the range first acknowledged a Put that was sent after this time.
    fn written_micros(&self, ledger: &[Write], after_micros: u64) -> Option<u64> {
        let later = ledger.iter().filter(|it| it.sent_micros > after_micros);
        later
            .filter(|it| matches!(&it.keys[..], [key] if self.has(key)))
            .filter_map(|it| it.acknowledged_micros)
            .min()
    }
}

/// The table's ranges in the command's output.
pub(super) struct Report {
    losses: Vec<Loss>,
    /// From the loss to the command's start.
    outage_micros: Range<u64>,
    done_micros: u64,
}

impl Report {
    pub(super) fn parse(
        json: &str,
        outage_micros: Range<u64>,
        done_micros: u64,
    ) -> Result<Report, BenchError> {
        let json: serde_json::Value = serde_json::from_str(json).unwrap_or_default();
        let mut losses = Vec::<Loss>::deserialize(&json["ranges"])
            .map_err(|error| BenchError::Io { what: "reading the report", source: error.into() })?;
        losses.retain(|it| it.table == TABLE);
        Ok(Report { losses, outage_micros, done_micros })
    }

    /// From the command's start until every range had a new write.
    pub(super) fn resumed_micros(&self, ledger: &[Write]) -> Result<u64, String> {
        let began = self.outage_micros.end;
        self.losses.iter().try_fold(0, |longest, it| {
            Ok(longest.max(
                it.written_micros(ledger, began).ok_or(format!("{it:?} takes no write"))? - began,
            ))
        })
    }

    /// No reported range had a quorum, and none begins to lose writes more than `span` before the loss.
    pub(super) fn check_bounds(&self, ledger: &[Write], span: Duration) -> Result<String, String> {
        let Range { start, end } = self.outage_micros;
        if let Some(loss) = self
            .losses
            .iter()
            .find(|it| it.written_micros(ledger, start).is_some_and(|at| at < end))
        {
            return Err(format!("{loss:?} had a quorum"));
        }
        let oldest = self.losses.iter().map(|it| it.complete_until_unix_micros.unwrap_or(0)).min();
        let age = Duration::from_micros(start.saturating_sub(oldest.ok_or("it names no range")?));
        let refilled = self.losses.iter().filter(|it| it.source == "archive").count();
        let detail = format!(
            "ranges without a quorum: {}, refilled: {refilled}; complete until {:.1} s before the loss",
            self.losses.len(),
            age.as_secs_f64()
        );
        if age <= span { Ok(detail) } else { Err(detail) }
    }

    /// A write that was acknowledged, or has left any item, has all its items, but for reported ones.
    pub(super) fn check_items(
        &self,
        ledger: &[Write],
        items: &BTreeSet<String>,
    ) -> Result<String, String> {
        let is_due = |it: &&Write| {
            it.acknowledged_micros.is_some() || it.keys.iter().any(|key| items.contains(&key.id))
        };
        let mut missing = 0;
        for write in ledger.iter().filter(is_due) {
            let end_micros = write.acknowledged_micros.unwrap_or(u64::MAX);
            for key in write.keys.iter().filter(|it| !items.contains(&it.id)) {
                let covers =
                    |it: &Loss| it.has(key) && it.complete_until_unix_micros < Some(end_micros);
                if write.sent_micros > self.done_micros || !self.losses.iter().any(covers) {
                    return Err(format!(
                        "{}, written at {end_micros}, is missing outside {:?}",
                        key.id, self.losses
                    ));
                }
                missing += 1;
            }
        }
        Ok(format!("{missing} of {} items", items.len() + missing))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_excuses_only_its_ranges_and_times() {
        let json = r#"{"ranges": [{"table": "gameday", "first": "40", "end": "80", "source": "replica", "complete_until_unix_micros": 10}]}"#;
        let report = Report::parse(json, 20..30, 40).unwrap();
        let write = |hex: &str, at| {
            [Write {
                keys: vec![Key { id: "k".into(), hex: hex.into() }],
                sent_micros: at,
                acknowledged_micros: Some(at),
            }]
        };
        for (hex, at, is_excused) in
            [("41", 15, true), ("41", 5, false), ("41", 45, false), ("8000", 15, false)]
        {
            assert_eq!(
                report.check_items(&write(hex, at), &BTreeSet::new()).is_ok(),
                is_excused,
                "{hex} {at}"
            );
        }
        for (at, span, is_exact) in [(15, 10, true), (15, 9, false), (25, 10, false)] {
            assert_eq!(
                report.check_bounds(&write("41", at), Duration::from_micros(span)).is_ok(),
                is_exact
            );
        }
    }
}
