//! `generate node`: adds a further server's folder to the directory that `generate cluster` wrote.
//!
//! The new file is another server's with new addresses, zone and certificate. So it has the settings that all nodes
//! must share, also those that the operator has added.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::slice;

use forebay_server::config::{about, text_of};
use forebay_server::exit::{Exit, Failure};
use forebay_server::key_file;
use toml::{Table, Value};

use super::cluster::{
    Server, Size, bracketed, check_host, name, needs_ipv6, shell_word, zone_warning,
};
use crate::common::certs;
use crate::common::certs::folders::{self, FILE, OPERATOR};

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// The server's IP address or host name, at which the other servers and the clients reach it
    #[arg(value_parser = certs::host)]
    host: String,
    /// The directory that `forebay generate cluster` wrote
    #[arg(long, value_name = "DIR", default_value = "cluster")]
    out: PathBuf,
    /// The server in DIR whose settings are copied, and through which the new one joins [default: the first]
    #[arg(long, value_name = "HOST", value_parser = certs::host)]
    like: Option<String>,
    /// The availability zone [default: the one with the fewest servers in DIR]
    #[arg(long)]
    az: Option<u16>,
    /// Let a server with a name listen on IPv6 too [default: if it has only IPv6 addresses, or as the copied server]
    #[arg(long)]
    ipv6: bool,
    #[command(flatten)]
    size: Size,
}

/// Writes the folder, and returns the commands that remain.
pub(super) fn write(args: &Args) -> Result<String, Failure> {
    let Args { host, out, .. } = args;
    let (certificates, folder) = (out.join(OPERATOR), out.join(host));
    check_host(host, &[])?;
    args.size.validate()?;
    // Without this check, the certificate would come from a new CA.
    if !certificates.join("authority.pem").exists() {
        let problem = "no CA here: name the directory of `forebay generate cluster` with --out";
        return Err(about(&certificates, problem));
    }
    if folder.exists() {
        return Err(about(&folder, "the folder exists, and nothing is overwritten"));
    }
    let others = read_servers(out)?;
    let like = others.iter().find(|(host, _)| args.like.as_ref().is_none_or(|like| like == host));
    let Some((like, file)) = like else {
        let path = out.join(args.like.as_deref().unwrap_or("HOST")).join(FILE);
        return Err(about(&path, "no such file: copy a server's configuration there"));
    };

    let zone = |(_, file): &(_, Table)| file.get("cluster")?.get("az")?.as_integer();
    let zones: Vec<usize> = others.iter().map(|it| zone(it).unwrap_or(0) as usize).collect();
    let count = |az: &usize| zones.iter().filter(|zone| *zone == az).count();
    let unused = (1..=3).filter(|_| zones.len() < 3);
    let emptiest = zones.iter().copied().chain(unused).min_by_key(count).unwrap_or(1);
    let az = args.az.map_or(emptiest, usize::from);
    let is_free = |name: &String| !certificates.join(format!("{name}.pem")).exists();
    let name = (others.len()..usize::MAX).map(name).find(is_free).expect("a directory is finite");
    let native = file.get("native").and_then(Value::as_str).unwrap_or_default();
    let serves_ipv6 = args.ipv6 || native.starts_with('[') || needs_ipv6(slice::from_ref(host));
    let server = Server { host, name, az, serves_ipv6 };
    let own = adapt(file.clone(), &server, &args.size).ok_or_else(|| {
        about(&out.join(like).join(FILE), "the file needs the sections [cluster] and [tls]")
    })?;

    certs::make_for_hosts(&certificates, [(server.name.as_str(), server.host)].into_iter())?;
    let text = format!("# `forebay node --print-sample-config` explains every key.\n{own}");
    server.write_folder(out, &text).map_err(|error| {
        // An incomplete folder would block the next attempt.
        let _ = fs::remove_dir_all(&folder);
        Failure::new(Exit::Other, format!("{}: {error}", folder.display()))
    })?;
    // It also needs the other regions' certificates.
    folders::update(&certificates, false)?;
    Ok(zone_warning(zones.iter().copied().chain([az]))
        + &remaining_commands(out, &server, like, &own))
}

/// The host and the configuration of each server in the directory, ordered by host.
fn read_servers(out: &Path) -> Result<Vec<(String, Table)>, Failure> {
    let mut servers = Vec::new();
    for entry in fs::read_dir(out).map_err(|error| about(out, &error.to_string()))?.flatten() {
        let path = entry.path().join(FILE);
        if path.is_file() {
            let file = text_of(&path)?
                .parse::<Table>()
                .map_err(|error| about(&path, &error.to_string()))?;
            servers.push((entry.file_name().to_string_lossy().into_owned(), file));
        }
    }
    servers.sort_by(|one, other| one.0.cmp(&other.0));
    Ok(servers)
}

fn port(address: &Value) -> Option<u16> {
    address.as_str()?.rsplit_once(':')?.1.parse().ok()
}

/// Replaces what belongs to one server in a section and those within it.
fn move_to(section: &mut Table, server: &Server<'_>, has_loopback_host: bool) {
    section.retain(|key, _| !["advertise", "cores"].contains(&key));
    for (key, value) in section.iter_mut() {
        let old = value.as_str().and_then(|text| text.parse::<SocketAddr>().ok());
        // What the operator has kept off the network stays so.
        let is_private = old.is_some_and(|at| at.ip().is_loopback() && !has_loopback_host)
            || value.as_str().is_some_and(|text| text.starts_with("localhost:"));
        let is_address = ["native", "http", "peer", "listen"].contains(&key.as_str());
        if let Some(port) = port(value).filter(|_| is_address && !is_private) {
            *value = SocketAddr::new(server.ip(), port).to_string().into();
        } else if let Some(inner) = value.as_table_mut() {
            move_to(inner, server, has_loopback_host);
        }
    }
}

/// None if the file is not for a cluster with TLS.
fn adapt(mut file: Table, server: &Server<'_>, size: &Size) -> Option<Table> {
    move_to(&mut file, server, server.ip().is_loopback());
    let [shards, memory] = size.values();
    file.extend(size.shards.map(|_| ("shards".to_owned(), shards)));
    file.extend(size.memory.map(|_| ("memory".to_owned(), memory)));
    let peer_port = port(file.get("cluster")?.get("peer")?)?;
    let peer_port = if peer_port == 4800 { size.peer_port() } else { peer_port };
    let mut set = |section: &str, key: &str, value: Value| {
        file.get_mut(section)?.as_table_mut()?.insert(key.to_owned(), value);
        Some(())
    };
    set("cluster", "peer", SocketAddr::new(server.ip(), peer_port).to_string().into())?;
    set("cluster", "az", (server.az as i64).into())?;
    set("tls", "certificate", format!("/etc/forebay/{}.pem", server.name).into())?;
    set("tls", "key", format!("/etc/forebay/{}.key", server.name).into())?;
    set("tls", "authority", "/etc/forebay/authority.pem".into())?;
    // It may replace the only server that probes in its zone.
    set("canary", "probe", true.into());
    if let Some(gac) = file.get_mut("gac").and_then(Value::as_table_mut) {
        gac.entry("servers").or_insert(Value::Integer(3));
    }
    Some(file)
}

/// A shell script.
fn remaining_commands(out: &Path, server: &Server<'_>, like: &str, file: &Table) -> String {
    let has_key = out.join(server.host).join(key_file::NAME).exists();
    let (out, Server { host, az, .. }) = (shell_word(&out.display().to_string()), server);
    let mut text = format!(
        "# Wrote {out}/{host}, for zone {az} (--az), with the settings of {like} (--like).\n"
    );
    for key in ["shards", "memory"] {
        text.extend(file.get(key).map(|value| format!("# It has {key} = {value} (--{key}).\n")));
    }
    for (section, key) in
        [("archive", "credentials"), ("archive", "url"), ("dynamodb", "certificate")]
    {
        let path = file.get(section).and_then(|section| section.get(key)?.as_str());
        let path = path.filter(|path| path.starts_with('/'));
        text.extend(path.map(|path| format!("# The server also needs {path}, for [{section}].\n")));
    }
    for key in ["key_file", "key_credential"] {
        let value = file.get("encryption").and_then(|it| it.get(key)).filter(|_| !has_key);
        text.extend(
            value.map(|it| format!("# The server also needs the cluster key, as {key} = {it}.\n")),
        );
    }
    let port = file.get("native").and_then(port).unwrap_or(4700);
    format!(
        "{text}# With the package installed on the server, these commands remain:\n{}\
         forebay admin join {}:{port} --node {}:{port} --certificates {out}/{OPERATOR}\n",
        server.start_commands(&out),
        bracketed(host),
        bracketed(like)
    )
}

#[cfg(test)]
mod tests {
    use forebay_net::tls::{self, NodeTls, TlsFiles};

    use super::super::{Command, cluster};
    use super::*;
    use forebay_server::config;

    fn generate(out: &Path, words: &str) -> Result<String, Failure> {
        #[derive(clap::Parser)]
        struct Line {
            #[command(subcommand)]
            what: Command,
        }
        let words = ["generate"]
            .into_iter()
            .chain(words.split(' '))
            .chain(["--out", out.to_str().unwrap()]);
        match <Line as clap::Parser>::parse_from(words).what {
            Command::Cluster(args) => cluster::write(&args),
            Command::Node(args) => write(&args),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_further_server_gets_the_clusters_settings_and_a_certificate_for_its_host() {
        let dir = tempfile::tempdir().unwrap();
        let out = dir.path().join("cluster");
        assert!(generate(&out, "node 10.0.0.4").unwrap_err().message.contains("no CA"));
        generate(&out, "cluster 10.0.0.1 10.0.0.2 10.0.0.3 --archive s3://b/p").unwrap();
        let first = out.join("10.0.0.1").join(FILE);
        let edited = fs::read_to_string(&first).unwrap().replace("10.0.0.1:4690", "127.0.0.1:4690");
        fs::write(&first, format!("shard_units = 7\n{edited}")).unwrap();
        for (host, more, name, az, peer) in [
            ("10.0.0.4", "", "d", 1, "10.0.0.4:4800"),
            ("db5", " --shards 128 --memory 64GiB", "e", 2, "0.0.0.0:5000"),
        ] {
            let commands = generate(&out, &format!("node {host}{more}")).unwrap();
            assert!(commands.contains("needs /etc/forebay/aws-credentials"), "{commands}");
            assert!(commands.contains("unequal numbers of servers: 2 in zone 1"), "{commands}");
            let folder = out.join(host);
            key_file::read(&folder.join(key_file::NAME)).unwrap();
            assert!(!fs::read_to_string(folder.join(FILE)).unwrap().contains("10.0.0.1"));
            let config::NodeFile { node, colocated, .. } =
                config::read(&folder.join(FILE)).unwrap();
            assert_eq!(config::ports::overlap(&config::ports::of_node(&node, &colocated)), None);
            let place = node.cluster.unwrap();
            assert_eq!((place.az, place.peer.to_string().as_str()), (az, peer));
            assert!(node.caps.shard_units == 7 && node.http.unwrap().ip().is_loopback());
            assert!(colocated.canary.unwrap().probe);
            assert_eq!(node.tls, Some(TlsFiles::in_directory(Path::new("/etc/forebay"), name)));
            let files = TlsFiles::in_directory(&folder, name);
            assert_eq!(tls::hosts(&files.certificate).unwrap(), [host]);
            assert_eq!(NodeTls::read(&files).unwrap().name(), name);
        }
        for words in ["node 10.0.0.4", "node client", "node f --like g", "node f --shards 0"] {
            assert_eq!(generate(&out, words).unwrap_err().exit, Exit::Usage, "{words}");
        }
        assert!(!out.join("certificates/f.pem").exists());
    }

    #[test]
    fn a_rotation_of_the_cluster_key_reaches_every_folder_that_loses_no_key_by_it() {
        let dir = tempfile::tempdir().unwrap();
        let out = dir.path().join("cluster");
        generate(&out, "cluster 10.0.0.1 10.0.0.2 10.0.0.3").unwrap();
        let path = |folder: &str| out.join(folder).join(key_file::NAME);
        let ids = |folder: &str| key_file::read(&path(folder)).unwrap().ids();
        key_file::rotate(&path("10.0.0.3")).unwrap();
        let own = ids("10.0.0.3");
        super::super::key(&path(OPERATOR), true, false).unwrap();
        assert_eq!(ids(OPERATOR).len(), 2);
        assert_eq!([ids("10.0.0.1"), ids("10.0.0.2")], [ids(OPERATOR), ids(OPERATOR)]);
        assert!(ids("10.0.0.3") == own && !path("client").exists());
    }
}
