//! The errors of opening a shard's storage.

use forebay_core::ids::{GroupId, Lsn, ShardId, Slot};

use super::super::StoreFailure;
use crate::block::DiskError;
use crate::cache::ReadError;
use crate::log::{KnownBy, LogDamage, LogFailed, ScanError};
use crate::space::SpaceError;
use crate::superblock::SuperblockError;

/// Why a shard's storage could not be opened. The files are as they were.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Neither superblock is valid, or they are newer than this program.
    #[error(transparent)]
    Superblock(#[from] SuperblockError),
    /// The superblocks are blank but the log is not: they were lost. Restore the pages file.
    #[error("both superblocks are blank, but the log holds {log_bytes} bytes of batches")]
    SuperblocksLost {
        /// What the log holds.
        log_bytes: u64,
    },
    /// The files belong to another node: the directory was put together from two.
    #[error("the pages file belongs to node {found:032x}, the directory to {expected:032x}")]
    Foreign {
        /// The directory's node.
        expected: u128,
        /// The file's.
        found: u128,
    },
    /// The log's geometry is not the configured one.
    #[error("the log was made of {segments} segments of {segment_bytes} bytes; configure these")]
    Geometry {
        /// As made.
        segments: u32,
        /// As made.
        segment_bytes: u64,
    },
    /// The space map is lost or damaged.
    #[error(transparent)]
    Space(#[from] SpaceError),
    /// A page of the catalog is damaged or unreadable.
    #[error("the catalog: {0}")]
    Catalog(#[from] ReadError),
    /// A catalog entry is not one.
    #[error("the catalog has an entry that cannot be read")]
    CatalogEntry,
    /// The log is damaged or unreadable.
    #[error(transparent)]
    Log(#[from] ScanError),
    /// The log's end is gone, and no peer has its entries. Restore the whole directory as it was at
    /// one moment, or go on without.
    #[error(
        "{damage}; acknowledged writes are missing, and nothing was changed; restore the entire data \
         directory from a consistent backup, and check the device{}",
        way_on(*shard, damage.known_by)
    )]
    EndLost {
        /// Whose log.
        shard: ShardId,
        /// From where to where.
        damage: LogDamage,
    },
    /// The marks cannot be written, and what they say of the log's reach would not be true any more. Without
    /// them the whole log is searched.
    #[error(
        "the shard's marks cannot be written: {0}; check the device; to continue without them, delete \
         the shard's file `marks` in the data directory and start again"
    )]
    Marks(#[source] DiskError),
    /// A group's slots in the log have a gap: damage that no checksum shows. Slot 0, which is the
    /// group's creation, is expected if nothing is known of the group.
    #[error(
        "group {group}: the log has slot {found} where {expected} must follow; check the device, back up \
         the data directory, and see `forebay recover --help`"
    )]
    Gap {
        /// The group.
        group: GroupId,
        /// The next slot.
        expected: Slot,
        /// The slot found.
        found: Slot,
    },
    /// A record's checksum is right, but it says what no writer of this version writes. Nothing was
    /// changed: run the program that wrote it, or restore the node from its peers or a copy.
    #[error(
        "the log's record at lsn {lsn} (group {group}, slot {slot}, kind {kind}, {payload_bytes} bytes) \
         has a valid checksum but cannot be decoded: another binary wrote it, or this one has a bug; run \
         the binary that wrote it, or restore the data directory from a backup"
    )]
    Record {
        /// Of the record.
        lsn: Lsn,
        /// As it says.
        group: GroupId,
        /// As it says.
        slot: Slot,
        /// As it says; see [`RecordKind`](crate::log::RecordKind).
        kind: u8,
        /// Bytes that could not be decoded.
        payload_bytes: usize,
    },
    /// The pages file is shorter than its superblock says, or its end cannot be read. Restore it;
    /// nothing was changed.
    #[error(
        "the pages file should have {file_blocks} blocks, but its last one cannot be read: {error}; \
         check the device, or restore the file"
    )]
    PagesLength {
        /// As the superblock says.
        file_blocks: u64,
        /// What reading the last one came to.
        error: DiskError,
    },
    /// The entries of the log need more memory than there is.
    #[error("the log's entries do not fit the memory given: raise it to at least {bytes} bytes")]
    Memory {
        /// An estimate that suffices.
        bytes: u64,
    },
    /// The log is damaged, and there is no room to write down that the shard's members are lost: free
    /// disk space, then start again.
    #[error(
        "the WAL is corrupt, and the disk has no room for the checkpoint that records the lost members: \
         free some space"
    )]
    NoRoomForLoss,
    /// The log is full, and a checkpoint cannot make room for the records that give groups their members: free
    /// disk space, then start again.
    #[error(
        "the WAL is full, and the disk has no room for the checkpoint that would empty it: free some \
         space"
    )]
    NoRoomForMembers,
    /// The store failed while it wrote what it needs to begin: look at the device, then try again.
    #[error(transparent)]
    Failed(StoreFailure),
    /// The device failed.
    #[error("the pages file: {0}")]
    Disk(#[from] DiskError),
    /// The log's opening block could not be written: look at the device, then try again.
    #[error(transparent)]
    LogWrite(#[from] LogFailed),
    /// Memory for the page cache could not be had: lower it.
    #[error("memory for the page cache: {0}")]
    Cache(std::io::Error),
}

impl OpenError {
    /// Whether the drive is the likely cause, and not the configuration or the binary.
    #[must_use]
    pub fn blames_drive(&self) -> bool {
        use OpenError::{Cache, Foreign, Geometry, Memory, Record};
        !matches!(self, Cache(_) | Foreign { .. } | Geometry { .. } | Memory { .. } | Record { .. })
    }
}

/// What an operator may do who has no copy.
fn way_on(shard: ShardId, known_by: KnownBy) -> String {
    match known_by {
        KnownBy::Marks => format!(
            "; to continue without these writes, delete shard-{shard}/marks in the data directory and \
             start again"
        ),
        _ => String::new(),
    }
}
