//! Tables that files declare, with their items: CloudFormation and SAM templates, `create-table` requests and NoSQL
//! Workbench models.
//!
//! | module | job |
//! |---|---|
//! | `yaml` | reads YAML with short tags |
//! | `template` | turns a template's resources into CreateTable requests |
//!
//! The DynamoDB API's own parser validates each request, and `import` reads the items. All files are checked before the
//! first table is created.

mod template;
#[cfg(test)]
mod tests;
mod yaml;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use forebay_core::item::Item;
use forebay_core::plural::counted;
use forebay_core::table::{KeySchema, TableRecord, TableSettings};
use forebay_dynamodb::table_from_json;
use forebay_net::client::{BatchWrite, Client, Table};
use forebay_server::console;
use forebay_server::exit::{Exit, Failure, of_file};
use forebay_services::formats::text::Lines;
use serde_json::Value;

use super::input::Input;
use super::source::Source;
use super::spool::Spool;
use super::store::{BATCH_ITEMS_MAX, Checkpoint, store, store_batch};
use super::{csv, import};
use crate::api::{elements, usage};
use crate::cli::connection::Connection;
use crate::cli::data::retry::Retries;
use crate::cli::data::{failed, runtime};
use template::{Resource, Template};

const DEFINITION_EXTENSIONS: [&str; 4] = ["json", "yaml", "yml", "template"];
const ITEM_EXTENSIONS: [&str; 6] = ["json", "jsonl", "ndjson", "csv", "tsv", "ion"];
/// Larger files in a directory are taken for items without a look.
const DEFINITION_BYTES_MAX: u64 = 16 << 20;
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Parses the value of `--parameter`.
pub(crate) fn parameter(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text.split_once('=').ok_or("write NAME=VALUE, such as Stage=test")?;
    Ok((name.to_owned(), value.to_owned()))
}

/// What a new table gets, besides its items.
#[derive(Debug)]
pub(crate) struct Blueprint {
    pub(crate) name: String,
    pub(crate) schema: KeySchema,
    pub(crate) settings: TableSettings,
}

/// A table of a file.
pub(crate) struct Declared {
    pub(crate) blueprint: Blueprint,
    /// Its logical id in a template, or its name.
    id: String,
    file: PathBuf,
    /// The checked files of its items, each with those items.
    sources: Vec<(Source, Spool)>,
}

/// Reads and checks the tables of these files and directories. `note` gets remarks for the user.
pub(crate) fn read(
    paths: &[PathBuf],
    parameters: &[(String, String)],
    note: &mut dyn FnMut(&str),
) -> Result<Vec<Declared>, Failure> {
    // The files of directories that declare no table, each with the error that shows unless it has a table's items.
    let (mut tables, mut others) = (Vec::<Declared>::new(), Vec::new());
    let mut unused = Vec::from_iter(
        parameters.iter().map(|it| it.0.clone()).filter(|it| !it.starts_with("AWS::")),
    );
    for path in paths {
        if !path.is_dir() {
            let found = read_file(path, parameters, &mut unused, note)?;
            tables.extend(
                found.ok_or_else(|| usage(format!("{}: {NO_DEFINITION}", path.display())))?,
            );
            continue;
        }
        for file in entries(path)?.into_iter().filter(|it| it.is_file()) {
            let extension = file.extension().unwrap_or_default().to_ascii_lowercase();
            let may_declare = DEFINITION_EXTENSIONS.iter().any(|it| extension == *it)
                && file.metadata().is_ok_and(|it| it.len() <= DEFINITION_BYTES_MAX);
            let found = if may_declare {
                read_file(&file, parameters, &mut unused, note)
            } else {
                Ok(None)
            };
            match found {
                Ok(Some(found)) => tables.extend(found),
                Ok(None) if item_stem(&file).is_none() => {}
                other => others.push((file, other.err())),
            }
        }
    }
    let definitions = Vec::from_iter(tables.iter().map(|it| it.file.clone()));
    let files =
        tables.iter().map(|it| it.item_files(&definitions)).collect::<Result<Vec<_>, _>>()?;
    for (file, error) in
        others.into_iter().filter(|it| !files.iter().flatten().any(|file| *file == it.0))
    {
        error.map_or(Ok(()), Err)?;
        note(&format!(
            "{} is ignored: it declares no table, and has no table's name",
            file.display()
        ));
    }
    if let Some(name) = unused.first() {
        return Err(usage(format!(
            "no template has the parameter {name}; check its spelling and case"
        )));
    }
    for (at, Declared { blueprint: Blueprint { name, .. }, file, .. }) in tables.iter().enumerate()
    {
        if let Some(first) = tables[..at].iter().find(|it| it.blueprint.name == *name) {
            let (first, second) = (first.file.display(), file.display());
            return Err(usage(format!(
                "table {name} is declared twice, in {first} and in {second}"
            )));
        }
    }
    for (table, files) in tables.iter_mut().zip(files) {
        files.iter().try_for_each(|file| table.add_items(file, note))?;
    }
    match paths.first().filter(|_| tables.is_empty()) {
        Some(path) => Err(usage(format!("{} declares no table", path.display()))),
        None => Ok(tables),
    }
}

const NO_DEFINITION: &str = "expected a CloudFormation or SAM template with Resources, a create-table request with \
                             KeySchema, or a NoSQL Workbench model";

/// The directory's entries in the order of their names, without hidden ones.
fn entries(directory: &Path) -> Result<Vec<PathBuf>, Failure> {
    let listed = fs::read_dir(Path::new(".").join(directory))
        .and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let names = listed.map_err(of_file(directory))?.into_iter().map(|it| it.file_name());
    let mut paths = Vec::from_iter(
        names.filter(|it| !it.as_encoded_bytes().starts_with(b".")).map(|it| directory.join(it)),
    );
    paths.sort();
    Ok(paths)
}

/// `TABLE`, for a file such as `TABLE.csv` or `TABLE.items.json.gz`.
fn item_stem(file: &Path) -> Option<&str> {
    let name = file.file_name()?.to_str()?;
    let (stem, extension) = name.strip_suffix(".gz").unwrap_or(name).rsplit_once('.')?;
    ITEM_EXTENSIONS
        .iter()
        .any(|it| it.eq_ignore_ascii_case(extension))
        .then(|| stem.strip_suffix(".items").unwrap_or(stem))
}

/// None if the file is of no known kind. It removes the parameters that it takes from `unused`.
fn read_file(
    file: &Path,
    parameters: &[(String, String)],
    unused: &mut Vec<String>,
    note: &mut dyn FnMut(&str),
) -> Result<Option<Vec<Declared>>, Failure> {
    let (mut input, mut text) = (Input::new(file.to_owned()).open()?, String::new());
    while input.read(&mut text, |it| Lines::FIRST.after(it).current)? {}
    let invalid = |problem: String| usage(format!("{}: {problem}", file.display()));
    let is_json = file.extension().is_some_and(|it| it.eq_ignore_ascii_case("json"));
    let documents = match is_json || text.trim_start().starts_with(['{', '[']) {
        true => {
            let values = serde_json::Deserializer::from_str(&text).into_iter::<Value>();
            values.collect::<Result<_, _>>().map_err(|it| format!("invalid JSON: {it}"))
        }
        false => yaml::parse(&text),
    };
    let (documents, mut tables): (Vec<Value>, _) =
        (documents.map_err(invalid)?, None::<Vec<Declared>>);
    let declared =
        |blueprint, id| Declared { blueprint, id, file: file.to_owned(), sources: Vec::new() };
    for document in documents
        .iter()
        .flat_map(|it| it.as_array().map_or(std::slice::from_ref(it), Vec::as_slice))
    {
        let template = Template::new(document, parameters);
        let resources = if document["DataModel"].is_array() && document.get("ModelName").is_some() {
            for name in elements(&document["DataModel"])
                .map(|it| it["TableName"].as_str().unwrap_or_default())
            {
                let definition =
                    Source::open(file, name, None, &csv::ReadOptions::default())?.definition()?;
                let definition = definition
                    .ok_or_else(|| invalid("save the model as NoSQL Workbench does".to_owned()))?;
                let blueprint = Blueprint {
                    name: name.to_owned(),
                    schema: definition.schema,
                    settings: definition.settings,
                };
                let mut table = declared(blueprint, name.to_owned());
                table.add_items(file, note)?;
                tables.get_or_insert_default().push(table);
            }
            continue;
        } else if document["Resources"]
            .as_object()
            .is_some_and(|it| it.values().any(|it| it.get("Type").is_some()))
        {
            template.tables()
        } else if document["KeySchema"].is_array() {
            template
                .table(document["TableName"].as_str().unwrap_or_default(), document)
                .map(|it| vec![it])
        } else {
            continue;
        };
        unused.retain(|it| !template.takes(it));
        let tables = tables.get_or_insert_default();
        for Resource { id, request, omitted } in resources.map_err(invalid)? {
            let blueprint =
                Blueprint::of(request).map_err(|it| invalid(format!("table {id}: {it}")))?;
            if !omitted.is_empty() {
                note(&format!(
                    "table {} is created without its {}",
                    blueprint.name,
                    omitted.join(", ")
                ));
            }
            tables.push(declared(blueprint, id));
        }
    }
    Ok(tables)
}

impl Declared {
    /// The files beside its definition that have its name or its id.
    fn item_files(&self, definitions: &[PathBuf]) -> Result<Vec<PathBuf>, Failure> {
        let mut files = entries(self.file.parent().unwrap_or(Path::new("")))?;
        let is_own = |stem: &str| stem == self.blueprint.name || stem == self.id;
        files.retain(|it| item_stem(it).is_some_and(is_own) && !definitions.contains(it));
        Ok(files)
    }

    fn add_items(&mut self, file: &Path, note: &mut dyn FnMut(&str)) -> Result<(), Failure> {
        let Blueprint { name, schema, settings } = &self.blueprint;
        let source = Source::open(file, name, None, &csv::ReadOptions::default())?;
        let (ttl, indexes) =
            (settings.features.ttl_attribute.as_deref(), &settings.features.indexes);
        // A new table takes its first items before its partitions know its indexes, which would then lack an item that
        // does not fit their keys.
        let (checked, file) = (source.check(schema, false, ttl, indexes)?, file.display());
        checked.notes.iter().for_each(|it| note(&format!("{file}: {it}")));
        if checked.expired > 0 {
            note(&format!(
                "{file}: the table's TTL will delete {}",
                counted(checked.expired, "expired item")
            ));
        }
        self.sources.push((source, checked.spool));
        Ok(())
    }

    /// Reads all its items into memory.
    pub(crate) fn items(&self) -> Result<Vec<Item>, Failure> {
        let mut items = Vec::new();
        for (_, spool) in &self.sources {
            spool.read(&mut |_, item| {
                items.push(item.into());
                Ok(())
            })?;
        }
        Ok(items)
    }
}

impl Blueprint {
    fn of(mut request: Value) -> Result<Blueprint, String> {
        let ttl = request.as_object_mut().and_then(|it| it.remove("TimeToLiveSpecification"));
        let (schema, mut settings) = table_from_json(request.to_string().as_bytes())?;
        settings.features.ttl_attribute = match ttl
            .as_ref()
            .map(|it| (it["Enabled"].as_bool(), it["AttributeName"].as_str()))
        {
            None | Some((Some(false), _)) => None,
            Some((Some(true), Some(name))) => Some(name.to_owned()),
            Some(_) => {
                return Err("TimeToLiveSpecification needs Enabled and AttributeName".to_owned());
            }
        };
        settings.features.validate(&schema)?;
        Ok(Blueprint {
            name: request["TableName"].as_str().unwrap_or_default().to_owned(),
            schema,
            settings,
        })
    }

    /// Creates the table. If it is to get items, it lacks its stream, which would repeat them, and its protection,
    /// which would keep a failed table.
    pub(crate) async fn begin(&self, client: &Client, has_items: bool) -> Result<Table, Failure> {
        let mut settings = self.settings.clone();
        if has_items {
            (settings.features.stream_view, settings.deletion_protection) = (None, false);
        }
        let create = client.create_table(&self.name, self.schema.clone());
        create.send_with(&settings).await.map_err(failed)
    }

    /// Adds what [`Blueprint::begin`] has left out, waits for the indexes and the stream, and describes the table.
    pub(crate) async fn finish(
        &self,
        table: &Table,
        enforces_capacity: bool,
    ) -> Result<(TableRecord, TableSettings), Failure> {
        let wanted = (self.settings.features.stream_view, self.settings.deletion_protection);
        let (began, mut must_enforce) = (Instant::now(), enforces_capacity);
        while began.elapsed() < SETTLE_TIMEOUT {
            let (record, settings) = table.settings().await.map_err(failed)?;
            let (features, state) = (&settings.features, &settings.feature_state);
            let is_ready = |name: &String| state.indexes.get(name).is_some_and(|it| it.is_ready());
            if std::mem::take(&mut must_enforce)
                || (features.stream_view, settings.deletion_protection) != wanted
            {
                let configure = table.configure_with(enforces_capacity, |_, it| {
                    (it.features.stream_view, it.deletion_protection) = wanted;
                    Ok(())
                });
                configure.await.map_err(failed)?;
            } else if state.applied >= state.revision
                && features.indexes.iter().all(|it| is_ready(&it.name))
            {
                return Ok((record, settings));
            } else {
                tokio::time::sleep((began.elapsed() / 16).max(Duration::from_millis(1))).await;
            }
        }
        let message = format!(
            "the indexes or the stream of table {} are not ready after a minute",
            self.name
        );
        Err(Failure::new(Exit::Other, message))
    }
}

/// Applies the writes, through throttles and outages.
pub(crate) async fn write(table: &Table, writes: &[BatchWrite]) -> Result<(), Failure> {
    for batch in writes.chunks(BATCH_ITEMS_MAX) {
        let encoded: Result<_, _> = batch.iter().map(BatchWrite::encode).collect();
        let encoded = encoded.map_err(|error| failed(error.into()))?;
        store_batch(table, encoded, &mut Retries::on_throttle_or_outage()).await?;
    }
    Ok(())
}

/// `tables create --from`. A table that exists is left as it is.
pub(in crate::cli) fn create(
    connection: &Connection,
    paths: &[PathBuf],
    parameters: &[(String, String)],
) -> Result<(), Failure> {
    let (tables, runtime) = (read(paths, parameters, &mut console::note)?, runtime()?);
    let client = runtime.block_on(connection.connect())?;
    let existing = runtime.block_on(client.list_tables()).map_err(failed)?;
    for Declared { blueprint, sources, .. } in &tables {
        let (name, items) = (&blueprint.name, sources.iter().map(|it| it.1.items()).sum::<u64>());
        if existing.contains(name) {
            console::note(&format!("table {name} exists, and is left as it is"));
            continue;
        }
        let table = runtime.block_on(blueprint.begin(&client, items > 0))?;
        let load = |(source, spool): &(Source, Spool)| {
            let mut checkpoint = Checkpoint::load(None, &table, source.fingerprint()?, true);
            store(&runtime, &table, source, spool, &mut checkpoint)
        };
        if let Err(failure) = sources.iter().try_for_each(load) {
            let is_deleted =
                runtime.block_on(import::delete(&client, name, table.description().id));
            let outcome = if is_deleted { "was deleted again" } else { "is incomplete: delete it" };
            return Err(Failure::new(
                failure.exit,
                format!("{}; the new table {name} {outcome}", failure.message),
            ));
        }
        runtime.block_on(blueprint.finish(&table, false))?;
        console::note(&format!("created table {name} with {}", counted(items, "item")));
    }
    Ok(())
}
