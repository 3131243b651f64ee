//! Starts third-party stores. A test that lacks one is skipped.

use std::net::Ipv4Addr;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use forebay_launcher::{OwnedChild, require_io_uring, require_program, responds};

use super::{bench, wait_for};

/// How one is started, and when it serves.
pub(crate) struct Kind {
    scheme: &'static str,
    program: &'static str,
    /// Adds its arguments, for this port and this directory.
    arguments: fn(&mut Command, u16, &Path),
    /// A request, and how its response starts once the store serves.
    probe: (&'static [u8], &'static [u8]),
}

/// Durable.
pub(crate) const REDIS: Kind = Kind {
    scheme: "redis",
    program: "redis-server",
    arguments: |command, port, dir| {
        command
            .args(["--port", &port.to_string(), "--bind", "127.0.0.1", "--save", ""])
            .args(["--appendonly", "yes", "--appendfsync", "always", "--dir"])
            .arg(dir);
    },
    probe: (b"PING\r\n", b"+PONG"),
};

/// With more memory than any test loads.
pub(crate) const MEMCACHED: Kind = Kind {
    scheme: "memcached",
    program: "memcached",
    arguments: |command, port, _| {
        command
            .args(["--listen=127.0.0.1", "--udp-port=0", "--user=nobody", "--memory-limit=1024"])
            .arg(format!("--port={port}"));
    },
    probe: (b"version\r\n", b"VERSION "),
};

/// A cluster of one.
pub(crate) const ETCD: Kind = Kind {
    scheme: "etcd",
    program: "etcd",
    arguments: |command, port, dir| {
        let at = format!("http://127.0.0.1:{port}");
        command
            .args(["--listen-client-urls", &at, "--advertise-client-urls", &at])
            .args(["--listen-peer-urls", &format!("http://127.0.0.1:{}", free_port())])
            .arg("--data-dir")
            .arg(dir.join("data"));
    },
    probe: (b"GET /health HTTP/1.0\r\n\r\n", b"HTTP/1.0 200"),
};

/// A store that serves, with a directory of its own.
pub(crate) struct Store {
    // In this order: the process ends before its directory goes.
    pub(crate) process: OwnedChild,
    pub(crate) port: u16,
    pub(crate) dir: tempfile::TempDir,
    kind: Kind,
}

impl Store {
    /// Starts one; None after a skip.
    pub(crate) fn start(kind: Kind) -> Option<Store> {
        (require_program(kind.program) && require_io_uring()).then(|| {
            let (dir, port) = (tempfile::tempdir().unwrap(), free_port());
            Store { process: serve(&kind, dir.path(), port), port, dir, kind }
        })
    }

    /// Ends it without a warning.
    pub(crate) fn kill(&mut self) {
        self.process.kill();
    }

    /// Starts it again, with the data that it left, where it was.
    pub(crate) fn restart(&mut self) {
        self.process = serve(&self.kind, self.dir.path(), self.port);
    }

    /// Where it serves.
    pub(crate) fn target(&self) -> String {
        format!("{}://127.0.0.1:{}", self.kind.scheme, self.port)
    }

    /// Runs the tool in the store's directory, with the store in TARGET's place.
    pub(crate) fn bench(&self, args: &str) -> Output {
        bench(&args.replace("TARGET", &self.target()), self.dir.path())
    }
}

/// Starts a `kind` with its data in `dir`, and waits until it serves.
fn serve(kind: &Kind, dir: &Path, port: u16) -> OwnedChild {
    let (log, mut command) = (dir.join("log-of-the-store"), Command::new(kind.program));
    (kind.arguments)(&mut command, port, dir);
    let output = std::fs::File::create(&log).unwrap();
    command.stdin(Stdio::null()).stdout(output.try_clone().unwrap()).stderr(output);
    let mut process = OwnedChild(command.spawn().unwrap());
    wait_for(kind.program, || {
        let serves = responds((Ipv4Addr::LOCALHOST, port).into(), kind.probe.0, kind.probe.1);
        assert_eq!(process.0.try_wait().unwrap(), None, "{:?}", std::fs::read_to_string(&log));
        serves
    });
    process
}

/// A loopback port that is free now.
pub(crate) fn free_port() -> u16 {
    forebay_launcher::free_address().unwrap().port()
}
