//! The file with the [cluster keys](forebay_core::keyring): reads it, creates it, and adds a key.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use forebay_core::keyring::{ACCEPT_UNENCRYPTED, Keyring, to_hex};
use forebay_core::{calendar, text};
use forebay_net::client::availability::unix_seconds;
use rand::TryRngCore as _;

use crate::exit::{Exit, Failure};

/// In the folders that `generate cluster` writes.
pub const NAME: &str = "cluster-key";
pub const WARNING: &str = "WITHOUT THIS FILE, THE ARCHIVE AND ALL BACKUPS ARE USELESS. Keep a copy away from the servers and the archive.";

/// From the kernel each time, because copies of a virtual machine share a process's generator.
fn random() -> [u8; 32] {
    let mut bytes = [0; 32];
    rand::rngs::OsRng
        .try_fill_bytes(&mut bytes)
        .expect("getrandom works on every supported kernel");
    bytes
}

fn failure(path: &Path, problem: impl std::fmt::Display) -> Failure {
    Failure::new(
        Exit::Usage,
        format!("cannot use the cluster key file {}: {problem}", path.display()),
    )
}

pub fn read(path: &Path) -> Result<Keyring, Failure> {
    let bytes = fs::read(path).map_err(|error| failure(path, error))?;
    let text = text::decode(&bytes).map_err(|_| failure(path, "it is not text"))?;
    Keyring::parse(&text, random).map_err(|problem| failure(path, problem))
}

/// Creates a file with one key. It never replaces one.
pub fn create(path: &Path, accepts_unencrypted: bool) -> Result<(), Failure> {
    let mut text = format!(
        "# Forebay's cluster keys, oldest first. Older objects need the older keys.\n# {WARNING}\n"
    );
    if accepts_unencrypted {
        text += &format!(
            "# Remove the next line once the archive has no unencrypted objects.\n{ACCEPT_UNENCRYPTED}\n"
        );
    }
    write(path, OpenOptions::new().create_new(true), (text + &new_key()).as_bytes())
}

/// Like [`create`], with the contents of another key file.
pub fn copy(from: &Path, to: &Path) -> Result<(), Failure> {
    read(from)?;
    let bytes = fs::read(from).map_err(|error| failure(from, error))?;
    write(to, OpenOptions::new().create_new(true), &bytes)
}

/// Appends a key, so that no failure can lose the others.
pub fn rotate(path: &Path) -> Result<(), Failure> {
    read(path)?;
    fs::read_to_string(path).map_err(|_| failure(path, "save it as UTF-8 first"))?;
    write(path, OpenOptions::new().append(true), new_key().as_bytes())
}

fn new_key() -> String {
    format!("\n{} # {}\n", to_hex(&random()), calendar::utc(unix_seconds()))
}

fn write(path: &Path, options: &mut OpenOptions, bytes: &[u8]) -> Result<(), Failure> {
    let mut write = || -> io::Result<()> {
        let mut file = options.write(true).mode(0o600).open(path)?;
        file.write_all(bytes)?;
        file.sync_all()?;
        File::open(path.with_file_name("."))?.sync_all()
    };
    write().map_err(|error| failure(path, error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_command_loses_a_key_and_no_salt_repeats() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(NAME);
        assert!(rotate(&path).is_err() && !path.exists());
        create(&path, false).unwrap();
        let first = read(&path).unwrap().ids()[0];
        assert!(create(&path, true).is_err());
        fs::write(&path, fs::read_to_string(&path).unwrap().trim_end()).unwrap();
        rotate(&path).unwrap();
        let keys = read(&path).unwrap();
        assert!(keys.requires_encryption && keys.ids()[0] == first && keys.ids()[1] != first);
        assert_ne!(keys.encrypt(first, b"", b""), keys.encrypt(first, b"", b""));
    }
}
