//! `copy`: copies a table between two endpoints of the DynamoDB API, while the source is in use.
//!
//! ```text
//!   note the stream's end ─► ┌► the new records of each shard ─► one page of each scan segment ─► save ┐
//!                            └─────────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! The stream and the scan take turns. A scanned item is therefore at least as new as every record that was applied
//! before it, and later records follow it. So a scan may outlast the stream's retention, and any round may be repeated.
//!
//! | module | job |
//! |---|---|
//! | `table`, `definition` | a table's items; its indexes and settings |
//! | `shards`, `stream` | which stream shards to read, and from where; reading them |
//! | `apply`, `differences` | writing records to the target; naming what differs |
//! | `scan` | the passes over a table, and their pace |
//! | `state` | what a killed copy resumes from |
//! | `rounds` | the loop above, and what it tells the user |

mod apply;
mod definition;
mod differences;
mod rounds;
mod scan;
mod shards;
mod state;
mod stream;
mod table;

use std::path::PathBuf;

use forebay_server::archive::block_on;
use forebay_server::console;
use reqwest::Url;
use xxhash_rust::xxh3::xxh3_64;

use crate::api::endpoint::{self, Endpoint};
use crate::api::stream::Stream;
use crate::api::{Result, elements, usage};
use crate::common::parse_seconds;
use state::{State, StateDirectory};
use table::Table;

const EXAMPLES: &str = "To move a table that is in use:
  1. forebay copy orders --from https://dynamodb.eu-west-1.amazonaws.com --from-profile aws \\
         --to https://forebay.example.com:8000 --to-profile forebay --follow --verify
  2. When it prints 'in sync', stop the application's writes, and press Ctrl-C.
  3. Repeat the command with --finish in place of --verify. It compares both tables. When it prints 'safe to switch',
     start the application on the target.

To resume a killed copy, repeat the command. Each end takes its credentials from its profile, or else from
AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_SESSION_TOKEN. With the prefix FROM_ or TO_, these variables,
AWS_PROFILE, AWS_REGION and AWS_CA_BUNDLE apply to one end only.";

/// Copy a table from or to DynamoDB, or between clusters, while it is in use
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES, group = clap::ArgGroup::new("deletes").multiple(true))]
pub(crate) struct Args {
    /// The table
    table: String,
    /// The source's endpoint of the DynamoDB API
    #[arg(long, value_name = "URL", value_parser = endpoint::parse_url)]
    from: Url,
    /// The target's endpoint
    #[arg(long, value_name = "URL", value_parser = endpoint::parse_url)]
    to: Url,
    /// The target's name [default: TABLE]
    #[arg(long, value_name = "NAME")]
    to_table: Option<String>,
    /// Also copy every later change, until interrupted; enables the source's stream if necessary
    #[arg(long)]
    follow: bool,
    /// Compare both tables after the scan, and name the items that differ
    #[arg(long)]
    verify: bool,
    /// The source's writers are stopped: copy their last changes, compare both tables, turn on the target's TTL and stream, and exit
    #[arg(long)]
    finish: bool,
    /// Let --finish skip the comparison if the stream is unbroken. The switch is quicker, but loses any write that the
    /// stream shows later than --stream-delay
    #[arg(long, requires = "finish", conflicts_with = "verify")]
    trust_stream: bool,
    /// Accept a target that has items: replace them, and delete those that the source lacks
    #[arg(long, group = "deletes")]
    overwrite: bool,
    /// Make the target's items that differ equal to the source's, instead of naming them
    #[arg(long, requires = "verify", group = "deletes")]
    repair: bool,
    /// Let --overwrite or --repair delete most items of a target that has deletion protection
    #[arg(long, requires = "deletes")]
    delete_protected: bool,
    /// The share of the source's read capacity to use
    #[arg(long, value_name = "PERCENT", default_value_t = 25)]
    #[arg(value_parser = clap::value_parser!(u8).range(1..=100))]
    share: u8,
    /// Read units per second to use instead of a share
    #[arg(long, value_name = "N", conflicts_with = "share")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    read_units: Option<u32>,
    /// The number of segments that are scanned in parallel
    #[arg(long, value_name = "N", default_value_t = 8)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=128))]
    segments: u16,
    /// How long a write may take to appear in the source's stream
    #[arg(long, value_name = "TIME", default_value = "10s")]
    #[arg(value_parser = |text: &str| parse_seconds(text, 86_400))]
    stream_delay: u32,
    /// The AWS profile for the source
    #[arg(long, value_name = "NAME")]
    from_profile: Option<String>,
    /// The AWS profile for the target
    #[arg(long, value_name = "NAME")]
    to_profile: Option<String>,
    /// The source's endpoint of the Streams API [default: AWS's for the source's region, or else --from]
    #[arg(long, value_name = "URL", value_parser = endpoint::parse_url)]
    from_streams: Option<Url>,
    /// Where the progress is kept [default: forebay-copy-ID in the working directory]
    #[arg(long, value_name = "DIR")]
    state: Option<PathBuf>,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    block_on(async {
        let mut from = Endpoint::new(&args.from, "FROM", args.from_profile.as_deref())?;
        from.streams_url = args.from_streams.clone().unwrap_or(from.streams_url);
        let to = Endpoint::new(&args.to, "TO", args.to_profile.as_deref())?;
        let source = Table::find(&from, &args.table).await?;
        let source =
            source.ok_or_else(|| usage(format!("{} has no table {}", args.from, args.table)))?;
        let name = args.to_table.as_ref().unwrap_or(&args.table);
        let existing = Table::find(&to, name).await?;
        source.note_arn("source");
        existing.iter().for_each(|it| it.note_arn("target"));

        let id = xxh3_64(format!("{source} {} {name}", args.to).as_bytes()) as u32;
        let path = args.state.clone().unwrap_or_else(|| format!("forebay-copy-{id:08x}").into());
        let directory = StateDirectory::lock(path)?;
        let (target, state) = match directory.load()? {
            Some(state) => (check_resumable(args, &state, &source, existing, &directory)?, state),
            None => {
                let target = match existing {
                    Some(target) => target,
                    None => definition::create(&source, &to, name).await?,
                };
                definition::check_target(&source, &target, args).await?;
                let mut state = State::new(&source, &target, args.overwrite);
                state.stream_view = definition::stream_view(&source.description);
                if args.follow {
                    let arn = &definition::stream_arn(&source).await?;
                    state.shards = Some(stream::begin(Stream { endpoint: &from, arn }).await?);
                }
                directory.save(&state)?;
                console::note(&format!("the progress is kept in {directory}"));
                (target, state)
            }
        };
        if args.repair {
            definition::check_protection(&source, &target, args).await?;
        }
        rounds::run(args, [&source, &target], state, &directory).await
    })
}

/// Returns the target.
fn check_resumable<'a>(
    args: &Args,
    state: &State,
    source: &Table<'_>,
    target: Option<Table<'a>>,
    directory: &StateDirectory,
) -> Result<Table<'a>> {
    let problem = match target.filter(|it| state.tables == [source.identity(), it.identity()]) {
        None => "is of other tables, or one of them was deleted",
        Some(_) if state.is_finished => {
            "is finished: it copies no later write, since the target may be in use"
        }
        Some(_) if args.follow && state.shards.is_none() => "began without --follow",
        Some(_) if args.overwrite && !state.overwrites => "began without --overwrite",
        Some(target) => {
            console::note(&format!("resuming from {directory}"));
            return Ok(target);
        }
    };
    Err(usage(format!("the copy in {directory} {problem}; {}", directory.how_to_restart())))
}
