//! Opens new connections to the nodes and routers. The probes' own connections outlive an expired certificate, or a
//! listener that accepts no more.

use std::net::SocketAddr;

use forebay_client::availability::{Outcome, lock, unix_seconds};
use forebay_client::guard::SharedGuard;
use forebay_client::{Client, ClientConfig};
use futures_util::future::join_all;

use super::alarms::Clue;
use super::probe::{client_config, record};
use super::schedule::CYCLE_SECONDS;
use super::{Fault, PROBE_INTERVAL, Shared, Step};

/// Each endpoint gets a new connection from each zone once in so many rounds, and in every round while that fails.
const ROUNDS: usize = 30;

/// Never returns. A failure counts as a failed read. A success counts as nothing, because it has read no item.
pub(super) async fn run(shared: &Shared) {
    let mut failing: Vec<(String, Fault)> = Vec::new();
    for round in 1.. {
        tokio::time::sleep(PROBE_INTERVAL).await;
        let Some(plan) = lock(&shared.state).plan.clone().filter(|_| shared.config.probes) else {
            continue;
        };
        let nodes = plan.survey.nodes.iter().enumerate().filter(|(_, it)| !it.is_down);
        let nodes = nodes.map(|(at, it)| (at, plan.share, (it.name(), it.shards[0])));
        let routers = plan.numbered_endpoints().filter_map(|(at, share, (it, is_down))| {
            Some((at, share, (it.name.clone(), it.working_router().filter(|_| !is_down)?)))
        });
        let all = Vec::from_iter(nodes.chain(routers));
        let period = unix_seconds() as usize / ROUNDS;
        // While any connection fails, the canary finds out by itself whether all do.
        let own = all
            .iter()
            .filter(|(at, share, _)| share.in_zone.owns(*at, period) || !failing.is_empty());
        let own = Vec::from_iter(own.map(|(.., it)| it.clone()));
        let config = client_config(shared.environment.client_tls());
        failing = connect_due(&own, round, &failing, (&config, &plan.guard)).await;
        // An application would connect to another endpoint.
        let last = if failing.len() < all.len() { Outcome::Retried } else { Outcome::Unreachable };
        for (name, fault) in &failing {
            let clue = Clue {
                leader_zone: None,
                error: format!("a new connection fails: {}", fault.message),
            };
            let (tries, is_sample) =
                ([Outcome::Unreachable, last], round.is_multiple_of(CYCLE_SECONDS));
            record(shared, Some(name.clone()), Step::StrongRead, tries, &clue, is_sample);
        }
    }
}

/// Connects to the endpoints whose turn it is, and to those that are failing. Returns those that fail now.
async fn connect_due(
    all: &[(String, SocketAddr)],
    round: usize,
    failing: &[(String, Fault)],
    (config, guard): (&ClientConfig, &SharedGuard),
) -> Vec<(String, Fault)> {
    let is_due = |at: usize, name: &String| {
        (round + at).is_multiple_of(ROUNDS) || failing.iter().any(|it| it.0 == *name)
    };
    let due = all.iter().enumerate().filter(|(at, it)| is_due(*at, &it.0));
    let connect = async |(name, at): (String, SocketAddr)| {
        let fault =
            Fault::from(Client::connect_guarded(at, config.clone(), guard.clone()).await.err()?);
        // The probes report a process that has ended.
        (!fault.is_refused).then_some((name, fault))
    };
    join_all(due.map(|(_, it)| connect(it.clone()))).await.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use forebay_core::identity::Guard;

    use super::*;

    #[tokio::test]
    async fn a_server_that_ends_new_connections_fails_in_its_turn_and_in_every_round_after() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let all = [("node".to_owned(), listener.local_addr().unwrap())];
        tokio::spawn(async move { while listener.accept().await.is_ok() {} });
        let (client, mut failing) =
            ((&client_config(None), &SharedGuard::new(Guard::new(None))), Vec::new());
        for (round, count) in [(ROUNDS - 1, 0), (ROUNDS, 1), (ROUNDS + 1, 1)] {
            failing = connect_due(&all, round, &failing, client).await;
            assert_eq!(failing.len(), count);
        }
    }
}
