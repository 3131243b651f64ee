//! `jobs`: the background jobs of all nodes.

mod cancel;

use forebay_server::admin_client::resolve;
use forebay_server::admin_client::survey::take_survey;
use forebay_server::archive::block_on;
use forebay_server::availability::printable;
use forebay_server::console;
use forebay_server::exit::Failure;
use forebay_server::jobs::{Jobs, cells, error_line};

use super::status::block;
use crate::cli::connection::Connection;

const EXAMPLES: &str = "Examples:
  forebay jobs                      the jobs of the local node's cluster
  forebay jobs --node 10.0.0.1:4700 --json | jq '.jobs[] | select(.stalled_seconds > 60)'
  forebay jobs cancel orders export --yes

Jobs are backfills, TTL sweeps, purges, copies, verifications, backups, restores, rollbacks, exports and imports.
A job is
listed until it is complete.";

/// Show the background jobs, with their progress and time left
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Option<Command>,
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    Cancel(cancel::Args),
}

/// Runs the command.
pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    let connection = &args.connection;
    if let Some(Command::Cancel(args)) = &args.command {
        return block_on(cancel::run(args, connection));
    }
    connection.use_operator_certificate()?;
    let jobs = Jobs::gather(&take_survey(&[resolve(connection.any_node())?])?);
    console::print_listing(args.json, &serde_json::json!(jobs), || render(&jobs));
    Ok(())
}

fn render(Jobs { jobs, omitted_jobs, problems, .. }: &Jobs) -> String {
    let mut text = String::from(match (jobs.is_empty(), problems.is_empty()) {
        (true, true) => "no job is running\n",
        (true, false) => "no job is listed, but some may be failing or unknown:\n",
        (false, _) => "",
    });
    block(&mut text, "jobs", &Jobs::COLUMNS, jobs.iter().map(cells).collect());
    text.extend((*omitted_jobs > 0).then(|| format!("  and {omitted_jobs} more\n")));
    let problems = jobs.iter().filter_map(error_line).chain(problems.iter().cloned());
    text.extend(problems.map(|problem| format!("PROBLEM   {problem}\n")));
    printable(text.trim_start())
}

#[cfg(test)]
mod tests {
    use forebay_services::scheduler::JobStatus;

    use super::*;

    #[test]
    fn the_ranges_of_all_nodes_make_one_line_with_the_slowest_ones_time() {
        let range = |table: &str, seconds_left| JobStatus {
            kind: "backfill".to_owned(),
            table: table.to_owned(),
            ranges: 1,
            share_left: 0.125,
            bytes: 1,
            bytes_per_second: 1 << 20,
            seconds_left: Some(seconds_left),
            ..JobStatus::default()
        };
        let stalled =
            JobStatus { stalled_seconds: 700, error: Some("disk full".into()), ..range("logs", 1) };
        let jobs = JobStatus::combine(vec![range("shop", 5), stalled, range("shop", 90)]);
        let text = render(&Jobs { jobs, ..Jobs::default() });
        let text = Vec::from_iter(text.split_whitespace()).join(" ");
        for words in [
            "shop backfill 75 % 2 2 MiB/s 1 min 30 s running",
            "unknown stalled for 11 min 40 s",
            "PROBLEM logs backfill: disk full",
        ] {
            assert!(text.contains(words), "{text}");
        }
    }

    #[test]
    fn an_empty_list_reassures_only_without_problems() {
        assert_eq!(render(&Jobs::default()), "no job is running\n");
        let text =
            render(&Jobs { problems: vec!["backup 1 has failed".into()], ..Jobs::default() });
        assert!(
            !text.contains("no job is running") && text.contains("PROBLEM   backup 1"),
            "{text}"
        );
    }
}
