//! Begins the [verification](crate::verification) of each index that is due, and reports the result.

#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use forebay_core::changes::check::{Order, Pass};
use forebay_core::clock::SKEW_MICROS_MAX;
use forebay_core::message::{CatalogRequest, ChangeRequest};
use forebay_core::plural::counted;
use forebay_core::table::{IndexState, Progress, to_json};
use futures_util::future::join;

use super::verify::LOOKUP_BYTES;
use crate::CoordinatorOptions;
use crate::runtime::ClusterError;
use crate::runtime::catalog::Catalog;
use crate::runtime::client::{Client, Result};
use crate::runtime::cluster::{Partition, cover_all};
use crate::runtime::scheduler::JobSet;
use crate::verification::{STARTS_MAX, run_pass};

/// A verification may read so much for each interval since the last one.
const BYTES_PER_INTERVAL: u64 = 16 << 30;
/// With the default interval, 30 days.
const INTERVALS_MAX: u64 = 120;

/// An index, as of one backfill and one result.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    table: String,
    index: String,
    backfill: u64,
    verified_micros: u64,
}

impl Key {
    fn state<'a>(&self, catalog: &'a Catalog) -> Option<&'a IndexState> {
        let indexes = &catalog.tables.get(&self.table)?.settings.feature_state.indexes;
        indexes.get(&self.index).filter(|it| {
            (it.backfill, it.progress.verified_micros) == (self.backfill, self.verified_micros)
        })
    }
}

/// A wrong clock may have put the last result into the future.
fn age(state: &IndexState, now_micros: u64) -> Duration {
    Duration::from_micros(now_micros.abs_diff(state.progress.verified_micros.max(state.backfill)))
}

/// Whether a verification up to this time has covered every write of the table.
fn is_unchanged(partitions: &[Partition], verified_micros: u64) -> bool {
    cover_all(partitions.iter().filter(|it| {
        it.status.as_ref().is_some_and(|it| it.changed_micros + SKEW_MICROS_MAX < verified_micros)
    }))
}

/// The intervals between two verifications of an index of this table. Each side is read in order, and by lookups.
fn intervals(partitions: &[Partition]) -> u32 {
    let sizes = partitions.iter().filter_map(|it| it.status.as_ref()?.size);
    let read_bytes: u64 = sizes.map(|(items, bytes)| 2 * items * LOOKUP_BYTES + 4 * bytes).sum();
    read_bytes.div_ceil(BYTES_PER_INTERVAL).clamp(1, INTERVALS_MAX) as u32
}

struct Verifications<'a> {
    client: &'a Client,
    catalog: &'a RefCell<Rc<Catalog>>,
    options: CoordinatorOptions,
    /// By table and index: until when it needs no look.
    resting: RefCell<BTreeMap<(String, String), Duration>>,
}

/// Never returns. The catalog is empty while this node does not lead the system group.
pub(super) async fn run(
    client: &Client,
    catalog: &RefCell<Rc<Catalog>>,
    options: CoordinatorOptions,
) {
    let all = &Verifications { client, catalog, options, resting: RefCell::default() };
    let set = JobSet::default();
    let look = async {
        loop {
            client.runtime.sleep(options.check_interval).await;
            all.start_due(&set);
        }
    };
    // One that fails is due again at the next look.
    let _: ((), ()) = join(look, set.run(|key| async move { _ = all.verify(&key).await })).await;
}

impl Verifications<'_> {
    fn start_due(&self, set: &JobSet<Key>) {
        let (catalog, mut resting) = (self.catalog.borrow(), self.resting.borrow_mut());
        let (now, now_micros) = (self.client.runtime.elapsed(), self.client.runtime.now_micros());
        set.retain(|key| key.state(&catalog).is_some());
        resting.retain(|_, until| now < *until);
        let running_max = set.count() + STARTS_MAX;
        for table in catalog.bases() {
            for (index, state) in &table.settings.feature_state.indexes {
                if state.progress.backfilled >= state.backfill
                    && age(state, now_micros) >= self.options.verify_interval
                    && set.count() < running_max
                    && let names = (table.record.name.clone(), index.clone())
                    && !resting.contains_key(&names)
                {
                    let (backfill, verified_micros) =
                        (state.backfill, state.progress.verified_micros);
                    set.start(Key { table: names.0, index: names.1, backfill, verified_micros });
                }
            }
        }
    }

    fn rest(&self, key: &Key) {
        let until = self.client.runtime.elapsed() + self.options.verify_interval;
        self.resting.borrow_mut().insert((key.table.clone(), key.index.clone()), until);
    }

    /// The index's state, and the ids of the base table and of its own.
    fn find(&self, key: &Key) -> Option<(IndexState, u64, u64)> {
        let catalog = self.catalog.borrow();
        let table = catalog.tables.get(&key.table)?;
        let targets = catalog.config(table, self.options.limits)?.indexes;
        let target = targets.iter().find(|it| it.index.name == key.index)?;
        Some((key.state(&catalog)?.clone(), table.record.id.0, target.table))
    }

    async fn verify(&self, key: &Key) -> Result<()> {
        let Verifications { client, options, .. } = self;
        let (mut state, table, target) = self.find(key).ok_or(ClusterError::Stale)?;
        let leader = client.cluster.system_leader().ok_or(ClusterError::Stale)?;
        // The shards' time counts, because this node's clock may be wrong.
        let now_micros =
            client.call(leader, ChangeRequest::List { tables: vec![0] }).await?.now_micros;
        if age(&state, now_micros) < options.verify_interval {
            return Ok(());
        }
        let partitions = client.survey(&[table], |it| cover_all(it)).await;
        if !cover_all(&partitions) {
            return Err(ClusterError::Stale);
        }
        let is_idle = (1..now_micros).contains(&key.verified_micros)
            && age(&state, now_micros) < options.idle_verify_interval
            && is_unchanged(&partitions, key.verified_micros);
        // A backfill's result is verified early, whatever its size.
        let intervals = if key.verified_micros < key.backfill { 1 } else { intervals(&partitions) };
        if is_idle || age(&state, now_micros) / intervals < options.verify_interval {
            self.rest(key);
            return Ok(());
        }
        let order = Order {
            pass: Pass { target, revision: key.backfill, follows: key.verified_micros },
            table,
            table_name: key.table.clone(),
            target_name: key.index.clone(),
            is_region: false,
            up_to_micros: now_micros,
        };
        let order = || Some(order.clone());
        let found = run_pass(client, vec![table, target], &order, options.check_interval).await?;
        self.rest(key);
        if let differences @ 1.. = found.differences {
            let Key { table, index, .. } = key;
            tracing::error!(
                "the index {index} differs from its table {table} in {}; run `forebay admin rebuild-index {table} --index {index}`",
                counted(differences, "row")
            );
        }
        (state.progress.verified_micros, state.progress.differences) =
            (found.up_to_micros, found.differences);
        // The system group ignores a report that has crossed a change of the features.
        while let Some(progress) = self.report(key, &state) {
            let report = CatalogRequest::Report { table, progress: to_json(&progress) };
            let _ = client.call(leader, ChangeRequest::Catalog(report)).await;
            client.runtime.sleep(options.check_interval).await;
        }
        Ok(())
    }

    /// None once the catalog has a result, or the index is gone or being rebuilt.
    fn report(&self, key: &Key, state: &IndexState) -> Option<Progress> {
        let catalog = self.catalog.borrow();
        key.state(&catalog).filter(|stored| *stored != state)?;
        let revision = catalog.tables.get(&key.table)?.settings.feature_state.revision;
        let indexes = [(key.index.clone(), state.progress.clone())].into();
        Some(Progress { revision, applied: 0, indexes, is_stream_full: false })
    }
}
