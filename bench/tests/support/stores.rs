//! Starts third-party stores. A test that lacks one is skipped.

use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Output};

pub(crate) use forebay_launcher::peers::Peer;
use forebay_launcher::{Process, free_address, require_io_uring, require_program};

use super::bench;

/// A single server that serves, with a directory of its own.
pub(crate) struct Store {
    // In this order: the process ends before its directory goes.
    pub(crate) process: Process,
    /// For clients, and for other servers.
    pub(crate) addresses: [SocketAddr; 2],
    pub(crate) dir: tempfile::TempDir,
    peer: Peer,
}

impl Store {
    /// None after a skip.
    pub(crate) fn start(peer: Peer) -> Option<Store> {
        (require_program(peer.program()) && require_io_uring()).then(|| {
            let (dir, addresses) =
                (tempfile::tempdir().unwrap(), [(); 2].map(|()| free_address().unwrap()));
            Store { process: serve(peer, dir.path(), addresses), addresses, dir, peer }
        })
    }

    /// Starts it again after a kill, with the same data and addresses.
    pub(crate) fn restart(&mut self) {
        self.process.wait().expect("it was killed");
        self.process = serve(self.peer, self.dir.path(), self.addresses);
    }

    /// Its URL.
    pub(crate) fn target(&self) -> String {
        format!("{}://{}", self.peer.scheme(), self.addresses[0])
    }

    /// Runs the tool in the store's directory, with the store in TARGET's place.
    pub(crate) fn bench(&self, args: &str) -> Output {
        bench(&args.replace("TARGET", &self.target()), self.dir.path())
    }
}

fn serve(peer: Peer, dir: &Path, addresses: [SocketAddr; 2]) -> Process {
    let (words, log) = (peer.command_line(&[addresses], 0, dir), dir.join("log-of-the-store"));
    let mut command = Command::new(&words[0]);
    let process = Process::start_logged(&words[0], command.args(&words[1..]), &log, false).unwrap();
    assert!(process.wait_until_serving(|| peer.serves(addresses[0])), "{}", process.log_tail());
    process
}
