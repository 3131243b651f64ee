//! What the last checkpoints of a stored directory have from format 15 on: patches, reduced images and a dropped tree.
//! From format 17 on, they also have dead entries, and patches that insert entries.

use std::collections::BTreeSet;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;

use forebay_core::changes::{Body, Record, rows};
use forebay_core::ids::ShardId;
use forebay_core::version::ClusterVersion;
use forebay_net::client::{Client, Item, KeySchema, KeyType};
use forebay_storage::block::{BLOCK_BYTES, BlockBuf};
use forebay_storage::store::catalog::{CatalogEntry, catalog_group, dropped_subtree};
use forebay_storage::superblock;
use forebay_storage::tree::page::{self, PageView};
use forebay_storage::tree::{PageRef, Subtree, Value};

use crate::support::nodes::wait_for;
use crate::support::process::stdout;
use crate::support::writers::put_patiently;

/// The table that is deleted just before the node ends.
pub(super) const DROPPED: &str = "dropped";

/// A way in which a tree stores a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Form {
    Patch,
    ReducedImage,
    InsertingPatch,
    DeadEntry,
}

/// A shard's pages file. Its node may be running, so overwritten pages are skipped.
struct Pages(File, ShardId);

impl Pages {
    fn read(&self, id: u64, blocks: u16) -> Option<BlockBuf> {
        let mut bytes = BlockBuf::zeroed(blocks.into());
        self.0.read_exact_at(&mut bytes, id * BLOCK_BYTES as u64).ok().map(|()| bytes)
    }

    fn page(&self, at: PageRef) -> Option<BlockBuf> {
        self.read(at.id, at.blocks).filter(|it| page::validate(it, &at, self.1).is_ok())
    }

    /// Visits each key and value. Returns the kinds of patch that the tree has, and whether it has dead entries.
    fn walk(&self, tree: &Subtree, visit: &mut dyn FnMut(&[u8], &[u8])) -> BTreeSet<Form> {
        let mut forms = BTreeSet::new();
        let Some(bytes) = self.page(tree.root.page) else { return forms };
        let (view, stored) = (PageView::new(&bytes, &tree.patch), PageView::new(&bytes, &[]));
        if !tree.patch.is_empty() {
            forms.insert(if view.level() == 0 { Form::DeadEntry } else { Form::Patch });
        }
        forms.extend((view.count() > stored.count()).then_some(Form::InsertingPatch));
        for at in 0..view.count() {
            if view.level() > 0 {
                forms.extend(self.walk(&view.subtree(at), visit));
                continue;
            }
            let mut key = Vec::new();
            view.key_into(at, &mut key);
            match view.value(at) {
                Value::Inline(value) => visit(&key, value),
                // Only catalogs and reserved rows are looked at, which are never packed.
                Value::Packed(_) => {}
                Value::Overflow(extent) => {
                    self.page(extent.page)
                        .iter()
                        .for_each(|it| visit(&key, page::overflow_item(it)));
                }
            }
        }
        forms
    }
}

/// Visits the catalog entries of every shard below `dir`.
fn catalogs(dir: &Path, mut visit: impl FnMut(&Pages, &[u8], &[u8])) {
    let found = Command::new("find").arg(dir.join("data")).args(["-name", "pages"]).output();
    for path in stdout(&found.expect("find is there")).lines() {
        let shard = path.trim_end_matches("/pages").rsplit_once('-').unwrap().1;
        let pages = Pages(File::open(path).unwrap(), ShardId(shard.parse().unwrap()));
        let [first, second] = [0, 1].map(|id| pages.read(id, 1).expect("a superblock"));
        let chosen = superblock::choose([&first, &second], pages.1).expect("one is intact");
        if let Some(catalog) = chosen.superblock.catalog.subtree() {
            pages.walk(&catalog, &mut |key, value| visit(&pages, key, value));
        }
    }
}

/// The forms that the groups' trees have.
fn survey(dir: &Path) -> BTreeSet<Form> {
    let (mut forms, mut has_reduced) = (BTreeSet::new(), false);
    catalogs(dir, |pages, key, value| {
        let Some((group, entry)) = catalog_group(key).zip(CatalogEntry::decode(value)) else {
            return;
        };
        let Some(tree) = entry.tree.subtree() else { return };
        let [first, last] = [0, u64::MAX].map(|position| rows::queue_key(group, position));
        forms.extend(pages.walk(&tree, &mut |key, row| {
            if (&first[..]..&last[..]).contains(&key)
                && let Body::Change(change) = Record::parse(row).expect("a record").body()
            {
                has_reduced |= change.changed_indexes.is_some();
            }
        }));
    });
    forms.extend(has_reduced.then_some(Form::ReducedImage));
    forms
}

pub(super) fn has_patches(dir: &Path) -> bool {
    survey(dir).contains(&Form::Patch)
}

pub(super) fn has_forms_of_version_4(dir: &Path) -> bool {
    survey(dir).is_superset(&[Form::InsertingPatch, Form::DeadEntry].into())
}

/// The roots of the dropped trees that are still allocated.
pub(super) fn dropped(dir: &Path) -> Vec<PageRef> {
    let mut roots = Vec::new();
    catalogs(dir, |_, key, value| roots.extend(dropped_subtree(key, value).map(|it| it.root.page)));
    roots
}

/// Creates the table [`DROPPED`], with leaves and extents. A checkpoint must precede its deletion.
pub(super) async fn create_dropped(client: &Client) {
    let schema = KeySchema::partition_only("id", KeyType::N);
    let table = client.create_table(DROPPED, schema).partitions(4).send().await.unwrap();
    // Otherwise its trees would stay until the archive has its last records.
    let configured = table.configure(|_, settings| {
        settings.archive_disabled = true;
        Ok(())
    });
    configured.await.expect("it is set");
    for id in 0..60_u64 {
        let body = "d".repeat(if id < 8 { 8_000 } else { 1_000 });
        put_patiently(&table, &Item::new().with("id", id).with("body", body)).await;
    }
}

/// Asserts that a stopped node has left every form of its format, and returns the dropped trees.
pub(super) fn check(dir: &Path, format: ClusterVersion) -> Vec<PageRef> {
    let mut expected = BTreeSet::from([Form::Patch, Form::ReducedImage]);
    if format >= ClusterVersion(17) {
        expected.extend([Form::InsertingPatch, Form::DeadEntry]);
    }
    assert_eq!(survey(dir), expected);
    let roots = dropped(dir);
    assert!(!roots.is_empty(), "no catalog lists a dropped tree");
    roots
}

pub(super) fn wait_until_freed(dir: &Path, roots: &[PageRef]) {
    wait_for("freed", || !dropped(dir).iter().any(|it| roots.contains(it)));
}
