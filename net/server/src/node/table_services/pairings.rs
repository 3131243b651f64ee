//! Keeps the stored pairings current, on the node that leads the system group.
//!
//! ```text
//!   this node's authority.pem and region.NAME.pem ─► the pairing with NAME ─► NAME fetches them
//!   NAME's nodes, its CAs, and this region's certificate there ─► a trial connection ─► the pairing with NAME
//! ```
//!
//! A region only fetches, over a link that it has opened. So a copy of a cluster changes no other region's pairing
//! (**Rule (clone)**). No private key crosses a link.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use forebay_net::admin::{
    AdminAnswer, AdminCommand, Issued, Pairing, Pairings, RegionCommand, RegionTls,
};
use forebay_net::metrics::ShardMetrics;
use forebay_net::tls::{REGION_PREFIX, certificates_in, is_older, validities};
use forebay_services::backup::SystemClient;
use forebay_services::host::{runtime, sleep};
use futures_util::future::join_all;

use super::report::Report;
use crate::admin_client::region::Region;
use crate::admin_client::transport::{Nodes, ask_leader, node_names};

const INTERVAL: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(5);

/// Never returns. `shard` can lead the system group, and `authority` is the node's CA file.
pub(super) async fn keep_current(
    (shard, metrics): (SocketAddr, &ShardMetrics),
    authority: Option<&Path>,
    report: &Report,
) {
    let (own, mut regions) = (Rc::new(Nodes::around(vec![shard])), BTreeMap::new());
    loop {
        if metrics.paired_regions.get() == 0 {
            regions.clear();
            report.set_certificates(Vec::new());
        } else {
            // The next round repeats what fails. The overseer reports an unreachable region.
            round(&own, &mut regions, authority, report).await;
        }
        sleep(INTERVAL).await;
    }
}

async fn round(
    own: &Rc<Nodes>,
    regions: &mut BTreeMap<String, Region>,
    authority: Option<&Path>,
    report: &Report,
) -> Option<()> {
    let Pairings { name: own_name, peers, .. } = ask(own, RegionCommand::Fetch).await?;
    let expiry =
        |(name, it): (&String, &Pairing)| Some((name.clone(), it.tls.as_ref()?.ends_unix_seconds?));
    report.set_certificates(peers.iter().filter_map(expiry).collect());
    own.refresh().await.ok()?;
    regions.retain(|name, it| peers.get(name).is_some_and(|pairing| it.serves(pairing)));
    for (name, pairing) in &peers {
        if !regions.contains_key(name)
            && let Ok(region) = Region::new(pairing.clone())
        {
            regions.insert(name.clone(), region);
        }
    }
    let own_name = &own_name?;
    let update = async |(name, region): (&String, &Region)| {
        let old = Box::new(peers[name].clone());
        let mut new = old.clone();
        new.issued = authority.and_then(|it| read_issued(it, name));
        learn(region, own_name, &mut new).await;
        if new != old {
            ask(own, RegionCommand::Update { region: name.clone(), old, new }).await;
        }
    };
    join_all(regions.iter().map(&update)).await;
    Some(())
}

async fn ask(nodes: &Rc<Nodes>, command: RegionCommand) -> Option<Pairings> {
    let (cluster, command) =
        (SystemClient::new(nodes.clone(), runtime()), AdminCommand::Regions(Box::new(command)));
    match tokio::time::timeout(TIMEOUT, ask_leader(&cluster, &command)).await {
        Ok(Ok(AdminAnswer::Regions(pairings))) => Some(*pairings),
        _ => None,
    }
}

fn read_issued(authority: &Path, region: &str) -> Option<Issued> {
    // A PEM file may also hold a key.
    let read =
        |path: &Path| Some(certificates_in(&std::fs::read_to_string(path).ok()?).join("\n") + "\n");
    let certificate = read(&authority.with_file_name(format!("{REGION_PREFIX}{region}.pem")));
    Some(Issued { authority: read(authority)?, certificate })
}

/// Changes the pairing as far as the region responds.
async fn learn(region: &Region, own_name: &str, pairing: &mut Pairing) -> Option<()> {
    let node = region.nodes.refresh().await.ok()?;
    pairing.current_nodes = node_names(&node);
    let current = pairing.tls.clone()?;
    let mut offer = ask(&region.nodes, RegionCommand::Issued(own_name.to_owned())).await?;
    for tls in successors(&current, offer.peers.remove(own_name)?.issued?) {
        let candidate = Pairing { tls: Some(tls), ..pairing.clone() };
        if let Ok(trial) = Region::new(candidate.clone())
            && trial.certified() == Some(own_name)
            && trial.nodes.refresh().await.is_ok()
        {
            *pairing = candidate;
            break;
        }
    }
    Some(())
}

/// What may replace the current files, best first. A certificate for another key fails its trial, but its CAs count.
fn successors(
    current: &RegionTls,
    Issued { authority, certificate }: Issued,
) -> impl Iterator<Item = RegionTls> {
    // A node that has missed a step of a rotation may lead the other region.
    let authority = if is_older(&authority, &current.authority, true) {
        current.authority.clone()
    } else {
        authority
    };
    let with_authority = RegionTls { authority, ..current.clone() };
    let renewed = certificate.filter(|it| !is_older(it, &current.certificate, false));
    let renewed = renewed.map(|certificate| RegionTls {
        ends_unix_seconds: validities(&certificate).first().map(|it| it.end),
        certificate,
        ..with_authority.clone()
    });
    renewed.into_iter().chain([with_authority]).take_while(move |it| it != current)
}
