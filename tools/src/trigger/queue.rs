//! A lane's undelivered records: which form the next batch, and what follows a failure. It does no I/O.

use std::rc::Rc;
use std::time::Duration;

use serde_json::Value;
use xxhash_rust::xxh3::xxh3_64;

use super::response::Fault;

/// Below Lambda's limit of 6 MiB.
pub(super) const EVENT_BYTES_MAX: usize = 6_000_000;
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// A lane counts as stuck after so many failures in a row at one record.
const STUCK_FAILURES: u32 = 5;
/// A failing record counts as expired at this age, ten minutes before the longest retention ends. The records behind it
/// are hardly younger, and must still be in the stream when the lane moves on.
const AGE_SECONDS_MAX: u64 = 24 * 3600 - 600;

/// A record that has passed the filters.
#[derive(Clone, Default)]
pub(super) struct Pending {
    pub(super) sequence_number: String,
    pub(super) created_unix_seconds: u64,
    /// As the event has it.
    pub(super) json: Rc<str>,
    /// A hash of its item's key.
    pub(super) item: u64,
    /// Counts the shard's queued records.
    pub(super) ordinal: u64,
    /// The checkpoint while this is the shard's oldest undelivered record.
    pub(super) previous: Option<String>,
}

impl Pending {
    /// None if the record lacks its sequence number or its time.
    pub(super) fn new(record: &Value) -> Option<Pending> {
        let change = &record["dynamodb"];
        // The sum does not depend on the order of the key's attributes.
        let keys = change["Keys"].as_object().into_iter().flatten();
        let hashes = keys.map(|(name, value)| xxh3_64(format!("{name}{value}").as_bytes()));
        Some(Pending {
            sequence_number: change["SequenceNumber"].as_str()?.to_owned(),
            created_unix_seconds: change["ApproximateCreationDateTime"].as_f64()? as u64,
            json: record.to_string().into(),
            item: hashes.fold(0, u64::wrapping_add),
            ..Pending::default()
        })
    }

    /// Whether the record is at the end of the longest retention that a stream can have.
    pub(super) fn is_about_to_expire(&self, unix_seconds: u64) -> bool {
        unix_seconds >= self.created_unix_seconds.saturating_add(AGE_SECONDS_MAX)
    }
}

#[derive(Default)]
pub(super) struct Queue {
    pub(super) records: Vec<Pending>,
    batch_size: usize,
    /// Halves with each failed batch, until the record to blame is alone.
    limit: usize,
    /// Failures that the first record is to blame for.
    pub(super) attempts: u32,
    /// Invocations since one made progress.
    stalls: u32,
}

impl Queue {
    pub(super) fn new(batch_size: usize) -> Queue {
        Queue { batch_size, limit: batch_size, ..Queue::default() }
    }

    pub(super) fn batch(&self) -> &[Pending] {
        let mut bytes = 0;
        let fitting = self.records.iter().take(self.limit).take_while(|it| {
            let is_first = bytes == 0;
            bytes += it.json.len() + 1;
            is_first || bytes <= EVENT_BYTES_MAX
        });
        &self.records[..fitting.count()]
    }

    /// Whether more records would not change the next batch.
    pub(super) fn is_full(&self) -> bool {
        self.records.len() >= self.limit || self.batch().len() < self.records.len()
    }

    /// Takes the outcome of a batch of `sent` records, and returns the delivered records.
    pub(super) fn settle(&mut self, sent: usize, fault: Option<Fault>) -> Vec<Pending> {
        let (delivered, is_blamed) = match fault {
            None => {
                self.limit = self.batch_size.min(2 * self.limit);
                return self.remove(sent);
            }
            Some(Fault::Unavailable | Fault::NoResponse) => (0, false),
            Some(Fault::Record(at)) => (at, true),
            Some(Fault::Batch) => {
                self.limit = sent.div_ceil(2);
                if sent > 1 {
                    return Vec::new();
                }
                (0, true)
            }
        };
        let delivered = self.remove(delivered);
        self.attempts += u32::from(is_blamed);
        self.stalls += 1;
        delivered
    }

    /// Takes the first records out.
    pub(super) fn remove(&mut self, count: usize) -> Vec<Pending> {
        if count > 0 {
            (self.attempts, self.stalls) = (0, 0);
        }
        self.records.drain(..count).collect()
    }

    /// Whether the first record keeps failing, and so holds up the later ones.
    pub(super) fn is_stuck(&self) -> bool {
        self.stalls >= STUCK_FAILURES
    }

    /// Before the next invocation.
    pub(super) fn pause(&self) -> Duration {
        self.stalls
            .checked_sub(1)
            .map_or(Duration::ZERO, |it| PAUSE_MAX.min(PAUSE_MIN * (1 << it.min(16))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn queue(count: u64, bytes: usize) -> Queue {
        let record = |it| Pending {
            created_unix_seconds: it,
            json: "x".repeat(bytes).into(),
            ..Pending::default()
        };
        Queue { records: (0..count).map(record).collect(), ..Queue::new(10) }
    }

    #[test]
    fn only_the_poison_record_uses_up_its_attempts() {
        for (poison, is_named) in (0..25).flat_map(|it| [(it, false), (it, true)]) {
            let (mut queue, mut delivered) = (queue(25, 1), Vec::new());
            while !queue.records.is_empty() {
                let sent = queue.batch().len();
                assert!(queue.settle(sent, Some(Fault::Unavailable)).is_empty());
                let at = queue.batch().iter().position(|it| it.created_unix_seconds == poison);
                delivered.extend(queue.settle(
                    sent,
                    at.map(|at| if is_named { Fault::Record(at) } else { Fault::Batch }),
                ));
                queue.remove((queue.attempts > 0).into());
            }
            assert!(
                delivered
                    .iter()
                    .map(|it| it.created_unix_seconds)
                    .eq((0..25).filter(|it| *it != poison))
            );
        }
    }

    #[test]
    fn a_lane_is_stuck_from_its_fifth_failure_until_a_record_is_delivered() {
        for fault in [Fault::Unavailable, Fault::NoResponse, Fault::Batch, Fault::Record(0)] {
            let mut queue = queue(2, 1);
            for failures in 1..100 {
                queue.settle(1, Some(fault));
                assert_eq!(queue.is_stuck(), failures >= 5);
            }
            queue.settle(1, None);
            assert!(!queue.is_stuck());
        }
    }

    #[test]
    fn a_record_is_about_to_expire_only_in_the_last_ten_minutes_of_its_day() {
        let record = Pending { created_unix_seconds: 1_000, ..Pending::default() };
        let expires = [0, 86_799, 86_800].map(|now| record.is_about_to_expire(now));
        assert_eq!(expires, [false, false, true]);
    }

    #[test]
    fn a_batch_ends_at_its_size_or_at_six_megabytes() {
        let queues = [queue(9, 1), queue(11, 1), queue(9, 800_000), queue(2, 7_000_000)];
        assert_eq!(
            queues.map(|it| (it.batch().len(), it.is_full())),
            [(9, false), (10, true), (7, true), (1, true)]
        );
    }
}
