//! The capacity that a write has consumed of its table's indexes. A reply's [`Envelope`](super::Envelope) has it as
//! JSON.

use serde::{Deserialize, Serialize};

use crate::changes::BaseConfig;
use crate::item::ItemRef;

/// What a write cost one index.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IndexUnits {
    /// The index's.
    pub name: String,
    /// See [`Index::is_local`](crate::table::Index::is_local).
    pub is_local: bool,
    /// Half units.
    pub halves: u64,
    /// What a vector index reports instead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vector_bytes: Option<u64>,
}

/// The [`IndexUnits`] of a transaction's actions, each with its position.
pub type StepIndexUnits = Vec<(u8, Vec<IndexUnits>)>;

impl IndexUnits {
    /// One for each index that replacing the item `old` by `new` changes.
    #[must_use]
    pub fn of_write(base: &BaseConfig, old: Option<&[u8]>, new: Option<&[u8]>) -> Vec<IndexUnits> {
        let (old, new) = (old.map(ItemRef::trusted), new.map(ItemRef::trusted));
        let changed = base.indexes.iter().map(|target| &target.index).filter_map(|index| {
            let (halves, vector_bytes) = match index.is_vector() {
                true => (0, Some(index.vector_write_bytes(&base.schema, old, new))),
                false => (index.write_units(&base.schema, old, new).halves, None),
            };
            let is_local = index.is_local;
            (vector_bytes.unwrap_or(halves) > 0).then(|| IndexUnits {
                name: index.name.clone(),
                is_local,
                halves,
                vector_bytes,
            })
        });
        changed.collect()
    }
}
