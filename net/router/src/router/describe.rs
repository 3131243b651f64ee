//! The table descriptions that a router gives clients of any version. They show a single node, whose shards are the
//! router's threads.
//!
//! A description keeps the table's schema, hash seed and ranges. Its epochs are 0, which shards do not check, so
//! partitions can split without the client knowing. It omits members and nodes, so the client sends every request
//! to the router.

use forebay_core::ids::ShardId;
use forebay_core::item::ItemRef;
use forebay_core::message::{ArchivedTableReply, TableReply};
use forebay_core::table::TableDescription;

use super::batch::payload_of;
use super::keys::message;
use crate::machine::SendBuf;

/// The table that a node's answer describes; None if this program cannot read it.
pub(super) fn described(payload: &[u8]) -> Option<TableDescription> {
    let reply = message::<ArchivedTableReply<'_>>(payload).ok()?;
    TableDescription::from_item(ItemRef::validate(reply.description.get()).ok()?).ok()
}

/// The answer that a client gets instead.
pub(super) fn for_clients(mut table: TableDescription, threads: usize) -> SendBuf {
    for (index, partition) in table.partitions.iter_mut().enumerate() {
        partition.shard = ShardId((index % threads) as u16);
        (partition.founders, partition.members, partition.epoch) = (Default::default(), None, 0);
    }
    let description = table.to_item().to_bytes().expect("it is smaller than what it is made of");
    payload_of(&TableReply { description: &description })
}
