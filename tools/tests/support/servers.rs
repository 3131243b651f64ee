//! Generated clusters on servers with host names. Each server is a network namespace, whose IP address can change.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write as _;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use forebay_launcher::cluster::generated_config;
use forebay_net::client::{ClientConfig, ClientTls};
use serde_json::Value;
use tempfile::TempDir;

use super::process::{Node, code, forebay, stderr, stdout};
use super::{scratch, skip, text};

pub const HOSTS: [&str; 3] = ["db1", "db2", "db3"];

/// Set in the process that runs inside the namespaces.
const INSIDE: &str = "FOREBAY_TEST_DIRECTORY";

pub fn sh(script: &str) {
    let output = Command::new("sh").args(["-ec", script]).output().unwrap();
    assert!(output.status.success(), "{script}: {}", stderr(&output));
}

/// A private network without a route out, and with a hosts file of its own.
pub struct Servers {
    pub running: BTreeMap<String, Node>,
    addresses: BTreeMap<String, u8>,
    dir: PathBuf,
}

impl Servers {
    /// Runs the calling test again in new network and mount namespaces. Only that run gets the servers.
    pub fn enter() -> Option<Servers> {
        let Some(dir) = std::env::var_os(INSIDE).map(PathBuf::from) else {
            let dir: TempDir = scratch()?;
            let probe = Command::new("unshare").args(["--net", "--mount", "ip", "-V"]).output();
            if !probe.is_ok_and(|output| output.status.success()) {
                skip("network namespaces need root and iproute2");
                return None;
            }
            let mut test = Command::new("unshare");
            test.args(["--net", "--mount"]).arg(std::env::current_exe().unwrap());
            test.args(["--include-ignored", "--exact", std::thread::current().name().unwrap()]);
            let output = test.env(INSIDE, dir.path()).output().unwrap();
            assert!(
                stdout(&output).contains("ok. 1 passed"),
                "{}{}",
                stdout(&output),
                stderr(&output)
            );
            return None;
        };
        std::env::set_current_dir(&dir).unwrap();
        sh("touch hosts; mount -n --bind hosts /etc/hosts
            echo 'hosts: files' > nss; mount -n --bind nss /etc/nsswitch.conf
            ip link set lo up; ip link add name hub address 02:00:00:00:00:fe up type bridge
            ip address add 10.0.0.254/24 dev hub");
        Some(Servers { running: BTreeMap::new(), addresses: BTreeMap::new(), dir })
    }

    /// The cluster of db1, db2 and db3, at 10.0.0.1 to 10.0.0.3.
    pub fn start_cluster(&mut self) {
        HOSTS.iter().zip(1..).for_each(|(host, number)| self.set_address(host, number));
        self.start_nodes();
        self.admin_succeeds("init db1:4700 db2:4700 db3:4700");
    }

    /// Generates the files of db1, db2 and db3, and starts them at the addresses that they have been given.
    pub fn start_nodes(&mut self) {
        let words = "generate cluster db1 db2 db3 --shards 2 --memory 128MiB --archive";
        let archive = self.dir.join("archive");
        fs::create_dir(&archive).unwrap();
        let output = forebay(&Vec::from_iter(words.split(' ').chain([text(&archive)])));
        assert_eq!(code(&output), 0, "{}", stderr(&output));
        for host in HOSTS {
            let (folder, data) = (format!("cluster/{host}"), format!("{host}.data"));
            let config = generated_config(folder.as_ref(), data.as_ref()).unwrap();
            fs::write(format!("{host}.toml"), format!("log_segments = 4\n{config}")).unwrap();
            self.start(host);
        }
    }

    /// Gives a new or existing server the address 10.0.0.`number`, and points its name there.
    pub fn set_address(&mut self, host: &str, number: u8) {
        let ip = format!("nsenter --net={host}.net ip");
        if self.addresses.insert(host.to_owned(), number).is_none() {
            sh(&format!(
                "touch {host}.net; unshare --net={host}.net true
                 {ip} link add name eth0 type veth peer name {host} netns $$
                 {ip} link set eth0 up; {ip} link set lo up; ip link set dev {host} master hub up"
            ));
        }
        sh(&format!(
            "{ip} -4 address flush dev eth0; {ip} address add 10.0.0.{number}/24 dev eth0
             ip neighbour flush all; for net in *.net; do nsenter --net=$net ip neighbour flush all; done"
        ));
        let lines = self.addresses.iter().map(|(host, it)| format!("10.0.0.{it:<3} {host}\n"));
        // The file only grows, so no reader finds it empty.
        let mut file = fs::OpenOptions::new().write(true).open("hosts").unwrap();
        file.write_all(lines.collect::<String>().as_bytes()).unwrap();
    }

    /// Starts a node on the server, with the file HOST.toml.
    pub fn start(&mut self, host: &str) {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={host}.net")).arg(env!("CARGO_BIN_EXE_forebay"));
        let command = Node::configured_command(command, Path::new(&format!("{host}.toml")));
        self.running.insert(host.to_owned(), Node::spawn(command));
    }

    pub fn kill(&mut self, host: &str) {
        self.running.remove(host).expect("it runs").kill();
    }

    pub fn at(&self, host: &str, port: u16) -> SocketAddr {
        ([10, 0, 0, self.addresses[host]], port).into()
    }

    pub fn admin(&self, words: &str) -> Output {
        let line = format!("admin --certificates cluster/certificates {words}");
        forebay(&Vec::from_iter(line.split(' ')))
    }

    /// Runs `forebay admin` on a server that maps its own name to 127.0.1.1, as Debian does.
    pub fn admin_on(&self, host: &str, words: &str) -> Output {
        let forebay = env!("CARGO_BIN_EXE_forebay");
        let script = format!(
            "(echo 127.0.1.1 {host}; grep -vw {host} hosts) > {host}.hosts; mount -n --bind {host}.hosts /etc/hosts
             exec nsenter --net={host}.net {forebay} admin --certificates cluster/certificates {words}"
        );
        Command::new("unshare").args(["--mount", "sh", "-ec", &script]).output().unwrap()
    }

    #[track_caller]
    pub fn admin_succeeds(&self, words: &str) -> String {
        let output = self.admin(words);
        assert_eq!(code(&output), 0, "{}", stderr(&output));
        stdout(&output)
    }

    /// The lines of `admin nodes`, as this node sees them; none if it does not respond.
    pub fn listed(&self, host: &str) -> Vec<Value> {
        serde_json::from_slice(&self.admin(&format!("nodes --node {host}:4700 --json")).stdout)
            .unwrap_or_default()
    }

    pub fn client_config(&self) -> ClientConfig {
        let tls = ClientTls::operator_in_directory(&self.dir.join("cluster/certificates"));
        ClientConfig { tls: Some(tls.unwrap()), ..ClientConfig::default() }
    }
}
