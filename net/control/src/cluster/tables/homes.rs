//! Creates the *table of transactions*, an internal table that records which transactions have committed. Replaces that
//! table after one of its partitions has lost its quorum. Each of the table's partitions is the *home* of some
//! transactions, which means that it decides whether they commit. The table also stores the clients' idempotency
//! *tokens*, by which a retried transaction is recognised.
//!
//! ```text
//!   DELETING ─► each partition stops deciding and completes its commits, or has lost its nodes
//!            ─► ten minutes, until all tokens have expired ─► dropped ─► created again
//! ```
//!
//! **Rule (lasting home).** The table of transactions must outlast the unfinished commits of the transactions that it
//! has decided. A commit is unfinished until every participating partition has written its locked items. Transaction
//! recovery, which resolves locks that were left behind, releases a lock without writing the item if the deciding table
//! does not exist. For a committed transaction, that would lose a write. So the table of transactions is not dropped
//! while any of its partitions that can still serve has an unfinished commit. Until the table is dropped, each new
//! leader of the system group asks the partitions again whether they have finished.

use std::collections::BTreeMap;

use forebay_core::ids::{GroupId, TableId};
use forebay_core::planted::{self, Bug};
use forebay_core::plural::counted;
use forebay_core::routing::{KeyRange, PartitionRecord};
use forebay_core::table::{KeySchema, KeyType, TableSettings, TableStatus};
use forebay_core::time::Nanos;
use forebay_core::transaction::{HOME_TABLE, RECEIPT_MICROS};

use crate::cluster::archive::protocol::retired_name;
use crate::cluster::{
    Catalog, Context, Creations, Lingering, NewTable, NotStored, Order, SystemState,
};

/// The most partitions that the table of transactions begins with. Up to this limit, the table gets one partition for
/// each shard of a node. The limit exists because each partition has a small running cost: its leader's lease, and the
/// periodic scan that deletes its expired rows.
const PARTITIONS_MAX: usize = 64;
const GROUPS_NAMED_MAX: usize = 16;
/// The error with which DeleteTable refuses to delete the internal table that stores the decisions of transactions,
/// while all its partitions have a quorum.
pub const HEALTHY_HOME: &str = "transactions need this table, and each of its partitions has a quorum of \
    running nodes; if it has lost data nevertheless, run `forebay admin recover`, or `forebay admin replace-transactions`";
/// How long the record of a transaction's idempotency token must be kept. `RECEIPT_MICROS` is the time after a commit
/// during which a retry with the same token must be recognised. A transaction may commit up to 30 s after its token was
/// registered, so those 30 s are added.
const TOKEN_NANOS: u64 = RECEIPT_MICROS * Nanos::PER_MICRO + 30 * Nanos::PER_SECOND;

/// The progress of deleting the table of transactions. The table's partitions are dropped only when they have finished
/// their transactions, and all the clients' idempotency tokens that they store have expired.
#[derive(Debug)]
pub(crate) struct HomeDrain {
    pub table: TableId,
    pub due_at: Nanos,
    /// The partitions that have finished their transactions, each with the key range that its leader has reported. The
    /// ranges are not taken from the catalog, because the catalog may lack the latest splits.
    drained: BTreeMap<GroupId, KeyRange>,
    /// The time at which the last of the table's partitions finished its transactions, or was found to have lost its
    /// quorum for good. None until then.
    complete_at: Option<Nanos>,
}

impl HomeDrain {
    pub(crate) fn new(table: TableId, now: Nanos) -> HomeDrain {
        HomeDrain { table, due_at: now, drained: BTreeMap::new(), complete_at: None }
    }

    fn tokens_expire_at(&self) -> Option<Nanos> {
        self.complete_at.map(|at| at + TOKEN_NANOS)
    }
}

impl Creations {
    /// Creates [`HOME_TABLE`], the table of transactions, again, once the deleted table has freed the name. Normally
    /// the first transaction that needs the table creates it. A replacement is created without waiting for a
    /// transaction, because released versions of the Rust client keep using the old table's id until they find a new
    /// table.
    pub(crate) fn recreate_home(&mut self, context: &mut Context, catalog: &Catalog, now: Nanos) {
        if catalog.named(HOME_TABLE).is_none() && !self.is_creating(HOME_TABLE) {
            let _ = self.create_home(context, context.unix_millis(now));
        }
    }

    /// Begins to create [`HOME_TABLE`], the internal table that records which transactions have committed. Returns the
    /// new table's id.
    pub fn create_home(
        &mut self,
        context: &mut Context,
        created_unix_millis: u64,
    ) -> Result<TableId, NotStored> {
        let new = NewTable {
            name: HOME_TABLE.to_owned(),
            schema: KeySchema::partition_only("token", KeyType::B),
            partitions: context.shard_count().min(PARTITIONS_MAX) as u32,
            created_unix_millis,
        };
        let settings = TableSettings { archive_disabled: true, ..TableSettings::default() };
        self.create_with_settings(context, new, settings, None, 0)
    }
}

impl Lingering {
    /// Handles the report of a partition of the deleted table of transactions. The report says that the partition will
    /// decide no more transactions, and has no unfinished commit.
    pub fn home_drained(&mut self, partition: PartitionRecord) {
        if let Some(drain) = self.home_drain.as_mut().filter(|it| it.table == partition.table) {
            drain.drained.insert(partition.group, partition.range);
        }
    }

    /// Describes, for the operator, what the replacement of the table of transactions is waiting for. None if `id` is
    /// not a table of transactions that is being replaced.
    pub fn describe_home_drain(
        &self,
        context: &Context,
        catalog: &Catalog,
        id: TableId,
        now: Nanos,
    ) -> Option<String> {
        let table = catalog.get(id).filter(|_| catalog.is_replaced_home(id))?;
        let (name, drain) =
            (retired_name(id.0), self.home_drain.as_ref().filter(|it| it.table == id));
        let awaited = match drain.map(|it| (it, it.tokens_expire_at())) {
            None => "its nodes to drop it; start or remove those that are down".to_owned(),
            Some((_, Some(at))) => format!(
                "request tokens to expire in {} s; if no client will retry an earlier transaction, delete the table \
                 {name} to skip the wait",
                at.since(now).div_ceil(Nanos::PER_SECOND)
            ),
            Some((drain, None)) => {
                let all = table.partitions.some(0, table.partitions.len());
                let open = all.filter(|it| {
                    drain.drained.get(&it.group) != Some(&it.range) && !context.is_lost(it)
                });
                let groups = Vec::from_iter(open.map(|it| it.group.to_string()));
                format!(
                    "{} with no leader or with unfinished commits: {}; delete the other tables without a \
                     quorum, and remove the lost nodes (the last resort is to delete {name}, which discards their decisions)",
                    counted(groups.len(), "group"),
                    groups[..groups.len().min(GROUPS_NAMED_MAX)].join(", ")
                )
            }
        };
        Some(format!("the table for transactions is being replaced, and waits for {awaited}"))
    }
}

impl SystemState {
    /// Begins to replace [`HOME_TABLE`], the table that stores the decisions of transactions. `id` is that table's
    /// current id.
    pub(crate) fn replace_home(&mut self, id: TableId, unix_millis: u64) -> Result<(), NotStored> {
        // Only one deleted table of transactions can be waiting for its transactions to finish at a time. An earlier
        // such table may still be waiting, because `forebay recover` may have brought it back.
        if self.lingering.home_drain.is_some() {
            return Err(NotStored::Busy);
        }
        self.changeable(id)?.settings.history.deleted_unix_millis = Some(unix_millis);
        tracing::warn!(
            "replacing table {HOME_TABLE}: transactions that need it are rejected meanwhile"
        );
        self.delete(id);
        Ok(())
    }

    /// Begins to replace the table of transactions at an operator's command. The call is idempotent.
    pub fn force_home_replacement(&mut self, unix_millis: u64) -> Result<(), NotStored> {
        let table = self.catalog.named(HOME_TABLE).ok_or(NotStored::UnknownTable)?;
        match table.status {
            TableStatus::Deleting => Ok(()),
            _ => self.replace_home(table.id, unix_millis),
        }
    }

    /// Handles a DeleteTable request for the table of transactions. If one of the table's partitions has lost its
    /// quorum, begins to replace the table. Otherwise returns false, and changes nothing.
    pub fn replace_broken_home(
        &mut self,
        id: TableId,
        unix_millis: u64,
    ) -> Result<bool, NotStored> {
        let partitions = &self.catalog.get(id).ok_or(NotStored::UnknownTable)?.partitions;
        if !partitions.some(0, partitions.len()).any(|it| self.placement.health.lacks_quorum(it)) {
            return Ok(false);
        }
        self.replace_home(id, unix_millis).map(|()| true)
    }

    /// Advances the deletion of the table of transactions, once a second. Each step again orders the shards with
    /// replicas of the table to stop deciding transactions. The table is dropped once each of its partitions has
    /// finished its commits or has lost its quorum for good, and the clients' idempotency tokens have expired.
    pub(crate) fn drain_home(&mut self, now: Nanos) {
        let Some(drain) = self.lingering.home_drain.as_mut().filter(|it| it.due_at <= now) else {
            return;
        };
        drain.due_at = now + Nanos::PER_SECOND;
        let table = drain.table;
        let partitions = &self.catalog.get(table).expect("it is not dropped yet").partitions;
        let lost = partitions.some(0, partitions.len()).filter(|it| self.context.is_lost(it));
        let is_complete =
            KeyRange::cover_all(lost.map(|it| &it.range).chain(drain.drained.values()))
                || planted::has(Bug::DropUndrainedHome);
        drain.complete_at = is_complete.then(|| drain.complete_at.unwrap_or(now));
        if drain.tokens_expire_at().is_some_and(|at| at <= now) {
            return self.drop_home(table, now);
        }
        self.context.orders.extend(partitions.holders().map(|to| Order::Retire { to, table }));
    }

    /// If `id` is the deleted table of transactions that is still waiting for its transactions to finish or its tokens
    /// to expire, ends the wait and drops the table at once.
    pub fn drop_home(&mut self, id: TableId, now: Nanos) {
        let Some(drain) = self.lingering.home_drain.take_if(|it| it.table == id) else { return };
        let state = match drain.tokens_expire_at() {
            None => "although it may have unfinished commits",
            Some(at) if now < at => "before its tokens have expired",
            Some(_) => "now that it is drained",
        };
        tracing::warn!("dropping table {HOME_TABLE} {state}, and creating it again");
        self.drop_drained(id);
    }
}
