//! Embeds the commit, and lets this package run more tests at a time than there are cores: process tests mostly wait.
//!
//! Cargo passes the variable on to this package's tests and to no others: those of the bench measure delays, and
//! need the cores. `--test-threads` overrides it.

mod revision;

fn main() {
    revision::embed();
    if option_env!("FOREBAY_SLOW_TESTS").is_none() {
        println!("cargo::rustc-cfg=quick");
    }
    println!("cargo::rerun-if-changed=build.rs");
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    println!("cargo::rustc-env=RUST_TEST_THREADS={}", cores + 2);
}
