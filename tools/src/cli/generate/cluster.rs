//! `generate cluster`: the configuration and the certificates of each server of a new cluster.
//!
//! ```text
//!   DIR/HOST/           forebay.toml, authority.pem, NAME.pem, NAME.key, cluster-key: the server's /etc/forebay
//!   DIR/client/         authority.pem, client.pem, client.key: the certificate client.app; cluster-id
//!   DIR/certificates/   the operator's: everything that `forebay certs` makes, with the CA's key, and cluster-key
//!   DIR/operator.env    FOREBAY_NODE, FOREBAY_CERTIFICATES and FOREBAY_CLUSTER_ID, for the operator's shell
//! ```

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use forebay_core::identity::ClusterId;
use forebay_core::size::ByteSize;
use forebay_net::node::config::{NodeConfig, SHARDS_MAX};
use forebay_net::node::plan::Auto;
use forebay_server::address::{self, resolve_each};
use forebay_server::exit::{Exit, Failure};
use forebay_server::key_file;

use crate::common::certs::folders::{CLIENT, FILE, OPERATOR};
use crate::common::leadership::LeadershipArgs;
use crate::common::{ArchiveArgs, certs, new_cluster_id};

const ENVIRONMENT: &str = "operator.env";
const KEY_FILE: &str = "/etc/forebay/cluster-key";
const AWS_CREDENTIALS: &str = "/etc/forebay/aws-credentials";

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// The IP address or host name of each server, at which the other servers and the clients reach it
    #[arg(value_name = "HOST", required = true, value_parser = certs::host, value_delimiter = ',')]
    hosts: Vec<String>,
    /// The directory to create
    #[arg(long, value_name = "DIR", default_value = "cluster")]
    out: PathBuf,
    /// Let servers with names listen on IPv6 too [default: if a host has only IPv6 addresses]
    #[arg(long)]
    ipv6: bool,
    #[command(flatten)]
    size: Size,
    #[command(flatten)]
    archive: ArchiveArgs,
    #[command(flatten)]
    leadership: LeadershipArgs,
}

/// How much of its server a node takes.
#[derive(Debug, clap::Args)]
pub(super) struct Size {
    /// Shards per node, or `auto` for as many as suit each server [default for a new cluster: auto]
    #[arg(long, value_parser = or_auto::<u16>)]
    pub(super) shards: Option<Auto<u16>>,
    /// Memory per node, or `auto` for three quarters of each server's [default for a new cluster: auto]
    #[arg(long, value_name = "SIZE", value_parser = or_auto::<ByteSize>)]
    pub(super) memory: Option<Auto<ByteSize>>,
}

fn or_auto<T: std::str::FromStr<Err: std::fmt::Display>>(text: &str) -> Result<Auto<T>, String> {
    match text {
        "auto" => Ok(Auto::Planned),
        _ => text.parse().map(Auto::Fixed).map_err(|error| format!("{error}; or write auto")),
    }
}

impl Size {
    pub(super) fn validate(&self) -> Result<(), Failure> {
        let node = NodeConfig::new(PathBuf::from("/var/lib/forebay"));
        let enough = node.memory_bytes * u64::from(SHARDS_MAX);
        let memory_bytes = self.memory.and_then(Auto::fixed).map_or(enough, |size| size.0);
        Ok(NodeConfig { shards: self.shards.and_then(Auto::fixed), memory_bytes, ..node }
            .validate()?)
    }

    /// The values of `shards` and `memory`.
    pub(super) fn values(&self) -> [toml::Value; 2] {
        let shards = self.shards.and_then(Auto::fixed).map(|shards| i64::from(shards).into());
        let memory =
            self.memory.and_then(Auto::fixed).map(|size| format!("{}MiB", size.0 >> 20).into());
        [shards, memory].map(|value| value.unwrap_or_else(|| "auto".into()))
    }

    /// The first port for peers. It lies above the shards' ports for clients, which begin at 4700.
    pub(super) fn peer_port(&self) -> u16 {
        if matches!(self.shards, Some(Auto::Fixed(101..))) { 5000 } else { 4800 }
    }
}

pub(super) struct Server<'a> {
    pub(super) host: &'a str,
    /// In its certificate.
    pub(super) name: String,
    pub(super) az: usize,
    /// If it has a name, it listens on IPv6 as well as on IPv4.
    pub(super) serves_ipv6: bool,
}

/// Writes the directory, and returns the commands that remain.
pub(super) fn write(args: &Args) -> Result<String, Failure> {
    let servers = servers(&args.hosts, args.ipv6 || needs_ipv6(&args.hosts))?;
    args.size.validate()?;
    let is_empty = |zone: &&u16| servers.iter().all(|it| it.az != usize::from(**zone));
    if let Some(zone) = args.leadership.leading_zones.iter().find(is_empty) {
        let message =
            format!("no host is in zone {zone}: the hosts go to zones 1, 2 and 3 in turn");
        return Err(Failure::new(Exit::Usage, message));
    }
    let zones = &args.leadership.leading_zones;
    if let Some(index) = (0..zones.len()).find(|index| zones[..*index].contains(&zones[*index])) {
        return Err(Failure::new(Exit::Usage, format!("zone {} is listed twice", zones[index])));
    }
    let id = ClusterId(new_cluster_id()?);
    let failed = |error: std::io::Error| {
        Failure::new(Exit::Other, format!("{}: {error}", args.out.display()))
    };
    fs::create_dir_all(args.out.parent().unwrap_or(&args.out)).map_err(failed)?;
    DirBuilder::new().mode(0o700).create(&args.out).map_err(|error| match error.kind() {
        ErrorKind::AlreadyExists => {
            let message = format!(
                "{} exists, and nothing is overwritten: name a new directory with --out",
                args.out.display()
            );
            Failure::new(Exit::Usage, message)
        }
        _ => failed(error),
    })?;
    let nodes = servers.iter().map(|server| (server.name.as_str(), server.host));
    let written = certs::make_for_hosts(&args.out.join(OPERATOR), nodes).and_then(|()| {
        let key = args.out.join(OPERATOR).join(key_file::NAME);
        match &args.archive.cluster_key {
            Some(existing) => key_file::copy(existing, &key)?,
            None => key_file::create(&key, false)?,
        }
        let app = certs::client_name(APP).expect("the name is valid");
        certs::make_for(&args.out.join(OPERATOR), &[app], certs::DAYS, false)?;
        write_folders(&args.out, &servers, |server| {
            server.configuration(&args.size, id) + &archive_section(args)
        })
        .and_then(|()| fs::write(args.out.join(CLIENT).join("cluster-id"), format!("{id}\n")))
        .and_then(|()| write_environment(&args.out, &servers, id))
        .map_err(failed)
    });
    if let Err(failure) = written {
        // An incomplete directory would block the next attempt.
        let _ = fs::remove_dir_all(&args.out);
        return Err(failure);
    }
    Ok(remaining_commands(args, &servers))
}

/// The name in the certificate of the server with this index.
pub(super) fn name(index: usize) -> String {
    ('a'..='z').nth(index).map_or_else(|| format!("n{}", index + 1), String::from)
}

pub(super) fn check_host(host: &str, others: &[String]) -> Result<(), Failure> {
    let problem = match host {
        _ if others.iter().any(|other| other == host) => "is named twice",
        OPERATOR | CLIENT | ENVIRONMENT => {
            "is the name of another folder: use the server's full name or its IP address"
        }
        "0.0.0.0" | "::" => "is not an address at which others can reach a server",
        _ => return Ok(()),
    };
    Err(Failure::new(Exit::Usage, format!("{host} {problem}")))
}

/// Whether one of the hosts has only IPv6 addresses. Loopback does not count, because a server often resolves its own
/// name to it.
pub(super) fn needs_ipv6(hosts: &[String]) -> bool {
    let resolved = resolve_each(hosts, |_, host| address::all(&format!("{}:0", bracketed(host))));
    // IPv4 addresses come first.
    let first = |found: Vec<SocketAddr>| found.into_iter().find(|at| !at.ip().is_loopback());
    resolved.into_iter().flatten().filter_map(first).any(|at| at.is_ipv6())
}

fn servers(hosts: &[String], serves_ipv6: bool) -> Result<Vec<Server<'_>>, Failure> {
    let mut servers = Vec::new();
    for (index, host) in hosts.iter().enumerate() {
        check_host(host, &hosts[..index])?;
        servers.push(Server { host, name: name(index), az: index % 3 + 1, serves_ipv6 });
    }
    Ok(servers)
}

/// A comment that warns of zones of unequal size, given each server's zone. Empty if they are equal, or fewer than
/// three.
pub(super) fn zone_warning(zones: impl Iterator<Item = usize>) -> String {
    let mut sizes = BTreeMap::<usize, usize>::new();
    zones.for_each(|zone| *sizes.entry(zone).or_default() += 1);
    if sizes.len() < 3 || sizes.values().min() == sizes.values().max() {
        return String::new();
    }
    let sizes = Vec::from_iter(sizes.iter().map(|(zone, size)| format!("{size} in zone {zone}")));
    format!(
        "# Warning: the zones have unequal numbers of servers: {}.\n\
         # A partition's replicas are in different zones, so the servers of a smaller zone store more, and fill up first.\n",
        sizes.join(", ")
    )
}

/// The name of the applications' certificate and access key.
const APP: &str = "app";

fn write_folders(
    out: &Path,
    servers: &[Server<'_>],
    configuration: impl Fn(&Server<'_>) -> String,
) -> std::io::Result<()> {
    servers.iter().try_for_each(|server| server.write_folder(out, &configuration(server)))?;
    copy_certificates(out, CLIENT, APP)?;
    let file = |name, end| out.join(CLIENT).join(format!("{name}.{end}"));
    ["pem", "key"].into_iter().try_for_each(|end| fs::rename(file(APP, end), file("client", end)))
}

fn copy_certificates(out: &Path, folder: &str, name: &str) -> std::io::Result<()> {
    fs::create_dir(out.join(folder))?;
    // A copy keeps the mode of its original.
    ["authority.pem".to_owned(), format!("{name}.pem"), format!("{name}.key")].iter().try_for_each(
        |file| fs::copy(out.join(OPERATOR).join(file), out.join(folder).join(file)).map(drop),
    )
}

/// The host as it stands before a colon.
pub(super) fn bracketed(host: &str) -> String {
    if host.contains(':') { format!("[{host}]") } else { host.to_owned() }
}

impl Server<'_> {
    pub(super) fn write_folder(&self, out: &Path, configuration: &str) -> std::io::Result<()> {
        copy_certificates(out, self.host, &self.name)?;
        let key = out.join(OPERATOR).join(key_file::NAME);
        if key.exists() && configuration.contains(KEY_FILE) {
            fs::copy(key, out.join(self.host).join(key_file::NAME))?;
        }
        fs::write(out.join(self.host).join(FILE), configuration)
    }

    /// Where it listens. A server often resolves its own name to a loopback address.
    pub(super) fn ip(&self) -> IpAddr {
        self.host.parse().unwrap_or(match self.serves_ipv6 {
            true => Ipv6Addr::UNSPECIFIED.into(),
            false => Ipv4Addr::UNSPECIFIED.into(),
        })
    }

    /// The commands that install its folder and start it.
    pub(super) fn start_commands(&self, out: &str) -> String {
        let (host, bracketed) = (self.host, bracketed(self.host));
        format!(
            "scp {out}/{host}/* root@{bracketed}:/etc/forebay/\n\
             ssh root@{host} 'chown forebay /etc/forebay/* && systemctl enable --now forebay'\n"
        )
    }

    fn configuration(&self, size: &Size, id: ClusterId) -> String {
        let [native, http, peer, dynamodb] =
            [4700, 4690, size.peer_port(), 8000].map(|port| SocketAddr::new(self.ip(), port));
        let (Server { name, az, .. }, [shards, memory]) = (self, size.values());
        format!(
            r#"# `forebay node --print-sample-config` explains every key.
data = "/var/lib/forebay"
# On the server, `forebay check --config /etc/forebay/forebay.toml` shows what "auto" means.
shards = {shards}
memory = {memory}
native = "{native}"
# Health, metrics and status, without authentication.
http = "{http}"

[cluster]
# Clients and separate roles can expect this id. Generate new files for another cluster.
id = "{id}"
peer = "{peer}"
# Replicas of a partition are placed in different availability zones.
az = {az}

[tls]
certificate = "/etc/forebay/{name}.pem"
key = "/etc/forebay/{name}.key"
authority = "/etc/forebay/authority.pem"

[encryption]
# The archive is useless without this file.
key_file = "{KEY_FILE}"

[router]
threads = "auto"

[memds]
threads = "auto"

[gac]
# The servers of further nodes are on standby.
servers = 3

[canary]

[dynamodb]
listen = "{dynamodb}"
"#
        )
    }
}

fn archive_section(args: &Args) -> String {
    let Some(settings) = args.archive.settings() else { return String::new() };
    let is_s3 = settings.url.starts_with("s3://");
    let credentials = (is_s3 && !settings.instance_credentials).then(|| AWS_CREDENTIALS.to_owned());
    let texts = [
        ("url", Some(settings.url)),
        ("endpoint", settings.endpoint),
        ("region", settings.region),
        ("credentials", credentials),
    ];
    let line = |(key, text): (&str, Option<String>)| {
        Some(format!("{key} = {}\n", toml::Value::String(text?)))
    };
    let role = if settings.instance_credentials { "instance_credentials = true\n" } else { "" };
    format!("\n[archive]\n{}{role}", texts.into_iter().filter_map(line).collect::<String>())
}

fn addresses(servers: &[Server<'_>]) -> Vec<String> {
    servers.iter().map(|server| format!("{}:4700", bracketed(server.host))).collect()
}

/// Writes the variables that name the cluster in the operator's commands.
fn write_environment(out: &Path, servers: &[Server<'_>], id: ClusterId) -> std::io::Result<()> {
    let certificates = std::path::absolute(out.join(OPERATOR))?;
    let text = format!(
        "export FOREBAY_NODE={}\nexport FOREBAY_CERTIFICATES={}\nexport FOREBAY_CLUSTER_ID={id}\n",
        shell_word(&addresses(servers).join(",")),
        shell_word(&certificates.display().to_string())
    );
    fs::write(out.join(ENVIRONMENT), text)
}

/// A shell script.
fn remaining_commands(args: &Args, servers: &[Server<'_>]) -> String {
    let out = shell_word(&args.out.display().to_string());
    let [shards, memory] = args.size.values();
    let mut text = format!(
        "# Wrote {out}, for nodes with shards = {shards} and memory = {memory}.\n\
         # Keep {out}/{OPERATOR} off the servers: it has the CA's key. Port 4690 has no authentication.\n\
         # {out}/{OPERATOR}/{} encrypts the archive and the stored secrets.\n# {}\n\
         {}{}\
         # With the package installed on each server, these commands remain:\n",
        key_file::NAME,
        key_file::WARNING,
        archive_advice(args),
        zone_warning(servers.iter().map(|server| server.az))
    );
    text.extend(servers.iter().map(|server| server.start_commands(&out)));
    let (tls, first) = (format!("--certificates {out}/{OPERATOR}"), bracketed(servers[0].host));
    text + &format!(
        "forebay admin init {}{} {tls}\n\
         # Applications may use the tables app-*; change the patterns to suit. Only the operator creates tables.\n\
         forebay admin rights grant client.{APP} --read 'app-*' --write 'app-*' --node {first}:4700 {tls}\n\
         forebay admin keys create {APP} --read 'app-*' --write 'app-*' --node {first}:4700 {tls} \
         > {out}/{CLIENT}/aws.env\n\
         # After `. {out}/{ENVIRONMENT}`, commands need neither --node nor --certificates.\n\
         # DynamoDB clients use the key in aws.env, AWS_ENDPOINT_URL_DYNAMODB=https://{first}:8000 and \
         AWS_CA_BUNDLE={out}/{CLIENT}/authority.pem\n\
         # Native clients use the certificates and the cluster-id in {out}/{CLIENT}, and port 4700 (nodes) or 4500 (routers).\n",
        addresses(servers).join(" "),
        args.leadership.to_flags()
    )
}

fn archive_advice(args: &Args) -> String {
    match args.archive.settings() {
        Some(settings) if !settings.url.starts_with("s3://") => {
            "# Mount the archive's directory on every server, and run `forebay generate drop-in` there before the start.\n".to_owned()
        }
        Some(settings) if !settings.instance_credentials => {
            format!("# Put the archive's aws_access_key_id and aws_secret_access_key in {AWS_CREDENTIALS} on every server.\n")
        }
        _ => String::new(),
    }
}

pub(super) fn shell_word(text: &str) -> String {
    match text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-./:,".contains(&byte)) {
        true => text.to_owned(),
        false => format!("'{}'", text.replace('\'', "'\\''")),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use forebay_net::tls::{self, ClientTls};

    use super::*;

    fn generate(out: &Path, hosts: &[&str]) -> Result<String, Failure> {
        #[derive(clap::Parser)]
        struct Line {
            #[command(flatten)]
            args: Args,
        }
        let options = [
            "cluster",
            "--shards",
            "2",
            "--archive",
            "s3://b/\"p/",
            "--out",
            out.to_str().unwrap(),
        ];
        write(&<Line as clap::Parser>::parse_from([&options, hosts].concat()).args)
    }

    #[test]
    fn each_server_gets_a_valid_file_and_only_its_own_key() {
        let dir = tempfile::tempdir().unwrap();
        let out = dir.path().join("cluster");
        generate(&out, &["10.0.0.1", "[fd00::2]", "DB-3.example.com"]).unwrap();
        for (host, name, native) in [
            ("10.0.0.1", "a", "10.0.0.1:4700"),
            ("fd00::2", "b", "[fd00::2]:4700"),
            ("db-3.example.com", "c", "[::]:4700"),
        ] {
            let folder = out.join(host);
            let file = forebay_server::config::read(&folder.join("forebay.toml")).unwrap();
            assert_eq!(file.node.native.to_string(), native);
            let id = fs::read_to_string(out.join("client/cluster-id")).unwrap();
            assert_eq!(file.node.cluster_id, Some(id.parse().unwrap()));
            assert!(file.node.split_by_load && file.colocated.gac_servers.is_some());
            assert_eq!(file.archive.settings.unwrap().url, "s3://b/\"p");
            assert!(
                file.colocated.gac.is_some() && file.colocated.router.unwrap().dynamodb.is_some()
            );
            assert!(file.colocated.canary.unwrap().probe);
            assert_eq!(fs::read_dir(&folder).unwrap().count(), 5);
            let keys = key_file::read(&folder.join(key_file::NAME)).unwrap();
            assert!(keys.requires_encryption && file.encryption.key_file.is_some());
            assert_eq!(keys, key_file::read(&out.join(OPERATOR).join(key_file::NAME)).unwrap());
            assert_eq!(tls::hosts(&folder.join(format!("{name}.pem"))).unwrap(), [host]);
            let key = fs::metadata(folder.join(format!("{name}.key"))).unwrap();
            assert_eq!(key.permissions().mode() & 0o777, 0o600);
        }
        ClientTls::in_directory(&out.join(CLIENT)).unwrap();
        assert_eq!(tls::full_name(&out.join("client/client.pem")).unwrap().unwrap(), "client.app");
        assert!(certs::needs_grant(&out.join("client/client.pem")));
        ClientTls::operator_in_directory(&out.join(OPERATOR)).unwrap();
        let environment = fs::read_to_string(out.join(ENVIRONMENT)).unwrap();
        let nodes = "FOREBAY_NODE='10.0.0.1:4700,[fd00::2]:4700,db-3.example.com:4700'\n";
        assert!(environment.contains(nodes), "{environment}");
    }

    #[test]
    fn a_rotation_of_the_ca_reaches_the_folders_of_the_servers_and_the_applications() {
        let dir = tempfile::tempdir().unwrap();
        let (out, source) = (dir.path().join("cluster"), dir.path().join("cluster").join(OPERATOR));
        generate(&out, &["10.0.0.1", "10.0.0.2"]).unwrap();
        let certs = |line: &str| {
            #[derive(clap::Parser)]
            struct Line {
                #[command(flatten)]
                args: crate::cli::certs::Args,
            }
            let words = ["certs", source.to_str().unwrap()].into_iter().chain(line.split(' '));
            crate::cli::certs::run(&<Line as clap::Parser>::parse_from(words).args)
        };
        for line in ["--region us", "--new-authority", "a b client operator app --renew"] {
            certs(line).unwrap();
        }
        assert!(
            certs("--end-old-authority --unchecked").unwrap_err().message.contains("region.us.pem")
        );
        certs("region.us --renew").and_then(|()| certs("--end-old-authority --unchecked")).unwrap();
        for (copy, original) in [
            ("10.0.0.1/a.pem", "a.pem"),
            ("10.0.0.2/b.key", "b.key"),
            ("10.0.0.2/authority.pem", "authority.pem"),
            ("10.0.0.2/region.us.pem", "region.us.pem"),
            ("client/client.pem", "app.pem"),
        ] {
            assert!(
                fs::read(out.join(copy)).unwrap() == fs::read(source.join(original)).unwrap(),
                "{copy}"
            );
        }
        ClientTls::in_directory(&out.join(CLIENT)).unwrap();
        assert_eq!(fs::read_dir(out.join("10.0.0.1")).unwrap().count(), 6, "it has no other key");
        assert_eq!(tls::full_name(&source.join("region.us.pem")).unwrap().unwrap(), "region.us");

        generate(&dir.path().join("other"), &["10.0.0.9"]).unwrap();
        fs::rename(dir.path().join("other/10.0.0.9"), out.join("foreign")).unwrap();
        for (line, is_overwritten) in [("--client shop", false), ("--update-folders", true)] {
            certs(line).unwrap();
            let [own, its] =
                [&source, &out.join("foreign")].map(|it| fs::read(it.join("a.key")).unwrap());
            assert_eq!(own == its, is_overwritten);
        }
    }

    #[test]
    fn generate_warns_only_of_zones_of_unequal_size() {
        let dir = tempfile::tempdir().unwrap();
        let hosts = ["a", "b", "c", "d", "e", "f"];
        let of =
            |count: usize| generate(&dir.path().join(count.to_string()), &hosts[..count]).unwrap();
        assert!(of(5).contains("servers: 2 in zone 1, 2 in zone 2, 1 in zone 3."));
        assert!([2, 6].iter().all(|count| !of(*count).contains("unequal")));
    }

    #[test]
    fn nothing_is_overwritten_and_a_refusal_leaves_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let out = dir.path().join("cluster");
        for hosts in [["a", "A"], ["a", "client"], ["a", "0.0.0.0"]] {
            assert_eq!(generate(&out, &hosts).unwrap_err().exit, Exit::Usage);
            assert!(!out.exists());
        }
        generate(&out, &["a"]).unwrap();
        let key = || fs::read(out.join("certificates/authority.key")).unwrap();
        let before = key();
        assert!(generate(&out, &["b"]).unwrap_err().message.contains("nothing is overwritten"));
        assert!(key() == before && !out.join("b").exists());
    }
}
