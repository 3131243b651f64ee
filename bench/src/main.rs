//! forebay-bench: a load generator that measures every store with the same workloads and the same
//! clock.
//!
//! A module imports only from its own row and from the rows below:
//!
//! | layer | modules |
//! |---|---|
//! | command line | `cli` |
//! | one module per command | `compare`, `diff`, `disturb`, `engines`, `failover`, `features`, `figures`, `floor`, `gameday`, `heal`, `idle`, `memds`, `replication`, `selftest`, `spawn` (`run --spawn`), `transfers` |
//! | what all experiments on clusters share | `runner` |
//! | `load`, `run` and `verify-ledger`, which other commands reuse | `run` (with remote `workers`) |
//! | results, and the stores under test | `report`, `environment`, `fleet` (starts and stops stores) |
//! | load generation | `args`, `generator` (a thread and an io_uring per core) |
//! | what to send, and in which protocol | `workload`, `protocols` |
//! | basics | `amount`, `error`, `interrupt`, `sys`, `url` |
//!
//! With a fixed rate, latency counts from the intended start. A closed loop is labelled as such.
//! Failures never count as latencies. The tool watches its own CPU use, and every report contains
//! what is needed to repeat the run.

#[cfg(test)]
mod allocations;
mod amount;
mod args;
mod cli;
mod compare;
mod diff;
mod disturb;
mod engines;
mod environment;
mod error;
mod failover;
mod features;
mod figures;
mod fleet;
mod floor;
mod gameday;
mod generator;
mod heal;
mod idle;
mod interrupt;
mod memds;
mod protocols;
mod replication;
mod report;
mod run;
mod runner;
mod selftest;
mod spawn;
mod sys;
mod transfers;
mod url;
mod workload;

use std::process::ExitCode;

use clap::Parser as _;
use forebay_core::calendar;

use args::RunArgs;
use cli::{Cli, Command};
use error::BenchError;

fn main() -> ExitCode {
    let ended = match Cli::parse().command {
        Command::Load(args) => run::load(&args),
        Command::Run(args) => run_workload(&args),
        Command::Worker(args) => run::workers::worker(&args),
        Command::Floor(args) => floor::run_floor(&args).map_err(Into::into),
        Command::Compare(args) => compare::compare(&args),
        Command::ServePage(args) => figures::serve_page(&args),
        Command::ControlRouter(args) => figures::control_router::control_router(&args),
        Command::Figures(args) => figures::figures(&args),
        Command::Picture(args) => figures::picture::picture(&args),
        Command::Engines(args) => engines::engines(&args),
        Command::Failover(args) => failover::failover(&args),
        Command::Gameday(args) => gameday::gameday(&args),
        Command::Transfers(args) => transfers::transfers(&args),
        Command::Replication(args) => replication::replication(&args),
        Command::Heal(args) => heal::heal(&args),
        Command::Disturb(args) => disturb::disturb(&args),
        Command::Features(args) => features::features(&args),
        Command::Idle(args) => idle::idle(&args),
        Command::Memds(args) => memds::memds(&args),
        Command::Diff(args) => diff::diff(&args),
        Command::SelfTest(args) => selftest::self_test(&args),
        Command::VerifyLedger(args) => run::verify_ledger(&args),
    };
    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("forebay-bench: {error}");
            ExitCode::from(error.exit_code())
        }
    }
}

/// `forebay-bench run`, in its three modes.
fn run_workload(args: &RunArgs) -> Result<(), BenchError> {
    fleet::process::end_all_on_interrupt()?;
    match (args.spawn, args.find.p99_us) {
        (true, _) => spawn::run(args),
        (false, Some(limit_us)) => run::find_rate::find_rate(args, limit_us),
        (false, None) => run::run_once(args),
    }
}
