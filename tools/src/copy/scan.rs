//! The passes over a table, a page of each segment at a time, within the source's budget.
//!
//! Two servers order their items differently, so a comparison looks up each table's keys in the other table.

use std::cell::RefCell;
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::Result;
use super::apply::Pair;
use super::table::{Items, Table, delete};

const PAGE_ITEMS_FIRST: f64 = 4.0;
const PAGE_ITEMS_MAX: f64 = 2000.0;
/// Smaller pages would waste much of their last unit.
const PAGE_UNITS_MIN: f64 = 4.0;
/// The stream waits during a round, so a slow target gets smaller pages.
const ROUND_SECONDS: f64 = 2.0;

/// What a pass does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Pass {
    /// Deletes the target's items that the source lacks.
    Prune,
    Copy,
    VerifySource,
    VerifyTarget,
}

impl Pass {
    pub(super) fn label(self) -> &'static str {
        match self {
            Pass::Prune => "checking the target's old items",
            Pass::Copy => "copying",
            Pass::VerifySource => "verifying the source's items",
            Pass::VerifyTarget => "verifying the target's items",
        }
    }
}

/// The progress of a pass.
#[derive(Serialize, Deserialize)]
pub(super) struct Scan {
    pub(super) pass: Pass,
    pub(super) items: u64,
    /// The next request of each unfinished segment. None before the first round.
    requests: Option<Vec<Value>>,
}

impl Scan {
    pub(super) fn new(pass: Pass) -> Scan {
        Scan { pass, items: 0, requests: None }
    }

    /// Whether its next round is the first of a comparison.
    pub(super) fn begins_comparison(&self) -> bool {
        self.pass == Pass::VerifySource && self.requests.is_none()
    }

    pub(super) fn is_done(&self) -> bool {
        self.requests.as_ref().is_some_and(Vec::is_empty)
    }

    /// Handles one page of each segment. Returns the keys of the items that differ.
    pub(super) async fn round(
        &mut self,
        pair @ &Pair { source, target, .. }: &Pair<'_>,
        segments: u16,
        pace: &mut Pace,
    ) -> Result<Vec<String>> {
        let first = |segment| json!({ "Segment": segment, "TotalSegments": segments });
        let requests = self.requests.clone().unwrap_or_else(|| (0..segments).map(first).collect());
        let (began, units_before) = (Instant::now(), source.read_units.get());
        let (scanned, other) = match self.pass {
            Pass::Copy | Pass::VerifySource => (source, target),
            Pass::Prune | Pass::VerifyTarget => (target, source),
        };
        let differing = RefCell::new(Vec::new());
        let handle = async |mut request: Value| -> Result<(usize, Option<Value>)> {
            request["Limit"] = json!(pace.page_items as u32);
            let page = scanned.scan(request.clone()).await?;
            match self.pass {
                Pass::Copy => pair.put_scanned(&page.items).await?,
                Pass::Prune => {
                    let absent = look_up(&page.items, other, |_, found| found.is_none()).await?;
                    target.write(&Vec::from_iter(absent.iter().map(|key| delete(key)))).await?;
                }
                Pass::VerifySource | Pass::VerifyTarget => {
                    // The first pass has compared the items that both tables have.
                    let compares = self.pass == Pass::VerifySource;
                    let keys = look_up(&page.items, other, |own, found| match found {
                        Some(found) => compares && found != own,
                        None => compares || !pair.is_expired(own),
                    });
                    let keys = keys.await?;
                    differing.borrow_mut().extend(keys);
                }
            }
            let next = page.last_evaluated_key.map(|key| {
                request["ExclusiveStartKey"] = key;
                request
            });
            Ok((page.items.len(), next))
        };
        let pages = try_join_all(requests.into_iter().map(&handle)).await?;
        pace.resize(source.read_units.get() - units_before, pages.len(), began.elapsed());
        self.items += pages.iter().map(|(items, _)| *items as u64).sum::<u64>();
        self.requests = Some(pages.into_iter().filter_map(|(_, next)| next).collect());
        if self.is_done() {
            // An item of the next pass may cost far more.
            pace.page_items = PAGE_ITEMS_FIRST;
        }
        Ok(differing.into_inner())
    }
}

/// Whether [`Pass::Prune`] would delete most of the target, by a sample from many segments.
pub(super) async fn prunes_most(source: &Table<'_>, target: &Table<'_>) -> Result<bool> {
    const SEGMENTS: u32 = 32;
    let mut sample = Vec::new();
    for segment in 0..SEGMENTS {
        let request = json!({ "Segment": segment, "TotalSegments": SEGMENTS, "Limit": 8 });
        sample.extend(target.first_items(request).await?);
    }
    let absent = look_up(&sample, source, |_, found| found.is_none()).await?;
    Ok(2 * absent.len() > sample.len())
}

/// The keys of the items that `is_wanted` accepts, given what `other` has under their key.
async fn look_up(
    items: &[Box<RawValue>],
    other: &Table<'_>,
    is_wanted: impl Fn(&[u8], Option<&[u8]>) -> bool,
) -> Result<Vec<String>> {
    let items = items.iter().map(|item| other.decode(item)).collect::<Result<Items>>()?;
    let (keys, wanted) = (Vec::from_iter(items.keys().cloned()), RefCell::new(Vec::new()));
    let compare = other.get(&keys, async |keys, found| {
        let is_wanted = |key: &&String| is_wanted(&items[*key], found.get(*key).map(|it| &it[..]));
        wanted.borrow_mut().extend(keys.iter().filter(is_wanted).cloned());
        Ok(())
    });
    compare.await?;
    Ok(wanted.into_inner())
}

/// Keeps the reads of the source within a rate. A page's cost is known only afterwards, so it delays the next round.
pub(super) struct Pace {
    units_per_second: f64,
    page_items: f64,
    paid_units: f64,
    /// When the next round may begin.
    pub(super) ready_at: Instant,
}

impl Pace {
    pub(super) fn new(units_per_second: f64, now: Instant) -> Pace {
        Pace { units_per_second, page_items: PAGE_ITEMS_FIRST, paid_units: 0.0, ready_at: now }
    }

    /// Accounts for work that `began` then, and has raised the consumed units to this total.
    pub(super) fn pay(&mut self, total_units: f64, began: Instant) {
        let units = total_units - std::mem::replace(&mut self.paid_units, total_units);
        let cost = Duration::from_secs_f64(units.max(0.0) / self.units_per_second);
        self.ready_at = self.ready_at.max(began) + cost;
    }

    /// Aims at rounds that cost one second's units.
    fn resize(&mut self, units: f64, pages: usize, took: Duration) {
        let wanted_units = self.units_per_second.max(PAGE_UNITS_MIN * pages as f64);
        let factor = (wanted_units / units).min(ROUND_SECONDS / took.as_secs_f64()).min(4.0);
        self.page_items = (self.page_items * factor).clamp(1.0, PAGE_ITEMS_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounds_settle_at_one_seconds_units_and_idle_time_is_not_saved_up() {
        for item_units in [0.05, 1.0, 10.0] {
            let start = Instant::now();
            let (mut pace, mut total, mut units) = (Pace::new(400.0, start), 0.0, 0.0);
            let resumed = start + Duration::from_secs(3600);
            for _ in 0..20 {
                units = 8.0 * (pace.page_items.floor() * item_units).ceil();
                total += units;
                pace.resize(units, 8, Duration::from_millis(50));
                pace.pay(total, pace.ready_at.max(resumed));
            }
            assert!((320.0..=480.0).contains(&units), "{units}");
            assert_eq!((total / (pace.ready_at - resumed).as_secs_f64()).round(), 400.0);
        }
    }
}
