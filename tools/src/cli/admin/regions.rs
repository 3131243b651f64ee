//! `admin regions`: names the cluster, and pairs it with other regions.

use std::path::{Path, PathBuf};

use forebay_core::calendar;
use forebay_core::global::check_region_name;
use forebay_core::identity::ClusterId;
use forebay_net::admin::{NodeDescription, Pairing, Pairings, RegionCommand, RegionTls};
use forebay_net::client::IntoAddresses;
use forebay_net::tls::{self, REGION_PREFIX, TlsFiles};
use forebay_server::admin_client::region::Region;
use forebay_server::admin_client::{Cluster, describe, has_certificate, resolve};
use forebay_server::archive::block_on;
use forebay_server::console;
use forebay_server::exit::Failure;

use crate::api::usage;
use crate::cli::connection::Connection;
use crate::cli::status::block;
use crate::common::certs::failed;

const EXAMPLES: &str = "Examples:
  forebay admin regions name eu
  forebay admin regions add us 10.1.0.1:4700,10.1.0.2:4700 --issued from-us
  forebay admin regions list

Each of two regions adds the other. The operator of `us` runs `forebay certs DIR --region eu`, and hands over
authority.pem, region.eu.pem and region.eu.key. `forebay replicas add` then makes a table global.";

/// Name this cluster's region, and pair it with others for global tables
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Give this cluster its region name
    Name {
        /// Such as eu-1
        #[arg(value_parser = region_name)]
        name: String,
    },
    /// Pair this cluster with another region, or replace that region's addresses and certificate
    #[command(after_help = EXAMPLES)]
    Add {
        /// The other region's name
        #[arg(value_parser = region_name)]
        region: String,
        /// The client addresses of some of its nodes
        #[arg(value_name = "HOST:PORT,…")]
        nodes: String,
        /// The directory with the CA and the certificate that the other region has issued for this one
        #[arg(long, value_name = "DIR")]
        issued: Option<PathBuf>,
        /// Replicate without TLS, to a region that has none
        #[arg(long, conflicts_with = "issued")]
        plain_text: bool,
    },
    /// End a pairing that no table uses
    Remove {
        /// The other region's name
        region: String,
    },
    /// Choose what happens to the table of a replica that is removed from this region
    RemovedReplicas {
        /// DynamoDB deletes it; a new cluster keeps it
        #[arg(value_parser = ["keep", "delete"])]
        action: String,
    },
    /// Show this cluster's name and its pairings
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
}

fn region_name(text: &str) -> Result<String, String> {
    check_region_name(text).map(|()| text.to_owned())
}

pub(super) fn run(args: &Args, connection: &Connection) -> Result<(), Failure> {
    let node = resolve(connection.any_node())?;
    let cluster = Cluster::of(node)?;
    let before = cluster.change_pairings(RegionCommand::List)?;
    let command = match &args.command {
        Command::Name { name } => RegionCommand::Name(name.clone()),
        Command::Add { region, nodes, issued, plain_text } => {
            let own = before.name.ok_or_else(|| {
                usage("name this cluster first, with `forebay admin regions name`")
            })?;
            if issued.is_none() && has_certificate() && !plain_text {
                return Err(usage(
                    "add --issued DIR with the other region's certificate for this one, or --plain-text",
                ));
            }
            let tls =
                issued.as_deref().map(|directory| read_issued(directory, &own)).transpose()?;
            let mut pairing = Pairing { nodes: nodes.into_addresses(), tls, ..Pairing::default() };
            pairing.cluster_id = check(&pairing, &own, &describe(node)?)?;
            RegionCommand::Add(region.clone(), pairing)
        }
        Command::Remove { region } if !before.peers.contains_key(region) => {
            return Err(usage(format!("this cluster is not paired with {region}")));
        }
        Command::Remove { region } => RegionCommand::Remove(region.clone()),
        Command::RemovedReplicas { action } => RegionCommand::DeleteRemoved(action == "delete"),
        Command::List { json } => {
            console::print_listing(*json, &as_json(&before), || as_table(&before));
            return Ok(());
        }
    };
    console::print(&as_table(&cluster.change_pairings(command)?));
    Ok(())
}

fn read_issued(directory: &Path, own: &str) -> Result<RegionTls, Failure> {
    let files = TlsFiles::in_directory(directory, &format!("{REGION_PREFIX}{own}"));
    let read = |path: &Path| std::fs::read_to_string(path).map_err(|error| failed(path, error));
    Ok(RegionTls {
        authority: read(&files.authority)?,
        certificate: read(&files.certificate)?,
        key: read(&files.key)?,
        ends_unix_seconds: tls::describe(&files.certificate)?.1,
    })
}

/// Connects as the nodes will, and returns the other cluster's id.
fn check(
    pairing: &Pairing,
    own: &str,
    local: &NodeDescription,
) -> Result<Option<ClusterId>, Failure> {
    let region = Region::new(pairing.clone()).map_err(usage)?;
    if let Some(other) = region.certified().filter(|certified| *certified != own) {
        return Err(usage(format!(
            "the certificate is for the region {other}, and this one is {own}"
        )));
    }
    let remote = block_on(region.nodes.refresh())?;
    let mut members = local.topology.iter().flat_map(|list| &list.nodes);
    if remote.node_id == local.node_id || members.any(|it| it.node_id == remote.node_id) {
        return Err(usage("the addresses are this cluster's own"));
    }
    Ok(region.nodes.cluster_id())
}

fn as_json(pairings: &Pairings) -> serde_json::Value {
    let peers = pairings.peers.iter().map(|(region, Pairing { nodes, tls, current_nodes, .. })| {
        let ends = tls.as_ref().and_then(|it| it.ends_unix_seconds);
        serde_json::json!({ "region": region, "nodes": nodes, "current_nodes": current_nodes, "tls": tls.is_some(), "certificate_ends_unix_seconds": ends })
    });
    serde_json::json!({ "name": pairings.name, "peers": peers.collect::<Vec<_>>(), "deletes_removed": pairings.deletes_removed })
}

fn as_table(pairings: &Pairings) -> String {
    let Some(name) = &pairings.name else {
        return "this cluster has no region name; `forebay admin regions name` gives it one\n"
            .to_owned();
    };
    let row = |(region, Pairing { nodes, tls, current_nodes, .. }): (&String, &Pairing)| {
        let nodes = if current_nodes.is_empty() { nodes } else { current_nodes };
        let authorities = tls.as_ref().map_or(0, |it| tls::validities(&it.authority).len());
        let ends =
            tls.as_ref().map(|it| it.ends_unix_seconds.map_or("?".to_owned(), calendar::utc));
        vec![
            region.clone(),
            nodes.join(","),
            ends.unwrap_or("(plain text)".to_owned()),
            authorities.to_string(),
        ]
    };
    let mut text = format!("this cluster is the region {name}\n");
    text.extend(
        pairings.deletes_removed.then_some("it deletes the tables of its removed replicas\n"),
    );
    block(
        &mut text,
        "paired with",
        &["region", "nodes", "certificate expires", "CAs"],
        pairings.peers.iter().map(row).collect(),
    );
    text
}
