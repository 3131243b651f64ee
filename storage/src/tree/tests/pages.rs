//! Bytes of pages: golden, damaged, arbitrary.

use forebay_core::digest::Digest;
use forebay_core::ids::ShardId;

use super::harness::{Batch, Model, SHARD, Store, apply, read_block};
use crate::block::{BLOCK_BYTES, OpId, ShardFile};
use crate::cache::{ReadError, ReadStart};
use crate::sim_disk::{Fault, SimRandom};
use crate::tree::build::{Builder, Fill};
use crate::tree::page::patch::{Edit, Kind};
use crate::tree::page::{self, PageError, PageVersion, PageView, Place};
use crate::tree::{ChildRef, LEVEL_OVERFLOW, OverflowRef, PageRef, Totals, TreeRef, Value};

const PLACE: Place = Place { shard: ShardId(3), id: 0x55, birth: 9 };

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn small_leaf() -> (Vec<u8>, ChildRef) {
    let mut builder = Builder::new(0, PageVersion::V1);
    builder.push_item([b"apple", b""], &Value::Inline(b"red"), 0x11);
    let page = PageRef { id: 0x77, crc: 0xaabb_ccdd, blocks: 2, level: LEVEL_OVERFLOW };
    let extent = OverflowRef { page, item_bytes: 5_000, is_packed: false };
    builder.push_item([b"app", b"roach"], &Value::Overflow(extent), 0x22);
    let mut bytes = vec![0xee; BLOCK_BYTES];
    let plan = builder.plan(Fill::Even);
    assert_eq!((plan.entries, plan.blocks), (2, 1));
    let child = builder.cut(plan, PLACE, &mut bytes, &mut Vec::new());
    (bytes, child)
}

#[test]
fn golden_bytes_of_each_kind_of_page() {
    let (leaf, child) = small_leaf();
    let used = PageView::new(&leaf, &[]).used_bytes() as usize;
    assert_eq!(
        hex(&leaf[..used]),
        "d4f7ca74464270670101010003000200550000000000000009000000000000007d000000030000000000656c3b00020063616f725400050061707011000000000000000000000000000000030000006c657265642200000000000000000000000000000088130080726f6163687700000000000000ddccbbaa02000000"
    );
    assert_eq!(child.totals, Totals { items: 2, bytes: 5 + 3 + 8 + 5_000, digest: 0x33 });
    assert_eq!(page::validate(&leaf, &child.page, SHARD), Ok(()));

    let mut builder = Builder::new(1, PageVersion::V1);
    builder.push_child([b"", b""], &child, &[]);
    let other = ChildRef { page: PageRef { id: 0x56, ..child.page }, ..child };
    builder.push_child([b"b", b""], &other, &[]);
    let mut interior = vec![0xee; BLOCK_BYTES];
    let plan = builder.plan(Fill::Even);
    let root = builder.cut(plan, PLACE, &mut interior, &mut Vec::new());
    let used = PageView::new(&interior, &[]).used_bytes() as usize;
    assert_eq!(
        hex(&interior[..used]),
        "471cd06c4642706701020100030002005500000000000000090000000000000099000000000001000000000038000000000000626800010055000000000000000200000000000000981300000000000033000000000000000000000000000000d4f7ca740100000056000000000000000200000000000000981300000000000033000000000000000000000000000000d4f7ca740100000062"
    );
    assert_eq!(page::validate(&interior, &root.page, SHARD), Ok(()));

    let mut overflow = vec![0xee; 2 * BLOCK_BYTES];
    let extent = page::write_overflow(&mut overflow, PLACE, &[7; 5_000]);
    assert_eq!(
        hex(&overflow[..48]),
        "c330034946427067010302000300000055000000000000000900000000000000b01300000000ff000707070707070707"
    );
    assert_eq!(page::validate(&overflow, &extent, SHARD), Ok(()));
    assert_eq!(page::overflow_item(&overflow), [7; 5_000]);

    assert_eq!(TreeRef::decode(&TreeRef { root: Some(root) }.encode()).unwrap().root, Some(root));
    assert_eq!(TreeRef::decode(&TreeRef::EMPTY.encode()), Some(TreeRef::EMPTY));
    assert_eq!(Digest::of(b"key", b"item").0, 0xbcf142b066630d039217638f085d519c);
}

/// A leaf with each form of entry, its parent, and the parent's parent.
fn version_2_pages() -> [(Vec<u8>, ChildRef); 3] {
    let cut = |mut builder: Builder| {
        let mut bytes = vec![0xee; BLOCK_BYTES];
        let child = builder.cut(builder.plan(Fill::Even), PLACE, &mut bytes, &mut Vec::new());
        (bytes, child)
    };
    let mut builder = Builder::new(0, PageVersion::V2);
    for (sort, item) in [("", "an apple"), ("core", "core of apple"), ("pie", "none")] {
        let key = [b"hashhash\0\x05apple", sort.as_bytes()].concat();
        let digest = Digest::of(&key, item.as_bytes()).0;
        builder.push_item([&key, b""], &Value::Inline(item.as_bytes()), digest);
    }
    let page = PageRef { id: 0x77, crc: 0xaabb_ccdd, blocks: 2, level: LEVEL_OVERFLOW };
    let extent = Value::Overflow(OverflowRef { page, item_bytes: 6_000, is_packed: false });
    builder.push_item([b"hashhash\0\x05apron", b""], &extent, 0x22);
    let parent = |child: ChildRef| {
        let mut builder = Builder::new(child.page.level + 1, PageVersion::V2);
        builder.push_child([b"", b""], &child, &[]);
        let page = PageRef { id: 0x56, blocks: 2, ..child.page };
        builder.push_child([b"i", b""], &ChildRef { page, ..child }, &[]);
        cut(builder)
    };
    let leaf = cut(builder);
    let interior = parent(leaf.1);
    let root = parent(interior.1);
    [leaf, interior, root]
}

#[test]
fn golden_bytes_of_version_2() {
    let found = version_2_pages().map(|(bytes, child)| {
        assert_eq!(page::validate(&bytes, &child.page, SHARD), Ok(()));
        let view = PageView::new(&bytes, &[]);
        assert_eq!((view.totals(), child.wide_leaves), (child.totals, child.page.level.into()));
        hex(&bytes[..view.used_bytes() as usize])
    });
    assert_eq!(
        found,
        [
            "93c1df3d46427067020101000300040055000000000000000900000000000000a60000000c00000000656c705400008063656c70600000c070656c7075000640006e6f727f00030068617368686173680005617003000500616e206170706c650800050000000400636f7265206f66206170706c65706c657069656e6f6e652200000000000000000000000000000070170080726f6e7700000000000000ddccbbaa02000000",
            "f01e3da046427067020201000300020055000000000000000900000000000000790000000000010000000000380000400000006958000140550000000001040093c1df3dcc1700008c96e0bcf43b9f2483c9ba41a6f3305a560000000002040093c1df3dcc1700008c96e0bcf43b9f2483c9ba41a6f3305a69",
            "7eb3c9004642706702020100030002005500000000000000090000000000000099000000000002000000000038000000000000696800010055000000000001000800000000000000982f000000000000182dc179e9773e49069375834ce761b4f01e3da00100010056000000000001000800000000000000982f000000000000182dc179e9773e49069375834ce761b4f01e3da00200010069"
        ]
    );
}

#[test]
fn search_finds_what_a_sorted_list_finds() {
    let mut random = SimRandom::new(4);
    for _ in 0..300 {
        let prefix = vec![b'p'; random.below(6)];
        let alphabet = 1 + random.below(3);
        let key = |random: &mut SimRandom| -> Vec<u8> {
            let bytes = random.below(9);
            let tail = (0..bytes).map(|_| random.below(alphabet + 1) as u8 * 60);
            prefix.iter().copied().chain(tail).collect()
        };
        let keys: std::collections::BTreeSet<Vec<u8>> =
            (0..1 + random.below(60)).map(|_| key(&mut random)).collect();
        let keys: Vec<Vec<u8>> = keys.into_iter().collect();
        let mut builder = Builder::new(0, PageVersion::V1);
        keys.iter().for_each(|key| builder.push_item([key, &[]], &Value::Inline(b"item"), 1));
        let mut bytes = vec![0; BLOCK_BYTES];
        let plan = builder.plan(Fill::Even);
        assert_eq!(plan.entries, keys.len());
        let child = builder.cut(plan, PLACE, &mut bytes, &mut Vec::new());
        assert_eq!(page::validate(&bytes, &child.page, SHARD), Ok(()));
        let view = PageView::new(&bytes, &[]);
        for _ in 0..100 {
            let mut wanted = key(&mut random);
            if random.chance(1, 8) {
                wanted = vec![random.bits() as u8; random.below(4)];
            }
            assert_eq!(view.search(&wanted), keys.binary_search(&wanted));
            for (i, key) in keys.iter().enumerate() {
                assert_eq!(view.compare(i, &wanted), key.cmp(&wanted));
            }
        }
    }
}

#[test]
fn every_flipped_bit_of_a_tree_is_found_and_never_served() {
    let mut store = Store::create(2 << 20, 1);
    let mut model = Model::new();
    let changes: Batch = (0..100_u64)
        .map(|n| (n.to_be_bytes().to_vec(), Some(vec![n as u8; if n == 50 { 5_000 } else { 60 }])))
        .collect();
    store.merge(&changes);
    apply(&mut model, &changes);
    store.checkpoint();
    let mut pages = Vec::new();
    let tree = store.tree;
    let disk = &mut store.disk;
    let mut read = |page: &PageRef| read_block(disk, page.id, usize::from(page.blocks));
    crate::tree::verify::verify(SHARD, &tree, &mut read, &mut |page| pages.push(*page));
    assert!(pages.len() >= 4 && pages.iter().any(|page| page.level == 1));
    for page in &pages {
        store.cache.forget(page.id);
        for at in 0..u64::from(page.blocks) * BLOCK_BYTES as u64 {
            let (offset, bit) = (page.id * BLOCK_BYTES as u64 + at, (at % 8) as u8);
            store.disk.flip_bit(ShardFile::Pages, offset, bit);
            let op = OpId(1 << 50 | at);
            let ReadStart::Started(op) = store.cache.begin_read(page, op) else { panic!() };
            store.disk.submit(op);
            let error = store.cache.finish_read(store.disk.complete_next().unwrap()).unwrap_err();
            match error {
                ReadError::Damage(PageError::Checksum { id, expected, stored, found }) => {
                    assert_eq!((id, expected), (page.id, page.crc));
                    assert!(stored != expected || found != expected);
                }
                other => panic!("byte {at}: {other:?}"),
            }
            assert!(store.cache.get(page).is_none());
            store.disk.flip_bit(ShardFile::Pages, offset, bit);
        }
    }
    store.check_reads(&model);
}

#[test]
fn lost_and_misdirected_writes_are_found() {
    let mut store = Store::create(2 << 20, 1);
    let put = |byte| -> Batch {
        (0..100_u64).map(|n| (n.to_be_bytes().to_vec(), Some(vec![byte; 60]))).collect()
    };
    store.merge(&put(1));
    store.checkpoint();
    store.disk.inject(ShardFile::Pages, Fault::LoseWrite);
    store.merge(&put(2));
    let tree = store.tree;
    let (report, _) = store.verify(&tree);
    assert!(!report.damages.is_empty());

    // A whole page of the same shard in the wrong place.
    let (leaf, child) = small_leaf();
    let expected = PageRef { id: 0x56, ..child.page };
    let error = page::validate(&leaf, &expected, SHARD);
    assert!(matches!(error, Err(PageError::Misplaced { id: 0x56, found_id: 0x55, .. })));
    let error = page::validate(&leaf, &child.page, ShardId(4));
    assert!(matches!(error, Err(PageError::Misplaced { found_shard: 3, .. })));
}

fn patch(indexes: &[u8]) -> Vec<u8> {
    let reference = page::entry::encode_short_child(&small_leaf().1).unwrap();
    indexes.iter().flat_map(|index| [&[*index], &reference[..]].concat()).collect()
}

/// Inserts "ab" before entry 1, removes that, and replaces entry 2.
fn edits() -> Vec<u8> {
    let (reference, mut patch) = (&patch(&[0])[1..], Vec::new());
    for (index, kind) in [(1, Kind::Insert), (1, Kind::Remove), (2, Kind::Replace)] {
        let edit = Edit { kind, suffix: b"ab", reference, ..Edit::remove(index) };
        page::patch::push(&mut patch, edit, PageVersion::V4).unwrap();
    }
    patch
}

fn page_with_patch(patch: &[u8]) -> (Vec<u8>, ChildRef) {
    patched_page(PageVersion::V3, patch)
}

fn patched_page(version: PageVersion, patch: &[u8]) -> (Vec<u8>, ChildRef) {
    let (mut builder, (mut bytes, leaf)) = (Builder::new(2, version), small_leaf());
    builder.push_child(
        [b"", b""],
        &ChildRef { page: PageRef { level: 1, ..leaf.page }, ..leaf },
        patch,
    );
    let root = builder.cut(builder.plan(Fill::Even), PLACE, &mut bytes, &mut Vec::new());
    (bytes, root)
}

#[test]
fn golden_bytes_of_a_patch_and_malformed_ones() {
    let (bytes, root) = page_with_patch(&patch(&[4]));
    assert_eq!((bytes[8], PageView::new(&bytes, &[]).used_bytes()), (3, 129));
    assert_eq!(
        hex(&bytes[96..129]),
        "045500000000010200d4f7ca749813000033000000000000000000000000000000"
    );
    assert_eq!(page::validate(&bytes, &root.page, SHARD), Ok(()));
    for malformed in [patch(&[4, 4]), patch(&Vec::from_iter(0..20)), vec![0; 33], vec![1; 34]] {
        let (bytes, root) = page_with_patch(&malformed);
        assert!(matches!(
            page::validate(&bytes, &root.page, SHARD),
            Err(PageError::Malformed { .. })
        ));
    }
}

#[test]
fn golden_bytes_of_a_patch_of_version_4_which_no_earlier_page_holds() {
    let reference = hex(&patch(&[0])[1..]);
    assert_eq!(hex(&edits()), format!("ff0100026162{reference}01020201{reference}"));
    let is_valid = |version, patch: &[u8]| {
        let (bytes, root) = patched_page(version, patch);
        page::validate(&bytes, &root.page, SHARD).is_ok()
    };
    assert!(is_valid(PageVersion::V4, &edits()) && is_valid(PageVersion::V4, &patch(&[4])));
    assert!(!is_valid(PageVersion::V3, &edits()));
    let long = Vec::from_iter([255].into_iter().chain((0..200).flat_map(|index| [index, 2])));
    for malformed in [&edits()[..20], &[255, 1, 3], &[255, 1, 2, 1, 2], &[255, 2, 2, 1, 2], &long] {
        assert!(!is_valid(PageVersion::V4, malformed), "{malformed:?}");
    }
}

#[test]
fn a_patch_fits_only_a_page_that_has_its_entries_and_their_order() {
    let fits = |separators: &[&[u8]]| {
        let (mut builder, (mut bytes, leaf)) = (Builder::new(1, PageVersion::V4), small_leaf());
        separators.iter().for_each(|it| builder.push_child([it, b""], &leaf, &[]));
        builder.cut(builder.plan(Fill::Even), PLACE, &mut bytes, &mut Vec::new());
        PageView::new(&bytes, &edits()).fits_patch()
    };
    assert!(fits(&[b"", b"b", b"c"]));
    assert!(!fits(&[b"", b"b"]) && !fits(&[b"", b"a", b"aa"]) && !fits(&[b"", b"a", b"c"]));
}

/// A page of level 1 whose only leaf has these marks.
fn page_with_marks(marks: &[u8]) -> (Vec<u8>, ChildRef) {
    let (mut builder, (mut bytes, leaf)) = (Builder::new(1, PageVersion::V4), small_leaf());
    builder.push_child([b"", b""], &leaf, marks);
    let root = builder.cut(builder.plan(Fill::Even), PLACE, &mut bytes, &mut Vec::new());
    (bytes, root)
}

#[test]
fn golden_bytes_of_dead_entries_and_malformed_ones() {
    let (reference, mut edit) = (&patch(&[0])[1..], Vec::new());
    let replace = Edit { kind: Kind::Replace, reference, dead: &[1, 2], ..Edit::remove(7) };
    page::patch::push(&mut edit, replace, PageVersion::V4).unwrap();
    assert_eq!(hex(&edit), format!("ff0709{}0102", hex(reference)));
    let (bytes, _) = page_with_marks(&[1, 2]);
    assert_eq!((bytes[8], hex(&bytes[48..83])), (4, format!("{}010200", hex(reference))));
    let is_valid = |version: u8, (mut bytes, root): (Vec<u8>, ChildRef)| {
        bytes[8] = version;
        let crc = crc32fast::hash(&bytes[4..]);
        bytes[..4].copy_from_slice(&crc.to_le_bytes());
        page::validate(&bytes, &PageRef { crc, ..root.page }, SHARD).is_ok()
    };
    assert!(is_valid(4, page_with_marks(&[1; 8])) && !is_valid(3, page_with_marks(&[1])));
    assert!(!is_valid(4, page_with_marks(&[1; 9])) && !is_valid(4, page_with_marks(&[1, 0])));
    assert!(is_valid(4, patched_page(PageVersion::V4, &edit)));
    *edit.last_mut().unwrap() = 0;
    assert!(!is_valid(4, patched_page(PageVersion::V4, &edit)));
}

#[test]
fn marks_fit_a_leaf_only_if_they_name_its_entries_and_no_extent() {
    let leaf = small_leaf().0;
    let stored = PageView::new(&leaf, &[]);
    let is_extent = |slot: &usize| matches!(stored.value(*slot), Value::Overflow(_));
    let extents: u8 = (0..stored.count()).filter(is_extent).map(|slot| 1 << slot).sum();
    assert!(extents > 0);
    for marks in 1..16 {
        let fits = marks & extents == 0 && marks < 1 << stored.count();
        assert_eq!(PageView::new(&leaf, &[marks]).fits_patch(), fits, "{marks:b}");
    }
}

#[test]
fn mutated_pages_with_valid_checksums_never_panic() {
    let (leaf, child) = small_leaf();
    let mut builder = Builder::new(1, PageVersion::V1);
    builder.push_child([b"", b""], &child, &[]);
    builder.push_child([b"b", b""], &child, &[]);
    let mut interior = vec![0; BLOCK_BYTES];
    let plan = builder.plan(Fill::Even);
    let root = builder.cut(plan, PLACE, &mut interior, &mut Vec::new());
    let mut pages = vec![(leaf, child), (interior, root)];
    pages.extend(version_2_pages());
    pages.extend([page_with_patch(&patch(&[1, 4])), patched_page(PageVersion::V4, &edits())]);
    pages.push(page_with_marks(&[5]));
    let mut random = SimRandom::new(8);
    let mut accepted = 0;
    for round in 0..60_000 {
        let (mut bytes, child) = pages[round % pages.len()].clone();
        for _ in 0..1 + random.below(3) {
            let at =
                if random.chance(1, 20) { random.below(BLOCK_BYTES) } else { random.below(200) };
            bytes[at] = if random.chance(1, 2) { random.bits() as u8 } else { bytes[at] ^ 1 };
        }
        let crc = crc32fast::hash(&bytes[4..]);
        bytes[..4].copy_from_slice(&crc.to_le_bytes());
        let expected = PageRef { crc, ..child.page };
        if page::validate(&bytes, &expected, SHARD).is_ok() {
            accepted += 1;
            let view = PageView::new(&bytes, &[]);
            let _ = view.totals();
            for i in 0..view.count() {
                let mut key = Vec::new();
                view.key_into(i, &mut key);
                assert_eq!(view.search(&key), Ok(i));
            }
        }
    }
    println!("{accepted} mutations left a well-formed page");
    for _ in 0..2_000 {
        let bytes: Vec<u8> = (0..BLOCK_BYTES).map(|_| random.bits() as u8).collect();
        assert!(page::validate(&bytes, &root.page, SHARD).is_err());
    }
}
