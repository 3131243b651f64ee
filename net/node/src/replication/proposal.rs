//! The entries that change a group's rows, as the leader proposes them and followers receive them.

use forebay_core::changes;
use forebay_core::changes::feed::ArchiveRecord;
use forebay_core::changes::rows::Compound;
use forebay_core::entry::Write;
use forebay_core::paxos::Handle;
use forebay_core::retry::RetryRecord;
use forebay_core::space::Claim;
use forebay_storage::space::Runs;
use forebay_storage::store::{GroupOrdinal, Refused, Store};

/// A log entry that changes a group's rows.
#[derive(Clone, Copy, Debug)]
pub enum Proposal<'a> {
    /// A put or a delete.
    Write(Write<'a>),
    /// A compound entry.
    Record(ArchiveRecord<'a>),
    /// A record of the change queue.
    Queued(changes::Record<'a>),
}

impl Proposal<'_> {
    /// Whether any of the keys that it writes or copies is selected.
    #[inline]
    pub fn has_key(self, mut selects: impl FnMut(&[u8]) -> bool) -> bool {
        match self {
            Proposal::Write(write) => selects(write.key),
            Proposal::Record(record) => record.writes().any(|write| selects(write.key)),
            Proposal::Queued(record) => record.write().is_some_and(|write| selects(write.key)),
        }
    }

    /// Its claim to disk space, if it is staged now.
    #[inline]
    #[must_use]
    pub fn claim(self, store: &Store) -> Claim {
        store.memtable.claim().max(match self {
            Proposal::Write(write) => Claim::of_write(write),
            Proposal::Record(record) => Claim::of_record(Compound::Feed(record)),
            Proposal::Queued(record) => Claim::of_record(Compound::Queue(record)),
        })
    }

    /// The contiguous blocks that its largest row needs.
    pub(super) fn run_blocks(self) -> u64 {
        let runs = match self {
            Proposal::Write(Write { key, item }) => Runs::of(key, item),
            Proposal::Record(record) => Runs::of(&[], Some(record.bytes())),
            Proposal::Queued(record) => Runs::of(&[], Some(record.bytes())),
        };
        runs.longest()
    }

    /// Its size, for flow control.
    #[inline]
    pub(super) fn bytes(self) -> usize {
        match self {
            Proposal::Write(Write { key, item }) => key.len() + item.map_or(0, <[u8]>::len),
            Proposal::Record(record) => record.bytes().len(),
            Proposal::Queued(record) => record.bytes().len(),
        }
    }

    /// Bytes of the items that it stores or copies; None if it has none.
    #[inline]
    pub(super) fn item_bytes(self) -> Option<usize> {
        match self {
            Proposal::Write(write) => write.item.map(<[u8]>::len),
            Proposal::Queued(record) => record.write()?.item.map(<[u8]>::len),
            Proposal::Record(record) => {
                record.writes().filter_map(|write| Some(write.item?.len())).reduce(|a, b| a + b)
            }
        }
    }

    #[inline]
    pub(super) fn stage(
        self,
        store: &mut Store,
        group: GroupOrdinal,
        retry_record: Option<RetryRecord<'_>>,
    ) -> Result<Handle, Refused> {
        let handle = match self {
            Proposal::Write(Write { key, item }) => store.stage(group, key, item),
            Proposal::Record(record) => store.stage_record(group, Compound::Feed(record)),
            Proposal::Queued(record) => store.stage_record(group, Compound::Queue(record)),
        }?;
        let added = retry_record
            .map_or(Ok(()), |it| store.memtable.stage_retry_record(handle, it, &store.wal));
        added.map(|()| handle).inspect_err(|_| store.discard(handle))
    }
}
