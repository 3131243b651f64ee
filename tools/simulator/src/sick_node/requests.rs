//! The operator's requests. Each goes to all shards at once, and the first success counts, so that an operation's time
//! is the cluster's, and not that of a client's search for a leader.

use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use forebay_archive::{Definition, timeout};
use forebay_core::item::Item;
use forebay_core::message::{
    ConfigureTableRequest, ConfigureTarget, CreateTableRequest, DeleteTableRequest, ErrorCode,
    Message, PutRequest, ReturnValues,
};
use forebay_core::table::{TableSettings, TableStatus};
use forebay_net::admin::{AdminAnswer, AdminCommand};
use forebay_net::frame::FrameSerializer;
use forebay_services::{Reply, Request, Transport};
use futures_util::stream::{FuturesUnordered, StreamExt};
use rkyv::Serialize;

use crate::indexes::Shared;
use crate::process::Host;

const TIMEOUT: Duration = Duration::from_millis(500);
/// Each table has a member on each of five nodes.
pub(super) const PARTITIONS: u32 = 2;

/// The result of one attempt. An error says what is still missing.
pub(super) type Attempt<T = ()> = Result<T, String>;

pub(super) fn require(is_met: bool, otherwise: &str) -> Attempt {
    is_met.then_some(()).ok_or_else(|| otherwise.to_owned())
}

pub(super) struct Cluster(pub(super) Rc<Host<Shared>>);

impl Cluster {
    async fn first_success<T>(&self, send: impl AsyncFn(SocketAddr) -> Attempt<T>) -> Attempt<T> {
        let mut replies =
            FuturesUnordered::from_iter(self.0.all_shards().into_iter().map(|to| send(to)));
        let mut errors = Vec::new();
        while let Some(Some(reply)) = timeout(&*self.0, TIMEOUT, replies.next()).await {
            match reply {
                Ok(found) => return Ok(found),
                Err(error) if !errors.contains(&error) => errors.push(error),
                Err(_) => {}
            }
        }
        Err(errors.join("; "))
    }

    pub(super) async fn send<M>(&self, request: &M) -> Attempt
    where
        M: Message + for<'a> Serialize<FrameSerializer<'a>>,
    {
        self.first_success(async |to| self.0.send(to, request).await.map(drop).map_err(|it| it.1))
            .await
    }

    pub(super) async fn admin_at(
        &self,
        to: SocketAddr,
        command: &AdminCommand,
    ) -> Attempt<AdminAnswer> {
        let json = command.to_json();
        let reply = timeout(&*self.0, TIMEOUT, self.0.request(to, Request::Admin(&json))).await;
        let Reply::Admin(json) = reply.ok_or("no response")?.map_err(|it| it.message)? else {
            unreachable!("these commands have responses in JSON")
        };
        match AdminAnswer::from_json(&json).expect("the shard has this release") {
            AdminAnswer::Refused(reason) => Err(reason),
            answer => Ok(answer),
        }
    }

    pub(super) async fn admin(&self, command: AdminCommand) -> Attempt<AdminAnswer> {
        self.first_success(async |to| self.admin_at(to, &command).await).await
    }

    /// The table of this name, as one shard describes it.
    pub(super) async fn table_at(&self, to: SocketAddr, name: &str) -> Attempt<Option<Definition>> {
        let reply = timeout(&*self.0, TIMEOUT, self.0.request(to, Request::Settings(name))).await;
        match reply.ok_or("no response")? {
            Ok(Reply::Settings(bytes)) => Ok(Definition::from_bytes(&bytes)),
            Ok(other) => panic!("{other:?} in response to a request for settings"),
            Err(error) if error.code == Some(ErrorCode::UnknownTable) => Ok(None),
            Err(error) => Err(error.message),
        }
    }

    pub(super) async fn table(&self, name: &str) -> Attempt<Option<Definition>> {
        self.first_success(async |to| self.table_at(to, name).await).await
    }

    pub(super) async fn active(&self, name: &str) -> Attempt<Definition> {
        let table = self.table(name).await?.filter(|it| it.record.status == TableStatus::Active);
        table.ok_or(format!("table {name} is not active"))
    }

    pub(super) async fn is_absent(&self, name: &str) -> Attempt {
        let table = self.table(name).await?;
        table.map_or(Ok(()), |it| Err(format!("table {name} is {:?}", it.record.status)))
    }

    /// Creates the table, unless it exists. Returns its id once it is active.
    pub(super) async fn create(&self, name: &str) -> Attempt<u64> {
        if self.table(name).await?.is_none() {
            let request = CreateTableRequest {
                name,
                partition_key: "id",
                partition_key_type: b'N',
                sort_key: "",
                sort_key_type: 0,
                partitions: PARTITIONS,
            };
            self.send(&request).await?;
        }
        Ok(self.active(name).await?.record.id.0)
    }

    /// Creates the table, unless it exists, and writes a few items.
    pub(super) async fn create_filled(&self, name: &str) -> Attempt<u64> {
        let table = self.create(name).await?;
        for id in 0..8_u64 {
            let item = Item::new().with("id", id).with("v", id).to_bytes().expect("it is small");
            let request = PutRequest {
                table,
                epoch: 0,
                item: &item,
                condition: None,
                return_values: ReturnValues::None,
                return_old_on_failure: false,
            };
            self.send(&request).await?;
        }
        Ok(table)
    }

    /// Deletes the table. Succeeds once its name is free.
    pub(super) async fn delete(&self, name: &str) -> Attempt {
        if self.active(name).await.is_ok() {
            self.send(&DeleteTableRequest { name }).await?;
        }
        self.is_absent(name).await
    }

    /// Changes the table's settings, unless they are so already. Returns them once all partitions follow them.
    pub(super) async fn configure(
        &self,
        name: &str,
        change: impl Fn(&mut TableSettings),
    ) -> Attempt<TableSettings> {
        let Definition { record, settings } = self.active(name).await?;
        let mut wanted = settings.clone();
        change(&mut wanted);
        if wanted != settings {
            wanted.revision += 1;
            let request = ConfigureTableRequest {
                table: ConfigureTarget::Existing(record.id.0),
                settings: &wanted.add_to(Item::new()).to_bytes().expect("they are small"),
                enforce_capacity: false,
            };
            self.send(&request).await?;
        }
        let state = &settings.feature_state;
        let is_applied = wanted == settings && state.applied == state.revision;
        require(is_applied, "some partitions lack the settings").map(|()| settings)
    }
}
