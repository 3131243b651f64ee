//! `features`: the CPU time of every feature through the DynamoDB API, the Rust client and the commands.
//!
//! ```text
//!   section ── starts `forebay dev` ──► Lab ── requests, a job or a command ──► Meter ──► Row
//! ```
//!
//! Each row names its *floor*, the simplest operation that moves the same data, or the same operation on a tenth of the
//! input. A large ratio shows where to profile next.

mod api;
mod bulk;
mod derived;
mod inputs;
mod items;
mod lab;
mod meter;
mod native;
mod reads;
mod report;
mod tables;

use std::path::PathBuf;
use std::time::Duration;

use clap::ValueEnum as _;

use crate::amount::{count, millis};
use crate::error::BenchError;
use crate::fleet::{self, Place};
use crate::runner::{Host, Runner};
use lab::Lab;
use report::Results;

/// `forebay-bench features`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct FeaturesArgs {
    /// The sections to measure [default: all]
    #[arg(long, value_name = "SECTION,…", value_delimiter = ',')]
    only: Vec<Section>,
    /// Items in the large input of bulk work; the small input has a tenth of them
    #[arg(long, default_value_t = 30_000, value_parser = count(300..=10_000_000))]
    items: u64,
    /// The server's CPU time for each of a row's three rounds of requests
    #[arg(long, value_name = "MILLISECONDS", default_value_t = 150, value_parser = millis(1..=60_000))]
    round: u64,
    /// Measure this `forebay` binary instead of the one beside this tool
    #[arg(long, value_name = "PATH", value_parser = fleet::program)]
    forebay: Option<PathBuf>,
    /// Parent of the temporary data directories
    #[arg(long, value_name = "DIR", default_value = ".")]
    data_dir: PathBuf,
    /// Write features.md and features.json into DIR
    #[arg(long, value_name = "DIR")]
    report: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Section {
    /// Put, Get and Update of items of many shapes
    Items,
    /// Queries, batches, transactions and PartiQL
    Reads,
    /// The Rust client
    Native,
    /// Indexes, streams, TTL and vectors
    Derived,
    /// Many tables
    Tables,
    /// Scans, files, the archive and a restart
    Bulk,
}

/// `forebay-bench features`.
pub(crate) fn features(args: &FeaturesArgs) -> Result<(), BenchError> {
    let runner = Runner::start(0, args.report.as_deref())?;
    let place = Place { program: args.forebay.clone(), ..Place::at(&args.data_dir, None) };
    let mut rows = Vec::new();
    let is_chosen = |it: &&Section| args.only.is_empty() || args.only.contains(it);
    for section in Section::value_variants().iter().filter(is_chosen) {
        let archived = *section == Section::Bulk;
        let mut lab = Lab::start(&runner, &place, Duration::from_millis(args.round), archived)?;
        match section {
            Section::Items => items::measure(&mut lab),
            Section::Reads => reads::measure(&mut lab),
            Section::Native => native::measure(&mut lab),
            Section::Derived => derived::measure(&mut lab, args.items),
            Section::Tables => tables::measure(&mut lab, args.items / 30),
            Section::Bulk => bulk::measure(&mut lab, args.items),
        }?;
        rows.extend(lab.into_rows());
    }
    let results = Results::new(Host::here(&args.data_dir), rows);
    runner.report("features", &results.markdown(), &results)
}
