//! Packs the new items of one merge, and samples them for the next dictionary.

use std::sync::Arc;

use forebay_core::changes::rows;
use zstd::zstd_safe::{CCtx, CDict, compress_bound};

use super::dictionary::Decoder;
use super::{
    Dictionary, HEAD_BYTES, ITEM_BYTES_MAX, ITEM_BYTES_MIN, LEVEL, MAGIC, NOT_CUT, Packed, Sample,
    cuts, key_values, size_field,
};
use crate::tree::page::entry::offset_of;
use crate::tree::page::{self, LEAF_FIXED_BYTES, PACKED_BIT, put};

/// After so many items in a row that did not shrink, only one of [`RETRY_ITEMS`] is tried.
const FAILURES_MAX: u32 = 8;
const RETRY_ITEMS: u32 = 32;
/// Bytes that are packed and decoded again in one unit of a merge's budget.
const BYTES_PER_UNIT: usize = 14;
/// The units for preparing a dictionary's tables.
const TABLES_COST: usize = 400;
/// More than any budget, so that the caller can train a dictionary before the next item.
const FULL_SAMPLE_COST: usize = 1 << 30;
const FRAME_AT: usize = LEAF_FIXED_BYTES + HEAD_BYTES;

/// A merge's state for packing. By default it packs nothing.
#[derive(Default)]
pub struct Packer {
    dictionary: Option<Arc<Dictionary>>,
    tables: Option<CDict<'static>>,
    context: Option<CCtx<'static>>,
    decoder: Decoder,
    failures: u32,
    /// The bytes of the keys and items that the merge has put.
    pub(crate) written_bytes: u64,
    /// A sample, and the `written_bytes` at which it begins.
    pub(crate) sample: Option<(Sample, u64)>,
    /// The item without the key's values, and then the item as it is decoded again.
    scratch: Vec<u8>,
    /// The fixed part and the body.
    entry: Vec<u8>,
    cost: usize,
}

impl Packer {
    /// Packs the next items with this dictionary. The merge must write pages of version 5.
    pub fn set_dictionary(&mut self, dictionary: Option<Arc<Dictionary>>) {
        self.dictionary = dictionary.filter(|it| !it.is_lost());
        (self.tables, self.failures) = (None, 0);
    }

    /// Stops packing and sampling.
    pub(crate) fn reset(&mut self) {
        self.set_dictionary(None);
        (self.written_bytes, self.sample) = (0, None);
    }

    /// The work since the last call, in units of the merge's budget.
    pub(in crate::tree) fn take_cost(&mut self) -> usize {
        std::mem::take(&mut self.cost)
    }

    /// The fixed part and the body, if packing shrinks the item's entry by an eighth.
    pub fn pack(&mut self, key: &[u8], item: &[u8], digest: u128) -> Option<&[u8]> {
        if self.dictionary.is_none() && self.sample.is_none() || rows::is_reserved(key) {
            return None;
        }
        self.written_bytes += (key.len() + item.len()) as u64;
        if !(ITEM_BYTES_MIN..=ITEM_BYTES_MAX).contains(&item.len()) {
            return None;
        }
        if let Some((sample, from_bytes)) = &mut self.sample
            && self.written_bytes >= *from_bytes
            && !sample.is_full()
        {
            cut_key_values(key, item, &mut self.scratch);
            sample.add(key, &self.scratch);
            self.cost += if sample.is_full() { FULL_SAMPLE_COST } else { 2 };
        }
        let is_tried = self.failures < FAILURES_MAX || self.failures.is_multiple_of(RETRY_ITEMS);
        let packed = if is_tried { self.encode(key, item, digest) } else { None };
        self.failures = packed.map_or(self.failures.wrapping_add(1), |()| 0);
        packed.map(|()| &self.entry[..])
    }

    fn encode(&mut self, key: &[u8], item: &[u8], digest: u128) -> Option<()> {
        let Packer { dictionary, tables, context, scratch, entry, .. } = self;
        let dictionary = dictionary.as_deref()?;
        if tables.is_none() {
            *tables = CDict::try_create(dictionary.bytes(), LEVEL);
            self.cost += TABLES_COST;
        }
        self.cost += item.len() / BYTES_PER_UNIT;
        let offsets = cut_key_values(key, item, scratch);
        // The head then overwrites the frame's magic number.
        let magic_at = FRAME_AT - MAGIC.len();
        entry.resize(magic_at + compress_bound(scratch.len()), 0);
        let context = context.get_or_insert_with(CCtx::create);
        let frame = context.compress_using_cdict(&mut entry[magic_at..], scratch, tables.as_ref()?);
        entry.truncate(magic_at + frame.ok()?);
        // A plain entry has the key's values only once, too.
        if 8 * (key.len() + entry.len()) > 7 * (key.len() + scratch.len()) {
            return None;
        }
        put(entry, 0, &page::leaf_body(digest, item.len() as u32 | PACKED_BIT, false));
        let head = [dictionary.number(), size_field(item), offsets[0], offsets[1]];
        put(entry, LEAF_FIXED_BYTES, head.map(u16::to_le_bytes).as_flattened());
        // **Rule (packed corruption).**
        scratch.resize(item.len(), 0);
        self.decoder.decode(dictionary, key, Packed::parse(entry)?, scratch)?;
        (scratch == item).then_some(())
    }
}

/// Copies the item to `rest` without the key's values, and returns their offsets.
fn cut_key_values(key: &[u8], item: &[u8], rest: &mut Vec<u8>) -> [u16; 2] {
    let [partition, sort] =
        key_values(key).map(|value| offset_of(value, item).map_or(NOT_CUT, |at| at as u16));
    let choices = [[partition, sort], [partition, NOT_CUT]].into_iter();
    let mut choices = choices.filter_map(|it| Some((it, cuts(key, it, item.len())?)));
    let (offsets, [(first, _), (second, _)]) = choices.next().expect("one value overlaps no other");
    rest.clear();
    for part in [0..first.start, first.end..second.start, second.end..item.len()] {
        rest.extend_from_slice(&item[part]);
    }
    offsets
}
