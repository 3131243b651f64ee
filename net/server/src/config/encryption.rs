//! The section `[encryption]` of a node's configuration file.

use std::path::{Path, PathBuf};

use forebay_core::keyring::Keyring;
use forebay_net::replication::NodeEncryption;
use serde::Deserialize;

use crate::exit::{Exit, Failure};
use crate::{dm_crypt, key_file};

/// Where systemd puts a service's credentials.
pub const CREDENTIALS_DIRECTORY: &str = "CREDENTIALS_DIRECTORY";

/// `[encryption]` as it is written, before its keys are read.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct FileEncryption {
    pub key_file: Option<PathBuf>,
    pub key_credential: Option<String>,
    pub drives_encrypted: bool,
}

impl FileEncryption {
    pub fn keys(&self) -> Result<Keyring, Failure> {
        let invalid =
            |problem: &str| Err(Failure::new(Exit::Usage, format!("[encryption]: {problem}")));
        match (&self.key_file, &self.key_credential, std::env::var_os(CREDENTIALS_DIRECTORY)) {
            (None, None, _) => Ok(Keyring::default()),
            (Some(path), None, _) => key_file::read(path),
            (None, Some(name), Some(dir)) => key_file::read(&Path::new(&dir).join(name)),
            (None, Some(_), None) => invalid(
                "key_credential needs LoadCredential= or LoadCredentialEncrypted= in the systemd unit",
            ),
            (Some(_), Some(_), _) => invalid("choose either key_file or key_credential"),
        }
    }

    /// Reads the keys, and looks at the drives of these data directories.
    pub(crate) fn load(&self, dirs: &[PathBuf]) -> Result<NodeEncryption, Failure> {
        let drives_encrypted =
            self.drives_encrypted || dirs.iter().all(|dir| dm_crypt::holds(dir, Path::new("/")));
        Ok(NodeEncryption { keys: self.keys()?, drives_encrypted })
    }
}
