//! Pauses of the clients, and heartbeats that must hide no chosen write (**Rule (idle)**).

use std::collections::BTreeMap;
use std::rc::Rc;

use forebay_archive::Archive;
use forebay_core::ids::GroupId;
use forebay_core::time::Nanos;

use super::{CLUSTER, SECOND, finish};
use crate::process::{Host, unix_micros};
use crate::world::World;

/// With `--idle`, clients write only at the start of each period, until the faults end.
const PERIOD_NANOS: u64 = 14 * SECOND;
const BUSY_NANOS: u64 = 3 * SECOND;

/// Until when heartbeats have vouched, by group and the time of its last record. A later leader may break any of them.
pub(super) type Vouched = BTreeMap<(GroupId, u64), u64>;

impl World {
    pub(super) fn check_heartbeats(&mut self) -> Result<(), String> {
        self.work.is_paused =
            self.options.idle && self.now < self.healed_at && self.now % PERIOD_NANOS > BUSY_NANOS;
        let (Some(archiving), Some(table)) = (&mut self.archiving, &self.work.table) else {
            return Ok(());
        };
        let host = Host::new(0, Rc::clone(&archiving.shared), 0, Nanos(0), unix_micros(self.now));
        let archive = Archive::new(Rc::new(archiving.objects.clone()), Rc::new(host));
        let heartbeats = finish(archive.heartbeats(CLUSTER, 0)).map_err(|it| it.to_string())?;
        for idle in heartbeats.of(table.id.0).filter(|it| it.until_micros > it.mark.time_micros) {
            let known = archiving
                .vouched
                .entry((GroupId(idle.run.group), idle.mark.time_micros))
                .or_default();
            *known = idle.until_micros.max(*known);
        }
        self.stats.idle_periods = archiving.vouched.len() as u64;
        for (&(group, after_micros), &until_micros) in &archiving.vouched {
            if let Some(slot) = archiving.chosen.write_between(group, after_micros, until_micros) {
                return Err(format!("a heartbeat hides the write of group {group} at slot {slot}"));
            }
        }
        Ok(())
    }
}
