//! Several drives: reordered, swapped, unmounted, replaced and added ones.

use super::*;
use crate::directory::layout::{Layout, ShardEntry};

fn open_on(paths: &[&PathBuf]) -> Result<DataDirectory, DirectoryError> {
    let paths: Vec<PathBuf> = paths.iter().copied().cloned().collect();
    DataDirectory::open_or_create_on(&paths, &PLAIN, &mut |_| {})
}

fn directories<const N: usize>(dir: &TempDir) -> [PathBuf; N] {
    std::array::from_fn(|index| {
        let path = dir.path().canonicalize().unwrap().join(index.to_string());
        fs::create_dir(&path).unwrap();
        path
    })
}

fn swap(one: &Path, other: &Path) {
    let aside = one.with_extension("aside");
    for (from, to) in [(one, &*aside), (other, one), (&*aside, other)] {
        fs::rename(from, to).unwrap();
    }
}

/// The directory of each shard that opens.
fn usable(directory: &DataDirectory) -> [Option<PathBuf>; 2] {
    [0, 1].map(ShardId).map(|it| directory.open_shard(it).ok().map(|_| directory.drive_path(it)))
}

#[test]
fn drives_are_found_in_any_order_and_at_any_path_and_others_are_rejected() {
    let Some(dir) = scratch() else { return };
    let [a, b, c, d] = directories(&dir);
    assert!(matches!(open_on(&[&a, &b.join("none")]), Err(DirectoryError::NoDirectory { .. })));
    let id = open_on(&[&a, &b]).unwrap().node_id();
    assert_eq!(usable(&open_on(&[&b, &a]).unwrap()), [Some(a.clone()), Some(b.clone())]);
    swap(&a, &b);
    drop(open_on(&[&c, &d]).unwrap());
    for wrong in [[&a, &d], [&a, &a]] {
        assert!(matches!(open_on(&wrong), Err(DirectoryError::DriveConflict { .. })));
    }
    assert!(matches!(open_on(&[&b]), Err(DirectoryError::DriveMissing { .. })), "it is standalone");
    let opened = open_on(&[&a, &b]).unwrap();
    assert_eq!((opened.node_id(), usable(&opened)), (id, [Some(b), Some(a)]));
}

#[test]
fn an_unmounted_first_drive_is_left_alone_and_gets_the_current_files_when_it_returns() {
    let Some(dir) = scratch() else { return };
    let [a, b, shelf] = directories(&dir);
    let opened = open_on(&[&a, &b]).unwrap();
    opened.set_file(CLUSTER, Some(b"old")).unwrap();
    swap(&a, &shelf);
    opened.set_file(CLUSTER, Some(b"new")).unwrap();
    drop(opened);
    let opened = open_on(&[&a, &b]).unwrap();
    opened.note_incarnation(ShardId(0), 7).unwrap();
    assert_eq!(usable(&opened), [None, Some(b.clone())]);
    assert_eq!(fs::read_dir(&a).unwrap().count(), 0);
    drop(opened);
    swap(&a, &shelf);
    let opened = open_on(&[&a, &b]).unwrap();
    assert_eq!(fs::read(a.join(CLUSTER)).unwrap(), b"new");
    assert_eq!((opened.last_incarnation(ShardId(0)), usable(&opened)), (7, [Some(a), Some(b)]));
}

#[test]
fn a_marked_directory_replaces_a_drive_whose_shards_never_return() {
    for has_new_drive in [true, false] {
        let Some(dir) = scratch() else { return };
        let [a, b, old] = directories(&dir);
        open_on(&[&a, &b]).unwrap().set_file(CLUSTER, Some(b"list")).unwrap();
        swap(&a, &old);
        let replacement = if has_new_drive { &a } else { &b };
        mark_replacement(replacement).unwrap();
        for paths in [&[&a, &b][..], &[&old, &a, &b]] {
            let opened = open_on(paths).unwrap();
            assert_eq!(usable(&opened), [Some(replacement.clone()), Some(b.clone())]);
            assert!(opened.last_incarnation(ShardId(0)) > 0, "it must not pass for a new shard");
        }
        assert!(old.join("shard-0/pages").exists());
    }
}

#[test]
fn a_node_with_one_directory_gains_a_drive_and_its_shards_can_be_moved_there() {
    let Some(dir) = scratch() else { return };
    let [a, b] = directories(&dir);
    fs::create_dir_all(a.join("shard-1/lost+found")).unwrap();
    let id = open(&a).unwrap().node_id();
    fs::rename(a.join("shard-1"), b.join("shard-1")).unwrap();
    assert_eq!(usable(&open_on(&[&b, &a]).unwrap()), [Some(a.clone()), Some(b.clone())]);
    fs::rename(a.join("shard-0"), b.join("shard-0")).unwrap();
    let opened = open(&b).unwrap();
    assert_eq!((opened.node_id(), usable(&opened)), (id, [Some(b.clone()), Some(b)]));
}

#[test]
fn a_barred_drive_stays_unused_when_it_returns_and_can_be_replaced() {
    let Some(dir) = scratch() else { return };
    let [a, b, shelf] = directories(&dir);
    open_on(&[&a, &b]).unwrap().set_file(CLUSTER, Some(b"list")).unwrap();
    swap(&a, &shelf);
    open_on(&[&a, &b]).unwrap().bar_shard(ShardId(0)).unwrap();
    swap(&a, &shelf);
    assert_eq!(usable(&open_on(&[&a, &b]).unwrap()), [None, Some(b.clone())]);
    swap(&a, &shelf);
    mark_replacement(&a).unwrap();
    assert_eq!(usable(&open_on(&[&a, &b]).unwrap()), [Some(a), Some(b)]);
}

#[test]
fn reordered_and_added_drives_do_not_look_like_a_copy() {
    let Some(dir) = scratch() else { return };
    let [a, b] = directories(&dir);
    let id = open(&a).unwrap().directory_id();
    for paths in [[&a, &b], [&b, &a]] {
        assert_eq!(open_on(&paths).unwrap().directory_id(), id);
    }
}

#[test]
fn a_shard_that_was_copied_instead_of_moved_is_rejected() {
    let Some(dir) = scratch() else { return };
    let [a, b] = directories(&dir);
    drop(open(&a).unwrap());
    fs::create_dir(b.join("shard-1")).unwrap();
    for file in ["shard-1/log", "shard-1/pages"] {
        fs::copy(a.join(file), b.join(file)).unwrap();
    }
    assert!(matches!(open_on(&[&a, &b]), Err(DirectoryError::DriveConflict { .. })));
    fs::remove_dir_all(a.join("shard-1")).unwrap();
    assert_eq!(usable(&open_on(&[&a, &b]).unwrap()), [Some(a), Some(b)]);
}

#[test]
fn a_drive_from_before_a_recovery_does_not_overwrite_the_new_identity() {
    let Some(dir) = scratch() else { return };
    let [a, b] = directories(&dir);
    drop(open_on(&[&a, &b]).unwrap());
    let mut recovery = Reassignment::open_on(std::slice::from_ref(&b)).unwrap();
    let plan = recovery.begin().unwrap();
    recovery.replace_lost(|_, _| Ok::<(), DirectoryError>(())).unwrap();
    recovery.finish(None).unwrap();
    drop(open(&b).unwrap());
    // Each failed start raises the old drive's generation.
    (0..6).for_each(|_| assert!(open(&a).is_err()));
    assert!(matches!(open_on(&[&a, &b]), Err(DirectoryError::DriveConflict { .. })));
    assert_eq!(open(&b).unwrap().node_id(), plan.node_id);
}

#[test]
fn one_drive_takes_the_shards_of_two_that_are_no_longer_listed() {
    let Some(dir) = scratch() else { return };
    let [a, b, c] = directories(&dir);
    open_on(&[&a, &b, &c]).unwrap().set_file(CLUSTER, Some(b"list")).unwrap();
    fs::remove_dir_all(&a).unwrap();
    fs::remove_dir_all(&b).unwrap();
    mark_replacement(&c).unwrap();
    assert!(matches!(open_on(&[&a, &b, &c]), Err(DirectoryError::DriveConflict { .. })));
    assert_eq!(usable(&open(&c).unwrap()), [Some(c.clone()), Some(c)]);
}

#[test]
fn a_removed_shard_returns_on_the_emptiest_drive_with_its_incarnation() {
    for has_layout in [false, true] {
        let Some(dir) = scratch() else { return };
        let [a, b] = directories(&dir);
        drop(open(&a).unwrap());
        let before = if has_layout { open_on(&[&a, &b]) } else { open(&a) };
        before.unwrap().resize((1, 2), &mut |_| {}).unwrap().delete_surplus_shards().unwrap();
        fs::write(a.join("shard-1.removed"), "7").unwrap();
        let grown = open_on(&[&a, &b]).unwrap().resize((2, 1), &mut |_| {}).unwrap();
        assert_eq!((usable(&grown), grown.last_incarnation(ShardId(1))), ([Some(a), Some(b)], 7));
    }
}

#[test]
fn golden_bytes_of_the_layout() {
    let dir = tempfile::tempdir().unwrap();
    let layout = Layout {
        drive: "d1".into(),
        set: "5e".into(),
        generation: 3,
        paths: [("d1".into(), "/mnt/a".into())].into(),
        shards: vec![ShardEntry { drive: "d1".into(), incarnation: 9, is_barred: false }],
    };
    layout.write(dir.path()).unwrap();
    let text = "# Written by forebay. Do not edit. 0c10bc40\ndrive = \"d1\"\nset = \"5e\"\ngeneration = 3\n\n\
                [paths]\nd1 = \"/mnt/a\"\n\n[[shards]]\ndrive = \"d1\"\nincarnation = 9\n";
    let file = dir.path().join("drives.toml");
    assert_eq!(fs::read_to_string(&file).unwrap(), text);
    assert_eq!(Layout::read(dir.path()).unwrap(), Some(layout));
    fs::write(file, text.replace("= 9", "= 8")).unwrap();
    assert!(Layout::read(dir.path()).unwrap_err().is_damage());
}
