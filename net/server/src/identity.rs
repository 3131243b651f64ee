//! The cluster that this process's commands and services [may use](forebay_core::identity).

use std::net::SocketAddr;
use std::sync::OnceLock;

use forebay_core::identity::{ClusterId, Guard};
use forebay_net::client::guard::SharedGuard;
use forebay_net::client::{Client, ClientConfig, ClientError, IntoAddresses};

use crate::exit::{Exit, Failure};

const VARIABLE: &str = "FOREBAY_CLUSTER_ID";

/// It stays empty in `dev`, whose process may run several clusters.
static GUARD: OnceLock<SharedGuard> = OnceLock::new();
static EXPECTED: OnceLock<ClusterId> = OnceLock::new();

/// Makes all connections of this process share a guard.
pub(crate) fn use_guard(guard: SharedGuard) {
    GUARD.get_or_init(|| guard);
}

/// For a command: keeps to the cluster of the flag or the environment, or else to the first that it meets.
pub fn expect(flag: Option<ClusterId>) -> Result<(), Failure> {
    let variable = std::env::var(VARIABLE).ok().filter(|it| !it.trim().is_empty());
    let id = flag.map(Ok).or(variable.map(|it| it.parse())).transpose();
    let id = id.map_err(|error| Failure::new(Exit::Usage, format!("{VARIABLE}: {error}")))?;
    use_guard(SharedGuard::new(Guard::new(id.map(|id| *EXPECTED.get_or_init(|| id)))));
    Ok(())
}

/// The cluster id that the command was given.
pub fn given() -> Option<ClusterId> {
    EXPECTED.get().copied()
}

/// The guard for a new client.
pub(crate) fn guard() -> SharedGuard {
    GUARD.get().cloned().unwrap_or_default()
}

/// For a long-running command that has lost its cluster; see [`Guard::follow_configured`].
pub(crate) fn follow(configured: &[SocketAddr]) {
    guard().with(|it| it.follow_configured(configured.chunks(1)));
}

/// A client of this process's cluster.
pub async fn connect(
    nodes: impl IntoAddresses,
    config: ClientConfig,
) -> Result<Client, ClientError> {
    Client::connect_guarded(nodes, config, guard()).await
}
