//! The section `[archive]` of a node's configuration file.

use std::path::PathBuf;

use forebay_core::archive::FULL_READ_DAYS;
use forebay_core::size::ByteSize;
use forebay_net::admin::ArchiveSettings;
use serde::Deserialize;

use crate::archive::{absolute_url, default_settings};

/// `[archive]` as it is written, before validation.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct FileArchive {
    url: Option<String>,
    endpoint: Option<String>,
    region: Option<String>,
    path_style: Option<bool>,
    credentials: Option<PathBuf>,
    #[serde(default)]
    instance_credentials: bool,
    interval_seconds: Option<f64>,
    retention_days: Option<u32>,
    backlog_bytes: Option<ByteSize>,
    copy_bytes_per_second: Option<ByteSize>,
    verify_seconds: Option<u32>,
    full_read_days: Option<u32>,
    verify_bytes_per_second: Option<ByteSize>,
    #[serde(default)]
    allowed_buckets: Vec<String>,
}

/// What a node knows about the archive before it asks its cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ArchiveConfig {
    /// What it proposes to the cluster.
    pub settings: Option<ArchiveSettings>,
    /// The file with its credentials, which never leave the node.
    pub credentials: Option<PathBuf>,
    /// The URLs below which the DynamoDB API may export and import.
    pub allowed_buckets: Vec<String>,
    /// For `dev`: what it proposes once a call needs an archive.
    pub on_demand: Option<ArchiveSettings>,
}

/// An entry of `allowed_buckets`.
pub fn bucket_url(text: &str) -> Result<String, String> {
    absolute_url(text)
        .map_err(|_| format!("the bucket '{text}' must be s3://BUCKET/PREFIX or a directory"))
}

impl FileArchive {
    pub(crate) fn resolve(self) -> Result<ArchiveConfig, String> {
        let invalid = |problem: &str| format!("[archive]: {problem}");
        let url = self.url.as_deref().map(absolute_url).transpose().map_err(|it| invalid(&it))?;
        let allowed_buckets = self.allowed_buckets.iter().map(|it| bucket_url(it));
        let mut allowed_buckets: Vec<String> =
            allowed_buckets.collect::<Result<_, _>>().map_err(|it| invalid(&it))?;
        allowed_buckets.sort();
        let defaults = default_settings(url.clone().unwrap_or_default());
        let bytes = |size: Option<ByteSize>, default| size.map_or(default, |size| size.0);
        let settings = ArchiveSettings {
            url: defaults.url.clone(),
            endpoint: self.endpoint,
            region: self.region,
            path_style: self.path_style,
            instance_credentials: self.instance_credentials,
            interval_millis: self
                .interval_seconds
                .map_or(defaults.interval_millis, |it| (it * 1e3) as u64),
            retention_days: self.retention_days.unwrap_or(defaults.retention_days),
            backlog_bytes: bytes(self.backlog_bytes, defaults.backlog_bytes),
            copy_bytes_per_second: bytes(
                self.copy_bytes_per_second,
                defaults.copy_bytes_per_second,
            ),
            full_read_days: self.full_read_days.filter(|days| *days != FULL_READ_DAYS),
            verify_seconds: self.verify_seconds.map_or(defaults.verify_seconds, u64::from),
            verify_bytes_per_second: bytes(
                self.verify_bytes_per_second,
                defaults.verify_bytes_per_second,
            ),
        };
        let is_s3 = settings.url.starts_with("s3://");
        let names_server = settings.endpoint.is_some()
            || settings.region.is_some()
            || settings.path_style.is_some();
        let rules = [
            (
                url.is_some() || settings == defaults,
                "url is missing; only credentials can be set without it",
            ),
            (
                is_s3 || !names_server,
                "endpoint, region and path_style need a url that begins with s3://",
            ),
        ];
        match rules.iter().find(|(holds, _)| !holds) {
            Some((_, problem)) => Err(invalid(problem)),
            None => Ok(ArchiveConfig {
                settings: url.map(|_| settings),
                credentials: self.credentials,
                allowed_buckets,
                on_demand: None,
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::samples::ARCHIVE;

    fn parse(text: &str) -> Result<ArchiveConfig, String> {
        crate::config::parse(&format!("data = \"d\"\n{text}")).map(|file| file.archive)
    }

    #[test]
    fn the_sample_shows_the_defaults() {
        assert_eq!(parse(ARCHIVE), Ok(ArchiveConfig::default()));
        let lines = ARCHIVE.lines().map(|line| line.trim_start_matches("# "));
        let keys =
            lines.filter(|line| line.starts_with('[') || line.split(' ').nth(1) == Some("="));
        let shown = parse(&keys.collect::<Vec<_>>().join("\n")).unwrap().settings.unwrap();
        let defaults = default_settings(shown.url.clone());
        assert_eq!(
            ArchiveSettings { endpoint: None, region: None, path_style: None, ..shown },
            defaults
        );
    }

    #[test]
    fn invalid_values_are_named() {
        assert_eq!(parse("[archive]\ncredentials = \"a\"").unwrap().settings, None);
        for (keys, needle) in [
            ("retention_days = 3", "url is missing"),
            ("url = \"\"", "s3://bucket/prefix"),
            ("url = \"gs://b\"", "s3://bucket/prefix"),
            ("url = \"/a\"\nregion = \"x\"", "need a url that begins with s3://"),
            ("url = \"/a\"\ninterval_seconds = nan", "interval_seconds"),
            ("url = \"/a\"\nretention_days = 0", "retention_days"),
            ("url = \"/a\"\nbacklog_bytes = 5", "backlog_bytes"),
            ("url = \"/a\"\nfull_read_days = 0", "full_read_days"),
        ] {
            let error = parse(&format!("[archive]\n{keys}")).unwrap_err();
            assert!(error.contains(needle), "no '{needle}' in: {error}");
        }
    }
}
