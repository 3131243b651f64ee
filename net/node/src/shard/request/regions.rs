//! What another region's certificate allows: finding the shards, and replicating the tables that it has a replica of.

use forebay_core::global::Regions;
use forebay_core::ids::GroupId;
use forebay_core::message::{
    ArchivedAdminRequest, ArchivedCatalogRequest, ArchivedChangeRequest, ArchivedGlobalRequest,
    ArchivedPartitionRequest, ErrorCode, Kind,
};
use forebay_storage::store::GroupOrdinal;

use super::dispatch::message;
use crate::admin::{AdminCommand, Right};
use crate::refusal::Refusal;
use crate::shard::groups::Groups;

fn regions_of(groups: &Groups, group: GroupOrdinal) -> Option<&Regions> {
    groups.queue(group)?.config().regions()
}

/// Whether the partition's table has a replica in `region`.
pub(in crate::shard) fn is_shared(groups: &Groups, group: GroupOrdinal, region: &str) -> bool {
    regions_of(groups, group).is_some_and(|it| it.peers().any(|(peer, _)| peer == region))
}

/// The handlers check the rest: a greeting's sender, and which partitions a list shows.
pub(super) fn authorize(
    groups: &Groups,
    region: &str,
    kind: Kind,
    payload: &[u8],
) -> Result<(), Refusal> {
    let is_allowed = match kind {
        Kind::DescribeNode => true,
        Kind::Admin => {
            let command = &message::<ArchivedAdminRequest<'_>>(payload)?.command;
            let command = AdminCommand::from_json(command);
            command.is_ok_and(|it| it.operation().right == Right::Region)
        }
        Kind::Change => match message::<ArchivedChangeRequest>(payload)? {
            ArchivedChangeRequest::Catalog(ArchivedCatalogRequest::Greet { .. })
            | ArchivedChangeRequest::List { .. }
            | ArchivedChangeRequest::ListFrom { .. } => true,
            ArchivedChangeRequest::Partition(group, ArchivedPartitionRequest::Global(request)) => {
                // The sender lists the partitions again, which loads a new leader's configuration.
                let group = groups.running(GroupId(group.to_native()));
                let group = group.filter(|it| is_shared(groups, *it, region));
                let regions = regions_of(groups, group.ok_or_else(Refusal::not_here)?);
                match request.get() {
                    ArchivedGlobalRequest::Replicate { peer, .. } => {
                        regions.and_then(|it| it.region_of(peer.to_native())) == Some(region)
                    }
                    ArchivedGlobalRequest::Hashes { .. } | ArchivedGlobalRequest::Sums { .. } => {
                        true
                    }
                    ArchivedGlobalRequest::Ship { .. } | ArchivedGlobalRequest::Copied { .. } => {
                        false
                    }
                }
            }
            _ => false,
        },
        _ => false,
    };
    let words = "a region's certificate allows only the replication of its global tables";
    is_allowed.then_some(()).ok_or_else(|| Refusal::constant(ErrorCode::AccessDenied, words))
}
