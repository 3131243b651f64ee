//! `inspect tree`: the catalog and every group's tree, each page read and verified.

use std::io::{self, Write};

use forebay_core::ids::GroupId;
use forebay_core::paxos::MemberRole;
use forebay_core::plural::counted;
use forebay_core::routing::Separator;
use forebay_core::split::Lineage;
use forebay_storage::store::StoredDictionaries;
use forebay_storage::store::catalog::{CatalogEntry, catalog_group, dropped_subtree};
use forebay_storage::tree::pack::{Dictionaries, Stored};
use forebay_storage::tree::page::{self, PageView};
use forebay_storage::tree::verify::{Report, verify_subtree};
use forebay_storage::tree::{PageRef, TreeRef};

use super::Verdict;
use super::files::ShardDir;
use super::format::{escape, key};
use forebay_core::size::ByteSize;

/// Is given each item's key and bytes.
type Visit<'a> = dyn FnMut(&[u8], Stored<'_>) -> io::Result<()> + 'a;

/// Shows the shard's trees, or one group's.
pub(super) fn show(
    shard: &ShardDir,
    group: Option<u64>,
    items: bool,
    out: &mut dyn Write,
) -> io::Result<Verdict> {
    let superblock = match shard.chosen()? {
        Ok(chosen) => chosen.superblock,
        Err(error) => {
            writeln!(out, "no superblock: {error}")?;
            return Ok(Verdict::Corrupt);
        }
    };
    writeln!(out, "checkpoint {}, lsn {}", superblock.checkpoint, superblock.log_start.lsn)?;
    let mut verdict = report("catalog", shard, &superblock.catalog, &Dictionaries::default(), out)?;
    let mut stored = StoredDictionaries::default();
    let (mut entries, mut dropped) = (Vec::new(), Vec::new());
    for_each_item(shard, &superblock.catalog, &mut |key, item| {
        let item = if let Stored::Plain(item) = item { item } else { &[] };
        match dropped_subtree(key, item) {
            None if stored.add(key, item) => {}
            Some(subtree) => dropped.push(subtree.root.totals.bytes),
            None => entries.push((key.to_vec(), item.to_vec())),
        }
        Ok(())
    })?;
    if !dropped.is_empty() {
        let (count, bytes) = (dropped.len(), ByteSize(dropped.iter().sum()));
        writeln!(
            out,
            "  yet to be freed: {} with {bytes} of items",
            counted(count, "dropped subtree")
        )?;
    }
    let mut shown = false;
    for (key_bytes, value) in &entries {
        let decoded = catalog_group(key_bytes).zip(CatalogEntry::decode(value));
        let Some((id, entry)) = decoded else {
            writeln!(out, "catalog entry \"{}\" is unreadable", escape(key_bytes))?;
            verdict = Verdict::Corrupt;
            continue;
        };
        if group.is_some_and(|group| group != id.0) {
            continue;
        }
        shown = true;
        writeln!(
            out,
            "\ngroup {id}: {}, ballot {}, chosen_slot {}, applied_slot {}\n  \"{}\"",
            members(&entry),
            entry.ballot,
            entry.chosen_slot,
            entry.applied_slot,
            escape(&entry.payload)
        )?;
        if entry.member.as_ref().is_some_and(|member| member.lost) {
            writeln!(
                out,
                "  its promises were lost with a corrupt WAL: the replica is being replaced"
            )?;
        }
        if let Some(lineage) = &entry.lineage {
            writeln!(out, "  {}", held(id, lineage))?;
        }
        let own = stored.of(id).unwrap_or_default();
        for lost in own.iter().filter(|it| it.is_lost()) {
            writeln!(out, "  CORRUPT: both copies of dictionary {}", lost.number())?;
            verdict = Verdict::Corrupt;
        }
        let dictionaries = own.iter().cloned().collect();
        verdict = verdict.and(report("tree", shard, &entry.tree, &dictionaries, out)?);
        if items {
            for_each_item(shard, &entry.tree, &mut |key_bytes, item| {
                let bytes = match item {
                    Stored::Plain(item) => item.len(),
                    Stored::Packed(item) => item.item_bytes(),
                };
                writeln!(out, "    {}  {}", key(key_bytes), ByteSize(bytes as u64))
            })?;
        }
    }
    if let Some(group) = group.filter(|_| !shown) {
        writeln!(out, "\nno group {group} in the catalog")?;
    }
    Ok(verdict)
}

/// Describes the group's membership.
fn members(entry: &CatalogEntry) -> String {
    let Some(member) = &entry.member else { return counted(entry.members, "member") };
    let newest = member.configurations.last();
    let count = newest.map_or(0, |known| known.configuration.members().len());
    let keeps = match member.role {
        MemberRole::Storage => "",
        MemberRole::Log => ", a log replica",
    };
    format!("{}, this is member {}{keeps}", counted(count, "member"), member.id.0)
}

/// Describes the key range and history of a group that took part in a split.
fn held(group: GroupId, lineage: &Lineage) -> String {
    let (range, epoch) = (lineage.range(), lineage.epoch());
    let border = |at: Option<&Separator>| match at.filter(|at| **at != Separator::START) {
        Some(at) => format!("{at:?}"),
        None => "…".to_owned(),
    };
    let (first, end) = (border(Some(range.first())), border(range.end()));
    let mut words = format!("keys {first} to {end}, epoch {epoch}");
    if let Some(origin) = lineage.origin() {
        words += &format!("; split from group {} at slot {}", origin.parent, origin.slot);
    }
    for (slot, child) in lineage.children(group) {
        words += &format!("; group {child} split off at slot {slot}");
    }
    words
}

fn report(
    what: &str,
    shard: &ShardDir,
    tree: &TreeRef,
    dictionaries: &Dictionaries,
    out: &mut dyn Write,
) -> io::Result<Verdict> {
    let Some(root) = tree.root else {
        writeln!(out, "  {what}: empty")?;
        return Ok(Verdict::Intact);
    };
    let mut read = |page: &PageRef| shard.read_page(page);
    let found: Report =
        verify_subtree(shard.shard, tree.subtree(), dictionaries, &mut read, &mut |_| {});
    let fill = found.live_bytes as f64 * 100.0 / found.page_bytes.max(1) as f64;
    writeln!(
        out,
        "  {what}: root page {}, {}, {} items, {}, digest {:032x}",
        root.page.id,
        counted(root.page.level + 1, "level"),
        found.totals.items,
        ByteSize(found.totals.bytes),
        found.totals.digest
    )?;
    writeln!(
        out,
        "  {} leaves, {} interior pages, {} extents, {} blocks, {fill:.0} % full",
        found.leaves, found.interiors, found.extents, found.blocks
    )?;
    if found.packed_items > 0 {
        let (plain, packed) = (found.totals.bytes, counted(found.packed_items, "packed item"));
        let ratio = plain.saturating_sub(found.saved_bytes) as f64 / plain.max(1) as f64;
        writeln!(out, "  {packed}; keys and items take {ratio:.2} of their plain size")?;
    }
    if found.version_1_pages > 0 {
        writeln!(out, "  {} of version 1", counted(found.version_1_pages, "page"))?;
    }
    if found.dead_entries > 0 {
        writeln!(out, "  {} still in leaves", counted(found.dead_entries, "deleted or moved row"))?;
    }
    for damage in &found.damages {
        writeln!(out, "  CORRUPT: {damage}")?;
    }
    Ok(if found.damages.is_empty() { Verdict::Intact } else { Verdict::Corrupt })
}

/// Calls `visit` with every item that can be read, in key order.
fn for_each_item(shard: &ShardDir, tree: &TreeRef, visit: &mut Visit<'_>) -> io::Result<()> {
    match &tree.root {
        Some(root) => for_each_below(shard, &root.page, &[], visit),
        None => Ok(()),
    }
}

/// Levels fall by one from page to page (validated), so the recursion ends.
fn for_each_below(
    shard: &ShardDir,
    page: &PageRef,
    patch: &[u8],
    visit: &mut Visit<'_>,
) -> io::Result<()> {
    let Some(buf) = intact_page(shard, page) else { return Ok(()) };
    let view = PageView::new(&buf, patch);
    let mut key = Vec::new();
    for index in 0..view.count() {
        if view.level() > 0 {
            for_each_below(shard, &view.child_page(index), view.patch_of(index), visit)?;
            continue;
        }
        key.clear();
        view.key_into(index, &mut key);
        let value = view.value(index);
        let extent = value.extent().and_then(|extent| intact_page(shard, &extent));
        if let Ok(item) = value.stored(|_| extent.as_deref()) {
            visit(&key, item)?;
        }
    }
    Ok(())
}

/// The page, unless it is corrupt. [`report`] prints those errors.
fn intact_page(shard: &ShardDir, page: &PageRef) -> Option<forebay_storage::block::BlockBuf> {
    let buf = shard.read_page(page).ok()?;
    page::validate(&buf, page, shard.shard).ok()?;
    Some(buf)
}
