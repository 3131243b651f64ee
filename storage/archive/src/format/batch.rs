//! Items in ascending key order: a chunk's body, and what a replay yields. Each item is:
//!
//! | offset | bytes | field |
//! |---|---|---|
//! | 0 | 2 | n |
//! | 2 | 4 | m |
//! | 6 | n | the encoded key |
//! | 6 + n | m | the encoded item |

use forebay_core::key::KeyRef;

use super::take;

const HEADER_BYTES: usize = 6;

/// Items in ascending key order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Batch(Vec<u8>);

impl Batch {
    /// None unless the body has at least one item, and its keys are valid and ascend.
    #[must_use]
    pub fn parse(body: Vec<u8>) -> Option<Batch> {
        let (batch, mut offset) = (Batch(body), 0);
        let mut previous: &[u8] = &[];
        while offset < batch.0.len() || offset == 0 {
            let (key, _) = batch.next_at(&mut offset)?;
            (KeyRef::validate(key).is_ok() && previous < key).then_some(())?;
            previous = key;
        }
        Some(batch)
    }

    /// Its encoding.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }

    pub(crate) fn into_bytes(self) -> Vec<u8> {
        self.0
    }

    /// Each encoded key with its encoded item.
    pub fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let mut offset = 0;
        std::iter::from_fn(move || self.next_at(&mut offset))
    }

    /// Appends an item whose key is above all others.
    pub fn push(&mut self, key: &[u8], item: &[u8]) {
        self.0.extend_from_slice(&(key.len() as u16).to_le_bytes());
        self.0.extend_from_slice(&(item.len() as u32).to_le_bytes());
        self.0.extend_from_slice(key);
        self.0.extend_from_slice(item);
    }

    /// The item at `offset`, which moves to the next one.
    pub(crate) fn next_at(&self, offset: &mut usize) -> Option<(&[u8], &[u8])> {
        let mut rest = &self.0[*offset..];
        let key_bytes = usize::from(u16::from_le_bytes(take(&mut rest)?));
        let item_bytes = u32::from_le_bytes(take(&mut rest)?) as usize;
        let found = (rest.split_off(..key_bytes)?, rest.split_off(..item_bytes)?);
        *offset += HEADER_BYTES + key_bytes + item_bytes;
        Some(found)
    }
}
