//! `admin can-stop`: whether every group can do without some nodes and their data.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use forebay_core::message::ErrorCause;
use forebay_core::plural::counted;
use forebay_server::exit::{Exit, Failure};
use forebay_server::{console, redundancy};

use super::cluster_changes::find;
use super::drain::cluster_around;
use crate::cli::connection::Connection;
use crate::common::parse_seconds;

const EXAMPLES: &str = "Examples:
  forebay admin can-stop 10.0.0.3:4700 --wait && ssh 10.0.0.3 systemctl restart forebay
  forebay admin can-stop 10.0.0.3:4700 10.0.0.6:4700              a whole zone
  forebay admin can-stop 10.0.0.3:4700 --node 10.0.0.1:4700       before you erase a node that is down

The exit code is 0 if every group with a replica on these nodes has, on other nodes, a quorum that is caught up and
includes a full copy. Otherwise it is 24. The command reserves nothing, so run one rolling procedure at a time.";

const LINES_MAX: usize = 10;

/// Check that stopping these nodes, or losing their data, costs no group its quorum or its last full copy
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct Args {
    /// Each node's client address or id, separated by spaces or commas
    #[arg(required = true, num_args = 1.., value_name = "NODE", value_delimiter = ',')]
    nodes: Vec<String>,
    /// Wait until the nodes can stop
    #[arg(long)]
    wait: bool,
    /// Check for the last time after this long, such as 90s, 15min or 2h
    #[arg(long, value_name = "TIME", requires = "wait", value_parser = |it: &str| parse_seconds(it, 30 * 86_400))]
    timeout: Option<u32>,
}

pub(super) fn run(args: &Args, connection: &Connection) -> Result<(), Failure> {
    let deadline = args.timeout.map(|it| Instant::now() + Duration::from_secs(it.into()));
    let (mut shown, mut has_responded) = (String::new(), false);
    loop {
        let begun = Instant::now();
        let Err(failure) = check(args, connection) else { break };
        has_responded |= failure.exit == Exit::CannotStop;
        // A refused connection fails at once, but a node that stalls, or restarts during a long wait, does not end it.
        let may_pass = failure.exit == Exit::CannotStop
            || failure.cause == ErrorCause::Stalled
            || (failure.exit == Exit::Unreachable && has_responded);
        if !args.wait || !may_pass || deadline.is_some_and(|it| Instant::now() >= it) {
            return Err(failure);
        }
        if failure.message != shown {
            console::note(&failure.message);
            shown = failure.message;
        }
        let left =
            deadline.map_or(Duration::MAX, |it| it.saturating_duration_since(Instant::now()));
        std::thread::sleep(begun.elapsed().max(Duration::from_secs(1)).min(left));
    }
    console::print(&format!(
        "{} can stop: every group with a replica there keeps a quorum and a full copy\n",
        args.nodes.join(", ")
    ));
    Ok(())
}

fn check(args: &Args, connection: &Connection) -> Result<(), Failure> {
    let (_, list) = cluster_around(&args.nodes[0], connection)?;
    let place = |name: &String| {
        let unknown = format!("the cluster has no node {name}; see `forebay admin nodes`");
        list.place_of(&find(&list, name)?).ok_or(Failure::new(Exit::Usage, unknown))
    };
    let places = args.nodes.iter().map(place).collect::<Result<BTreeSet<_>, _>>()?;
    let sources = redundancy::sources(&list);
    let mut lines = redundancy::check(&list, &sources, |it| it.against_stopping(&places)).lines();
    if lines.is_empty() {
        return Ok(());
    }
    if lines.len() > LINES_MAX {
        let more = lines.split_off(LINES_MAX).len();
        lines.push(format!("and {}", counted(more, "more reason")));
    }
    let message = format!(
        "{} cannot stop now:\n  {}\nStart the nodes that are down, check `forebay admin nodes` for stalled ones, \
         wait for the rebuilds in `forebay admin groups`, or name fewer nodes.",
        args.nodes.join(", "),
        lines.join("\n  ")
    );
    Err(Failure::new(Exit::CannotStop, message))
}
