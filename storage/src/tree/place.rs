//! Allocates buffers and blocks for the pages and extents that a merge writes.

use super::build::{Builder, Fill, Plan};
use super::merge::MergeStats;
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
    WideLeaf { is_rewrite: bool },
    Extent,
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

/// The form in which a leaf entry holds an item; a big one is written to an extent.
pub(super) fn store_item<'a>(
    stats: &mut MergeStats,
    key: &[u8],
    item: &'a [u8],
    room: Room,
    cache: &mut PageCache,
    space: &mut SpaceMap,
    allocated: &mut Vec<(u64, u16)>,
) -> Result<Value<'a>, Blocked> {
    if !page::goes_to_overflow(key.len(), item.len())
        || cache.page_version() >= PageVersion::V3 && page::is_paired_row(key, item.len())
    {
        return Ok(Value::Inline(item));
    }
    let blocks = page::overflow_blocks(item.len());
    // On a full disk, only the reserved extent is a certain run.
    if cache.page_version() > PageVersion::V1
        && page::is_large_entry(key, item.len())
        && (blocks == 1 || !space.cannot_grow())
    {
        if matches!(room, Room::Extent) {
            space.release_extent(blocks as u16);
        }
        return Ok(Value::Inline(item));
    }
    let (mut buf, place) = new_page(blocks, room, cache, space)?;
    let page = page::write_overflow(&mut buf, place, item);
    debug_assert_eq!(page.level, LEVEL_OVERFLOW);
    cache.insert(page, buf);
    allocated.push((page.id, page.blocks));
    stats.pages_written += 1;
    stats.blocks_written += blocks as u64;
    Ok(Value::Overflow(OverflowRef { page, item_bytes: item.len() as u32 }))
}
