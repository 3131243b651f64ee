//! Asks a cluster for its nodes, and which of them are down.

use std::net::SocketAddr;

use forebay_core::liveness::Peer;
use forebay_net::admin::{AdminAnswer, AdminCommand, NodeDescription};

use super::{KeptConnection, ask_all, unexpected};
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
    let (mut described, mut failure) = (Vec::new(), None);
    for (at, answer) in addresses.iter().zip(ask_all(addresses, &AdminCommand::Describe)) {
        match answer {
            Ok(AdminAnswer::Node(node)) => described.push((*at, *node)),
            Ok(_) => _ = failure.get_or_insert(unexpected(*at)),
            Err(error) => _ = failure.get_or_insert(error),
        }
    }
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
