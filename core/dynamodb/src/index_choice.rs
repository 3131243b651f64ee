//! The indexes that a restore keeps. The router reads the choice, and the node that has found the source applies it.

use std::collections::BTreeSet;

use forebay_core::admission::Capacity;
use forebay_core::table::{Index, IndexSchema, Projected, TableSettings};
use serde::{Deserialize, Serialize};

/// Among the indexes of one kind. Release 0.2.0 reads only the first form, and so rejects a list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum IndexChoice {
    /// True keeps none, and false all.
    Without(bool),
    /// Keeps these.
    Only(Vec<ChosenIndex>),
}

impl Default for IndexChoice {
    fn default() -> IndexChoice {
        IndexChoice::Without(false)
    }
}

/// An index as a restore names it, with the throughput that replaces the source's.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChosenIndex {
    pub(crate) name: String,
    /// The names in its schema's partition key, and in its sort key.
    pub(crate) keys: [Vec<String>; 2],
    pub(crate) projected: Projected,
    pub(crate) provisioned: Option<Capacity>,
    pub(crate) on_demand_max: [Option<u64>; 2],
    pub(crate) warm: [Option<u64>; 2],
}

impl IndexChoice {
    /// Changes the indexes that `is_of_kind` accepts.
    ///
    /// # Errors
    /// A message for the user.
    pub fn apply(
        &self,
        settings: &mut TableSettings,
        is_provisioned: bool,
        is_of_kind: fn(&Index) -> bool,
    ) -> Result<(), String> {
        let chosen = match self {
            IndexChoice::Without(false) => return Ok(()),
            IndexChoice::Without(true) => &[][..],
            IndexChoice::Only(chosen) => chosen,
        };
        chosen.iter().try_for_each(|it| it.apply(settings, is_provisioned, is_of_kind))?;
        let is_chosen = |index: &Index| chosen.iter().any(|it| it.name == index.name);
        settings.features.indexes.retain(|index| !is_of_kind(index) || is_chosen(index));
        Ok(())
    }
}

impl ChosenIndex {
    fn apply(
        &self,
        settings: &mut TableSettings,
        is_provisioned: bool,
        is_of_kind: fn(&Index) -> bool,
    ) -> Result<(), String> {
        let (name, indexes) = (&self.name, &mut settings.features.indexes);
        let names = Vec::from_iter(indexes.iter().filter(|it| is_of_kind(it)).map(|it| &*it.name));
        let names = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
        let Some(index) = indexes.iter_mut().find(|it| is_of_kind(it) && it.name == *name) else {
            return Err(format!(
                "the source has no index {name} of this kind (it has {names}), and a restore creates no new index: \
                 remove it from the override"
            ));
        };
        if let Some(part) = self.difference(index) {
            return Err(format!(
                "the {part} of index {name} does not match the source's, and a restore cannot change it: repeat the \
                 source's definition"
            ));
        }
        let has_maximum = self.on_demand_max.iter().flatten().any(|units| *units > 0);
        let (is_unsuitable, parameter, mode) = match is_provisioned {
            true => (has_maximum, "OnDemandThroughput", "PROVISIONED"),
            false => (self.provisioned.is_some(), "ProvisionedThroughput", "PAY_PER_REQUEST"),
        };
        if is_unsuitable {
            return Err(format!(
                "index {name} has {parameter}, but the new table's billing mode is {mode}: omit it, or set \
                 BillingModeOverride"
            ));
        }
        index.declared_capacity = self.provisioned.or(index.declared_capacity);
        let mut throughput = settings.throughput(Some(name));
        for at in [0, 1] {
            throughput.on_demand_max[at] =
                self.on_demand_max[at].unwrap_or(throughput.on_demand_max[at]);
            throughput.warm[at] = self.warm[at].unwrap_or(throughput.warm[at]);
        }
        settings.set_throughput(Some(name), throughput);
        Ok(())
    }

    /// The parameter in which the two differ.
    fn difference(&self, index: &Index) -> Option<&'static str> {
        let has_projection = match (&self.projected, &index.projected) {
            (Projected::Include(own), Projected::Include(its)) => {
                BTreeSet::from_iter(own) == BTreeSet::from_iter(its)
            }
            (own, its) => own == its,
        };
        match key_names(&index.schema) == self.keys {
            true => (!has_projection).then_some("Projection"),
            false if index.is_vector() => Some("vector definition or SearchSchema"),
            false => Some("KeySchema"),
        }
    }
}

/// A restore's request has no attribute types.
pub(crate) fn key_names(schema: &IndexSchema) -> [Vec<String>; 2] {
    [&schema.partition, &schema.sort].map(|part| part.iter().map(|key| key.name.clone()).collect())
}
