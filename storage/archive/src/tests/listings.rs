//! What listings show, and how many are in flight.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;

use futures_util::{FutureExt as _, TryStreamExt as _};

use super::*;

type Response<'a, T> = LocalBoxFuture<'a, Result<T, ObjectError>>;

/// Counts listings, which never end.
#[derive(Default)]
struct Hanging(MemoryObjects, Cell<usize>);

impl Objects for Hanging {
    fn put<'a>(&'a self, path: &'a str, bytes: Vec<u8>) -> Response<'a, ()> {
        self.0.put(path, bytes)
    }

    fn get<'a>(&'a self, path: &'a str) -> Response<'a, Vec<u8>> {
        self.0.get(path)
    }

    fn list<'a>(&'a self, _: &'a str) -> Response<'a, Vec<Entry>> {
        self.1.set(self.1.get() + 1);
        Box::pin(std::future::pending())
    }

    fn delete<'a>(&'a self, path: &'a str) -> Response<'a, ()> {
        self.0.delete(path)
    }
}

#[test]
fn the_definitions_of_many_tables_are_read_at_once() {
    let objects = Rc::<Hanging>::default();
    let archive = Archive::new(objects.clone(), Rc::new(Frozen::default()));
    let keys = (0..150).map(|id| TableKey { cluster: ClusterId([1; 16]), id });
    assert!(archive.tables_unless_empty(keys).now_or_never().is_none());
    assert!(objects.1.get() >= 50, "{}", objects.1.get());
}

#[test]
fn a_file_with_a_control_character_in_its_name_does_not_fail_the_search_of_its_directory() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir_all(dir.path().join("in/data-2")).unwrap();
    for (name, text) in [
        ("Icon\r", ""),
        ("data.json", "a"),
        ("data.json#1", "staged"),
        ("data-2/b", "bb"),
        ("other", "c"),
    ] {
        std::fs::write(dir.path().join("in").join(name), text).unwrap();
    }
    std::os::unix::fs::symlink(dir.path().join("in/data-2"), dir.path().join("in/data-2/loop"))
        .unwrap();
    let bucket = Bucket::open(&Location::new(dir.path().to_str().unwrap())).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let find = |prefix| {
        let found = async { bucket.find(prefix).await.unwrap().try_collect::<Vec<_>>().await };
        let mut found = runtime.block_on(found).unwrap();
        found.sort();
        Vec::from_iter(found.iter().map(|(key, bytes)| format!("{key}:{bytes}"))).join(" ")
    };
    assert_eq!(find("in/data"), "in/data-2/b:2 in/data.json:1");
    assert_eq!(find(""), "in/data-2/b:2 in/data.json:1 in/other:1");
    assert_eq!(find("absent/"), "");

    // A name that no key can spell must fail an import, instead of leaving its items out.
    std::fs::create_dir(dir.path().join(OsStr::from_bytes(b"in/M\xfcller"))).unwrap();
    assert_eq!(find("in/other"), "in/other:1");
    let all = async { bucket.find("in/").await.unwrap().try_collect::<Vec<_>>().await };
    assert!(matches!(runtime.block_on(all), Err(ObjectError::Configuration(_))));
}
