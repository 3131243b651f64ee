//! `admin accept-time`: lets data expire by the time to which the cluster's clocks have jumped.

use std::time::{Duration, UNIX_EPOCH};

use forebay_net::admin::{AdminAnswer, AdminCommand};
use forebay_server::admin_client::{ask_all, describe, resolve, unexpected};
use forebay_server::console;
use forebay_server::exit::{Exit, Failure};

use crate::cli::connection::Connection;

/// Accept the time after the clocks have jumped, so that TTL and retention follow it
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Confirm that the time is right, and that data may expire by it
    #[arg(long)]
    yes: bool,
}

pub(super) fn run(args: &Args, connection: &Connection) -> Result<(), Failure> {
    let contact = resolve(connection.any_node())?;
    let nodes = match describe(contact)?.topology {
        Some(list) => list.nodes.iter().filter(|it| !it.is_gone()).map(|it| it.native[0]).collect(),
        None => vec![contact],
    };
    let (mut greatest, mut failures) = (None::<(i64, u64)>, Vec::new());
    let answers = ask_all(&nodes, &AdminCommand::Time { accept: args.yes });
    for (node, answer) in nodes.iter().zip(answers) {
        match answer {
            Ok(AdminAnswer::Time { unix_millis, jump_millis }) => {
                let is_greater = greatest.is_none_or(|it| jump_millis.abs() > it.0.abs());
                if is_greater {
                    greatest = Some((jump_millis, unix_millis));
                }
            }
            Ok(_) => failures.push(unexpected(*node)),
            Err(failure) => failures.push(failure),
        }
    }
    let Some((jump_millis, unix_millis)) = greatest else { return Err(failures.remove(0)) };
    if 2 * failures.len() >= nodes.len() {
        let Failure { exit, message, .. } = failures.remove(0);
        return Err(Failure::new(
            exit,
            format!("{message}; repeat the command when most nodes respond"),
        ));
    }
    for failure in failures {
        console::print(&format!("{}; that node will follow the others\n", failure.message));
    }
    let time = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(unix_millis));
    let size = humantime::format_duration(Duration::from_secs(jump_millis.unsigned_abs() / 1000));
    let direction = if jump_millis > 0 { "forward" } else { "backward" };
    let jump = format!("the clocks have jumped {direction} by {size}, to {time}");
    match (jump_millis, args.yes) {
        (0, _) => console::print(&format!("the time is {time}; there is no jump to accept\n")),
        (_, true) => console::print(&format!("{jump}; data now expires by that time\n")),
        (_, false) => {
            let message =
                format!("{jump}. If that time is right, add --yes: data then expires by it");
            return Err(Failure::new(Exit::NotAgreed, message));
        }
    }
    Ok(())
}
