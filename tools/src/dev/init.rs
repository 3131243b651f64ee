//! Creates the tables of `--init` before the ready line, and puts them back for each `POST /reset`.
//!
//! A reset deletes all other tables. A declared table whose settings are untouched only gets its items back, which is
//! quicker than creating it again. One with a stream is always created again, so that its stream is empty.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Release};
use std::sync::mpsc::{Receiver, Sender, channel};

use forebay_core::item::Item;
use forebay_core::message::{ArchivedAdminReply, Kind};
use forebay_core::plural::counted;
use forebay_core::table::{KeySchema, TableRecord};
use forebay_dynamodb::auth::{AccessCommand, Resource};
use forebay_net::client::{BatchWrite, Client, ClientConfig, ClientError, Table};
use forebay_net::tls::ClientTls;
use forebay_router::router::DevHooks;
use forebay_server::exit::{Exit, Failure, of_file};
use forebay_server::node::lifecycle::Supervisor;
use futures_util::future::join_all;
use serde_json::{Value, json};

use super::{Args, certificates};
use crate::cli::data::{failed, runtime};
use crate::cli::transfer::declared::{self, Blueprint};

/// A declared table.
struct Seed {
    blueprint: Blueprint,
    /// By their encoded keys.
    items: BTreeMap<Vec<u8>, Item>,
    /// The record and the settings' revision with which this process has created it.
    created: Option<(TableRecord, u64)>,
}

enum Event {
    /// The cluster serves. This is its ready line.
    Ready(String),
    /// With the channel for the result.
    Reset(Sender<Result<(), String>>),
}

/// The ends of the thread that initializes and resets the tables.
pub(super) struct Link {
    pub(super) hooks: DevHooks,
    /// Gets the error of `--init`, which ends `dev`.
    pub(super) failure: Receiver<Failure>,
}

/// Reads the files, and starts the thread. The returned supervisor holds the ready line back until the tables exist.
pub(super) fn start(args: &Args, supervisor: Supervisor) -> Result<(Link, Supervisor), Failure> {
    let mut seeds = Vec::new();
    for table in declared::read(&args.init, &args.parameter, &mut |it| tracing::info!("{it}"))? {
        let (items, mut blueprint) = (table.items()?, table.blueprint);
        blueprint.settings.history.is_recovery_unrequested = args.local_archive().is_some();
        let items =
            items.into_iter().map(|it| (encoded(&key_of(&blueprint.schema, &it)), it)).collect();
        seeds.push(Seed { blueprint, items, created: None });
    }
    let ((events, received), (fail, failure)) = (channel(), channel());
    let is_initialized = Arc::new(AtomicBool::new(seeds.is_empty()));
    let (Supervisor { signals, announce, file }, flag) = (supervisor, Arc::clone(&is_initialized));
    let (certificates, throttles) = (args.tls.then(|| certificates(&args.data)), args.throttle);
    let unfinished = args.data.join("unfinished-tables");
    let mut tables = Tables { seeds, throttles, nodes: Vec::new(), certificates, unfinished };
    std::thread::spawn(move || {
        for event in received {
            match event {
                Event::Ready(line) => {
                    let nodes = line.split_whitespace().find_map(|it| it.strip_prefix("native="));
                    tables.nodes =
                        nodes.unwrap_or_default().split(',').map(str::to_owned).collect();
                    if !tables.seeds.is_empty()
                        && let Err(failure) = tables.run(Tables::initialize)
                    {
                        let _ = fail.send(failure);
                        return;
                    }
                    flag.store(true, Release);
                    announce(line);
                }
                Event::Reset(result) => {
                    _ = result.send(tables.run(Tables::reset).map_err(|it| it.message))
                }
            }
        }
    });
    let ready = events.clone();
    let reset = move || {
        let (sender, result) = channel();
        let _ = events.send(Event::Reset(sender));
        result.recv().unwrap_or_else(|_| Err("`dev` is stopping".to_owned()))
    };
    let hooks = DevHooks { logs_all: args.log_requests, is_initialized, reset: Arc::new(reset) };
    let announce = Box::new(move |line| _ = ready.send(Event::Ready(line)));
    Ok((Link { hooks, failure }, Supervisor { signals, announce, file }))
}

fn key_of(schema: &KeySchema, item: &Item) -> Item {
    Item(
        schema
            .keys()
            .filter_map(|key| Some((key.name.clone(), item.0.get(&key.name)?.clone())))
            .collect(),
    )
}

fn encoded(item: &Item) -> Vec<u8> {
    item.to_bytes().expect("the item was checked or stored")
}

/// Runs the futures at once. It fails only after all have ended, so that no table is left half changed by another's error.
async fn all(
    futures: impl Iterator<Item: Future<Output = Result<(), Failure>>>,
) -> Result<(), Failure> {
    join_all(futures).await.into_iter().collect()
}

struct Tables {
    seeds: Vec<Seed>,
    /// `--throttle`.
    throttles: bool,
    nodes: Vec<String>,
    certificates: Option<PathBuf>,
    /// The file that names the tables that are being filled, so that a start after a kill creates them again.
    unfinished: PathBuf,
}

impl Tables {
    /// Runs `work` with a new client, which has cached no table, and with the names of the tables that exist.
    fn run(
        &mut self,
        work: impl AsyncFnOnce(&mut Tables, &Client, Vec<String>) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        if self.nodes.is_empty() {
            return Err(Failure::new(Exit::Unreachable, "`dev` is not ready yet"));
        }
        let tls = self.certificates.as_deref().map(ClientTls::in_directory).transpose()?;
        runtime()?.block_on(async {
            let nodes = Vec::from_iter(self.nodes.iter().map(String::as_str));
            let client =
                Client::connect(nodes, ClientConfig { tls, ..ClientConfig::default() }).await;
            let client = client.map_err(failed)?;
            let existing = client.list_tables().await.map_err(failed)?;
            work(self, &client, existing).await
        })
    }

    fn mark_unfinished(&self, is_filled: impl Fn(&String) -> bool) -> Result<(), Failure> {
        let names = self.seeds.iter().map(|it| &it.blueprint.name).filter(|it| is_filled(it));
        let text = String::from_iter(names.map(|it| format!("{it}\n")));
        fs::write(&self.unfinished, text).map_err(of_file(&self.unfinished))
    }

    /// Creates the missing tables. The others have the data of an earlier start, which stays.
    async fn initialize(
        &mut self,
        client: &Client,
        mut existing: Vec<String>,
    ) -> Result<(), Failure> {
        let unfinished = fs::read_to_string(&self.unfinished).unwrap_or_default();
        for name in existing.extract_if(.., |name| unfinished.lines().any(|it| it == name)) {
            delete(client, &name).await.map_err(failed)?;
        }
        self.mark_unfinished(|name| !existing.contains(name))?;
        let throttles = self.throttles;
        all(self.seeds.iter_mut().map(async |seed| {
            let name = seed.blueprint.name.clone();
            if existing.contains(&name) {
                tracing::info!(
                    "table {name} exists, and is left as it is; POST /reset replaces it"
                );
                return Ok(());
            }
            if let Err(failure) = seed.create(client, throttles).await {
                return Err(Failure::new(
                    failure.exit,
                    format!("--init: table {name}: {}", failure.message),
                ));
            }
            tracing::info!(
                "created table {name} with {}",
                counted(seed.items.len() as u64, "item")
            );
            Ok(())
        }))
        .await?;
        self.mark_unfinished(|_| false)
    }

    /// After an error, the caller knows that the tables are not reset, and `dev` goes on with them.
    async fn reset(&mut self, client: &Client, existing: Vec<String>) -> Result<(), Failure> {
        self.mark_unfinished(|_| true)?;
        let result = self.put_back(client, existing).await;
        result.and(self.mark_unfinished(|_| false))
    }

    async fn put_back(&mut self, client: &Client, existing: Vec<String>) -> Result<(), Failure> {
        let (throttles, mut others) = (self.throttles, existing.clone());
        others.retain(|name| self.seeds.iter().all(|it| it.blueprint.name != *name));
        let deletions =
            all(others.iter().map(async |name| delete(client, name).await.map_err(failed)));
        let restores = all(self.seeds.iter_mut().map(async |seed| {
            let name = &seed.blueprint.name;
            if existing.contains(name) {
                // A table that is metered gets new token buckets. One that is being restored cannot be opened.
                if !throttles
                    && let Ok(table) = client.table(name).await
                    && seed.is_untouched(&table).await.unwrap_or(false)
                {
                    return seed.restore_items(&table).await;
                }
                delete(client, name).await.map_err(failed)?;
            }
            seed.create(client, throttles).await
        }));
        let (deleted, restored) = futures_util::future::join(deletions, restores).await;
        deleted.and(restored)?;
        let streams = client.deleted_streams().await.map_err(failed)?;
        all(streams.iter().map(async |name| client.delete_table(name).await.map_err(failed))).await
    }
}

/// Deletes a table despite its protection.
async fn delete(client: &Client, name: &str) -> Result<(), ClientError> {
    // A table that is being restored cannot be opened, and has no protection yet.
    if let Ok(table) = client.table(name).await
        && let Ok((_, settings)) = table.settings().await
        && settings.deletion_protection
        && !settings.is_restoring()
    {
        let unprotect = table.configure(|_, settings| {
            settings.deletion_protection = false;
            Ok(())
        });
        unprotect.await?;
    }
    client.delete_table(name).await
}

impl Seed {
    async fn create(&mut self, client: &Client, throttles: bool) -> Result<(), Failure> {
        let table = self.blueprint.begin(client, !self.items.is_empty()).await?;
        declared::write(&table, &Vec::from_iter(self.items.values().cloned().map(BatchWrite::Put)))
            .await?;
        let (record, settings) = self.blueprint.finish(&table, throttles).await?;
        self.created = Some((record, settings.revision));
        Ok(())
    }

    /// Whether nothing but the table's items can differ from its declaration.
    async fn is_untouched(&self, table: &Table) -> Result<bool, ClientError> {
        let (record, settings) = table.settings().await?;
        if settings.features.stream_view.is_some()
            || self.created != Some((record, settings.revision))
        {
            return Ok(false);
        }
        let resource = Resource { table: table.name().to_owned(), is_stream: false };
        let command = json!({ "access": AccessCommand::GetResourcePolicy(resource) });
        let received = table.client().admin(command.to_string().as_bytes()).await?;
        let reply = received.message::<ArchivedAdminReply<'_>>(Kind::AdminReply);
        let response = reply.ok().and_then(|it| serde_json::from_slice::<Value>(&it.answer).ok());
        Ok(response == Some(json!({ "access": { "resource_policy": null } })))
    }

    async fn restore_items(&self, table: &Table) -> Result<(), Failure> {
        let (mut missing, mut writes) = (BTreeMap::from_iter(&self.items), Vec::new());
        let mut stored = table.scan().consistent(true).items();
        while let Some(item) = stored.next().await.map_err(failed)? {
            let key = key_of(&self.blueprint.schema, &item);
            match missing.remove(&encoded(&key)) {
                Some(wanted) if encoded(wanted) == encoded(&item) => {}
                Some(wanted) => writes.push(BatchWrite::Put(wanted.clone())),
                None => writes.push(BatchWrite::Delete(key)),
            }
        }
        writes.extend(missing.into_values().cloned().map(BatchWrite::Put));
        declared::write(table, &writes).await
    }
}
