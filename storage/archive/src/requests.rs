//! Requests to the pumps of all nodes, which list them twice an interval. An object's name is the entire request.

use std::fmt;

use crate::error::Error;
use crate::folders::ClusterFolder;
use crate::format::RunId;
use crate::layout::ClusterId;

/// A request to the pumps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Request {
    /// The run's records no longer give the partition's items: end it, and begin another.
    NewBase {
        /// The table's id.
        table: u64,
        /// The run to end.
        run: RunId,
    },
    /// Archive the table although it has opted out, for a backup. The request expires in case its author dies.
    Temporary {
        /// The table's id.
        table: u64,
        /// When it expires.
        until_micros: u64,
        /// A random number.
        author: u64,
    },
    /// Verify the table, and then withdraw this request.
    Verify {
        /// The table's id.
        table: u64,
        /// The lower half of the id of the node that should do it.
        node: u64,
    },
}

impl Request {
    fn parse(name: &str) -> Option<Request> {
        let (kind, numbers) = name.split_once('-')?;
        let numbers: Option<Vec<u64>> = numbers.split('-').map(|it| it.parse().ok()).collect();
        match (kind, &numbers?[..]) {
            ("base", &[table, group, incarnation]) => {
                Some(Request::NewBase { table, run: RunId { group, incarnation } })
            }
            ("temporary", &[table, until_micros, author]) => {
                Some(Request::Temporary { table, until_micros, author })
            }
            ("verify", &[table, node]) => Some(Request::Verify { table, node }),
            _ => None,
        }
    }

    pub(crate) fn path(self, cluster: ClusterId) -> String {
        format!("{cluster}/requests/{self}")
    }
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Request::Verify { table, node } => write!(f, "verify-{table}-{node}"),
            Request::NewBase { table, run } => {
                write!(f, "base-{table}-{}-{}", run.group, run.incarnation)
            }
            Request::Temporary { table, until_micros, author } => {
                write!(f, "temporary-{table}-{until_micros}-{author}")
            }
        }
    }
}

impl ClusterFolder<'_> {
    /// Adds a request.
    pub async fn put_request(self, request: Request) -> Result<(), Error> {
        self.store.put(&request.path(self.cluster), &[]).await.map(drop)
    }

    /// Withdraws a request.
    pub async fn delete_request(self, request: Request) -> Result<(), Error> {
        self.store.delete(&request.path(self.cluster)).await
    }

    /// The open requests to a cluster's pumps.
    pub async fn requests(self) -> Result<Vec<Request>, Error> {
        let entries = self.store.list(&self.path("requests")).await?;
        Ok(entries.iter().filter_map(|entry| Request::parse(&entry.name)).collect())
    }
}
