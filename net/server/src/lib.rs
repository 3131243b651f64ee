//! Turns a configuration file into a running node, router, MemDS or GAC server. Start at [`node::run`].
//!
//! | module | job |
//! |---|---|
//! | [`node`] | startup, the main loop, the threads of the background services, shutdown |
//! | [`config`] | the configuration file and its samples |
//! | [`admin_client`], [`identity`] | requests of operators and services to a cluster; the cluster that they may use |
//! | [`availability`], [`jobs`], [`latencies`], [`redundancy`] | summaries of a cluster, for the operator port and for commands |
//! | [`archive`] | an archive's location and credentials |
//! | [`dev_cluster_file`], [`disk_profile`], [`key_file`], [`superseded`] | small files that commands write and nodes read |
//! | [`address`], [`names`], [`dm_crypt`] | addresses, DNS, encrypted devices |
//! | [`exit`], [`console`], [`logging`], [`signals`] | the process's exit codes, output and signals |

pub mod address;
pub mod admin_client;
pub mod archive;
pub mod availability;
pub mod config;
pub mod console;
pub mod dev_cluster_file;
pub mod disk_profile;
pub mod dm_crypt;
pub mod exit;
pub mod identity;
pub mod issuer_keys;
pub mod jobs;
pub mod key_file;
pub mod latencies;
pub mod logging;
pub mod names;
pub mod node;
pub mod redundancy;
pub mod signals;
pub mod superseded;
