//! Refreshes the issuers' keys from their URLs, and offers new keys for sessions. Only the process whose node leads the
//! system group does this, on a thread of its own.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use forebay_dynamodb::auth::{AccessAnswer, AccessCommand, Issuer, Secret};
use forebay_net::admin::{AdminAnswer, AdminCommand};
use forebay_net::node::Node;
use rand::Rng as _;

use super::background;
use crate::address::local;
use crate::admin_client::try_ask;
use crate::issuer_keys;

const INTERVAL: Duration = Duration::from_secs(60);
/// A new leader first loads its tables.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Starts a round when one is due.
#[derive(Default)]
pub(super) struct AccessUpkeep {
    due_at: Option<Instant>,
    /// The running round. Its result says whether the leader has responded.
    round: Option<std::sync::mpsc::Receiver<bool>>,
}

impl AccessUpkeep {
    /// This is cheap to call often.
    pub(super) fn step(&mut self, nodes: &[&Node]) {
        match self.round.as_ref().map(|it| it.try_recv()) {
            Some(Err(std::sync::mpsc::TryRecvError::Empty)) => return,
            Some(ended) => {
                let pause = if ended == Ok(true) { INTERVAL } else { RETRY_INTERVAL };
                (self.round, self.due_at) = (None, Some(Instant::now() + pause));
            }
            None => {}
        }
        if self.due_at.is_some_and(|at| Instant::now() < at) {
            return;
        }
        let mut shards =
            nodes.iter().flat_map(|node| node.native_addrs().into_iter().zip(node.metrics()));
        let Some((leader, _)) = shards.find(|(_, metrics)| metrics.access_upkeep_wanted.get() > 0)
        else {
            return;
        };
        let (ended, round) = std::sync::mpsc::channel();
        self.round = Some(round);
        background::spawn("access", drop, move || {
            let _ = ended.send(run(local(leader)));
            Ok(())
        });
    }
}

/// Returns whether the leader has responded.
fn run(leader: SocketAddr) -> bool {
    let ask = |command| try_ask(leader, &AdminCommand::Access(Box::new(command)));
    let Ok(AdminAnswer::Access(answer)) = ask(AccessCommand::Sources) else { return false };
    let AccessAnswer::Sources(issuers) = answer else { return false };
    let mut random = rand::rng();
    if let Err(rejection) =
        ask(AccessCommand::OfferSessionKey(Secret::generate(|| random.random())))
    {
        tracing::warn!("cannot rotate the key that seals sessions: {}", rejection.failure.message);
    }
    for issuer in issuers {
        let Some(source) = &issuer.source else { continue };
        let stored = issuer_keys::fetch(source).and_then(|keys| match keys == issuer.keys {
            true => Ok(()),
            false => ask(AccessCommand::RefreshIssuer(Issuer { keys, ..issuer.clone() }))
                .map(drop)
                .map_err(|it| it.failure),
        });
        if let Err(failure) = stored {
            tracing::warn!(
                "the issuer {} keeps its previous keys: {}",
                issuer.url,
                failure.message
            );
        }
    }
    true
}
