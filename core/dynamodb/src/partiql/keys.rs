//! Finds the keys that a WHERE clause names.
//!
//! *Invariant*: the key ranges of a plan are disjoint, and contain every item that satisfies the clause. They may
//! contain more, because the whole clause is also the filter of each read.

use forebay_core::expression::{Comparison, Operand, Path, Step};
use forebay_core::item::{Item, Value};
use forebay_core::table::{IndexSchema, KEY_PART_ATTRIBUTES_MAX, KeyAttribute, KeySchema};

use super::Order;
use crate::error::{Error, Result};
use crate::expression::{KeyCondition, Node, mirrored};

/// The most key ranges of one SELECT. A token names a range with one byte.
const RANGES_MAX: usize = 100;
/// Bounds the work of multiplying out an AND of ORs.
const BRANCHES_MAX: usize = 1024;

/// The encoded attributes of the one key that `condition` requires, and the rest of the condition. None if it lacks
/// an equality on a key attribute.
pub(crate) fn item_key(
    condition: Option<&Node>,
    schema: &KeySchema,
) -> Result<Option<(Vec<u8>, Option<Node>)>> {
    let (mut pending, mut key, mut rest) = (Vec::from_iter(condition), Item::new(), Vec::new());
    while let Some(node) = pending.pop() {
        let names_key = |attribute: &KeyAttribute| match comparison(node, attribute) {
            Some((Comparison::Equal, value)) if !key.0.contains_key(&attribute.name) => {
                Some((attribute.name.clone(), value.clone()))
            }
            _ => None,
        };
        if let Node::And(nodes) = node {
            pending.extend(nodes.iter().rev());
        } else if let Some((name, value)) = schema.keys().find_map(names_key) {
            key.0.insert(name, value);
        } else {
            rest.push(node);
        }
    }
    if key.0.len() < schema.keys().count() {
        return Ok(None);
    }
    schema.keys().try_for_each(|attribute| check_type(attribute, &key.0[&attribute.name]))?;
    Ok(Some((key.to_bytes()?, rest.into_iter().cloned().reduce(Node::and))))
}

/// One Query of a SELECT.
#[derive(Clone, Debug)]
pub(crate) struct KeyRange {
    pub(crate) condition: KeyCondition,
    pub(crate) is_descending: bool,
    /// The attributes of the key that ends the range, if the range includes its bound.
    pub(crate) end: Option<Vec<u8>>,
}

/// The key ranges to read, in the order of the results. None if only a scan can find the items.
pub(crate) fn plan(
    condition: Option<&Node>,
    order: &[Order],
    schema: &IndexSchema,
) -> Result<Option<Vec<KeyRange>>> {
    let mut branches = condition.map_or_else(|| vec![Branch::ANY], |node| branches(node, schema));
    if !has_partitions(&branches, schema) {
        return match order.is_empty() {
            true => Ok(None),
            false => Err(Error::validation(
                "ORDER BY needs a WHERE clause that names the partition keys to read",
            )),
        };
    }
    branches.iter().try_for_each(|branch| branch.check_types(schema))?;
    // An attribute with one value has no effect on the order. DynamoDB makes no use of that for a single sort key.
    let varies = |at: usize| {
        !branches.iter().all(|it| it.value(at).is_some() && it.value(at) == branches[0].value(at))
    };
    let is_only_sort = |at| at == 1 && !schema.is_multi_attribute();
    let varying = Vec::from_iter(
        schema.keys().enumerate().filter(|(at, _)| varies(*at) || is_only_sort(*at)),
    );
    let count = schema.partition.len();
    branches.iter_mut().for_each(Branch::keep_one_range);
    branches.sort_by_key(|it| it.0.map(|test| test.map(|it| (it.low(), it.excludes_low()))));
    branches.dedup();
    let mut partitions: Vec<Vec<Branch<'_>>> =
        branches.chunk_by(|a, b| a.0[..count] == b.0[..count]).map(<[_]>::to_vec).collect();
    if partitions.len() > RANGES_MAX {
        return Err(Error::validation("The SELECT names too many partition keys"));
    }
    let [partitions_descend, is_descending] = directions(order, schema, &varying)?;
    for partition in &mut partitions {
        let is_disjoint = partition.is_sorted_by(|a, b| a.ends_before(b));
        if !is_disjoint || (branches.len() > RANGES_MAX && partition.len() > 1) {
            partition.truncate(1);
            partition[0].0[count..].fill(None);
        }
        if is_descending {
            partition.reverse();
        }
    }
    if partitions_descend {
        partitions.reverse();
    }
    let range = |branch: &Branch<'_>| branch.key_range(schema, is_descending);
    partitions.iter().flatten().map(range).collect::<Result<_>>().map(Some)
}

/// Fails unless ORDER BY names only key attributes.
pub(crate) fn check_order(order: &[Order], is_key: impl Fn(&str) -> bool) -> Result<()> {
    let Some(Order { attribute, .. }) = order.iter().rfind(|it| !is_key(&it.attribute)) else {
        return Ok(());
    };
    Err(Error::validation(format!("ORDER BY takes only key attributes, not {attribute}")))
}

/// Whether the partition keys descend, and whether the sort keys do. `varying` has the key attributes that may differ
/// between the results, with their positions.
fn directions(
    order: &[Order],
    schema: &IndexSchema,
    varying: &[(usize, &KeyAttribute)],
) -> Result<[bool; 2]> {
    check_order(order, |name| schema.keys().any(|key| key.name == name))?;
    let (mut directions, mut unordered) = ([None; 2], varying);
    for Order { attribute, is_descending } in order {
        let Some(place) = unordered.iter().position(|(_, key)| key.name == *attribute) else {
            continue;
        };
        let is_sort = unordered[0].0 >= schema.partition.len();
        let direction = directions[usize::from(is_sort)].get_or_insert(*is_descending);
        if place > 0 || direction != is_descending {
            return Err(Error::validation(match schema.is_multi_attribute() {
                true => {
                    "ORDER BY takes the key attributes in the index's order, with one direction for each of its two keys"
                }
                false => {
                    "Must have hash key in ORDER BY clause when more than one hash key condition specified in WHERE clause."
                }
            }));
        }
        unordered = &unordered[1..];
    }
    Ok(directions.map(Option::unwrap_or_default))
}

/// A test of a key attribute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Test<'a> {
    Compare(Comparison, &'a Value),
    Between(&'a Value, &'a Value),
    BeginsWith(&'a Value),
}

impl<'a> Test<'a> {
    /// No matching key is below this one.
    fn low(self) -> Option<&'a [u8]> {
        match self {
            Test::Compare(Comparison::Less | Comparison::LessOrEqual, _) => None,
            Test::Compare(_, low) | Test::Between(low, _) | Test::BeginsWith(low) => {
                Some(key_form(low))
            }
        }
    }

    fn excludes_low(self) -> bool {
        matches!(self, Test::Compare(Comparison::Greater, _))
    }

    /// The last key that matches, in the direction of the read.
    fn last(self, is_descending: bool) -> Option<&'a Value> {
        use Comparison::{Equal, GreaterOrEqual, LessOrEqual};
        match (self, is_descending) {
            (Test::Compare(Equal | LessOrEqual, last) | Test::Between(_, last), false)
            | (Test::Compare(Equal | GreaterOrEqual, last) | Test::Between(last, _), true) => {
                Some(last)
            }
            _ => None,
        }
    }

    /// Whether every matching key is below every key that matches `next`.
    fn is_below(self, next: Test<'a>) -> bool {
        let Some(low) = next.low() else { return false };
        match self {
            Test::Compare(Comparison::Greater | Comparison::GreaterOrEqual, _) => false,
            Test::Compare(Comparison::Less, high) => key_form(high) <= low,
            Test::Compare(_, high) | Test::Between(_, high) => {
                key_form(high) < low || (key_form(high) == low && next.excludes_low())
            }
            Test::BeginsWith(prefix) => {
                key_form(prefix) < low && !low.starts_with(key_form(prefix))
            }
        }
    }

    /// One test that every key passes that passes both.
    fn and(self, other: Test<'a>) -> Test<'a> {
        use Comparison::{Equal, Greater, GreaterOrEqual, Less, LessOrEqual};
        match (self, other) {
            (
                Test::Compare(Greater | GreaterOrEqual, low),
                Test::Compare(Less | LessOrEqual, high),
            )
            | (
                Test::Compare(Less | LessOrEqual, high),
                Test::Compare(Greater | GreaterOrEqual, low),
            ) if key_form(low) <= key_form(high) => Test::Between(low, high),
            (Test::Compare(Equal, _), _) => self,
            (Test::Compare(..), _) | (_, Test::Compare(Equal, _)) => other,
            _ => self,
        }
    }
}

/// What one alternative of a condition requires of each key attribute. Partition attributes have only equalities.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Branch<'a>([Option<Test<'a>>; 2 * KEY_PART_ATTRIBUTES_MAX]);

impl<'a> Branch<'a> {
    const ANY: Branch<'a> = Branch([None; 2 * KEY_PART_ATTRIBUTES_MAX]);

    /// The value that the attribute at this position must equal.
    fn value(&self, at: usize) -> Option<&'a Value> {
        if let Some(Test::Compare(Comparison::Equal, value)) = self.0[at] {
            Some(value)
        } else {
            None
        }
    }

    /// None if they name different partition keys.
    fn and(&self, other: &Branch<'a>, schema: &IndexSchema) -> Option<Branch<'a>> {
        let agrees = |at| self.value(at).zip(other.value(at)).is_none_or(|(a, b)| a == b);
        let both = |at: usize| self.0[at].into_iter().chain(other.0[at]).reduce(Test::and);
        (0..schema.partition.len()).all(agrees).then(|| Branch(std::array::from_fn(both)))
    }

    /// Drops the tests after the first attribute without an equality, which only the filter can apply.
    fn keep_one_range(&mut self) {
        if let Some(last) = (0..self.0.len()).find(|at| self.value(*at).is_none()) {
            self.0[last + 1..].fill(None);
        }
    }

    fn ends_before(&self, next: &Branch<'a>) -> bool {
        let differing = self.0.into_iter().zip(next.0).find(|(own, next)| own != next);
        let Some((Some(own), Some(next))) = differing else { return false };
        own.is_below(next)
    }

    fn check_types(&self, schema: &IndexSchema) -> Result<()> {
        schema.keys().zip(self.0).try_for_each(|(key, test)| match test {
            Some(Test::Between(low, high)) => check_type(key, low).and(check_type(key, high)),
            Some(Test::Compare(_, value) | Test::BeginsWith(value)) => check_type(key, value),
            None => Ok(()),
        })
    }

    fn key_range(&self, schema: &IndexSchema, is_descending: bool) -> Result<KeyRange> {
        let constant = |value: &Value| Operand::Value(value.clone());
        let nodes = schema.keys().zip(self.0).filter_map(|(key, test)| {
            let key = Operand::Path(Path::attribute(&key.name));
            Some(match test? {
                Test::Compare(how, value) => Node::Compare(key, how, constant(value)),
                Test::Between(low, high) => Node::Between(key, Box::new([low, high].map(constant))),
                Test::BeginsWith(prefix) => Node::BeginsWith(key, constant(prefix)),
            })
        });
        let node = nodes.reduce(Node::and).expect("only a scan lacks the partition key");
        let last = |(key, test): (&KeyAttribute, Option<Test<'_>>)| {
            Some((key.name.clone(), test?.last(is_descending)?.clone()))
        };
        let end = schema.keys().zip(self.0).map(last).collect::<Option<_>>();
        let end = end.and_then(|attributes| Item(attributes).to_bytes().ok());
        Ok(KeyRange { condition: KeyCondition::new(node)?, is_descending, end })
    }
}

fn has_partitions(branches: &[Branch<'_>], schema: &IndexSchema) -> bool {
    branches.iter().all(|branch| branch.0[..schema.partition.len()].iter().all(Option::is_some))
}

/// Every item that satisfies `node` has a key that one of these branches allows.
fn branches<'a>(node: &'a Node, schema: &IndexSchema) -> Vec<Branch<'a>> {
    let (Node::And(nodes) | Node::Or(nodes)) = node else {
        return predicate_branches(node, schema);
    };
    let (mut left, mut right) = (branches(&nodes[0], schema), branches(&nodes[1], schema));
    if let Node::Or(_) = node {
        left.append(&mut right);
        return if left.contains(&Branch::ANY) { vec![Branch::ANY] } else { left };
    }
    if left.len() * right.len() > BRANCHES_MAX {
        return if has_partitions(&left, schema) { left } else { right };
    }
    left.iter().flat_map(|a| right.iter().filter_map(|b| a.and(b, schema))).collect()
}

fn predicate_branches<'a>(node: &'a Node, schema: &IndexSchema) -> Vec<Branch<'a>> {
    let mut branches = Vec::new();
    for (at, key) in schema.keys().enumerate() {
        for test in tests(node, key) {
            let mut branch = Branch::ANY;
            branch.0[at] = Some(test);
            if at >= schema.partition.len() || branch.value(at).is_some() {
                branches.push(branch);
            }
        }
    }
    if branches.is_empty() { vec![Branch::ANY] } else { branches }
}

/// The tests of `key` of which the predicate requires one; none if it is no key condition on `key`.
fn tests<'a>(node: &'a Node, key: &KeyAttribute) -> Vec<Test<'a>> {
    match node {
        Node::In(operand, choices) if is_key(operand, key) => {
            let test = |choice| Some(Test::Compare(Comparison::Equal, constant(choice)?));
            choices.iter().map(test).collect::<Option<_>>().unwrap_or_default()
        }
        Node::Between(operand, bounds) if is_key(operand, key) => {
            let bounds = constant(&bounds[0]).zip(constant(&bounds[1]));
            Vec::from_iter(bounds.map(|(low, high)| Test::Between(low, high)))
        }
        Node::BeginsWith(operand, prefix) if is_key(operand, key) => {
            let prefix = constant(prefix).filter(|prefix| !key_form(prefix).is_empty());
            Vec::from_iter(prefix.map(Test::BeginsWith))
        }
        _ => {
            let test = comparison(node, key).filter(|(how, _)| *how != Comparison::NotEqual);
            Vec::from_iter(test.map(|(how, value)| Test::Compare(how, value)))
        }
    }
}

/// How the node compares `key` with a constant, if it does.
fn comparison<'a>(node: &'a Node, key: &KeyAttribute) -> Option<(Comparison, &'a Value)> {
    match node {
        Node::Compare(left, how, right) if is_key(left, key) => Some((*how, constant(right)?)),
        Node::Compare(left, how, right) if is_key(right, key) => {
            Some((mirrored(*how), constant(left)?))
        }
        _ => None,
    }
}

fn is_key(operand: &Operand, key: &KeyAttribute) -> bool {
    matches!(operand, Operand::Path(path) if matches!(path.steps(), [Step::Name(name)] if *name == key.name))
}

fn constant(operand: &Operand) -> Option<&Value> {
    if let Operand::Value(value) = operand { Some(value) } else { None }
}

/// Bytes in the order of keys. [`check_type`] rejects the other types.
fn key_form(value: &Value) -> &[u8] {
    match value {
        Value::S(text) => text.as_bytes(),
        Value::N(number) => number.as_bytes(),
        Value::B(bytes) => bytes,
        _ => &[],
    }
}

fn check_type(key: &KeyAttribute, value: &Value) -> Result<()> {
    let name = &key.name;
    Err(Error::validation(match value.type_name() {
        found if found == key.key_type.name() => return Ok(()),
        "S" | "N" | "B" => {
            format!(
                "Key attribute's data type should match its data type in table's schema: Key {name}"
            )
        }
        found => {
            format!("Key value must be of type S, N, or B. Key name: {name}, Key type: {found}")
        }
    }))
}
