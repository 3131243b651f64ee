//! `ReturnConsumedCapacity` and `ConsumedCapacity`.

use std::collections::BTreeMap;

use forebay_core::admission::Units;
use forebay_core::message::{self, IndexUnits, Kind};
use forebay_core::table::IndexKey;
use serde_json::{Value, json};

use crate::error::Result;
use crate::json::{ObjectWriter, Params};
use crate::native::NativeRequest;

/// The least that a search, or a write to a vector index, reports.
pub(super) const VECTOR_BYTES_MIN: u64 = 1024;

/// What a request consumed of one table and its indexes.
#[derive(Clone, Debug, Default)]
pub(super) struct Consumed {
    table: Units,
    /// The global and the local ones, by name.
    indexes: [BTreeMap<String, Units>; 2],
    /// The bytes written to vector indexes.
    vectors: BTreeMap<String, u64>,
}

impl From<Units> for Consumed {
    fn from(table: Units) -> Consumed {
        Consumed { table, ..Consumed::default() }
    }
}

impl Consumed {
    pub(super) fn new(table: Units, indexes: impl IntoIterator<Item = IndexUnits>) -> Consumed {
        let mut consumed = Consumed::from(table);
        for IndexUnits { name, is_local, halves, vector_bytes } in indexes {
            match vector_bytes {
                Some(bytes) => _ = consumed.vectors.insert(name, bytes.max(VECTOR_BYTES_MIN)),
                None => _ = consumed.indexes[usize::from(is_local)].insert(name, Units { halves }),
            }
        }
        consumed
    }

    pub(super) fn add(&mut self, other: &Consumed) {
        self.table += other.table;
        for (name, bytes) in &other.vectors {
            *self.vectors.entry(name.clone()).or_default() += bytes;
        }
        for (sums, more) in self.indexes.iter_mut().zip(&other.indexes) {
            more.iter().for_each(|(name, units)| *sums.entry(name.clone()).or_default() += *units);
        }
    }
}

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

    pub(super) fn name(self) -> &'static str {
        match self {
            Report::None => "NONE",
            Report::Total => "TOTAL",
            Report::Indexes => "INDEXES",
        }
    }

    pub(super) fn is_wanted(self) -> bool {
        self != Report::None
    }

    /// Makes a request for one item of a table with these indexes ask for what the response needs.
    pub(super) fn meter(self, request: NativeRequest, indexes: &[IndexKey]) -> NativeRequest {
        match self.is_wanted() && request.kind != Kind::Get && !indexes.is_empty() {
            true => NativeRequest { report: message::Report::Indexes, ..request },
            false => request.metered(self.is_wanted()),
        }
    }

    pub(super) fn write(
        self,
        body: &mut ObjectWriter,
        table_name: &str,
        consumed: impl Into<Consumed>,
    ) {
        if self.is_wanted() {
            body.object("ConsumedCapacity", self.entry(table_name, &consumed.into(), None));
        }
    }

    /// The list that a batch returns.
    pub(super) fn write_all(
        self,
        body: &mut ObjectWriter,
        table_names: &[String],
        consumed: &[Consumed],
    ) {
        if self.is_wanted() {
            body.list(
                "ConsumedCapacity",
                table_names.iter().zip(consumed),
                |(name, consumed), out| {
                    out.append(&mut self.entry(name, consumed, None).finish());
                },
            );
        }
    }

    /// The list that a transaction returns. It repeats each number under the name `kind`.
    pub(super) fn write_for_transaction(
        self,
        body: &mut ObjectWriter,
        table_names: &[String],
        consumed: &[Consumed],
        kind: &str,
    ) {
        if self.is_wanted() {
            let entries = table_names.iter().zip(consumed);
            let entries = entries.map(|(name, it)| self.entry(name, it, Some(kind)).finish());
            body.list("ConsumedCapacity", entries, |mut entry, out| out.append(&mut entry));
        }
    }

    fn entry(self, table_name: &str, consumed: &Consumed, kind: Option<&str>) -> ObjectWriter {
        let Consumed { table, indexes, vectors } = consumed;
        let members = || ["CapacityUnits"].into_iter().chain(kind);
        let total: Units = indexes.iter().flat_map(BTreeMap::values).chain([table]).copied().sum();
        let mut entry = ObjectWriter::new();
        entry.string("TableName", table_name);
        members().for_each(|name| entry.literal(name, format_args!("{:.1}", total.as_f64())));
        if self != Report::Indexes {
            return entry;
        }
        let capacity =
            |units: &Units| Value::from_iter(members().map(|name| (name, units.as_f64())));
        entry.literal("Table", capacity(table));
        if !vectors.is_empty() {
            let by_name = vectors
                .iter()
                .map(|(name, it)| (name, json!({ "VectorWriteRequestBytes": *it as f64 })));
            entry.literal("VectorIndexes", Value::from_iter(by_name));
        }
        let kinds = ["GlobalSecondaryIndexes", "LocalSecondaryIndexes"].into_iter().zip(indexes);
        for (kind, indexes) in kinds.filter(|(_, indexes)| !indexes.is_empty()) {
            let by_name = indexes.iter().map(|(name, units)| (name, capacity(units)));
            entry.literal(kind, Value::from_iter(by_name));
        }
        entry
    }
}
