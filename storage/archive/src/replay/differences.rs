//! The items that differ between two states of one key range, for incremental exports and rollbacks.

use forebay_core::global::item_of;

use super::Items;
use crate::error::Error;

/// A key whose item has changed.
#[derive(Debug, PartialEq, Eq)]
pub struct Difference {
    /// The encoded key.
    pub key: Vec<u8>,
    /// The encoded item in the earlier state.
    pub old: Option<Vec<u8>>,
    /// In the later one.
    pub new: Option<Vec<u8>>,
    /// The time of its last write, unless the later state has that only in a snapshot or a base.
    pub written_micros: Option<u64>,
}

impl Items {
    /// Reads about one batch of both streams, and returns the keys in which they differ. None at their end.
    pub async fn next_differences(
        &mut self,
        earlier: &mut Items,
    ) -> Result<Option<Vec<Difference>>, Error> {
        let (mut differences, mut bytes) = (Vec::new(), 0);
        let [mut key, mut old, mut new] = [const { Vec::new() }; 3];
        while bytes < self.batch_bytes {
            self.snapshot.fill().await?;
            earlier.snapshot.fill().await?;
            let Some(least) = self.next_key().into_iter().chain(earlier.next_key()).min() else {
                break;
            };
            least.clone_into(&mut key);
            earlier.merge_key(&key, &mut old)?;
            let written_micros = self.merge_key(&key, &mut new)?;
            bytes += key.len() + old.len() + new.len();
            let [old, new] = [&old, &new].map(|it| item_of(it).filter(|it| !it.is_empty()));
            if old != new {
                differences.push(Difference {
                    key: key.clone(),
                    old: old.map(Vec::from),
                    new: new.map(Vec::from),
                    written_micros,
                });
            }
        }
        Ok((bytes > 0).then_some(differences))
    }
}
