//! A MinIO server on loopback, with one bucket. `.ci/steps` installs the program.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use forebay_archive::{Bucket, Location};
use forebay_launcher::Process;

use super::process::{AWS_KEY_ID, AWS_SECRET, free_addresses};
use super::{http, skip};

/// The archive's URL in the server's bucket.
pub const URL: &str = "s3://bucket/archive";

/// Killed with its test.
pub struct Minio {
    program: PathBuf,
    dir: PathBuf,
    at: SocketAddr,
    process: Option<Process>,
}

impl Minio {
    /// Starts it with its data below `dir`; None if it is not installed.
    pub fn start(dir: &Path) -> Option<Minio> {
        let home = std::env::home_dir().unwrap_or_default();
        let cache = std::env::var_os("XDG_CACHE_HOME").map_or(home.join(".cache"), PathBuf::from);
        let program = cache.join("forebay/minio/bin/minio");
        if !program.is_file() {
            skip("no MinIO; bash -c 'source .ci/steps; install_minio'");
            return None;
        }
        let dir = dir.join("minio");
        fs::create_dir_all(dir.join("data/bucket")).unwrap();
        let mut minio = Minio { program, dir, at: free_addresses(1)[0], process: None };
        minio.restart();
        Some(minio)
    }

    pub fn endpoint(&self) -> String {
        format!("http://{}", self.at)
    }

    /// From now on, a deletion leaves a marker.
    pub fn enable_versioning(&self) {
        let body = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
        let mut curl = Command::new("curl");
        curl.args(["-sSf", "--noproxy", "*", "-X", "PUT", "--aws-sigv4", "aws:amz:us-east-1:s3"]);
        curl.args(["-u", &format!("{AWS_KEY_ID}:{AWS_SECRET}"), "--data-binary", body]);
        curl.args(["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD", "-H", "content-type: text/xml"]);
        curl.arg(format!("{}/bucket?versioning=", self.endpoint()));
        assert!(curl.status().unwrap().success());
    }

    /// A client of the archive in its bucket.
    pub fn bucket(&self) -> Bucket {
        let key = [("AWS_ACCESS_KEY_ID", AWS_KEY_ID), ("AWS_SECRET_ACCESS_KEY", AWS_SECRET)];
        let location = Location { endpoint: Some(self.endpoint()), ..Location::new(URL) };
        Bucket::open_with(&location, key.map(|(name, it)| (name.into(), it.into()))).unwrap()
    }

    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Starts it at the same address, and waits until it serves.
    pub fn restart(&mut self) {
        let mut command = Command::new(&self.program);
        command.args(["server", "--quiet", "--address", &self.at.to_string()]);
        command.arg(self.dir.join("data")).env_clear().env("HOME", &self.dir);
        command.envs([("MINIO_ROOT_USER", AWS_KEY_ID), ("MINIO_ROOT_PASSWORD", AWS_SECRET)]);
        // No console port, and no look for updates.
        command.envs([("MINIO_BROWSER", "off"), ("MINIO_UPDATE", "off")]);
        let process = Process::start_logged("MinIO", &mut command, &self.dir.join("log"), false);
        let process = self.process.insert(process.unwrap());
        let health = || http::try_get(self.at, "/minio/health/cluster");
        let serves = process.wait_until_serving(|| health().is_some_and(|it| it.code == 200));
        assert!(serves, "{}", process.log_tail());
    }
}
