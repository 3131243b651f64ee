//! Pipelined connections to any shard, opened on demand.

use std::cell::RefCell;
use std::collections::HashMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use forebay_core::identity::{ClusterId, Guard};
use forebay_core::message::ErrorCode;
use forebay_net::client::guard::SharedGuard;
use forebay_net::client::{ClientConfig, ClientError, ShardLink};
use forebay_net::tls::ClientTls;
use forebay_services::{CallError, Reply, Request, host};

use crate::admin_client::{certificates, client_certificates};

/// For a connection's handshakes, and for any sign of life later. Regions may be half the world apart.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// No service waits longer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// A link's own timers cannot pause, so within `forebay dev` it leaves timeouts to the services.
const PAUSE_MAX: Duration = Duration::from_hours(24);
/// On each of two connections. Requests of up to 1 MiB share a shard's memory for waiting requests with its clients.
const IN_FLIGHT_MAX: usize = 8;

/// Whom the connections claim to come from.
pub enum Identity {
    /// This process, whose certificate may be reloaded, and whose cluster may be changing to TLS.
    Process,
    /// An operator; None in plain text.
    Operator(Option<ClientTls>),
    /// Another region, whose long round trips need many requests in flight. The id is that of its pairing.
    Region(Option<ClientTls>, Option<ClusterId>),
}

/// The open links to one cluster's shards.
pub(super) struct Links {
    identity: Identity,
    pub(super) guard: SharedGuard,
    open: RefCell<HashMap<SocketAddr, Rc<ShardLink>>>,
}

impl Links {
    pub(super) fn new(identity: Identity) -> Links {
        let guard = match identity {
            Identity::Region(_, id) => SharedGuard::new(Guard::new(id)),
            Identity::Process | Identity::Operator(_) => crate::identity::guard(),
        };
        Links { identity, guard, open: RefCell::default() }
    }

    pub(super) async fn call(
        &self,
        shard: SocketAddr,
        request: Request<'_>,
    ) -> Result<Reply, CallError> {
        let tls = || match &self.identity {
            Identity::Process => certificates(),
            Identity::Operator(tls) | Identity::Region(tls, _) => tls.clone(),
        };
        let result = match self.send(shard, request, tls).await {
            // Nothing was sent, and the node may not use TLS yet.
            Err(ClientError::Connect { .. }) if self.accepts_plain_text() => {
                self.send(shard, request, || None).await
            }
            result => result,
        };
        result.map_err(|error| CallError::silent(format!("{shard} is unreachable: {error}")))?
    }

    fn accepts_plain_text(&self) -> bool {
        matches!(self.identity, Identity::Process)
            && certificates().is_some()
            && client_certificates().is_none()
    }

    /// `tls` is for a new link.
    async fn send(
        &self,
        shard: SocketAddr,
        request: Request<'_>,
        tls: impl FnOnce() -> Option<ClientTls>,
    ) -> Result<Result<Reply, CallError>, ClientError> {
        let new =
            || Rc::new(ShardLink::guarded(shard, Arc::new(self.config(tls())), self.guard.clone()));
        let link = Rc::clone(self.open.borrow_mut().entry(shard).or_insert_with(new));
        let received =
            link.send(request.kind(), &|out, number| request.append_to(out, number)).await;
        let result =
            received.map(|received| Reply::decode(shard, received.parts(), received.cause()));
        // A link that is kept would reconnect for ever, with its first certificate.
        if matches!(result, Err(_) | Ok(Err(CallError { code: Some(ErrorCode::AccessDenied), .. })))
        {
            self.open.borrow_mut().retain(|_, other| !Rc::ptr_eq(other, &link));
        }
        result
    }

    /// Closes the links to all other shards.
    pub(super) fn retain(&self, is_kept: impl Fn(&SocketAddr) -> bool) {
        self.open.borrow_mut().retain(|shard, _| is_kept(shard));
    }

    fn config(&self, tls: Option<ClientTls>) -> ClientConfig {
        let defaults = ClientConfig::default();
        let is_remote = matches!(self.identity, Identity::Region(..));
        let pause = if host::pauses_timers() && !is_remote { PAUSE_MAX } else { Duration::ZERO };
        ClientConfig {
            tls,
            request_timeout: REQUEST_TIMEOUT + pause,
            connect_timeout: SILENCE_MAX + pause,
            silence_max: SILENCE_MAX + pause,
            in_flight_max: if is_remote { defaults.in_flight_max } else { IN_FLIGHT_MAX },
            ..defaults
        }
    }
}
