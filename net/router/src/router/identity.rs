//! Keeps a router thread within [one cluster](forebay_core::identity).

use forebay_core::identity::{Affiliation, Mismatch};
use forebay_core::message::{Envelope, ErrorCode, IdentityReply};
use forebay_wire::guard::{self, SharedGuard};

use super::Router;
use super::names::Names;
use super::refusal::RouterRefusal;
use super::requests::Stage;
use super::routes::Routes;
use super::upstreams::At;
use crate::frame::Frame;
use crate::role::{Change, Watch};

/// For a request that began in the former cluster. After this code, no client repeats a write by itself.
pub(super) fn replaced() -> RouterRefusal {
    let words = "the cluster was replaced during this request; a write's outcome is not known";
    RouterRefusal::constant(ErrorCode::LeadershipLost, words)
}

impl Router {
    /// Uses only the cluster that `guard` admits. Call it before the first turn.
    #[must_use]
    pub fn guarded(self, guard: SharedGuard) -> Router {
        Router { watch: Watch::new(guard), ..self }
    }

    pub(super) fn identity(&self) -> IdentityReply {
        IdentityReply { node: self.description(), affiliation: self.watch.affiliation.clone() }
    }

    /// Handles an upstream's response to the handshake or to a probe. Returns false if the connection must close.
    pub(super) fn upstream_identified(
        &mut self,
        at: At,
        frame: &Frame<'_>,
        envelope: &Envelope<'_>,
    ) -> bool {
        let is_memds = self.upstreams.is_server(at);
        let shown = match guard::affiliation_in(frame) {
            None if self.upstreams.is_open(at) => return true,
            Some(Affiliation::Unjoined) if is_memds => {
                self.upstreams.await_cluster(at);
                return true;
            }
            _ => guard::shown_in(frame, envelope),
        };
        let (guard, address) = (&self.watch.guard, self.upstreams.address(at));
        let logged = guard.with(|it| it.mismatch_at(address));
        match guard.admit(address, shown) {
            Ok(pass) => {
                self.upstreams.open(at, pass, self.now);
                if is_memds {
                    self.keys_signalled();
                }
                return true;
            }
            Err(Mismatch::Unjoined) => return false,
            Err(mismatch) if logged != Some(mismatch) => tracing::warn!("{address} {mismatch}"),
            Err(_) => {}
        }
        self.context.metrics.foreign_connections.add(1);
        let servers = self.lookups.servers().iter().map(|at| self.upstreams.address(*at));
        let configured = Vec::from_iter(servers);
        guard.with(|it| it.follow_configured(configured.chunks(1)));
        false
    }

    /// Acts on a change of the guard. It runs at the start of a turn, before anything is sent.
    pub(super) fn follow_guard(&mut self) {
        let Some(change) = self.watch.poll() else { return };
        let is_replaced = change == Change::Replaced;
        if is_replaced {
            self.forget_cluster();
        } else {
            self.clients.announce(&self.identity());
        }
        for ended in self.upstreams.close_rejected(&self.watch.guard, is_replaced, self.now) {
            self.ended(ended);
        }
    }

    fn forget_cluster(&mut self) {
        for (slot, ticket) in self.requests.all() {
            // A batch ends with its last part.
            if self.requests.get(slot, ticket).is_some_and(|it| it.stage != Stage::Parts) {
                self.refuse(slot, &replaced());
            }
        }
        self.routes = Routes::new(self.context.zone, self.context.forget_nanos);
        self.names = Names::default();
        self.senders.forget_policy();
        self.http.forget_cluster();
        self.paths.forget_cluster();
        // Native clients check the new cluster when they reconnect.
        self.clients.end_all();
    }
}
