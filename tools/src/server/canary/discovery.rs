//! Finds what a canary probes: the cluster's nodes, their endpoints, and a key in each partition of its table.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use forebay_core::table::{RANGES_MAX, TableStatus};
use forebay_dynamodb::auth::{AccessKey, Rights, Secret};
use forebay_net::client::availability::{CANARY_TABLE, History, Outcome, lock, unix_seconds};
use forebay_net::client::{
    Client, ClientConfig, ClientError, ErrorCode, KeySchema, KeyType, Table,
};
use forebay_net::replication::{AdminAnswer, AdminCommand, KeyCommand};
use rand::Rng as _;

use super::dynamodb::{Api, ApiUrl, Trust};
use super::probe::{self, Endpoint, Key};
use super::{CanaryConfig, Port, Shared, leaders};
use crate::common::admin_client::survey::{Survey, SurveyedNode};
use crate::common::admin_client::{client_certificates, try_ask, unexpected};
use crate::common::exit::{Exit, Failure};
use crate::common::{address, blocking};

/// The access key that canaries in nodes share.
pub(crate) const KEY_NAME: &str = "forebay-canary";
const CREATE_TIMEOUT: Duration = Duration::from_secs(30);
/// Between two rounds of [`leaders::spread`]: shorter than the rebalancer's minute.
const SPREAD_INTERVAL: Duration = Duration::from_secs(15);

/// What to probe until the next discovery.
#[derive(Debug)]
pub(super) struct Plan {
    pub(super) survey: Survey,
    /// The canary's table, through a client of the nodes, and its keys. None if the canary does not probe.
    pub(super) table: Option<(Table, Arc<[Key]>)>,
    /// Routers and DynamoDB endpoints, each with whether its node is down.
    pub(super) endpoints: Vec<(Arc<Endpoint>, bool)>,
    pub(super) access_key: Option<(String, Secret)>,
    /// The names of the canary's own node and router, as endpoints.
    pub(super) host_names: [Option<String>; 2],
}

/// What one discovery keeps for the next.
#[derive(Debug)]
pub(super) struct Discovery {
    survey: Option<Survey>,
    client: Option<(Client, ClientConfig)>,
    table: Option<(Table, Arc<[Key]>)>,
    /// The table's id and number of partitions when its keys were chosen.
    layout: (u64, usize),
    spread_at: Instant,
    endpoints: Vec<Arc<Endpoint>>,
    access_key: Option<(String, Secret)>,
    /// The revision of the cluster's keys that had the canaries' own.
    keys_revision: Option<u64>,
    /// For the HTTPS endpoints that the configuration names.
    trust: Trust,
}

/// Why a discovery is incomplete, and how a client would have failed.
type Problem = (String, Option<Outcome>);

fn of_client(error: ClientError) -> Problem {
    (error.to_string(), Some(Outcome::of_error(&error)).filter(|outcome| outcome.is_failure()))
}

fn of_admin(failure: Failure) -> Problem {
    (failure.message, (failure.exit == Exit::Unreachable).then_some(Outcome::Unreachable))
}

impl Discovery {
    pub(super) fn new(config: &CanaryConfig) -> Result<Discovery, Failure> {
        Ok(Discovery {
            survey: None,
            client: None,
            table: None,
            layout: (0, 0),
            spread_at: Instant::now(),
            endpoints: Vec::new(),
            keys_revision: None,
            access_key: config.access_key.clone(),
            trust: Trust::for_urls(&config.targets.dynamodb, config.authority.as_deref())?,
        })
    }

    /// Updates the plan, and returns whether there is one. What cannot be found out stays as it was.
    pub(super) async fn refresh(&mut self, shared: &Shared) -> bool {
        let mut problem = self.survey(&shared.config).await.err();
        // At once: the steps below take long during an outage.
        self.publish(shared);
        if problem.is_none() {
            problem = self.prepare(shared).await.err();
            self.publish(shared);
        }
        let mut state = lock(&shared.state);
        if let (Some((message, _)), None) = (&problem, &state.problem) {
            tracing::info!("the canary's discovery is incomplete: {message}");
        }
        state.problem = problem;
        state.plan.is_some()
    }

    async fn survey(&mut self, config: &CanaryConfig) -> Result<(), Problem> {
        let mut addresses = config.nodes.clone();
        let known = self.survey.iter().filter(|_| config.targets.probe).flat_map(Survey::addresses);
        addresses.extend(known.filter(|at| !config.nodes.contains(at)));
        self.survey = Some(blocking(move || Survey::take(&addresses)).await.map_err(of_admin)?);
        Ok(())
    }

    async fn prepare(&mut self, shared: &Shared) -> Result<(), Problem> {
        let survey = self.survey.clone().unwrap_or_default();
        let client = self.connect(shared, &survey).await.map_err(of_client)?;
        if !shared.config.targets.probe {
            return Ok(());
        }
        self.open_table(&client, &survey).await.map_err(of_client)?;
        let has_api = shared.config.host.as_ref().is_some_and(|host| host.api.is_some());
        let needs_key = has_api || !shared.config.targets.dynamodb.is_empty();
        if needs_key
            && shared.config.access_key.is_none()
            && let Some(leader) = survey.system_leader
        {
            let cannot =
                |it: Failure| (format!("no key for the DynamoDB API: {}", it.message), None);
            self.refresh_access_key(leader).await.map_err(cannot)?;
        }
        Ok(())
    }

    /// Fetches the canaries' key, and creates it if there is none.
    async fn refresh_access_key(&mut self, leader: SocketAddr) -> Result<(), Failure> {
        let ask = |command| {
            blocking(move || try_ask(leader, &AdminCommand::Keys(command)).map_err(|it| it.failure))
        };
        let fetched = ask(KeyCommand::Fetch { revision: self.keys_revision }).await?;
        let AdminAnswer::Keys(list) = fetched else { return Err(unexpected(leader)) };
        let Some(keys) = list.keys else { return Ok(()) };
        (self.access_key, self.keys_revision) = (None, None);
        match keys.into_iter().find(|key| key.info.name == KEY_NAME) {
            None => _ = ask(KeyCommand::Create(Box::new(new_access_key()))).await?,
            // Routers need a second to learn of it.
            Some(key) if unix_seconds().abs_diff(key.info.created_unix_seconds) <= 2 => {}
            Some(key) => {
                self.access_key = Some((key.info.id, key.secret));
                self.keys_revision = Some(list.revision);
            }
        }
        Ok(())
    }

    /// Connects anew when the certificates were reloaded, or plain text has ended.
    async fn connect(&mut self, shared: &Shared, survey: &Survey) -> Result<Client, ClientError> {
        let config = probe::client_config(client_certificates());
        let identity =
            |config: &ClientConfig| config.tls.as_ref().map(|tls| Arc::as_ptr(&tls.config()));
        if let Some((client, _)) =
            self.client.as_ref().filter(|(_, old)| identity(old) == identity(&config))
        {
            return Ok(client.clone());
        }
        let client = Client::connect(&survey.addresses()[..], config.clone()).await?;
        lock(&shared.state).history = Some(Arc::new(History::new(&client)));
        (self.client, self.layout) = (Some((client.clone(), config)), (0, 0));
        self.endpoints.clear();
        Ok(client)
    }

    /// The table has a partition for each shard. It is created anew when the cluster has grown, because the halves of
    /// a split would stay on their parent's shards.
    async fn open_table(&mut self, client: &Client, survey: &Survey) -> Result<(), ClientError> {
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
        if layout != self.layout {
            let keys = Key::for_each_partition(&description);
            (self.table, self.layout) = (Some((client.table(CANARY_TABLE).await?, keys)), layout);
        }
        let keys = self.table.iter().flat_map(|(_, keys)| keys.iter());
        let partitions: Option<Vec<_>> = keys.map(|key| key.partition(&description)).collect();
        if let Some(partitions) = partitions.filter(|_| Instant::now() >= self.spread_at) {
            self.spread_at = Instant::now() + SPREAD_INTERVAL;
            let survey = survey.clone();
            blocking(move || leaders::spread(&survey, partitions)).await;
        }
        Ok(())
    }

    fn publish(&mut self, shared: &Shared) {
        let (Some(survey), Some((_, client))) = (&self.survey, &self.client) else { return };
        let (config, host) = (&shared.config, shared.config.host.as_ref());
        if config.targets.probe && self.table.is_none() {
            return;
        }
        let router = |at: SocketAddr, is_guess| Endpoint::router(at, client.clone(), is_guess);
        let api = |url, trust, is_guess| Endpoint::dynamodb(Api::new(url, trust), is_guess);
        let mut wanted: Vec<(Endpoint, bool)> = Vec::new();
        let own_router = host.and_then(|host| Some(host.router.as_ref()?.0));
        for (index, node) in survey.nodes.iter().enumerate() {
            let is_own = index == survey.first;
            let at = |port: Port| port.of(node, is_own);
            wanted.extend(own_router.and_then(at).map(|at| (router(at, !is_own), node.is_down)));
            if let Some((port, is_https)) = host.and_then(|host| host.api)
                && let Some(at) = at(port)
            {
                let url = ApiUrl { authority: at.to_string(), is_https };
                wanted.push((api(url, Trust::AnyNode, !is_own), node.is_down));
            }
        }
        let routers = config.targets.routers.iter().map(|at| router(*at, false));
        let apis =
            config.targets.dynamodb.iter().map(|url| api(url.clone(), self.trust.clone(), false));
        for named in routers.chain(apis) {
            if !wanted.iter().any(|(known, _)| known.name == named.name) {
                wanted.push((named, false));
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
        let own_router = own_router.and_then(|port| port.of(own, true));
        let plan = Plan {
            survey: survey.clone(),
            table: self.table.clone(),
            endpoints,
            access_key: self.access_key.clone(),
            host_names: [Some(own.name()), own_router.map(probe::router_name)],
        };
        lock(&shared.state).plan = Some(Arc::new(plan));
    }
}

/// Another canary may be creating it too. The next discovery opens it.
async fn create(client: &Client, partitions: usize) -> Result<(), ClientError> {
    let schema = KeySchema::partition_only(probe::KEY, KeyType::S);
    match client.create_table(CANARY_TABLE, schema).partitions(partitions as u32).send().await {
        Err(error) if error.code() != Some(ErrorCode::TableExists) => Err(error),
        _ => Ok(()),
    }
}

impl Port {
    fn of(self, node: &SurveyedNode, is_own: bool) -> Option<SocketAddr> {
        match self {
            Port::Shared { distance } => address::shifted(node.shards[0], distance),
            Port::Private(at) => is_own.then_some(at),
        }
    }
}

fn new_access_key() -> AccessKey {
    let (table, mut random) = (vec![CANARY_TABLE.to_owned()], rand::rng());
    let rights = Rights { read: table.clone(), write: table, admin: Vec::new() };
    AccessKey::generate(KEY_NAME.to_owned(), rights, unix_seconds(), || random.random())
}
