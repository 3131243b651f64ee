//! A minimal blocking HTTP/1.1 client. The load generator's nonblocking codec shares its parser, [`split`].

mod response;

use std::io::{self, Error, ErrorKind, Read, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

pub use response::{Malformed, Response, split};

/// For connecting, and for each silence of the server.
const TIMEOUT: Duration = Duration::from_secs(20);
const BODY_BYTES_MAX: usize = 64 << 20;

/// [`Connection::get`] on a new connection.
pub fn get(server: SocketAddr, path: &str) -> io::Result<Vec<u8>> {
    Connection::open(server)?.get(path)
}

/// A connection for one request at a time.
#[derive(Debug)]
pub struct Connection {
    server: SocketAddr,
    stream: TcpStream,
    received: Vec<u8>,
}

impl Connection {
    /// Connects.
    pub fn open(server: SocketAddr) -> io::Result<Connection> {
        let stream = TcpStream::connect_timeout(&server, TIMEOUT)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_write_timeout(Some(TIMEOUT))?;
        stream.set_nodelay(true)?;
        Ok(Connection { server, stream, received: Vec::new() })
    }

    /// The body of a page. Any status but 200 is an error.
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
        // One packet: `write!` would send each piece by itself.
        self.stream.write_all((head + "\r\n" + body).as_bytes())?;
        self.received.clear();
        let (mut piece, mut joined) = ([0; 16 << 10], Vec::new());
        loop {
            match read_some(&mut self.stream, &mut piece)? {
                0 => return Err(ErrorKind::UnexpectedEof.into()),
                count => self.received.extend_from_slice(&piece[..count]),
            }
            match split(&self.received, &mut joined, BODY_BYTES_MAX) {
                Ok(Some((response, _))) => return Ok((response.status, response.body.to_vec())),
                Ok(None) => {}
                Err(why) => return Err(Error::other(format!("malformed HTTP response: {why:?}"))),
            }
        }
    }
}

/// One read. On a socket with a timeout any signal interrupts it, such as the exit of another test's child.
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
    fn one_connection_brings_many_answers() {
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
    fn a_refusal_and_a_missing_length_are_errors() {
        let address = serving(&[b"HTTP/1.1 503 Busy\r\ncontent-length: 0\r\n\r\n"]);
        let error = get(address, "/").unwrap_err();
        assert!(error.to_string().contains("503"), "{error}");
        let address = serving(&[b"HTTP/1.1 200 OK\r\n\r\n"]);
        assert!(get(address, "/").is_err());
    }
}
