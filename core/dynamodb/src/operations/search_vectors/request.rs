//! The parameters of SearchVectors, their check against the index, and the response's items.

use std::collections::BTreeSet;

use forebay_core::derived;
use forebay_core::expression::{ArchivedProjection, Comparison, Condition, Operand, Projection};
use forebay_core::item::{Item, ItemRef, Value, ValueRef};
use forebay_core::key::KeyPart;
use forebay_core::table::{Index, TableRecord};
use forebay_core::vector::{self, DIMENSIONS_MAX, Nearest, Probe, TOP_K_MAX};
use rkyv::rancor::Failure;

use crate::error::{Error, Result};
use crate::expression::{
    Node, Placeholders, attribute_of, key_bytes, parse_condition, parse_projection,
};
use crate::json::{ObjectWriter, Params, decode_value};
use crate::native::{self, unreadable};
use crate::operations::capacity::VECTOR_BYTES_MIN;
use crate::operations::needs::{Asked, Asker, Keys, Need, key_text};

const CONDITION: &str = "SearchConditionExpression";
const CONDITIONS_MAX: usize = 50;
const RESPONSE_BYTES_MAX: usize = 16 << 20;
/// What a search reports for each dimension, and for each result besides its row.
const DIMENSION_BYTES: u64 = 24;
const RESULT_BYTES: u64 = 66;

#[derive(Debug)]
pub(super) struct Request {
    /// Packed.
    vector: Vec<u8>,
    top_k: u8,
    /// The parts of the condition that AND joins.
    terms: Vec<Node>,
    projection: Option<Projection>,
    /// The top-level attributes of that.
    projected: Vec<String>,
}

/// What each native request of a search has.
#[derive(Debug)]
pub(super) struct Bound {
    pub(super) probe: Probe,
    /// Of the rows, if the index has a hash attribute.
    pub(super) partition_key: Option<Vec<u8>>,
    pub(super) filter: Option<Condition>,
    /// Whole attributes, because a shard cannot look into a packed vector.
    pub(super) projection: Option<Projection>,
}

impl Request {
    /// Reads the remaining parameters.
    pub(super) fn read(params: &mut Params<'_>) -> Result<Request> {
        let elements = params.require("SearchVector").list("SearchVector", 1..=DIMENSIONS_MAX)?;
        let top_k = params.require("TopK").integer("TopK", 1..=i64::MAX)?.unwrap_or_default();
        let (names, values) =
            (params.map("ExpressionAttributeNames")?, params.map("ExpressionAttributeValues")?);
        let (condition, projection) =
            (params.text(CONDITION)?, params.text("ProjectionExpression")?);
        params.finish()?;
        if top_k > TOP_K_MAX as i64 {
            return Err(Error::validation(format!(
                "Provided TopK value '{top_k}' is out of valid range. The value must be between 1 and {TOP_K_MAX} inclusive"
            )));
        }
        let elements: Vec<_> =
            elements.into_iter().flatten().map(decode_value).collect::<Result<_>>()?;
        let vector = vector::pack(elements.iter().map(|it| ValueRef::trusted(it))).map_err(|_| {
            Error::validation(
                "Search vector contains invalid values. All values in the search vector must be a 32-bit floating-point \
                 number attribute",
            )
        })?;
        let mut placeholders =
            Placeholders::new(names, values, condition.is_some() || projection.is_some())?;
        let condition =
            condition.map(|it| parse_condition(CONDITION, &it, &mut placeholders)).transpose()?;
        if let Some(name) = placeholders.containers.first() {
            return Err(Error::validation(format!(
                "Invalid {CONDITION}: Only top-level attributes are allowed; attribute: {name}"
            )));
        }
        if let Some(count) =
            condition.as_ref().map(count_conditions).filter(|it| *it > CONDITIONS_MAX)
        {
            return Err(Error::validation(format!(
                "Invalid {CONDITION}: The expression contains too many conditions; number of conditions: {count}, \
                 maximum: {CONDITIONS_MAX}"
            )));
        }
        let (mut pending, mut terms, mut projected) =
            (Vec::from_iter(condition), Vec::new(), Vec::new());
        while let Some(node) = pending.pop() {
            match node {
                Node::And(both) => pending.extend(*both),
                term => terms.push(term),
            }
        }
        let projection = projection
            .map(|it| parse_projection(&it, &mut placeholders, &mut projected))
            .transpose()?;
        placeholders.finish()?;
        Ok(Request { vector, top_k: top_k as u8, terms, projection, projected })
    }

    /// Completes the need with the search's partition key and attributes, and asks for it.
    pub(super) fn ask(&self, asker: &Asker<'_>, need: Need<'_>, index: Option<&Index>) -> Asked {
        let hash = |index: &Index| {
            let name = &index.schema.vector()?.hash?.name;
            key_text(self.terms.iter().find_map(|term| equated(term, name))?)
        };
        let keys = index.map_or(Keys::Pending, |it| hash(it).map_or(Keys::All, Keys::One));
        let tested = Vec::from_iter(self.terms.iter().flat_map(Node::attributes));
        let mut need = Need { keys, ..need }.naming(&tested).naming(&self.projected);
        // The scores reveal the vectors.
        need.attributes.extend(index.and_then(|it| Some(it.schema.vector()?.attribute)));
        asker.ask(&need.projecting(self.projection.is_some()))
    }

    pub(super) fn bind(&self, table: &TableRecord, index: &Index) -> Result<Bound> {
        let schema = index.schema.vector().expect("only a vector index is searched");
        let (given, dimensions) = (self.vector.len() / 4, schema.dimensions);
        if given != dimensions {
            return Err(Error::validation(format!(
                "Input search vector dimension {given} does not match vector index dimension {dimensions}"
            )));
        }
        let (mut terms, mut partition_key, mut tested) = (self.terms.clone(), None, Vec::new());
        if let Some(hash) = schema.hash {
            let (of_hash, others): (Vec<_>, _) =
                terms.into_iter().partition(|it| it.attributes().contains(&hash.name));
            let value = match &of_hash[..] {
                [term] if let Some(value) = equated(term, &hash.name) => Ok(value),
                [] if self.terms.is_empty() => {
                    Err("must be provided when SearchSchema has a HASH key".into())
                }
                [] => Err("must have all HASH attributes in configured SearchSchema".into()),
                _ => Err(format!(
                    "must use = on the HASH attribute, not inside OR or NOT; HASH attribute: {}",
                    hash.name
                )),
            };
            let value =
                value.map_err(|problem| Error::validation(format!("{CONDITION} {problem}")))?;
            let value = key_bytes(hash, KeyPart::Partition, value)?;
            partition_key =
                Some(derived::index::partition_key(&table.hash_seed, &value).into_owned());
            terms = others;
        }
        let filter = terms
            .into_iter()
            .reduce(Node::and)
            .map(|it| it.compile(CONDITION, &mut tested))
            .transpose()?;
        if let Some(name) =
            tested.iter().find(|name| index.schema.keys().all(|it| it.name != **name))
        {
            return Err(Error::validation(format!(
                "{CONDITION} must not contain any attributes that is not in SearchSchema. Invalid attribute: {name}"
            )));
        }
        let whole =
            |_| Projection::new(BTreeSet::from_iter(self.projected.iter().map(String::as_str)));
        let projection =
            self.projection.as_ref().map(whole).transpose().map_err(|_| unreadable())?;
        let probe = Probe {
            attribute: schema.attribute.to_owned(),
            vector: self.vector.clone(),
            distance: schema.distance,
            top_k: self.top_k,
            rank_bound: f64::INFINITY,
        };
        Ok(Bound { probe, partition_key, filter, projection })
    }

    /// What DynamoDB reports for a search whose results have rows of this mean size. Its own number varies, so the
    /// part for the dimensions is typical rather than exact.
    pub(super) fn reported_bytes(&self, probe: &Probe, results: usize, row_bytes: u64) -> u64 {
        let vector_bytes = probe.vector.len() as u64;
        let omitted = if self.projected.contains(&probe.attribute) { 0 } else { vector_bytes };
        let result_bytes = RESULT_BYTES + row_bytes.saturating_sub(omitted);
        (DIMENSION_BYTES * vector_bytes / 4 + results as u64 * result_bytes).max(VECTOR_BYTES_MIN)
    }

    /// Writes `SearchResults`.
    pub(super) fn write(
        &self,
        probe: &Probe,
        nearest: &Nearest,
        body: &mut ObjectWriter,
    ) -> Result<()> {
        if nearest.item_bytes() > RESPONSE_BYTES_MAX {
            return Err(Error::validation(
                "The results exceed 16 MB; use a ProjectionExpression or a lower TopK",
            ));
        }
        let archive = self
            .projection
            .as_ref()
            .map(|it| rkyv::to_bytes::<Failure>(it).expect("memory takes any archive"));
        let projection =
            archive.as_ref().map(|it| native::access::<ArchivedProjection>(it)).transpose()?;
        let mut results = Vec::new();
        for (rank, row) in nearest.items() {
            let projected = projection.map(|it| project(row, &probe.attribute, it)).transpose()?;
            let mut result = ObjectWriter::new();
            result.item("Item", ItemRef::trusted(projected.as_ref().unwrap_or(row)));
            result.literal("Score", serde_json::Value::from(probe.distance.score(*rank)));
            results.push(result.finish());
        }
        body.list("SearchResults", results, |mut result, out| out.append(&mut result));
        Ok(())
    }
}

fn count_conditions(node: &Node) -> usize {
    match node {
        Node::And(both) | Node::Or(both) => both.iter().map(count_conditions).sum(),
        Node::Not(node) => count_conditions(node),
        _ => 1,
    }
}

/// The value that a term requires of an attribute.
fn equated<'n>(term: &'n Node, name: &str) -> Option<&'n Value> {
    match term {
        Node::Compare(Operand::Path(path), Comparison::Equal, Operand::Value(value))
        | Node::Compare(Operand::Value(value), Comparison::Equal, Operand::Path(path)) => {
            (attribute_of(path) == name).then_some(value)
        }
        _ => None,
    }
}

/// Projects a row, with its vector as a list again.
fn project(row: &[u8], attribute: &str, projection: &ArchivedProjection) -> Result<Vec<u8>> {
    let unpacked;
    let (mut row, mut out) = (ItemRef::trusted(row), Vec::new());
    if let Some(ValueRef::B(packed)) = row.get(attribute) {
        let item = Item::from(row).with(attribute, vector::unpack(packed).ok_or_else(unreadable)?);
        unpacked = item.to_bytes().map_err(|_| unreadable())?;
        row = ItemRef::trusted(&unpacked);
    }
    projection.apply_into(row, &mut out).map_err(|_| unreadable())?;
    Ok(out)
}
