//! A zone that is lost, flaps and returns.

use super::Script;

impl Script<'_> {
    pub(super) fn lose_zone(&mut self) -> Option<()> {
        Some(())
    }
}
