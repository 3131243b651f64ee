//! A blocking HTTP/1.1 client. It is used by CLI commands, by the canary (the cluster's availability probe), and by
//! tests and benchmarks. The load generator has a nonblocking client of its own, which shares the response parser,
//! [`split`].

mod response;

use std::io::{self, Error, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

pub use response::{Malformed, Response, split};

/// The default timeout for connecting, and for each read and write.
const TIMEOUT: Duration = Duration::from_secs(20);
const BODY_BYTES_MAX: usize = 64 << 20;

/// Fetches a page with [`Connection::get`] on a new connection.
pub fn get(server: SocketAddr, path: &str) -> io::Result<Vec<u8>> {
    Connection::open(server)?.get(path)
}

/// A TCP connection, or TLS over one.
pub trait Stream: Read + Write + Send + std::fmt::Debug {}

impl<T: Read + Write + Send + std::fmt::Debug> Stream for T {}

/// Opens a blocking TCP connection. `timeout` applies to connecting, and to each later read and write.
pub fn connect(server: SocketAddr, timeout: Duration) -> io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&server, timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.set_write_timeout(Some(timeout))?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// A connection for one request at a time.
#[derive(Debug)]
pub struct Connection {
    server: SocketAddr,
    stream: TcpStream,
}

impl Connection {
    /// Connects with the default timeout.
    pub fn open(server: SocketAddr) -> io::Result<Connection> {
        Connection::with_timeout(server, TIMEOUT)
    }

    /// Connects to `server`. `timeout` applies to connecting, and to each later read and write.
    pub fn with_timeout(server: SocketAddr, timeout: Duration) -> io::Result<Connection> {
        Ok(Connection { server, stream: connect(server, timeout)? })
    }

    /// Sends a GET request for `path`, and returns the response's body. Any status but 200 is an error.
    pub fn get(&mut self, path: &str) -> io::Result<Vec<u8>> {
        match self.request("GET", path, "", "")? {
            (200, body) => Ok(body),
            (status, _) => Err(Error::other(format!("HTTP status {status}"))),
        }
    }

    /// Returns the response's status and body. Each line of `headers` ends with CRLF.
    pub fn request(
        &mut self,
        method: &str,
        path: &str,
        headers: &str,
        body: &str,
    ) -> io::Result<(u16, Vec<u8>)> {
        let mut head = format!("{method} {path} HTTP/1.1\r\nhost: {}\r\n{headers}", self.server);
        if !body.is_empty() {
            head += &format!("content-length: {}\r\n", body.len());
        }
        // Send the whole request with one write, so that it is not split into several small packets. `write!` would
        // send each piece separately.
        self.stream.write_all((head + "\r\n" + body).as_bytes())?;
        read_response(&mut self.stream, BODY_BYTES_MAX).map(|(status, body, _)| (status, body))
    }
}

/// Reads one response. Returns its status, its body, and whether the server closes the connection after it.
pub fn read_response(
    mut stream: &mut dyn Read,
    body_bytes_max: usize,
) -> io::Result<(u16, Vec<u8>, bool)> {
    let (mut piece, mut received, mut joined) = ([0; 16 << 10], Vec::new(), Vec::new());
    // Limit the total bytes received. The response parser, `split`, limits only the body's size, and the chunk framing
    // around the body could be arbitrarily large.
    while received.len() < 2 * body_bytes_max {
        match read_some(&mut stream, &mut piece).map_err(name_timeout)? {
            0 => return Err(ErrorKind::UnexpectedEof.into()),
            count => received.extend_from_slice(&piece[..count]),
        }
        match split(&received, &mut joined, body_bytes_max) {
            Ok(Some((it, _))) => return Ok((it.status, it.body.to_vec(), it.is_last)),
            Ok(None) => {}
            Err(Malformed::Length) => break,
            Err(_) => return Err(Error::other("the response is not HTTP")),
        }
    }
    Err(Error::other("the response has no length, or is too large"))
}

/// Converts `WouldBlock` to `TimedOut`. A blocking socket reports its timeout as `WouldBlock`, whose message "Resource
/// temporarily unavailable" does not mention a timeout.
#[must_use]
pub fn name_timeout(error: Error) -> Error {
    if error.kind() == ErrorKind::WouldBlock { ErrorKind::TimedOut.into() } else { error }
}

/// Reads once, and retries after `EINTR`. The retry is needed because on a socket with a timeout, any signal interrupts
/// a read, even the signal that a child process has exited.
pub fn read_some(stream: &mut impl Read, bytes: &mut [u8]) -> io::Result<usize> {
    loop {
        match stream.read(bytes) {
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            read => return read,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    fn serving(answers: &'static [&'static [u8]]) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            for answer in answers {
                let mut request = [0; 1024];
                let count = stream.read(&mut request).unwrap();
                assert!(request[..count].ends_with(b"\r\n\r\n"), "a request leaves in one piece");
                // In two pieces, so that the client must put them together.
                let (first, second) = answer.split_at(answer.len() / 2);
                stream.write_all(first).unwrap();
                std::thread::sleep(Duration::from_millis(5));
                stream.write_all(second).unwrap();
            }
        });
        address
    }

    #[test]
    fn one_connection_serves_several_requests() {
        let address = serving(&[
            b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhello",
            b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n",
        ]);
        let mut connection = Connection::open(address).unwrap();
        assert_eq!(connection.get("/").unwrap(), b"hello");
        assert_eq!(connection.get("/").unwrap(), b"");
        assert!(connection.get("/").is_err(), "the server has hung up");
    }

    #[test]
    fn a_silent_server_times_out() {
        let silent = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut connection = Connection::open(silent.local_addr().unwrap()).unwrap();
        connection.stream.set_read_timeout(Some(Duration::from_millis(1))).unwrap();
        assert_eq!(connection.get("/").unwrap_err().to_string(), "timed out");
    }

    #[test]
    fn a_refusal_and_a_missing_length_are_errors() {
        let address = serving(&[b"HTTP/1.1 503 Busy\r\ncontent-length: 0\r\n\r\n"]);
        let error = get(address, "/").unwrap_err();
        assert!(error.to_string().contains("503"), "{error}");
        let address = serving(&[b"HTTP/1.1 200 OK\r\n\r\n"]);
        assert!(get(address, "/").is_err());
    }
}
