//! The key of a secondary index: one to four partition attributes, and up to four sort attributes.
//!
//! It is stored as a [`KeySchema`]. For a key that does not fit one, that is a *stand-in*: a binary partition key whose
//! name is the JSON `[[partition attributes], [sort attributes]]`, padded with spaces to 256 bytes. Released clients
//! read and rewrite it unchanged. Released nodes, also those of other regions, reject so long a name, and so never
//! build an index by the wrong key.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{KeyAttribute, KeySchema, KeyType, TableError, from_json, to_json};
use crate::limits::KEY_ATTRIBUTE_NAME_BYTES_MAX;

/// Attributes in a global index's partition key, and in its sort key.
pub const KEY_PART_ATTRIBUTES_MAX: usize = 4;

/// The attributes that make an index's key.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(from = "KeySchema", into = "KeySchema")]
pub struct IndexSchema {
    /// The attributes that are hashed together.
    pub partition: Vec<KeyAttribute>,
    /// The attributes that order the items of one partition key, the most significant first.
    pub sort: Vec<KeyAttribute>,
}

impl IndexSchema {
    /// The partition attributes, and then the sort attributes. For a vector index, those of its search schema.
    pub fn keys(&self) -> impl Iterator<Item = &KeyAttribute> {
        self.partition.iter().skip(self.vector().is_some().into()).chain(&self.sort)
    }

    /// The same, each with DynamoDB's name of its role.
    pub fn roles(&self) -> impl Iterator<Item = (&KeyAttribute, &'static str)> {
        let partition = self.partition.iter().map(|key| (key, "HASH"));
        partition.chain(self.sort.iter().map(|key| (key, "RANGE")))
    }

    /// Whether the partition key or the sort key has several attributes.
    #[must_use]
    pub fn is_multi_attribute(&self) -> bool {
        self.partition.len() > 1 || self.sort.len() > 1
    }

    /// Checks the attributes' number and names. The error is a message for the user.
    pub(super) fn validate(&self) -> Result<(), String> {
        let (partition, sort) = (self.partition.len(), self.sort.len());
        if let Some(vector) = self.vector() {
            vector.validate()?;
        } else if partition == 0 || partition.max(sort) > KEY_PART_ATTRIBUTES_MAX {
            return Err("a key has 1 to 4 partition and at most 4 sort attributes".to_owned());
        }
        let mut names = BTreeSet::new();
        for KeyAttribute { name, .. } in self.keys() {
            if !(1..=KEY_ATTRIBUTE_NAME_BYTES_MAX).contains(&name.len()) {
                return Err(TableError::KeyAttributeNameLength { bytes: name.len() }.to_string());
            }
            if !names.insert(name) {
                return Err(format!("the key has the attribute {name} twice"));
            }
        }
        Ok(())
    }
}

impl From<KeySchema> for IndexSchema {
    fn from(KeySchema { partition, sort }: KeySchema) -> IndexSchema {
        let stand_in = Some(&partition.name).filter(|it| it.len() > KEY_ATTRIBUTE_NAME_BYTES_MAX);
        let lists = stand_in.and_then(|json| from_json(json.as_bytes()));
        let (partition, sort) = lists.unwrap_or_else(|| (vec![partition], Vec::from_iter(sort)));
        IndexSchema { partition, sort }
    }
}

/// A key of several attributes becomes one binary attribute that no item has.
impl From<IndexSchema> for KeySchema {
    fn from(IndexSchema { mut partition, mut sort }: IndexSchema) -> KeySchema {
        if partition.len() == 1 && sort.len() <= 1 {
            return KeySchema { partition: partition.remove(0), sort: sort.pop() };
        }
        let json = to_json(&(partition, sort));
        let padding = " ".repeat((KEY_ATTRIBUTE_NAME_BYTES_MAX + 1).saturating_sub(json.len()));
        KeySchema::partition_only(json + &padding, KeyType::B)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_clients_keep_a_multi_attribute_key_and_released_nodes_reject_it() {
        let plain = KeySchema::partition_only("a", KeyType::S).with_sort("b", KeyType::N);
        let mut schema = IndexSchema::from(plain.clone());
        assert_eq!(to_json(&schema), to_json(&plain));
        schema.sort.push(KeyAttribute::new("c", KeyType::B));
        let released: KeySchema = from_json(to_json(&schema).as_bytes()).unwrap();
        let golden = r#"[[{"name":"a","key_type":"S"}],[{"name":"b","key_type":"N"},{"name":"c","key_type":"B"}]]"#;
        assert_eq!(released, KeySchema::partition_only(format!("{golden:256}"), KeyType::B));
        assert!(released.validate().is_err());
        assert_eq!(from_json(to_json(&released).as_bytes()), Some(schema));
    }
}
