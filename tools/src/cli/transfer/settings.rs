//! Reads a table's settings for an export, and gives them to the table that an import has created.
//!
//! The settings follow the items. So the stream does not repeat the import, and an item that is older than an index
//! and has another type in its key is stored again.

use forebay_core::plural::counted;
use forebay_core::table::{Features, KeySchema, TableSettings};
use forebay_net::client::Table;
use forebay_server::console;
use forebay_server::exit::Failure;

use super::definition::Definition;
use crate::cli::data::retry::Retries;

pub(super) async fn of(table: &Table) -> Result<TableSettings, Failure> {
    let read = async || table.settings().await.map(|(_, settings)| settings);
    Retries::on_throttle_or_outage().run(read).await
}

/// The settings that are not the default, for people. The declared capacity is not among them.
pub(super) fn names(settings: &TableSettings) -> Vec<String> {
    let Features { indexes, ttl_attribute, stream_view } = &settings.features;
    let mut names = Vec::from_iter(indexes.iter().map(|index| format!("index {}", index.name)));
    names.extend(ttl_attribute.iter().map(|attribute| format!("TTL on {attribute}")));
    names.extend(stream_view.map(|view| format!("stream of {}", view.name())));
    let flags = [
        (!settings.tags.is_empty(), "tags"),
        (settings.deletion_protection, "deletion protection"),
        (settings.extended.is_some(), "throughput settings"),
        (settings.infrequent_access, "table class"),
        (settings.archive_disabled, "no archiving"),
    ];
    names.extend(flags.into_iter().filter(|(is_set, _)| *is_set).map(|(_, name)| name.to_owned()));
    names
}

/// Omits the indexes that do not fit the new table's key, and a TTL that would delete imported items. Also
/// omits deletion protection and the opt-out from the archive: scripts delete and back up what they have imported.
pub(super) fn fit(
    definition: &mut Definition,
    table: &str,
    schema: &KeySchema,
    expired_items: u64,
) {
    let features = &mut definition.settings.features;
    for index in std::mem::take(&mut features.indexes) {
        features.indexes.push(index);
        if let Err(problem) = features.validate(schema) {
            features.indexes.pop();
            definition.omissions.push(problem);
        }
    }
    if let Some(attribute) = features.ttl_attribute.take_if(|_| expired_items > 0) {
        definition.omissions.push(format!(
            "the TTL, because it would delete {}; `forebay ttl {table} {attribute}` \
                 turns it on",
            counted(expired_items, "expired item")
        ));
    }
    if std::mem::take(&mut definition.settings.deletion_protection) {
        definition.omissions.push("deletion protection; UpdateTable turns it on".to_owned());
    }
    let days = definition.settings.extended.as_mut().and_then(|it| it.recovery_days.take());
    if days.is_some_and(|days| days > 0) {
        definition
            .omissions
            .push("the shorter recovery period; UpdateContinuousBackups sets it".to_owned());
    }
    if std::mem::take(&mut definition.settings.archive_disabled) {
        definition.omissions.push(format!(
            "the opt-out from the archive; `forebay archive exclude {table}` sets it"
        ));
    }
}

/// Adds the settings that the table lacks, and waits for its indexes. It may be repeated.
pub(super) async fn restore(table: &Table, wanted: &TableSettings) -> Result<(), Failure> {
    if *wanted == TableSettings::default() {
        return Ok(());
    }
    let add = |_: &_, settings: &mut TableSettings| {
        let features = &mut settings.features;
        for index in &wanted.features.indexes {
            if features.index(&index.name).is_none() {
                features.indexes.push(index.clone());
                settings.imported_indexes.insert(index.name.clone());
            }
        }
        if features.ttl_attribute.is_none() {
            features.ttl_attribute.clone_from(&wanted.features.ttl_attribute);
        }
        features.stream_view = features.stream_view.or(wanted.features.stream_view);
        settings.declared_capacity = settings.declared_capacity.or(wanted.declared_capacity);
        settings.extended = settings.extended.take().or_else(|| wanted.extended.clone());
        settings.tags.extend(wanted.tags.clone());
        settings.infrequent_access |= wanted.infrequent_access;
        Ok(())
    };
    let mut retries = Retries::on_throttle_or_outage();
    retries.run(async || table.configure(add).await).await?;
    if wanted.features.stream_view.is_some() {
        // This waits for every partition, so that the stream has all writes that follow the import.
        retries.run(async || table.set_stream_view(table.stream_view().await?).await).await?;
    }
    for name in wanted.features.indexes.iter().map(|index| &index.name) {
        let report = |percent| console::note(&format!("backfilling {name}: {percent} %"));
        retries.run(async || table.wait_for_index(name, report).await).await?;
    }
    Ok(())
}

/// Makes the table's declared capacity the enforced one.
pub(super) async fn enforce_declared(table: &Table) -> Result<(), Failure> {
    let enforce = async || table.configure_with(true, |_, _| Ok(())).await;
    Retries::on_throttle_or_outage().run(enforce).await
}

/// Prints the settings' names after these words, if there are any.
pub(super) fn note(words: &str, names: &[String]) {
    if !names.is_empty() {
        console::note(&format!("{words}: {}", names.join(", ")));
    }
}
