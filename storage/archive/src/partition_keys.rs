//! A set of partition keys, to which a replay can be limited.

use std::rc::Rc;

use forebay_core::key::KeyRef;
use forebay_core::routing::KeyRange;

/// The [prefixes](KeyRef::partition_prefix) of some partition keys, in order.
#[derive(Clone, Debug)]
pub(crate) struct PartitionKeys(Rc<[Vec<u8>]>);

impl PartitionKeys {
    pub(crate) fn new(prefixes: &[Vec<u8>]) -> PartitionKeys {
        let mut prefixes = prefixes.to_vec();
        prefixes.sort();
        PartitionKeys(prefixes.into())
    }

    /// Whether an encoded key belongs to one of them.
    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        let has =
            |key: KeyRef<'_>| self.0.binary_search_by(|it| it[..].cmp(key.partition_prefix()));
        KeyRef::validate(key).is_ok_and(|key| has(key).is_ok())
    }

    /// Whether the range may have one of their items.
    pub(crate) fn overlap(&self, range: &KeyRange) -> bool {
        let first = range.first().as_bytes();
        let next = self.0.partition_point(|it| it[..] < *first && !first.starts_with(it));
        self.0.get(next).is_some_and(|it| range.end().is_none_or(|end| it[..] < *end.as_bytes()))
    }
}

#[cfg(test)]
mod tests {
    use forebay_core::routing::Separator;

    use super::*;

    #[test]
    fn a_partition_key_overlaps_every_range_that_has_one_of_its_items() {
        let key =
            |hash: u64, sort: &str| [&hash.to_be_bytes()[..], b"\0\x01k", sort.as_bytes()].concat();
        let keys = PartitionKeys([key(5, ""), key(9, "")].into());
        let overlap = |first: Vec<u8>, end: Vec<u8>| {
            let [first, end] = [first, end].map(|it| Separator::from_bytes(&it).unwrap());
            keys.overlap(&KeyRange::new(first, Some(end)).unwrap())
        };
        assert!(overlap(key(4, ""), key(5, "a")) && overlap(key(5, "m"), key(5, "n")));
        assert!(overlap(key(5, "z"), key(6, "")) && overlap(key(6, ""), key(10, "")));
        assert!(!overlap(key(4, ""), key(5, "")) && !overlap(key(6, ""), key(9, "")));
        assert!(!overlap(key(10, ""), key(11, "")));
        assert!(keys.contains(&key(9, "a")) && !keys.contains(&key(8, "")));
    }
}
