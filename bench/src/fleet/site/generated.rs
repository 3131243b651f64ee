//! A site's files from `forebay generate cluster`, with host names, TLS and a cluster key, and its hosts file.

use std::fs;
use std::io::Write as _;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use forebay_launcher::cluster::generated_config;
use forebay_net::client::ClientTls;

use super::{SETTINGS, output_of, system};
use crate::error::BenchError;

/// The host name of a node, which counts from 0.
pub(super) fn host(node: usize) -> String {
    format!("n{}", node + 1)
}

/// The directory that the command has written.
#[derive(Debug)]
pub(super) struct Generated {
    out: PathBuf,
}

impl Generated {
    /// Also replaces the hosts file in this process's mount namespace.
    pub(super) fn create(
        program: &str,
        dir: &Path,
        shards: &[u16],
        archive: &str,
    ) -> Result<Generated, BenchError> {
        let failed = |source| BenchError::File { path: dir.to_owned(), source };
        let out = std::path::absolute(dir.join("cluster")).map_err(failed)?;
        let (hosts, shards) = (Vec::from_iter((0..shards.len()).map(host)).join(","), shards[0]);
        let line =
            format!("generate cluster {hosts} --shards {shards} --memory {}MiB", 64 * shards);
        let paths = ["--archive", archive, "--out", &out.to_string_lossy()];
        output_of("forebay", program, &Vec::from_iter(line.split(' ').chain(paths)))?;
        fs::write(out.join("hosts"), "").map_err(failed)?;
        system("mount", ["-n", "--bind", &out.join("hosts").to_string_lossy(), "/etc/hosts"])?;
        Ok(Generated { out })
    }

    /// The node's file, with the site's paths and timings, and further lines for `[cluster]`.
    pub(super) fn config(
        &self,
        node: usize,
        data: &Path,
        lines: &str,
    ) -> Result<String, BenchError> {
        let path = self.out.join(host(node));
        let text =
            generated_config(&path, data).map_err(|source| BenchError::File { path, source })?;
        Ok(format!("{SETTINGS}{text}")
            .replace("[cluster]\n", &format!("[cluster]\n{lines}"))
            .replace("[archive]\n", "[archive]\ninterval_seconds = 1\n"))
    }

    /// Points the nodes' names to these addresses.
    pub(super) fn set_hosts(
        &self,
        addresses: impl Iterator<Item = Ipv4Addr>,
    ) -> Result<(), BenchError> {
        // The lines keep their length, so the file is never truncated under a reader.
        let line = |(node, ip)| format!("{ip:<15} {}\n", host(node));
        let (text, path): (String, _) =
            (addresses.enumerate().map(line).collect(), self.out.join("hosts"));
        let file = fs::OpenOptions::new().write(true).open(&path);
        let written = file.and_then(|mut file| file.write_all(text.as_bytes()));
        written.map_err(|source| BenchError::File { path, source })
    }

    /// The operator's directory.
    pub(super) fn certificates(&self) -> String {
        self.out.join("certificates").display().to_string()
    }

    pub(super) fn client_tls(&self) -> Result<ClientTls, BenchError> {
        let tls = ClientTls::operator_in_directory(Path::new(&self.certificates()));
        tls.map_err(|error| BenchError::NoSite { words: error.to_string() })
    }
}

impl Drop for Generated {
    /// The next site could not mount its hosts file over one that is deleted.
    fn drop(&mut self) {
        let _ = system("umount", ["-n", "--lazy", "/etc/hosts"]);
    }
}
