//! Allocates buffers and blocks for the pages and extents that a merge writes.

use super::build::{Builder, Fill, Plan};
use super::merge::MergeStats;
use super::pack::Packed;
use super::page::{self, PageVersion, Place};
use super::{LEVEL_OVERFLOW, OverflowRef, Value};
use crate::block::BlockBuf;
use crate::cache::PageCache;
use crate::space::SpaceMap;

/// Why an action could not be done now; nothing was changed.
pub(super) enum Blocked {
    CacheFull,
    NeedSpace(u64),
}

/// Where the blocks of a new page come from.
#[derive(Clone, Copy)]
pub(super) enum Room {
    Page,
    WideLeaf {
        is_rewrite: bool,
    },
    Extent,
    /// A part of the extent of so many blocks that was reserved for the plain item.
    PackedExtent {
        reserved: u16,
    },
    Borrowed,
}

/// Plans and allocates the builder's next page: a wide leaf if that saves space and the file can have a run for it.
pub(super) fn next_page(
    builder: &Builder,
    fill: Fill,
    borrows: bool,
    cache: &mut PageCache,
    space: &mut SpaceMap,
) -> Result<(Plan, (BlockBuf, Place)), Blocked> {
    let room = |own| if borrows { Room::Borrowed } else { own };
    if let Some(plan) = builder.plan_wide(fill) {
        let own = Room::WideLeaf { is_rewrite: builder.rewrites_wide_leaf(plan) };
        match new_page(plan.blocks, room(own), cache, space) {
            Err(Blocked::NeedSpace(_)) if space.cannot_grow() => {}
            page => return Ok((plan, page?)),
        }
    }
    let plan = builder.plan(fill);
    Ok((plan, new_page(plan.blocks, room(Room::Page), cache, space)?))
}

/// A buffer and a place for a new page, or for an extent.
fn new_page(
    blocks: usize,
    room: Room,
    cache: &mut PageCache,
    space: &mut SpaceMap,
) -> Result<(BlockBuf, Place), Blocked> {
    if cache.is_half_dirty() {
        return Err(Blocked::CacheFull);
    }
    let buf = cache.take_frame(blocks).ok_or(Blocked::CacheFull)?;
    let n = blocks as u16;
    let found = match room {
        Room::Page => space.allocate(n),
        Room::WideLeaf { is_rewrite } => space.allocate_wide_leaf(n, is_rewrite),
        Room::Extent => space.allocate_extent(n),
        Room::PackedExtent { reserved } => space.allocate_within_extent(n, reserved),
        Room::Borrowed => space.borrow(n),
    };
    match found {
        Some(id) => Ok((buf, Place { shard: cache.shard(), id, birth: space.building() })),
        None => {
            cache.give_back(buf);
            Err(Blocked::NeedSpace(blocks as u64))
        }
    }
}

/// The form in which a leaf entry holds an item; a big one is written to an extent. `packed` is what the
/// [packer](super::pack::Packer) has made of it.
///
/// **Rule (packed space).** Admission has reserved for the plain item, so the packed one takes no longer run.
pub(super) fn store_item<'a>(
    stats: &mut MergeStats,
    key: &[u8],
    (item, packed): (&'a [u8], Option<&'a [u8]>),
    room: Room,
    cache: &mut PageCache,
    space: &mut SpaceMap,
    allocated: &mut Vec<(u64, u16)>,
) -> Result<Value<'a>, Blocked> {
    let version = cache.page_version();
    // On a full disk, only the reserved extent is a certain run.
    let fits_leaf = |bytes| {
        !page::goes_to_overflow(key.len(), bytes)
            || version >= PageVersion::V3 && page::is_paired_row(key, bytes)
            || version > PageVersion::V1
                && page::is_large_entry(key, bytes)
                && (page::overflow_blocks(bytes) == 1 || !space.cannot_grow())
    };
    let reserved = page::overflow_blocks(item.len());
    let packed =
        packed.filter(|it| fits_leaf(it.len()) || page::overflow_blocks(it.len()) < reserved);
    let bytes = packed.unwrap_or(item);
    if fits_leaf(bytes.len()) {
        if reserved > 1 && matches!(room, Room::Extent) {
            space.release_extent(reserved as u16);
        }
        return Ok(packed.and_then(Packed::parse).map_or(Value::Inline(item), Value::Packed));
    }
    let room = match room {
        Room::Extent if packed.is_some() => Room::PackedExtent { reserved: reserved as u16 },
        room => room,
    };
    let blocks = page::overflow_blocks(bytes.len());
    let (mut buf, place) = new_page(blocks, room, cache, space)?;
    let page = page::write_overflow(&mut buf, place, bytes);
    debug_assert_eq!(page.level, LEVEL_OVERFLOW);
    cache.insert(page, buf);
    allocated.push((page.id, page.blocks));
    stats.pages_written += 1;
    stats.blocks_written += blocks as u64;
    let (item_bytes, is_packed) = (item.len() as u32, packed.is_some());
    Ok(Value::Overflow(OverflowRef { page, item_bytes, is_packed }))
}
