//! [`Reader`]: reads several items as of one instant, without logging anything.
//!
//! The first round reads unlocked items, and has their keys watched. The second confirms that no watch has tripped
//! (**Rule (validated reads)**), so all values were current between the rounds. One partition needs only the first.

use std::sync::Arc;

use super::parts::{self, Located, Part, failure_of, is_transient};
use super::{BYTES_MAX, Next, Response};
use crate::message::transact::{Cost, Failure, Get, Reason, Step, TransactReply};
use crate::planted::{self, Bug};

/// Reads hold nothing, so repeating them is harmless.
const TRIES_MAX: u8 = 4;
/// The pause after a failure other than a conflict.
const RETRY_MICROS: u64 = 20_000;

/// How a transactional read has ended.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum ReadOutcome {
    /// For each read: its cost, and the item if it exists.
    Items(Vec<(Cost, Option<Vec<u8>>)>),
    /// Writes kept interfering. It has an entry for each read.
    Cancelled(Vec<Option<Reason>>),
    /// A partition has returned this error.
    Failed(Failure),
}

/// The state machine of one transactional read.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(test, derive(Hash))]
pub struct Reader {
    gets: Arc<[Located<Get>]>,
    tries: u8,
    /// The parts that this round reads; none in the second round.
    reading: Vec<Part>,
    /// The parts that were read, each with its reply's slot.
    read: Vec<(Part, u64)>,
    items: Vec<(Cost, Option<Vec<u8>>)>,
}

impl Reader {
    /// Begins to read.
    ///
    /// # Errors
    /// There are too few or too many reads, or two for one item.
    pub fn new(gets: Vec<Located<Get>>) -> Result<(Reader, Next<ReadOutcome>), Failure> {
        parts::check(&gets)?;
        let (reading, read, items) = (parts::guess(&gets), Vec::new(), Vec::new());
        let reader = Reader { gets: gets.into(), tries: 1, reading, read, items };
        let next = reader.read(0);
        Ok((reader, next))
    }

    fn read(&self, pause_micros: u64) -> Next<ReadOutcome> {
        let request = |part: &Part| {
            let gets = parts::operations(&self.gets, *part);
            let watches = gets.len() < self.gets.len();
            parts::address(&self.gets, *part).request(Step::Read { gets, watches })
        };
        Next::Round { pause_micros, requests: self.reading.iter().map(request).collect() }
    }

    /// Takes the responses of a round.
    pub fn advance(&mut self, responses: Vec<Response>) -> Next<ReadOutcome> {
        let (parts, mut reasons) = (std::mem::take(&mut self.reading), vec![None; self.gets.len()]);
        for (at, response) in responses.into_iter().enumerate() {
            match (response, parts.get(at).copied()) {
                (Ok(TransactReply::Done), None) => {}
                (Ok(TransactReply::Items { slot, items }), Some(part))
                    if items.iter().map(|(it, _)| it.position).eq(parts::positions(part)) =>
                {
                    self.read.push((part, slot));
                    self.items.extend(items);
                }
                (Ok(TransactReply::Elsewhere(held)), Some(part)) if part.count_ones() > 1 => {
                    self.reading.extend(parts::divide(part, held));
                }
                (Ok(TransactReply::Cancelled(found)), _)
                    if !found.is_empty()
                        && found.iter().all(|(at, _)| usize::from(*at) < reasons.len()) =>
                {
                    found.into_iter().for_each(|(at, it)| reasons[usize::from(at)] = Some(it));
                }
                (response, _) => {
                    let failure = failure_of(response);
                    return match is_transient(&failure) {
                        true => self.repeat(RETRY_MICROS, ReadOutcome::Failed(failure)),
                        false => Next::done(ReadOutcome::Failed(failure)),
                    };
                }
            }
        }
        if reasons.iter().any(Option::is_some) {
            return self.repeat(0, ReadOutcome::Cancelled(reasons));
        }
        if parts::total_bytes(self.items.iter().map(|(cost, _)| cost)) > BYTES_MAX {
            return Next::done(ReadOutcome::Failed(parts::too_large()));
        }
        if !self.reading.is_empty() {
            return self.read(0);
        }
        if !parts.is_empty() && self.read.len() > 1 && !planted::has(Bug::SkipValidation) {
            return self.validate();
        }
        self.items.sort_unstable_by_key(|(cost, _)| cost.position);
        Next::done(ReadOutcome::Items(std::mem::take(&mut self.items)))
    }

    fn validate(&self) -> Next<ReadOutcome> {
        let request = |&(part, slot): &(Part, u64)| {
            let key = |at: u8| (at, self.gets[usize::from(at)].address.key.clone());
            let keys = parts::positions(part).map(key).collect();
            parts::address(&self.gets, part).request(Step::Validate { keys, slot })
        };
        Next::round(self.read.iter().map(request).collect())
    }

    fn repeat(&mut self, pause_micros: u64, otherwise: ReadOutcome) -> Next<ReadOutcome> {
        if self.tries == TRIES_MAX {
            return Next::done(otherwise);
        }
        self.tries += 1;
        (self.reading, self.read, self.items) = (parts::guess(&self.gets), Vec::new(), Vec::new());
        self.read(pause_micros)
    }
}
