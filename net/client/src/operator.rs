//! Requests that only the `forebay` binary sends, with an operator's or a node's certificate. They use the client's
//! routing, but are not part of its stable API.

use std::net::SocketAddr;
use std::sync::Arc;

use forebay_core::message::{AdminRequest, ChangeRequest, RestoreRequest};
use forebay_core::table::{PartitionDescription, TableDescription};

use super::cluster::Place;
use super::connection::CallError;
use super::deadline::Deadline;
use super::endpoint::Endpoint;
use super::wire::{Call, Request, append};
use super::{Client, ClientConfig, ClientError, Received, read_description, read_nodes};
use crate::frame::SendBuf;

/// Pipelined connections to one shard, without routing or retries. An error means that no response arrived.
#[derive(Clone, Debug)]
pub struct ShardLink(Arc<Endpoint>, Arc<ClientConfig>);

impl ShardLink {
    /// It connects when it is first used.
    #[must_use]
    pub fn new(shard: SocketAddr, config: Arc<ClientConfig>) -> ShardLink {
        ShardLink(Endpoint::new(shard, Arc::clone(&config)), config)
    }

    /// Sends an admin command.
    pub async fn admin(&self, command: &[u8]) -> Result<Received, ClientError> {
        self.call(&AdminRequest { command }).await
    }

    /// Sends a request about change queues.
    pub async fn change(&self, request: &ChangeRequest) -> Result<Received, ClientError> {
        self.call(request).await
    }

    async fn call<M: Request>(&self, request: &M) -> Result<Received, ClientError> {
        let deadline = Deadline::after(self.1.request_timeout);
        let unreachable = |source| ClientError::Connect { addr: self.0.addr().to_string(), source };
        let connection = self.0.connection(deadline).await.map_err(unreachable)?;
        let encode = |out: &mut SendBuf, correlation| append(out, correlation, request);
        let called = connection.call(&Call::new(&encode, M::KIND, true), deadline.at).await;
        called.map_err(|error| match error {
            CallError::NoReply(no_reply) => ClientError::Lost(no_reply.lost),
            CallError::Deadline { .. } => deadline.timeout(),
        })
    }
}

#[doc(hidden)]
impl Client {
    /// Sends an admin command to the system group's leader.
    pub async fn admin(&self, command: &[u8]) -> Result<Received, ClientError> {
        self.call_system(&AdminRequest { command }, self.deadline()).await
    }

    /// The same for a command whose reply describes a table.
    pub async fn admin_describe(&self, command: &[u8]) -> Result<TableDescription, ClientError> {
        let received = self.admin(command).await?;
        self.inner.cluster.add_addresses(read_nodes(&received).into_iter());
        read_description(&received).map_err(ClientError::Protocol)
    }

    /// Sends a request to a partition's leader.
    pub async fn restore(
        &self,
        partition: &PartitionDescription,
        request: &RestoreRequest<'_>,
    ) -> Result<Received, ClientError> {
        let place = Place { group: partition.group, shard: partition.shard };
        self.call(place, request, self.deadline()).await
    }
}
