//! `node`: runs a [server](forebay_server::node), or prints a sample configuration.

use std::path::PathBuf;

use forebay_core::message::ErrorCause;
use forebay_server::address::await_names;
use forebay_server::config::samples::{RoleName, sample};
use forebay_server::exit::Failure;
use forebay_server::logging::Format;
use forebay_server::{config, console, node};
use rustix::fs::Mode;
use rustix::process::umask;

const EXAMPLES: &str = "Examples:
  forebay node --print-sample-config > forebay.toml    every key, with its meaning
  forebay probe-disk /var/lib/forebay                  once, before the first start
  forebay node --config forebay.toml

The smallest configuration is one line: data = \"/var/lib/forebay\"

A configuration with role = \"router\", \"memds\" or \"gac\" runs only that server:
  forebay node --print-sample-config router > router.toml";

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
    /// Upgrade a node whose cluster has not finished the upgrade to release 0.5.0. Stop all nodes first, and start
    /// each once with this flag. There is no rollback afterwards
    #[arg(long)]
    offline_upgrade: bool,
    /// Print a configuration with every key, and exit
    #[arg(long, value_name = "ROLE", value_enum, num_args = 0..=1, default_missing_value = "node")]
    print_sample_config: Option<RoleName>,
    /// The format of the log on standard error [default: log_format in the configuration, or text]
    #[arg(long, value_name = "FORMAT", value_enum)]
    log_format: Option<Format>,
}

impl Args {
    /// None if the configuration cannot be read; [`run`] says why. The only error is a
    /// name that does not resolve in time.
    pub(crate) fn has_little_memory(&self) -> Result<Option<bool>, Failure> {
        let Some(path) = self.config.as_ref().filter(|_| self.print_sample_config.is_none()) else {
            return Ok(None);
        };
        match await_names(|| config::read(path)) {
            Err(failure) if failure.cause == ErrorCause::Unresolved => Err(failure),
            read => Ok(read.ok().map(|file| !file.planned.has_fast_heap)),
        }
    }
}

pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    if let (Some(path), None) = (&args.config, args.print_sample_config) {
        // A node's archive and exports hold items, and a library creates their files.
        umask(umask(Mode::RWXO) | Mode::RWXO);
        let Args { accept_copy, offline_upgrade, .. } = *args;
        return node::run(path, args.log_format, node::Consent { accept_copy, offline_upgrade });
    }
    console::print(&sample(args.print_sample_config.unwrap_or(RoleName::Node)));
    Ok(())
}
