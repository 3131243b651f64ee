//! Standard output and standard error of short-lived commands.

use std::io::Write;

/// Prints a result to standard output. A closed pipe (`| head`) is not an error.
pub fn print(text: &str) {
    let _ = std::io::stdout().write_all(text.as_bytes());
}

/// Prints the result of `--json`.
pub fn print_json(value: &impl serde::Serialize) {
    print(&(serde_json::to_string_pretty(value).expect("plain data serializes") + "\n"));
}

/// Prints a listing as JSON, or as the text that `render` makes of it.
pub fn print_listing(json: bool, value: &impl serde::Serialize, render: impl FnOnce() -> String) {
    if json { print_json(value) } else { print(&render()) }
}

/// Prints a short-lived command's message to standard error, and ignores write errors.
pub fn note(message: &str) {
    let _ = std::io::stderr().write_all(format!("forebay: {message}\n").as_bytes());
}
