//! Opens new connections to the nodes and routers. The probes' own connections outlive an expired certificate, or a
//! listener that accepts no more.

use std::net::SocketAddr;

use forebay_client::Client;
use forebay_client::availability::{Outcome, lock};
use futures_util::future::join_all;

use super::alarms::Clue;
use super::probe::{client_config, record};
use super::{Fault, PROBE_INTERVAL, Shared, Step};

/// Each endpoint gets a new connection once in so many rounds, and in every round while that fails.
const ROUNDS: usize = 30;

/// Never returns. A failure counts as a failed read. A success counts as nothing, because it has read no item.
pub(super) async fn run(shared: &Shared) {
    let mut failing: Vec<(String, Fault)> = Vec::new();
    for round in 1.. {
        tokio::time::sleep(PROBE_INTERVAL).await;
        let Some(plan) = lock(&shared.state).plan.clone().filter(|_| shared.config.probes) else {
            continue;
        };
        let nodes =
            plan.survey.nodes.iter().filter(|it| !it.is_down).map(|it| (it.name(), it.shards[0]));
        let routers = plan.endpoints.iter().filter(|(_, is_down)| !is_down);
        let routers = routers.filter_map(|(it, _)| Some((it.name.clone(), it.working_router()?)));
        let all = Vec::from_iter(nodes.chain(routers));
        let is_due = |at: usize, name: &String| {
            (round + at).is_multiple_of(ROUNDS) || failing.iter().any(|it| it.0 == *name)
        };
        let due = all.iter().enumerate().filter(|(at, it)| is_due(*at, &it.0));
        let connect = async |(name, at): (String, SocketAddr)| {
            let config = client_config(shared.environment.client_tls());
            let fault =
                Fault::from(Client::connect_guarded(at, config, plan.guard.clone()).await.err()?);
            // The probes report a process that has ended.
            (!fault.is_refused).then_some((name, fault))
        };
        let failed = join_all(due.map(|(_, it)| connect(it.clone()))).await;
        failing = failed.into_iter().flatten().collect();
        // An application would connect to another endpoint.
        let last = if failing.len() < all.len() { Outcome::Retried } else { Outcome::Unreachable };
        for (name, fault) in &failing {
            let clue = Clue {
                leader_zone: None,
                error: format!("a new connection fails: {}", fault.message),
            };
            record(shared, Some(name.clone()), Step::StrongRead, Outcome::Unreachable, last, &clue);
        }
    }
}
