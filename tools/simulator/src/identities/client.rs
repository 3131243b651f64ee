//! A server's client. It checks no identity itself, like an AWS SDK, and uses only the router on its own server.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use forebay_archive::{Runtime, timeout};
use forebay_core::item::{Item, ItemRef};
use forebay_core::message::{
    AdminRequest, CreateTableRequest, DescribeTableRequest, PutRequest, ReturnValues, ScanRequest,
};
use forebay_core::table::TableDescription;
use futures_util::future::join_all;

use super::Oracle;
use crate::process::{Host, Process, Reply, Response};

pub(super) const TABLE: &str = "orders";
const PAUSE_MILLIS_MAX: u64 = 150;
const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);

pub(super) fn start(host: Host<Oracle>, router: SocketAddr) -> Process<Oracle> {
    let host = Rc::new(host);
    let client = || Client { host: Rc::clone(&host), router };
    Process::new(Rc::clone(&host), vec![Box::pin(client().work()), Box::pin(client().command())])
}

pub(super) fn item(key: usize) -> Vec<u8> {
    Item::new().with("k", key.to_string()).to_bytes().expect("it is small")
}

struct Client {
    host: Rc<Host<Oracle>>,
    router: SocketAddr,
}

impl Client {
    async fn work(self) {
        let Host { node, shared, .. } = &*self.host;
        loop {
            self.host.sleep(Duration::from_millis(self.host.random() % PAUSE_MILLIS_MAX)).await;
            let (table, must_scan) =
                (shared.borrow().table, shared.borrow().clients[*node].must_scan);
            match table {
                Some(table) if must_scan => self.scan(table).await,
                Some(table) => self.put(table).await,
                None => self.create_table().await,
            };
        }
    }

    /// Sends the script's admin commands.
    async fn command(self) {
        let host = &*self.host;
        loop {
            host.sleep(REQUEST_TIMEOUT).await;
            let commands =
                std::mem::take(&mut host.shared.borrow_mut().clients[host.node].commands);
            let send = async |(to, command): &(SocketAddr, Vec<u8>)| {
                timeout(host, REQUEST_TIMEOUT, host.send(*to, &AdminRequest { command })).await
            };
            join_all(commands.iter().map(&send)).await;
        }
    }

    async fn response(&self, reply: impl Future<Output = Reply>) -> Option<Response> {
        let error = match timeout(&*self.host, REQUEST_TIMEOUT, reply).await {
            Some(Ok(response)) => return Some(response),
            Some(Err((_, message))) => message,
            None => "no response".to_owned(),
        };
        self.host.shared.borrow_mut().clients[self.host.node].error = error;
        None
    }

    async fn create_table(&self) -> Option<()> {
        let create = CreateTableRequest {
            name: TABLE,
            partition_key: "k",
            partition_key_type: b'S',
            sort_key: "",
            sort_key_type: 0,
            partitions: 3,
        };
        self.response(self.host.send(self.router, &create)).await;
        let describe = DescribeTableRequest { name: TABLE };
        if let Response::Table(bytes) =
            self.response(self.host.send(self.router, &describe)).await?
        {
            let table = TableDescription::from_item(ItemRef::trusted(&bytes)).ok()?;
            self.host.shared.borrow_mut().table = Some(table.id.0);
        }
        Some(())
    }

    async fn put(&self, table: u64) -> Option<()> {
        let key = self.host.shared.borrow_mut().begin_write(self.host.node);
        let request = PutRequest {
            table,
            epoch: 0,
            item: &item(key),
            condition: None,
            return_values: ReturnValues::None,
            return_old_on_failure: false,
        };
        self.response(self.host.send(self.router, &request)).await?;
        self.host.shared.borrow_mut().acknowledge(key);
        Some(())
    }

    async fn scan(&self, table: u64) -> Option<()> {
        let begun = self.host.shared.borrow().now;
        let (mut found, mut hash_first, mut after) = (BTreeSet::new(), 0, None::<Vec<u8>>);
        loop {
            let request = ScanRequest {
                table,
                epoch: 0,
                hash_first,
                hash_last: u64::MAX,
                limit: 0,
                filter: None,
                projection: None,
                resume: after.as_deref(),
            };
            let response = self.response(self.host.send(self.router, &request)).await?;
            let Response::Page { items, resume, next_hash } = response else { return None };
            found.extend(items);
            (hash_first, after) = (next_hash.unwrap_or(hash_first), resume);
            if after.is_none() && next_hash.is_none() {
                self.host.shared.borrow_mut().scanned(self.host.node, begun, &found);
                return Some(());
            }
        }
    }
}
