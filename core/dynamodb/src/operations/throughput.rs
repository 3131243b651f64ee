//! `OnDemandThroughput` and `WarmThroughput` of a table or global index: requests and descriptions.

use forebay_core::admission::{Capacity, Caps};
use forebay_core::table::{THROUGHPUT_UNITS_MAX, TableSettings};
use serde_json::{Value, json};

use super::table_description::Table;
use crate::error::{Error, Exception, Result};
use crate::json::Params;

const ON_DEMAND: &str = "OnDemandThroughput";
const ON_DEMAND_MEMBERS: [&str; 2] = ["MaxReadRequestUnits", "MaxWriteRequestUnits"];
const WARM: &str = "WarmThroughput";
const WARM_MEMBERS: [&str; 2] = ["ReadUnitsPerSecond", "WriteUnitsPerSecond"];
/// Removes an on-demand maximum.
const NO_MAXIMUM: i64 = -1;

/// The read and write units that a request names.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Requested {
    on_demand_max: [Option<i64>; 2],
    warm: [Option<i64>; 2],
}

fn read_pair(params: &mut Params<'_>, name: &str, members: [&str; 2]) -> Result<[Option<i64>; 2]> {
    let Some(mut object) = params.object(name)? else { return Ok([None; 2]) };
    let pair = [object.get(members[0])?, object.get(members[1])?];
    object.reject_unread().map(|()| pair)
}

/// What a table or index with this capacity serves at once, unless it has asked for more.
fn initial_warm(capacity: Capacity) -> [u64; 2] {
    if let Capacity::Provisioned { read_units, write_units } = capacity {
        return [read_units, write_units];
    }
    let caps = Caps::default();
    let partitions = Capacity::OnDemand.partitions_needed(&caps);
    [caps.partition_read_units, caps.partition_write_units].map(|units| partitions * units)
}

/// The capacity of an index, or the table's `billing`.
fn capacity_of(settings: &TableSettings, index: Option<&str>, billing: Capacity) -> Capacity {
    index.and_then(|name| settings.features.index(name)?.declared_capacity).unwrap_or(billing)
}

/// How messages name a member.
fn subject(member: &str, parameter: &str, index: Option<&str>) -> String {
    let owner = index.map_or_else(|| "table".to_owned(), |name| format!("index {name}"));
    format!("Requested {member} for {parameter} for {owner}")
}

fn checked_units(units: i64, subject: &str) -> Result<u64> {
    match u64::try_from(units) {
        Ok(units @ 1..=THROUGHPUT_UNITS_MAX) => Ok(units),
        Ok(0) | Err(_) => {
            Err(Error::invalid_parameter(format_args!("{subject} is outside of valid range")))
        }
        Ok(_) => Err(Error::new(
            Exception::LimitExceeded,
            format!("Subscriber limit exceeded: {subject} exceeds {THROUGHPUT_UNITS_MAX}"),
        )),
    }
}

impl Requested {
    pub(super) fn read(params: &mut Params<'_>) -> Result<Requested> {
        let on_demand_max = read_pair(params, ON_DEMAND, ON_DEMAND_MEMBERS)?;
        Ok(Requested { on_demand_max, warm: read_pair(params, WARM, WARM_MEMBERS)? })
    }

    /// What a restore names.
    pub(super) fn read_override(params: &mut Params<'_>) -> Result<Requested> {
        let on_demand_max = read_pair(params, "OnDemandThroughputOverride", ON_DEMAND_MEMBERS)?;
        Ok(Requested { on_demand_max, warm: [None; 2] })
    }

    pub(super) fn is_empty(&self) -> bool {
        *self == Requested::default()
    }

    pub(super) fn sets_maximum(&self) -> bool {
        self.on_demand_max.iter().flatten().any(|units| *units != NO_MAXIMUM)
    }

    /// The new maxima of an index or table, with 0 for one that is removed.
    pub(super) fn maxima(
        &self,
        index: Option<&str>,
        billing: Capacity,
    ) -> Result<[Option<u64>; 2]> {
        let maximum = |at: usize| match (self.on_demand_max[at], ON_DEMAND_MEMBERS[at]) {
            (None, _) => Ok(None),
            (Some(NO_MAXIMUM), _) => Ok(Some(0)),
            (Some(_), member) if billing != Capacity::OnDemand => {
                Err(Error::invalid_parameter(format_args!(
                    "{member} for {ON_DEMAND} cannot be specified when the table BillingMode is PROVISIONED"
                )))
            }
            (Some(units), member) => {
                checked_units(units, &subject(member, ON_DEMAND, index)).map(Some)
            }
        };
        Ok([maximum(0)?, maximum(1)?])
    }

    /// The warm throughput of a restored index.
    pub(super) fn warm(&self, index: &str) -> Result<[Option<u64>; 2]> {
        let units = |at: usize| {
            self.warm[at]
                .map(|it| checked_units(it, &subject(WARM_MEMBERS[at], WARM, Some(index))))
                .transpose()
        };
        Ok([units(0)?, units(1)?])
    }

    /// Changes the settings of an index, or of the table, whose capacity is `billing`.
    pub(super) fn apply(
        &self,
        settings: &mut TableSettings,
        index: Option<&str>,
        billing: Capacity,
    ) -> Result<()> {
        let mut throughput = settings.throughput(index);
        let initial = initial_warm(capacity_of(settings, index, billing));
        for (at, maximum) in self.maxima(index, billing)?.into_iter().enumerate() {
            throughput.on_demand_max[at] = maximum.unwrap_or(throughput.on_demand_max[at]);
            let Some(units) = self.warm[at] else { continue };
            let subject = subject(WARM_MEMBERS[at], WARM, index);
            let (units, current) =
                (checked_units(units, &subject)?, throughput.warm[at].max(initial[at]));
            if units < current {
                return Err(Error::invalid_parameter(format_args!(
                    "{subject} is lower than current {WARM}, decreasing {WARM} is not supported. The minimum is {current}"
                )));
            }
            throughput.warm[at] = units;
        }
        settings.set_throughput(index, throughput);
        Ok(())
    }
}

impl Table {
    /// Adds the table's quota to its description. No member of DynamoDB's holds it, because Terraform and tools that copy
    /// a table would take it for the table's own setting.
    pub(super) fn describe_quota(&self, description: &mut Value) {
        let Some(quota) = &self.quota else { return };
        description["Quota"] = json!({
            "Pattern": quota.pattern,
            "MaxBytes": quota.bytes,
            "MaxTables": quota.tables,
            "MaxReadUnits": quota.read_units,
            "MaxWriteUnits": quota.write_units,
        });
    }

    /// Adds both settings to the description of an index, or of the table. Terraform waits for the warm one's status.
    pub(super) fn describe_limits(
        &self,
        description: &mut Value,
        index: Option<&str>,
        status: &str,
    ) {
        let throughput = self.settings.throughput(index);
        let initial = initial_warm(capacity_of(&self.settings, index, self.billing()));
        for at in [0, 1] {
            description[WARM][WARM_MEMBERS[at]] = json!(throughput.warm[at].max(initial[at]));
            if throughput.on_demand_max[at] > 0 {
                description[ON_DEMAND][ON_DEMAND_MEMBERS[at]] = json!(throughput.on_demand_max[at]);
            }
        }
        let totals = index.map_or(self.totals, |name| self.index_totals.get(name).copied());
        // A partition that has just split may be unavailable for the count.
        let is_warming = totals.map_or(throughput.warm_partitions > 0, |it| it.is_warming);
        description[WARM]["Status"] =
            json!(if is_warming && status == "ACTIVE" { "UPDATING" } else { status });
    }
}
