//! Applies an incremental export to an existing table. A change with a `NewImage` stores that item, and any other
//! deletes the item with its `Keys`.
//!
//! An export has one change for each key, so their order does not matter, and a killed import can simply be repeated.

use forebay_core::derived::index::check_item;
use forebay_core::item::ItemRef;
use forebay_core::key::KeyBuf;
use forebay_core::message::ErrorCode;
use forebay_core::plural::counted;
use forebay_core::table::{Index, KeySchema};
use forebay_server::console;
use forebay_server::exit::{Exit, Failure};
use forebay_services::formats::ion;

use super::folder::Folder;
use super::import::with_outcome;
use super::input::Input;
use super::source::{PROGRESS_ITEMS, is_ion};
use super::store::{BATCH_BYTES_MAX, BATCH_ITEMS_MAX, store_batch};
use super::{json, settings};
use crate::cli::connection::Connection;
use crate::cli::data::retry::Retries;
use crate::cli::data::{failed, runtime};
use crate::cli::progress::Progress;

/// Receives each change of a file: its line, its encoded key, and its new item unless it is a deletion.
pub(super) type ChangeSink<'a> =
    dyn FnMut(u64, Vec<u8>, Option<Vec<u8>>) -> Result<(), Failure> + 'a;

pub(super) fn apply(folder: &Folder, name: &str, connection: &Connection) -> Result<(), Failure> {
    let (runtime, nothing_stored) =
        (runtime()?, |failure| with_outcome(failure, "nothing was stored"));
    let open = || {
        runtime.block_on(async {
            connection.connect().await?.table(name).await.map_err(|error| match error.code() {
                Some(ErrorCode::UnknownTable) => {
                    let message = format!("there is no table {name}: import the full export that this incremental one follows");
                    Failure::new(Exit::Usage, message)
                }
                _ => failed(error),
            })
        })
    };
    let table = open()?;
    let (schema, indexes) = (
        table.description().schema.clone(),
        runtime.block_on(settings::of(&table))?.features.indexes,
    );
    let files = folder.data_files().map_err(nothing_stored)?;
    let files = Vec::from_iter(files.into_iter().map(|(path, count)| (Input::new(path), count)));
    read(&files, &schema, &indexes, "checking", &mut |_, _| Ok(())).map_err(nothing_stored)?;

    // A new connection, because the check can take hours.
    let (table, mut retries) = (open()?, Retries::on_throttle_or_outage());
    let mut store = |writes: &mut Vec<_>| match writes.is_empty() {
        true => Ok(()),
        false => runtime.block_on(store_batch(&table, std::mem::take(writes), &mut retries)),
    };
    let (mut batch, mut batch_bytes, mut counts) = (Vec::new(), 0, [0_u64; 2]);
    let written = read(&files, &schema, &[], "importing", &mut |deletes, bytes| {
        (batch_bytes, counts[usize::from(deletes)]) =
            (batch_bytes + bytes.len(), counts[usize::from(deletes)] + 1);
        batch.push((deletes, bytes));
        if batch.len() == BATCH_ITEMS_MAX || batch_bytes >= BATCH_BYTES_MAX {
            batch_bytes = 0;
            store(&mut batch)?;
        }
        Ok(())
    });
    written
        .and_then(|()| store(&mut batch))
        .map_err(|it| with_outcome(it, "repeat the command to apply the rest"))?;
    console::note(&format!(
        "{} stored in {name}, and {} deleted",
        counted(counts[0], "item"),
        counts[1]
    ));
    Ok(())
}

/// Checks each change, and passes on whether it deletes, with its key or its item.
fn read(
    files: &[(Input, u64)],
    schema: &KeySchema,
    indexes: &[Index],
    step: &'static str,
    write: &mut dyn FnMut(bool, Vec<u8>) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let (mut progress, mut done) = (Progress::new(step, files.iter().map(|it| it.1).sum()), 0_u64);
    let (mut of_key, mut of_item, seed) = (KeyBuf::new(), KeyBuf::new(), [0; 16]);
    for (file, listed) in files {
        let done_before = done;
        let sink: &mut ChangeSink<'_> = &mut |line, key, item| {
            let invalid =
                |why| file.invalid(line, format!("the change does not fit the table's key: {why}"));
            schema.extract_from_key(&seed, ItemRef::trusted(&key), &mut of_key).map_err(invalid)?;
            if let Some(item) = &item {
                schema
                    .extract_from_item(&seed, ItemRef::trusted(item), &mut of_item)
                    .map_err(invalid)?;
                if of_item != of_key {
                    return Err(file.invalid(line, "NewImage has another key than Keys"));
                }
                for index in indexes {
                    check_item(&index.name, &index.schema, ItemRef::trusted(item))
                        .map_err(|(_, why)| file.invalid(line, why))?;
                }
            }
            done += 1;
            if done.is_multiple_of(PROGRESS_ITEMS) {
                progress.update(done, done);
            }
            write(item.is_none(), item.unwrap_or(key))
        };
        if is_ion(file)? {
            let mut records = ion::Records::new(file.open()?);
            while let Some((line, record)) = records.next_record()? {
                let (key, item) =
                    ion::change_bytes(record).map_err(|why| file.invalid(line, why))?;
                sink(line, key, item)?;
            }
        } else {
            json::read_changes(file, sink)?;
        }
        if done - done_before != *listed {
            let found = counted(done - done_before, "change");
            return Err(Failure::new(
                Exit::Damage,
                format!("{} has {found}, but the manifest says {listed}", file.name),
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use forebay_core::item::Item;
    use forebay_core::table::KeyType;

    use super::*;

    fn writes(text: &str, count: u64) -> Result<Vec<(bool, Item)>, String> {
        let (file, mut writes) = (tempfile::NamedTempFile::new().unwrap(), Vec::new());
        std::fs::write(&file, text).unwrap();
        let (files, schema) = (
            [(Input::new(file.path().to_owned()), count)],
            KeySchema::partition_only("id", KeyType::S),
        );
        let result = read(&files, &schema, &[], "checking", &mut |deletes, bytes| {
            writes.push((deletes, ItemRef::trusted(&bytes).into()));
            Ok(())
        });
        result.map(|()| writes).map_err(|it| it.message)
    }

    #[test]
    fn a_change_with_a_new_image_stores_it_and_any_other_deletes_its_key() {
        let json = r#"{"Metadata":{"WriteTimestampMicros":{"N":"1"}},"Keys":{"id":{"S":"a"}},"NewImage":{"id":{"S":"a"},"n":{"N":"2"}}}
            {"Keys":{"id":{"S":"b"}},"OldImage":{"id":{"S":"b"},"n":{"N":"1"}}}
            {"Keys":{"id":{"S":"c"}}}"#;
        let ion = r#"$ion_1_0 {Record:{Metadata:{WriteTimestampMicros:1.},Keys:{id:"a"},NewImage:{id:"a",n:2.}}}
            $ion_1_0 {Record:{Keys:{id:"b"},OldImage:{id:"b",n:1.}}}
            $ion_1_0 {Record:{Keys:{id:"c"}}}"#;
        let key = |id: &str| Item::new().with("id", id);
        let expected = vec![(false, key("a").with("n", 2_u64)), (true, key("b")), (true, key("c"))];
        assert_eq!([writes(json, 3), writes(ion, 3)], [Ok(expected.clone()), Ok(expected)]);
        assert_eq!(writes("", 0), Ok(Vec::new()));
    }

    #[test]
    fn a_change_that_does_not_fit_the_table_or_the_manifest_is_rejected() {
        for (text, count, words) in [
            (r#"{"Item":{"id":{"S":"a"}}}"#, 1, "has no Keys"),
            (r#"{"Keys":{"pk":{"S":"a"}}}"#, 1, "does not fit the table's key"),
            (r#"{"Keys":{"id":{"S":"a"}},"NewImage":{"id":{"S":"b"}}}"#, 1, "another key"),
            (r#"{"Keys":{"id":{"S":"a"}},"NewImage":null}"#, 1, "line 1"),
            (r#"{"Keys":{"id":{"S":"a"}}"#, 1, "invalid JSON"),
            (r#"{"Keys":{"id":{"S":"a"}}}"#, 2, "the manifest says 2"),
        ] {
            let error = writes(text, count).unwrap_err();
            assert!(error.contains(words), "{text}: {error}");
        }
    }
}
