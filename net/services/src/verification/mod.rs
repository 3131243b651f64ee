//! Spreads the verification of an index or a region over the leaders of the partitions.
//!
//! ```text
//!   coordinator ─ order, repeated ─► partition's leader ─ status ─► its pump: a job compares the range
//!        ▲                                │      ▲                        │
//!        └──── complete findings ─────────┘      └── findings so far ─────┘
//! ```
//!
//! | module | job |
//! |---|---|
//! | `ranges` | on every node: the job for one partition |
//! | this one | on the system leader's node: gives the orders, and adds up the findings |
//!
//! `indexes` and `global_tables` decide when a verification is due, and compare the rows.

pub(crate) mod ranges;

use std::collections::BTreeMap;
use std::time::Duration;

use forebay_core::changes::check::{CheckRequest, Findings, Order};
use forebay_core::message::PartitionRequest;
use forebay_core::table::{from_json, to_json};
use futures_util::{StreamExt, stream};

use crate::runtime::ClusterError;
use crate::runtime::client::{Client, Result};
use crate::runtime::cluster::{Partition, cover_all};

/// Orders in flight for one verification.
const ORDERS_MAX: usize = 16;
/// Verifications that begin in one check interval, so that a thousand tables do not begin at once.
pub(crate) const STARTS_MAX: usize = 16;

/// Complete findings, by table and first key.
type Done = BTreeMap<(u64, Vec<u8>), Findings>;

/// Returns the stored findings, and the partition as it is now.
async fn ask(
    client: &Client,
    partition: &Partition,
    request: CheckRequest,
) -> Result<(Option<Findings>, Partition)> {
    let (reply, now) = client.ask(partition, PartitionRequest::Check(to_json(&request))).await?;
    Ok((reply.records.first().and_then(|json| from_json(json)), now))
}

/// Has every partition of `tables` compared. It fails only when `order` has none any more.
pub(crate) async fn run_pass(
    client: &Client,
    mut tables: Vec<u64>,
    order: &dyn Fn() -> Option<Order>,
    check_interval: Duration,
) -> Result<Findings> {
    tables.sort_unstable();
    let (mut done, mut pause) = (Done::new(), check_interval / 16);
    let collect = async |partition: Partition| {
        let order_now = order()?;
        if order_now.is_region && partition.regions()?.copy != order_now.pass.revision {
            return None;
        }
        let findings = ask(client, &partition, CheckRequest::Order(order_now)).await.ok()?.0?;
        findings.next.is_none().then_some(((partition.table, partition.first), findings))
    };
    loop {
        order().ok_or(ClusterError::Stale)?;
        let are_covered = |found: &[Partition]| {
            tables.iter().all(|table| cover_all(found.iter().filter(|it| it.table == *table)))
        };
        let mut left = client.survey(&tables, are_covered).await;
        left.retain(|it| {
            done.get(&(it.table, it.first.clone())).is_none_or(|its| its.end != it.end)
        });
        let found = stream::iter(left).map(&collect).buffer_unordered(ORDERS_MAX);
        done.extend(found.collect::<Vec<_>>().await.into_iter().flatten());
        if let Some(sum) = add_up(&tables, &done) {
            return Ok(sum);
        }
        client.runtime.sleep(pause).await;
        pause = (pause * 3 / 2).min(check_interval * 4);
    }
}

/// None unless adjacent ranges cover all keys (**Rule (coverage)**). No key counts twice, although partitions split.
fn add_up(tables: &[u64], done: &Done) -> Option<Findings> {
    let mut sum = Findings { up_to_micros: u64::MAX, ..Findings::default() };
    for table in tables {
        let mut next = Some(Vec::new());
        while let Some(first) = next {
            let range = done.get(&(*table, first))?;
            sum.up_to_micros = sum.up_to_micros.min(range.up_to_micros);
            sum.differences += range.differences;
            sum.pending_keys += range.pending_keys;
            sum.first_difference = sum.first_difference.or_else(|| range.first_difference.clone());
            next = range.end.clone();
        }
    }
    Some(sum)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn findings_count_once_and_only_when_they_cover_all_keys() {
        let differences = |ranges: &[(&str, Option<&str>)]| {
            let entry = |&(first, end): &(&str, Option<&str>)| {
                let end = end.map(Vec::from);
                ((1, Vec::from(first)), Findings { end, differences: 1, ..Findings::default() })
            };
            add_up(&[1], &ranges.iter().map(entry).collect()).map(|sum| sum.differences)
        };
        assert_eq!(differences(&[("", Some("m")), ("m", None)]), Some(2));
        assert_eq!(differences(&[("", None), ("m", None)]), Some(1));
        assert_eq!(differences(&[("", Some("g")), ("m", None)]), None);
        assert_eq!(differences(&[("", Some("m"))]), None);
    }
}
