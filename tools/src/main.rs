//! `forebay`: the single binary for servers and operators.
//!
//! | module | contents |
//! |---|---|
//! | [`cli`] | the commands: `node`, `admin`, `get`, `import`, `status`, `check`, `inspect`, `recover`, … |
//! | [`dev`] | `forebay dev`: a whole cluster in one process |
//! | [`copy`], [`trigger`] | long-running clients of the DynamoDB API, which they call through [`api`] |
//! | [`common`] | what several use: certificates, and the options that name an archive |
//!
//! The server itself is the crate [`forebay_server`]. Results go to standard output; progress and log messages go to
//! standard error. [`exit`] lists the exit codes.

mod api;
mod cli;
mod common;
mod copy;
mod dev;
mod trigger;

use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use forebay_core::identity::ClusterId;
use forebay_server::config::huge_pages;
use forebay_server::exit::{self, Exit, Failure};
use forebay_server::{console, identity, logging, signals};

use cli::{
    admin, archive, audit, availability, backup, canary, certs, check, data, generate, health,
    help, inspect, jobs, node, probe_disk, recover, replace_drive, simulate, status, top, transfer,
};

/// A durable, distributed key-value and document store with DynamoDB's data model.
#[derive(Debug, Parser)]
#[command(name = "forebay", version, long_version = env!("FOREBAY_LONG_VERSION"))]
struct Cli {
    #[command(subcommand)]
    command: Command,
    /// Connect only to the cluster with this id, or to its successor [default: $FOREBAY_CLUSTER_ID]
    #[arg(long, value_name = "ID", global = true)]
    expect_cluster: Option<ClusterId>,
}

#[derive(Debug, Subcommand)]
enum Command {
    Dev(Box<dev::Args>),
    Node(node::Args),
    Check(check::Args),
    ProbeDisk(probe_disk::Args),
    Health(health::Args),
    Status(status::Args),
    Top(top::Args),
    Jobs(jobs::Args),
    Availability(availability::Args),
    Canary(canary::Args),
    Admin(admin::Args),
    Audit(audit::Args),
    Tables(data::TablesArgs),
    Get(data::GetArgs),
    Put(data::PutArgs),
    Delete(data::DeleteArgs),
    Query(data::QueryArgs),
    Scan(data::ScanArgs),
    Index(data::IndexArgs),
    Ttl(data::TtlArgs),
    Tail(data::TailArgs),
    Replicas(data::replicas::Args),
    Export(transfer::ExportArgs),
    Import(transfer::ImportArgs),
    Copy(Box<copy::Args>),
    Trigger(Box<trigger::Args>),
    Archive(archive::Args),
    Backup(backup::Args),
    Restore(backup::restore::Args),
    Rollback(backup::rollback::Args),
    Certs(certs::Args),
    Generate(generate::Args),
    Inspect(inspect::Args),
    Recover(recover::Args),
    ReplaceDrive(replace_drive::Args),
    Simulate(simulate::Args),
}

const EXAMPLES: &str = "Examples:
  forebay dev                          run three nodes, with their data in ./forebay-data
  forebay health                       tell whether the cluster is well
  forebay top                          watch the cluster live
  forebay tables create users --key name:S
  forebay get users ada                read an item; see also put, query, scan and delete
  forebay check /var/lib/forebay       check that this server can run a node
  forebay probe-disk /var/lib/forebay  measure a disk
  forebay node --config forebay.toml   run a production node
  forebay generate cluster HOST…       write each server's configuration and certificates

";

const GROUPS: &help::Groups = &[
    ("Development", &["dev"]),
    ("Tables and items", &["tables", "get", "put", "delete", "query", "scan", "index", "ttl"]),
    ("Streams and regions", &["tail", "trigger", "replicas"]),
    ("Import and export", &["import", "export", "copy"]),
    ("Backups", &["backup", "restore", "rollback", "archive"]),
    ("Set up and run servers", &["generate", "certs", "check", "probe-disk", "node", "admin"]),
    ("Monitor", &["health", "status", "top", "jobs", "availability", "canary", "audit"]),
    ("Repair and debug", &["replace-drive", "recover", "inspect", "simulate"]),
];

/// All commands, with their help.
fn program() -> clap::Command {
    help::grouped(Cli::command(), GROUPS)
        .mut_subcommand("admin", |it| help::grouped(it, admin::GROUPS))
        .after_help(format!("{EXAMPLES}{}", exit::table()))
}

fn main() -> ExitCode {
    if let Some(commit) = option_env!("FOREBAY_REVISION") {
        forebay_net::operator::set_commit(commit);
    }
    let matches = program().get_matches_from(dev::translate_local_flags(std::env::args_os()));
    let cli = match Cli::from_arg_matches(&matches) {
        Ok(cli) => cli,
        Err(error) => error.exit(),
    };
    let is_little = match &cli.command {
        // Without --memory, `dev` wants a small heap rather than a fast one.
        Command::Dev(args) => Some(args.memory.is_none_or(|it| huge_pages::is_little(it.0, false))),
        Command::Node(args) => {
            match signals::ignore_hangups().and_then(|()| args.has_little_memory()) {
                Ok(is_little) => is_little,
                Err(failure) => return report(&failure),
            }
        }
        _ => None,
    };
    if let Some(is_little) = is_little {
        huge_pages::prefer(is_little);
    }
    match run(cli) {
        Ok(()) => {
            logging::wait_until_written();
            ExitCode::SUCCESS
        }
        Err(failure) => report(&failure),
    }
}

fn run(Cli { command, expect_cluster }: Cli) -> Result<(), Failure> {
    match (&command, expect_cluster) {
        (Command::Dev(_) | Command::Node(_), None) => {}
        (Command::Status(args), _) if args.connection.has_node_flag() => {
            identity::expect(expect_cluster)?
        }
        (
            Command::Dev(_)
            | Command::Node(_)
            | Command::Copy(_)
            | Command::Trigger(_)
            | Command::Status(_)
            | Command::Recover(_),
            Some(_),
        ) => {
            let message =
                "this command does not take --expect-cluster; see docs/operate/identity.md";
            return Err(Failure::new(Exit::Usage, message));
        }
        _ => identity::expect(expect_cluster)?,
    }
    match command {
        Command::Dev(args) => dev::run(*args),
        Command::Node(args) => node::run(&args),
        Command::Check(args) => check::run(&args),
        Command::ProbeDisk(args) => probe_disk::run(&args),
        Command::Health(args) => health::run(&args),
        Command::Status(args) => status::run(&args),
        Command::Jobs(args) => jobs::run(&args),
        Command::Top(args) => top::run(&args),
        Command::Availability(args) => availability::run(&args),
        Command::Canary(args) => canary::run(args),
        Command::Admin(args) => admin::run(&args),
        Command::Audit(args) => audit::run(&args),
        Command::Tables(args) => data::tables(&args),
        Command::Get(args) => data::get(&args),
        Command::Put(args) => data::put(&args),
        Command::Delete(args) => data::delete(&args),
        Command::Query(args) => data::query(&args),
        Command::Scan(args) => data::scan(&args),
        Command::Index(args) => data::index(&args),
        Command::Ttl(args) => data::ttl(&args),
        Command::Tail(args) => data::tail(&args),
        Command::Replicas(args) => data::replicas::run(&args),
        Command::Export(args) => transfer::export(&args),
        Command::Import(args) => transfer::import(&args),
        Command::Copy(args) => copy::run(&args),
        Command::Trigger(args) => trigger::run(*args),
        Command::Archive(args) => archive::run(&args),
        Command::Backup(args) => backup::run(&args),
        Command::Restore(args) => backup::restore::run(&args),
        Command::Rollback(args) => backup::rollback::run(&args),
        Command::Certs(args) => certs::run(&args),
        Command::Generate(args) => generate::run(&args, program()),
        Command::Inspect(args) => inspect::run(&args),
        Command::Recover(args) => recover::run(&args),
        Command::ReplaceDrive(args) => replace_drive::run(&args),
        Command::Simulate(args) => simulate::run(&args),
    }
}

/// Prints the message and returns the exit code.
fn report(failure: &Failure) -> ExitCode {
    if logging::is_started() {
        tracing::error!("{}", failure.message);
        logging::wait_until_written();
    } else {
        console::note(&failure.message);
    }
    ExitCode::from(failure.exit as u8)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check_options(command: &clap::Command) {
        let (name, flags) = (command.get_bin_name().unwrap(), command.get_arguments());
        let flags = Vec::from_iter(flags.filter_map(clap::Arg::get_long));
        // The folder of certificates is the first argument of `certs`.
        let has_certificates = flags.contains(&"certificates") || name == "forebay certs";
        assert_eq!(flags.contains(&"node"), has_certificates, "{name}");
        let is_listing = ["list", "describe"].contains(&command.get_name());
        assert!(!is_listing || flags.contains(&"json"), "{name} lacks --json");
        command.get_subcommands().filter(|it| it.get_name() != "help").for_each(check_options);
    }

    #[test]
    fn each_command_with_certificates_takes_node_and_each_listing_takes_json() {
        let mut program = program();
        program.build();
        program.get_subcommands().filter(|it| it.get_name() != "help").for_each(check_options);
    }
}
