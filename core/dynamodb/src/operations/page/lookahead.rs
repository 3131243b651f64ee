//! Skips empty partitions without a round trip for each.
//!
//! ```text
//!   read ─ empty ─► read ─ empty ─► look up the boundaries ─► probe 16 at once ─► probe 128 ─► … ─► read
//! ```
//!
//! A probe starts where a read would, and has the read's consistency. If it finds nothing, its response says where the
//! read continues. Only such responses move the read, so an outdated boundary or a failed probe skips no item
//! (**Rule (range reads)**).

use std::collections::{BTreeMap, VecDeque};

use forebay_core::message::{ArchivedPageReply, Kind};
use forebay_core::routing::{BoundaryQuery, Separator};

use crate::native::NativeReply;

/// A read looks ahead once it has met so many empty partitions.
const EMPTY_READS_MIN: u32 = 2;
/// The probes in the first round, and in each later one.
const WIDTHS: [usize; 2] = [16, 128];

/// Where a range read continues.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Position {
    /// At this hash; only in a Scan.
    Hash(u64),
    /// After this encoded key, or before it in a descending Query.
    Key(Vec<u8>),
}

impl Position {
    /// None if the page ends the range.
    pub(super) fn after(page: &ArchivedPageReply<'_>) -> Option<Position> {
        let hash = page.next_hash.as_ref().map(|it| Position::Hash(it.to_native()));
        page.resume.as_ref().map(|it| Position::Key(it.to_vec())).or(hash)
    }

    /// What a shard responds at this boundary.
    fn beyond(boundary: &Separator, is_descending: bool) -> Option<Position> {
        if !boundary.divides_hash() {
            return Some(Position::Hash(boundary.hash()));
        }
        let before = boundary.key_before()?.as_bytes();
        Some(Position::Key(if is_descending { boundary.as_bytes() } else { before }.to_vec()))
    }

    /// A request's first hash and resume key, in a Scan whose segment begins at `hash_first`.
    pub(super) fn start(&self, hash_first: u64) -> (u64, Option<&[u8]>) {
        match self {
            Position::Hash(hash) => (*hash, None),
            Position::Key(key) => (hash_first, Some(key)),
        }
    }

    /// A key in the partition that the read continues in.
    pub(super) fn routing_key(&self, is_descending: bool) -> Vec<u8> {
        match self {
            Position::Hash(hash) => Separator::before_hash(*hash).as_bytes().to_vec(),
            Position::Key(key) if is_descending => key.strip_suffix(&[0]).unwrap_or(key).to_vec(),
            Position::Key(key) => [key, &[0][..]].concat(),
        }
    }
}

/// What the read does next.
#[derive(Debug)]
pub(super) enum Move {
    Read(Position),
    /// Look up the boundaries from here on.
    LookUp(Position),
    Probe(Vec<Position>),
    /// Probes are outstanding.
    Wait,
    /// The rest of the range is empty.
    End,
}

#[derive(Debug)]
enum Finding {
    /// There is no item before this position, or before the range's end.
    EmptyUntil(Option<Position>),
    /// There is an item, or the probe has failed.
    MustRead,
}

#[derive(Debug)]
enum Awaited {
    Boundaries(Position),
    /// The read is at the first position.
    Probes {
        positions: Vec<Position>,
        left: usize,
    },
}

/// What one call knows of the partitions ahead of its read.
#[derive(Debug, Default)]
pub(super) struct Lookahead {
    /// Since the last lookup.
    empty_reads: u32,
    rounds: usize,
    /// The starts of the partitions that are not probed yet, in the read's order.
    unprobed: VecDeque<Position>,
    findings: BTreeMap<Position, Finding>,
    awaited: Option<Awaited>,
    /// A lookup has failed, or has found too few partitions to save a round trip.
    is_off: bool,
}

impl Lookahead {
    /// Whether the next reply is for [`Lookahead::reply`].
    pub(super) fn is_waiting(&self) -> bool {
        self.awaited.is_some()
    }

    /// Follows a native page after which the read continues at `next`.
    pub(super) fn after_read(&mut self, next: Option<Position>, was_empty: bool) -> Move {
        self.empty_reads += u32::from(was_empty);
        next.map_or(Move::End, |at| self.advance(at))
    }

    fn advance(&mut self, mut at: Position) -> Move {
        while let Some(finding) = self.findings.remove(&at) {
            match finding {
                Finding::EmptyUntil(Some(next)) => at = next,
                Finding::EmptyUntil(None) => return Move::End,
                Finding::MustRead => return Move::Read(at),
            }
        }
        if let Some(passed) = self.unprobed.iter().position(|it| *it == at) {
            let end = self.unprobed.len().min(passed + WIDTHS[self.rounds.min(1)]);
            let positions = Vec::from_iter(self.unprobed.drain(..end).skip(passed));
            self.rounds += 1;
            self.awaited =
                Some(Awaited::Probes { left: positions.len(), positions: positions.clone() });
            return Move::Probe(positions);
        }
        let knows_more = !self.unprobed.is_empty() || !self.findings.is_empty();
        if self.is_off || knows_more || self.empty_reads < EMPTY_READS_MIN {
            return Move::Read(at);
        }
        (self.empty_reads, self.awaited) = (0, Some(Awaited::Boundaries(at.clone())));
        Move::LookUp(at)
    }

    /// Takes the reply to the lookup, or to the probe with this index.
    pub(super) fn reply(
        &mut self,
        (index, reply): (usize, &NativeReply),
        is_descending: bool,
        is_in_range: impl Fn(&Position) -> bool,
    ) -> Move {
        match self.awaited.take().expect("a reply is awaited") {
            Awaited::Boundaries(at) => {
                let result =
                    if reply.kind == Kind::LookupReply as u16 { &reply.payload[..] } else { &[] };
                let starts = BoundaryQuery::boundaries(result)
                    .map_while(|it| Position::beyond(&it, is_descending));
                self.unprobed =
                    [at.clone()].into_iter().chain(starts.take_while(is_in_range)).collect();
                if self.unprobed.len() <= 2 {
                    (self.is_off, self.unprobed) = (true, VecDeque::new());
                }
                self.advance(at)
            }
            Awaited::Probes { mut positions, left } => {
                let finding = match reply.read_page(String::new) {
                    Ok((page, _)) if page.scanned_count == 0 => {
                        Finding::EmptyUntil(Position::after(page))
                    }
                    _ => Finding::MustRead,
                };
                self.findings.insert(positions[index].clone(), finding);
                if left == 1 {
                    return self.advance(positions.swap_remove(0));
                }
                self.awaited = Some(Awaited::Probes { positions, left: left - 1 });
                Move::Wait
            }
        }
    }
}
