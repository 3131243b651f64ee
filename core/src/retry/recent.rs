//! [`RecentWrites`]: the retry records of a shard's latest writes, in a ring of fixed size.
//!
//! ```text
//!   buckets[id % n] ─────────────────────────────┐
//!                        ┌──── previous ─────┐   ▼
//!   overwritten … │ record │ record │ record │ record │ end
//! ```
//!
//! As in zlib's hash chains, each record links to the previous one of its bucket, and a chain ends where the ring has
//! overwritten it. So nothing is ever deleted, and an append is one copy. Positions count all bytes ever appended.

use std::collections::VecDeque;

use super::{RETURNED_BYTES_MAX, RetryRecord, WriteAttempt};
use crate::time::Nanos;

/// A record of the ring is the position of the previous one, followed by a [`RetryRecord`].
const LINK_BYTES: usize = 8;
const RECORD_BYTES_MAX: usize = LINK_BYTES + RetryRecord::HEADER_BYTES + RETURNED_BYTES_MAX;
/// About two of the smallest records.
const BYTES_PER_BUCKET: u64 = 64;
/// A lookup visits at most so many records. Only a client that reuses its ids makes a chain so long.
const CHAIN_MAX: usize = 256;
/// The ring keeps the time of the last append to each of so many parts.
const PARTS: u64 = 64;
const CAPACITY_BYTES_MIN: usize = 2 << 10;
const CAPACITY_BYTES_MAX: usize = 16 << 20;

/// What a shard remembers of a write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Found<'a> {
    /// The latest of its retry records.
    pub retry_record: Option<RetryRecord<'a>>,
    /// The highest number among its attempts; 0 if there are none.
    pub latest_number: u8,
    /// The lookup has ended early, so it proves no absence.
    pub is_cut_short: bool,
}

/// The recent writes of all groups on one shard. It takes no memory until the first arrives.
#[derive(Debug)]
pub struct RecentWrites {
    /// A power of two.
    capacity_bytes: u64,
    /// Longer than the capacity by one record, so that no record wraps around.
    ring: Vec<u8>,
    buckets: Vec<u64>,
    /// The position of the next record. It starts so high that position 0 counts as overwritten.
    end: u64,
    /// The position of the last record of an SDK's retry.
    last_retry: u64,
    /// Values of `end`, each with a time by which it was reached. The first covers all overwritten records.
    times: VecDeque<(u64, Nanos)>,
}

impl RecentWrites {
    /// A ring of about `bytes`, within 2 KiB and 16 MiB. Its index takes an eighth more.
    #[must_use]
    pub fn new(bytes: usize) -> RecentWrites {
        let capacity_bytes = 1 << bytes.clamp(CAPACITY_BYTES_MIN, CAPACITY_BYTES_MAX).ilog2();
        let (ring, buckets, end) = (Vec::new(), Vec::new(), 2 * capacity_bytes);
        let mut times = VecDeque::with_capacity(PARTS as usize + 3);
        times.push_back((end, Nanos(0)));
        RecentWrites { capacity_bytes, ring, buckets, end, last_retry: 0, times }
    }

    /// Remembers a retry record, in place of the oldest.
    pub fn append(&mut self, retry_record: RetryRecord<'_>) {
        if self.ring.is_empty() {
            self.ring = vec![0; self.capacity_bytes as usize + RECORD_BYTES_MAX];
            self.buckets = vec![0; (self.capacity_bytes / BYTES_PER_BUCKET) as usize];
        }
        let (attempt, bytes) = (retry_record.attempt(), retry_record.bytes());
        let (bucket, offset) = (self.bucket_of(attempt), self.offset_of(self.end));
        let link = std::mem::replace(&mut self.buckets[bucket], self.end);
        let record = &mut self.ring[offset..][..LINK_BYTES + bytes.len()];
        record[..LINK_BYTES].copy_from_slice(&link.to_le_bytes());
        record[LINK_BYTES..].copy_from_slice(bytes);
        if attempt.is_retry() {
            self.last_retry = self.end;
        }
        self.end += record.len() as u64;
    }

    /// Dates the records that were appended since the last call.
    #[inline]
    pub fn set_time(&mut self, now: Nanos) {
        let (count, part_bytes) = (self.times.len(), self.capacity_bytes / PARTS);
        match self.times.back_mut() {
            Some((end, _)) if *end == self.end => return,
            Some(last) if count > 1 && (last.0 ^ self.end) < part_bytes => *last = (self.end, now),
            _ => self.times.push_back((self.end, now)),
        }
        while self.times[0].0 < self.start() {
            self.times.pop_front();
        }
    }

    /// No record that was appended after this time has been overwritten. None if even undated records were.
    #[must_use]
    pub fn complete_since(&self) -> Option<Nanos> {
        self.times.iter().find(|(end, _)| *end >= self.start()).map(|(_, time)| *time)
    }

    /// Whether it has a record of any SDK's retry. Otherwise a first attempt need not be looked up.
    #[inline]
    #[must_use]
    pub fn has_retries(&self) -> bool {
        self.last_retry >= self.start()
    }

    /// Looks a write up.
    #[must_use]
    pub fn find(&self, attempt: WriteAttempt) -> Found<'_> {
        let mut found = Found::default();
        let mut position = self.buckets.get(self.bucket_of(attempt)).copied().unwrap_or(0);
        for _ in 0..CHAIN_MAX {
            if position < self.start() {
                return found;
            }
            let record = self.ring[self.offset_of(position)..].split_first_chunk();
            let (link, rest) = record.expect("a record begins here");
            let (retry_record, _) = RetryRecord::split(rest).expect("the ring holds whole records");
            if retry_record.attempt().is_same_write(attempt) {
                found.latest_number = found.latest_number.max(retry_record.attempt().number);
                found.retry_record = found.retry_record.or(Some(retry_record));
            }
            position = u64::from_le_bytes(*link);
        }
        Found { is_cut_short: true, ..found }
    }

    /// Records that begin before this position count as overwritten.
    #[inline]
    fn start(&self) -> u64 {
        self.end - self.capacity_bytes
    }

    fn offset_of(&self, position: u64) -> usize {
        (position & (self.capacity_bytes - 1)) as usize
    }

    fn bucket_of(&self, attempt: WriteAttempt) -> usize {
        (attempt.id as u64 & (self.capacity_bytes / BYTES_PER_BUCKET - 1)) as usize
    }
}
