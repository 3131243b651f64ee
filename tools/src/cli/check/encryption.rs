//! Checks the cluster key, and whether the data directories are on encrypted drives.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use forebay_server::config::encryption::{CREDENTIALS_DIRECTORY, FileEncryption};
use forebay_server::dm_crypt;

use super::{Found, Point, bad, good, improve};

pub(super) fn points(section: &FileEncryption, dirs: &[PathBuf], root: &Path) -> [Point; 2] {
    let drives = match dirs.iter().find(|dir| !dm_crypt::holds(dir, root)) {
        None => good("all data is on dm-crypt"),
        Some(_) if section.drives_encrypted => {
            good("declared by drives_encrypted, and not verified")
        }
        Some(dir) => improve(format!(
            "found no dm-crypt below {}, so its drive may reveal the items: see docs/operate/encryption.md",
            dir.display()
        )),
    };
    [("encryption", drives), ("cluster key", key(section))].map(|(about, (verdict, words))| Point {
        about,
        verdict,
        words,
    })
}

fn key(section: &FileEncryption) -> Found {
    if let (None, Some(name)) = (&section.key_file, &section.key_credential)
        && std::env::var_os(CREDENTIALS_DIRECTORY).is_none()
    {
        return improve(format!("not checked: only the service can read the credential {name}"));
    }
    let is_public = |path: &&PathBuf| path.metadata().is_ok_and(|it| it.mode() & 0o006 != 0);
    match (section.keys().map(|keys| keys.ids().pop()), section.key_file.as_ref().filter(is_public))
    {
        (Err(failure), _) => bad(failure.message),
        (Ok(None), _) => improve(
            "none, so the archive and the access keys' secrets are unencrypted: see docs/operate/encryption.md",
        ),
        (_, Some(path)) => improve(format!("open to all users: `chmod 600 {}`", path.display())),
        (Ok(Some(id)), None) => good(format!("the newest is {id}")),
    }
}
