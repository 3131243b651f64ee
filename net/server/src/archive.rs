//! Opens an [archive](forebay_archive) for a node or a command, and finds its credentials.

use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;

use forebay_archive::{Archive, Bucket, Keys, Location, RenewableKey};
use forebay_core::text;
use forebay_net::admin::ArchiveSettings;
use forebay_services::archiver::{MaintenanceOptions, PumpOptions};
use forebay_services::backup::{Access, location};
use forebay_services::host::{self, runtime};

use crate::exit::{Exit, Failure};

/// Opens the store without sending a request. With `create`, a missing directory is created.
pub fn bucket(
    settings: &ArchiveSettings,
    credentials_file: Option<&Path>,
    create: bool,
) -> Result<Bucket, Failure> {
    let location = location(settings);
    if create && location.directory().is_some() {
        return Ok(Bucket::create(&location)?);
    }
    let variables =
        credentials(credentials_file).map_err(|problem| Failure::new(Exit::Usage, problem))?;
    Ok(Bucket::open_with(&location, variables)?)
}

/// The archive in `bucket`. Use it on one thread, inside [`block_on`].
pub fn open(bucket: Bucket) -> Archive {
    Archive::new(Rc::new(bucket), runtime()).with_limits(host::limits())
}

/// Access with the AWS key in the environment.
pub fn access(settings: ArchiveSettings, keys: Keys) -> Access {
    let variables = credentials(None).unwrap_or_default();
    Access {
        settings,
        variables,
        s3_key: RenewableKey::default(),
        marker: None,
        keys,
        history: None,
        traffic: Default::default(),
    }
}

/// [`host::block_on`] for work that ends in a [`Failure`].
pub fn block_on<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    host::block_on(work)
        .map_err(|it| Failure::new(Exit::Other, format!("cannot start a runtime: {it}")))?
}

pub fn default_settings(url: String) -> ArchiveSettings {
    let (pump, maintenance) = (PumpOptions::default(), MaintenanceOptions::default());
    ArchiveSettings {
        url,
        endpoint: None,
        region: None,
        path_style: None,
        instance_credentials: false,
        interval_millis: pump.interval.as_millis() as u64,
        retention_days: (maintenance.retention.as_secs() / 86_400) as u32,
        backlog_bytes: pump.budget_bytes,
        copy_bytes_per_second: pump.copy_bytes_per_second,
        verify_seconds: maintenance.verify_interval.as_secs(),
        verify_bytes_per_second: maintenance.bytes_per_second,
        full_read_days: None,
    }
}

/// The one spelling of an archive's URL that nodes compare, whatever their working directories.
pub fn absolute_url(text: &str) -> Result<String, String> {
    let invalid = || format!("'{text}' is not an archive: name a directory or s3://bucket/prefix");
    match Location::new(text).directory() {
        Some(directory) => {
            let path = std::path::absolute(directory).map_err(|_| invalid())?;
            Ok(path.components().as_path().to_str().ok_or_else(invalid)?.to_owned())
        }
        None if text
            .strip_prefix("s3://")
            .is_some_and(|rest| rest.starts_with(char::is_alphanumeric)) =>
        {
            Ok(text.trim_end_matches('/').to_owned())
        }
        None => Err(invalid()),
    }
}

/// The environment's `AWS_*` variables, with the key in `file` in place of the environment's key.
pub(crate) fn credentials(file: Option<&Path>) -> Result<Vec<(String, String)>, String> {
    let variables = std::env::vars_os();
    let variables =
        variables.filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
    credentials_among(variables.collect(), file)
}

fn credentials_among(
    mut variables: BTreeMap<String, String>,
    file: Option<&Path>,
) -> Result<Vec<(String, String)>, String> {
    variables.retain(|_, value| !value.is_empty());
    let profile = variables.get("AWS_PROFILE").map(String::as_str);
    let read = |file: &Path, profile: &str| {
        let about = |problem: String| {
            format!("cannot use the credentials in {}: {problem}", file.display())
        };
        let bytes = std::fs::read(file).map_err(|error| about(error.to_string()))?;
        let key = text::decode(&bytes).ok().and_then(|text| read_key(&text, profile));
        key.ok_or_else(|| {
            about("it must set aws_access_key_id and aws_secret_access_key".to_owned())
        })
    };
    let key = match (file, profile) {
        (Some(file), Some(profile)) => {
            Some(read(file, profile).or_else(|_| read(file, "default"))?)
        }
        (Some(file), None) => Some(read(file, "default")?),
        // A directory needs no key, and a bucket reports that it has none.
        (None, Some(profile)) if !variables.contains_key(KEY_PARTS[0]) => {
            let usual = variables.get("HOME").map(|home| format!("{home}/.aws/credentials"));
            let shared = variables.get("AWS_SHARED_CREDENTIALS_FILE").cloned().or(usual);
            shared.and_then(|file| read(Path::new(&file), profile).ok())
        }
        (None, _) => None,
    };
    let is_replaced = |name: &str| key.is_some() && KEY_PARTS.contains(&name);
    variables.retain(|name, _| name.starts_with("AWS_") && !is_replaced(name));
    Ok(variables.into_iter().chain(key.into_iter().flatten()).collect())
}

/// The last is optional.
const KEY_PARTS: [&str; 3] = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"];

/// Reads a profile of an AWS credentials file, or a shell's `NAME=VALUE` lines.
fn read_key(text: &str, profile: &str) -> Option<Vec<(String, String)>> {
    let (mut key, mut is_inside) = (Vec::new(), true);
    for line in text.lines().map(str::trim) {
        if line.starts_with('[') {
            is_inside = line == format!("[{profile}]");
        }
        let Some((name, value)) = line.trim_start_matches("export ").split_once('=') else {
            continue;
        };
        let (name, value) =
            (name.trim().to_ascii_uppercase(), value.trim().trim_matches(['"', '\'']));
        // Anything else cannot be sent in a header.
        let is_valid = !value.is_empty() && value.bytes().all(|byte| byte.is_ascii_graphic());
        if is_inside && is_valid && KEY_PARTS.contains(&name.as_str()) {
            key.push((name, value.to_owned()));
        }
    }
    KEY_PARTS[..2].iter().all(|part| key.iter().any(|(name, _)| name == part)).then_some(key)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_key_is_read_from_a_default_profile_or_from_shell_lines() {
        let values = |text| {
            Some(
                read_key(text, "default")?
                    .into_iter()
                    .map(|(_, value)| value)
                    .collect::<Vec<_>>()
                    .join(" "),
            )
        };
        let profiles = "[old]\naws_access_key_id = x\n[default]\r\naws_access_key_id = a\naws_secret_access_key=b=\n";
        assert_eq!(values(profiles).unwrap(), "a b=");
        assert_eq!(values("export AWS_ACCESS_KEY_ID=a\nAWS_SECRET_ACCESS_KEY='b'").unwrap(), "a b");
        assert_eq!(values("aws_access_key_id = a\n# aws_secret_access_key = b"), None);
    }

    #[test]
    fn aws_profile_selects_a_key_unless_the_environment_has_one() {
        let home = tempfile::tempdir().unwrap();
        let file = home.path().join(".aws/credentials");
        std::fs::create_dir(file.parent().unwrap()).unwrap();
        let section =
            |name| format!("[{name}]\naws_access_key_id={name}\naws_secret_access_key=s\n");
        std::fs::write(&file, section("default") + &section("ops")).unwrap();
        let key_id = |set: &[(&str, &str)], file: Option<&Path>| {
            let set = set.iter().copied().chain([("HOME", home.path().to_str().unwrap())]);
            let found = credentials_among(set.map(|(a, b)| (a.into(), b.into())).collect(), file);
            found.unwrap().into_iter().find(|it| it.0 == KEY_PARTS[0]).unwrap_or_default().1
        };
        let (profile, own) = (("AWS_PROFILE", "ops"), (KEY_PARTS[0], "own"));
        assert_eq!(key_id(&[profile], None), "ops");
        assert_eq!(key_id(&[profile, own], None), "own");
        assert_eq!(key_id(&[profile, (KEY_PARTS[0], "")], None), "ops");
        assert_eq!(key_id(&[profile, own], Some(&file)), "ops");
        assert_eq!(key_id(&[("AWS_PROFILE", "other")], Some(&file)), "default");
        assert_eq!(key_id(&[("AWS_PROFILE", "other")], None), "");
    }

    #[test]
    fn an_archive_has_one_spelling() {
        for (text, url) in [("/a/b/", "/a/b"), ("file:///a/./b", "/a/b"), ("s3://b/p/", "s3://b/p")]
        {
            assert_eq!(absolute_url(text).unwrap(), url);
        }
        assert!(absolute_url("a").unwrap().starts_with('/'));
        assert!(
            ["", "s3://", "s3:///p", "https://b"].iter().all(|text| absolute_url(text).is_err())
        );
    }

    proptest! {
        #[test]
        fn any_text_gives_a_key_that_fits_a_header_or_none(
            text in r"((\[default\]|export |aws_access_key_id|AWS_SECRET_ACCESS_KEY)?[= ']?\PC{0,3}\n?){0,20}",
        ) {
            prop_assert!(read_key(&text, "default").iter().flatten().all(|(_, value)| value.is_ascii() && !value.is_empty()));
        }
    }
}
