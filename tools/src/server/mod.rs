//! `forebay node`: runs a node, a router, a MemDS server or a GAC server from a configuration file.
//!
//! | module | job |
//! |---|---|
//! | [`config`] | the configuration file and its samples |
//! | [`preflight`], [`clock_source`], `directory_check`, [`dm_crypt`], [`huge_pages`], `split_brain` | checks and preparations at startup |
//! | [`lifecycle`] | opens the data directories, prints the ready line, handles signals, stops |
//! | [`standalone`], `cluster_node`, `stateless`, `colocated` | the kinds of server, each a [`lifecycle::Running`] |
//! | `archive`, `indexer`, `background` | each node's threads for the archive, and for indexes, streams and TTL |
//! | [`canary`], `overview`, `readiness` | availability as clients see it; the operator port's HTML page; its `/ready` |
//! | `locate`, `rejoin` | new addresses; automatic rejoin after a lost directory |
//! | `succession` | stops the nodes of a cluster that a recovery has replaced |
//! | [`warnings`], `systemd`, `shutdown` | periodic warnings, the watchdog, the wait before a stop |

mod archive;
mod background;
pub(crate) mod canary;
pub(crate) mod clock_source;
pub(crate) mod cluster_node;
mod colocated;
pub(crate) mod config;
mod directory_check;
pub(crate) mod dm_crypt;
pub(crate) mod huge_pages;
mod indexer;
pub(crate) mod lifecycle;
mod locate;
mod overview;
pub(crate) mod preflight;
mod readiness;
mod rejoin;
mod shutdown;
mod split_brain;
pub(crate) mod standalone;
mod stateless;
mod succession;
mod systemd;
pub(crate) mod warnings;

use std::path::PathBuf;

use crate::common::address::{UNRESOLVED, await_names};
use crate::common::exit::{Exit, Failure};
use crate::common::logging::{self, Format};
use crate::common::{console, identity};
use config::roles::{self, Role};
use config::samples::{self, RoleName};
use config::{NodeFile, ports};
use lifecycle::{Supervisor, run_node};

const EXAMPLES: &str = "Examples:
  forebay node --print-sample-config > forebay.toml    every key, with its default and meaning
  forebay probe-disk /var/lib/forebay                  once, before the first start
  forebay node --config forebay.toml

The smallest configuration is one line: data = \"/var/lib/forebay\"

A configuration with role = \"router\", \"memds\" or \"gac\" runs only that server:
  forebay node --print-sample-config router > router.toml";

/// What a file describes.
pub(crate) enum Configured {
    /// A node.
    Node(Box<NodeFile>),
    /// A router, MemDS or GAC server, with the names of the servers that it starts from.
    Role(Box<Role>, Vec<String>),
}

/// Run a node, or a router, MemDS or GAC server, configured by a file
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// The configuration, in TOML
    #[arg(long, value_name = "FILE", required_unless_present = "print_sample_config")]
    config: Option<PathBuf>,
    /// Let a data directory that was restored from a backup take part in the cluster, although not
    /// all other nodes have confirmed that it is this node's newest state, announce a new address, and keep its folder in the archive
    #[arg(long)]
    accept_copy: bool,
    /// Print a configuration with every key, and exit
    #[arg(long, value_name = "ROLE", value_enum, num_args = 0..=1, default_missing_value = "node")]
    print_sample_config: Option<RoleName>,
    /// The format of the log on standard error [default: log_format in the configuration, or text]
    #[arg(long, value_name = "FORMAT", value_enum)]
    log_format: Option<Format>,
}

impl Args {
    /// The memory that the configuration names, if it can be read; [`Args::resolve`] says why not. The only error is a
    /// name that does not resolve in time.
    pub(crate) fn memory_bytes(&self) -> Result<Option<u64>, Failure> {
        let Some(path) = self.config.as_ref().filter(|_| self.print_sample_config.is_none()) else {
            return Ok(None);
        };
        match await_names(|| config::read(path)) {
            Err(failure) if failure.message.contains(UNRESOLVED) => Err(failure),
            read => Ok(read.ok().map(|file| file.node.memory_bytes)),
        }
    }

    /// Reads the configuration and starts logging. Returns None after printing a sample instead.
    pub(crate) fn resolve(&self) -> Result<Option<Configured>, Failure> {
        match &self.config {
            Some(path) if self.print_sample_config.is_none() => {
                if let Some(format) = self.log_format {
                    logging::begin(format)?;
                }
                if let Some((role, format)) = await_names(|| roles::read(path))? {
                    logging::begin(self.log_format.unwrap_or(format))?;
                    return Ok(Some(Configured::Role(Box::new(role), roles::read_names(path)?)));
                }
                let mut file = await_names(|| config::read(path))?;
                logging::begin(self.log_format.unwrap_or(file.log_format))?;
                file.node.accept_copy = self.accept_copy;
                file.node.recalls_clock = true;
                file.node.encryption = file.encryption.load(&file.node.data_dirs())?;
                Ok(Some(Configured::Node(Box::new(file))))
            }
            _ => {
                console::print(&samples::sample(
                    self.print_sample_config.unwrap_or(RoleName::Node),
                ));
                Ok(None)
            }
        }
    }
}

/// Runs the node and the roles that its file describes.
pub(crate) fn run(file: NodeFile) -> Result<(), Failure> {
    if let Some(problem) = ports::overlap(&ports::of_node(&file.node, &file.colocated)) {
        return Err(Failure::new(Exit::PortTaken, problem));
    }
    file.planned.log();
    let start_node =
        if file.node.cluster.is_some() { cluster_node::start } else { standalone::start };
    run_node(file.node, file.archive, Supervisor::of_process()?, |config, directory| {
        let node = start_node(config.clone(), directory)?;
        identity::use_guard(node.nodes()[0].guard().clone());
        Ok(colocated::add_roles(node, config, file.colocated))
    })
}
