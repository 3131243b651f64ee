//! `status`: fetches a running server's `/status` and formats it.

mod get;
mod moves;
mod role;
mod table;

use std::net::SocketAddr;

use forebay_net::operator::status::NodeStatus;

pub(crate) use moves::render_moves;
pub(crate) use table::block;

use crate::common::exit::{Exit, Failure};
use crate::common::{address, console};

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
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:4690", value_parser = address::parse)]
    http: SocketAddr,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Runs the command.
pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    let body = get::get(args.http, "/status")?;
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
        let at = args.http;
        Failure::new(
            Exit::Unreachable,
            format!("{at} responds, but is not a Forebay node: {error}"),
        )
    })?;
    console::print(&table::render(&status));
    console::print(&role::render_colocated(&json));
    Ok(())
}
