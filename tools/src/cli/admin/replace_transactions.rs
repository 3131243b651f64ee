//! `admin replace-transactions`: replaces the table of transactions although its nodes are running.

use forebay_net::admin::AdminCommand;
use forebay_server::admin_client::{Cluster, describe, resolve};
use forebay_server::console;
use forebay_server::exit::{Exit, Failure};

use crate::cli::connection::Connection;

/// Replace the internal table of transactions after it has lost data on nodes that still run
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Confirm that transactions fail for over ten minutes
    #[arg(long)]
    yes: bool,
}

pub(super) fn run(args: &Args, connection: &Connection) -> Result<(), Failure> {
    if !args.yes {
        let message = "this would reject transactions for over ten minutes (`admin recover` does not): add --yes to confirm";
        return Err(Failure::new(Exit::NotAgreed, message));
    }
    let node = resolve(connection.any_node())?;
    let cluster = Cluster::around(node, describe(node)?.topology.as_ref());
    cluster.submit(&AdminCommand::ReplaceTransactions)?;
    console::print(&format!(
        "The cluster is replacing the table. `forebay tables describe {}` shows what it waits for.\n",
        forebay_core::transaction::HOME_TABLE
    ));
    Ok(())
}
