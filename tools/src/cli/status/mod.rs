//! `status`: fetches a running server's `/status` and formats it.

mod moves;
mod role;
mod table;

use std::net::SocketAddr;
use std::time::Duration;

use forebay_net::admin::NodeDescription;
use forebay_net::http_client;
use forebay_net::operator::status::NodeStatus;
use forebay_server::admin_client::{describe, resolve};
use forebay_server::exit::{Exit, Failure};
use forebay_server::{address, console};

use crate::cli::connection::Connection;

pub(crate) use moves::render_moves;
pub(crate) use table::block;

const TIMEOUT: Duration = Duration::from_secs(5);

const EXAMPLES: &str = "Examples:
  forebay status                            the local node
  forebay status --node 10.0.0.2:4700       another node, which names its HTTP port
  forebay status --http 127.0.0.1:4590      a MemDS server, with the shards that have not reported
  forebay status --json | jq .shards[0].log

The command shows one server, so it does not use FOREBAY_NODE.";

/// Show a running node's shards, partitions, queues, WAL, cache and checkpoints
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
#[command(mut_arg("node", |it| it.help("The node's client address, instead of --http")))]
pub(crate) struct Args {
    /// The server's HTTP address; this is how to name a router, a MemDS or GAC server, or a canary
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:4690", value_parser = address::reachable)]
    #[arg(conflicts_with = "node")]
    http: SocketAddr,
    #[command(flatten)]
    pub(crate) connection: Connection,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Asks a node where its HTTP port is.
fn http_address(connection: &Connection) -> Result<SocketAddr, Failure> {
    connection.use_operator_certificate()?;
    let node = resolve(connection.any_node())?;
    http_address_of(node, &describe(node)?).ok_or_else(|| {
        let message = format!("{node} names no HTTP port; if it has one, use --http ADDR");
        Failure::new(Exit::Unreachable, message)
    })
}

/// The HTTP port of the node that has given this description at `node`, if it has one.
pub(crate) fn http_address_of(node: SocketAddr, described: &NodeDescription) -> Option<SocketAddr> {
    let http = described.instance.http?;
    let ip = if http.ip().is_unspecified() { node.ip() } else { http.ip() };
    Some(address::listed_by(node, SocketAddr::new(ip, http.port())))
}

/// Runs the command.
pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    let at = match args.connection.has_node_flag() {
        true => http_address(&args.connection)?,
        false => args.http,
    };
    let body =
        http_client::Connection::with_timeout(at, TIMEOUT).and_then(|mut it| it.get("/status"));
    let body = body.map_err(|error| {
        let hint = "check that it is running, and that --http names its HTTP address";
        Failure::new(Exit::Unreachable, format!("cannot reach a node at {at}: {error}; {hint}"))
    })?;
    let body = String::from_utf8_lossy(&body);
    if args.json {
        console::print(&body);
        return Ok(());
    }
    let json = serde_json::from_str(&body).unwrap_or_default();
    console::print(&role::render_alarms(&json));
    if let Some(text) = role::render(&json) {
        console::print(&text);
        return Ok(());
    }
    let status: NodeStatus = serde_json::from_str(&body).map_err(|error| {
        Failure::new(
            Exit::Unreachable,
            format!("{at} responds, but is not a Forebay node: {error}"),
        )
    })?;
    // The status is still shown if this page fails.
    let quorums =
        http_client::Connection::with_timeout(at, TIMEOUT).and_then(|mut it| it.get("/quorums"));
    let quorums = quorums.ok();
    console::print(&table::render(
        &status,
        summary(quorums.as_deref(), !status.refuses.is_empty()),
    ));
    console::print(&role::render_colocated(&json));
    if let Some(lines) = quorums.filter(|it| !it.is_empty()) {
        console::print(&format!("\n{}", String::from_utf8_lossy(&lines)));
    }
    Ok(())
}

/// What a node whose shards all run may claim, given its page about quorums and whether it reports an outage.
fn summary(quorums: Option<&[u8]>, has_outage: bool) -> &'static str {
    match quorums {
        Some([]) | None if has_outage => "the node rejects some requests; see the next lines",
        Some([]) => "every shard is serving",
        Some(_) => "every shard is running, but partitions may lack a quorum; see the last lines",
        None => "every shard is running; the partitions' quorums were not checked",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_with_an_outage_does_not_claim_that_every_shard_is_serving() {
        assert_eq!(summary(Some(&[]), false), "every shard is serving");
        assert_eq!(summary(Some(&[]), true), "the node rejects some requests; see the next lines");
    }
}
