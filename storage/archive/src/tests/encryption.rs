//! Encrypted objects.

use forebay_core::keyring::{Keyring, from_hex, to_hex};
use futures_util::FutureExt as _;

use super::*;
use crate::format::{FormatError, KeyError, seal};

/// Key 01…01, and what follows it in the file. The last key is active.
fn keys(more: &str) -> Keys {
    let keyring = Keyring::parse(&format!("{}\n{more}", "01".repeat(32)), || [7; 32]).unwrap();
    Keys { active: keyring.ids().pop(), keyring }
}

fn with_checksum(mut object: Vec<u8>) -> Vec<u8> {
    let checksum = xxhash_rust::xxh3::xxh3_64(&object[12..]);
    object[4..12].copy_from_slice(&checksum.to_le_bytes());
    object
}

#[test]
fn the_envelope_has_its_golden_bytes_and_no_change_passes_with_a_new_checksum() {
    // Computed from the format's docs with Python's `cryptography`.
    let golden = "4642415264a3fa2d852db22c0200030004000000612f62cb6376ad08e091d8070707070707070707\
        07070707070707070707070707070707070707070707077062a54cb89174d77d8a35a62c3fa499a6d222e012";
    let (keys, object) = (keys("accept-unencrypted"), from_hex(golden).unwrap());
    assert_eq!(to_hex(&keys.seal("a/b", b"body").unwrap()), golden);
    assert_eq!(keys.unseal("a/b", &object).unwrap(), b"body");
    for at in 12..object.len() {
        let mut changed = object.clone();
        changed[at] ^= 3;
        assert!(keys.unseal("a/b", &with_checksum(changed)).is_err(), "{at}");
        assert!(keys.unseal("a/b", &with_checksum(object[..at].to_vec())).is_err(), "{at}");
    }
    let mut renamed = object;
    renamed[22] = b'c';
    assert_eq!(keys.unseal("a/c", &with_checksum(renamed)), Err(FormatError::NotAuthentic));
}

#[test]
fn older_objects_stay_readable_and_unencrypted_ones_only_where_the_key_file_allows() {
    let (old, new, plain) = (keys(""), keys(&"02".repeat(32)), seal("a", b"body"));
    assert_eq!(new.unseal("a", &old.seal("a", b"body").unwrap()).unwrap(), b"body");
    let missing = KeyError::Missing(new.active.unwrap());
    assert_eq!(old.unseal("a", &new.seal("a", b"body").unwrap()), Err(FormatError::Key(missing)));
    assert_eq!(keys("accept-unencrypted").unseal("a", &plain).unwrap(), b"body");
    assert_eq!(new.unseal("a", &plain), Err(FormatError::Key(KeyError::Unencrypted)));
    assert_eq!(Keys { active: None, ..old }.seal("a", b""), Err(KeyError::NotActive));
    assert_eq!(Keys { active: new.active, ..Keys::default() }.seal("a", b""), Err(missing));
}

#[test]
fn only_the_newest_access_keys_count_and_only_encrypted_ones() {
    let (objects, cluster) = (MemoryObjects::default(), ClusterId([1; 16]));
    let plain = Archive::new(Rc::new(objects.clone()), Rc::new(Frozen::default()));
    assert!(plain.folder(cluster).put_access_list(1, &1).now_or_never().unwrap().is_err());
    let archive = plain.with_keys(keys("accept-unencrypted"));
    let read = || archive.folder(cluster).access_list::<u64>().now_or_never().unwrap();
    assert_eq!(read().unwrap(), None);
    let older = format!("{cluster}/access-keys/00000000000000001-0000000000000000");
    objects.contents().insert(older.clone(), Vec::new());
    for revision in [10, 9] {
        let stored = archive.folder(cluster).put_access_list(revision, &revision);
        stored.now_or_never().unwrap().unwrap();
    }
    assert_eq!(read().unwrap(), Some(10));
    assert!(!objects.contents().contains_key(&older));
    let path = format!("{cluster}/access-list/00000000000000010-0000000000000000");
    objects.contents().get_mut(&path).unwrap().pop();
    assert!(matches!(read(), Err(Error::Corrupt { .. })));
    objects.contents().insert(path.clone(), seal(&path, b"11"));
    assert!(matches!(read(), Err(Error::Key { .. })));
}

#[test]
fn a_heartbeat_from_before_the_key_is_reported_and_deleted_but_not_believed() {
    let (objects, table) =
        (MemoryObjects::default(), TableKey { cluster: ClusterId([1; 16]), id: 1 });
    let plain = Archive::new(Rc::new(objects.clone()), Rc::new(Frozen::default()));
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(async {
        let heartbeat = Heartbeat { interval_micros: 1, tables: [(table.id, Vec::new())].into() };
        plain.folder(table.cluster).put_heartbeat((1, 1), &heartbeat).await.unwrap();
        let archive = plain.clone().with_keys(keys(""));
        assert!(archive.timeline(table).await.unwrap().problems()[0].contains("not encrypted"));
        let heartbeats = archive.heartbeats(table.cluster, 0).await.unwrap();
        assert!(heartbeats.tables().is_empty());
        archive.folder(table.cluster).prune_heartbeats(&heartbeats, 2, |_, _| false).await.unwrap();
    });
    assert!(objects.contents().is_empty());
}
