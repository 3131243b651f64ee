//! Part of the build scripts of both binaries: finds the commit that is being built.
//!
//! Test builds get no commit, so that they are not compiled again after each one.

use std::process::Command;

/// What the binaries are built from, relative to their packages.
const INPUTS: &str = "src ../core ../storage ../net ../tools/simulator ../tools/launcher ../bench/peers \
                      ../Cargo.toml ../Cargo.lock";

/// Sets `FOREBAY_LONG_VERSION` for the compiler, and `FOREBAY_REVISION` if the commit is known.
pub(crate) fn embed() {
    // For a build from a source archive.
    println!("cargo::rerun-if-env-changed=FOREBAY_COMMIT");
    let given = std::env::var("FOREBAY_COMMIT").ok().filter(|commit| !commit.is_empty());
    let mut version = env!("CARGO_PKG_VERSION").to_owned();
    if let Some(revision) = given.or_else(of_checkout) {
        println!("cargo::rustc-env=FOREBAY_REVISION={revision}");
        version = format!("{version} ({revision})");
    }
    println!("cargo::rustc-env=FOREBAY_LONG_VERSION={version}");
}

fn of_checkout() -> Option<String> {
    if cfg!(debug_assertions) {
        return None;
    }
    // Sources that were unpacked inside another repository do not have its commit.
    git(&["ls-files", "--error-unmatch", "build.rs"])?;
    let log = git(&["rev-parse", "--git-path", "logs/HEAD"])?;
    for input in INPUTS.split(' ').chain([log.as_str()]) {
        // A missing file would count as changed in every build.
        if std::path::Path::new(input).exists() {
            println!("cargo::rerun-if-changed={input}");
        }
    }
    let commit = git(&["rev-parse", "--short=12", "HEAD"])?;
    let is_clean = git(&["status", "--porcelain", "--untracked-files=no"])?.is_empty();
    Some(if is_clean { commit } else { format!("{commit}, changed") })
}

/// Git's output; None without git or a repository.
fn git(args: &[&str]) -> Option<String> {
    let output = Command::new("git").arg("--no-optional-locks").args(args).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}
