//! What a test needs of its machine. Each `require_` function returns whether the test can run, and calls [`skip`]
//! if not.

pub use forebay_net::ring::testing::{require_direct, require_io_uring, skip};

/// Requires a program in `PATH`.
pub fn require_program(name: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let is_found = std::env::split_paths(&path).any(|dir| dir.join(name).is_file());
    if !is_found {
        skip(format!("{name} is not in PATH"));
    }
    is_found
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_skip_is_visible_and_fails_under_ci() {
        if let Ok(name) = std::env::var("FOREBAY_MISSING_PROGRAM") {
            assert!(require_program("sh") && !require_program(&name));
            return;
        }
        let mut test = Command::new(std::env::current_exe().unwrap());
        test.arg("a_skip_is_visible").env("FOREBAY_MISSING_PROGRAM", "no-such-program");
        let output = test.env_remove("CI").output().unwrap();
        assert!(output.status.success() && output.stderr.starts_with(b"SKIPPED"), "{output:?}");
        assert!(!test.env("CI", "true").output().unwrap().status.success());
    }
}
