//! What a canary's process provides: admin commands, certificates, and the endpoints in its configuration.

use std::fmt::Debug;
use std::net::SocketAddr;
use std::sync::Arc;

use forebay_client::availability::{Outcome, TableCounts};
use forebay_client::guard::SharedGuard;
use forebay_client::{ClientTls, Item};
use forebay_core::liveness::Peer;
use forebay_dynamodb::auth::Secret;
use futures_util::future::BoxFuture;

use super::{Fault, Step, Survey, SurveyedNode};

/// Why a discovery is incomplete, and how a client would have failed.
pub type Problem = (String, Option<Outcome>);

/// The methods that send commands block.
pub trait Environment: Debug + Send + Sync {
    /// Asks the configured nodes, and the `known` ones, for their cluster's nodes.
    fn survey(&self, known: &[SocketAddr]) -> Result<Survey, Problem>;

    /// Asks each shard whether it serves, and leads any group.
    fn are_leading(&self, shards: &[SocketAddr]) -> Vec<bool>;

    /// Asks a group's leader for a transfer, which it may reject.
    fn move_leader(&self, leader: SocketAddr, group: u64, to: Peer);

    /// Fetches or creates the canaries' access key, if one is needed.
    fn refresh_access_key(&self, system_leader: SocketAddr) -> Result<(), Problem>;

    /// The id and the secret for the DynamoDB API.
    fn access_key(&self) -> Option<(String, Secret)>;

    /// Decides which cluster all connections may use.
    fn guard(&self) -> SharedGuard;

    /// The current certificate for native connections.
    fn client_tls(&self) -> Option<ClientTls>;

    /// The endpoints to probe. Of several with one address, the first counts.
    fn targets(&self, survey: &Survey) -> Vec<Target>;

    /// The router in this process, whose node is `own`.
    fn own_router(&self, own: &SurveyedNode) -> Option<SocketAddr>;

    /// What this process's shards and its router have counted; None outside a node.
    fn host_counts(&self) -> Option<[TableCounts; 2]>;
}

/// An endpoint to probe.
pub struct Target {
    /// How it is reached.
    pub via: Via,
    /// Its address was derived from a node's, which may not have the role.
    pub is_guess: bool,
    /// Its node is down.
    pub is_down: bool,
}

/// See [`Target::via`].
pub enum Via {
    /// A router's native port.
    Router(SocketAddr),
    /// An endpoint of the DynamoDB API.
    DynamoDb(Arc<dyn Api>),
}

/// A client of one endpoint of the DynamoDB API.
pub trait Api: Debug + Send + Sync {
    /// The endpoint's URL.
    fn url(&self) -> String;

    /// Sends one request for the item `id`, signed with `key`.
    fn request<'a>(
        self: Arc<Self>,
        step: Step,
        id: &'a str,
        key: (String, Secret),
    ) -> BoxFuture<'a, Result<Option<Item>, Fault>>;
}
