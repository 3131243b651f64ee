//! The ports that a configuration takes. Shards and router threads have consecutive ones, so many can run into the
//! next listener's.

use std::net::SocketAddr;

use forebay_core::plural::counted;
use forebay_net::node::config::NodeConfig;
use forebay_router::router::RouterConfig;

use super::colocated::ColocatedConfig;

/// The consecutive ports of one key.
#[derive(Clone, Copy, Debug)]
pub struct PortRun {
    key: &'static str,
    first: SocketAddr,
    count: u16,
}

impl PortRun {
    /// How many ports it could have before `other` begins; None if that is not in its way.
    fn distance_to(&self, other: &PortRun) -> Option<u16> {
        let (ip, other_ip) = (self.first.ip(), other.first.ip());
        let has_wildcard = ip.is_unspecified() || other_ip.is_unspecified();
        let is_same_host = ip == other_ip || (has_wildcard && ip.is_ipv4() == other_ip.is_ipv4());
        let may_meet = is_same_host && self.key != other.key && self.first.port() > 0;
        other.first.port().checked_sub(self.first.port()).filter(|_| may_meet)
    }
}

pub(super) const OF_SHARDS: [&str; 2] = ["`native`", "`peer`"];
pub(super) const OF_ROUTER: [&str; 1] = ["the router's `native`"];

fn runs(keys: &[(&'static str, Option<SocketAddr>, u16)]) -> Vec<PortRun> {
    keys.iter()
        .filter_map(|&(key, first, count)| Some(PortRun { key, first: first?, count }))
        .collect()
}

pub fn of_node(node: &NodeConfig, colocated: &ColocatedConfig) -> Vec<PortRun> {
    let shards = node.shards.unwrap_or(1);
    let mut all = runs(&[
        (OF_SHARDS[0], Some(node.native), shards),
        (OF_SHARDS[1], node.cluster.map(|place| place.peer), shards),
        ("`http`", node.http, 1),
        ("`native` in [memds]", colocated.memds, 1),
        ("`native` in [gac]", colocated.gac, 1),
    ]);
    all.extend(colocated.router.iter().flat_map(of_router));
    all
}

pub(super) fn of_router(router: &RouterConfig) -> Vec<PortRun> {
    runs(&[
        (OF_ROUTER[0], Some(router.listen), router.threads),
        ("`http`", router.http, 1),
        ("`listen` in [dynamodb]", router.dynamodb.as_ref().map(|api| api.listen), 1),
    ])
}

/// How many ports each of these keys can have.
pub(super) fn available(all: &[PortRun], keys: &[&str]) -> u16 {
    let of_run = |run: &PortRun| {
        let to_last = (u16::MAX - run.first.port()).saturating_add(1);
        all.iter().filter_map(|other| run.distance_to(other)).fold(to_last, u16::min)
    };
    all.iter().filter(|run| keys.contains(&run.key)).map(of_run).fold(u16::MAX, u16::min)
}

/// Describes two keys whose ports overlap.
pub fn overlap(all: &[PortRun]) -> Option<String> {
    all.iter().find_map(|run| {
        let other = all.iter().find(|it| run.distance_to(it).is_some_and(|to| to < run.count))?;
        let PortRun { key, first, count } = run;
        Some(format!(
            "{key} takes {} from {first}, but port {} is configured for {}: move one of them",
            counted(count, "port"),
            other.first.port(),
            other.key
        ))
    })
}
