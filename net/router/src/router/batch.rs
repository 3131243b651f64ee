//! Batches that span several partitions: the router splits them by group, sends the parts in parallel, and merges
//! the responses.
//!
//! ```text
//!   keys 0 1 2 3 ─┬─► group 7: 0 2 ──► items, or a refusal ─┬─► 0 1 2 3, each with its own outcome
//!                 └─► group 8: 1 3 ──►                      ┘
//! ```
//!
//! If a part is rejected, its writes get that error as their outcome. Its reads are marked "not read", and the
//! client retries them. The whole batch fails with the error only if nothing was read.

use std::sync::Arc;

use forebay_core::admission::Units;
use forebay_core::expression::Projection;
use forebay_core::key::KeyBuf;
use forebay_core::limits::FRAME_BYTES_MAX;
use forebay_core::message::{
    ArchivedBatchGetReply, ArchivedBatchGetRequest, ArchivedBatchWriteReply,
    ArchivedBatchWriteRequest, ArchivedEventual, ArchivedLagging, BatchGetReply, BatchGetRequest,
    BatchOperation, BatchWriteReply, BatchWriteRequest, EVENTUAL_VERSION, ErrorCause, ErrorCode,
    Eventual, Kind, Lag, Lagging,
};
use rkyv::Serialize;
use rkyv::rancor::Failure;

use super::forward::Reply;
use super::keys::message;
use super::refusal::RouterRefusal;
use super::requests::Search;
use super::routes::Route;
use crate::frame::{FrameSerializer, archive};
use crate::machine::SendBuf;

/// The limit on item bytes in a reply, which leaves space in the frame for the rest of the reply.
const ITEMS_BYTES_MAX: usize = FRAME_BYTES_MAX - 64 * 1024;
/// The length that marks an item as not read, so that the client retries it.
const NOT_READ: u32 = u32::MAX;

/// One key of a batch, with its route once that is known.
#[derive(Debug)]
pub(super) struct Wanted {
    pub(super) key: KeyBuf,
    pub(super) route: Option<Arc<Route>>,
    pub(super) search: Search,
}

/// The outcome of one read or write.
#[derive(Clone, Debug)]
enum Outcome {
    Pending,
    Item(Box<[u8]>),
    Absent,
    NotRead,
    /// 0, or an [`ErrorCode`].
    Written(u16),
}

/// A batch in flight.
#[derive(Debug)]
pub(super) struct Batch {
    pub(super) wanted: Vec<Wanted>,
    outcomes: Vec<Outcome>,
    /// Parts without an answer.
    pub(super) left: usize,
    pub(super) consumed: Units,
    lag: Lag,
    refusal: Option<RouterRefusal>,
}

/// Links a part to its batch.
#[derive(Clone, Debug)]
pub(super) struct Part {
    pub(super) slot: u32,
    pub(super) ticket: u32,
    /// Numbers of its keys in the batch.
    pub(super) numbers: Vec<u16>,
}

/// A message's bytes, as a frame carries them.
pub(super) fn payload_of<M>(message: &M) -> SendBuf
where
    M: for<'a> Serialize<FrameSerializer<'a>>,
{
    let mut payload = SendBuf::new();
    archive(&mut payload, message);
    payload
}

impl Batch {
    pub(super) fn new(keys: Vec<KeyBuf>) -> Batch {
        let wanted = |key| Wanted { key, route: None, search: Search::default() };
        Batch {
            outcomes: vec![Outcome::Pending; keys.len()],
            wanted: keys.into_iter().map(wanted).collect(),
            left: 0,
            consumed: Units::ZERO,
            lag: Lag::NONE,
            refusal: None,
        }
    }

    /// The numbers of the keys of each group, once all their routes are known.
    pub(super) fn parts(&self) -> Option<Vec<Vec<u16>>> {
        let mut groups: Vec<(u64, Vec<u16>)> = Vec::new();
        for (wanted, number) in self.wanted.iter().zip(0..) {
            let group = wanted.route.as_ref()?.record().group.0;
            match groups.iter_mut().find(|(known, _)| *known == group) {
                Some((_, numbers)) => numbers.push(number),
                None => groups.push((group, vec![number])),
            }
        }
        Some(groups.into_iter().map(|(_, numbers)| numbers).collect())
    }

    /// Merges a part's response.
    pub(super) fn answered(&mut self, numbers: &[u16], reply: &Reply<'_>) {
        let Reply { kind, version, payload, envelope } = *reply;
        self.left -= 1;
        let is_eventual = version == EVENTUAL_VERSION;
        self.consumed += envelope.consumed.unwrap_or_default();
        let read = match kind {
            kind if kind == Kind::BatchWriteReply as u16 => self.written(numbers, payload),
            kind if kind == Kind::BatchGetReply as u16 && is_eventual => {
                let reply = message::<ArchivedLagging<BatchGetReply<'_>>>(payload);
                reply.ok().and_then(|reply| {
                    self.lag = self.lag.max(Lag::from(&reply.lag));
                    self.read(numbers, &reply.reply)
                })
            }
            kind if kind == Kind::BatchGetReply as u16 => {
                let reply = message::<ArchivedBatchGetReply<'_>>(payload);
                reply.ok().and_then(|reply| self.read(numbers, reply))
            }
            _ => None,
        };
        if read.is_none() {
            let words = "the router cannot decode a shard's response to a part of the batch";
            self.fail(numbers, &RouterRefusal::constant(ErrorCode::ShardFailed, words));
        }
    }

    /// Merges a part's error.
    pub(super) fn refused(&mut self, numbers: &[u16], refusal: &RouterRefusal) {
        self.left -= 1;
        self.fail(numbers, refusal);
    }

    fn fail(&mut self, numbers: &[u16], refusal: &RouterRefusal) {
        for number in numbers {
            self.outcomes[usize::from(*number)] = Outcome::Written(refusal.code as u16);
        }
        self.refusal.get_or_insert_with(|| refusal.clone());
    }

    fn written(&mut self, numbers: &[u16], payload: &[u8]) -> Option<()> {
        let reply = message::<ArchivedBatchWriteReply>(payload).ok()?;
        if reply.outcomes.len() != numbers.len() {
            return None;
        }
        for (number, outcome) in numbers.iter().zip(reply.outcomes.iter()) {
            self.outcomes[usize::from(*number)] = Outcome::Written(outcome.to_native());
        }
        Some(())
    }

    fn read(&mut self, numbers: &[u16], reply: &ArchivedBatchGetReply<'_>) -> Option<()> {
        let mut rest = reply.items.get();
        for number in numbers {
            let (length, behind) = rest.split_first_chunk::<4>()?;
            let (outcome, behind) = match u32::from_le_bytes(*length) {
                0 => (Outcome::Absent, behind),
                NOT_READ => (Outcome::NotRead, behind),
                length => {
                    let (item, behind) = behind.split_at_checked(length as usize)?;
                    (Outcome::Item(item.into()), behind)
                }
            };
            self.outcomes[usize::from(*number)] = outcome;
            rest = behind;
        }
        rest.is_empty().then_some(())
    }

    /// The kind and payload of the merged response, once every part has completed.
    pub(super) fn answer(
        &mut self,
        reads: bool,
        is_eventual: bool,
    ) -> Result<(Kind, SendBuf), RouterRefusal> {
        if !reads {
            // An outcome has no message, so a batch that its quota has refused entirely fails as a whole.
            let is_refused = |it: &Outcome| matches!(it, Outcome::Written(code) if *code == ErrorCode::InvalidRequest as u16);
            if let Some(refusal) =
                self.refusal.take_if(|it| it.detail.cause == ErrorCause::QuotaExceeded)
                && self.outcomes.iter().all(is_refused)
            {
                return Err(refusal);
            }
            let code = |outcome: &Outcome| match outcome {
                Outcome::Written(code) => *code,
                _ => ErrorCode::NotLeader as u16,
            };
            let reply = BatchWriteReply { outcomes: self.outcomes.iter().map(code).collect() };
            return Ok((Kind::BatchWriteReply, payload_of(&reply)));
        }
        let was_read = |outcome: &Outcome| matches!(outcome, Outcome::Item(_) | Outcome::Absent);
        if !self.outcomes.iter().any(was_read)
            && let Some(refusal) = self.refusal.take()
        {
            return Err(refusal);
        }
        let mut items: Vec<u8> = Vec::new();
        for outcome in &self.outcomes {
            match outcome {
                Outcome::Absent => items.extend_from_slice(&[0; 4]),
                Outcome::Item(item) if items.len() + 4 + item.len() <= ITEMS_BYTES_MAX => {
                    items.extend_from_slice(&(item.len() as u32).to_le_bytes());
                    items.extend_from_slice(item);
                }
                _ => items.extend_from_slice(&NOT_READ.to_le_bytes()),
            }
        }
        let reply = BatchGetReply { items: &items };
        let payload = match is_eventual {
            true => payload_of(&Lagging { reply, lag: self.lag }),
            false => payload_of(&reply),
        };
        Ok((Kind::BatchGetReply, payload))
    }
}

/// The request for some keys of a batch.
pub(super) fn part_of(
    kind: Kind,
    is_eventual: bool,
    payload: &[u8],
    numbers: &[u16],
) -> Result<SendBuf, RouterRefusal> {
    if kind == Kind::BatchWrite {
        let batch = message::<ArchivedBatchWriteRequest<'_>>(payload)?;
        let operation = |number: &u16| {
            let operation = &batch.operations[usize::from(*number)];
            BatchOperation { delete: operation.delete, bytes: &operation.bytes }
        };
        let (table, epoch) = (batch.table.to_native(), batch.epoch.to_native());
        let operations = numbers.iter().map(operation).collect();
        return Ok(payload_of(&BatchWriteRequest { table, epoch, operations }));
    }
    if is_eventual {
        let batch = message::<ArchivedEventual<BatchGetRequest<'_>>>(payload)?;
        let staleness_max_millis = batch.staleness_max_millis.to_native();
        let read = some_keys(&batch.read, numbers)?;
        return Ok(payload_of(&Eventual { read, staleness_max_millis }));
    }
    Ok(payload_of(&some_keys(message::<ArchivedBatchGetRequest<'_>>(payload)?, numbers)?))
}

fn some_keys<'a>(
    batch: &'a ArchivedBatchGetRequest<'a>,
    numbers: &[u16],
) -> Result<BatchGetRequest<'a>, RouterRefusal> {
    let projection: Option<Projection> = match batch.projection.as_ref() {
        None => None,
        Some(projection) => {
            projection.check()?;
            let read = rkyv::deserialize::<Projection, Failure>(projection);
            Some(read.map_err(|_| RouterRefusal::malformed())?)
        }
    };
    Ok(BatchGetRequest {
        table: batch.table.to_native(),
        epoch: batch.epoch.to_native(),
        keys: numbers.iter().map(|number| &batch.keys[usize::from(*number)][..]).collect(),
        projection,
    })
}
