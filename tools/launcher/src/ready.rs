//! Tells when a server is ready: Forebay's print a line, and others must be polled.

use std::io::{BufRead as _, BufReader, Read, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

/// A line such as `ready native=ADDR http=ADDR shards=N`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadyLine(String);

impl ReadyLine {
    /// Blocks until the server prints its first line or exits. If that is not a ready line, the
    /// error holds what was printed instead.
    pub fn read(stdout: impl Read) -> Result<ReadyLine, String> {
        let mut line = String::new();
        // One byte at a time, so that later output stays in the pipe for the caller.
        match BufReader::with_capacity(1, stdout).read_line(&mut line) {
            Ok(_) if line.starts_with("ready ") => Ok(ReadyLine(line)),
            Ok(_) => Err(line),
            Err(error) => Err(error.to_string()),
        }
    }

    /// The value of the field `name=`.
    pub fn value(&self, name: &str) -> Option<&str> {
        self.0.split_whitespace().find_map(|field| field.strip_prefix(name)?.strip_prefix('='))
    }

    /// The whole line, with its newline.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// Whether the server's response to `request` comes within a second and starts with `expected`.
pub fn responds(server: SocketAddr, request: &[u8], expected: &[u8]) -> bool {
    let (timeout, mut response) = (Duration::from_secs(1), vec![0; expected.len()]);
    let exchanged = TcpStream::connect_timeout(&server, timeout).and_then(|mut stream| {
        stream.set_read_timeout(Some(timeout))?;
        stream.write_all(request)?;
        stream.read_exact(&mut response)
    });
    exchanged.is_ok() && response == expected
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_found_by_their_full_name_and_later_output_stays_unread() {
        let mut stdout = &b"ready https=h:3 native=h:1 http=h:2\nmore"[..];
        let line = ReadyLine::read(&mut stdout).unwrap();
        assert_eq!(line.value("http"), Some("h:2"));
        assert_eq!(line.value("router"), None);
        assert_eq!(stdout, b"more");
    }

    #[test]
    fn other_output_is_an_error() {
        assert_eq!(ReadyLine::read(&b"usage\n"[..]), Err("usage\n".to_owned()));
        assert_eq!(ReadyLine::read(&b""[..]), Err(String::new()));
    }
}
