//! Starts this project's servers: the `forebay` binary next to this one, and this binary's floor
//! and page servers.

use std::path::{Path, PathBuf};

use super::ports::{attempts, free_address};
use super::process::OwnedDir;
use super::spawn::{Output, spawn};
use super::{Member, Place, url};
use crate::error::BenchError;

/// Where a program of this project is.
pub(crate) fn sibling_binary(program: &str) -> PathBuf {
    let own = std::env::current_exe().unwrap_or_default();
    own.with_file_name(program)
}

/// The path of this binary.
pub(super) fn own_binary() -> Result<String, BenchError> {
    let path = std::env::current_exe().map(|path| path.display().to_string());
    path.map_err(|source| BenchError::Io { what: "finding this binary", source })
}

/// The `forebay` of `place`: the one beside this program, or another.
pub(crate) fn forebay(name: &str, place: &Place) -> Result<String, BenchError> {
    let program = place.program.clone().unwrap_or_else(|| sibling_binary("forebay"));
    if program.is_file() {
        return Ok(program.display().to_string());
    }
    Err(BenchError::NotInstalled {
        name: name.to_owned(),
        program: program.display().to_string(),
        remedy: "build it next to this binary: cargo build --release --workspace",
    })
}

/// Whether nodes get the smallest WAL unless a measurement chooses its size. A new node prewrites its WAL, which
/// would take most of a short test's time.
pub(crate) fn has_small_wal() -> bool {
    std::env::var_os("FOREBAY_BENCH_SMALL_WAL").is_some_and(|value| value == "1")
}

/// What stands behind the addresses in a URL of forebay+tls. A command line with it is read word by word.
pub(super) fn certificates_part(directory: &Path) -> Result<String, BenchError> {
    let directory = directory.display().to_string();
    match directory.contains(char::is_whitespace) {
        true => Err(BenchError::Usage(format!("--data-dir: {directory} has spaces in its name"))),
        false => Ok(format!("?certificates={directory}")),
    }
}

pub(super) fn start_dev(name: &str, place: &Place, tls: bool) -> Result<Member, BenchError> {
    let program = forebay(name, place)?;
    let dir = OwnedDir::create(&place.data_dir, name)?;
    let data = place.kept_data.clone().unwrap_or_else(|| dir.path().join("data"));
    let (scheme, part) = match tls {
        true => ("forebay+tls", certificates_part(&data.join("certificates"))?),
        false => ("forebay", String::new()),
    };
    let data = data.display().to_string();
    let mut words = vec![program, "dev".to_owned(), "--data".to_owned(), data];
    words.extend(tls.then(|| "--tls".to_owned()));
    // One node, whose cost is its own.
    let addresses = ["--nodes", "1", "--native", "127.0.0.1:0", "--http", "127.0.0.1:0"];
    words.extend(addresses.map(str::to_owned));
    // As in production: without --memory, `dev` has a small log and takes its memory under load.
    if !place.forebay.iter().any(|word| word.starts_with("--memory")) {
        words.extend(["--memory", "512MiB"].map(str::to_owned));
    }
    if has_small_wal() && !place.forebay.iter().any(|word| word == "--log") {
        words.extend(["--log", "64MiB"].map(str::to_owned));
    }
    // Nothing but the node. The first release, which may be the other program, has no such option.
    if place.program.is_none() {
        words.extend(["--routers", "0"].map(str::to_owned));
    }
    words.extend(place.forebay.iter().cloned());
    start_announced(name, &words, place, dir, (scheme, &part))
}

/// `forebay dev` with its defaults, reached through the DynamoDB API.
pub(super) fn start_api(name: &str, place: &Place) -> Result<Member, BenchError> {
    attempts(|| {
        let (program, dir) = (forebay(name, place)?, OwnedDir::create(&place.data_dir, name)?);
        let data = place.kept_data.clone().unwrap_or_else(|| dir.path().join("data"));
        let (data, api) = (data.display().to_string(), free_address()?.to_string());
        let words = [&*program, "dev", "--data", &data, "--dynamodb", &api];
        let words = words.into_iter().chain(["--native", "127.0.0.1:0", "--http", "off"]);
        let words = Vec::from_iter(words.map(str::to_owned).chain(place.forebay.clone()));
        let member = start_announced(name, &words, place, dir, ("forebay", ""))?;
        Ok(Member { url: url(&format!("dynamodb+http://{api}")), ..member })
    })
}

pub(super) fn start_floor(name: &str, place: &Place, mode: &str) -> Result<Member, BenchError> {
    let dir = OwnedDir::create(&place.data_dir, name)?;
    let mut words = vec![own_binary()?, "floor".to_owned()];
    words.extend(["--mode", mode, "--listen", "127.0.0.1:0"].map(str::to_owned));
    if mode == "log" {
        words.push("--file".to_owned());
        words.push(dir.path().join("log").display().to_string());
    }
    start_announced(name, &words, place, dir, ("floor", ""))
}

/// `serve-page` of this program.
pub(super) fn start_page_server(page: &[u8], place: &Place) -> Result<Member, BenchError> {
    let name = "page-server";
    let dir = OwnedDir::create(&place.data_dir, name)?;
    let path = dir.path().join("page");
    std::fs::write(&path, page)
        .map_err(|source| BenchError::File { path: path.clone(), source })?;
    let words = [own_binary()?, "serve-page".into(), "--page".into(), path.display().to_string()];
    // It is no store: the scheme is that of something that stores nothing.
    start_announced(name, &words, place, dir, ("floor", ""))
}

/// Starts a program of this project, which says `ready native=ADDR [http=ADDR] …` when it serves.
fn start_announced(
    name: &str,
    words: &[String],
    place: &Place,
    dir: OwnedDir,
    (scheme, part): (&str, &str),
) -> Result<Member, BenchError> {
    let mut server = spawn(name, words, place, dir.path(), Output::Pipe)?;
    let line = server.wait_until_ready()?;
    let native = line.value("native").ok_or_else(|| server.failure())?;
    let http = line.value("http").and_then(|address| address.parse().ok());
    Ok(Member { http, ..Member::of(url(&format!("{scheme}://{native}{part}")), vec![server], dir) })
}
