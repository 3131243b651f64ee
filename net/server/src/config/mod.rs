//! The configuration file of `forebay node`.
//!
//! Every key except `data` has a default. An unknown key, a wrong type or a value out of range is
//! an error that names the line and the key.

pub mod archive;
pub mod auto;
pub mod canary;
pub mod colocated;
pub mod dynamodb;
pub mod edits;
pub mod encryption;
pub mod huge_pages;
pub mod ports;
pub mod roles;
pub mod samples;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use forebay_core::identity::ClusterId;
use forebay_core::size::ByteSize;
use forebay_core::text;
use forebay_net::node::config::{ClusterPlace, ConfigError, DurableMode, NodeConfig};
use forebay_net::node::plan::Auto;
use forebay_net::replication::{FileSettings, Setting, Value, Values};
use forebay_net::tls::TlsFiles;
use serde::Deserialize;

use crate::address;
use crate::disk_profile::DiskProfile;
use crate::exit::{Exit, Failure};
use crate::logging::Format;
use archive::{ArchiveConfig, FileArchive};
use auto::{AutoKeys, Planned};
use colocated::{ColocatedConfig, FileCanary, FileGac, FileMemds, FileRouter, Sections};
use dynamodb::FileDynamoDb;
use encryption::FileEncryption;

/// What a node's file describes.
#[derive(Debug)]
pub struct NodeFile {
    pub node: NodeConfig,
    pub colocated: ColocatedConfig,
    pub planned: Planned,
    pub archive: ArchiveConfig,
    pub encryption: FileEncryption,
    pub(crate) settings: FileSettings,
    pub(crate) log_format: Format,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct FileConfig {
    #[serde(default, rename = "role")]
    _role: NodeRole,
    data: DataDirs,
    #[serde(default, deserialize_with = "auto::read")]
    shards: Option<Auto<u16>>,
    #[serde(default, deserialize_with = "address::read_some")]
    native: Option<SocketAddr>,
    http: Option<HttpAt>,
    #[serde(default, deserialize_with = "auto::read")]
    memory: Option<Auto<ByteSize>>,
    overlay_bytes: Option<ByteSize>,
    scratch: Option<PathBuf>,
    scratch_bytes: Option<ByteSize>,
    log_segment_bytes: Option<ByteSize>,
    log_segments: Option<u32>,
    batches_in_flight: Option<u32>,
    durable_mode: Option<ModeName>,
    pin_cores: Option<bool>,
    cores: Option<Vec<usize>>,
    advertise_port: Option<u16>,
    busy_poll_microseconds: Option<u32>,
    connections_max: Option<u32>,
    registered_bytes: Option<ByteSize>,
    checkpoint_seconds: Option<u32>,
    checkpoint_log_fill_percent: Option<u8>,
    checkpoint_overlay_fill_percent: Option<u8>,
    checkpoint_slice_microseconds: Option<u32>,
    checkpoint_rest_microseconds: Option<u32>,
    snapshot_bytes_per_second: Option<ByteSize>,
    rebuild_bytes_per_second: Option<ByteSize>,
    compress: Option<bool>,
    scrub_seconds: Option<u32>,
    compare_seconds: Option<u32>,
    split_bytes: Option<ByteSize>,
    split_by_load: Option<bool>,
    write_queue_milliseconds: Option<u32>,
    index_linger_milliseconds: Option<u32>,
    partition_read_units: Option<u64>,
    partition_write_units: Option<u64>,
    partition_search_bytes: Option<ByteSize>,
    shard_units: Option<u64>,
    #[serde(default)]
    insecure: bool,
    #[serde(default)]
    log_format: Format,
    tls: Option<FileTls>,
    cluster: Option<FileCluster>,
    archive: Option<FileArchive>,
    encryption: Option<FileEncryption>,
    router: Option<FileRouter>,
    memds: Option<FileMemds>,
    gac: Option<FileGac>,
    canary: Option<FileCanary>,
    dynamodb: Option<FileDynamoDb>,
}

/// One directory, or one for each drive.
#[derive(Debug, Deserialize)]
#[serde(try_from = "toml::Value")]
struct DataDirs(Vec<PathBuf>);

impl TryFrom<toml::Value> for DataDirs {
    type Error = &'static str;

    fn try_from(value: toml::Value) -> Result<DataDirs, &'static str> {
        let values = value.as_array().map_or(std::slice::from_ref(&value), Vec::as_slice);
        let paths: Option<Vec<_>> =
            values.iter().map(|it| it.as_str().map(PathBuf::from)).collect();
        let paths = paths.filter(|paths| !paths.is_empty());
        paths.map(DataDirs).ok_or("expected a directory, or a list with one for each drive")
    }
}

/// The only role that has data.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(try_from = "String")]
struct NodeRole;

impl TryFrom<String> for NodeRole {
    type Error = String;
    fn try_from(text: String) -> Result<NodeRole, String> {
        match text.as_str() {
            "node" => Ok(NodeRole),
            "router" | "memds" | "gac" => Err(format!(
                "the role '{text}' stores no data, but a node's configuration is required here"
            )),
            _ => Err(format!("'{text}' is not a role: use node, router, memds or gac")),
        }
    }
}

/// The section `[tls]`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct FileTls {
    pub(crate) certificate: PathBuf,
    pub(crate) key: PathBuf,
    pub(crate) authority: PathBuf,
    #[serde(default)]
    pub(crate) plain_text: bool,
}

/// The section `[cluster]`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct FileCluster {
    id: Option<ClusterId>,
    #[serde(deserialize_with = "address::read")]
    peer: SocketAddr,
    #[serde(default, deserialize_with = "address::read_some")]
    advertise: Option<SocketAddr>,
    #[serde(default)]
    az: u16,
    replace_after_seconds: Option<u32>,
    rebuild_after_seconds: Option<u32>,
    balance: Option<bool>,
    share_zones: Option<bool>,
    stop_wait_seconds: Option<u32>,
}

/// An address, or `off`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct HttpAt(pub Option<SocketAddr>);

impl std::str::FromStr for HttpAt {
    type Err = String;
    fn from_str(text: &str) -> Result<HttpAt, String> {
        if text == "off" {
            return Ok(HttpAt(None));
        }
        address::parse(text).map(|at| HttpAt(Some(at))).map_err(|error| {
            match address::host_name(text).is_some() {
                true => error,
                false => format!("'{text}' is neither an address such as 127.0.0.1:4690 nor off"),
            }
        })
    }
}

impl TryFrom<String> for HttpAt {
    type Error = String;
    fn try_from(text: String) -> Result<HttpAt, String> {
        text.parse()
    }
}

#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(try_from = "String")]
struct ModeName(DurableMode);

impl TryFrom<String> for ModeName {
    type Error = String;
    fn try_from(text: String) -> Result<ModeName, String> {
        DurableMode::from_name(&text)
            .map(ModeName)
            .ok_or_else(|| format!("'{text}' is neither dsync nor linked_fdatasync"))
    }
}

/// Reads a file, and the disk profile in the data directory that it names.
pub fn read(path: &Path) -> Result<NodeFile, Failure> {
    parse(&text_of(path)?).map_err(|problem| about(path, &problem))
}

/// The file's text, however an editor has saved it.
pub fn text_of(path: &Path) -> Result<String, Failure> {
    let bytes = std::fs::read(path).map_err(|error| about(path, &error.to_string()))?;
    let text = text::decode(&bytes).map_err(|error| about(path, &error.to_string()))?;
    Ok(text)
}

/// A problem of the file.
pub fn about(path: &Path, problem: &str) -> Failure {
    Failure::new(Exit::Usage, format!("{}: {problem}", path.display()))
}

pub(crate) fn parse(text: &str) -> Result<NodeFile, String> {
    let mut file: FileConfig =
        toml::from_str(text).map_err(|error| match text::look_alike(text) {
            Some((line, words)) => format!("line {line}: {words}"),
            None => error.to_string().trim_end().to_owned(),
        })?;
    let profile = DiskProfile::read_any(&file.data.0).map_err(|failure| failure.message)?;
    let (insecure, log_format) = (file.insecure, file.log_format);
    let archive = file.archive.take().map(FileArchive::resolve).transpose()?.unwrap_or_default();
    let encryption = file.encryption.take().unwrap_or_default();
    let sections = Sections {
        router: file.router.take(),
        memds: file.memds.take(),
        gac: file.gac.take(),
        canary: file.canary.take(),
        dynamodb: file.dynamodb.take(),
    };
    let keys = AutoKeys {
        shards: file.shards == Some(Auto::Planned),
        memory: file.memory == Some(Auto::Planned),
        router: sections.router.as_ref().is_some_and(|it| it.threads == Some(Auto::Planned)),
        memds: sections.memds.as_ref().is_some_and(|it| it.threads == Some(Auto::Planned)),
    };
    let mut node = file.resolve(profile.as_ref());
    check_security(&node, insecure)?;
    let mut colocated = sections.resolve(&node, insecure)?;
    let planned =
        Planned::here(keys, &mut node, &mut colocated).with_heap(archive.settings.as_ref());
    node.validate().map_err(|error| with_line(text, &error))?;
    planned.check()?;
    let values = cluster_settings(&node, &colocated, &archive);
    Setting::check_all(&values).map_err(|(name, problem)| format!("{name} {problem}"))?;
    let written = edits::keys_of(text)?.into_keys().filter(|it| values.contains_key(it)).collect();
    let settings = FileSettings { values, written };
    Ok(NodeFile { node, colocated, planned, archive, encryption, settings, log_format })
}

fn cluster_settings(node: &NodeConfig, roles: &ColocatedConfig, archive: &ArchiveConfig) -> Values {
    let mut values = node.cluster_settings();
    let servers = roles.gac_servers.map_or(0, |it| it.get() as u64);
    let buckets = archive.allowed_buckets.iter().cloned().collect();
    values.extend([
        Setting::GAC_SERVERS.with(Value::Number(servers)),
        Setting::ALLOWED_BUCKETS.with(Value::Places(buckets)),
    ]);
    values.extend(archive.settings.iter().flat_map(Setting::of_archive));
    values
}

/// The default of every cluster setting.
pub fn default_cluster_settings() -> Values {
    let settings = Some(crate::archive::default_settings(String::new()));
    let archive = ArchiveConfig { settings, ..ArchiveConfig::default() };
    cluster_settings(&NodeConfig::new(PathBuf::new()), &ColocatedConfig::default(), &archive)
}

/// Prevents exposing a node without TLS by accident.
fn check_security(config: &NodeConfig, insecure: bool) -> Result<(), String> {
    if config.tls.is_some() {
        return match insecure {
            true => Err(
                "insecure = true and a [tls] section: choose one. To enable TLS in an existing \
                 cluster, remove insecure, and set `plain_text = true` in [tls] until every node \
                 has a certificate"
                    .to_owned(),
            ),
            false => Ok(()),
        };
    }
    let why = match config.cluster {
        Some(_) => "a node of a cluster",
        None if !config.native.ip().is_loopback() => "a node that listens beyond loopback",
        None => return Ok(()),
    };
    if insecure {
        return Ok(());
    }
    Err(format!(
        "{why} needs certificates: create them with `forebay certs` and name them in a [tls] \
         section (see `forebay node --print-sample-config`), or, for benchmarks, set `insecure = \
         true` above all sections"
    ))
}

/// Adds the line on which the field is set; a default has none.
fn with_line(text: &str, error: &ConfigError) -> String {
    let sets = |line: &str| {
        let rest = line.trim_start().strip_prefix(error.field);
        rest.is_some_and(|rest| rest.trim_start().starts_with('='))
    };
    match text.lines().position(sets) {
        Some(index) => format!("line {}: {error}", index + 1),
        None => error.to_string(),
    }
}

impl FileConfig {
    fn resolve(self, profile: Option<&DiskProfile>) -> NodeConfig {
        let mut config = NodeConfig::new(self.data.0[0].clone());
        config.more_data_dirs = self.data.0[1..].to_vec();
        apply_profile(&mut config, profile);
        let bytes = |size: Option<ByteSize>| size.map(|ByteSize(bytes)| bytes);
        config.shards = self.shards.and_then(Auto::fixed);
        config.overlay_bytes = bytes(self.overlay_bytes);
        config.scratch_dir = self.scratch;
        set(&mut config.scratch_bytes, bytes(self.scratch_bytes));
        config.log_segment_bytes = bytes(self.log_segment_bytes);
        config.log_segments = self.log_segments;
        set(&mut config.native, self.native);
        set(&mut config.http, self.http.map(|HttpAt(at)| at));
        set(&mut config.memory_bytes, bytes(self.memory.and_then(Auto::fixed)));
        set(&mut config.batches_in_flight, self.batches_in_flight);
        set(&mut config.durable_mode, self.durable_mode.map(|ModeName(mode)| mode));
        config.advertise_port = self.advertise_port;
        set(&mut config.cores, self.cores);
        set(&mut config.pin_cores, self.pin_cores);
        set(&mut config.busy_poll_microseconds, self.busy_poll_microseconds);
        set(&mut config.connections_max, self.connections_max);
        set(&mut config.registered_bytes, bytes(self.registered_bytes));
        if let Some(file) = self.cluster {
            let FileCluster { peer, advertise, az, .. } = file;
            config.cluster = Some(ClusterPlace { az, peer, advertise });
            config.cluster_id = file.id;
            set(&mut config.replace_after_seconds, file.replace_after_seconds);
            set(&mut config.rebuild_after_seconds, file.rebuild_after_seconds);
            set(&mut config.balance, file.balance);
            set(&mut config.share_zones, file.share_zones);
            set(&mut config.stop_wait_seconds, file.stop_wait_seconds);
        }
        config.snapshot_bytes_per_second = bytes(self.snapshot_bytes_per_second);
        set(&mut config.rebuild_bytes_per_second, bytes(self.rebuild_bytes_per_second).map(Some));
        set(&mut config.compress, self.compress);
        set(&mut config.scrub_seconds, self.scrub_seconds);
        set(&mut config.compare_seconds, self.compare_seconds);
        set(&mut config.split_bytes, bytes(self.split_bytes));
        set(&mut config.split_by_load, self.split_by_load);
        set(&mut config.write_queue_millis, self.write_queue_milliseconds);
        set(&mut config.index_linger_millis, self.index_linger_milliseconds);
        set(&mut config.caps.partition_read_units, self.partition_read_units);
        set(&mut config.caps.partition_write_units, self.partition_write_units);
        set(&mut config.caps.partition_search_bytes, bytes(self.partition_search_bytes));
        set(&mut config.caps.shard_units, self.shard_units);
        if let Some(FileTls { certificate, key, authority, plain_text }) = self.tls {
            config.tls = Some(TlsFiles { certificate, key, authority });
            config.accept_plain_text = plain_text;
        }
        let pacing = &mut config.checkpoint;
        set(&mut pacing.interval_seconds, self.checkpoint_seconds);
        set(&mut pacing.log_fill_percent, self.checkpoint_log_fill_percent);
        set(&mut pacing.overlay_fill_percent, self.checkpoint_overlay_fill_percent);
        set(&mut pacing.slice_microseconds, self.checkpoint_slice_microseconds);
        set(&mut pacing.rest_microseconds, self.checkpoint_rest_microseconds);
        config
    }
}

/// Applies the results of `probe-disk`.
pub fn apply_profile(config: &mut NodeConfig, profile: Option<&DiskProfile>) {
    if let Some(profile) = profile {
        set(&mut config.durable_mode, profile.mode());
        config.batches_in_flight = profile.batches_in_flight;
    }
}

fn set<T>(place: &mut T, value: Option<T>) {
    if let Some(value) = value {
        *place = value;
    }
}

#[cfg(test)]
#[allow(unreachable_pub, reason = "the fuzz package's own file")]
#[path = "../../../../tools/fuzz/src/mutate.rs"]
pub(super) mod mutate;

#[cfg(test)]
mod tests {
    use super::samples::NODE as SAMPLE;
    use super::*;

    fn parse(text: &str) -> Result<NodeConfig, String> {
        super::parse(text).map(|file| file.node)
    }

    #[test]
    fn messages_are_text_unless_a_program_reads_them() {
        let format = |text| super::parse(text).unwrap().log_format;
        assert_eq!(format("data = \"d\""), Format::Text);
        assert_eq!(format("data = \"d\"\nlog_format = \"json\""), Format::Json);
        assert!(parse("data = \"d\"\nlog_format = \"xml\"").unwrap_err().contains("line 2"));
    }

    #[test]
    fn changed_files_are_read_or_refused_and_never_panic() {
        let shown = SAMPLE.replace("# overlay", "overlay").replace("# http", "http");
        let mut mutator = mutate::Mutator::new(vec![SAMPLE.into(), shown.into()], 3);
        assert!(mutator.seeds().iter().all(|seed| parse(str::from_utf8(seed).unwrap()).is_ok()));
        for _ in 0..3_000 {
            if let Err(error) = parse(&String::from_utf8_lossy(&mutator.next())) {
                assert!(!error.is_empty());
            }
        }
    }

    #[test]
    fn the_sample_is_the_defaults_with_and_without_its_comments() {
        let expected = NodeConfig::new("/var/lib/forebay".into());
        let sample = SAMPLE
            .replace("shards = \"auto\"", "# shards = 1")
            .replace("memory = \"auto\"", "# memory = \"512MiB\"")
            .replace("threads = \"auto\"", "# threads = 1");
        assert_eq!(parse(&sample).unwrap(), expected);
        let shown: String = sample
            .lines()
            .map(|line| match line.strip_prefix("# ") {
                Some(rest)
                    if rest.starts_with('[')
                        || rest.split_once(" = ").is_some_and(|(name, _)| !name.contains(' ')) =>
                {
                    format!("{rest}\n")
                }
                _ => format!("{line}\n"),
            })
            .collect();
        let explicit = parse(&shown).unwrap();
        let defaults = NodeConfig {
            shards: Some(NodeConfig::NEW_DIRECTORY.shards),
            overlay_bytes: Some(expected.memory_bytes / 4),
            advertise_port: Some(14700),
            scratch_dir: Some("/mnt/scratch".into()),
            snapshot_bytes_per_second: Some(64 << 20),
            log_segment_bytes: Some(NodeConfig::NEW_DIRECTORY.log_segment_bytes),
            log_segments: Some(NodeConfig::NEW_DIRECTORY.log_segments),
            cluster_id: "0123456789abcdef0123456789abcdef".parse().ok(),
            cluster: Some(ClusterPlace {
                az: 0,
                peer: "0.0.0.0:4800".parse().unwrap(),
                advertise: Some("192.0.2.1:4800".parse().unwrap()),
            }),
            tls: Some(TlsFiles {
                certificate: "/etc/forebay/a.pem".into(),
                key: "/etc/forebay/a.key".into(),
                authority: "/etc/forebay/authority.pem".into(),
            }),
            ..expected
        };
        assert_eq!(explicit, defaults);
        let [implicit, explicit] =
            [SAMPLE, &shown].map(|text| super::parse(text).unwrap().colocated);
        assert_eq!((implicit.memds, implicit.gac), (explicit.memds, explicit.gac));
        assert_eq!(implicit.router.unwrap().listen, explicit.router.unwrap().listen);
    }

    #[test]
    fn no_limit_of_rebuilds_changes_the_default_of_another() {
        let text = "data = \"d\"\ninsecure = true\nsnapshot_bytes_per_second = \"1GiB\"\n\
                    [cluster]\npeer = \"127.0.0.1:4800\"\nreplace_after_seconds = 5";
        let config = parse(text).unwrap();
        assert_eq!(config.rebuild_after_seconds, 600);
        assert_eq!(config.rebuild_bytes_per_second, Some(512 << 20));
    }

    #[test]
    fn every_cluster_setting_has_a_default_and_a_key_of_its_name_in_the_file() {
        let sample = super::samples::sample(super::samples::RoleName::Node);
        let lines = sample.lines().map(|line| line.trim_start_matches("# "));
        let is_key = |line: &&str| {
            line.starts_with('[') && !line.contains(' ') || line.split(' ').nth(1) == Some("=")
        };
        let keys = edits::keys_of(&Vec::from_iter(lines.filter(is_key)).join("\n")).unwrap();
        for Setting { name, .. } in Setting::ALL {
            assert!(keys.contains_key(*name), "{name}");
            assert!(default_cluster_settings().contains_key(*name), "{name}");
        }
        let text = "data = \"d\"\nshard_units = 7\n[archive]\nurl = \"/a\"\nretention_days = 9";
        let FileSettings { values, written } = super::parse(text).unwrap().settings;
        assert_eq!(Vec::from_iter(written), ["archive.retention_days", "shard_units"]);
        assert_eq!(values["archive.retention_days"], Value::Number(9));
    }

    #[test]
    fn zones_are_shared_unless_the_file_turns_that_off() {
        let head = "data = \"d\"\ninsecure = true\n[cluster]\npeer = \"127.0.0.1:4800\"\n";
        assert!(!parse(head).unwrap().share_zones);
        assert!(parse(&format!("{head}share_zones = true")).unwrap().share_zones);
    }

    #[test]
    fn errors_name_the_line_and_the_field() {
        for (text, needles) in [
            ("data = \"d\"\nshard = 2", ["line 2", "shard"]),
            ("data = \"d\"\n\nshards = \"two\"", ["line 3", "shards"]),
            ("data = \"d\"\nmemory = \"lots\"", ["line 2", "memory"]),
            ("data = \"d\"\nhttp = \"nowhere\"", ["line 2", "http"]),
            ("data = \"d\"\nbatches_in_flight = 64", ["line 2", "batches_in_flight"]),
            ("data = \"d\"\n  log_segments=1", ["line 2", "log_segments"]),
            ("data = \"d\"\nshards = -1", ["line 2", "shards"]),
            ("data = []", ["line 1", "each drive"]),
            ("shards = 1", ["missing field", "data"]),
            ("data = ", ["line 1", "data"]),
            ("data = \"d\"\nnative = \"4700\"", ["line 2", "HOST:PORT"]),
            ("data = “/var/lib”", ["line 1", "write \""]),
            ("```toml\ndata = \"d\"\n```", ["line 1", "remove the line"]),
            ("data = \"d\"\nshards\u{a0}= 2", ["line 2", "write a space"]),
        ] {
            let error = parse(text).unwrap_err();
            for needle in needles {
                assert!(error.contains(needle), "no '{needle}' in: {error}");
            }
        }
    }

    #[test]
    fn a_file_that_another_editor_saved_is_read_or_its_encoding_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("forebay.toml");
        let (text, read) =
            ("data = \"d\"\r\nnative = \"localhost:4711\"\r\n", || super::read(&path));
        let marked = [0xff, 0xfe].into_iter().chain(text.encode_utf16().flat_map(u16::to_le_bytes));
        std::fs::write(&path, marked.collect::<Vec<u8>>()).unwrap();
        assert_eq!(read().unwrap().node.native, SocketAddr::from(([127, 0, 0, 1], 4711)));
        std::fs::write(&path, b"data = \"d\"\n# Gr\xfc\xdfe\n").unwrap();
        let failure = read().unwrap_err();
        let said = failure.message;
        assert!(said.contains("line 2") && said.contains("save the file as UTF-8"), "{said}");
    }

    #[test]
    fn what_the_file_says_wins_over_the_disk_profile() {
        let dir = tempfile::tempdir().unwrap();
        let profile = "durable_mode = \"linked_fdatasync\"\nbatches_in_flight = 3\n";
        std::fs::write(dir.path().join("disk.toml"), profile).unwrap();
        let data = format!("data = {:?}\n", dir.path());
        let config = parse(&data).unwrap();
        assert_eq!(config.durable_mode, DurableMode::LinkedFdatasync);
        assert_eq!(config.batches_in_flight, 3);
        let config = parse(&format!("{data}batches_in_flight = 5\n")).unwrap();
        assert_eq!(config.batches_in_flight, 5);
        assert_eq!(config.durable_mode, DurableMode::LinkedFdatasync);
    }

    #[test]
    fn a_node_that_others_can_reach_has_certificates_or_says_that_it_goes_without() {
        let cluster = "[cluster]\npeer = \"127.0.0.1:4800\"\n";
        let tls = "[tls]\ncertificate = \"a\"\nkey = \"b\"\nauthority = \"c\"\n";
        let outside = "native = \"0.0.0.0:4700\"\n";
        for text in [cluster, outside] {
            let refused = parse(&format!("data = \"d\"\n{text}")).unwrap_err();
            for needle in ["forebay certs", "[tls]", "insecure = true"] {
                assert!(refused.contains(needle), "{refused}");
            }
            parse(&format!("data = \"d\"\ninsecure = true\n{text}")).unwrap();
            parse(&format!("data = \"d\"\n{text}{tls}")).unwrap();
        }
        parse("data = \"d\"").unwrap();
        let both = format!("data = \"d\"\ninsecure = true\n{tls}");
        assert!(parse(&both).unwrap_err().contains("choose one"));
    }

    #[test]
    fn the_operators_http_is_on_loopback_unless_told_otherwise() {
        let config = parse("data = \"d\"\ninsecure = true\nnative = \"0.0.0.0:4700\"").unwrap();
        assert!(config.http.unwrap().ip().is_loopback());
        let told = parse("data = \"d\"\nhttp = \"0.0.0.0:4690\"").unwrap();
        assert!(!told.http.unwrap().ip().is_loopback());
    }

    #[test]
    fn the_operators_http_can_be_off() {
        assert_eq!(parse("data = \"d\"\nhttp = \"off\"").unwrap().http, None);
    }
}
