//! Checks that each write takes effect at most once.
//!
//! ```text
//!   client ─► put, value 17 ─► lost on its way ─► sent again ─► … in slot 40
//!                                  └─► in slot 38 after all: twice
//! ```
//!
//! Clients never store the same value twice, and a client or router may resend a request only if it had no effect.
//! So no item is ever chosen in two slots. The system group is exempt, because it sometimes rewrites identical
//! items. So are the keys of [transactions](super::transactions), which have a check of their own.

use std::collections::HashMap;

use forebay_core::ids::{GroupId, Slot};
use forebay_storage::store::ChosenEntry;

/// The writes that have taken effect.
#[derive(Debug, Default)]
pub(super) struct Once {
    chosen: HashMap<u128, (GroupId, Slot)>,
}

impl Once {
    /// A member holds this entry to be chosen.
    pub(super) fn applied(&mut self, entry: &ChosenEntry) -> Result<(), String> {
        let ChosenEntry { group, slot, digest, stores, .. } = *entry;
        if !stores || group == GroupId::SYSTEM {
            return Ok(());
        }
        let (first, at) = *self.chosen.entry(digest).or_insert((group, slot));
        if (first, at) == (group, slot) {
            return Ok(());
        }
        Err(format!(
            "a write has two effects: in slot {at} of group {first}, and in slot {slot} of group {group}"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_item_may_be_told_of_by_every_member_but_chosen_once() {
        let mut once = Once::default();
        let entry = |group, slot, digest, stores| {
            let (group, slot) = (GroupId(group), Slot(slot));
            let (key_digest, time_micros, effective_micros, key, item) = Default::default();
            ChosenEntry {
                group,
                slot,
                digest,
                stores,
                key_digest,
                time_micros,
                effective_micros,
                key,
                item,
            }
        };
        let mut is_fine = |entry| once.applied(&entry).is_ok();
        assert!(is_fine(entry(7, 3, 1, true)) && is_fine(entry(7, 3, 1, true)));
        assert!(is_fine(entry(7, 4, 2, false)) && is_fine(entry(7, 5, 2, false)), "deletes");
        assert!(!is_fine(entry(7, 6, 1, true)) && !is_fine(entry(8, 3, 1, true)));
    }
}
