//! Stored bytes, which every later release must read, and the real object store.

use forebay_core::ids::TableId;
use forebay_core::table::{self, KeySchema, KeyType, TableRecord};

use super::*;
use crate::format::json::{from_hex, to_hex};
use crate::format::{FormatError, RunId, Section, seal, unseal};

#[test]
fn the_envelope_has_its_golden_bytes_and_detects_every_flip_and_cut() {
    let object = seal("a/b", b"body");
    assert_eq!(to_hex(&object), "46424152bed7a01ed4d439e00100030004000000612f6240626f6479");
    assert_eq!(unseal("a/b", &object).unwrap(), b"body");
    assert_eq!(unseal("a/c", &object), Err(FormatError::Misplaced("a/b".into())));
    for at in 0..object.len() {
        let mut flipped = object.clone();
        flipped[at] ^= 1;
        assert_eq!(unseal("a/b", &flipped), Err(FormatError::Checksum));
        assert_eq!(unseal("a/b", &object[..at]), Err(FormatError::Checksum));
    }
    let mut newer = object;
    newer[12] = 7;
    let checksum = xxhash_rust::xxh3::xxh3_64(&newer[12..]);
    newer[4..12].copy_from_slice(&checksum.to_le_bytes());
    assert_eq!(unseal("a/b", &newer), Err(FormatError::Version(7)));
}

#[test]
fn sections_and_batches_have_their_golden_bytes() {
    let mut body = Vec::new();
    Section::encode(RunId { group: 1, incarnation: 2 }, b"r", &mut body);
    assert_eq!(to_hex(&body), "010000000000000002000000000000000100000072");
    let mut batch = Batch::default();
    batch.push(b"hashhash\x00\x01k", b"v");
    assert_eq!(to_hex(batch.bytes()), "0b0001000000686173686861736800016b76");
    assert_eq!(Batch::parse(batch.bytes().to_vec()).as_ref(), Some(&batch));
    assert_eq!(Batch::parse(batch.bytes().repeat(2)), None, "keys ascend");
}

/// `version-1.txt` has each object of an archive as its path and its bytes in hexadecimal. Never change it.
#[test]
fn an_archive_of_version_1_opens() {
    const TABLE: TableKey = TableKey { cluster: ClusterId([0xc1; 16]), id: 42 };
    let record = TableRecord {
        id: TableId(TABLE.id),
        name: "orders".into(),
        schema: KeySchema::partition_only("pk", KeyType::S),
        hash_seed: [7; 16],
        status: table::TableStatus::Active,
        created_unix_millis: 1,
        founded: true,
        capacity: None,
    };
    let definition = Definition { record, settings: Default::default() };
    let objects = MemoryObjects::default();
    let archive = Archive::new(Rc::new(objects.clone()), Rc::new(Frozen::default()));
    for line in include_str!("version-1.txt").lines() {
        let (path, object) = line.split_once(' ').unwrap();
        objects.contents().insert(path.to_owned(), from_hex(object).unwrap());
    }
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(async {
        let [table] = &archive.tables(None).await.unwrap()[..] else { panic!() };
        assert_eq!(*table, ArchivedTable::new(TABLE.cluster, definition));
        assert_eq!(archive.stored_index(TABLE).await.unwrap().runs.len(), 3);
        let stored = archive.status(table).await.unwrap().verification.unwrap();
        let mut reference = archive.reference(TABLE, true, None).await.unwrap();
        reference.read_everything(None).await.unwrap();
        reference.rebuild(None).await.unwrap();
        let (verification, _) = reference.finish();
        assert!(verification.is_ok() && verification.compared_partitions == 3, "{verification:?}");
        assert_eq!(verification.totals, stored.totals);
        assert_eq!(archive.backups(None).await.unwrap()[0].totals(), Some(stored.totals));
    });
}

#[test]
fn a_directory_behaves_like_the_store_in_memory() {
    let directory = tempfile::tempdir().unwrap();
    let location = Location::new(format!("{}/new archive", directory.path().display()));
    assert!(matches!(Bucket::open(&location), Err(ObjectError::Configuration(_))));
    let stores: [Rc<dyn Objects>; 2] =
        [Rc::new(Bucket::create(&location).unwrap()), Rc::new(MemoryObjects::default())];
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    for objects in stores {
        let archive = Archive::new(objects.clone(), Rc::new(Frozen::default()));
        runtime.block_on(async {
            archive.store.probe().await.unwrap();
            for path in ["a/b/c", "a/b/d", "a/b-", "a/e"] {
                objects.put(path, vec![1, 2]).await.unwrap();
            }
            let list = async |folder| {
                let entries = archive.store.list(folder).await.unwrap().into_iter();
                entries.map(|entry| format!("{} {}", entry.name, entry.bytes)).collect::<Vec<_>>()
            };
            assert_eq!(list("a").await, ["b 0", "b- 2", "e 2"]);
            assert_eq!(objects.get("a/b/c").await, Ok(vec![1, 2]));
            for path in ["a/b/c", "a/b/d", "a/b/d"] {
                objects.delete(path).await.unwrap();
            }
            assert_eq!(objects.get("a/b/c").await, Err(ObjectError::NotFound));
            assert_eq!(list("a").await, ["b- 2", "e 2"]);
            assert_eq!((list("").await, list("x/y").await), (vec!["a 0".to_owned()], vec![]));
        });
    }
}

#[test]
fn a_definition_counts_as_lost_only_if_its_table_has_data() {
    use crate::layout::Folder;
    let directory = tempfile::tempdir().unwrap();
    let bucket = Bucket::create(&Location::new(directory.path().display().to_string())).unwrap();
    let archive = Archive::new(Rc::new(bucket), Rc::new(Frozen::default()));
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(async {
        for (id, data) in (1..).zip([
            Folder::Log,
            Folder::Snapshots,
            Folder::Chunks,
            Folder::Indexes,
            Folder::Verifications,
        ]) {
            let key = TableKey { cluster: ClusterId([1; 16]), id };
            std::fs::create_dir_all(directory.path().join(key.folder(Folder::Definitions)))
                .unwrap();
            assert!(archive.folder(key.cluster).table_keys().await.unwrap().contains(&key));
            assert_eq!(archive.table_unless_empty(key).await.unwrap(), None);
            archive.store.put(&key.path(data, archive.store.name_at(1)), &[]).await.unwrap();
            assert!(matches!(archive.table_unless_empty(key).await, Err(Error::UnknownTable(_))));
        }
    });
}

/// Opening sends no request.
#[test]
fn a_bucket_needs_a_name_credentials_and_a_valid_endpoint() {
    let open = |url, endpoint: &str, variables: &[&str]| {
        let location = Location { endpoint: Some(endpoint.to_owned()), ..Location::new(url) };
        let variables = variables.iter().map(|name| (name.to_string(), "made-up".to_owned()));
        Bucket::open_with(&location, variables)
            .map_or_else(|error| error.to_string(), |_| "ok".into())
    };
    let (local, keys) = ("http://127.0.0.1:1", ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"]);
    assert_eq!(open("s3://bucket/a/b", local, &keys), "ok");
    assert!(open("s3://bucket", local, &[]).contains("set AWS_ACCESS_KEY_ID"));
    assert!(open("s3://bucket", "127.0.0.1:1", &keys).contains("must begin with http"));
    for url in ["s3://", "gs://bucket"] {
        assert!(open(url, local, &keys).contains("s3://BUCKET/PREFIX"));
    }
}

/// Only rare faults leave these records, so no stored archive has them. Never change the texts.
#[test]
fn records_of_faults_in_versions_15_and_16_keep_their_fields() {
    fn round_trip<T: serde::Serialize + serde::de::DeserializeOwned>(json: &str) -> T {
        let read = serde_json::from_str(json).unwrap();
        assert_eq!(serde_json::to_string(&read).unwrap(), json);
        read
    }
    round_trip::<crate::findings::Finding>(r#"{"vanished":{"from_micros":1}}"#);
    assert_eq!(round_trip::<crate::GapCause>(r#""ambiguous""#), crate::GapCause::Ambiguous);
    let empty = serde_json::to_string(&crate::index::Index::default()).unwrap();
    let recoveries = concat!(
        r#","recoveries":[{"name":{"micros":1,"random":2},"body":null},{"name":{"micros":3,"random":4},"#,
        r#""body":{"range":["40",null],"doubted_micros":5,"pending_after_micros":6}}],"listed_recovery_micros":[3]}"#
    );
    round_trip::<crate::index::Index>(&[empty.strip_suffix('}').unwrap(), recoveries].concat());
    round_trip::<crate::Verification>(concat!(
        r#"{"finished_micros":1,"everything_read_micros":2,"time_micros":3,"recent_log_bytes":4,"#,
        r#""totals":{"items":5,"bytes":6,"digest":"00000000000000000000000000000007"},"partitions":8,"#,
        r#""compared_partitions":9,"mismatches":[],"problems":["a"],"backup_problems":["a"],"unread":["b"]}"#
    ));
}
