//! What the commands and `dev` share.

mod archive;
pub(crate) mod certs;
pub(crate) mod leadership;
mod policy;

pub(crate) use policy::read_policy;

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use forebay_server::exit::{Exit, Failure, of_file};
use rand::TryRngCore;

pub(crate) use archive::ArchiveArgs;

/// A random id for a new cluster.
pub(crate) fn new_cluster_id() -> Result<[u8; 16], Failure> {
    let mut id = [0; 16];
    rand::rngs::OsRng.try_fill_bytes(&mut id).map(|()| id).map_err(|error| {
        Failure::new(Exit::Other, format!("cannot generate a cluster id: {error}"))
    })
}

/// Parses a length of time up to `max`, which is whole days. The unit is required.
pub(crate) fn parse_seconds(text: &str, max: u32) -> Result<u32, String> {
    const UNITS: [(&str, u32); 5] = [("s", 1), ("m", 60), ("min", 60), ("h", 3_600), ("d", 86_400)];
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(0));
    let factor = UNITS.iter().find(|(name, _)| *name == unit.trim()).map(|(_, factor)| *factor);
    let seconds = factor.and_then(|factor| factor.checked_mul(number.parse().ok()?));
    seconds.filter(|seconds| (1..=max).contains(seconds)).ok_or_else(|| {
        format!("expected a time from 1s to {}d, such as 90s, 15min or 2h", max / 86_400)
    })
}

/// Reads a text file that a person may have saved, with or without a byte-order mark.
pub(crate) fn read_text(path: &Path) -> Result<String, Failure> {
    forebay_core::text::decode(&fs::read(path).map_err(of_file(path))?)
        .map_err(|error| Failure::new(Exit::Usage, format!("{}: {error}", path.display())))
}

pub(crate) fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

/// Replaces a small file atomically.
pub(crate) fn write_whole(path: &Path, text: &str) -> Result<(), Failure> {
    let new = with_suffix(path, ".new");
    let write = || -> io::Result<()> {
        let mut file = File::create(&new)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&new, path)
    };
    write().map_err(of_file(path))
}
