//! `health`: one verdict on the whole cluster.
//!
//! ```text
//!   nodes' views, /status, /metrics, jobs, moves, quorums ──► facts ──► findings, worst first ──► one screen
//! ```

mod facts;
mod findings;
#[cfg(test)]
mod tests;

use std::path::PathBuf;

use forebay_core::plural::counted;
use forebay_server::availability::printable;
use forebay_server::console;
use forebay_server::exit::{self, Exit, Failure};
use serde_json::json;

use crate::cli::connection::Connection;
use facts::Facts;
use findings::{Finding, Severity};

/// Findings of one kind that the screen shows, so that a lost zone's nodes hide nothing else.
const SHOWN_PER_KIND: usize = 3;

const EXAMPLES: &str = "Examples:
  forebay health                         the local node's cluster
  forebay health --node 10.0.0.1:4700,10.0.0.2:4700 --json
  forebay health --bundle report.json    also write a file for a bug report

The exit code is 0 if the cluster is well, 25 if there are only warnings, and 26 if something is critical. The command
also reads each node's HTTP port. The bundle has names, addresses, statistics and metrics, but no secrets and no items.";

/// Tell whether the cluster is well, and otherwise what is wrong and what to do
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Write all that the nodes have reported to this file
    #[arg(long, value_name = "FILE")]
    bundle: Option<PathBuf>,
    /// Print all findings as JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connection: Connection,
}

/// Runs the command.
pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    args.connection.use_operator_certificate()?;
    let facts = Facts::gather(args.connection.nodes())?;
    let findings = findings::of(&facts);
    console::print_listing(args.json, &findings, || render(&findings, facts.nodes.len()));
    if let Some(path) = &args.bundle {
        let bundle = json!({"command": env!("FOREBAY_LONG_VERSION"), "findings": findings, "cluster": facts});
        std::fs::write(path, format!("{bundle:#}\n")).map_err(exit::of_file(path))?;
    }
    match findings.first().map(|it| it.severity) {
        None => Ok(()),
        Some(Severity::Warning) => Err(Failure::new(Exit::Warnings, "the cluster needs attention")),
        Some(Severity::Critical) => Err(Failure::new(Exit::Unwell, "the cluster needs action now")),
    }
}

fn render(findings: &[Finding], nodes: usize) -> String {
    if findings.is_empty() {
        return format!("OK        No problem was found on {}.\n", counted(nodes, "node"));
    }
    let mut text = String::new();
    for alike in findings.chunk_by(|a, b| (a.severity, a.kind) == (b.severity, b.kind)) {
        let label = match alike[0].severity {
            Severity::Critical => "CRITICAL",
            Severity::Warning => "WARNING",
        };
        let (shown, more) = alike.split_at(alike.len().min(SHOWN_PER_KIND));
        for finding in shown {
            text +=
                &format!("{label:<10}{}\n", finding.text.trim_end().replace('\n', "\n          "));
        }
        if !more.is_empty() {
            text += &format!("{:10}and {} more like these; --json lists all\n", "", more.len());
        }
    }
    printable(&text)
}
