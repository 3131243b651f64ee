//! A blocking connection to one shard, with one request at a time.

use std::io::{ErrorKind, Write};
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::time::Duration;

use forebay_core::identity::{Affiliation, Mismatch};
use forebay_core::message::{Envelope, ErrorCause};
use forebay_net::admin::{
    AdminAnswer, AdminCommand, ArchiveCommand, ArchiveState, NodeDescription,
};
use forebay_net::client::guard::{self, SharedGuard};
use forebay_net::frame::{Frame, Inbox, SIGN_OF_LIFE, SendBuf};
use forebay_net::http_client::{Stream, connect, read_some};
use forebay_services::{Reply, Request};

use super::{PLAIN_TEXT, Rejection, answer_in, certificates, decode, description_in, unexpected};
use crate::exit::{Exit, Failure};
use crate::identity;

/// The timeout for connecting, and for each read and write.
const TIMEOUT: Duration = Duration::from_secs(5);
const STALLED: &str = "it accepted the connection, but did not respond";

/// An open connection to one shard. It is of no further use after an error.
pub struct Connection {
    address: SocketAddr,
    stream: Box<dyn Stream>,
    inbox: Inbox,
    bytes: Vec<u8>,
    pub(super) guard: SharedGuard,
    /// The request may also go to a node that is in no cluster.
    admits_unjoined: bool,
    /// What the server has shown, once the guard has admitted it.
    shown: Option<Affiliation>,
    /// The server has closed it instead of responding.
    pub(super) is_closed: bool,
}

fn unreachable(address: SocketAddr, error: &std::io::Error) -> Failure {
    let hint = match error.kind() {
        // Only TLS fails in this way, so a server has responded.
        ErrorKind::InvalidData => {
            "check that this is a node's client (native) address, and that both sides have the cluster's current \
             certificates and authority.pem"
        }
        _ => "check that a node is running there, and that this is its client (native) address",
    };
    let (cause, why) = match error.kind() {
        ErrorKind::WouldBlock => {
            (ErrorCause::Stalled, format!("{STALLED} within {} s", TIMEOUT.as_secs()))
        }
        _ => (ErrorCause::Other, error.to_string()),
    };
    let family = match address.is_ipv6() && error.kind() == ErrorKind::ConnectionRefused {
        true => ". For IPv6, a node must listen on [::], not on 0.0.0.0",
        false => "",
    };
    let message = format!("{address} is unreachable: {why}; {hint}{family}");
    Failure { exit: Exit::Unreachable, cause, message }
}

impl Connection {
    /// Connects, with the process's certificate if it has one.
    pub fn open(address: SocketAddr) -> Result<Connection, Failure> {
        let connect = || connect(address, TIMEOUT);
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

    /// Sends a request, after checking the server's cluster.
    pub fn call(&mut self, request: Request<'_>) -> Result<Reply, Rejection> {
        self.call_with_cause(request).map(|(reply, _)| reply)
    }

    /// Like [`Connection::call`], and also returns the cause in the reply's envelope.
    fn call_with_cause(&mut self, request: Request<'_>) -> Result<(Reply, ErrorCause), Rejection> {
        self.identify()?;
        let (address, mut bytes) = (self.address, SendBuf::new());
        request.append_to(&mut bytes, 1);
        self.exchange(&bytes, |frame, envelope| {
            let cause = envelope.cause();
            let reply = || Ok((decode(address, (frame.kind, frame.payload), cause)?, cause));
            guard::affiliation_in(frame).is_none().then(reply)
        })?
    }

    /// Sends an admin command. [`AdminAnswer::Refused`] becomes a rejection.
    pub(crate) fn ask(&mut self, command: &AdminCommand) -> Result<AdminAnswer, Rejection> {
        use AdminCommand::{Describe, Init, Joined};
        self.admits_unjoined = matches!(command, Describe | Init(_) | Joined(_));
        let (reply, cause) = self.call_with_cause(Request::Admin(&command.to_json()))?;
        match answer_in(self.address, reply)? {
            AdminAnswer::Refused(reason) => Err(Rejection::of_refusal(self.address, reason, cause)),
            answer => Ok(answer),
        }
    }

    /// Sends a command about the archive to the system group's leader.
    pub(crate) fn ask_archive(
        &mut self,
        command: ArchiveCommand,
    ) -> Result<ArchiveState, Rejection> {
        match self.ask(&AdminCommand::Archive(Box::new(command)))? {
            AdminAnswer::Archive(state) => Ok(*state),
            _ => Err(Rejection::permanent(unexpected(self.address))),
        }
    }

    /// Checks the server's cluster, once, and returns it.
    pub(super) fn identify(&mut self) -> Result<Affiliation, Rejection> {
        if let Some(shown) = &self.shown {
            return Ok(shown.clone());
        }
        let (address, mut request) = (self.address, SendBuf::new());
        guard::append_request(&mut request);
        let shown = self.exchange(&request, |frame, envelope| {
            Some(match frame.correlation {
                SIGN_OF_LIFE => Ok(guard::shown_in(frame, envelope)),
                // The server refuses the connection.
                _ => decode(address, (frame.kind, frame.payload), envelope.cause())
                    .and(Err(Rejection::permanent(unexpected(address)))),
            })
        })??;
        // A node opens these connections only to other nodes.
        if let Some(identity) = shown.identity() {
            self.guard.with(|it| it.supersede(identity));
        }
        match self.guard.with(|it| it.check(address, &shown)) {
            Ok(()) => {}
            Err(Mismatch::Unjoined) if self.admits_unjoined => {}
            Err(mismatch) => {
                return Err(Failure::new(Exit::Unreachable, format!("{address} {mismatch}")).into());
            }
        }
        Ok(self.shown.insert(shown).clone())
    }

    /// Sends a frame, and reads frames until `decode` returns something.
    fn exchange<T>(
        &mut self,
        request: &[u8],
        decode: impl Fn(&Frame<'_>, &Envelope<'_>) -> Option<T>,
    ) -> Result<T, Failure> {
        let Connection { address, stream, inbox, bytes, is_closed, .. } = self;
        stream.write_all(request).map_err(|error| unreachable(*address, &error))?;
        loop {
            let read = read_some(stream, bytes).map_err(|error| {
                *is_closed =
                    matches!(error.kind(), ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset);
                unreachable(*address, &error)
            })?;
            if read == 0 {
                *is_closed = true;
                let closed =
                    format!("{address} closed the connection; check that it is a Forebay node");
                return Err(Failure::new(Exit::Unreachable, closed));
            }
            let mut response = None;
            let received = inbox.receive_opened(&bytes[..read], |frame, envelope| {
                response = response.take().or_else(|| decode(frame, envelope));
            });
            received
                .map_err(|error| Failure::new(Exit::Unreachable, format!("{address}: {error}")))?;
            if let Some(response) = response {
                return Ok(response);
            }
        }
    }
}

/// Keeps a connection from one poll to the next, because a TLS handshake costs far more than a poll.
#[derive(Default)]
pub(crate) struct KeptConnection(Option<Connection>);

impl std::fmt::Debug for KeptConnection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("KeptConnection").field(&self.0.as_ref().map(|it| it.address)).finish()
    }
}

impl KeptConnection {
    /// Sends a command that changes nothing. If the kept connection fails at once, it is sent again on a new one.
    pub(crate) fn ask(
        &mut self,
        address: SocketAddr,
        command: &AdminCommand,
    ) -> Result<AdminAnswer, Rejection> {
        if let Some(kept) = self.0.take().filter(|it| it.address == address) {
            match self.ask_and_keep(kept, command) {
                Err(rejection) if rejection.failure.cause != ErrorCause::Stalled => {}
                answer => return answer,
            }
        }
        self.ask_and_keep(Connection::open(address)?, command)
    }

    fn ask_and_keep(
        &mut self,
        mut connection: Connection,
        command: &AdminCommand,
    ) -> Result<AdminAnswer, Rejection> {
        let answer = connection.ask(command)?;
        // The guard must see which cluster such a node joins.
        self.0 = Some(connection).filter(|it| it.shown != Some(Affiliation::Unjoined));
        Ok(answer)
    }

    /// Fetches a node's description of itself.
    pub(crate) fn describe(&mut self, address: SocketAddr) -> Result<NodeDescription, Failure> {
        let answer = self.ask(address, &AdminCommand::Describe).map_err(|it| it.failure)?;
        description_in(address, answer)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::net::TcpListener;

    use forebay_core::identity::{ClusterId, ClusterIdentity};
    use forebay_core::message::{AdminReply, DescribeNodeReply, IdentityReply};
    use forebay_net::frame;

    use super::*;

    #[test]
    fn polls_share_a_connection_and_survive_its_end() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        // Each of two connections gets responses to its identity check and to three polls.
        let server = std::thread::spawn(move || {
            for mut stream in listener.incoming().take(2).map(Result::unwrap) {
                for correlation in [SIGN_OF_LIFE, 1, 1, 1] {
                    assert!(stream.read(&mut [0; 4096]).unwrap() > 0, "the client has closed it");
                    let (mut out, answer) = (SendBuf::new(), AdminAnswer::Accepted.to_json());
                    if correlation == SIGN_OF_LIFE {
                        let (node_id, shards) = ([1; 16], Vec::new());
                        let node = DescribeNodeReply { node_id, shards, protocol_version: 1 };
                        let affiliation =
                            Affiliation::Cluster(ClusterIdentity::of(ClusterId(node_id)));
                        let envelope = Envelope { accepts_offer: true, ..Envelope::EMPTY };
                        frame::append_with(
                            &mut out,
                            correlation,
                            &envelope,
                            &IdentityReply { node, affiliation },
                        );
                    } else {
                        frame::append(&mut out, correlation, &AdminReply { answer: &answer });
                    }
                    stream.write_all(&out).unwrap();
                }
            }
        });
        let mut kept = KeptConnection::default();
        (0..6).for_each(|_| _ = kept.ask(address, &AdminCommand::Load).unwrap());
        server.join().unwrap();
    }

    #[test]
    fn the_advice_after_a_tls_error_is_about_certificates() {
        let advice =
            |kind: ErrorKind| unreachable(([127, 0, 0, 1], 1).into(), &kind.into()).message;
        assert!(advice(ErrorKind::InvalidData).contains("current certificates"));
        assert!(advice(ErrorKind::ConnectionRefused).contains("a node is running"));
    }
}
