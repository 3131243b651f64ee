//! `inspect`: prints and verifies the files of a data directory.
//!
//! The command never writes or locks, uses the server's own decoders, and continues after errors.
//! It also works while a node runs, and then warns that the data may be changing. It exits with
//! code 17 if it finds corruption.

mod files;
mod format;
mod marks;
mod page;
mod superblock;
mod tree;
mod wal;

use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};

use forebay_server::exit::{Exit, Failure};

use files::ShardDir;

const EXAMPLES: &str = "Examples:
  forebay inspect superblock ./forebay-data
  forebay inspect log ./forebay-data --last 20 --records
  forebay inspect tree ./forebay-data                      verify every page of every B-tree
  forebay inspect tree ./forebay-data --group 3 --items
  forebay inspect page ./forebay-data 5
  forebay inspect marks ./forebay-data                     show how far the WAL is known to be durable

The command writes nothing, and works while the node is running. Exit code 17 means that it found corruption.";

/// Print and verify the files of a data directory, read-only
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(subcommand)]
    what: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Show both superblocks of a shard, and which one recovery would choose
    Superblock(ShardArgs),
    /// List and verify the batches in a shard's write-ahead log (WAL)
    Log {
        #[command(flatten)]
        place: ShardArgs,
        /// Show this many of the last batches; 0 shows all
        #[arg(long, value_name = "N", default_value_t = 40)]
        last: usize,
        /// Show the records of each batch
        #[arg(long)]
        records: bool,
    },
    /// Verify every page of a shard's B-trees
    Tree {
        #[command(flatten)]
        place: ShardArgs,
        /// Show only this group
        #[arg(long, value_name = "ID")]
        group: Option<u64>,
        /// List the items' keys and sizes
        #[arg(long)]
        items: bool,
    },
    /// Show one page
    Page {
        #[command(flatten)]
        place: ShardArgs,
        /// The page's first block
        id: u64,
    },
    /// Show the marks, which record the WAL's durable position outside the WAL
    Marks(ShardArgs),
}

#[derive(Debug, clap::Args)]
struct ShardArgs {
    /// The data directory
    dir: PathBuf,
    /// The shard's number
    #[arg(long, value_name = "N", default_value_t = 0)]
    shard: u16,
}

/// Whether the inspection found corruption.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Intact,
    Corrupt,
}

impl Verdict {
    fn and(self, other: Verdict) -> Verdict {
        if self == Verdict::Intact { other } else { self }
    }
}

/// Runs the command.
pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    let place = match &args.what {
        Command::Superblock(place)
        | Command::Marks(place)
        | Command::Log { place, .. }
        | Command::Tree { place, .. }
        | Command::Page { place, .. } => place,
    };
    let directories = directories(&place.dir);
    let mut out = BufWriter::new(io::stdout().lock());
    let mut damaged = Vec::new();
    let mut shown = Ok(());
    for directory in &directories {
        let shard = ShardDir::open(directory, place.shard)?;
        let found = (|| {
            if directories.len() > 1 {
                writeln!(out, "==> {}", directory.display())?;
            }
            let verdict = show(&args.what, &shard, &mut out)?;
            if directories.len() > 1 {
                writeln!(out)?;
            }
            out.flush()?;
            io::Result::Ok(verdict)
        })();
        match found {
            Ok(Verdict::Intact) => {}
            Ok(Verdict::Corrupt) => damaged.push(directory.display().to_string()),
            Err(error) => {
                shown = Err(error);
                break;
            }
        }
    }
    match shown {
        Ok(()) if damaged.is_empty() => Ok(()),
        Ok(()) => {
            let message = format!(
                "found corruption in {}, shard {}; a cluster repairs most corruption from other \
                 replicas; for a standalone node, restore a backup or see `forebay recover --help`",
                damaged.join(", "),
                place.shard
            );
            Err(Failure::new(Exit::Damage, message))
        }
        // A reader that went away (`| head`) has what it wanted.
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        Err(error) => Err(Failure::new(Exit::Other, error.to_string())),
    }
}

/// The data directories below `dir`: itself, or those of the nodes that `forebay dev` keeps there.
fn directories(dir: &Path) -> Vec<PathBuf> {
    if dir.join("shard-0").exists() {
        return vec![dir.to_owned()];
    }
    let nodes = (1..).map(|number| dir.join(format!("node-{number}")));
    let nodes: Vec<PathBuf> = nodes.take_while(|node| node.is_dir()).collect();
    if nodes.is_empty() { vec![dir.to_owned()] } else { nodes }
}

fn show(what: &Command, shard: &ShardDir, out: &mut dyn Write) -> io::Result<Verdict> {
    if let Some(pid) = shard.user {
        writeln!(out, "process {pid} may be using the directory, so the data may be changing\n")?;
    }
    match what {
        Command::Superblock(_) => superblock::show(shard, out),
        Command::Log { last, records, .. } => wal::show(shard, *last, *records, out),
        Command::Tree { group, items, .. } => tree::show(shard, *group, *items, out),
        Command::Page { id, .. } => page::show(shard, *id, out),
        Command::Marks(_) => marks::show(shard, out),
    }
}
