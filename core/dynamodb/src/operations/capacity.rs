//! `ReturnConsumedCapacity` and `ConsumedCapacity`.

use forebay_core::admission::Units;
use forebay_core::table::Index;
use serde_json::json;

use crate::error::Result;
use crate::json::{ObjectWriter, Params};

/// How much a response says about consumed capacity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Report {
    None,
    Total,
    Indexes,
}

impl Report {
    pub(super) fn read(params: &mut Params<'_>) -> Result<Report> {
        Ok(match params.choice("ReturnConsumedCapacity", &["INDEXES", "TOTAL", "NONE"])? {
            Some("TOTAL") => Report::Total,
            Some("INDEXES") => Report::Indexes,
            _ => Report::None,
        })
    }

    pub(super) fn is_wanted(self) -> bool {
        self != Report::None
    }

    pub(super) fn write(self, body: &mut ObjectWriter, table_name: &str, units: Units) {
        if self.is_wanted() {
            body.object("ConsumedCapacity", self.entry(table_name, units));
        }
    }

    /// The same for a read of an index, which costs the table itself nothing.
    pub(super) fn write_for_index(
        self,
        body: &mut ObjectWriter,
        table_name: &str,
        index: &Index,
        units: Units,
    ) {
        if self != Report::Indexes {
            return self.write(body, table_name, units);
        }
        let mut entry = Report::Total.entry(table_name, units);
        entry.literal("Table", json!({ "CapacityUnits": 0.0 }));
        let kind = if index.is_local { "LocalSecondaryIndexes" } else { "GlobalSecondaryIndexes" };
        entry.literal(kind, json!({ &index.name: { "CapacityUnits": units.as_f64() } }));
        body.object("ConsumedCapacity", entry);
    }

    /// The list that a batch returns.
    pub(super) fn write_all(
        self,
        body: &mut ObjectWriter,
        table_names: &[String],
        units: &[Units],
    ) {
        if self.is_wanted() {
            body.list("ConsumedCapacity", table_names.iter().zip(units), |(name, units), out| {
                out.append(&mut self.entry(name, *units).finish());
            });
        }
    }

    fn entry(self, table_name: &str, units: Units) -> ObjectWriter {
        let units = units.as_f64();
        let mut entry = ObjectWriter::new();
        entry.string("TableName", table_name);
        entry.literal("CapacityUnits", format_args!("{units:.1}"));
        if self == Report::Indexes {
            entry.literal("Table", format_args!("{{\"CapacityUnits\":{units:.1}}}"));
        }
        entry
    }
}

/// Validates `ReturnItemCollectionMetrics`. No response has such metrics: item collections have no size limit.
pub(super) fn read_collection_metrics(params: &mut Params<'_>) -> Result<()> {
    params.choice("ReturnItemCollectionMetrics", &["SIZE", "NONE"]).map(drop)
}
