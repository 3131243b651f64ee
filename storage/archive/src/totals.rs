//! Sums up items, so that two sets of them can be compared.

use forebay_core::digest::Digest;
use serde::{Deserialize, Serialize};

use crate::format::json;

/// The size and digest of a set of items.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Totals {
    /// How many.
    pub items: u64,
    /// Of their encoded keys and items.
    pub bytes: u64,
    /// Their content digest.
    #[serde(with = "json::digest")]
    pub digest: Digest,
}

impl Totals {
    /// Counts one more item, and returns its digest.
    pub fn add(&mut self, key: &[u8], item: &[u8]) -> Digest {
        let digest = Digest::of(key, item);
        self.count(key, item, digest);
        digest
    }

    pub(crate) fn count(&mut self, key: &[u8], item: &[u8], digest: Digest) {
        self.items += 1;
        self.bytes += (key.len() + item.len()) as u64;
        self.digest += digest;
    }
}

impl std::ops::Add for Totals {
    type Output = Totals;

    fn add(self, other: Totals) -> Totals {
        Totals {
            items: self.items + other.items,
            bytes: self.bytes + other.bytes,
            digest: self.digest + other.digest,
        }
    }
}

impl std::ops::Sub for Totals {
    type Output = Totals;

    fn sub(self, other: Totals) -> Totals {
        Totals {
            items: self.items - other.items,
            bytes: self.bytes - other.bytes,
            digest: self.digest - other.digest,
        }
    }
}
