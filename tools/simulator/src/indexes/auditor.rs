//! The auditor: adds the features to the table, waits until the indexers have nothing left to do, and reads all tables.

use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use forebay_archive::{Runtime, timeout};
use forebay_core::changes::QueueStatus;
use forebay_core::derived::{index_table_name, stream_table_name};
use forebay_core::item::{Item, ItemRef};
use forebay_core::message::{
    ChangeReply, ChangeRequest, ConfigureTableRequest, ConfigureTarget, DescribeSettingsRequest,
    PartitionQueue, PartitionRequest,
};
use forebay_core::table::{Features, TableDescription, TableRecord, TableSettings, from_json};
use forebay_indexer::Cluster;

use super::super::items::FORGED_KEY;
use super::super::process::{Host, Response};
use super::Shared;
use super::compare::{self, Compared, Rows};

const RETRY: Duration = Duration::from_millis(200);
const TIMEOUT: Duration = Duration::from_millis(500);

/// See the module's docs.
pub(super) struct Auditor(pub(super) Rc<Host<Shared>>);

impl Auditor {
    /// Adds the features at `from_micros`, and checks them after `quiet_micros`. It never ends.
    pub(super) async fn run(self, features: Features, from_micros: u64, quiet_micros: u64) {
        self.sleep_until(from_micros).await;
        let table = self.until("the table", async || self.0.shared.borrow().table.clone()).await;
        self.until("every partition's configuration", async || {
            self.configure(&table, &features).await
        })
        .await;
        self.0.shared.borrow_mut().writes.begin_stream();
        self.sleep_until(quiet_micros).await;
        let verified = async || {
            let state = self.describe(&table.name).await?.1.feature_state;
            let mut indexes = state.indexes.values();
            indexes
                .all(|it| it.is_ready() && it.progress.verified_micros > quiet_micros)
                .then_some(state)
        };
        let state = self.until("ready and verified indexes", verified).await;
        self.until("the queues' delivery", async || self.is_delivered(&table).await.then_some(()))
            .await;
        let stream = state.stream().expect("it was enabled").created;
        let verdict = self.compare(&table, &features, stream).await;
        let alarm = self.0.shared.borrow_mut().alarm.take();
        self.0.shared.borrow_mut().verdict =
            Some(verdict.and_then(|compared| alarm.map_or(Ok(compared), Err)));
        std::future::pending().await
    }

    /// Sends the indexers' requests again, late and out of order. It never ends.
    pub(super) async fn repeat_requests(self) {
        loop {
            let repeat = {
                let repeats = &mut self.0.shared.borrow_mut().repeats;
                repeats
                    .first_entry()
                    .filter(|it| *it.key() <= self.0.now_micros())
                    .map(|it| it.remove())
            };
            match repeat {
                Some((shard, request)) => {
                    timeout(&*self.0, RETRY / 10, self.0.send(shard, &request)).await;
                }
                None => self.0.sleep(RETRY).await,
            }
        }
    }

    async fn sleep_until(&self, micros: u64) {
        self.0.sleep(Duration::from_micros(micros.saturating_sub(self.0.now_micros()))).await;
    }

    /// Repeats an attempt until it succeeds.
    async fn until<T>(&self, awaited: &str, attempt: impl AsyncFn() -> Option<T>) -> T {
        awaited.clone_into(&mut self.0.shared.borrow_mut().awaited);
        loop {
            match attempt().await {
                Some(result) => return result,
                None => self.0.sleep(RETRY).await,
            }
        }
    }

    fn system_leader(&self) -> Option<SocketAddr> {
        self.0.shared.borrow().system_leaders.iter().find_map(|leader| *leader)
    }

    async fn describe(&self, name: &str) -> Option<(TableRecord, TableSettings)> {
        let request = DescribeSettingsRequest { name };
        let response =
            timeout(&*self.0, TIMEOUT, self.0.send(self.system_leader()?, &request)).await;
        let Ok(Response::Settings(bytes)) = response? else { return None };
        let item = ItemRef::validate(&bytes).expect("settings are an item");
        Some((TableRecord::from_item(item).ok()?, TableSettings::from_item(item).ok()?))
    }

    /// Declares the features, unless the table has them. Some, once all its partitions follow them.
    async fn configure(&self, table: &TableDescription, features: &Features) -> Option<()> {
        let (_, settings) = self.describe(&table.name).await?;
        if settings.features == *features {
            return (settings.feature_state.applied == settings.feature_state.revision)
                .then_some(());
        }
        let settings = TableSettings {
            revision: settings.revision + 1,
            features: features.clone(),
            ..settings
        };
        let request = ConfigureTableRequest {
            table: ConfigureTarget::Existing(table.id.0),
            settings: &settings.add_to(Item::new()).to_bytes().expect("they are small"),
            enforce_capacity: false,
        };
        timeout(&*self.0, TIMEOUT, self.0.send(self.system_leader()?, &request)).await;
        None
    }

    async fn call(&self, shard: SocketAddr, request: ChangeRequest) -> Option<ChangeReply> {
        timeout(&*self.0, TIMEOUT, self.0.change(shard, &request)).await?.ok()
    }

    /// A table's partitions and their leaders, if they hold each key once.
    async fn partitions(&self, table: u64) -> Option<Vec<(SocketAddr, PartitionQueue)>> {
        let mut partitions = Vec::new();
        for shard in self.0.all_shards() {
            let listed = self.call(shard, ChangeRequest::List { tables: vec![table] }).await;
            partitions
                .extend(listed.into_iter().flat_map(|it| it.partitions).map(|it| (shard, it)));
        }
        partitions.sort_by(|(_, a), (_, b)| a.first.cmp(&b.first));
        let is_complete = partitions.first()?.1.first.iter().all(|byte| *byte == 0)
            && partitions.windows(2).all(|pair| pair[0].1.end.as_ref() == Some(&pair[1].1.first))
            && partitions.last()?.1.end.is_none();
        is_complete.then_some(partitions)
    }

    async fn is_delivered(&self, table: &TableDescription) -> bool {
        self.partitions(table.id.0).await.is_some_and(|partitions| {
            partitions.iter().all(|(_, partition)| {
                let status = partition.status.as_ref().and_then(|json| from_json(json.as_bytes()));
                status.is_some_and(|it: QueueStatus| it.is_settled && it.backlog_bytes == 0)
            })
        })
    }

    async fn read(&self, name: &str) -> Option<Rows> {
        let mut rows = Rows::new();
        for (shard, partition) in self.partitions(self.describe(name).await?.0.id.0).await? {
            let mut next = Some(Vec::new());
            while let Some(after) = next {
                let slice =
                    ChangeRequest::Partition(partition.group, PartitionRequest::Slice { after });
                let reply = self.call(shard, slice).await?;
                // After a split, the slices lack the upper half.
                reply.partitions.first().filter(|it| it.end == partition.end)?;
                rows.extend(reply.rows);
                next = reply.next;
            }
        }
        rows.remove(FORGED_KEY);
        Some(rows)
    }

    async fn compare(
        &self,
        table: &TableDescription,
        features: &Features,
        stream: u64,
    ) -> Result<Compared, String> {
        let read = async |name: &str| self.until(name, async || self.read(name).await).await;
        let items = read(&table.name).await;
        let mut index_rows = 0;
        for index in &features.indexes {
            let name = index_table_name(&table.name, &index.name);
            let purged =
                async || self.read(&name).await.filter(|rows| !compare::has_tombstones(rows));
            let rows = self.until("an index without tombstones", purged).await;
            index_rows += compare::index(table, index, &items, &rows)?;
        }
        let rows = read(&stream_table_name(&table.name)).await;
        let shards = compare::lineage(stream, &rows)?;
        let stream_records =
            compare::stream(table, &shards, &items, &self.0.shared.borrow().writes)?;
        Ok(Compared { index_rows, stream_records, stream_shards: shards.len() as u64 })
    }
}
