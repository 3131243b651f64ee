//! The item that an update reads. It keeps the update's work linear in the item's size, whatever the actions are.

use core::cell::{Cell, OnceCell};

use super::path::{ArchivedPath, StepRef};
use crate::item::{ItemError, ItemRef, ValueRef};
use crate::limits::ITEM_BYTES_MAX;

/// So many paths are found by walking the item. Further ones use an index.
pub(super) const WALKS_MAX: usize = 16;
/// A smaller item is not worth an index.
const INDEXED_BYTES_MIN: usize = 4 << 10;

/// A value, and its entries or elements once a path has entered it. Elements have no names.
struct Node<'a> {
    value: ValueRef<'a>,
    children: OnceCell<Vec<(&'a str, Node<'a>)>>,
}

impl<'a> Node<'a> {
    fn new(value: ValueRef<'a>) -> Node<'a> {
        Node { value, children: OnceCell::new() }
    }

    fn child(&self, step: StepRef<'_>) -> Option<&Node<'a>> {
        let children = self.children.get_or_init(|| match self.value {
            ValueRef::M(map) => map.iter().map(|(name, it)| (name, Node::new(it))).collect(),
            ValueRef::L(list) => list.iter().map(|it| ("", Node::new(it))).collect(),
            _ => Vec::new(),
        });
        let at = match (self.value, step) {
            (ValueRef::M(_), StepRef::Name(name)) => {
                children.binary_search_by(|(other, _)| (*other).cmp(name)).ok()?
            }
            (ValueRef::L(_), StepRef::Index(index)) => index as usize,
            _ => return None,
        };
        children.get(at).map(|(_, node)| node)
    }
}

/// An update's view of the old item.
pub(super) struct Source<'a> {
    item: ItemRef<'a>,
    root: Node<'a>,
    lookups: Cell<usize>,
    nested_bytes: Cell<usize>,
}

impl<'a> Source<'a> {
    pub(super) fn new(item: ItemRef<'a>) -> Source<'a> {
        let root = Node::new(ValueRef::M(item.as_map()));
        Source { item, root, lookups: Cell::new(0), nested_bytes: Cell::new(0) }
    }

    pub(super) fn resolve(&self, path: &ArchivedPath) -> Option<ValueRef<'a>> {
        self.lookups.set(self.lookups.get() + 1);
        if self.lookups.get() <= WALKS_MAX || self.item.bytes().len() < INDEXED_BYTES_MIN {
            return path.resolve(Some(self.item));
        }
        path.steps().try_fold(&self.root, Node::child).map(|node| node.value)
    }

    /// Counts a value that is set inside an attribute. Hundreds of copies of a large list would otherwise take
    /// gigabytes before the new item's size is checked.
    pub(super) fn count_nested(&self, size_bytes: usize) -> Result<(), ItemError> {
        let (size, limit) = (self.nested_bytes.get() + size_bytes, ITEM_BYTES_MAX);
        self.nested_bytes.set(size);
        if size > limit { Err(ItemError::TooLarge { size, limit }) } else { Ok(()) }
    }
}
