//! How JSON bodies write the types of `forebay_core`, for `#[serde(with)]`.

pub(crate) use forebay_core::keyring::{from_hex, to_hex};
use serde::de::{DeserializeOwned, Error};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("maps have text or numbers as keys")
}

pub(crate) fn decode<T: DeserializeOwned>(path: &str, body: &[u8]) -> Result<T, crate::Error> {
    serde_json::from_slice(body).map_err(|_| crate::Error::malformed(path))
}

pub(crate) fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// A key range in a list.
#[derive(Serialize, Deserialize)]
pub(crate) struct Keys(#[serde(with = "range")] pub(crate) forebay_core::routing::KeyRange);

/// The first key and the end, in hexadecimal; the end is null if the range has none.
pub(crate) mod range {
    use forebay_core::routing::{KeyRange, Separator};

    use super::*;

    pub(crate) fn serialize<S: Serializer>(range: &KeyRange, to: S) -> Result<S::Ok, S::Error> {
        let hex = |separator: &Separator| to_hex(separator.as_bytes());
        (hex(range.first()), range.end().map(hex)).serialize(to)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<KeyRange, D::Error> {
        let (first, end) = <(String, Option<String>)>::deserialize(from)?;
        let invalid = || D::Error::custom("invalid key range");
        let separator = |text: String| {
            from_hex(&text).and_then(|bytes| Separator::from_bytes(&bytes)).ok_or_else(invalid)
        };
        KeyRange::new(separator(first)?, end.map(separator).transpose()?).ok_or_else(invalid)
    }

    /// The range in messages, which reach logs. It has only the boundaries' hashes, because an item's key may follow.
    pub(crate) fn text(range: &KeyRange) -> String {
        let hash = |at: &Separator| format!("{:?}", Separator::before_hash(at.hash()));
        match (hash(range.first()).as_str(), range.end().map(hash)) {
            ("", None) => "all keys".to_owned(),
            ("", Some(end)) => format!("the keys below {end}"),
            (first, None) => format!("the keys from {first}"),
            (first, Some(end)) => format!("the keys from {first} to {end}"),
        }
    }

    #[test]
    fn a_message_has_no_key_of_a_boundary() {
        let first = Separator::from_bytes(b"\x80\0\0\0\0\0\0\x01key").unwrap();
        assert_eq!(text(&KeyRange::new(first, None).unwrap()), "the keys from 8000000000000001");
    }
}

/// 32 hexadecimal digits.
pub(crate) mod digest {
    use forebay_core::digest::Digest;

    use super::*;

    pub(crate) fn serialize<S: Serializer>(digest: &Digest, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(digest)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Digest, D::Error> {
        u128::from_str_radix(&String::deserialize(from)?, 16).map(Digest).map_err(D::Error::custom)
    }
}
