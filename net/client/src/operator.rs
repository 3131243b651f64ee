//! Requests that only the `forebay` binary sends, with an operator's or a node's certificate. They use the client's
//! routing, but are not part of its stable API.

use std::net::SocketAddr;
use std::sync::Arc;

use forebay_core::message::{AdminRequest, ChangeRequest, Kind};

use super::connection::CallError;
use super::deadline::Deadline;
use super::endpoint::Endpoint;
use super::guard::SharedGuard;
use super::wire::{Call, Request, append};
use super::{Client, ClientConfig, ClientError, Received};
use crate::frame::SendBuf;

/// Pipelined connections to one shard, without routing or retries. An error means that no response arrived.
#[derive(Clone, Debug)]
pub struct ShardLink(Arc<Endpoint>, Arc<ClientConfig>);

impl ShardLink {
    /// It connects when it is first used, and keeps to the first cluster that it meets.
    #[must_use]
    pub fn new(shard: SocketAddr, config: Arc<ClientConfig>) -> ShardLink {
        ShardLink::guarded(shard, config, SharedGuard::default())
    }

    /// The same for the cluster that `guard` admits.
    #[must_use]
    pub fn guarded(shard: SocketAddr, config: Arc<ClientConfig>, guard: SharedGuard) -> ShardLink {
        ShardLink(Endpoint::new(shard, Arc::clone(&config), guard), config)
    }

    /// Connects without a request, and returns whether the guard has admitted a server.
    pub async fn connect(&self) -> bool {
        self.0.connection(Deadline::after(self.1.request_timeout)).await.is_ok()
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
        self.send(M::KIND, &|out, correlation| append(out, correlation, request)).await
    }

    /// Sends the frame of this kind that `encode` appends, given its correlation number.
    pub async fn send(
        &self,
        kind: Kind,
        encode: &(dyn Fn(&mut SendBuf, u64) + Sync),
    ) -> Result<Received, ClientError> {
        let deadline = Deadline::after(self.1.request_timeout);
        let unreachable = |source| ClientError::Connect { addr: self.0.addr().to_string(), source };
        let connection = self.0.connection(deadline).await.map_err(unreachable)?;
        let called = connection.call(&Call::new(encode, kind, true), deadline.at).await;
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
}
