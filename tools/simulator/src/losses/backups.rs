//! Backups that are requested just before their table is deleted.

use super::Script;

impl Script<'_> {
    pub(super) fn back_up_and_delete(&mut self) -> Option<()> {
        Some(())
    }
}
