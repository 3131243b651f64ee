//! The *cluster settings*: those that must be equal on all nodes.
//!
//! ```text
//!   the nodes' files ── `admin init`, `finish-upgrade` ─┐
//!   `admin settings NAME VALUE` ────────────────────────┴─► the node list ─► each node's disk ─► its shards and roles
//! ```
//!
//! The values are part of the node list ([`Topology`]). So the system group stores them, gossip spreads them, and a
//! node that restarts uses its saved copy until it receives a newer one. A value in the list overrides the node's file.
//! The file applies only to a setting that the list lacks, as on a standalone node and before cluster version 18.
//!
//! The archive's settings enter the list when the cluster first has an archive. The system group's leader copies them
//! into the archive's item, which the nodes' archivers follow.

use std::collections::{BTreeMap, BTreeSet};

use forebay_core::archive::{ArchiveSettings, FULL_READ_DAYS};
use forebay_core::size::ByteSize;
use forebay_core::version::ClusterVersion;
use serde::{Deserialize, Serialize};

use crate::cluster::Topology;

/// Less than a restart takes would copy data for nothing.
const REPLACE_SECONDS_MIN: u64 = 2;
const MONTH_SECONDS: u64 = 30 * 86_400;
const CENTURY_DAYS: u64 = 36_500;
const PARTITION_UNITS_MAX: u64 = 10_000_000;
/// The halves of a smaller partition are not worth a group each.
const SPLIT_BYTES_MIN: u64 = 64 << 10;
/// A backlog must hold a few of the largest writes, and a slice of the base.
const BACKLOG_BYTES_MIN: u64 = 1 << 20;
const ARCHIVE_RATE_MIN: u64 = 64 << 10;
/// The node list must fit in one item, and every node sends it to its clients.
const PLACES_BYTES_MAX: usize = 16 << 10;

/// The value of a cluster setting.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Value {
    /// On or off.
    Flag(bool),
    /// A count, a size in bytes, or a time. A time that may have a fraction is in milliseconds.
    Number(u64),
    /// The URLs of buckets or directories.
    Places(BTreeSet<String>),
}

/// Values by the names of their settings.
pub type Values = BTreeMap<String, Value>;

/// The values that a setting can have. The ranges are inclusive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Flag,
    Number(u64, u64),
    Bytes(u64, u64),
    /// At least so many bytes, or 0 for off.
    BytesOrOff(u64),
    /// Written in seconds.
    Millis(u64, u64),
    Places,
}

/// The definition of a cluster setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Setting {
    /// Its key in a node's file, after the name of its section unless that is `[cluster]`.
    pub name: &'static str,
    kind: Kind,
}

macro_rules! settings {
    ($($constant:ident = $name:literal, $kind:expr;)*) => {
        impl Setting {
            $(
                #[doc = concat!("`", $name, "`.")]
                pub const $constant: Setting = Setting { name: $name, kind: $kind };
            )*
            /// All cluster settings.
            pub const ALL: &[Setting] = &[$(Setting::$constant),*];
        }
    };
}

settings! {
    REPLACE_AFTER = "replace_after_seconds", Kind::Number(REPLACE_SECONDS_MIN, MONTH_SECONDS);
    REBUILD_AFTER = "rebuild_after_seconds", Kind::Number(0, MONTH_SECONDS);
    SHARE_ZONES = "share_zones", Kind::Flag;
    BALANCE = "balance", Kind::Flag;
    SPLIT_BYTES = "split_bytes", Kind::BytesOrOff(SPLIT_BYTES_MIN);
    SPLIT_BY_LOAD = "split_by_load", Kind::Flag;
    READ_UNITS = "partition_read_units", Kind::Number(1, PARTITION_UNITS_MAX);
    WRITE_UNITS = "partition_write_units", Kind::Number(1, PARTITION_UNITS_MAX);
    SEARCH_BYTES = "partition_search_bytes", Kind::Bytes(1 << 20, 1 << 40);
    SHARD_UNITS = "shard_units", Kind::Number(1, 100 * PARTITION_UNITS_MAX);
    GAC_SERVERS = "gac.servers", Kind::Number(0, u32::MAX as u64);
    ALLOWED_BUCKETS = "archive.allowed_buckets", Kind::Places;
    INTERVAL = "archive.interval_seconds", Kind::Millis(100, 120_000);
    RETENTION = "archive.retention_days", Kind::Number(1, CENTURY_DAYS);
    BACKLOG = "archive.backlog_bytes", Kind::Bytes(BACKLOG_BYTES_MIN, u64::MAX);
    COPY_RATE = "archive.copy_bytes_per_second", Kind::Bytes(ARCHIVE_RATE_MIN, u64::MAX);
    VERIFY_INTERVAL = "archive.verify_seconds", Kind::Number(1, u32::MAX as u64);
    VERIFY_RATE = "archive.verify_bytes_per_second", Kind::Bytes(ARCHIVE_RATE_MIN, u64::MAX);
    FULL_READ = "archive.full_read_days", Kind::Number(1, CENTURY_DAYS);
}

impl Setting {
    /// The setting with this name.
    #[must_use]
    pub fn named(name: &str) -> Option<Setting> {
        Setting::ALL.iter().copied().find(|it| it.name == name)
    }

    /// An entry for [`Values`].
    #[must_use]
    pub fn with(self, value: Value) -> (String, Value) {
        (self.name.to_owned(), value)
    }

    /// The entries for an archive's settings. Its location is none of them.
    #[must_use]
    pub fn of_archive(archive: &ArchiveSettings) -> Values {
        let numbers = [
            (Setting::INTERVAL, archive.interval_millis),
            (Setting::RETENTION, archive.retention_days.into()),
            (Setting::BACKLOG, archive.backlog_bytes),
            (Setting::COPY_RATE, archive.copy_bytes_per_second),
            (Setting::VERIFY_INTERVAL, archive.verify_seconds),
            (Setting::VERIFY_RATE, archive.verify_bytes_per_second),
            (Setting::FULL_READ, archive.full_read_days.unwrap_or(FULL_READ_DAYS).into()),
        ];
        numbers.map(|(setting, number)| setting.with(Value::Number(number))).into()
    }

    /// Reads a value as an operator writes it. Places are separated by commas.
    ///
    /// # Errors
    /// Which values the setting takes.
    pub fn parse(self, text: &str) -> Result<Value, String> {
        let millis = |seconds: f64| Value::Number((seconds * 1e3).round() as u64);
        let places = text.split(',').map(str::trim).filter(|it| !it.is_empty());
        let value = match self.kind {
            Kind::Flag => text.parse().ok().map(Value::Flag),
            Kind::Number(..) => text.parse().ok().map(Value::Number),
            Kind::Bytes(..) | Kind::BytesOrOff(_) => {
                text.parse().ok().map(|ByteSize(bytes)| Value::Number(bytes))
            }
            Kind::Millis(..) => text.parse().ok().map(millis),
            Kind::Places => Some(Value::Places(places.map(str::to_owned).collect())),
        };
        let value = value.ok_or_else(|| self.expected())?;
        self.check(&value).map(|()| value)
    }

    /// The inverse of [`Setting::parse`].
    #[must_use]
    pub fn show(self, value: &Value) -> String {
        match (self.kind, value) {
            (_, Value::Flag(is_on)) => is_on.to_string(),
            (Kind::Millis(..), Value::Number(millis)) => (*millis as f64 / 1e3).to_string(),
            (Kind::Bytes(..) | Kind::BytesOrOff(_), Value::Number(bytes)) => {
                let text = ByteSize(*bytes).to_string().replace(' ', "");
                let is_exact = *bytes >= 1024 && text.parse() == Ok(ByteSize(*bytes));
                if is_exact { text } else { bytes.to_string() }
            }
            (_, Value::Number(number)) => number.to_string(),
            (_, Value::Places(places)) if places.is_empty() => "\"\"".to_owned(),
            (_, Value::Places(places)) => Vec::from_iter(places.iter().cloned()).join(","),
        }
    }

    /// Checks a value's type and range.
    ///
    /// # Errors
    /// Which values the setting takes.
    pub fn check(self, value: &Value) -> Result<(), String> {
        let is_valid = match (self.kind, value) {
            (Kind::Flag, Value::Flag(_)) => true,
            (
                Kind::Number(min, max) | Kind::Bytes(min, max) | Kind::Millis(min, max),
                Value::Number(number),
            ) => (min..=max).contains(number),
            (Kind::BytesOrOff(min), Value::Number(bytes)) => *bytes == 0 || *bytes >= min,
            (Kind::Places, Value::Places(places)) => {
                places.iter().map(|it| it.len() + 1).sum::<usize>() <= PLACES_BYTES_MAX
            }
            _ => false,
        };
        if is_valid { Ok(()) } else { Err(self.expected()) }
    }

    /// Checks all values.
    ///
    /// # Errors
    /// The name of the first setting with an invalid value, and which values it takes.
    pub fn check_all(values: &Values) -> Result<(), (&'static str, String)> {
        let mut given = Setting::ALL.iter().filter_map(|it| Some((it, values.get(it.name)?)));
        given.try_for_each(|(it, value)| it.check(value).map_err(|problem| (it.name, problem)))
    }

    fn expected(self) -> String {
        let show = |number| self.show(&Value::Number(number));
        match self.kind {
            Kind::Flag => "must be true or false".to_owned(),
            Kind::Bytes(min, u64::MAX) => format!("must be at least {}", show(min)),
            Kind::BytesOrOff(min) => format!("must be 0, or at least {}", show(min)),
            Kind::Number(min, max) | Kind::Bytes(min, max) | Kind::Millis(min, max) => {
                format!("must be from {} to {}", show(min), show(max))
            }
            Kind::Places => format!("must have at most {PLACES_BYTES_MAX} characters"),
        }
    }
}

/// The values in the node list. The derived ordering compares `revision` first, so the greater of two is the newer.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterSettings {
    /// The number of changes so far.
    pub revision: u64,
    /// The settings that have a value for the whole cluster.
    pub values: Values,
}

/// A change of the [`ClusterSettings`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SettingsChange {
    /// Gives the setting with this name a value.
    Set(String, Value),
    /// Gives those settings their first values that have none yet.
    Adopt(Values),
}

impl ClusterSettings {
    /// Whether the cluster has not taken its first values yet.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.values.is_empty()
    }

    /// Whether the change would alter nothing.
    #[must_use]
    pub fn has(&self, change: &SettingsChange) -> bool {
        match change {
            SettingsChange::Set(name, value) => self.values.get(name) == Some(value),
            SettingsChange::Adopt(values) => values.keys().all(|it| self.values.contains_key(it)),
        }
    }

    /// An invalid value, as in a corrupt file, counts as absent.
    fn get(&self, setting: Setting) -> Option<&Value> {
        self.values.get(setting.name).filter(|it| setting.check(it).is_ok())
    }

    /// The value of a setting that is on or off, if the cluster has one.
    #[must_use]
    pub fn flag(&self, setting: Setting) -> Option<bool> {
        let Value::Flag(is_on) = self.get(setting)? else { return None };
        Some(*is_on)
    }

    /// The value of a numeric setting, if the cluster has one.
    #[must_use]
    pub fn number(&self, setting: Setting) -> Option<u64> {
        let Value::Number(number) = self.get(setting)? else { return None };
        Some(*number)
    }

    /// The value of [`Setting::ALLOWED_BUCKETS`], if the cluster has one.
    #[must_use]
    pub fn allowed_buckets(&self) -> Option<Vec<String>> {
        let Value::Places(places) = self.get(Setting::ALLOWED_BUCKETS)? else { return None };
        Some(places.iter().cloned().collect())
    }

    /// An archive's settings, with the cluster's values in place of its own.
    #[must_use]
    pub fn applied_to(&self, own: ArchiveSettings) -> ArchiveSettings {
        let or = |setting, own| self.number(setting).unwrap_or(own);
        let full_read_days = self.number(Setting::FULL_READ).map(|days| days as u32);
        ArchiveSettings {
            interval_millis: or(Setting::INTERVAL, own.interval_millis),
            retention_days: or(Setting::RETENTION, own.retention_days.into()) as u32,
            backlog_bytes: or(Setting::BACKLOG, own.backlog_bytes),
            copy_bytes_per_second: or(Setting::COPY_RATE, own.copy_bytes_per_second),
            verify_seconds: or(Setting::VERIFY_INTERVAL, own.verify_seconds),
            verify_bytes_per_second: or(Setting::VERIFY_RATE, own.verify_bytes_per_second),
            full_read_days: full_read_days
                .or(own.full_read_days)
                .filter(|it| *it != FULL_READ_DAYS),
            ..own
        }
    }
}

impl Topology {
    /// Returns the node list with `change` applied to its settings. None if that alters nothing.
    ///
    /// # Errors
    /// Returns a message for the operator if the change is invalid.
    pub fn with_settings(&self, change: &SettingsChange) -> Result<Option<Topology>, String> {
        if self.version < ClusterVersion::V18 {
            return Err(format!(
                "cluster settings require cluster version {} (active: {}); run `forebay admin finish-upgrade`",
                ClusterVersion::V18,
                self.version
            ));
        }
        if self.settings.has(change) {
            return Ok(None);
        }
        let mut new = match change {
            SettingsChange::Set(name, value) => Values::from([(name.clone(), value.clone())]),
            SettingsChange::Adopt(values) => {
                let mut values = values.clone();
                values.retain(|name, _| !self.settings.values.contains_key(name));
                values
            }
        };
        if let Some(name) = new.keys().find(|name| Setting::named(name).is_none()) {
            return Err(format!("{name} is not a cluster setting"));
        }
        Setting::check_all(&new).map_err(|(name, problem)| format!("{name} {problem}"))?;
        let mut next = self.clone();
        next.settings.values.append(&mut new);
        next.settings.revision += 1;
        Ok(Some(next))
    }
}

/// What a node's configuration says about the cluster settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FileSettings {
    /// With the defaults of the keys that the file omits. A file without an archive has no values for one.
    pub values: Values,
    /// The settings that the file names.
    pub written: BTreeSet<String>,
}

impl FileSettings {
    /// Says which values in the file differ from the cluster's, and what to do. A key that the file omits never differs,
    /// so that a change needs no edit on every server.
    #[must_use]
    pub fn difference(&self, cluster: &ClusterSettings) -> Option<String> {
        let written = Setting::ALL.iter().filter(|it| self.written.contains(it.name));
        let differences = Vec::from_iter(written.filter_map(|it| {
            let (own, active) = (self.values.get(it.name)?, cluster.values.get(it.name)?);
            let words =
                format!("{} = {} (the cluster has {})", it.name, it.show(own), it.show(active));
            (own != active).then_some(words)
        }));
        (!differences.is_empty()).then(|| {
            format!(
                "ignores {} in its file. Remove that from the file and send SIGHUP, or change the cluster's value with \
                 `forebay admin settings`",
                differences.join(" and ")
            )
        })
    }

    /// The first values of a cluster, from each node's name and file. The archive's are compared, but left out: its
    /// stored retention may be longer than that of these files.
    ///
    /// # Errors
    /// A line for each setting on which the files differ.
    pub fn first_values(files: &[(String, FileSettings)]) -> Result<Values, String> {
        let (mut values, mut lines) = (Values::new(), String::new());
        let of_archive = Setting::of_archive(&ArchiveSettings::default());
        for setting in Setting::ALL {
            let mut nodes = BTreeMap::<&Value, Vec<&str>>::new();
            for (node, file) in files {
                if let Some(value) = file.values.get(setting.name) {
                    nodes.entry(value).or_default().push(node);
                }
            }
            if nodes.len() > 1 {
                let each = nodes
                    .iter()
                    .map(|(it, on)| format!("{} on {}", setting.show(it), on.join(", ")));
                lines += &format!("\n  {} is {}", setting.name, Vec::from_iter(each).join("; "));
            } else if !of_archive.contains_key(setting.name) {
                values.extend(nodes.into_keys().map(|it| setting.with(it.clone())));
            }
        }
        match lines.is_empty() {
            true => Ok(values),
            false => Err(format!(
                "the nodes' files differ in cluster settings. Make them equal, and send those nodes SIGHUP:{lines}"
            )),
        }
    }
}
