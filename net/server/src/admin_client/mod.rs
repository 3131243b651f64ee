//! The client of operators and services. It sends the services' [requests](forebay_services::Request) over the native
//! protocol, with the process's certificate.
//!
//! [`ask`] blocks, and also reaches a node that is in no cluster yet. The services use the pipelined [`transport`].

pub mod audit;
mod connection;
pub mod heat;
pub mod join;
mod leader;
pub mod quorums;
pub mod region;
pub mod survey;
pub mod transport;

use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

use forebay_core::identity::Affiliation;
use forebay_core::message::{ErrorCause, ErrorCode, Kind};
use forebay_net::admin::{AdminAnswer, AdminCommand, MovesStatus, NodeDescription};
use forebay_net::replication::TopologyNode;
use forebay_net::tls::{ClientTls, TlsFiles};
use forebay_services::{CallError, Reply};

use crate::address;
use crate::exit::{Exit, Failure};

pub use connection::Connection;
pub(crate) use connection::KeptConnection;
pub use leader::Cluster;
pub use leader::system_leader;

/// The client certificate for all admin connections of this process.
static CERTIFICATES: Mutex<Option<ClientTls>> = Mutex::new(None);

/// Its files, if it is a node's.
static NODE_FILES: Mutex<Option<TlsFiles>> = Mutex::new(None);

/// Whether to fall back to plain text for nodes that do not use TLS yet.
static PLAIN_TEXT: AtomicBool = AtomicBool::new(false);

/// Uses TLS from now on, with the operator certificate in `directory`.
pub fn use_operator_certificate(directory: &Path) -> Result<(), Failure> {
    use_certificate(ClientTls::operator_in_directory(directory)?);
    Ok(())
}

/// Uses TLS from now on, with this certificate.
pub fn use_certificate(tls: ClientTls) {
    *CERTIFICATES.lock().unwrap_or_else(PoisonError::into_inner) = Some(tls);
}

/// The certificate in use, for callers that open their own connections.
pub fn certificates() -> Option<ClientTls> {
    CERTIFICATES.lock().unwrap_or_else(PoisonError::into_inner).clone()
}

/// The same for clients, which cannot fall back: None while some nodes may speak only plain text.
pub(crate) fn client_certificates() -> Option<ClientTls> {
    certificates().filter(|_| !PLAIN_TEXT.load(Ordering::Relaxed))
}

/// Whether a certificate is in use.
pub fn has_certificate() -> bool {
    certificates().is_some()
}

/// Turns the fallback to plain text on or off.
pub fn accept_plain_text(accept: bool) {
    PLAIN_TEXT.store(accept, Ordering::Relaxed);
}

/// Uses TLS from now on, with a node's own certificate.
pub(crate) fn use_node_certificate(files: &TlsFiles) -> Result<(), Failure> {
    use_certificate(ClientTls::read(files)?);
    *NODE_FILES.lock().unwrap_or_else(PoisonError::into_inner) = Some(files.clone());
    Ok(())
}

/// Reads that certificate again, if there is one.
pub(crate) fn reload_node_certificate() -> Result<(), Failure> {
    let files = NODE_FILES.lock().unwrap_or_else(PoisonError::into_inner).clone();
    files.iter().try_for_each(use_node_certificate)
}

/// Resolves a server's HOST:PORT.
pub fn resolve(name: &str) -> Result<SocketAddr, Failure> {
    address::reachable(name).map_err(|words| Failure::new(Exit::Usage, words))
}

/// Sends a command to all addresses in parallel, and returns the responses in order.
pub fn ask_all(
    addresses: &[SocketAddr],
    command: &AdminCommand,
) -> Vec<Result<AdminAnswer, Failure>> {
    in_parallel(addresses, |address| ask(*address, command))
}

/// Like [`ask_all`], for [`describe`].
pub fn describe_all(addresses: &[SocketAddr]) -> Vec<Result<NodeDescription, Failure>> {
    in_parallel(addresses, |address| describe(*address))
}

/// Gives each item a thread, so that silent servers cost one timeout in all. Returns the results in order.
pub fn in_parallel<T: Sync, R: Send>(items: &[T], work: impl Fn(&T) -> R + Sync) -> Vec<R> {
    std::thread::scope(|scope| {
        let threads = Vec::from_iter(items.iter().map(|item| scope.spawn(|| work(item))));
        let results = threads.into_iter().map(|thread| thread.join());
        results.map(|it| it.unwrap_or_else(|panic| std::panic::resume_unwind(panic))).collect()
    })
}

/// The moves and the maintenance that the system group's leader reports. None if the node that is `known` reaches no
/// leader, or the leader does not respond.
pub fn moves(known: &NodeDescription) -> Option<MovesStatus> {
    match ask(known.reached_leader()?, &AdminCommand::Moves) {
        Ok(AdminAnswer::Moves(moves)) => Some(moves),
        _ => None,
    }
}

/// Why a command was not carried out.
#[derive(Debug)]
pub struct Rejection {
    pub failure: Failure,
    /// The server's error code, if it sent one.
    pub code: Option<ErrorCode>,
    /// Sending the command again may help, perhaps to a new leader.
    pub is_temporary: bool,
    /// The server's own words, if it has responded with [`AdminAnswer::Refused`].
    refusal: Option<String>,
}

impl From<Failure> for Rejection {
    /// No response arrived.
    fn from(failure: Failure) -> Rejection {
        Rejection { failure, code: None, is_temporary: true, refusal: None }
    }
}

impl Rejection {
    pub fn permanent(failure: Failure) -> Rejection {
        Rejection { failure, code: None, is_temporary: false, refusal: None }
    }

    /// The rejection for an [`AdminAnswer::Refused`], whose envelope has named `cause`.
    fn of_refusal(address: SocketAddr, reason: String, cause: ErrorCause) -> Rejection {
        let is_temporary = cause == ErrorCause::CommandDeferred;
        let failure = match is_temporary {
            true => Failure::new(Exit::Other, format!("{address} reports: {reason}")),
            false => Failure::new(Exit::Usage, format!("{address} rejected the command: {reason}")),
        };
        Rejection { failure, code: None, is_temporary, refusal: Some(reason) }
    }
}

/// Sends a command to the node at `address`.
pub fn ask(address: SocketAddr, command: &AdminCommand) -> Result<AdminAnswer, Failure> {
    try_ask(address, command).or_else(|it| it.refusal.map(AdminAnswer::Refused).ok_or(it.failure))
}

/// Like [`ask`], for callers that retry. [`AdminAnswer::Refused`] is a rejection, too. As in the client, a read is sent a
/// second time if the server closes the connection.
pub fn try_ask(address: SocketAddr, command: &AdminCommand) -> Result<AdminAnswer, Rejection> {
    use AdminCommand::{Describe, Groups, Heat, Jobs, Load, Moves, Routes};
    let is_read =
        matches!(command, Describe | Groups | Heat { .. } | Jobs | Load | Moves | Routes { .. });
    let mut connection = Connection::open(address)?;
    let answer = exchange_on(&mut connection, command);
    if is_read && connection.is_closed {
        return exchange_on(&mut Connection::open(address)?, command);
    }
    answer
}

/// Also joins the pages of a list of groups.
fn exchange_on(
    connection: &mut Connection,
    command: &AdminCommand,
) -> Result<AdminAnswer, Rejection> {
    if !matches!(command, AdminCommand::Groups) {
        return connection.ask(command);
    }
    let (mut groups, mut position) = (Vec::new(), Some(0));
    while let Some(from) = position {
        match connection.ask(&AdminCommand::GroupsFrom(from)) {
            Ok(AdminAnswer::GroupsPage(page, next)) => {
                groups.extend(page);
                position = next;
            }
            other => return other,
        }
    }
    Ok(AdminAnswer::Groups(groups))
}

/// Decodes a response, and judges an error by its code. `NotLeader` in an error reply means that there will be no
/// leader, as on a node in no cluster; a change of leader has a reply of its own.
pub(crate) fn decode(
    address: SocketAddr,
    (kind, payload): (u16, &[u8]),
    cause: ErrorCause,
) -> Result<Reply, Rejection> {
    use ErrorCode::{LeadershipLost, Overloaded, ShardFailed, ShuttingDown, TableNotActive};
    Reply::decode(address, (kind, payload), cause).map_err(
        |CallError { code, cause, message, .. }| {
            let passing = [Overloaded, TableNotActive, LeadershipLost, ShuttingDown, ShardFailed];
            let is_temporary =
                kind == Kind::NotLeaderReply as u16 || code.is_some_and(|it| passing.contains(&it));
            let message = if cause == ErrorCause::TlsRequired && !has_certificate() {
                format!(
                    "{address} requires TLS with an operator certificate: use `forebay admin \
                 --certificates DIR …`, where DIR has the operator.pem from `forebay certs`"
                )
            } else {
                message.replacen("rejected the request", "rejected the command", 1)
            };
            let failure = Failure { exit: Exit::Other, cause, message };
            Rejection { failure, code, is_temporary, refusal: None }
        },
    )
}

/// Decodes the response to an admin command.
pub(crate) fn answer_in(address: SocketAddr, reply: Reply) -> Result<AdminAnswer, Rejection> {
    let Reply::Admin(json) = reply else { return Err(Rejection::permanent(unexpected(address))) };
    AdminAnswer::from_json(&json).map_err(|error| {
        let message = format!("{address} sent an unexpected response: {error}");
        Rejection::permanent(Failure::new(Exit::Other, message))
    })
}

pub fn unexpected(address: SocketAddr) -> Failure {
    Failure::new(Exit::Other, format!("{address} sent an unexpected response"))
}

/// Fetches a node's description of itself.
pub fn describe(address: SocketAddr) -> Result<NodeDescription, Failure> {
    description_in(address, ask(address, &AdminCommand::Describe)?)
}

/// The same for a node of any cluster. The caller must judge the description's cluster itself.
pub fn describe_any(address: SocketAddr) -> Result<NodeDescription, Failure> {
    let mut connection = Connection::open(address)?;
    connection.guard = Default::default();
    description_in(address, connection.ask(&AdminCommand::Describe).map_err(|it| it.failure)?)
}

/// The client addresses of all shards in the cluster of the node at `address`, or of that node if it is in none.
pub fn all_shards(address: SocketAddr) -> Result<Vec<SocketAddr>, Failure> {
    let node = describe(address)?;
    Ok(match node.topology {
        Some(list) => list.nodes.into_iter().flat_map(|node| node.native).collect(),
        None => node_of(address, &node).native,
    })
}

/// The cluster of a node, a router or a MemDS server, if this process may use it.
pub fn identify(address: SocketAddr) -> Result<Affiliation, Failure> {
    Connection::open(address)?.identify().map_err(|it| it.failure)
}

fn description_in(address: SocketAddr, answer: AdminAnswer) -> Result<NodeDescription, Failure> {
    match answer {
        AdminAnswer::Node(node) => Ok(*node),
        _ => Err(unexpected(address)),
    }
}

/// The node list's entry for a node that was reached at `address`.
pub fn node_of(address: SocketAddr, node: &NodeDescription) -> TopologyNode {
    let reached = |mut at: SocketAddr| {
        if at.ip().is_unspecified() {
            at.set_ip(address.ip());
        }
        at
    };
    let native = node.native_ports.iter().map(|port| SocketAddr::new(address.ip(), *port));
    TopologyNode {
        node_id: node.node_id,
        az: node.az,
        certified: node.certified.clone(),
        native: native.collect(),
        peer: node.peer.iter().copied().map(reached).collect(),
        struck_out: None,
        first_az: None,
        location: Default::default(),
        resize: Default::default(),
        moves: 0,
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::net::{TcpListener, TcpStream};

    use forebay_core::message::ErrorReply;

    use super::*;

    #[test]
    fn only_a_read_is_sent_again_after_a_closed_connection() {
        for (command, expected) in [(AdminCommand::Describe, 2), (AdminCommand::FinishUpgrade, 1)] {
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            let address = listener.local_addr().unwrap();
            let server = std::thread::spawn(move || {
                let read = listener.incoming().map(|it| it.unwrap().read(&mut [0; 4096]).unwrap());
                read.take_while(|bytes| *bytes > 0).count()
            });
            assert_eq!(ask(address, &command).unwrap_err().exit, Exit::Unreachable);
            // A connection without a request ends the server.
            drop(TcpStream::connect(address).unwrap());
            assert_eq!(server.join().unwrap(), expected);
        }
    }

    #[test]
    fn an_error_is_retried_by_its_code_whatever_its_words() {
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        let is_temporary = |code: ErrorCode, message| {
            let reply =
                ErrorReply { code: code as u16, retry_after_micros: 0, message, item: None };
            let payload = rkyv::to_bytes::<rkyv::rancor::Failure>(&reply).unwrap();
            decode(address, (Kind::ErrorReply as u16, &payload), ErrorCause::Other)
                .unwrap_err()
                .is_temporary
        };
        assert!(is_temporary(ErrorCode::Overloaded, "too many writes in flight"));
        assert!(is_temporary(ErrorCode::ShuttingDown, "the node is stopping"));
        assert!(!is_temporary(ErrorCode::UnknownTable, "there is no table try again"));
        assert!(!is_temporary(ErrorCode::NotLeader, "this node is in no cluster yet"));
        let redirect = decode(address, (Kind::NotLeaderReply as u16, &[]), ErrorCause::Other);
        assert!(redirect.unwrap_err().is_temporary);
    }

    #[test]
    fn a_refusal_is_retried_by_its_cause_and_not_by_its_words() {
        use ErrorCause::{CommandDeferred, CommandRejected, Other};
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        for (reason, cause, expected) in [
            ("no host is named try again", CommandRejected, (false, Exit::Usage)),
            ("the table is changing", CommandDeferred, (true, Exit::Other)),
            ("there is no such table", Other, (false, Exit::Usage)),
        ] {
            let rejection = Rejection::of_refusal(address, reason.to_owned(), cause);
            assert_eq!((rejection.is_temporary, rejection.failure.exit), expected, "{reason}");
        }
    }
}
