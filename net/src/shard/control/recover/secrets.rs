//! Carries the access keys and pairings from an old replica of the system group to its successor on the same shard.

use forebay_storage::store::{GroupOrdinal, Read};

use super::{later, write};
use crate::recover::{Bytes, CatalogImage, RecoverAnswer};
use crate::refusal::Refusal;
use crate::shard::groups::Groups;

/// The rows with secrets, as they are stored.
#[derive(Default)]
pub(super) struct KeptSecrets(Vec<(Bytes, Bytes)>);

impl std::fmt::Debug for KeptSecrets {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("KeptSecrets")
    }
}

impl KeptSecrets {
    pub(super) fn keep(&mut self, groups: &mut Groups, group: GroupOrdinal) -> RecoverAnswer {
        self.0.clear();
        for key in CatalogImage::secret_keys().map(|it| it.as_bytes().to_vec()) {
            match groups.store.get(group, &key) {
                Read::Item(item) => self.0.push((Bytes(key), Bytes(item.to_vec()))),
                Read::Absent => {}
                Read::Damaged => return RecoverAnswer::Corrupt,
                Read::Wait(page) => {
                    groups.store.fetch(page);
                    return later("its disk");
                }
            }
        }
        RecoverAnswer::Done
    }

    /// The rows stay in memory, because the command may repeat the step.
    pub(super) fn write(
        &self,
        groups: &mut Groups,
        group: GroupOrdinal,
    ) -> Result<RecoverAnswer, Refusal> {
        Ok(match write(groups, group, &self.0)? {
            RecoverAnswer::Written(count) if count == self.0.len() => RecoverAnswer::Done,
            _ => later("its disk"),
        })
    }
}
