//! `forebay node`: runs a node, a router, a MemDS server or a GAC server from a configuration file.
//!
//! | module | job |
//! |---|---|
//! | [`preflight`], [`clock_source`], `directory_check`, `split_brain` | checks and preparations at startup |
//! | [`lifecycle`] | opens the data directories, prints the ready line, handles signals, stops |
//! | [`standalone`], `cluster_node`, `stateless`, `colocated` | the kinds of server, each a [`lifecycle::Running`] |
//! | `archive`, `table_services`, `background` | each node's threads for the archive, and for the other background services |
//! | [`canary`], `overview`, `readiness` | availability as clients see it; the operator port's HTML page; its `/ready` |
//! | `locate`, `rejoin` | new addresses; automatic rejoin after a lost directory |
//! | `succession` | stops the nodes of a cluster that a recovery has replaced |
//! | [`warnings`], `systemd`, `shutdown` | periodic warnings, the watchdog, the wait before a stop |
//! | `stop_watchdog` | ends a node whose disk hangs after a stop signal |

mod access_upkeep;
mod archive;
mod background;
pub mod canary;
pub mod clock_source;
pub mod cluster_node;
mod colocated;
mod directory_check;
pub mod lifecycle;
mod locate;
mod overview;
pub mod preflight;
mod readiness;
mod rejoin;
mod shutdown;
mod split_brain;
pub mod standalone;
mod stateless;
mod stop_watchdog;
mod succession;
mod systemd;
mod table_services;
pub mod warnings;

use std::path::Path;

use crate::address::await_names;
use crate::config::edits::LoadedFile;
use crate::config::{self, ports, roles};
use crate::exit::{Exit, Failure};
use crate::identity;
use crate::logging::{self, Format};
use lifecycle::{Supervisor, run_node};

/// What the operator has allowed a node for this start.
#[derive(Clone, Copy, Debug)]
pub struct Consent {
    /// `--accept-copy`.
    pub accept_copy: bool,
    /// `--offline-upgrade`.
    pub offline_upgrade: bool,
}

/// Runs the server that the file describes, until a signal or a failure. `log_format` overrides the file's.
pub fn run(path: &Path, log_format: Option<Format>, consent: Consent) -> Result<(), Failure> {
    log_format.map(logging::begin).transpose()?;
    if let Some((role, format)) = await_names(|| roles::read(path))? {
        logging::begin(log_format.unwrap_or(format))?;
        return role.run(roles::read_names(path)?, LoadedFile::read(path)?);
    }
    let mut file = await_names(|| config::read(path))?;
    logging::begin(log_format.unwrap_or(file.log_format))?;
    if !consent.offline_upgrade {
        cluster_node::check_version(&file.node)?;
    }
    let loaded = LoadedFile::read(path)?;
    file.node.file_settings = file.settings;
    file.node.accept_copy = consent.accept_copy;
    file.node.doubts_clock_jumps = true;
    file.node.encryption = file.encryption.load(&file.node.data_dirs())?;
    if let Some(problem) = ports::overlap(&ports::of_node(&file.node, &file.colocated)) {
        return Err(Failure::new(Exit::PortTaken, problem));
    }
    file.planned.log();
    let start_node =
        if file.node.cluster.is_some() { cluster_node::start } else { standalone::start };
    let supervisor = Supervisor { file: Some(loaded), ..Supervisor::of_process()? };
    run_node(file.node, file.archive, supervisor, |config, directory| {
        let node = start_node(config.clone(), directory)?;
        identity::use_guard(node.nodes()[0].guard().clone());
        Ok(colocated::add_roles(node, config, file.colocated))
    })
}
