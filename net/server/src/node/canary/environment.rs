//! A canary's [`Environment`]: the endpoints that its configuration gives, and its admin commands.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use forebay_core::liveness::Peer;
use forebay_dynamodb::auth::{AccessKey, Rights, Secret};
use forebay_net::admin::{AdminAnswer, AdminCommand, KeyCommand};
use forebay_net::client::ClientTls;
use forebay_net::client::availability::{CANARY_TABLE, Outcome, TableCounts, lock, unix_seconds};
use forebay_net::client::guard::SharedGuard;
use forebay_services::canary::{Environment, Problem, Survey, SurveyedNode, Target, Via};
use rand::Rng as _;

use super::dynamodb::{Api, Trust};
use super::{CanaryConfig, KEY_NAME, Port};
use crate::admin_client::survey::poll_survey;
use crate::admin_client::{KeptConnection, ask, ask_all, client_certificates, try_ask, unexpected};
use crate::config::canary::ApiUrl;
use crate::exit::{Exit, Failure};
use crate::names::Resolver;
use crate::{address, identity};

#[derive(Debug)]
pub(super) struct Configured {
    config: CanaryConfig,
    nodes: Resolver,
    routers: Resolver,
    /// For the HTTPS endpoints that the configuration names.
    trust: Trust,
    /// The canaries' own key, and the revision of the cluster's keys that had it.
    fetched: Mutex<Option<(AccessKey, u64)>>,
    /// To the node that provides the survey, and to the system group's leader.
    to_node: Mutex<KeptConnection>,
    to_leader: Mutex<KeptConnection>,
}

impl Configured {
    pub(super) fn new(config: CanaryConfig) -> Result<Configured, Failure> {
        let trust = Trust::for_urls(&config.targets.dynamodb, config.authority.as_deref())?;
        let [nodes, routers] =
            [&config.nodes, &config.targets.routers].map(|it| Resolver::start(it.clone()));
        let (fetched, to_node, to_leader) = Default::default();
        Ok(Configured { config, nodes, routers, trust, fetched, to_node, to_leader })
    }

    fn router(&self) -> Option<Port> {
        Some(self.config.host.as_ref()?.router.as_ref()?.0)
    }

    fn api(&self) -> Option<(Port, bool)> {
        self.config.host.as_ref()?.api
    }

    fn fetch_key(&self, leader: SocketAddr) -> Result<(), Failure> {
        let ask = |command| try_ask(leader, &AdminCommand::Keys(command)).map_err(|it| it.failure);
        let revision = lock(&self.fetched).as_ref().map(|(_, revision)| *revision);
        let fetch = AdminCommand::Keys(KeyCommand::Fetch { revision, after: None });
        let answer = lock(&self.to_leader).ask(leader, &fetch).map_err(|it| it.failure)?;
        let AdminAnswer::Keys(list) = answer else {
            return Err(unexpected(leader));
        };
        let Some(keys) = list.keys else { return Ok(()) };
        *lock(&self.fetched) = None;
        match keys.into_iter().find(|key| key.info.name == KEY_NAME) {
            None => _ = ask(KeyCommand::Create(Box::new(new_access_key())))?,
            // Routers need a second to learn of it.
            Some(key) if unix_seconds().abs_diff(key.info.created_unix_seconds) <= 2 => {}
            Some(key) => *lock(&self.fetched) = Some((key, list.revision)),
        }
        Ok(())
    }
}

impl Environment for Configured {
    fn survey(&self, known: &[SocketAddr]) -> Result<Survey, Problem> {
        let mut nodes = self.nodes.addresses();
        nodes.extend(Vec::from_iter(known.iter().filter(|at| !nodes.contains(at))));
        if nodes.is_empty() {
            return Err(("no node's name resolves".to_owned(), Some(Outcome::Unreachable)));
        }
        poll_survey(&mut lock(&self.to_node), &nodes).map_err(|it| {
            identity::follow(&self.nodes.addresses());
            (it.message, (it.exit == Exit::Unreachable).then_some(Outcome::Unreachable))
        })
    }

    fn are_leading(&self, shards: &[SocketAddr]) -> Vec<bool> {
        let loads = ask_all(shards, &AdminCommand::Load).into_iter();
        loads.map(|it| matches!(it, Ok(AdminAnswer::Load(it)) if it.leads > 0 && it.phase == "serving")).collect()
    }

    fn move_leader(&self, leader: SocketAddr, group: u64, Peer(to): Peer) {
        let _ = ask(leader, &AdminCommand::MoveLeader { group, to });
    }

    fn refresh_access_key(&self, system_leader: SocketAddr) -> Result<(), Problem> {
        let needs_key = self.api().is_some() || !self.config.targets.dynamodb.is_empty();
        if !needs_key || self.config.access_key.is_some() {
            return Ok(());
        }
        self.fetch_key(system_leader)
            .map_err(|it| (format!("no key for the DynamoDB API: {}", it.message), None))
    }

    fn access_key(&self) -> Option<(String, Secret)> {
        let fetched =
            lock(&self.fetched).as_ref().map(|(key, _)| (key.info.id.clone(), key.secret.clone()));
        self.config.access_key.clone().or(fetched)
    }

    fn guard(&self) -> SharedGuard {
        identity::guard()
    }

    fn client_tls(&self) -> Option<ClientTls> {
        client_certificates()
    }

    fn targets(&self, survey: &Survey) -> Vec<Target> {
        let via_api = |url, trust, node| Via::DynamoDb(Arc::new(Api::new(url, trust, node)));
        let mut targets = Vec::new();
        for (index, node) in survey.nodes.iter().enumerate() {
            let is_own = index == survey.first;
            let router = self.router().and_then(|port| port.of(node, is_own)).map(Via::Router);
            let api = self.api().and_then(|(port, is_https)| {
                let authority = port.of(node, is_own)?.to_string();
                Some(via_api(
                    ApiUrl { authority, is_https },
                    Trust::AnyNode,
                    (!is_own).then(|| node.shards[0]),
                ))
            });
            let target = |via| Target { via, is_guess: !is_own, is_down: node.is_down };
            targets.extend(router.into_iter().chain(api).map(target));
        }
        let routers = self.routers.addresses().into_iter().map(Via::Router);
        let apis = self
            .config
            .targets
            .dynamodb
            .iter()
            .map(|url| via_api(url.clone(), self.trust.clone(), None));
        targets.extend(routers.chain(apis).map(|via| Target {
            via,
            is_guess: false,
            is_down: false,
        }));
        targets
    }

    fn own_router(&self, own: &SurveyedNode) -> Option<SocketAddr> {
        self.router()?.of(own, true)
    }

    fn host_counts(&self) -> Option<[TableCounts; 2]> {
        let host = self.config.host.as_ref()?;
        let shards = TableCounts::sum(host.shards.iter().map(|shard| &shard.tables));
        let router = host.router.as_ref().map(|(_, router)| router.table_counts());
        Some([shards, router.unwrap_or_default()])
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
