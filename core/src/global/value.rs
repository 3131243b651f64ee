//! The values of a global table.
//!
//! | bytes | field | meaning |
//! |---|---|---|
//! | 1 | kind | 255 an item, 254 a tombstone; an item's own first byte is 1 |
//! | 8 | time | of the [`Version`] |
//! | 8 | origin | of the version |
//! | the rest | content | the item, or in 8 bytes the time of the delete |
//!
//! Integers are little-endian. An item from before the table was global has no such header, and the lowest version.

use crate::digest::Digest;
use crate::item::ItemRef;

const ITEM: u8 = 255;
const TOMBSTONE: u8 = 254;
const HEADER_BYTES: usize = 17;

/// Orders the writes of one key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version {
    /// The timestamp of the write's record, in microseconds since 1970.
    pub time_micros: u64,
    /// The id of the replica's table that took the write.
    pub origin: u64,
}

/// What a [`Versioned`] holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Content<'a> {
    /// An encoded item.
    Item(&'a [u8]),
    /// The item was deleted. An expiry keeps the item's version, so that a renewal in any other region outranks it.
    Tombstone {
        /// The timestamp of the delete's record.
        deleted_micros: u64,
    },
}

/// An item or a tombstone, with the version that orders it across regions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Versioned<'a> {
    /// Decides between the values of two regions.
    pub version: Version,
    /// The item, or its tombstone.
    pub content: Content<'a>,
}

/// The item in a stored value of any table; None for a tombstone.
#[inline]
#[must_use]
pub fn item_of(value: &[u8]) -> Option<&[u8]> {
    match value {
        [ITEM | TOMBSTONE, ..] => Versioned::of(value).item(),
        _ => Some(value),
    }
}

/// The size by DynamoDB's rule that the header of a stored value's item states. The value may be any bytes.
#[must_use]
pub fn stated_size(value: &[u8]) -> Option<usize> {
    let item = if value.first() == Some(&ITEM) { value.get(HEADER_BYTES..)? } else { value };
    (item.len() >= crate::item::format::HEADER_BYTES).then(|| ItemRef::trusted(item).size_bytes())
}

impl<'a> Versioned<'a> {
    /// Reads a stored value.
    #[must_use]
    pub fn of(value: &'a [u8]) -> Versioned<'a> {
        let parse = || {
            let ([kind, header @ ..], rest) = value.split_first_chunk::<HEADER_BYTES>()?;
            let time_micros = u64::from_le_bytes(*header.first_chunk()?);
            let version =
                Version { time_micros, origin: u64::from_le_bytes(*header.last_chunk()?) };
            let content = match *kind {
                ITEM => Content::Item(rest),
                TOMBSTONE => {
                    Content::Tombstone { deleted_micros: u64::from_le_bytes(rest.try_into().ok()?) }
                }
                _ => return None,
            };
            Some(Versioned { version, content })
        };
        parse().unwrap_or(Versioned { version: Version::default(), content: Content::Item(value) })
    }

    /// Reads a value from another region. None unless its item is valid, and its times leave room for later ones.
    #[must_use]
    pub fn validate(value: &'a [u8]) -> Option<Versioned<'a>> {
        let it = Versioned::of(value);
        let has_valid_times = (it.version.time_micros..1 << 62).contains(&it.written_micros());
        (has_valid_times && it.item().is_none_or(|item| ItemRef::validate(item).is_ok()))
            .then_some(it)
    }

    /// None for a tombstone.
    #[must_use]
    pub fn item(&self) -> Option<&'a [u8]> {
        if let Content::Item(item) = self.content { Some(item) } else { None }
    }

    /// The timestamp of the record that wrote it. Watermarks and floors go by this time.
    #[must_use]
    pub fn written_micros(&self) -> u64 {
        match self.content {
            Content::Item(_) => self.version.time_micros,
            Content::Tombstone { deleted_micros } => deleted_micros,
        }
    }

    /// Whether it replaces `other`. The contents break ties, so all replicas keep the same of any two values.
    #[must_use]
    pub fn outranks(&self, other: &Versioned<'_>) -> bool {
        (self.version, self.content) > (other.version, other.content)
    }

    /// Its encoding with a hash in place of the item, by which regions compare their values for this key.
    #[must_use]
    pub fn hashed(self, key: &[u8]) -> Vec<u8> {
        let (hash, mut hashed) =
            (self.item().map(|item| Digest::of(key, item).to_bytes()), Vec::new());
        let content = hash.as_ref().map_or(self.content, |hash| Content::Item(hash));
        Versioned { content, ..self }.encode(&mut hashed);
        hashed
    }

    /// Replaces the contents of `to` with its encoding.
    pub fn encode(&self, to: &mut Vec<u8>) {
        to.clear();
        to.push(if self.item().is_some() { ITEM } else { TOMBSTONE });
        to.extend_from_slice(&self.version.time_micros.to_le_bytes());
        to.extend_from_slice(&self.version.origin.to_le_bytes());
        match self.content {
            Content::Item(item) => to.extend_from_slice(item),
            Content::Tombstone { deleted_micros } => {
                to.extend_from_slice(&deleted_micros.to_le_bytes())
            }
        }
    }
}
