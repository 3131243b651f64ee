//! Carries the access keys, policies and pairings from an old replica of the system group to its successor on the same shard.

use std::ops::Bound;

use forebay_core::message::ErrorCode;
use forebay_dynamodb::auth::Change;
use forebay_storage::store::{GroupOrdinal, RangeEnd, Read, Visit};

use super::{System, later, write};
use crate::cluster::security::encryption::Credentials;
use crate::recover::{Bytes, CatalogImage, RecoverAnswer};
use crate::refusal::Refusal;
use crate::shard::groups::Groups;

/// The rows with secrets, as they are stored.
#[derive(Default)]
pub(super) struct KeptSecrets {
    rows: Vec<(Bytes, Bytes)>,
    /// The rows that earlier repetitions of the step have proposed.
    written: usize,
}

impl std::fmt::Debug for KeptSecrets {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("KeptSecrets")
    }
}

impl KeptSecrets {
    pub(super) fn keep(&mut self, groups: &mut Groups, group: GroupOrdinal) -> RecoverAnswer {
        *self = KeptSecrets::default();
        for key in CatalogImage::secret_keys().map(|it| it.as_bytes().to_vec()) {
            match groups.store.get(group, &key, &mut Vec::new()) {
                Read::Item(item) => self.rows.push((Bytes(key), Bytes(item.to_vec()))),
                Read::Absent => {}
                Read::Damaged => return RecoverAnswer::Corrupt,
                Read::Wait(page) => {
                    groups.store.fetch(page);
                    return later("its disk");
                }
            }
        }
        let [first, end] = ["", "~"].map(CatalogImage::access_key);
        let (from, to) = (Bound::Included(first.as_bytes()), Bound::Excluded(end.as_bytes()));
        let end = groups.store.range(group, from, to, false, &mut |key, item| {
            self.rows.push((Bytes(key.to_vec()), Bytes(item.to_vec())));
            Visit::Continue
        });
        match end {
            RangeEnd::Wait(page) => {
                groups.store.fetch(page);
                later("its disk")
            }
            RangeEnd::Damaged => RecoverAnswer::Corrupt,
            _ => RecoverAnswer::Done,
        }
    }

    /// The rows stay in memory, because the command may repeat the step.
    pub(super) fn write(
        &mut self,
        groups: &mut Groups,
        group: GroupOrdinal,
    ) -> Result<RecoverAnswer, Refusal> {
        if let RecoverAnswer::Written(count) = write(groups, group, &self.rows[self.written..])? {
            self.written += count;
        }
        if self.written < self.rows.len() {
            return Ok(later("its disk"));
        }
        self.written = 0;
        Ok(RecoverAnswer::Done)
    }
}

impl System {
    /// Proposes those archived entries of the access list that are newer than the stored ones.
    pub(super) fn restore_access(
        &self,
        groups: &mut Groups,
        group: GroupOrdinal,
        changes: &[Change],
    ) -> Result<RecoverAnswer, Refusal> {
        let ([keys, _], mut rows) = (CatalogImage::secret_keys(), Vec::new());
        for change in changes {
            let (own, mut stored) = (CatalogImage::access_key(&change.name), [None, None]);
            for (key, known) in [&keys, &own].into_iter().zip(&mut stored) {
                match groups.store.get(group, key.as_bytes(), &mut Vec::new()) {
                    Read::Item(item) => *known = crate::cluster::read(key.as_bytes(), item),
                    Read::Absent | Read::Damaged => {}
                    Read::Wait(page) => {
                        groups.store.fetch(page);
                        return Ok(later("its disk"));
                    }
                }
            }
            let item = Credentials::restored_change(&self.encryption, stored, change);
            let item = item.map_err(|words| Refusal::new(ErrorCode::InvalidRequest, words))?;
            rows.extend(item.map(|item| (Bytes(own.as_bytes().to_vec()), Bytes(item))));
        }
        Ok(match write(groups, group, &rows)? {
            RecoverAnswer::Written(count) if count == rows.len() => RecoverAnswer::Done,
            _ => later("its disk"),
        })
    }
}
