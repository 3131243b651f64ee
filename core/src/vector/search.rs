//! One page of a search: a Query or Scan for [`PageContent::Nearest`](crate::message::PageContent::Nearest).
//!
//! A [`Probe`] follows the request's budget. All numbers are little-endian.
//!
//! | offset | bytes | field |
//! |---|---|---|
//! | 0 | 8 | `rank_bound`, f64 |
//! | 8 | 2 | the vector's bytes |
//! | 10 | 1 | [`Distance`] |
//! | 11 | 1 | `top_k` |
//! | 12 | 1 | the bytes of the attribute's name |
//! | 13 | | that name, the vector, and zeros up to a multiple of 16 |
//!
//! In the reply, each item follows its rank (f64) and its length (u32).

use super::{Distance, distance};
use crate::expression::{ArchivedProjection, ExpressionError};
use crate::item::{ItemRef, ItemWriter, ValueRef};
use crate::limits::PAGE_ITEM_BYTES_MAX;

/// The rows that one page reads. Only the nearest are returned, so it is longer than other pages.
const READ_BYTES_MAX: usize = 8 * PAGE_ITEM_BYTES_MAX;

/// What a search looks for.
#[derive(Clone, Debug, PartialEq)]
pub struct Probe {
    /// The vector attribute.
    pub attribute: String,
    /// The search vector, packed.
    pub vector: Vec<u8>,
    /// The index's.
    pub distance: Distance,
    /// How many items are wanted.
    pub top_k: u8,
    /// Earlier pages have found that many items up to this rank.
    pub rank_bound: f64,
}

impl Probe {
    /// Its encoding.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = self.rank_bound.to_le_bytes().to_vec();
        bytes.extend((self.vector.len() as u16).to_le_bytes());
        bytes.extend([self.distance as u8, self.top_k, self.attribute.len() as u8]);
        bytes.extend(self.attribute.as_bytes());
        bytes.extend(&self.vector);
        bytes.resize(bytes.len().next_multiple_of(16), 0);
        bytes
    }

    /// The probe at the start of `bytes`; None if it is malformed.
    #[must_use]
    pub fn parse(bytes: &[u8]) -> Option<Probe> {
        let (bound, rest) = bytes.split_first_chunk()?;
        let (&[low, high, distance, top_k @ 1..=255, name_bytes], rest) =
            rest.split_first_chunk::<5>()?
        else {
            return None;
        };
        let (name, rest) = rest.split_at_checked(name_bytes.into())?;
        Some(Probe {
            attribute: str::from_utf8(name).ok()?.to_owned(),
            vector: rest.get(..u16::from_le_bytes([low, high]).into())?.to_vec(),
            distance: *Distance::ALL.get(usize::from(distance))?,
            top_k,
            rank_bound: f64::from_le_bytes(*bound),
        })
    }
}

/// The nearest items so far.
#[derive(Debug, Default)]
pub struct Nearest {
    top_k: usize,
    /// By ascending rank.
    items: Vec<(f64, Vec<u8>)>,
    item_bytes: usize,
}

impl Nearest {
    /// Keeps so many.
    #[must_use]
    pub fn new(top_k: u8) -> Nearest {
        Nearest { top_k: top_k.into(), ..Nearest::default() }
    }

    /// Valid items with their ranks, the most similar first.
    #[must_use]
    pub fn items(&self) -> &[(f64, Vec<u8>)] {
        &self.items
    }

    /// Their size.
    #[must_use]
    pub fn item_bytes(&self) -> usize {
        self.item_bytes
    }

    /// Only an item with a lower rank is still of use.
    #[must_use]
    pub fn rank_bound(&self) -> f64 {
        self.items
            .last()
            .filter(|_| self.items.len() == self.top_k)
            .map_or(f64::INFINITY, |it| it.0)
    }

    fn insert(&mut self, rank: f64, item: Vec<u8>) {
        self.item_bytes += item.len();
        self.items.insert(self.items.partition_point(|it| it.0 <= rank), (rank, item));
        if self.items.len() > self.top_k {
            self.item_bytes -= self.items.pop().map_or(0, |it| it.1.len());
        }
    }

    /// Appends the items in the form of a reply.
    pub fn write(&self, out: &mut Vec<u8>) {
        for (rank, item) in &self.items {
            out.extend(rank.to_le_bytes());
            out.extend((item.len() as u32).to_le_bytes());
            out.extend(item);
        }
    }

    /// Takes in a reply's items; None if they are malformed.
    pub fn merge(&mut self, mut reply: &[u8]) -> Option<()> {
        while !reply.is_empty() {
            let (rank, rest) = reply.split_first_chunk()?;
            let (length, rest) = rest.split_first_chunk()?;
            let (item, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
            let rank = f64::from_le_bytes(*rank);
            if rank < self.rank_bound() {
                self.insert(rank, ItemRef::validate(item).ok()?.bytes().to_vec());
            }
            reply = rest;
        }
        Some(())
    }
}

/// A shard's state of one page.
#[derive(Debug)]
pub struct Search {
    probe: Probe,
    query_square: f64,
    /// What the page has found.
    pub nearest: Nearest,
}

impl Search {
    /// Begins a page.
    #[must_use]
    pub fn new(probe: Probe) -> Search {
        let query_square = distance::dot(&probe.vector, &probe.vector);
        Search { query_square, nearest: Nearest::new(probe.top_k), probe }
    }

    /// Ranks a row. Without a projection, it keeps everything but the vector.
    pub fn offer(
        &mut self,
        row: ItemRef<'_>,
        projection: Option<&ArchivedProjection>,
    ) -> Result<(), ExpressionError> {
        let Probe { attribute, vector, distance, rank_bound, .. } = &self.probe;
        let rank = match row.get(attribute) {
            Some(ValueRef::B(its)) if its.len() == vector.len() => {
                distance.rank(vector, self.query_square, its)
            }
            _ => return Ok(()),
        };
        if rank < rank_bound.min(self.nearest.rank_bound()) {
            let mut item = Vec::new();
            if let Some(projection) = projection {
                projection.apply_into(row, &mut item)?;
            } else {
                let mut writer = ItemWriter::new(&mut item);
                for (name, value) in row.iter_encoded().filter(|(name, _)| name != attribute) {
                    writer.push_encoded(name, value).expect("a part of an item is an item");
                }
                writer.finish().expect("a part of an item is an item");
            }
            self.nearest.insert(rank, item);
        }
        Ok(())
    }

    /// Whether a page that has read so many bytes ends.
    #[must_use]
    pub fn is_full(&self, read_bytes: usize) -> bool {
        read_bytes >= READ_BYTES_MAX || self.nearest.item_bytes >= PAGE_ITEM_BYTES_MAX
    }
}
