//! `generate`: writes files for other programs.
//!
//! | output | generated from |
//! |---|---|
//! | Grafana dashboard, Prometheus alerts | the table of metrics, [`forebay_net::metrics`] |
//! | each server's configuration and certificates | the hosts of a new cluster, or another server's file |
//! | the systemd unit's drop-in | the directories in a node's configuration |
//! | man pages, shell completions | the commands and their help |
//!
//! So the files cannot name a metric or an option that does not exist.

pub(crate) mod alerts;
mod cluster;
mod dashboard;
mod drop_in;
mod metrics;
mod node;

use std::io::Write as _;
use std::path::{Path, PathBuf};

use clap_complete::Shell;
use forebay_server::exit::{Exit, Failure};
use forebay_server::{console, key_file};

use crate::common::certs::folders;

const EXAMPLES: &str = "Examples:
  forebay generate cluster 10.0.0.1 10.0.0.2 10.0.0.3   then run the commands that it prints
  forebay generate node 10.0.0.4                        later, for a further server
  forebay generate drop-in                              on a server, after a change of its directories
  forebay generate key cluster/certificates/cluster-key --rotate    add a new cluster key
  forebay generate prometheus 10.0.0.1:4690 10.0.0.2:4690 10.0.0.3:4690 > prometheus.yml
  forebay generate alerts > forebay-alerts.yml          in the same directory
  forebay generate dashboard > forebay.json             for Grafana: Dashboards, New, Import
  forebay generate completions bash > /etc/bash_completion.d/forebay";

/// Generate cluster configurations, monitoring files, man pages and shell completions
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(subcommand)]
    what: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// The configuration and the certificates of each server of a new cluster
    Cluster(cluster::Args),
    /// The configuration and the certificate of a further server of that cluster
    Node(node::Args),
    /// The systemd drop-in that lets this server's node use its drives and other directories
    DropIn(drop_in::Args),
    /// A key file for an existing cluster, which encrypts its archive and secrets
    Key {
        /// The file to create
        file: PathBuf,
        /// Add a new key to the existing file
        #[arg(long)]
        rotate: bool,
        /// Keep reading the unencrypted objects of an existing archive; whoever can write to its store can then forge
        /// objects
        #[arg(long, conflicts_with = "rotate")]
        accept_unencrypted: bool,
    },
    /// A Prometheus configuration that scrapes these servers
    Prometheus {
        /// Each server's HTTP address (`http` in its configuration)
        #[arg(value_name = "HOST:PORT", default_value = "127.0.0.1:4690")]
        targets: Vec<String>,
    },
    /// Alert rules for Prometheus
    Alerts,
    /// A dashboard for Grafana
    Dashboard,
    /// Man pages, one for each command
    Man {
        /// The output directory
        #[arg(value_name = "DIR")]
        to: PathBuf,
    },
    /// Shell completions
    Completions {
        /// The shell
        shell: Shell,
    },
}

/// Runs the command. `program` describes the whole command line, for man pages and completions.
pub(crate) fn run(args: &Args, mut program: clap::Command) -> Result<(), Failure> {
    match &args.what {
        Command::Cluster(args) => console::print(&cluster::write(args)?),
        Command::Node(args) => console::print(&node::write(args)?),
        Command::DropIn(args) => console::print(&drop_in::write(args)?),
        Command::Key { file, rotate, accept_unencrypted } => {
            console::print(&key(file, *rotate, *accept_unencrypted)?)
        }
        Command::Prometheus { targets } => console::print(&alerts::prometheus(targets)),
        Command::Alerts => console::print(&alerts::rules()),
        Command::Dashboard => console::print(&dashboard::json()),
        Command::Man { to } => return man(program, to),
        Command::Completions { shell } => {
            let mut out = Vec::new();
            clap_complete::generate(*shell, &mut program, "forebay", &mut out);
            let _ = std::io::stdout().write_all(&out);
        }
    }
    Ok(())
}

fn key(file: &Path, rotates: bool, accepts_unencrypted: bool) -> Result<String, Failure> {
    if rotates { key_file::rotate(file) } else { key_file::create(file, accepts_unencrypted) }?;
    if rotates {
        folders::update_keys(file)?;
    }
    if !rotates && !accepts_unencrypted {
        console::note(
            "this file makes unencrypted objects unreadable. If the cluster has an archive already, add the line \
             `accept-unencrypted`, and remove it once you have moved the archive to a new URL",
        );
    }
    let id = key_file::read(file)?.ids().pop().expect("a key file has a key");
    Ok(format!(
        "Wrote the cluster key {id} to {}.\n{}\n\
         Then copy it to every server, name it as key_file in [encryption], and restart the nodes one by one.\n\
         `forebay admin encryption` shows when the key is active.\n",
        file.display(),
        key_file::WARNING
    ))
}

fn man(program: clap::Command, to: &Path) -> Result<(), Failure> {
    let write = || {
        std::fs::create_dir_all(to)?;
        clap_mangen::generate_to(program, to)
    };
    write().map_err(|error| Failure::new(Exit::Other, format!("{}: {error}", to.display())))
}
