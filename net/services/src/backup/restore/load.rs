//! Loads items with pipelined batches into a table that is being restored and is still closed to clients. Afterwards,
//! reads the digest of the table's items.

use std::cell::RefCell;
use std::pin::pin;
use std::rc::Rc;

use forebay_core::digest::Digest;
use forebay_core::key::KeyRef;
use forebay_core::message::{
    BatchOperation, BatchWriteRequest, ErrorCause, ErrorCode, RestoreRequest, ScanRequest,
};
use forebay_core::table::{TableDescription, split_evenly};
use forebay_dynamodb::backup::{BackupError, BackupFault};
use forebay_dynamodb::restore::{LOAD_ITEMS_MAX, RestoreCommand};
use futures_util::future::{Either, select, try_join_all};
use futures_util::{Stream, StreamExt as _, TryStreamExt as _};

use super::job::{Lease, Prefix};
use crate::backup::system::{Backoff, unexpected};
use crate::backup::{Result, SystemClient};
use crate::runtime::{CallError, Reply, Request};

/// The size in bytes at which a batch is complete. The item that makes the batch reach this size is still part of the
/// batch.
const BATCH_BYTES: usize = 128 * 1024;
/// The most batches in flight. With items of the maximum size, this many batches take half of the memory that a shard
/// allows for waiting requests.
const BATCHES_IN_FLIGHT: usize = 32;
/// The most batches in flight for one task of a restore that is divided among all nodes. It is lower than
/// `BATCHES_IN_FLIGHT`, because several tasks may load the same shard.
const TASK_BATCHES_IN_FLIGHT: usize = 8;
/// The number of hash ranges whose digests are read concurrently.
const DIGEST_SEGMENTS: u64 = 16;

/// Consecutive items that are loaded together.
#[derive(Debug, Default)]
pub(crate) struct Batch {
    bytes: Vec<u8>,
    /// Each item's key hash, and the item's byte range in `bytes`.
    items: Vec<(u64, std::ops::Range<usize>)>,
    /// The restore's progress once this batch is stored.
    prefix: Prefix,
}

impl Batch {
    pub(crate) fn after(prefix: Prefix) -> Batch {
        Batch { prefix, ..Batch::default() }
    }

    /// Adds an item to the batch. If the batch is then full, returns the full batch, and replaces `self` with the next,
    /// empty batch.
    pub(crate) fn add(&mut self, key: KeyRef<'_>, item: &[u8]) -> Option<Batch> {
        self.items.push((key.hash(), self.bytes.len()..self.bytes.len() + item.len()));
        self.bytes.extend_from_slice(item);
        key.as_bytes().clone_into(&mut self.prefix.last_key);
        self.prefix.items += 1;
        let is_full = self.items.len() == LOAD_ITEMS_MAX || self.bytes.len() >= BATCH_BYTES;
        is_full.then(|| std::mem::replace(self, Batch::after(self.prefix.clone())))
    }
}

/// Calls `work` with a `Loader` for the table with this name and id, which is being restored. One process holds the
/// restore job's lease, and [shares](Lease::share) it with the tasks that load the key ranges. The `Loader` takes the
/// deadlines of its requests from that lease. `work` is cancelled if the lease can no longer be read.
pub(crate) async fn under_shared_lease<T>(
    cluster: &SystemClient,
    name: &str,
    table: u64,
    work: impl AsyncFnOnce(&Loader<'_>) -> Result<T>,
) -> Result<T> {
    let lease = Lease::borrow(cluster, name, table).await?;
    let loader = Loader::new(cluster, &lease).await?;
    match select(pin!(work(&loader)), pin!(lease.follow(name))).await {
        Either::Left((result, _)) => result,
        Either::Right((error, _)) => Err(error),
    }
}

/// Sends a restore's load requests and digest requests to the new table, which is still closed to clients.
pub(crate) struct Loader<'a> {
    cluster: &'a SystemClient,
    lease: &'a Lease<'a>,
    description: RefCell<Rc<TableDescription>>,
}

impl<'a> Loader<'a> {
    pub(crate) async fn new(cluster: &'a SystemClient, lease: &'a Lease<'a>) -> Result<Loader<'a>> {
        let description = cluster.describe(RestoreCommand::Describe { table: lease.table }).await?;
        Ok(Loader { cluster, lease, description: RefCell::new(description.into()) })
    }

    /// Writes the batches to the table, several at a time. The job's progress advances in the order of the batches,
    /// even if their writes complete in another order. `show` is called with the number of items loaded so far.
    pub(crate) async fn load(
        &self,
        batches: impl Stream<Item = Result<Batch>>,
        show: impl Fn(u64),
    ) -> Result<()> {
        let in_flight =
            if self.lease.is_borrowed { TASK_BATCHES_IN_FLIGHT } else { BATCHES_IN_FLIGHT };
        let stored = batches.map(async |batch| self.store(batch?).await).buffered(in_flight);
        let mut stored = pin!(stored);
        while let Some(prefix) = stored.try_next().await? {
            show(prefix.items);
            self.lease.job.borrow_mut().loaded = prefix;
        }
        Ok(())
    }

    async fn store(&self, Batch { bytes, mut items, prefix }: Batch) -> Result<Prefix> {
        let mut backoff = Backoff::default();
        while let Some(&(hash, _)) = items.first() {
            let description = self.description.borrow().clone();
            let partition = description.partition_of(hash);
            let count = items.partition_point(|(hash, _)| *hash <= partition.hash_last);
            let put = |(_, at): &(u64, std::ops::Range<usize>)| BatchOperation {
                delete: false,
                bytes: &bytes[at.clone()],
            };
            let operations = items[..count].iter().map(put).collect();
            let batch = BatchWriteRequest { table: self.lease.table, epoch: 0, operations };
            let deadline_unix_millis = self.lease.deadline_unix_millis().await;
            let request = RestoreRequest::Load { deadline_unix_millis, batch };
            let note = |error: &CallError| {
                if error.is_outcome_unknown() {
                    self.lease.doubt(deadline_unix_millis);
                }
            };
            let group = (partition.group, partition.shard);
            let error =
                match self.cluster.0.call_group(group, Request::Restore(&request), &note).await {
                    Ok(Reply::Outcomes(outcomes)) if outcomes.len() == count => {
                        let mut is_stored = outcomes.iter().map(|outcome| *outcome == 0);
                        items.retain(|_| is_stored.next() != Some(true));
                        if outcomes.contains(&0) {
                            backoff = Backoff::default();
                        }
                        let mut first = None;
                        // Items that a quota has refused are sent again. If it refuses all, the error says why.
                        let invalid = ErrorCode::InvalidRequest as u16;
                        let is_mixed = outcomes.iter().any(|code| *code != invalid);
                        let has_failed = |code: &u16| *code != 0 && !(is_mixed && *code == invalid);
                        for code in outcomes.into_iter().filter(has_failed) {
                            let code = ErrorCode::from_wire(code).ok_or_else(unexpected)?;
                            let error = CallError::new(
                                code,
                                format!("a node did not store an item: {}", code.name()),
                            );
                            note(&error);
                            first.get_or_insert(error);
                        }
                        let Some(error) = first else { continue };
                        self.cluster.0.note_failure(partition.group, &error);
                        error
                    }
                    Ok(_) => return Err(unexpected()),
                    Err(error) => error,
                };
            self.recover(error, &description, &mut backoff).await?;
        }
        Ok(prefix)
    }

    /// Pauses before the retry of a failed request. Unless the error was throttling, also reads the table's description
    /// again, because a partition may have split.
    async fn recover(
        &self,
        error: CallError,
        used: &Rc<TableDescription>,
        backoff: &mut Backoff,
    ) -> Result<()> {
        if error.cause == ErrorCause::QuotaExceeded {
            // The job stays, and resumes once the quota has space.
            return Err(BackupError::new(BackupFault::Unavailable, error.message));
        }
        let keeps_route = error.class().keeps_route();
        backoff.wait(self.cluster.runtime(), error).await?;
        if !keeps_route && Rc::ptr_eq(used, &self.description.borrow()) {
            let describe = RestoreCommand::Describe { table: self.lease.table };
            self.description.replace(self.cluster.describe(describe).await?.into());
        }
        Ok(())
    }

    /// Makes the partitions' leaders read every item whose key hash is in the inclusive range from `first` to `last`.
    /// Returns the count and the digest of those items.
    pub(crate) async fn read_digest(
        &self,
        (first, last): (u64, u64),
        show: impl Fn(u64),
    ) -> Result<(u64, Digest)> {
        let read = RefCell::new((0, Digest::EMPTY));
        let add = |items: u64, digest: Digest| {
            let mut read = read.borrow_mut();
            *read = (read.0 + items, read.1 + digest);
            show(read.0);
        };
        let segments = split_evenly(DIGEST_SEGMENTS).into_iter();
        let segments =
            segments.map(|it| (it.0.max(first), it.1.min(last))).filter(|it| it.0 <= it.1);
        try_join_all(segments.map(|hashes| self.read_segment(hashes, &add))).await?;
        Ok(read.into_inner())
    }

    async fn read_segment(
        &self,
        (mut hash_first, hash_last): (u64, u64),
        add: impl Fn(u64, Digest),
    ) -> Result<()> {
        let (mut resume, mut backoff) = (None::<Vec<u8>>, Backoff::default());
        loop {
            let description = self.description.borrow().clone();
            let request = RestoreRequest::Digest(ScanRequest {
                table: self.lease.table,
                epoch: 0,
                hash_first,
                hash_last,
                limit: 0,
                filter: None,
                projection: None,
                resume: resume.as_deref(),
            });
            let partition = description.partition_of(hash_first);
            let group = (partition.group, partition.shard);
            let reply =
                match self.cluster.0.call_group(group, Request::Restore(&request), &|_| {}).await {
                    Ok(reply) => reply,
                    Err(error) => {
                        self.recover(error, &description, &mut backoff).await?;
                        continue;
                    }
                };
            let Reply::Page { count, bytes, resume: last_key, next_hash } = reply else {
                return Err(unexpected());
            };
            add(count.into(), Digest::from_bytes(bytes.try_into().map_err(|_| unexpected())?));
            (resume, backoff) = (last_key, Backoff::default());
            hash_first = match (&resume, next_hash) {
                (Some(key), _) => KeyRef::validate(key).map_err(|_| unexpected())?.hash(),
                (None, Some(hash)) => hash,
                (None, None) => return Ok(()),
            };
        }
    }
}
