//! Creation, the lock, interrupted creations, and directories that must not be touched.

mod drives;

use std::os::unix::fs::MetadataExt;

use tempfile::TempDir;

use super::*;
use crate::log::{LogConfigError, SEGMENT_BYTES_MAX, SEGMENT_BYTES_MIN, SEGMENTS_MIN};
use crate::testing::skip;

const SMALL: Geometry = Geometry { shards: 2, log_segment_bytes: 64 * 1024, log_segments: 4 };
/// A log of records so short that segments can be small.
const LOG: LogConfig = LogConfig {
    shard: ShardId(0),
    log_id: 0,
    segment_bytes: 0,
    segments: 0,
    record_bytes_max: 8 << 10,
    reserve_bytes: 64 << 10,
    batch_bytes_max: 8 << 10,
    in_flight_max: 1,
};
const PLAIN: Request = Request {
    defaults: SMALL,
    shards: None,
    log_segment_bytes: None,
    log_segments: None,
    log: LOG,
};

fn open(path: &Path) -> Result<DataDirectory, DirectoryError> {
    DataDirectory::open_or_create(path, &PLAIN, &mut |_| {})
}

/// A directory with direct I/O, or None with a word about the skipped test.
fn scratch() -> Option<TempDir> {
    let dir = tempfile::tempdir().unwrap();
    match check_direct_io(dir.path()) {
        Ok(()) => Some(dir),
        Err(error) => {
            skip(error);
            None
        }
    }
}

#[test]
fn a_lower_shard_count_deletes_nothing_until_the_cluster_has_recorded_it() {
    let Some(dir) = scratch() else { return };
    let resize = |counts| open(dir.path()).unwrap().resize(counts, &mut |_| {}).unwrap();
    let pages = resize((4, 2)).shard_path(ShardId(3)).join("pages");
    assert_eq!(open(dir.path()).unwrap().shards().count(), 4);
    let is_kept = || fs::read(&pages).is_ok_and(|bytes| bytes == b"old");
    fs::write(&pages, b"old").unwrap();
    drop(resize((2, 4)));
    drop(resize((4, 4)));
    assert!(is_kept());
    drop(resize((2, 4)));
    drop(resize((4, 2)));
    assert!(!is_kept(), "a shard that the cluster has forgotten begins empty");
    let small = resize((2, 4));
    small.delete_surplus_shards().unwrap();
    assert_eq!([1, 2, 3].map(|it| small.shard_path(ShardId(it)).exists()), [true, false, false]);
    drop(small);
    // The cluster has recorded four shards, and the node learns that only after it has deleted two.
    drop(resize((4, 4)));
    assert_eq!(open(dir.path()).unwrap().shards().count(), 4);
}

#[test]
fn other_users_cannot_read_a_new_directorys_files() {
    let Some(dir) = scratch() else { return };
    drop(open(dir.path()).unwrap());
    for name in ["shard-0/log", "shard-1/pages", "node.toml"] {
        assert_eq!(fs::metadata(dir.path().join(name)).unwrap().mode() & 0o007, 0, "{name}");
    }
}

#[test]
fn a_new_directory_has_prewritten_logs_and_keeps_its_identity() {
    let Some(dir) = scratch() else { return };
    let mut last = None;
    let first = DataDirectory::open_or_create(dir.path(), &PLAIN, &mut |p| last = Some(p)).unwrap();
    assert!(first.was_created());
    assert_eq!(last, Some(Progress { done_bytes: 512 * 1024, total_bytes: 512 * 1024 }));
    for shard in first.shards() {
        let log = first.shard_path(shard).join("log");
        let metadata = fs::metadata(&log).unwrap();
        assert_eq!(metadata.len(), SMALL.log_bytes());
        assert!(metadata.blocks() * 512 >= SMALL.log_bytes(), "no holes");
        assert!(fs::read(&log).unwrap().iter().all(|&byte| byte == 0));
        first.open_shard(shard).unwrap();
    }
    let id = first.node_id();
    drop(first);
    let second = open(dir.path()).unwrap();
    assert_eq!(second.node_id(), id);
    assert!(!second.was_created());
}

#[test]
fn a_second_owner_is_refused_and_told_who_holds_it() {
    let Some(dir) = scratch() else { return };
    let first = open(dir.path()).unwrap();
    match open(dir.path()) {
        Err(DirectoryError::InUse { holder, .. }) => assert_eq!(holder, Some(std::process::id())),
        other => panic!("{other:?}"),
    }
    drop(first);
    open(dir.path()).unwrap();
}

#[test]
fn an_interrupted_creation_is_made_again_wherever_it_stopped() {
    let Some(dir) = scratch() else { return };
    let first = open(dir.path()).unwrap();
    let id = first.node_id();
    drop(first);
    let mut interrupted = read_node(dir.path()).unwrap().unwrap();
    interrupted.state = State::Creating;
    fs::write(dir.path().join(NODE), node_text(&mut interrupted)).unwrap();
    fs::write(dir.path().join("shard-0/log"), b"half").unwrap();
    fs::remove_dir_all(dir.path().join("shard-1")).unwrap();
    let again = open(dir.path()).unwrap();
    assert!(again.was_created());
    assert_ne!(again.node_id(), id);
    drop(again);
    assert!(!open(dir.path()).unwrap().was_created());
}

#[test]
fn a_lost_file_of_a_directory_that_served_is_damage_not_a_fresh_start() {
    for name in ["shard-0/log", "shard-1/pages"] {
        let Some(dir) = scratch() else { return };
        drop(open(dir.path()).unwrap());
        let lost = dir.path().canonicalize().unwrap().join(name);
        fs::remove_file(&lost).unwrap();
        match open(dir.path()) {
            Err(error @ DirectoryError::FileMissing { .. }) => assert!(error.is_damage()),
            other => panic!("{other:?}"),
        }
        assert!(!lost.exists());
    }
}

#[test]
fn a_log_of_another_length_is_damage() {
    let Some(dir) = scratch() else { return };
    drop(open(dir.path()).unwrap());
    let log = OpenOptions::new().write(true).open(dir.path().join("shard-0/log")).unwrap();
    log.set_len(4096).unwrap();
    assert!(matches!(open(dir.path()), Err(DirectoryError::LogLength { found_bytes: 4096, .. })));
}

#[test]
fn a_newer_format_is_refused_even_with_unknown_fields() {
    let Some(dir) = scratch() else { return };
    drop(open(dir.path()).unwrap());
    let node = dir.path().join("node.toml");
    let newer = ClusterVersion::NEWEST.0 + 1;
    let text = fs::read_to_string(&node).unwrap();
    let text = text.replace("format = 1", &format!("format = {newer}"));
    fs::write(&node, format!("{text}\nencryption = \"yes\"\n")).unwrap();
    let refused = open(dir.path()).expect_err("it is newer");
    let DirectoryError::Newer { found, known, .. } = refused else { panic!("{refused}") };
    assert_eq!((found, known), (newer, newer - 1));
}

#[test]
fn a_directory_is_as_commit_3cbff81_wrote_it_until_it_is_marked() {
    let Some(dir) = scratch() else { return };
    let node = dir.path().join("node.toml");
    let text = concat!(
        "# Written by forebay when it created this directory. Do not edit.\n",
        "format = 1\nnode_id = \"dd17343fb1191a9d1702c77e7721f85e\"\nstate = \"ready\"\n",
        "shards = 1\nlog_segment_bytes = 16777216\nlog_segments = 4\nchecksum = 1787473693\n"
    );
    let file: NodeFile = toml::from_str(text).unwrap();
    assert_eq!(file.expected_checksum(), file.checksum);
    let opened = open(dir.path()).unwrap();
    assert!(opened.version().is_first() && opened.cluster().is_none());
    assert!(!fs::read_to_string(&node).unwrap().contains("cluster"));
    // Either kind of node may use it.
    assert!(opened.check_use(true).is_ok() && opened.check_use(false).is_ok());
    opened.set_mark(ClusterVersion::FIRST, Some(7)).unwrap();
    assert!(opened.version().is_first() && opened.cluster().is_none());
    opened.set_mark(ClusterVersion::NEWEST, Some(7)).unwrap();
    drop(opened);
    assert!(fs::read_to_string(&node).unwrap().contains(&format!("format = {FORMAT}")));
    let opened = open(dir.path()).unwrap();
    assert_eq!((opened.version(), opened.cluster()), (ClusterVersion::NEWEST, Some(7)));
    assert!(opened.check_use(true).is_ok());
    for refused in [opened.check_use(false), opened.set_mark(ClusterVersion::NEWEST, None)] {
        assert!(matches!(refused, Err(DirectoryError::OfCluster { cluster: Some(7), .. })));
    }
    let refused = opened.set_mark(ClusterVersion::FIRST, Some(8));
    assert!(matches!(refused, Err(DirectoryError::OtherCluster { found: 7, asked: 8, .. })));
    opened.set_mark(ClusterVersion::FIRST, Some(7)).unwrap();
}

#[test]
fn a_directory_that_stood_alone_may_begin_a_cluster_and_is_its_own_from_then_on() {
    let Some(dir) = scratch() else { return };
    open(dir.path()).unwrap().set_mark(ClusterVersion::NEWEST, None).unwrap();
    let opened = open(dir.path()).unwrap();
    assert!(opened.check_use(false).is_ok() && opened.check_use(true).is_ok());
    // What lies in it, an older cluster's programs do not know either.
    opened.set_mark(ClusterVersion::FIRST, Some(7)).unwrap();
    drop(opened);
    let opened = open(dir.path()).unwrap();
    assert_eq!((opened.version(), opened.cluster()), (ClusterVersion::NEWEST, Some(7)));
    assert!(matches!(opened.check_use(false), Err(DirectoryError::OfCluster { .. })));
}

#[test]
fn a_flipped_or_cut_node_file_is_an_error_or_says_the_same() {
    let Some(dir) = scratch() else { return };
    let opened = open(dir.path()).unwrap();
    let id = opened.node_id();
    opened.set_mark(ClusterVersion::NEWEST, Some(0xabc)).unwrap();
    drop(opened);
    let node = dir.path().join("node.toml");
    let good = fs::read(&node).unwrap();
    let check = |bytes: &[u8]| {
        fs::write(&node, bytes).unwrap();
        match open(dir.path()) {
            // A flip in the comment, in the case of a digit, or the last newline cut away.
            Ok(opened) => {
                assert_eq!((opened.node_id(), opened.was_created()), (id, false));
                assert_eq!(opened.cluster(), Some(0xabc));
            }
            Err(DirectoryError::Newer { .. }) => {}
            Err(error) => assert!(error.is_damage(), "{error}"),
        }
    };
    for place in 0..good.len() {
        check(&good[..place]);
        for bit in 0..8 {
            let mut flipped = good.clone();
            flipped[place] ^= 1 << bit;
            check(&flipped);
        }
    }
}

#[test]
fn a_directory_with_other_files_is_left_alone() {
    let Some(dir) = scratch() else { return };
    fs::write(dir.path().join("thesis.tex"), "years of work").unwrap();
    match open(dir.path()) {
        Err(DirectoryError::NotADataDirectory { example, .. }) => {
            assert_eq!(example, "thesis.tex");
        }
        other => panic!("{other:?}"),
    }
    assert!(!dir.path().join("node.toml").exists());
}

#[test]
fn data_whose_node_file_is_gone_are_not_called_foreign() {
    let Some(dir) = scratch() else { return };
    drop(open(dir.path()).unwrap());
    fs::remove_file(dir.path().join("node.toml")).unwrap();
    let error = open(dir.path()).unwrap_err();
    assert!(
        matches!(error, DirectoryError::NodeFileMissing { .. }) && error.is_damage(),
        "{error}"
    );
    let words = error.to_string();
    assert!(words.contains("Restore node.toml") && !words.contains("name an empty"), "{words}");
}

#[test]
fn asking_for_another_geometry_names_the_setting() {
    let Some(dir) = scratch() else { return };
    drop(open(dir.path()).unwrap());
    let request = Request { shards: Some(3), ..PLAIN };
    let refused = DataDirectory::open_or_create(dir.path(), &request, &mut |_| {});
    match refused {
        Err(DirectoryError::Geometry { field: "shards", asked: 3, found: 2, .. }) => {}
        other => panic!("{other:?}"),
    }
    let request = Request { shards: Some(2), log_segments: Some(4), ..PLAIN };
    DataDirectory::open_or_create(dir.path(), &request, &mut |_| {}).unwrap();
}

#[test]
fn a_log_larger_than_the_disk_is_refused_and_the_directory_can_be_created_smaller() {
    let Some(dir) = scratch() else { return };
    let (log_segment_bytes, log_segments) = (Some(SEGMENT_BYTES_MAX), Some(1 << 14));
    let request = Request { log_segment_bytes, log_segments, ..PLAIN };
    match DataDirectory::open_or_create(dir.path(), &request, &mut |_| {}) {
        Err(DirectoryError::DiskFull { .. }) => {}
        // ext4 and others refuse a length beyond their largest file before they look for space.
        Err(DirectoryError::Io { source, .. }) => {
            assert_eq!(source.raw_os_error(), Some(libc::EFBIG));
        }
        other => panic!("{other:?}"),
    }
    open(dir.path()).unwrap();
}

#[test]
fn memory_file_systems_are_refused_by_name() {
    let shm = Path::new("/dev/shm");
    if !shm.exists() || !sys::is_memory_only(shm).unwrap() {
        skip("no tmpfs at /dev/shm");
        return;
    }
    assert!(matches!(check_direct_io(shm), Err(DirectoryError::MemoryOnly { .. })));
}

#[test]
fn a_log_geometry_that_the_log_would_not_take_is_refused_by_name_before_anything_is_made() {
    let Some(dir) = scratch() else { return };
    let create = |log_segment_bytes, log_segments| {
        let asked = Request {
            log_segment_bytes: Some(log_segment_bytes),
            log_segments: Some(log_segments),
            log: LogConfig::standard(ShardId(0), 0),
            ..PLAIN
        };
        DataDirectory::open_or_create(dir.path(), &asked, &mut |_| {})
    };
    let segment_bytes = SEGMENT_BYTES_MIN;
    for (bytes, segments) in [
        (1 << 20, 16),
        (segment_bytes - 4096, SEGMENTS_MIN),
        (SEGMENT_BYTES_MAX + 4096, SEGMENTS_MIN),
        (segment_bytes + 1, SEGMENTS_MIN),
        (segment_bytes, SEGMENTS_MIN - 1),
        (0, 0),
    ] {
        let refused = create(bytes, segments).expect_err("a limit is broken");
        assert!(matches!(refused, DirectoryError::LogLimits { .. }), "{refused}");
        assert!(!refused.is_damage() && refused.to_string().contains("log_segment_bytes"));
        assert!(!dir.path().join("node.toml").exists(), "{bytes} {segments}");
    }
    // The least that is allowed is allowed.
    let least =
        LogConfig { segment_bytes, segments: SEGMENTS_MIN, ..LogConfig::standard(ShardId(0), 0) };
    assert_eq!(least.validate(), Ok(()));
    // A directory that has such a geometry is refused when it is opened, not by a panic later.
    drop(open(dir.path()).unwrap());
    let asked = Request { log: LogConfig::standard(ShardId(0), 0), ..PLAIN };
    match DataDirectory::open_or_create(dir.path(), &asked, &mut |_| {}) {
        Err(DirectoryError::LogLimits { source: LogConfigError::SegmentBytes { .. }, .. }) => {}
        other => panic!("{other:?}"),
    }
}

#[test]
fn files_that_are_deleted_replaced_or_moved_are_missed() {
    let Some(dir) = scratch() else { return };
    let path = dir.path().join("data");
    let directory = open(&path).unwrap();
    let presence = directory.presences().remove(0);
    directory.look_for(&presence).unwrap();
    let missed = |directory: &DataDirectory| match directory.look_for(&presence) {
        Err(DirectoryError::Gone { file, now_at, .. }) => {
            (file.strip_prefix(directory.path()).unwrap().to_owned(), now_at)
        }
        other => panic!("{other:?}"),
    };
    // A log that was replaced by a copy of itself.
    let (log, copy) = (path.join("shard-1/log"), path.join("copy"));
    fs::copy(&log, &copy).unwrap();
    fs::rename(&log, path.join("old")).unwrap();
    assert_eq!(missed(&directory), (PathBuf::from("shard-1/log"), None));
    fs::rename(&copy, &log).unwrap();
    assert_eq!(missed(&directory), (PathBuf::from("shard-1/log"), None));
    fs::rename(path.join("old"), &log).unwrap();
    directory.look_for(&presence).unwrap();
    // The directory was moved, and another one may stand at its path.
    let moved = directory.path().with_file_name("moved");
    fs::rename(&path, &moved).unwrap();
    assert_eq!(missed(&directory), (PathBuf::from(LOCK), Some(moved.clone())));
    open(&path).unwrap();
    assert_eq!(missed(&directory), (PathBuf::from(LOCK), Some(moved.clone())));
    fs::remove_dir_all(&moved).unwrap();
    assert_eq!(missed(&directory), (PathBuf::from(LOCK), None));
}

#[test]
fn a_directory_that_is_made_another_nodes_opens_for_neither_in_between_and_can_go_back() {
    let Some(dir) = scratch() else { return };
    let superblocks = |path: &Path| fs::read(path.join("shard-1/pages")).unwrap()[..8192].to_vec();
    let first = open(dir.path()).unwrap();
    let (id, before) = (first.node_id(), superblocks(first.path()));
    assert!(matches!(Reassignment::open(dir.path()), Err(DirectoryError::InUse { .. })));
    drop(first);
    let write = |byte: u8| {
        let pages = OpenOptions::new().write(true).open(dir.path().join("shard-1/pages")).unwrap();
        pages.write_all_at(&[byte; 100], 4096).unwrap();
    };

    let mut remaking = Reassignment::open(dir.path()).unwrap();
    let plan = remaking.begin().unwrap();
    assert!(plan.node_id != id && !remaking.is_finished());
    drop(remaking);
    write(7);
    assert!(matches!(open(dir.path()), Err(DirectoryError::Unfinished { .. })));
    let mut remaking = Reassignment::open(dir.path()).unwrap();
    assert_eq!(remaking.begin().unwrap(), plan, "a plan is made once");
    remaking.finish(Some(b"cluster")).unwrap();
    let remaking = Reassignment::open(dir.path()).unwrap();
    assert!(remaking.is_finished() && remaking.directory().node_id() == plan.node_id);
    // The undo is interrupted between two shards.
    let saved = dir.path().join("before-recover/shard-1.superblocks");
    fs::remove_file(&saved).unwrap();
    remaking.go_back().unwrap_err();
    assert!(matches!(open(dir.path()), Err(DirectoryError::Unfinished { .. })));
    fs::write(&saved, &before).unwrap();
    Reassignment::open(dir.path()).unwrap().go_back().unwrap();
    assert_eq!(superblocks(dir.path()), before);
    assert!(!dir.path().join("cluster.json").exists());
    assert_eq!(open(dir.path()).unwrap().node_id(), id);

    let mut remaking = Reassignment::open(dir.path()).unwrap();
    let plan = remaking.begin().unwrap();
    remaking.finish(None).unwrap();
    assert_eq!(open(dir.path()).unwrap().node_id(), plan.node_id);
    let back = Reassignment::open(dir.path()).unwrap().go_back();
    assert!(matches!(back, Err(DirectoryError::NoWayBack { .. })), "the node has run");
    let empty = scratch().unwrap();
    assert!(matches!(Reassignment::open(empty.path()), Err(DirectoryError::NoNode { .. })));
}
