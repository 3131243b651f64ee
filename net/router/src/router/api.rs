//! The port of the DynamoDB API: its configuration, and how a router's threads share it.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, SystemTime};

use forebay_dynamodb::http::Origin;

use crate::lane::Waker;
use crate::ring::{RingConfig, RingError, listen};
use crate::role::{DynamoDbEndpoint, RoleError};
use crate::tls::{Handshaker, Https, HttpsFiles, RoleTls};

/// The DynamoDB API of a router.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DynamoDbConfig {
    /// The port that all threads share; 0 takes a free one.
    pub listen: SocketAddr,
    /// If the port is taken, a free one will do.
    pub may_move: bool,
    /// The capacity that CreateTable and UpdateTable declare is enforced.
    pub enforce_capacity: bool,
    /// See [`Router::limit_staleness`](super::Router::limit_staleness). None in `dev`, whose reads go to the leader.
    pub staleness_max_millis: Option<u32>,
    /// For `dev` only: any credentials are accepted, and shards are in the router's process.
    pub is_dev: bool,
    /// For `dev` only: see [`Options::is_like_local`](forebay_dynamodb::Options::is_like_local).
    pub is_like_local: bool,
    /// For `dev` only: each access key and region has its own tables.
    pub separates_tables: bool,
    /// For `dev` only: see [`Options::starts_archive`](forebay_dynamodb::Options::starts_archive).
    pub starts_archive: bool,
    /// For `dev` only: the policy that binds every caller.
    pub policy: Option<&'static Arc<forebay_dynamodb::auth::Policy>>,
    /// Browsers let pages from these origins call the API.
    pub allowed_origins: Vec<Origin>,
    /// None: plain HTTP.
    pub https: Option<HttpsFiles>,
    /// How long a stopping router serves after its health check has begun to fail. None: 5 s if it gets such checks.
    pub drain: Option<Duration>,
}

/// The open port. The default is a router without the API.
#[derive(Debug, Default)]
pub(super) struct ApiPort {
    pub(super) endpoint: Option<DynamoDbEndpoint>,
    /// None with plain HTTP.
    pub(super) https: Option<Arc<Https>>,
    /// Accepts connections until it is dropped.
    pub(super) handshaker: Option<Handshaker>,
    /// One for each thread.
    pub(super) shares: Vec<ApiShare>,
}

/// How one thread gets the port's connections.
#[derive(Debug, Default)]
pub(super) struct ApiShare {
    /// Plain HTTP on the only thread of `dev`: its ring accepts them.
    pub(super) listeners: Vec<TcpListener>,
    /// Otherwise it adopts them from the handshaker.
    pub(super) role_tls: Option<RoleTls>,
    /// Handshakes wait while all threads have set this.
    pub(super) is_jammed: Arc<AtomicBool>,
}

impl ApiPort {
    /// Opens the port for the threads that these wakers wake.
    pub(super) fn open(config: &DynamoDbConfig, wakers: Vec<Waker>) -> Result<ApiPort, RoleError> {
        let https = config.https.as_ref().map(Https::read).transpose()?.map(Arc::new);
        let listener = bind(config)?;
        let addr = listener.local_addr().map_err(RoleError::Thread)?;
        let endpoint = Some(DynamoDbEndpoint { addr, is_https: https.is_some() });
        let flags = Vec::from_iter(wakers.iter().map(|_| Arc::<AtomicBool>::default()));
        let (handshaker, per_thread) = match &https {
            Some(https) => {
                let flags = flags.clone();
                let is_jammed = move || flags.iter().all(|it| it.load(Relaxed));
                https.accept(listener, super::http::LISTENER, wakers, is_jammed)?
            }
            // The ring does not learn the clients' addresses, which the audit log needs.
            None if wakers.len() > 1 || !config.is_dev => {
                RoleTls::share_plain(listener, super::http::LISTENER, wakers)?
            }
            None => {
                // Some clients try only the first address of `localhost`, which may be ::1. A machine may lack IPv6.
                let serves_localhost =
                    [Ipv4Addr::LOCALHOST, Ipv4Addr::UNSPECIFIED].iter().any(|it| addr.ip() == *it);
                let twin = serves_localhost.then(|| {
                    listen((Ipv6Addr::LOCALHOST, addr.port()).into(), i32::MAX, Duration::ZERO)
                });
                let listeners = [listener].into_iter().chain(twin.and_then(Result::ok)).collect();
                let shares = vec![ApiShare { listeners, ..ApiShare::default() }];
                return Ok(ApiPort { endpoint, shares, ..ApiPort::default() });
            }
        };
        let shares = per_thread.into_iter().zip(flags).map(|(role_tls, is_jammed)| ApiShare {
            listeners: Vec::new(),
            role_tls: Some(role_tls),
            is_jammed,
        });
        Ok(ApiPort { endpoint, https, handshaker: Some(handshaker), shares: shares.collect() })
    }
}

/// The threads share one socket. With SO_REUSEPORT, a second process would silently share the port as well.
fn bind(config: &DynamoDbConfig) -> Result<TcpListener, RingError> {
    // The kernel reduces the backlog to `somaxconn`. New connections wait nowhere more cheaply.
    let (backlog, bind_retry) = (i32::MAX, RingConfig::default().bind_retry);
    let retry = if config.may_move { bind_retry / 20 } else { bind_retry };
    match listen(config.listen, backlog, retry) {
        Err(RingError::PortTaken { .. }) if config.may_move => {
            listen(SocketAddr::new(config.listen.ip(), 0), backlog, retry)
        }
        bound => bound,
    }
}

pub(super) fn unix_seconds() -> u64 {
    unix_micros() / 1_000_000
}

pub(super) fn unix_micros() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_micros() as u64)
}
