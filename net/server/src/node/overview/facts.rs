//! Asks the cluster for what the page shows.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Mutex;
use std::time::Duration;

use forebay_net::admin::{AdminAnswer, AdminCommand, GroupDescription};
use forebay_net::client::ClientConfig;
use forebay_net::client::availability::{History, is_internal_table, lock, unix_seconds};
use forebay_net::node::label;
use forebay_net::replication::MEMBERS_WANTED;

use crate::admin_client::heat::{Heat, merge_reports};
use crate::admin_client::survey::{Survey, SurveyedNode, take_survey};
use crate::admin_client::{ask, ask_all, client_certificates, describe};
use crate::availability::summary::{Availability, GOAL_PERCENT, Summary};
use crate::exit::{Exit, Failure};
use crate::jobs::{Jobs, Usage};
use crate::latencies::{self, Histogram, Loads};
use crate::{address, identity};

const PERIOD_SECONDS: u64 = 86_400;
/// Each table takes a request to every shard.
const TABLES_MAX: usize = 16;
/// The page matters most during an outage, when the history does not respond.
const HISTORY_TIMEOUT: Duration = Duration::from_millis(1500);

/// The time and the responses of the last page's poll.
pub(super) type LastPoll = Mutex<Option<(u64, Loads)>>;

/// Everything on the page.
pub(super) struct Facts {
    pub(super) now: u64,
    /// The node that serves the page.
    pub(super) name: String,
    /// The lines about partitions without a quorum.
    pub(super) quorums: String,
    /// The error is why the node cannot describe its cluster.
    pub(super) cluster: Result<Cluster, String>,
}

pub(super) struct Cluster {
    pub(super) availability: Result<Availability, String>,
    pub(super) nodes: Vec<NodeFacts>,
    pub(super) jobs: Jobs,
    pub(super) latencies: Vec<(String, Histogram)>,
    /// When the period of the latencies began; None for the start of each node.
    pub(super) latencies_since: Option<u64>,
    pub(super) groups_at_risk: Vec<Risk>,
    /// What the system group's leader says about lost zones and blocked rebuilds.
    pub(super) warnings: Vec<String>,
    /// The busiest tables.
    pub(super) tables: Vec<Heat>,
    pub(super) table_count: usize,
    pub(super) shows_keys: bool,
}

pub(super) struct NodeFacts {
    pub(super) node: SurveyedNode,
    /// Of the first shard that is not serving; None if a shard does not respond.
    pub(super) phase: Option<String>,
    pub(super) leads: u64,
    pub(super) usage: Option<Usage>,
}

/// A group that could not survive the loss of another replica, or has not survived the last one.
pub(super) struct Risk {
    pub(super) group: u64,
    pub(super) table: Option<String>,
    pub(super) has_leader: bool,
    pub(super) current_replicas: usize,
}

/// For the node that listens at `bound`.
pub(super) fn gather(
    bound: SocketAddr,
    quorums: String,
    last: &LastPoll,
    shows_keys: bool,
) -> Facts {
    let (now, native, mut name) = (unix_seconds(), address::local(bound), label(bound));
    let cluster = take_survey(&[native]).map(|mut survey| {
        let own = &mut survey.nodes[survey.first];
        match own.zone {
            Some(_) => name.clone_from(&own.label),
            None => own.label.clone_from(&name),
        }
        cluster(native, survey, now, last, shows_keys)
    });
    Facts { now, name, quorums, cluster: cluster.map_err(|failure| failure.message) }
}

fn cluster(
    native: SocketAddr,
    mut survey: Survey,
    now: u64,
    last: &LastPoll,
    shows_keys: bool,
) -> Cluster {
    let up = survey.nodes.iter().filter(|node| !node.is_down);
    let shards: Vec<SocketAddr> = up.flat_map(|node| node.shards.clone()).collect();
    let (mut loads, mut tables) = (BTreeMap::new(), BTreeMap::<String, u64>::new());
    for (shard, answer) in shards.iter().zip(ask_all(&shards, &AdminCommand::Load)) {
        let Ok(AdminAnswer::Load(load)) = answer else { continue };
        for table in &load.tables {
            *tables.entry(table.name.clone()).or_default() += table.work_halves();
        }
        loads.insert(*shard, load);
    }
    let (latencies_since, before) = lock(last).replace((now, loads.clone())).unzip();
    let latencies = latencies::between(&before.unwrap_or_default(), &loads);
    // The others would only time out again.
    let shards: Vec<SocketAddr> = loads.keys().copied().collect();
    survey.nodes.iter_mut().for_each(|node| node.is_down |= !loads.contains_key(&node.shards[0]));
    let mut groups = BTreeMap::<u64, Vec<GroupDescription>>::new();
    for answer in ask_all(&shards, &AdminCommand::Groups) {
        let Ok(AdminAnswer::Groups(members)) = answer else { continue };
        for member in members {
            member.table.iter().for_each(|table| _ = tables.entry(table.clone()).or_default());
            groups.entry(member.group).or_default().push(member);
        }
    }
    let mut tables: Vec<_> =
        tables.into_iter().filter(|(name, _)| !is_internal_table(name)).collect();
    tables.sort_by_key(|(_, load)| Reverse(*load));
    let is_standalone = survey.nodes[0].zone.is_none();
    let list = describe(native).ok().and_then(|own| own.topology);
    let replicas = match list.is_some_and(|list| list.has_had_three_nodes()) {
        true => MEMBERS_WANTED,
        false => survey.nodes.len().min(MEMBERS_WANTED),
    };
    let leader = survey.system_leader.filter(|at| !is_standalone && loads.contains_key(at));
    let warnings = match leader.map(|at| ask(at, &AdminCommand::Moves)) {
        Some(Ok(AdminAnswer::Moves(moves))) => moves.warnings(),
        _ => Vec::new(),
    };
    let risks = groups.values().filter(|_| !is_standalone).filter_map(|it| risk(it, replicas));
    let node = |(node, usage): (SurveyedNode, Result<Option<Usage>, Failure>)| {
        let loads = || node.shards.iter().map(|shard| loads.get(shard));
        let phases: Option<Vec<_>> = loads().map(|load| Some(load?.phase.clone())).collect();
        let phase = phases.and_then(|all| all.into_iter().min_by_key(|phase| phase == "serving"));
        let phase = phase.filter(|_| !usage.as_ref().is_err_and(|it| it.exit == Exit::Unreachable));
        NodeFacts {
            phase,
            usage: usage.ok().flatten(),
            leads: loads().flatten().map(|load| load.leads).sum(),
            node,
        }
    };
    let busiest =
        tables.iter().take(TABLES_MAX).map(|(name, _)| heat(&shards, name, shows_keys)).collect();
    let availability = availability(native, now).map_err(|error| error.to_string());
    // Last, so that a node that has died meanwhile is not shown as serving.
    let (jobs, usages) = Jobs::gather_by_node(&survey);
    Cluster {
        jobs,
        latencies,
        latencies_since,
        groups_at_risk: risks.collect(),
        warnings,
        tables: busiest,
        table_count: tables.len(),
        shows_keys,
        availability,
        nodes: survey.nodes.into_iter().zip(usages).map(node).collect(),
    }
}

fn risk(members: &[GroupDescription], replicas: usize) -> Option<Risk> {
    let is_current = |member: &&GroupDescription| {
        let is_active =
            !["joining", "filling", "removed", "stopped"].contains(&member.role.as_str());
        is_active && member.keeps == "storage" && !member.needs_snapshot && !member.damaged
    };
    let risk = Risk {
        group: members[0].group,
        table: members.iter().find_map(|member| member.table.clone()),
        has_leader: members.iter().any(|member| member.lease),
        current_replicas: members.iter().filter(is_current).count(),
    };
    (!risk.has_leader || risk.current_replicas < replicas).then_some(risk)
}

fn heat(shards: &[SocketAddr], table: &str, shows_keys: bool) -> Heat {
    let answers = ask_all(shards, &AdminCommand::Heat { table: table.to_owned() });
    let told = shards.iter().zip(answers).filter_map(|(shard, answer)| match answer {
        Ok(AdminAnswer::Heat(mut heat)) => {
            if !shows_keys {
                heat.hide_keys();
            }
            Some((*shard, heat))
        }
        _ => None,
    });
    merge_reports(table, told.collect())
}

fn availability(native: SocketAddr, now: u64) -> Result<Availability, Box<dyn std::error::Error>> {
    let (tls, request_timeout) = (client_certificates(), HISTORY_TIMEOUT);
    let config = ClientConfig { tls, request_timeout, ..ClientConfig::default() };
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let mut summary = Summary::new(now, PERIOD_SECONDS, None);
        let history = History::new(&identity::connect(native, config).await?);
        history.read(summary.since(), |report| summary.add(&report)).await?;
        Ok(summary.finish(GOAL_PERCENT))
    })
}
