//! What a SELECT returns of an item. Unlike a projection expression, it returns a nested value at the top level,
//! under the end of its path: `a.b[0]` becomes the attribute `b[0]`.

use std::collections::BTreeSet;

use forebay_core::expression::{ExpressionError, Path, Projection, Step};
use forebay_core::item::ValueRef;

use super::PARAMETER;
use crate::error::{Error, Result};
use crate::expression::{attribute_of, compile_error, shown_path};
use crate::json::{ObjectWriter, write_stored_item, write_value};
use crate::native;

/// The default is `*`.
#[derive(Clone, Debug, Default)]
pub(crate) struct Columns {
    /// Each path with its name in the response.
    paths: Vec<(String, Path)>,
    /// The top-level attributes that the shard must return.
    pub(crate) projection: Option<Projection>,
}

impl Columns {
    pub(super) fn new(paths: Vec<Path>) -> Result<Columns> {
        if paths.is_empty() {
            return Ok(Columns::default());
        }
        let paths: Vec<_> = paths.into_iter().map(|path| (column_name(&path), path)).collect();
        let mut names = BTreeSet::new();
        if let Some((name, _)) = paths.iter().find(|(name, _)| !names.insert(name)) {
            return Err(Error::validation(format!(
                "Duplicate identifiers in select clause: {name}"
            )));
        }
        check_no_overlap(&paths)?;
        let attributes: BTreeSet<&str> = paths.iter().map(|(_, path)| attribute_of(path)).collect();
        let projection =
            Projection::new(attributes).map_err(|error| compile_error(PARAMETER, &error))?;
        Ok(Columns { paths, projection: Some(projection) })
    }

    /// The top-level attribute of each column.
    pub(crate) fn attributes(&self) -> Vec<String> {
        self.paths.iter().map(|(_, path)| attribute_of(path).to_owned()).collect()
    }

    /// Appends the JSON of the columns of an item from a shard's reply.
    pub(crate) fn write(&self, item: &[u8], out: &mut Vec<u8>) -> Result<()> {
        if self.paths.is_empty() {
            return write_stored_item(item, out);
        }
        let item = native::item(item)?;
        let mut row = ObjectWriter::new();
        for (name, path) in &self.paths {
            if let Some(value) = path.steps().iter().try_fold(ValueRef::M(item.as_map()), child) {
                write_value(value, row.member(name));
            }
        }
        out.append(&mut row.finish());
        Ok(())
    }
}

/// Fails if one path lies inside another. DynamoDB names the later one first.
fn check_no_overlap(columns: &[(String, Path)]) -> Result<()> {
    let mut paths = Vec::from_iter(columns.iter().map(|it| &it.1).zip(0..));
    paths.sort_unstable();
    let Some(&[mut one, mut two]) =
        paths.windows(2).find(|it| it[1].0.steps().starts_with(it[0].0.steps()))
    else {
        return Ok(());
    };
    if one.1 < two.1 {
        (one, two) = (two, one);
    }
    let error =
        ExpressionError::PathsOverlap { first: shown_path(one.0), second: shown_path(two.0) };
    Err(compile_error(PARAMETER, &error))
}

fn column_name(path: &Path) -> String {
    path.steps().iter().fold(String::new(), |name, step| match step {
        Step::Name(name) => name.clone(),
        Step::Index(index) => format!("{name}[{index}]"),
    })
}

fn child<'i>(value: ValueRef<'i>, step: &Step) -> Option<ValueRef<'i>> {
    match (value, step) {
        (ValueRef::M(map), Step::Name(name)) => map.get(name),
        (ValueRef::L(list), Step::Index(index)) => list.get(*index as usize),
        _ => None,
    }
}
