//! Routers and MemDS servers in front of a cluster, each in a process of its own.

use std::path::{Path, PathBuf};

use forebay_launcher::cluster::role_config;
use forebay_net::client::{Client, ClientConfig};

use super::nodes::{Nodes, make_certificates, tls_section};
use super::process::{Node, free_addresses};

/// Two MemDS servers and two routers.
pub struct Front {
    /// The configuration of each.
    files: Vec<PathBuf>,
    running: Vec<Option<Node>>,
}

/// Places of the MemDS servers.
pub const MEMDS: [usize; 2] = [0, 1];
/// Places of the routers.
pub const ROUTERS: [usize; 2] = [2, 3];

impl Front {
    /// In front of these nodes, and ready. With certificates if the nodes have some.
    pub fn start(dir: &Path, nodes: &Nodes) -> Front {
        let tls = match nodes.shows_certificates {
            false => String::new(),
            true => {
                let at = nodes.certificates();
                make_certificates(&at, &["front"]);
                tls_section(&at, "front")
            }
        };
        let places = free_addresses(4);
        let mut front = Front { files: Vec::new(), running: Vec::new() };
        for (place, at) in places.iter().enumerate() {
            let addresses = [*at, "127.0.0.1:0".parse().unwrap()];
            let role = match MEMDS.contains(&place) {
                true => role_config("memds", &nodes.natives, addresses),
                false => {
                    role_config("router", &places[..2], addresses) + &format!("az = {place}\n")
                }
            };
            let file = dir.join(format!("front-{place}.toml"));
            std::fs::write(&file, role + &tls).unwrap();
            front.files.push(file);
            front.running.push(None);
            front.restart(place);
        }
        front
    }

    /// Starts one that does not run.
    pub fn restart(&mut self, place: usize) {
        self.running[place] = Some(Node::configured(&self.files[place]));
    }

    /// SIGKILL, and waits for the end.
    pub fn kill(&mut self, place: usize) {
        drop(self.running[place].take().expect("it runs"));
    }

    /// One that runs.
    pub fn node(&self, place: usize) -> &Node {
        self.running[place].as_ref().expect("it runs")
    }

    /// A client that knows the routers and nobody else.
    pub async fn connect(&self) -> Client {
        let routers = ROUTERS.map(|place| self.node(place).native());
        Client::connect(routers, ClientConfig::default()).await.expect("a router answers")
    }

    /// Ends all of them.
    pub fn stop(self) {
        // Routers first: they need the others.
        self.running.into_iter().rev().flatten().for_each(|node| drop(node.stop()));
    }
}
