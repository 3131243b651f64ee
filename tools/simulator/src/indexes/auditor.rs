//! The auditor: adds the features to the table, waits until the indexers have nothing left to do, and reads all tables.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use forebay_archive::{Runtime, timeout};
use forebay_core::changes::QueueStatus;
use forebay_core::derived::stream::Event;
use forebay_core::derived::{index_table_name, stream_table_name};
use forebay_core::item::{Item, ItemRef};
use forebay_core::key::KeyBuf;
use forebay_core::message::{
    ChangeReply, ChangeRequest, ConfigureTableRequest, ConfigureTarget, DescribeSettingsRequest,
    PartitionQueue, PartitionRequest,
};
use forebay_core::table::{Features, IndexState, TableRecord, TableSettings, from_json};
use forebay_services::Transport;

use super::super::items::{FORGED_KEY, register_name};
use super::super::process::{Host, Response};
use super::super::workload::REGISTERS;
use super::compare::{self, Compared, Rows};
use super::{Shared, forgery, retention, sessions};

pub(crate) const RETRY: Duration = Duration::from_millis(200);
pub(super) const TIMEOUT: Duration = Duration::from_millis(500);

/// The client that adds a table's features, and reads all tables at the end.
pub(crate) struct Auditor(pub(crate) Rc<Host<Shared>>);

impl Auditor {
    /// Adds the features at `from_micros`, and checks both tables after `quiet_micros`. It never ends.
    pub(super) async fn run(
        self,
        features: Features,
        (from_micros, quiet_micros): (u64, u64),
        forges: bool,
    ) {
        self.sleep_until(from_micros).await;
        let table = self.until("the table", async || self.0.shared.borrow().table.clone()).await;
        self.until("every partition's configuration", async || {
            self.configure(&table, &features).await
        })
        .await;
        self.0.shared.borrow_mut().writes.is_streamed = true;
        self.sleep_until(quiet_micros).await;
        let verdict = self.audit(&table, &features, quiet_micros, forges).await;
        self.0.shared.borrow_mut().verdict.get_or_insert(verdict);
        std::future::pending().await
    }

    async fn audit(
        &self,
        table: &TableRecord,
        features: &Features,
        quiet_micros: u64,
        forges: bool,
    ) -> Result<Compared, String> {
        let mut compared = Compared::default();
        let register = |register| {
            let (mut key, name) = (KeyBuf::new(), register_name(register));
            key.set_partition(&table.hash_seed, name.as_bytes()).expect("a short name");
            key.as_bytes().to_vec()
        };
        self.compare(table, &(0..REGISTERS).map(register).collect(), quiet_micros, &mut compared)
            .await?;

        let created = async || self.0.shared.borrow().sessions.clone();
        let sessions = self.until("the table of sessions", created).await;
        let is_expired = |item: &Vec<u8>| sessions::is_expired(item, quiet_micros);
        let swept =
            async || self.read(&sessions.name).await.filter(|it| !it.values().any(is_expired));
        self.until("the deletion of expired sessions", swept).await;
        let keys = self.0.shared.borrow().session_keys.clone();
        self.compare(&sessions, &keys, quiet_micros, &mut compared).await?;

        self.0.shared.borrow_mut().alarm.take().map_or(Ok(()), Err)?;
        // A forged replica may add differences of its own.
        if forges && !self.0.shared.borrow().is_forged {
            compared.forged_rows = forgery::run(self, table, &features.indexes[0]).await?;
        }
        Ok(compared)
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

    pub(super) async fn sleep_until(&self, micros: u64) {
        self.0.sleep(Duration::from_micros(micros.saturating_sub(self.0.now_micros()))).await;
    }

    /// Repeats an attempt until it succeeds.
    pub(crate) async fn until<T>(&self, awaited: &str, attempt: impl AsyncFn() -> Option<T>) -> T {
        awaited.clone_into(&mut self.0.shared.borrow_mut().awaited);
        loop {
            match attempt().await {
                Some(result) => return result,
                None => self.0.sleep(RETRY).await,
            }
        }
    }

    pub(super) fn system_leader(&self) -> Option<SocketAddr> {
        self.0.shared.borrow().system_leaders.iter().find_map(|leader| *leader)
    }

    pub(crate) async fn describe(&self, name: &str) -> Option<(TableRecord, TableSettings)> {
        let request = DescribeSettingsRequest { name };
        let response =
            timeout(&*self.0, TIMEOUT, self.0.send(self.system_leader()?, &request)).await;
        let Ok(Response::Settings(bytes)) = response? else { return None };
        let item = ItemRef::validate(&bytes).expect("settings are an item");
        Some((TableRecord::from_item(item).ok()?, TableSettings::from_item(item).ok()?))
    }

    /// Declares the features, unless the table has them. Some, once all its partitions follow them.
    pub(crate) async fn configure(&self, table: &TableRecord, features: &Features) -> Option<()> {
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

    pub(super) async fn call(
        &self,
        shard: SocketAddr,
        request: ChangeRequest,
    ) -> Option<ChangeReply> {
        timeout(&*self.0, TIMEOUT, self.0.change(shard, &request)).await?.ok()
    }

    /// A table's partitions and their leaders, if they hold each key once.
    pub(crate) async fn partitions(&self, table: u64) -> Option<Vec<(SocketAddr, PartitionQueue)>> {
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

    pub(crate) async fn is_delivered(&self, table: &TableRecord) -> bool {
        self.partitions(table.id.0).await.is_some_and(|partitions| {
            partitions.iter().all(|(_, partition)| {
                let status = partition.status.as_ref().and_then(|json| from_json(json.as_bytes()));
                status.is_some_and(|it: QueueStatus| it.is_settled && it.backlog_bytes == 0)
            })
        })
    }

    pub(crate) async fn read(&self, name: &str) -> Option<Rows> {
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

    /// Compares a table with its indexes and its stream, once the indexers have nothing left to do.
    async fn compare(
        &self,
        table: &TableRecord,
        keys: &BTreeSet<Vec<u8>>,
        quiet_micros: u64,
        compared: &mut Compared,
    ) -> Result<(), String> {
        let is_verified =
            |it: &IndexState| it.is_ready() && it.progress.verified_micros > quiet_micros;
        let verified = async || {
            let (_, settings) = self.describe(&table.name).await?;
            settings.feature_state.indexes.values().all(is_verified).then_some(settings)
        };
        let settings = self.until("ready and verified indexes", verified).await;
        self.until("the queues' delivery", async || self.is_delivered(table).await.then_some(()))
            .await;
        let read = async |name: &str| self.until(name, async || self.read(name).await).await;
        let items = read(&table.name).await;
        for index in &settings.features.indexes {
            let name = index_table_name(&table.name, &index.name);
            let may_stay = self.0.shared.borrow().keeps_tombstones;
            let purged = async || {
                self.read(&name).await.filter(|rows| may_stay || !compare::has_tombstones(rows))
            };
            let rows = self.until("an index without tombstones", purged).await;
            compared.index_rows += compare::index(table, index, &items, &rows)?;
        }
        let (name, retention_micros) =
            (stream_table_name(&table.name), settings.stream_retention_micros());
        let is_trimmed = |rows: &Rows| {
            self.0.shared.borrow().sent_rows.is_none()
                || retention::is_trimmed(rows, retention_micros, quiet_micros)
        };
        let mut rows = self
            .until("a trimmed stream", async || self.read(&name).await.filter(is_trimmed))
            .await;
        if let Some(sent) = &self.0.shared.borrow().sent_rows {
            let horizon_micros = self.0.now_micros() - retention_micros;
            compared.trimmed_records += retention::fill_gaps(&mut rows, sent, horizon_micros)?;
        }
        let stream = settings.feature_state.stream().expect("it was enabled").created;
        let shards = compare::lineage(stream, &rows)?;
        compared.stream_records +=
            compare::stream(&shards, &items, keys, &self.0.shared.borrow().writes)?;
        compared.stream_shards += shards.len() as u64;
        let records = shards.values().flat_map(|(_, records)| records);
        compared.expired_items += records.filter(|it| it.event == Event::Expire).count() as u64;
        Ok(())
    }
}
