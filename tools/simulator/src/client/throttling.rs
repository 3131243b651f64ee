//! Throttling: in some runs a table has a capacity limit, and some clients exceed it.
//!
//! ```text
//!   the table ─► its limit ─► every shard has heard of it ─► as much as clients can ask for, most of it of one half
//! ```
//!
//! Each request costs one unit. A throttled client retries after the delay that it was given.

use forebay_core::admission::{Capacity, Operation};
use forebay_core::ids::GroupId;
use forebay_core::key::partition_hash;
use forebay_core::message::{
    AdminRequest, ArchivedAdminReply, CreateTableRequest, DescribeTableRequest, ErrorCause,
    GetRequest, PutRequest, ReturnValues,
};
use forebay_core::table::{TableDescription, TableStatus};
use forebay_net::admin::{AdminAnswer, AdminCommand};

use super::super::between;
use super::super::capacity::{LIMIT, Limit};
use super::super::items::{self, PK, entry_name};
use super::super::workload::{Partition, Stage, Workload, partitions_of};
use super::requests::Of;
use super::{Client, Request};

const MILLI: u64 = 1_000_000;
const SECOND: u64 = 1_000_000_000;
const NAME: &str = "limited";
/// As many as its limit needs.
const PARTITIONS: u32 = 2;
/// Between two requests of a client: together they ask for a third more than the limit.
const PACE_NANOS: (u64, u64) = (10 * MILLI, 42 * MILLI);
/// Between two questions about the table.
const AGAIN_NANOS: u64 = 100 * MILLI;
/// Until every shard has heard of a limit that was written down.
const HEARD_NANOS: u64 = 3 * SECOND;
/// Reads, of a hundred requests.
const READS: usize = 25;
const KEYS: usize = 2_000;

/// What is known of the table.
#[derive(Debug, Default)]
pub(in super::super) struct Spending {
    table: Option<TableDescription>,
    /// When the limit may have been in force first.
    limit: Option<Limit>,
    /// When the limit is first asked for.
    from: Option<u64>,
    /// As they are by now, in key order.
    pub(in super::super) partitions: Vec<Partition>,
    /// Requests that were refused because of its capacity.
    pub(in super::super) throttled: u64,
}

impl Spending {
    /// The table is there.
    pub(super) fn heard(&mut self, table: TableDescription) {
        if self.table.is_none() && table.status == TableStatus::Active {
            self.partitions = partitions_of(&table);
            self.table = Some(table);
        }
    }

    /// An operator was answered.
    pub(super) fn limited(
        &mut self,
        reply: &ArchivedAdminReply<'_>,
        now: u64,
    ) -> Result<(), String> {
        let answer = AdminAnswer::from_json(&reply.answer).map_err(|error| error.to_string())?;
        if let AdminAnswer::Table(known) = answer
            && known.capacity == LIMIT
        {
            self.from.get_or_insert(now + HEARD_NANOS);
        }
        Ok(())
    }

    /// A request was answered that cost one unit.
    pub(super) fn answered(&mut self, operation: Operation, now: u64) -> Result<(), String> {
        self.limit.as_mut().expect("it was set before").answered(operation, now)
    }

    /// One was refused.
    pub(super) fn refused(&mut self, cause: ErrorCause) {
        self.throttled += u64::from(cause.is_throttle());
    }

    /// Units that were used.
    pub(in super::super) fn used(&self) -> u64 {
        self.limit.as_ref().map_or(0, Limit::used)
    }
}

impl Client {
    /// The next request of a client that does nothing else.
    pub(super) fn spend(&mut self, now: u64, work: &mut Workload) {
        if self.next_at > now {
            return;
        }
        if work.stage != Stage::Work {
            self.next_at = now + SECOND;
            return;
        }
        let Some(table) = work.spending.table.as_ref().filter(|_| work.spending.from.is_some())
        else {
            self.next_at = now + AGAIN_NANOS;
            if !self.is_routed && self.under_way() == 0 {
                self.limit_table(now, work);
            }
            return;
        };
        self.next_at = now + between(&mut self.random, PACE_NANOS.0, PACE_NANOS.1);
        if work.spending.from.is_some_and(|from| now < from) {
            return;
        }
        // Three times as many of the lower half.
        let hash = |key| partition_hash(&table.hash_seed, entry_name(key).as_bytes());
        let keys = [(); 2].map(|()| self.random.below(KEYS));
        let key = keys.into_iter().min_by_key(|key| hash(*key) >> 63).expect("two");
        let partition = &table.partitions[usize::from(hash(key) >= table.partitions[1].hash_first)];
        let (id, group) = (table.id.0, partition.group);
        let mut bytes = Vec::new();
        if self.random.below(100) < READS {
            let key = items::key_item(&mut bytes, &entry_name(key));
            let get = GetRequest { table: id, epoch: 0, key, projection: None, consistent: true };
            let request = Request::Spend(Operation::Read);
            return self.ask(group, Of::Leader, &get, request, now, work);
        }
        // Small ones only.
        let value = (self.random.bits() >> 1) | 32;
        let put = PutRequest {
            table: id,
            epoch: 0,
            item: items::item(&mut bytes, &entry_name(key), value),
            condition: None,
            return_values: ReturnValues::None,
            return_old_on_failure: false,
        };
        self.ask(group, Of::Leader, &put, Request::Spend(Operation::Write), now, work);
    }

    /// Makes the table, and gives it its limit.
    fn limit_table(&mut self, now: u64, work: &mut Workload) {
        if work.spending.table.is_none() && self.random.chance(1, 2) {
            let describe = DescribeTableRequest { name: NAME };
            return self.ask(GroupId::SYSTEM, Of::Leader, &describe, Request::Limited, now, work);
        }
        if work.spending.table.is_none() {
            let create = CreateTableRequest {
                name: NAME,
                partition_key: PK,
                partition_key_type: b'S',
                sort_key: "",
                sort_key_type: 0,
                partitions: PARTITIONS,
            };
            return self.ask(GroupId::SYSTEM, Of::Leader, &create, Request::Limited, now, work);
        }
        work.spending.limit.get_or_insert_with(|| Limit::new(now));
        let capacity: Option<Capacity> = Some(LIMIT);
        let command = AdminCommand::Table { name: NAME.to_owned(), capacity };
        let order = AdminRequest { command: &command.to_json() };
        self.ask(GroupId::SYSTEM, Of::Leader, &order, Request::Limited, now, work);
    }
}
