//! A blocking connection to one shard, with one request at a time.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::Ordering;
use std::time::Duration;

use forebay_core::identity::{Affiliation, Mismatch};
use forebay_core::message::Kind;
use forebay_net::client::guard::{self, SharedGuard};
use forebay_net::frame::{Frame, Inbox, SIGN_OF_LIFE, SendBuf};

use super::{PLAIN_TEXT, Rejection, certificates};
use crate::common::exit::{Exit, Failure};
use crate::common::identity;

/// The timeout for connecting, and for each read and write.
const TIMEOUT: Duration = Duration::from_secs(5);

trait Stream: Read + Write + Send {}

impl<T: Read + Write + Send> Stream for T {}

/// See the module's docs. It is of no further use after an error.
pub(crate) struct Connection {
    address: SocketAddr,
    stream: Box<dyn Stream>,
    inbox: Inbox,
    bytes: Vec<u8>,
    pub(super) guard: SharedGuard,
    /// The request may also go to a node that is in no cluster.
    pub(super) admits_unjoined: bool,
    /// What the server has shown, once the guard has admitted it.
    pub(super) shown: Option<Affiliation>,
    /// The server has closed it instead of responding.
    pub(super) is_closed: bool,
}

fn unreachable(address: SocketAddr, error: &std::io::Error) -> Failure {
    let hint = "check that a node is running there, and that this is its client (native) address";
    Failure::new(Exit::Unreachable, format!("{address} is unreachable: {error}; {hint}"))
}

impl Connection {
    /// Connects, with the process's certificate if it has one.
    pub(crate) fn open(address: SocketAddr) -> Result<Connection, Failure> {
        let connect = || -> std::io::Result<TcpStream> {
            let stream = TcpStream::connect_timeout(&address, TIMEOUT)?;
            stream.set_read_timeout(Some(TIMEOUT))?;
            stream.set_write_timeout(Some(TIMEOUT))?;
            stream.set_nodelay(true)?;
            Ok(stream)
        };
        let open = || -> std::io::Result<Box<dyn Stream>> {
            let stream = connect()?;
            let Some(tls) = certificates() else { return Ok(Box::new(stream)) };
            match tls.wrap(stream) {
                Ok(secured) => Ok(Box::new(secured)),
                Err(_) if PLAIN_TEXT.load(Ordering::Relaxed) => Ok(Box::new(connect()?)),
                Err(error) => Err(error),
            }
        };
        let stream = open().map_err(|error| unreachable(address, &error))?;
        Ok(Connection {
            address,
            stream,
            inbox: Inbox::default(),
            bytes: vec![0; 64 * 1024],
            guard: identity::guard(),
            admits_unjoined: false,
            shown: None,
            is_closed: false,
        })
    }

    /// Sends a frame. `decode` reads a response of the `expected` kind. The outer error means that no response arrived.
    pub(crate) fn request<T>(
        &mut self,
        request: &[u8],
        expected: Kind,
        decode: fn(&[u8]) -> Option<T>,
    ) -> Result<Result<T, Rejection>, Failure> {
        let address = self.address;
        self.call(request, |kind, payload| {
            let decoded = (kind == expected as u16).then(|| decode(payload)).flatten();
            decoded.ok_or_else(|| Rejection::of_reply(address, kind, payload))
        })
    }

    /// Sends a frame, and passes the response's kind and payload to `decode`.
    pub(crate) fn call<T>(
        &mut self,
        request: &[u8],
        decode: impl Fn(u16, &[u8]) -> T,
    ) -> Result<T, Failure> {
        if let Some(refusal) = self.identify(&decode)? {
            return Ok(refusal);
        }
        self.exchange(request, |frame| {
            guard::affiliation_in(frame).is_none().then(|| decode(frame.kind, frame.payload))
        })
    }

    /// Checks the server's cluster, once. If the server refuses the connection, returns what `decode` makes of that.
    pub(super) fn identify<T>(
        &mut self,
        decode: impl Fn(u16, &[u8]) -> T,
    ) -> Result<Option<T>, Failure> {
        if self.shown.is_some() {
            return Ok(None);
        }
        let (address, mut request) = (self.address, SendBuf::new());
        guard::append_request(&mut request);
        let response = self.exchange(&request, |frame| {
            Some(match frame.correlation {
                SIGN_OF_LIFE => Ok(guard::affiliation_in(frame).unwrap_or(Affiliation::Anonymous)),
                _ => Err(decode(frame.kind, frame.payload)),
            })
        })?;
        let shown = match response {
            Ok(shown) => shown,
            Err(refusal) => return Ok(Some(refusal)),
        };
        // A node opens these connections only to other nodes.
        if let Some(identity) = shown.identity() {
            self.guard.with(|it| it.supersede(identity));
        }
        match self.guard.with(|it| it.check(address, &shown)) {
            Ok(()) => {}
            Err(Mismatch::Unjoined) if self.admits_unjoined => {}
            Err(mismatch) => {
                return Err(Failure::new(Exit::Unreachable, format!("{address} {mismatch}")));
            }
        }
        self.shown = Some(shown);
        Ok(None)
    }

    /// Sends a frame, and reads frames until `decode` returns something.
    fn exchange<T>(
        &mut self,
        request: &[u8],
        decode: impl Fn(&Frame<'_>) -> Option<T>,
    ) -> Result<T, Failure> {
        let Connection { address, stream, inbox, bytes, is_closed, .. } = self;
        stream.write_all(request).map_err(|error| unreachable(*address, &error))?;
        loop {
            let read = match stream.read(bytes) {
                // The command was suspended and resumed.
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                read => read.map_err(|error| {
                    *is_closed = matches!(
                        error.kind(),
                        ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset
                    );
                    unreachable(*address, &error)
                })?,
            };
            if read == 0 {
                *is_closed = true;
                let closed =
                    format!("{address} closed the connection; check that it is a Forebay node");
                return Err(Failure::new(Exit::Unreachable, closed));
            }
            let mut response = None;
            let received = inbox.receive(&bytes[..read], |frame| {
                response = response.take().or_else(|| decode(&frame));
            });
            received
                .map_err(|error| Failure::new(Exit::Unreachable, format!("{address}: {error}")))?;
            if let Some(response) = response {
                return Ok(response);
            }
        }
    }
}
