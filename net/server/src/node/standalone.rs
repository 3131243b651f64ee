//! Runs a standalone node, and maps any node's errors to exit codes and advice.

use forebay_net::node::config::NodeConfig;
use forebay_net::node::{Node, NodeError};
use forebay_storage::block::DiskError;
use forebay_storage::directory::DataDirectory;
use forebay_storage::log::ScanError;
use forebay_storage::space::SpaceError;
use forebay_storage::store::OpenError;
use forebay_storage::superblock::SuperblockError;

use crate::exit::{Exit, Failure};
use crate::node::lifecycle::Running;

/// Starts the shards on the directory.
pub fn start(config: NodeConfig, directory: DataDirectory) -> Result<Box<dyn Running>, Failure> {
    let node = Node::start(&config, directory)?;
    Ok(Box::new(node))
}

impl Running for Node {
    fn nodes(&self) -> Vec<&Node> {
        vec![self]
    }

    fn reload(&mut self) -> Option<Result<(), Failure>> {
        Some(Node::reload_certificates(self)?.map_err(Failure::from))
    }

    fn failure(&mut self) -> Option<Failure> {
        Node::failure(self).map(Failure::from)
    }

    fn stop(self: Box<Self>) -> Result<(), Failure> {
        Ok(Node::stop(*self)?)
    }
}

impl From<NodeError> for Failure {
    fn from(error: NodeError) -> Failure {
        let exit = match error {
            NodeError::Ring(error) => return error.into(),
            NodeError::Directory(error) => return error.into(),
            NodeError::Control(error) => return error.into(),
            NodeError::Tls(error) => return (*error).into(),
            NodeError::Open { ref source, .. } => exit_of_open(source),
            NodeError::Unreadable { .. } | NodeError::Rights { .. } => Exit::Damage,
            NodeError::Thread(_) | NodeError::Stuck { .. } | NodeError::Maintenance(_) => {
                Exit::Other
            }
            NodeError::ShardFailed { .. } => Exit::ShardFailed,
        };
        let mut message = error.to_string();
        if let NodeError::Open { source, .. } = &error
            && let Some(advice) = advice(source)
        {
            message.push_str(". Nothing was changed. ");
            message.push_str(advice);
        }
        Failure::new(exit, message)
    }
}

/// What to do about corrupt data, where the error does not say so itself.
fn advice(error: &OpenError) -> Option<&'static str> {
    match error {
        OpenError::Log(ScanError::Damage(_)) => Some(
            "Restore the data directory from a backup. Without a backup, `forebay recover` \
             reports what is readable, and with --yes keeps that",
        ),
        OpenError::Foreign { .. } => {
            Some("The directory mixes files of two nodes: restore each node's whole directory")
        }
        OpenError::Superblock(error) if !matches!(error, SuperblockError::NewerVersion { .. }) => {
            Some(REJOIN_OR_RESTORE)
        }
        OpenError::SuperblocksLost { .. }
        | OpenError::Space(SpaceError::BitmapLost { .. } | SpaceError::Digest { .. })
        | OpenError::Catalog(_)
        | OpenError::CatalogEntry
        | OpenError::Gap { .. } => Some(REJOIN_OR_RESTORE),
        _ => None,
    }
}

const REJOIN_OR_RESTORE: &str = "If the node belongs to a cluster that is running without it, move its data directory away \
     and start it with an empty one: it rejoins as a new node, and gets its data from the others. \
     If it is standalone, restore the whole directory from one backup. Also check the disk, which \
     has lost data";

fn exit_of_open(error: &OpenError) -> Exit {
    match error {
        OpenError::Superblock(SuperblockError::NewerVersion { .. })
        | OpenError::Log(ScanError::Newer { .. }) => Exit::Newer,
        OpenError::Superblock(_)
        | OpenError::SuperblocksLost { .. }
        | OpenError::Foreign { .. }
        | OpenError::CatalogEntry
        | OpenError::Catalog(_)
        | OpenError::Gap { .. }
        | OpenError::Record { .. }
        | OpenError::PagesLength { .. }
        | OpenError::EndLost { .. }
        | OpenError::Log(ScanError::Damage(_)) => Exit::Damage,
        OpenError::Space(error) => match error {
            SpaceError::DiskFull { .. } => Exit::DiskFull,
            _ => Exit::Damage,
        },
        OpenError::Geometry { .. } | OpenError::Memory { .. } => Exit::Usage,
        OpenError::Disk(DiskError { errno: libc::ENOSPC | libc::EDQUOT })
        | OpenError::NoRoomForLoss
        | OpenError::NoRoomForMembers => Exit::DiskFull,
        OpenError::Disk(_)
        | OpenError::Marks(_)
        | OpenError::Failed(_)
        | OpenError::Cache(_)
        | OpenError::Log(ScanError::Read { .. } | ScanError::Flush { .. })
        | OpenError::LogWrite(_) => Exit::Other,
    }
}
