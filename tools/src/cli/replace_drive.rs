//! `replace-drive`: marks a directory as the replacement of a failed drive.
//!
//! A node cannot tell a new drive from the mount point of one that is not mounted, so the operator must say it.

use std::path::PathBuf;

use forebay_server::console;
use forebay_server::exit::Failure;
use forebay_storage::directory::mark_replacement;

const EXAMPLES: &str = "At its next start, the node gives up the failed drive for good, and creates that drive's shards in DIR, empty.
If the drive is only unmounted, mount it and restart the node instead.

The data must have replicas on other nodes. For a standalone node, see `forebay recover --drives-lost`.

Examples:
  forebay replace-drive /mnt/b/forebay      an empty directory on the new drive, which `data` lists
  forebay replace-drive /mnt/a/forebay      without a new drive: another of the node's data directories";

/// Let a directory take the place of a node's failed drive
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// The directory that gets the failed drive's shards
    #[arg(value_name = "DIR")]
    directory: PathBuf,
}

/// Runs the command.
pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    mark_replacement(&args.directory)?;
    console::print(&format!(
        "{} replaces the failed drive when the node restarts; `data` must list it\n",
        args.directory.display()
    ));
    Ok(())
}
