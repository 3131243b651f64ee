//! Keeps a table closed on this shard until the system group has opened it.
//!
//! A member of a table that is being restored, or filled from another region, is created with the attribute [`CLOSED`]
//! in its stored description. So the table stays closed through restarts, splits and moves. The system group's leader
//! notifies the shards when it opens the table, and they remove the attribute. A shard that has missed the notice, or
//! has crashed before its next checkpoint, gets it again, because it keeps asking.

use forebay_core::ids::{ShardId, TableId};
use forebay_core::item::{Item, ItemRef};
use forebay_core::time::Nanos;

use super::Control;
use crate::cluster::{CLOSED, peer_of};
use crate::shard::groups::Groups;
use crate::shard::message::ShardMessage;
use crate::shard::request::Requests;

/// How often a shard asks about its closed tables.
const ASK_NANOS: u64 = 200 * Nanos::PER_MILLI;

impl Control {
    /// Asks the system group's leader about the closed tables. Returns when to run again.
    pub(in crate::shard) fn ask_about_closed(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        now: Nanos,
    ) -> Option<Nanos> {
        if groups.tables.closed.is_empty() || groups.stopping {
            return None;
        }
        if now >= self.ask_closed_at {
            self.ask_closed_at = now + ASK_NANOS;
            let leader = match groups.is_clustered() {
                true => groups.cluster().and_then(|replication| replication.mesh.roster.watcher()),
                false => Some(peer_of(0, ShardId(0))),
            };
            for table in groups.tables.closed.clone() {
                if groups.tables.get(table.0).is_err() {
                    groups.tables.closed.remove(&table);
                } else if let Some(leader) = leader {
                    let message = ShardMessage::StillClosed { table, from: groups.me() };
                    self.post(groups, requests, leader, message, now);
                }
            }
        }
        Some(self.ask_closed_at)
    }
}

impl Groups {
    pub(super) fn open_table(&mut self, id: TableId) {
        if !self.tables.closed.remove(&id) {
            return;
        }
        for (group, _) in self.tables.get(id.0).iter().flat_map(|table| table.partitions()) {
            let mut description = Item::from(ItemRef::trusted(self.store.groups.payload(group)));
            description.0.remove(CLOSED);
            self.store.groups.set_payload(group, description.to_bytes().expect("it has shrunk"));
        }
    }
}
