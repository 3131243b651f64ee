//! Embeds the commit and the dependency versions, for reports.

mod revision;

use std::path::Path;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    // In a checkout it is the workspace's, in a package its own.
    let package = std::env::var("CARGO_MANIFEST_DIR").expect("cargo says where the package is");
    let locks = ["../Cargo.lock", "Cargo.lock"].map(|lock| Path::new(&package).join(lock));
    if let Some(lock) = locks.iter().find(|lock| lock.is_file()) {
        println!("cargo::rerun-if-changed={}", lock.display());
        println!("cargo::rustc-env=FOREBAY_LOCK={}", lock.display());
    }
    if std::env::var("OPT_LEVEL").is_ok_and(|level| level == "0") {
        println!("cargo::rustc-cfg=unoptimised");
    }
    revision::embed();
    if option_env!("FOREBAY_SLOW_TESTS").is_none() {
        println!("cargo::rustc-cfg=quick");
    }
}
