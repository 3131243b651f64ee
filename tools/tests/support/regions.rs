//! `forebay dev --regions 2`.

use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};

use forebay_launcher::{Process, ReadyLine};
use forebay_net::client::{Client, ClientConfig};

use super::nodes::PATIENCE;

/// Dropping it kills the process.
pub struct DevRegions {
    _process: Process,
    ready: [ReadyLine; 2],
}

impl DevRegions {
    /// Two standalone nodes on free ports.
    pub fn start(program: Command, data: &Path) -> DevRegions {
        DevRegions::start_with(program, data, &[])
    }

    /// The same with more options.
    pub fn start_with(mut program: Command, data: &Path, more: &[&str]) -> DevRegions {
        let options =
            "dev --regions 2 --nodes 1 --log 64MiB --native 127.0.0.1:0 --http 127.0.0.1:0";
        program.args(options.split(' ')).args(more).arg("--data").arg(data).stdout(Stdio::piped());
        let mut process = Process::start(&mut program).unwrap();
        let ready = ["region-1", "region-2"].map(|region| {
            let line = process.wait_until_ready().unwrap();
            assert_eq!(line.value("region"), Some(region));
            line
        });
        DevRegions { _process: process, ready }
    }

    /// An address in a region's ready line.
    pub fn address(&self, region: usize, name: &str) -> SocketAddr {
        self.ready[region].value(name).unwrap().trim_start_matches("http://").parse().unwrap()
    }

    pub async fn connect(&self, region: usize) -> Client {
        let config = ClientConfig {
            request_timeout: PATIENCE,
            silence_max: PATIENCE,
            ..ClientConfig::default()
        };
        Client::connect(self.address(region, "native"), config).await.unwrap()
    }
}
