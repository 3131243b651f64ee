//! Compares a server's configuration file with what the server has started with, so that SIGHUP can say which edits it
//! has not applied.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use forebay_net::replication::{ClusterSettings, Setting};
use toml::{Table, Value};

use super::{about, text_of};
use crate::exit::Failure;

/// A file's values, under names such as `memory` and `router.threads`. A section counts as the key `[router]`. The keys
/// of `[cluster]` have no prefix, as in `forebay admin settings`.
pub(super) type Keys = BTreeMap<String, Value>;

pub(super) fn keys_of(text: &str) -> Result<Keys, String> {
    let mut keys = Keys::new();
    for (name, value) in text.parse::<Table>().map_err(|error| error.to_string())? {
        let Value::Table(section) = value else {
            keys.insert(name, value);
            continue;
        };
        let prefix = if name == "cluster" { String::new() } else { format!("{name}.") };
        keys.extend(section.into_iter().map(|(key, value)| (format!("{prefix}{key}"), value)));
        keys.insert(format!("[{name}]"), Value::Boolean(true));
    }
    Ok(keys)
}

/// The file that a server has started with.
#[derive(Debug)]
pub struct LoadedFile {
    pub(crate) path: PathBuf,
    keys: Keys,
}

impl LoadedFile {
    pub(crate) fn read(path: &Path) -> Result<LoadedFile, Failure> {
        let keys = keys_of(&text_of(path)?).map_err(|problem| about(path, &problem))?;
        Ok(LoadedFile { path: path.to_owned(), keys })
    }

    /// A line for each kind of edit, with what applies it.
    pub(crate) fn unapplied_edits(
        &self,
        cluster: &ClusterSettings,
    ) -> Result<Vec<String>, Failure> {
        let now = LoadedFile::read(&self.path)?.keys;
        let names = BTreeSet::from_iter(self.keys.keys().chain(now.keys()));
        let edited = names.into_iter().filter(|name| self.keys.get(*name) != now.get(*name));
        let (mut overridden, own): (Vec<&str>, Vec<&str>) =
            edited.map(String::as_str).partition(|name| cluster.values.contains_key(*name));
        overridden.retain(|name| now.contains_key(*name));
        let (first, own): (Vec<&str>, Vec<&str>) =
            own.into_iter().partition(|name| Setting::named(name).is_some());
        let lines = [
            (first, "they take effect at the next start, or at `admin init` or `finish-upgrade`"),
            (own, "they take effect at the next start"),
            (overridden, "the cluster has its own values, which `forebay admin settings` changes"),
        ];
        let lines = lines.into_iter().filter(|(names, _)| !names.is_empty());
        let line = |(names, why): (Vec<&str>, &str)| {
            format!("SIGHUP has not applied the edits of {}: {why}", names.join(", "))
        };
        Ok(lines.map(line).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::default_cluster_settings;

    #[test]
    fn edits_are_named_with_what_applies_them_and_a_removed_cluster_setting_is_none() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("forebay.toml");
        std::fs::write(&path, "shard_units = 5\n[cluster]\naz = 1\n[router]\nthreads = 1").unwrap();
        let file = LoadedFile::read(&path).unwrap();
        let cluster = ClusterSettings { revision: 1, values: default_cluster_settings() };
        assert!(file.unapplied_edits(&cluster).unwrap().is_empty());

        let edited =
            "# A comment.\n[cluster]\naz = 1\nbalance = false\n[router]\nthreads = 2\n[gac]";
        std::fs::write(&path, edited).unwrap();
        let [restart, overridden] = &file.unapplied_edits(&cluster).unwrap()[..] else { panic!() };
        assert!(restart.contains("of [gac], router.threads: they take effect"), "{restart}");
        assert!(overridden.contains("of balance: the cluster"), "{overridden}");
        let unjoined = file.unapplied_edits(&ClusterSettings::default()).unwrap();
        assert!(unjoined[0].contains("of balance, shard_units: they take"), "{unjoined:?}");
        assert!(unjoined[0].contains("admin init") && unjoined[1] == *restart, "{unjoined:?}");
    }
}
