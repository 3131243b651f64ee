//! `status`: fetches a running server's `/status` and formats it.

mod moves;
mod role;
mod table;

use std::net::SocketAddr;
use std::time::Duration;

use forebay_net::http_client::Connection;
use forebay_net::operator::status::NodeStatus;
use forebay_server::exit::{Exit, Failure};
use forebay_server::{address, console};

pub(crate) use moves::render_moves;
pub(crate) use table::block;

const TIMEOUT: Duration = Duration::from_secs(5);

const EXAMPLES: &str = "Examples:
  forebay status                            the local node
  forebay status --http 127.0.0.1:5690      a node with another HTTP port
  forebay status --http 127.0.0.1:4590      a MemDS server, with the shards that have not reported
  forebay status --json | jq .shards[0].log";

/// Show a running node's shards, partitions, queues, WAL, cache and checkpoints
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// The server's HTTP address
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:4690", value_parser = address::reachable)]
    http: SocketAddr,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Runs the command.
pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    let at = args.http;
    let body = Connection::with_timeout(at, TIMEOUT).and_then(|mut it| it.get("/status"));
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
    console::print(&table::render(&status));
    console::print(&role::render_colocated(&json));
    // Earlier releases do not have this page.
    let quorums = Connection::with_timeout(at, TIMEOUT).and_then(|mut it| it.get("/quorums"));
    if let Some(lines) = quorums.ok().filter(|it| !it.is_empty()) {
        console::print(&format!("\n{}", String::from_utf8_lossy(&lines)));
    }
    Ok(())
}
