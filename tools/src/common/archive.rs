//! The options that name an archive and its keys.

use std::path::{Path, PathBuf};

use forebay_archive::Keys;
use forebay_archive::format::KeyError;
use forebay_core::archive::ArchiveSettings;
use forebay_core::keyring::KeyId;
use forebay_server::archive::{absolute_url, default_settings};
use forebay_server::exit::{Exit, Failure};
use forebay_server::key_file;

/// The options that name an archive.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ArchiveArgs {
    /// The archive: a directory, or s3://BUCKET/PREFIX with credentials in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY
    #[arg(long, value_name = "DIR_OR_URL", value_parser = absolute_url)]
    archive: Option<String>,
    /// The URL of an S3-compatible server [default: $AWS_ENDPOINT_URL, or AWS]
    #[arg(long, value_name = "URL", requires = "archive")]
    archive_endpoint: Option<String>,
    /// The bucket's region [default: $AWS_REGION, or us-east-1]
    #[arg(long, value_name = "REGION", requires = "archive")]
    archive_region: Option<String>,
    /// Use the credentials of this EC2 instance's role
    #[arg(long, requires = "archive")]
    instance_credentials: bool,
    /// The file with the cluster keys, which encrypt the archive
    #[arg(long, value_name = "FILE")]
    pub(crate) cluster_key: Option<PathBuf>,
}

impl ArchiveArgs {
    /// The keys in `--cluster-key`, if it is given.
    pub(crate) fn keys(&self) -> Result<Keys, Failure> {
        self.keys_of_cluster(None, None)
    }

    /// The same for a running cluster's own archive. If a key is active, the file may be beside the certificates.
    pub(crate) fn keys_of_cluster(
        &self,
        active: Option<KeyId>,
        certificates: Option<&Path>,
    ) -> Result<Keys, Failure> {
        let beside =
            active.and(certificates).map(|dir| dir.join(key_file::NAME)).filter(|it| it.exists());
        let keyring =
            self.cluster_key.as_deref().or(beside.as_deref()).map(key_file::read).transpose()?;
        // Without keys, forged unencrypted objects would pass as the cluster's.
        if let (None, Some(id)) = (&keyring, active) {
            return Err(Failure::new(Exit::Usage, KeyError::Missing(id).to_string()));
        }
        Ok(Keys { keyring: keyring.unwrap_or_default(), active })
    }

    /// The named archive with default settings; None without `--archive`.
    pub(crate) fn settings(&self) -> Option<ArchiveSettings> {
        Some(ArchiveSettings {
            endpoint: self.archive_endpoint.clone(),
            region: self.archive_region.clone(),
            instance_credentials: self.instance_credentials,
            ..default_settings(self.archive.clone()?)
        })
    }
}
