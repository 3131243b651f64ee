//! An import's tasks. Later releases must read them, and their results.

use std::pin::pin;

use forebay_archive::{Archive, Definition, Shuffle, ShuffledRange};
use forebay_core::key::KeyRef;
use forebay_dynamodb::transfer::{Direction, Outcome, TransferRequest};
use futures_util::stream::{self, LocalBoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::mpsc::Sender;

use super::objects::{Object, download};
use super::parse::Parser;
use super::sort::{Input, piece_bytes, sort};
use crate::backup::restore::load::{Batch, Loader, under_shared_lease};
use crate::backup::transfer::Progress;
use crate::backup::transfer::buckets::{Buckets, open_for_task};
use crate::backup::transfer::pipe::{abandoned, pipe};
use crate::backup::{Result, SystemClient, of_job};
use crate::runtime::client::Rows;
use crate::scheduler::Job;

type Sorted = LocalBoxStream<'static, Rows>;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ImportTask {
    /// The new table's name and id.
    pub(super) name: String,
    pub(super) table: u64,
    pub(super) request: TransferRequest,
    pub(super) action: Action,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Action {
    /// Parses objects, and stores their items by range.
    Sort(Vec<Object>, Shuffle),
    /// Loads one range in key order.
    Load(ShuffledRange),
    /// Counts the table's items with these hashes.
    Count((u64, u64)),
}

impl ImportTask {
    pub(crate) async fn perform(
        self,
        archive: &Archive,
        cluster: &SystemClient,
        buckets: &Buckets,
        job: &Job,
    ) -> Result<Value> {
        let table = cluster.definition(&self.name).await?.filter(|it| it.record.id.0 == self.table);
        let (table, archive) = (&table.ok_or_else(|| abandoned(()))?, &archive.patient());
        let reader = Reader {
            cluster,
            buckets,
            job,
            table,
            request: &self.request,
            progress: &Progress::default(),
        };
        match &self.action {
            Action::Sort(objects, shuffle) => {
                let store = async |sorted| shuffle.write(archive, sorted).await.map_err(of_job);
                reader.read(objects, store).await.map(|it| json!(it))
            }
            Action::Load(range) => {
                let read = async |inputs: Sender<Input>| {
                    let mut batches =
                        pin!(range.read(archive, piece_bytes() as u64).await.map_err(of_job)?);
                    while let Some(batch) = batches.try_next().await.map_err(of_job)?
                        && inputs.send(Input::Items(batch)).await.is_ok()
                    {}
                    Ok(())
                };
                let store = async |sorted| {
                    under_shared_lease(cluster, &self.name, self.table, async |loader| {
                        load(loader, sorted).await
                    })
                    .await
                };
                reader.sort(read, store).await.map(|_| Value::Null)
            }
            Action::Count(hashes) => {
                under_shared_lease(cluster, &self.name, self.table, async |loader| {
                    Ok(json!(loader.read_digest(*hashes, |_| {}).await?.0))
                })
                .await
            }
        }
    }
}

/// Turns an import's input into sorted runs.
pub(super) struct Reader<'a> {
    pub(super) cluster: &'a SystemClient,
    pub(super) buckets: &'a Buckets,
    pub(super) job: &'a Job,
    pub(super) table: &'a Definition,
    pub(super) request: &'a TransferRequest,
    pub(super) progress: &'a Progress,
}

impl Reader<'_> {
    /// Passes the objects' items to `store`.
    pub(super) async fn read<T>(
        &self,
        objects: &[Object],
        store: impl AsyncFnOnce(Sorted) -> Result<T>,
    ) -> Result<(Outcome, T)> {
        let from = (
            self.cluster.runtime(),
            &open_for_task(self.buckets, Direction::Import, self.request)?,
        );
        self.sort(
            async |inputs| download(from, objects, 2 * piece_bytes(), self.job, inputs).await,
            store,
        )
        .await
    }

    async fn sort<T>(
        &self,
        read: impl AsyncFnOnce(Sender<Input>) -> Result<()>,
        store: impl AsyncFnOnce(Sorted) -> Result<T>,
    ) -> Result<(Outcome, T)> {
        let parser = Parser::new(self.table.clone(), self.request.clone(), self.progress.clone());
        pipe(read, |inputs, output| sort(parser, inputs, output), store).await
    }
}

pub(super) async fn load(loader: &Loader<'_>, sorted: Sorted) -> Result<()> {
    let batches = sorted.flat_map(|rows| {
        let mut last = Batch::default();
        let mut full = Vec::from_iter(
            rows.iter().filter_map(|(key, item)| last.add(KeyRef::trusted(key), item)),
        );
        full.push(last);
        stream::iter(full).map(Ok)
    });
    loader.load(batches, |_| {}).await
}
