//! Finds what a canary probes: the cluster's nodes, their endpoints, and a key in each partition of its table.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use forebay_client::availability::{CANARY_TABLE, History, lock};
use forebay_client::guard::SharedGuard;
use forebay_client::{Client, ClientConfig, ClientError, ErrorCode, KeySchema, KeyType, Table};
use forebay_core::table::{RANGES_MAX, TableStatus};
use forebay_dynamodb::auth::Secret;
use futures_util::future::join_all;

use super::probe::{self, Endpoint, Key};
use super::schedule::Share;
use super::{Problem, Shared, Survey, SurveyedNode, Target, Via, leaders};

const CREATE_TIMEOUT: Duration = Duration::from_secs(30);
/// Between two rounds of [`leaders::spread`]: shorter than the rebalancer's minute.
const SPREAD_INTERVAL: Duration = Duration::from_secs(15);
/// While the nodes stay the same and nothing fails, only one in so many discoveries checks the table and the access key.
const CALM_ROUNDS: u32 = 3;

/// What to probe until the next discovery.
#[derive(Debug)]
pub(super) struct Plan {
    pub(super) survey: Survey,
    pub(super) guard: SharedGuard,
    /// The canary's table, through a client of the nodes, and its keys. None if the canary does not probe.
    pub(super) table: Option<(Table, Arc<[Key]>)>,
    /// Routers and DynamoDB endpoints, each with whether its node is down.
    pub(super) endpoints: Vec<(Arc<Endpoint>, bool)>,
    /// Of the probes that go directly to the nodes.
    pub(super) share: Share,
    /// Of those through routers, and through DynamoDB endpoints.
    endpoint_shares: [Share; 2],
    pub(super) access_key: Option<(String, Secret)>,
    /// The names of the canary's own node and router, as endpoints.
    pub(super) host_names: [Option<String>; 2],
}

/// What one discovery keeps for the next.
#[derive(Debug)]
pub(super) struct Discovery {
    survey: Option<Survey>,
    client: Option<(Client, ClientConfig)>,
    /// The addresses that the client was given.
    seeds: Vec<std::net::SocketAddr>,
    table: Option<(Table, Arc<[Key]>)>,
    /// The table's id and number of partitions when its keys were chosen.
    layout: (u64, usize),
    spread_at: Instant,
    /// The discoveries since the last change or failure.
    calm_rounds: u32,
    endpoints: Vec<Arc<Endpoint>>,
}

fn of_client(error: ClientError) -> Problem {
    (error.to_string(), Some(error.outcome()).filter(|outcome| outcome.is_failure()))
}

impl Discovery {
    pub(super) fn new() -> Discovery {
        let (survey, client, seeds, table, layout, endpoints) = Default::default();
        Discovery {
            survey,
            client,
            seeds,
            table,
            layout,
            spread_at: Instant::now(),
            calm_rounds: 0,
            endpoints,
        }
    }

    /// Updates the plan, and returns whether there is one. What cannot be found out stays as it was.
    pub(super) async fn refresh(&mut self, shared: &Shared) -> bool {
        let nodes = self.survey.as_ref().map(|it| it.nodes.clone());
        let mut problem = self.survey(shared).await.err();
        // At once: the steps below take long during an outage.
        self.publish(shared);
        let is_calm = self.table.is_some()
            && self.survey.as_ref().map(|it| &it.nodes) == nodes.as_ref()
            && !lock(&shared.state).is_troubled();
        self.calm_rounds = if is_calm { self.calm_rounds + 1 } else { 0 };
        let is_due = self.calm_rounds < CALM_ROUNDS || self.calm_rounds.is_multiple_of(CALM_ROUNDS);
        if problem.is_none() && is_due {
            problem = self.prepare(shared).await.err();
            self.publish(shared);
        }
        let mut state = lock(&shared.state);
        if let (Some((message, _)), None) = (&problem, &state.problem) {
            tracing::info!("the canary's discovery is incomplete: {message}");
        }
        self.calm_rounds *= u32::from(problem.is_none());
        state.problem = problem;
        state.plan.is_some()
    }

    async fn survey(&mut self, shared: &Shared) -> Result<(), Problem> {
        let known = self.survey.iter().filter(|_| shared.config.probes);
        let addresses = Vec::from_iter(known.flat_map(Survey::addresses));
        self.survey = Some(shared.blocking(move |it| it.survey(&addresses)).await?);
        Ok(())
    }

    async fn prepare(&mut self, shared: &Shared) -> Result<(), Problem> {
        let survey = self.survey.clone().unwrap_or_default();
        let client = self.connect(shared, &survey).await.map_err(of_client)?;
        if !shared.config.probes {
            return Ok(());
        }
        self.open_table(shared, &client, &survey).await.map_err(of_client)?;
        let Some(leader) = survey.system_leader else { return Ok(()) };
        shared.blocking(move |it| it.refresh_access_key(leader)).await
    }

    /// Reconnects when the certificates were reloaded, plain text has ended, or nodes have moved.
    async fn connect(&mut self, shared: &Shared, survey: &Survey) -> Result<Client, ClientError> {
        let config = probe::client_config(shared.environment.client_tls());
        let identity =
            |config: &ClientConfig| config.tls.as_ref().map(|tls| Arc::as_ptr(&tls.config()));
        if let Some((client, _)) =
            self.client.as_ref().filter(|(_, old)| identity(old) == identity(&config))
            && self.seeds.iter().all(|at| survey.nodes.iter().any(|node| node.shards[0] == *at))
        {
            return Ok(client.clone());
        }
        let client = Client::connect_guarded(
            &survey.addresses()[..],
            config.clone(),
            shared.environment.guard(),
        )
        .await?;
        lock(&shared.state).history = Some(Arc::new(History::new(&client)));
        (self.client, self.layout) = (Some((client.clone(), config)), (0, 0));
        self.seeds = survey.addresses();
        self.endpoints.clear();
        Ok(client)
    }

    /// The table has a partition for each shard. It is created anew when the cluster has grown, because the halves of
    /// a split would stay on their parent's shards.
    async fn open_table(
        &mut self,
        shared: &Shared,
        client: &Client,
        survey: &Survey,
    ) -> Result<(), ClientError> {
        // A description has no more partitions than this.
        let shards = survey.nodes.iter().flat_map(|node| &node.shards).take(RANGES_MAX).count();
        let patient = client.with_request_timeout(CREATE_TIMEOUT);
        let description = match client.describe_table(CANARY_TABLE).await {
            Ok(table) if table.status != TableStatus::Active => return Ok(()),
            Ok(table) if table.partitions.len() >= shards => table,
            Ok(_) => {
                patient.delete_table(CANARY_TABLE).await?;
                return create(&patient, shards).await;
            }
            Err(error) if error.code() == Some(ErrorCode::UnknownTable) => {
                return create(&patient, shards).await;
            }
            Err(error) => return Err(error),
        };
        let layout = (description.id.0, description.partitions.len());
        let mut keys = self.table.iter().flat_map(|(_, keys)| keys.iter());
        if layout != self.layout || !keys.all(|key| key.is_current(&description)) {
            let keys = Key::for_each_partition(&description);
            (self.table, self.layout) = (Some((client.table(CANARY_TABLE).await?, keys)), layout);
        }
        let Some((table, keys)) = self.table.as_ref().filter(|_| Instant::now() >= self.spread_at)
        else {
            return Ok(());
        };
        let partitions =
            || keys.iter().map(|key| key.partition(&description)).collect::<Option<Vec<_>>>();
        if partitions().is_some_and(|it| leaders::without_partition(survey, &it).next().is_none()) {
            return Ok(());
        }
        self.spread_at = Instant::now() + SPREAD_INTERVAL;
        // This canary may not have probed some partitions for a long time.
        join_all(keys.iter().map(|key| key.find_leader(table))).await;
        if let Some(partitions) = partitions() {
            let survey = survey.clone();
            shared.blocking(move |it| leaders::spread(it, &survey, partitions)).await;
        }
        Ok(())
    }

    fn publish(&mut self, shared: &Shared) {
        let (Some(survey), Some((_, client))) = (&self.survey, &self.client) else { return };
        let Shared { config, environment, .. } = shared;
        if config.probes && self.table.is_none() {
            return;
        }
        let mut wanted: Vec<(Endpoint, bool)> = Vec::new();
        for Target { via, is_guess, is_down } in environment.targets(survey) {
            let endpoint = match via {
                Via::Router(at) => Endpoint::router(at, client.clone(), is_guess),
                Via::DynamoDb(api) => Endpoint::dynamodb(api, is_guess),
            };
            if !wanted.iter().any(|(known, _)| known.name == endpoint.name) {
                wanted.push((endpoint, is_down));
            }
        }
        // An endpoint that is known already keeps its connections.
        let reuse = |(endpoint, is_down): (Endpoint, bool)| {
            let known = self.endpoints.iter().find(|known| known.name == endpoint.name);
            (known.cloned().unwrap_or_else(|| Arc::new(endpoint)), is_down)
        };
        let endpoints: Vec<_> = wanted.into_iter().map(reuse).collect();
        self.endpoints = endpoints.iter().map(|(endpoint, _)| endpoint.clone()).collect();
        let own = &survey.nodes[survey.first];
        let own_router = environment.own_router(own);
        let is_hosted = environment.host_counts().is_some();
        let mut state = lock(&shared.state);
        let alone = BTreeMap::new();
        let probing = if is_hosted { &state.probing_nodes } else { &alone };
        let share_of_kind = |is_api| {
            let of_kind = self.endpoints.iter().filter(|it| it.is_api() == is_api);
            let names = Vec::from_iter(of_kind.map(|it| it.name.as_str()));
            share(survey, config.zone, probing, Some(&names))
        };
        let plan = Plan {
            share: share(survey, config.zone, probing, None),
            endpoint_shares: [false, true].map(share_of_kind),
            survey: survey.clone(),
            guard: environment.guard(),
            table: self.table.clone(),
            endpoints,
            access_key: environment.access_key(),
            host_names: [Some(own.name()), own_router.map(probe::router_name)],
        };
        // Removed nodes and their routers leave the metrics.
        let current = Vec::from_iter(
            survey
                .nodes
                .iter()
                .map(|it| it.name())
                .chain(self.endpoints.iter().map(|it| it.name.clone())),
        );
        let is_permanent = |name: &str| name.is_empty() || super::features::NAMES.contains(&name);
        state.probes.retain(|name, _| is_permanent(name) || current.contains(name));
        state.plan = Some(Arc::new(plan));
    }
}

impl Plan {
    /// The endpoints, each with a number on which the canaries that share it agree, and with this canary's share.
    pub(super) fn numbered_endpoints(
        &self,
    ) -> impl Iterator<Item = (usize, Share, &(Arc<Endpoint>, bool))> {
        let mut next = [0, self.survey.nodes.len()];
        self.endpoints.iter().map(move |entry| {
            let kind = usize::from(entry.0.is_api());
            next[kind] += 1;
            (next[kind] - 1, self.endpoint_shares[kind], entry)
        })
    }
}

/// This canary's share of the direct probes, or of those through `endpoints`, which are of one kind and in the order of
/// the nodes. A canary derives such a list from its own node's endpoint, which it probes in every cycle. So another
/// canary has the same list if it has probed the endpoint that this list has for its node.
fn share(
    survey: &Survey,
    zone: Option<u16>,
    probing: &BTreeMap<String, BTreeSet<String>>,
    endpoints: Option<&[&str]>,
) -> Share {
    let shares = |(at, node): &(usize, &SurveyedNode)| {
        let has_list = |probed: &BTreeSet<String>| {
            endpoints.is_none_or(|names| names.get(*at).is_some_and(|it| probed.contains(*it)))
        };
        *at == survey.first || (!node.is_down && probing.get(&node.name()).is_some_and(has_list))
    };
    let canaries = Vec::from_iter(survey.nodes.iter().enumerate().filter(shares));
    let rank = canaries.iter().take_while(|(at, _)| *at != survey.first).count();
    let mut zones = Vec::from_iter(canaries.iter().map(|(_, node)| node.zone));
    zones[rank] = zone;
    Share::new(&zones, rank)
}

/// Another canary may be creating it too. The next discovery opens it.
async fn create(client: &Client, partitions: usize) -> Result<(), ClientError> {
    let schema = KeySchema::partition_only(probe::KEY, KeyType::S);
    match client.create_table(CANARY_TABLE, schema).partitions(partitions as u32).send().await {
        Err(error) if error.code() != Some(ErrorCode::TableExists) => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_canary_that_does_not_know_the_routers_takes_no_turn_for_them() {
        let node = |at: u8| SurveyedNode {
            label: at.to_string(),
            shards: Vec::new(),
            peers: Vec::new(),
            zone: Some(1),
            is_down: false,
        };
        let survey = Survey { nodes: (0..4).map(node).collect(), first: 3, ..Survey::default() };
        // Node 0 has no router, and node 1 has one at another port.
        let probed = [(0, "node 1"), (1, "elsewhere"), (2, "c")];
        let probing = probed.map(|(at, name)| (node(at).name(), [name.to_owned()].into())).into();
        let of = |endpoints| share(&survey, Some(1), &probing, endpoints);
        assert_eq!(of(None), Share::new(&[Some(1); 4], 3));
        assert_eq!(of(Some(&["a", "b", "c", "d"])), Share::new(&[Some(1); 2], 1));
    }
}
