//! `probe-disk`: measures a disk with a shard's two access patterns, durable WAL writes and random
//! page reads.
//!
//! The test file is preallocated and prewritten, and is unlinked at once, so that no kind of exit
//! leaves it behind. Each point is a closed loop of `depth` operations on one ring. A durable write
//! is timed from its submission to the completion that makes it durable: that of the write itself
//! with RWF_DSYNC, or that of the linked fdatasync.
//!
//! The command cannot detect a device that ignores flushes, or a hypervisor's cache that serves
//! reads from memory.

mod point;
mod ring;
mod table;

use std::path::PathBuf;
use std::time::Duration;

use forebay_core::size::ByteSize;
use forebay_net::client::availability::unix_seconds;
use forebay_server::console;
use forebay_server::disk_profile::{DiskProfile, FILE_NAME};
use forebay_server::exit::{Exit, Failure};
use forebay_server::logging::bytes_bar;
use forebay_storage::directory;
use indicatif::{ProgressBar, ProgressStyle};

use point::{Kind, Plan};

const EXAMPLES: &str = "Examples:
  forebay probe-disk /var/lib/forebay                    takes about a minute; a node there uses the result
  forebay probe-disk /mnt/nvme --seconds-per-point 5     measure longer, for steadier results
  forebay probe-disk . --out /tmp/disk.toml              write the result elsewhere";

/// Measure a disk, and write the best WAL settings to disk.toml
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// A directory on the disk: an existing or future data directory
    dir: PathBuf,
    /// How long to measure each of the 37 points
    #[arg(long, value_name = "SECONDS", default_value_t = 1.0)]
    seconds_per_point: f64,
    /// Size of the temporary file
    #[arg(long, value_name = "SIZE", default_value = "1GiB")]
    file: ByteSize,
    /// Where to write the result [default: DIR/disk.toml]
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
}

/// Smallest file: 16 operations of 64 KiB, sixteen times over.
const FILE_BYTES_MIN: u64 = 16 << 20;

/// Runs the command.
pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    let usage = |message: &str| Err(Failure::new(Exit::Usage, message));
    if !(0.01..=3600.0).contains(&args.seconds_per_point) {
        return usage("--seconds-per-point must be 0.01 to 3600");
    }
    let ByteSize(file_bytes) = args.file;
    if !(FILE_BYTES_MIN..=1 << 40).contains(&file_bytes) || !file_bytes.is_multiple_of(1 << 20) {
        return usage("--file must be a multiple of 1MiB from 16MiB to 1TiB");
    }
    forebay_net::ring::check()?;
    std::fs::create_dir_all(&args.dir)
        .map_err(|error| Failure::new(Exit::Other, format!("{}: {error}", args.dir.display())))?;
    directory::check_direct_io(&args.dir)?;
    let points = measure(args, file_bytes)?;
    let profile = DiskProfile {
        durable_mode: point::better_mode(&points).name().to_owned(),
        batches_in_flight: point::batches_in_flight(&points),
        measured_unix_seconds: unix_seconds(),
        seconds_per_point: args.seconds_per_point,
        file_bytes,
        points,
    };
    let out = args.out.clone().unwrap_or_else(|| args.dir.join(FILE_NAME));
    profile.write(&out)?;
    console::print(&table::render(&profile));
    console::print(&format!("written to {}\n", out.display()));
    Ok(())
}

fn measure(
    args: &Args,
    file_bytes: u64,
) -> Result<Vec<forebay_server::disk_profile::Point>, Failure> {
    let path = args.dir.join(format!(".forebay-probe-{}", std::process::id()));
    let bar = bytes_bar("prewriting");
    bar.set_length(file_bytes);
    let created = directory::create_prewritten(&path, file_bytes, &mut |done_bytes| {
        bar.set_position(done_bytes);
        // Unlink the file as soon as it exists, so that no kind of exit leaves it behind.
        let _ = std::fs::remove_file(&path);
    });
    let _ = std::fs::remove_file(&path);
    let file = created?;
    bar.finish_and_clear();

    let plan = Plan::full();
    let style = ProgressStyle::with_template("{msg:32} [{bar:40}] {pos}/{len} {eta}")
        .expect("a constant template")
        .progress_chars("=> ");
    let bar = ProgressBar::new(plan.0.len() as u64).with_style(style);
    let duration = Duration::from_secs_f64(args.seconds_per_point);
    let mut points = Vec::with_capacity(plan.0.len());
    for spec in &plan.0 {
        bar.set_message(spec.to_string());
        let measured = ring::measure(&file, file_bytes, spec, duration).map_err(|error| {
            let exit = match error.raw_os_error() {
                Some(libc::ENOSPC | libc::EDQUOT) => Exit::DiskFull,
                Some(libc::EOPNOTSUPP) if spec.kind == Kind::Dsync => Exit::NoDirectIo,
                _ => Exit::Other,
            };
            Failure::new(exit, format!("measuring {spec} in {}: {error}", args.dir.display()))
        })?;
        points.push(measured.into_point(spec));
        bar.inc(1);
    }
    bar.finish_and_clear();
    Ok(points)
}
