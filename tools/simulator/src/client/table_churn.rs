//! Table churn: in some runs, one client repeatedly creates and deletes a table while its partition splits.
//!
//! The only check is that no member of the table's groups remains at the end, including groups that the system
//! group never recorded.

use forebay_core::message::{CreateTableRequest, DeleteTableRequest, PutRequest, ReturnValues};
use forebay_core::table::{TableDescription, TableStatus};

use super::super::items::{self, PK, entry_name};
use super::super::workload::{Stage, Workload};
use super::super::{Options, between, mixed};
use super::requests::Of;
use super::{Client, GroupId, Request};

const MILLI: u64 = 1_000_000;
const NAME: &str = "passing";
/// One run in so many.
const RUNS_ONE_IN: u64 = 3;
/// Names the draw of these runs.
const PART: u64 = 0x7461_626c_6573;
/// Requests: long enough for checkpoints, without which nothing is divided.
const DELETES_ONE_IN: usize = 200;
/// Between two requests.
const PACE_NANOS: (u64, u64) = (5 * MILLI, 120 * MILLI);
/// In the end.
const AGAIN_NANOS: u64 = 100 * MILLI;

/// What is known of the table.
#[derive(Debug, Default)]
pub(in super::super) struct Passing {
    /// It was there a moment ago.
    pub(in super::super) table: Option<TableDescription>,
    /// After this time the table is only deleted: every group is to be whole soon after the last fault.
    pub(in super::super) until: u64,
}

impl Passing {
    /// It is there, or about to go.
    pub(super) fn heard(&mut self, table: TableDescription) {
        self.table = (table.status == TableStatus::Active).then_some(table);
    }

    /// There is none.
    pub(super) fn is_gone(&mut self) {
        self.table = None;
    }
}

impl Client {
    /// Whether the last client of a run does this instead of reading ranges. A new table has elections.
    pub(in super::super) fn draws_tables(options: &Options) -> bool {
        let is_calm = options.gray || options.far_zones;
        options.moves || (mixed(options.seed, PART).is_multiple_of(RUNS_ONE_IN) && !is_calm)
    }

    /// The next request.
    pub(super) fn make_tables(&mut self, now: u64, work: &mut Workload) {
        if self.next_at > now {
            return;
        }
        self.next_at = now + between(&mut self.random, PACE_NANOS.0, PACE_NANOS.1);
        if self.under_way() > 0 {
            return;
        }
        let ends = work.stage != Stage::Work || now >= work.passing.until;
        // A creation with an unknown outcome may take effect at any time, so the deletions never stop.
        if ends {
            self.next_at = now + AGAIN_NANOS;
        }
        let delete = DeleteTableRequest { name: NAME };
        let Some(table) = work.passing.table.as_ref().filter(|_| !ends) else {
            if ends || self.random.chance(1, 8) {
                return self.ask(GroupId::SYSTEM, Of::Leader, &delete, Request::Passing, now, work);
            }
            let create = CreateTableRequest {
                name: NAME,
                partition_key: PK,
                partition_key_type: b'S',
                sort_key: "",
                sort_key_type: 0,
                partitions: 1,
            };
            return self.ask(GroupId::SYSTEM, Of::Leader, &create, Request::Passing, now, work);
        };
        if self.random.chance(1, DELETES_ONE_IN) {
            return self.ask(GroupId::SYSTEM, Of::Leader, &delete, Request::Passing, now, work);
        }
        let (table, group) = (table.id.0, table.partitions[0].group);
        let (key, value) = (self.random.below(1_000), self.random.bits() >> 1);
        let mut bytes = Vec::new();
        let put = PutRequest {
            table,
            epoch: 0,
            item: items::item(&mut bytes, &entry_name(key), value),
            condition: None,
            return_values: ReturnValues::None,
            return_old_on_failure: false,
        };
        self.ask(group, Of::Leader, &put, Request::Passing, now, work);
    }
}
