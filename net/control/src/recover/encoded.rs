//! Serializes binary values, such as keys and partition records, as Base64 strings in JSON.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use forebay_core::paxos::ConfigurationAt;
use forebay_core::routing::{KeyRange, PartitionRecord, Separator};
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The bytes of a key or a value, serialized as a Base64 string.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bytes(#[serde(with = "self")] pub Vec<u8>);

pub(super) trait Encoded: Sized {
    fn encode(&self) -> Vec<u8>;
    fn decode(bytes: Vec<u8>) -> Option<Self>;
}

pub(super) fn serialize<S: Serializer>(value: &impl Encoded, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_str(&BASE64_STANDARD.encode(value.encode()))
}

pub(super) fn deserialize<'de, T: Encoded, D: Deserializer<'de>>(from: D) -> Result<T, D::Error> {
    let bytes = BASE64_STANDARD.decode(String::deserialize(from)?).map_err(D::Error::custom)?;
    T::decode(bytes).ok_or_else(|| D::Error::custom("malformed binary value"))
}

impl Encoded for Vec<u8> {
    fn encode(&self) -> Vec<u8> {
        self.clone()
    }

    fn decode(bytes: Vec<u8>) -> Option<Self> {
        Some(bytes)
    }
}

impl Encoded for PartitionRecord {
    fn encode(&self) -> Vec<u8> {
        self.to_bare_bytes()
    }

    fn decode(bytes: Vec<u8>) -> Option<Self> {
        PartitionRecord::from_bare_bytes(&bytes)
    }
}

/// A key range is encoded as the first key's length in two bytes, then the first key, and then the end key if there is
/// one.
impl Encoded for KeyRange {
    fn encode(&self) -> Vec<u8> {
        let (first, end) = (self.first().as_bytes(), self.end().map(Separator::as_bytes));
        [&(first.len() as u16).to_le_bytes(), first, end.unwrap_or_default()].concat()
    }

    fn decode(bytes: Vec<u8>) -> Option<Self> {
        let (length, keys) = bytes.split_first_chunk()?;
        let (first, end) = keys.split_at_checked(u16::from_le_bytes(*length).into())?;
        let end = if end.is_empty() { None } else { Some(Separator::from_bytes(end)?) };
        KeyRange::new(Separator::from_bytes(first)?, end)
    }
}

impl Encoded for Vec<ConfigurationAt> {
    fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.iter().for_each(|it| it.encode(&mut bytes));
        bytes
    }

    fn decode(bytes: Vec<u8>) -> Option<Self> {
        let (mut all, mut rest) = (Vec::new(), &bytes[..]);
        while !rest.is_empty() {
            let (next, length) = ConfigurationAt::decode_prefix(rest)?;
            all.push(next);
            rest = &rest[length..];
        }
        Some(all)
    }
}
