//! The checks behind the verdict, and the waits for a cluster to recover.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant, UNIX_EPOCH};

use forebay_launcher::ledger::Verdict;
use forebay_launcher::process::none_has_died;
use forebay_net::admin::GroupDescription;
use forebay_net::client::{ClientError, Table};
use serde::{Deserialize, Serialize};
use tokio::runtime::Runtime;

use super::TABLE;
use super::ledger::Ledger;
use crate::error::BenchError;
use crate::fleet::site::{Site, ZONES};
use crate::runner::observe::poll;

/// How long a cluster without faults may take to serve, or to restore and compare all replicas.
const PATIENCE: Duration = Duration::from_secs(120);
const POLL: Duration = Duration::from_millis(100);
/// How long `forebay health` may take to name a fault, and the pause between its calls.
const DIAGNOSIS_MAX: Duration = Duration::from_secs(30);
const DIAGNOSIS_PAUSE: Duration = Duration::from_millis(500);
pub(super) const HEALTH_CHECK: &str =
    "The first line of `forebay health` names the node and the cause";

/// One line of the verdict.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Check {
    pub(super) name: &'static str,
    pub(super) passed: bool,
    pub(super) detail: String,
}

impl Check {
    /// A check that has passed with `Ok`.
    pub(super) fn of(name: &'static str, outcome: Result<String, String>) -> Check {
        Check { name, passed: outcome.is_ok(), detail: outcome.unwrap_or_else(|detail| detail) }
    }

    pub(super) fn line(&self) -> String {
        format!("{:<13}{}: {}", if self.passed { "ok" } else { "FAILED" }, self.name, self.detail)
    }
}

/// Prints the checks. If one has failed, it keeps the sites' files and returns an error.
pub(super) fn report(checks: &[Check], sites: &[Site], seed: u64) -> Result<(), BenchError> {
    checks.iter().for_each(|check| println!("{}", check.line()));
    if checks.iter().any(|check| !check.passed) {
        for site in sites {
            eprintln!("the disk images and logs are kept in {}", site.keep().display());
        }
        return Err(BenchError::GamedayFailed { seed });
    }
    Ok(())
}

/// Repeats `attempt` until it succeeds. Its error says what is missing.
pub(super) fn until<T>(
    what: &'static str,
    mut attempt: impl FnMut() -> Result<T, String>,
) -> Result<T, BenchError> {
    poll(what, PATIENCE, POLL, || {
        none_has_died()?;
        Ok(attempt())
    })
}

/// Calls `forebay health` until its first line has the cause, and names one of the nodes before any other. Returns that
/// line, or else the last one.
pub(super) fn diagnosis(site: &Site, nodes: &[usize], cause: &str) -> Result<String, String> {
    let (began, names, addresses) = (Instant::now(), site.names(), site.natives());
    loop {
        let is_last = began.elapsed() > DIAGNOSIS_MAX;
        let line = site.health().map_err(|error| error.to_string())?;
        let subject = line.split_whitespace().nth(1).unwrap_or_default();
        let is_named = |&it: &usize| names[it] == subject || addresses[it].to_string() == subject;
        if nodes.iter().any(is_named) && line.contains(cause) {
            return Ok(format!("after {:.0} s: {line}", began.elapsed().as_secs_f64()));
        } else if is_last {
            return Err(format!(
                "expected \"{cause}\" within {DIAGNOSIS_MAX:?}, but the line is: {line}"
            ));
        }
        std::thread::sleep(DIAGNOSIS_PAUSE);
    }
}

/// The serving leader of every group, or an error that names a group without one.
pub(super) fn leaders(site: &Site) -> Result<Vec<GroupDescription>, String> {
    let replicas = site.replicas().map_err(|error| error.to_string())?;
    let mut groups: BTreeSet<u64> = replicas.iter().map(|replica| replica.group).collect();
    let leaders: Vec<_> = replicas.into_iter().filter(|replica| replica.lease).collect();
    leaders.iter().for_each(|leader| _ = groups.remove(&leader.group));
    groups.first().map_or(Ok(leaders), |group| Err(format!("group {group} has no leader")))
}

fn judged(verdict: &Verdict, subject: &str) -> Result<String, String> {
    let Verdict { keys, lost, wrong, examples, .. } = verdict;
    let counts = format!("{keys} {subject}: {lost} lost, {wrong} wrong");
    match examples.first() {
        None => Ok(counts),
        Some(example) => Err(format!("{counts}; for example {example}")),
    }
}

pub(super) fn responses(ledger: &Ledger) -> Check {
    Check::of("Responses agree with the ledger", judged(&ledger.verdict, "items returned"))
}

/// Also returns the number of items in the table.
pub(super) fn table(runtime: &Runtime, table: &Table, ledger: &Ledger) -> (Check, u64) {
    let mut count = 0;
    let mut scan = async || {
        count = 0;
        let (mut audit, mut items) = (ledger.audit(), table.scan().consistent(true).items());
        while let Some(item) = items.next().await? {
            audit.found(&item);
            count += 1;
        }
        Ok::<_, ClientError>(audit.end())
    };
    let verdict = until("scanning", || runtime.block_on(scan()).map_err(|it| it.to_string()));
    let outcome = verdict.map_err(|it| it.to_string()).and_then(|it| judged(&it, "items"));
    (Check::of("The table agrees with the ledger", outcome), count)
}

/// Waits until every group has compared the digests of its replicas in so many zones, after its last write.
pub(super) fn replicas(site: &Site, zone_count: usize) -> Check {
    let (mut last_slots, mut equal) = (BTreeMap::new(), BTreeSet::new());
    let compared = until("waiting for the replicas to be compared", || {
        let mut missing = None;
        for leader in leaders(site)? {
            let GroupDescription { group, members, compared, .. } = &leader;
            let last_slot = *last_slots.entry(*group).or_insert(leader.chosen_slot);
            let stored = members.iter().filter(|(_, _, keeps)| keeps == "storage");
            let zones: BTreeSet<_> = stored.map(|(_, zone, _)| zone).collect();
            let is_equal = compared.as_ref().is_some_and(|it| {
                it.slot >= last_slot && it.members >= ZONES as u64 && it.result == "same"
            });
            if is_equal && zones.len() == zone_count {
                equal.insert(*group);
            } else if !equal.contains(group) {
                missing = Some(format!("group {group} has members {members:?} and {compared:?}"));
            }
        }
        missing.map_or(Ok(equal.len()), Err)
    });
    let detail = |groups| format!("{groups} groups have equal digests in {zone_count} zones");
    Check::of("Replicas are equal", compared.map(detail).map_err(|error| error.to_string()))
}

/// What `forebay archive verify --json` prints for a table.
#[derive(Debug, Deserialize)]
struct Rebuilt {
    rebuilt_unix_micros: Option<u64>,
    items: u64,
    partitions: u64,
    compared_partitions: u64,
}

/// Waits until the archive reaches the present, when the table has `items` items, and verifies it.
/// The site's timestamps may be `clock_lead` ahead of this process's clock.
pub(super) fn archive(site: &Site, items: u64, clock_lead: Duration) -> Check {
    let now_micros = (UNIX_EPOCH.elapsed().unwrap_or_default() + clock_lead).as_micros() as u64;
    let verify = || {
        let json = site.read_archive("verify", TABLE).map_err(|error| error.to_string())?;
        let json: serde_json::Value = serde_json::from_str(&json).unwrap_or_default();
        Rebuilt::deserialize(&json["tables"][0]).map_err(|error| error.to_string())
    };
    let rebuilt = until("waiting for the archive", || {
        // It fails until the archive has the table. After that, a failed verification is final.
        site.read_archive("status", TABLE).map_err(|error| error.to_string())?;
        match verify() {
            Ok(it) if it.rebuilt_unix_micros < Some(now_micros) => Err(format!("{it:?}")),
            Ok(it) if it.compared_partitions < it.partitions => Err(format!("{it:?}")),
            verified => Ok(verified),
        }
    });
    let outcome = rebuilt.map_err(|error| error.to_string()).flatten().and_then(|rebuilt| {
        let Rebuilt { items: found, partitions, .. } = rebuilt;
        let detail = format!(
            "{found} of {items} items rebuilt; {partitions} partitions match their digests"
        );
        if found == items { Ok(detail) } else { Err(detail) }
    });
    Check::of("The archive agrees", outcome)
}

/// Nodes repair what they detect, so the other checks would miss it. A power-off must never look like corruption.
pub(super) fn findings(site: &Site) -> Check {
    let outcome = site.findings().map_err(|error| error.to_string()).and_then(|found| {
        let detail = format!(
            "{} checksum mismatches; {} differences in {} replica comparisons",
            found.corruptions, found.differences, found.comparisons
        );
        if found.corruptions + found.differences == 0 { Ok(detail) } else { Err(detail) }
    });
    Check::of("No node detected corruption", outcome)
}
