//! `check`: verifies that this machine can run a node, a router, a MemDS or a GAC server.
//!
//! Each check calls the code that decides the same question at startup, so the two always agree.

mod device;
mod drives;
mod encryption;
mod limits;
mod plan;

use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};

use forebay_core::calendar::utc;
use forebay_core::plural::counted;
use forebay_core::size::{ByteSize, duration};
use forebay_net::client::availability::unix_seconds;
use forebay_net::node::config::NodeConfig;
use forebay_net::ring;
use forebay_net::tls::{self, NodeTls, TlsFiles};
use forebay_router::router::RouterConfig;
use forebay_server::archive::{block_on, bucket, open};
use forebay_server::config::archive::ArchiveConfig;
use forebay_server::config::auto::{AutoKeys, Planned};
use forebay_server::config::colocated::ColocatedConfig;
use forebay_server::config::roles::{self, Role};
use forebay_server::config::{self};
use forebay_server::console;
use forebay_server::disk_profile::DiskProfile;
use forebay_server::exit::{Exit, Failure};
use forebay_server::node::cluster_node;
use forebay_server::node::warnings::EXPIRY_WARNING;
use forebay_server::node::{clock_source, preflight};
use forebay_storage::directory::check_direct_io;
use serde::Serialize;

use device::Mount;
use limits::Limits;

const EXAMPLES: &str = "Examples:
  forebay check --config forebay.toml      check for a server with this configuration
  forebay check /var/lib/forebay           check for a node with defaults and this data directory
  forebay check --config forebay.toml --json | jq '.[] | select(.verdict != \"good\")'";

/// Check that this machine can run a node: kernel, clock, memory, limits, disk, ports, certificates, encryption, archive
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// The data directory, for a node with the default configuration
    #[arg(value_name = "DIR", required_unless_present = "config", conflicts_with = "config")]
    data: Option<PathBuf>,
    /// The configuration of a node, a router, a MemDS or a GAC server
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Verdict {
    Good,
    /// The server runs, but not at its best.
    Improve,
    /// The server cannot start.
    Bad,
}

#[derive(Debug, Serialize)]
struct Point {
    about: &'static str,
    verdict: Verdict,
    words: String,
}

type Found = (Verdict, String);

fn good(words: impl Into<String>) -> Found {
    (Verdict::Good, words.into())
}

fn improve(words: impl Into<String>) -> Found {
    (Verdict::Improve, words.into())
}

fn bad(words: impl ToString) -> Found {
    (Verdict::Bad, words.to_string())
}

/// Runs the command.
pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    let root = Path::new("/");
    let (subject, points) = match (&args.config, &args.data) {
        (Some(path), _) => match roles::read(path)? {
            Some((role, _)) => {
                let unit =
                    format!("forebay@{}.service", path.file_stem().unwrap_or_default().display());
                ("server", look_for_role(&role, &unit, root))
            }
            None => {
                let file = config::read(path)?;
                let mut points = look(&file.node, &file.colocated, &file.planned, root);
                points.extend(encryption::points(&file.encryption, &file.node.data_dirs(), root));
                points.extend(archive(&file.archive));
                ("node", points)
            }
        },
        (None, data) => {
            let mut config = NodeConfig::new(data.clone().unwrap_or_default());
            let mut colocated = ColocatedConfig::default();
            let planned =
                Planned::here(AutoKeys::default(), &mut config, &mut colocated).with_heap(None);
            let mut points = look(&config, &colocated, &planned, root);
            points.extend(encryption::points(&Default::default(), &config.data_dirs(), root));
            ("node", points)
        }
    };
    console::print_listing(args.json, &points, || table(&points));
    match points.iter().filter(|point| point.verdict == Verdict::Bad).count() {
        0 => Ok(()),
        count => {
            let message = format!(
                "a {subject} cannot start here: fix the {}",
                counted(count, "failed check")
            );
            Err(Failure::new(Exit::NotFit, message))
        }
    }
}

fn table(points: &[Point]) -> String {
    let line = |point: &Point| {
        let verdict = match point.verdict {
            Verdict::Good => "good",
            Verdict::Improve => "improve",
            Verdict::Bad => "BAD",
        };
        format!("{verdict:<8} {:<14} {}\n", point.about, point.words)
    };
    points.iter().map(line).collect()
}

/// Every point, the gravest kinds first. `root` is where the system's files are.
fn look(
    config: &NodeConfig,
    colocated: &ColocatedConfig,
    planned: &Planned,
    root: &Path,
) -> Vec<Point> {
    let shards = config.shards.unwrap_or(NodeConfig::NEW_DIRECTORY.shards);
    let mut points = Vec::new();
    let mut add = |about, (verdict, words)| points.push(Point { about, verdict, words });
    add("io_uring", kernel(root));
    let dirs = config.data_dirs();
    if dirs.len() > 1 {
        add("drives", drives::look(&dirs, shards));
    }
    for (about, found) in dirs.iter().flat_map(|dir| data(dir, root)) {
        add(about, found);
    }
    add("disk", disk(&dirs));
    for check in [cluster_node::check_superseded, cluster_node::check_version] {
        if let Err(failure) = check(config) {
            add("cluster", bad(failure.message));
        }
    }
    if let Some(resize) = cluster_node::pending_resize(config).transpose() {
        add("shard count", resize.map_or_else(|failure| bad(failure.message), good));
    }
    let mut listeners = addresses(config, shards);
    listeners.extend(colocated.router.iter().flat_map(router_addresses));
    listeners.extend(colocated.memds.map(|at| ("MemDS", at)));
    listeners.extend(colocated.gac.map(|at| ("GAC", at)));
    for (about, found) in network(&listeners, config.tls.as_ref()) {
        add(about, found);
    }
    if let Some((about, found)) = colocated.router.as_ref().and_then(https) {
        add(about, found);
    }
    add("memory", memory(config));
    add("clock", clock(root));
    for (about, found) in plan::points(config, colocated.router.as_ref(), planned) {
        add(about, found);
    }
    add("huge pages", huge_pages(root));
    let limits = Limits::of("forebay.service", root);
    add("locked memory", limits.locked_memory(config, shards.into()));
    add("open files", limits.open_files(config.connections_max.into(), shards.into()));
    points
}

/// The points that concern a process without data.
fn look_for_role(role: &Role, unit: &str, root: &Path) -> Vec<Point> {
    let (mut listeners, http, tls) = match role {
        Role::Router(config) => (router_addresses(config), config.http, &config.tls),
        Role::Memds(config, _) => (vec![("MemDS", config.listen)], config.http, &config.tls),
        Role::Gac(config) => (vec![("GAC", config.listen)], config.http, &config.tls),
    };
    listeners.extend(http.map(|at| ("operator HTTP", at)));
    let mut found = vec![("io_uring", kernel(root))];
    found.extend(network(&listeners, tls.as_ref()));
    if let Role::Router(RouterConfig { threads, .. }) | Role::Memds(_, threads) = role {
        found.push(("plan", good(counted(threads, "thread"))));
    }
    if let Role::Router(config @ RouterConfig { connections_max, threads, .. }) = role {
        found.extend(https(config));
        let machine_bytes = ring::Memory::unthrottled_bytes().unwrap_or(u64::MAX);
        found.push(("total memory", plan::router_memory(config, machine_bytes)));
        found.push((
            "open files",
            Limits::of(unit, root).open_files((*connections_max).into(), (*threads).into()),
        ));
    }
    found.into_iter().map(|(about, (verdict, words))| Point { about, verdict, words }).collect()
}

fn kernel(root: &Path) -> Found {
    let release = std::fs::read_to_string(root.join("proc/sys/kernel/osrelease"));
    match ring::check() {
        Ok(()) => good(format!("Linux {}", release.unwrap_or_default().trim())),
        Err(error) => bad(error),
    }
}

/// The directory, or the nearest one above it that exists.
fn existing(dir: &Path) -> Option<PathBuf> {
    let absolute = std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned());
    absolute.ancestors().find(|above| above.is_dir()).map(Path::to_owned)
}

/// The directory, its mount and its disk.
fn data(dir: &Path, root: &Path) -> Vec<(&'static str, Found)> {
    let Some(there) = existing(dir) else {
        return vec![("data", bad(format!("{} cannot be created", dir.display())))];
    };
    if let Err(error) = check_direct_io(&there) {
        return vec![("data", bad(error))];
    }
    let mounts = std::fs::read_to_string(root.join("proc/self/mountinfo")).unwrap_or_default();
    let Some(mount) = Mount::of(&there, &mounts) else {
        return vec![("data", good(dir.display().to_string()))];
    };
    let data = match mount.file_system {
        "btrfs" => improve(format!(
            "{} is on btrfs, whose copy-on-write slows the WAL: run `chattr +C` on the empty \
             directory, or use ext4 or xfs",
            dir.display()
        )),
        file_system => good(format!("{} on {file_system}", dir.display())),
    };
    let queue = mount.queue(root);
    let of_disk = |look: fn(&Path) -> Option<Found>| queue.as_deref().and_then(look);
    let points = [
        ("data", Some(data)),
        ("mount options", Some(mount.options())),
        ("flushes", of_disk(device::flushes)),
        ("scheduler", of_disk(device::scheduler)),
    ];
    points.into_iter().filter_map(|(about, found)| Some((about, found?))).collect()
}

fn disk(dirs: &[PathBuf]) -> Found {
    match DiskProfile::read_any(dirs) {
        Ok(Some(_)) => good("measured (disk.toml)"),
        Ok(None) => improve(format!(
            "not measured yet, so the WAL uses default settings: run `forebay probe-disk {}`",
            dirs[0].display()
        )),
        Err(failure) => bad(failure.message),
    }
}

/// Where the node is to listen. Its shards take one port after the other.
fn addresses(config: &NodeConfig, shards: u16) -> Vec<(&'static str, SocketAddr)> {
    let native = (0..shards).map(|shard| ("clients", config.native_addr(shard)));
    let http = config.http.map(|at| ("operator HTTP", at));
    let peers = config
        .cluster
        .iter()
        .flat_map(|place| (0..shards).map(|shard| ("peers", place.peer_addr(shard))));
    native.chain(http).chain(peers).collect()
}

fn router_addresses(config: &RouterConfig) -> Vec<(&'static str, SocketAddr)> {
    let (ip, first) = (config.listen.ip(), config.listen.port());
    let port = |thread| if first == 0 { 0 } else { first.saturating_add(thread) };
    let threads = (0..config.threads).map(|thread| ("router", SocketAddr::new(ip, port(thread))));
    threads.chain(config.dynamodb.as_ref().map(|api| ("DynamoDB API", api.listen))).collect()
}

/// The certificate of the DynamoDB API, if it has one.
fn https(config: &RouterConfig) -> Option<(&'static str, Found)> {
    let files = config.dynamodb.as_ref()?.https.as_ref()?;
    let found = match certificate(files.check()) {
        (Verdict::Good, _)
            if tls::hosts(&files.certificate).is_ok_and(|hosts| hosts.is_empty()) =>
        {
            improve(forebay_server::node::canary::NO_HOST)
        }
        found => found,
    };
    Some(("HTTPS", found))
}

/// Each port, and the certificate.
fn network(
    listeners: &[(&'static str, SocketAddr)],
    tls: Option<&TlsFiles>,
) -> Vec<(&'static str, Found)> {
    let ports = listeners.iter().enumerate().map(|(index, (about, at))| {
        match listeners[..index].iter().find(|(_, earlier)| earlier == at && at.port() > 0) {
            Some((other, _)) => (*about, bad(format!("{at} is also the address for {other}"))),
            None => (*about, port(*at)),
        }
    });
    let read = |files| NodeTls::read(files).map(|tls| tls.ends_at());
    ports.chain(tls.map(|files| ("certificate", certificate(read(files))))).collect()
}

fn port(address: SocketAddr) -> Found {
    match TcpListener::bind(address) {
        Ok(_) => good(address.to_string()),
        Err(error) => bad(format!(
            "{address}: {error}; unless this node is what uses it, stop that process (`ss -ltnp`) \
             or configure another address"
        )),
    }
}

fn certificate(read: Result<Option<u64>, impl ToString>) -> Found {
    let now = unix_seconds();
    match read {
        Err(error) => bad(error),
        Ok(Some(end)) if end <= now => {
            bad(format!("expired {}; renew it: `forebay certs DIR NAME --renew`", utc(end)))
        }
        Ok(Some(end)) if end - now < EXPIRY_WARNING.as_secs() => improve(format!(
            "expires in {}, {}; renew it: `forebay certs DIR NAME --renew`",
            duration((end - now) as f64),
            utc(end)
        )),
        Ok(Some(end)) => good(format!("valid until {}", utc(end))),
        Ok(None) => good("no expiry date"),
    }
}

/// Writes, reads, lists and deletes an object, if the configuration names an archive.
fn archive(config: &ArchiveConfig) -> Option<Point> {
    let settings = config.settings.as_ref()?;
    let probe = async {
        Ok(open(bucket(settings, config.credentials.as_deref(), false)?).store.probe().await?)
    };
    let (verdict, words) = match block_on(probe) {
        Ok(()) => good(format!("{} accepts writes, reads, listings and deletions", settings.url)),
        Err(_) if settings.url.starts_with('/') && !Path::new(&settings.url).exists() => {
            improve(format!(
                "{} does not exist: mount the file system that all nodes share there",
                settings.url
            ))
        }
        Err(failure) => bad(failure.message),
    };
    Some(Point { about: "archive", verdict, words })
}

fn memory(config: &NodeConfig) -> Found {
    match preflight::memory(std::slice::from_ref(config)) {
        Ok(None) => good(format!("{} available", ByteSize(config.memory_bytes))),
        Ok(Some(warning)) => improve(warning),
        Err(failure) => bad(failure.message),
    }
}

fn clock(root: &Path) -> Found {
    match clock_source::warning(root) {
        Some(warning) => improve(warning),
        None => good("keeps running if a hypervisor pauses the machine"),
    }
}

fn huge_pages(root: &Path) -> Found {
    const FILE: &str = "sys/kernel/mm/transparent_hugepage/enabled";
    let modes = std::fs::read_to_string(root.join(FILE)).unwrap_or_default();
    match modes.contains("[never]") {
        true => improve(format!(
            "disabled, which costs a few percent of throughput: `echo madvise > /{FILE}`"
        )),
        false => good("enabled"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_address_for_two_listeners_is_bad() {
        let at = SocketAddr::from(([127, 0, 0, 1], 4600));
        let (verdict, words) = network(&[("clients", at), ("MemDS", at)], None).remove(1).1;
        assert!(verdict == Verdict::Bad && words.contains("for clients"), "{words}");
    }

    #[test]
    fn a_taken_port_and_an_ended_certificate_are_bad() {
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let (verdict, words) = port(taken.local_addr().unwrap());
        assert!(verdict == Verdict::Bad && words.contains("ss -ltnp"), "{words}");
        let now = unix_seconds();
        let verdict = |ends_at| certificate(Ok::<_, String>(ends_at)).0;
        assert_eq!(verdict(Some(now - 1)), Verdict::Bad);
        assert_eq!(verdict(Some(now + 86_400)), Verdict::Improve);
        assert_eq!(verdict(Some(now + 86_400 * 300)), Verdict::Good);
    }
}
