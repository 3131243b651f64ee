//! `admin encryption`: the active cluster key, and each node's keys and drives.

use std::net::SocketAddr;

use forebay_net::admin::{ArchiveCommand, ArchiveState};
use forebay_server::admin_client::{Cluster, describe, describe_any, resolve};
use forebay_server::console;
use forebay_server::exit::{Exit, Failure};
use serde_json::json;

use crate::cli::status::block;

pub(super) fn state(cluster: &Cluster) -> Result<ArchiveState, Failure> {
    cluster.ask_archive(ArchiveCommand::Describe)
}

/// Fails if a new node lacks the cluster's active key. A listed node may always correct its address.
pub(super) fn check_joining(cluster: SocketAddr, address: SocketAddr) -> Result<(), Failure> {
    let node = describe_any(address)?;
    if node.topology.is_some() || describe(cluster)?.topology.is_none() {
        return Ok(());
    }
    let cluster = Cluster::of(cluster)?;
    match state(&cluster)?.encryption.key {
        Some(key) if !node.cluster_keys.contains(&key) => Err(Failure::new(
            Exit::Usage,
            format!(
                "{address} lacks the cluster key {key}: copy the key file there, name it in [encryption], and restart \
                 the node; nothing was changed"
            ),
        )),
        _ => Ok(()),
    }
}

pub(super) fn show(node: &str, as_json: bool) -> Result<(), Failure> {
    let address = resolve(node)?;
    let cluster = Cluster::of(address)?;
    let (ArchiveState { encryption, reports, .. }, known) = (state(&cluster)?, describe(address)?);
    let nodes: Vec<_> = match &known.topology {
        Some(list) => {
            let nodes = list.nodes.iter().filter(|it| !it.is_gone());
            nodes.filter_map(|it| Some((*it.native.first()?, it.node_id))).collect()
        }
        None => vec![(address, known.node_id)],
    };
    let (mut rows, mut entries, mut problems) =
        (Vec::new(), Vec::new(), Vec::from_iter(encryption.problem));
    let words = |is_so| if is_so { "encrypted" } else { "not known to be encrypted" };
    for (at, id) in nodes {
        let report = reports.iter().find(|it| it.node_id == id).map(|it| &it.encryption);
        if let Some(report) = report {
            if encryption.key.is_some_and(|key| !report.keys.contains(&key)) {
                problems.push(format!(
                    "{at} lacks the active key; copy the key file there, and restart the node. If the key is lost, \
                     see docs/operate/encryption.md"
                ));
            } else if reports
                .iter()
                .flat_map(|it| &it.encryption.keys)
                .any(|key| !report.keys.contains(key))
            {
                problems.push(format!(
                    "{at} lacks a key that another node has; run all nodes with the same key file"
                ));
            }
        }
        let keys = report.map(|it| Vec::from_iter(it.keys.iter().map(ToString::to_string)));
        let drives = report.map(|it| it.drives_encrypted);
        entries.push(json!({ "node": at, "keys": keys, "drives_encrypted": drives }));
        rows.push(vec![
            at.to_string(),
            drives.map_or("no report", words).to_owned(),
            keys.unwrap_or_default().join(" "),
        ]);
    }
    let (key, drives) = (encryption.key.map(|it| it.to_string()), encryption.drives_encrypted);
    if as_json {
        let all = json!({ "active_key": key, "drives_encrypted": drives, "nodes": entries, "problems": problems });
        console::print_json(&all);
        return Ok(());
    }
    let mut text = format!(
        "active cluster key: {}\ndrives: {}\n",
        key.as_deref().unwrap_or("none"),
        words(drives)
    );
    block(&mut text, "nodes", &["node", "drives", "keys, oldest first"], rows);
    text.extend(problems.iter().map(|problem| format!("PROBLEM {problem}\n")));
    console::print(&text);
    Ok(())
}
