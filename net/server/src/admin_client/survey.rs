//! Asks a cluster for its nodes, and which of them are down.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use forebay_core::liveness::Peer;
use forebay_net::admin::NodeDescription;

use super::{KeptConnection, describe_all};
use crate::exit::{Exit, Failure};

pub(crate) use forebay_services::canary::{Survey, SurveyedNode};

/// Like [`take_survey`], but asks only the first node as long as that one hears from all others, because then none is
/// down. `addresses` must not be empty.
pub(crate) fn poll_survey(
    first: &mut KeptConnection,
    addresses: &[SocketAddr],
) -> Result<Survey, Failure> {
    let described = match first.describe(addresses[0]) {
        Ok(node) => [(addresses[0], node)],
        Err(failure) if addresses.len() == 1 => return Err(failure),
        Err(_) => return take_survey(&addresses[1..]),
    };
    let [(at, node)] = &described;
    let survey = survey_of(*at, node, &described).filter(|survey| {
        let has_view = node.topology.is_some() && !node.seen.is_empty();
        (has_view || !node.clustered) && survey.nodes.iter().all(|it| !it.is_down)
    });
    survey.map_or_else(|| take_survey(addresses), Ok)
}

/// Asks these nodes at once. The first one that responds provides the list.
pub fn take_survey(addresses: &[SocketAddr]) -> Result<Survey, Failure> {
    survey_from(addresses, &describe_all(addresses))
}

/// Like [`take_survey`], and also returns the response of each node in the survey. No address is asked twice.
pub fn describe_cluster(
    named: &[SocketAddr],
) -> Result<(Survey, Vec<Result<NodeDescription, Failure>>), Failure> {
    let responses = describe_all(named);
    let survey = survey_from(named, &responses)?;
    let listed = || survey.nodes.iter().map(|node| node.shards[0]);
    let others = Vec::from_iter(listed().filter(|at| !named.contains(at)));
    let all = named.iter().zip(responses).chain(others.iter().zip(describe_all(&others)));
    let all = BTreeMap::from_iter(all);
    let responses = listed().map(|at| all[&at].clone()).collect();
    Ok((survey, responses))
}

fn survey_from(
    addresses: &[SocketAddr],
    responses: &[Result<NodeDescription, Failure>],
) -> Result<Survey, Failure> {
    let described = addresses.iter().zip(responses);
    let described = Vec::from_iter(described.filter_map(|(at, it)| Some((*at, it.clone().ok()?))));
    let failure = responses.iter().find_map(|it| it.as_ref().err()).cloned();
    let member = described.iter().find(|(_, node)| !node.clustered || node.topology.is_some());
    match (member.and_then(|(at, first)| survey_of(*at, first, &described)), failure) {
        (Some(survey), _) => Ok(survey),
        (None, Some(failure)) if described.is_empty() => Err(failure),
        (None, _) => {
            let message = "the node is in no cluster yet; run `forebay admin init` or `join`";
            Err(Failure::new(Exit::Usage, message))
        }
    }
}

fn survey_of(
    at: SocketAddr,
    first: &NodeDescription,
    all: &[(SocketAddr, NodeDescription)],
) -> Option<Survey> {
    let Some(list) = &first.topology else {
        let shards = first.native_ports.iter().map(|port| SocketAddr::new(at.ip(), *port));
        let node = SurveyedNode {
            label: SocketAddr::new(at.ip(), *first.native_ports.first()?).to_string(),
            shards: shards.collect(),
            peers: Vec::new(),
            zone: None,
            is_down: false,
        };
        let system_leader = Some(*node.shards.first()?);
        return Some(Survey { nodes: vec![node], first: 0, system_leader });
    };
    let mut survey = Survey {
        system_leader: first.system_leader.and_then(|shard| list.native(Peer(shard))),
        ..Survey::default()
    };
    for (place, node) in list.nodes.iter().enumerate() {
        if node.is_gone() || node.native.is_empty() {
            continue;
        }
        if node.node_id == first.node_id {
            survey.first = survey.nodes.len();
        }
        let mut views = all.iter().filter_map(|(_, other)| other.seen.get(place)).peekable();
        let is_down = views.peek().is_some() && views.all(|seen| seen.missed_millis > 0);
        let (shards, zone) = (node.native.clone(), Some(node.az));
        survey.nodes.push(SurveyedNode {
            label: node.name(),
            shards,
            peers: list.peers_of(place).collect(),
            zone,
            is_down,
        });
    }
    (!survey.nodes.is_empty()).then_some(survey)
}
