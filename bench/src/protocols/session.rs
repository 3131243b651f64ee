//! Talks to a target over blocking sockets, for setup before a run and verification after it.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use forebay_net::machine::SendBuf;

use super::{Codec, Outcome, Request, Target};
use crate::error::BenchError;

/// Makes a connection within some time.
pub(crate) type Dial = fn(SocketAddr, Duration) -> std::io::Result<TcpStream>;

/// Connections to every address of a target; of replicas, to those that can be reached.
#[derive(Debug)]
pub(crate) struct Session<T: Target> {
    links: Vec<Option<Link<T::Codec>>>,
    /// What has arrived.
    piece: Vec<u8>,
}

#[derive(Debug)]
struct Link<C> {
    codec: C,
    stream: TcpStream,
    out: SendBuf,
    outstanding: usize,
}

impl<T: Target> Session<T> {
    /// Connects to every address of `target`.
    pub(crate) fn connect(target: &T, timeout: Duration) -> Result<Session<T>, BenchError> {
        Session::connect_by(target, timeout, super::dial)
    }

    /// The same, where `dial` makes the connections.
    pub(crate) fn connect_by(
        target: &T,
        timeout: Duration,
        dial: Dial,
    ) -> Result<Session<T>, BenchError> {
        let mut links = Vec::new();
        for &address in target.addresses() {
            match dial(address, timeout) {
                Ok(stream) => {
                    let (codec, out) = (target.codec(), SendBuf::new());
                    links.push(Some(Link { codec, stream, out, outstanding: 0 }));
                }
                Err(_) if target.replicas() > 1 => links.push(None),
                Err(source) => return Err(BenchError::connection(address, source)),
            }
        }
        Ok(Session { links, piece: vec![0; 64 * 1024] })
    }

    /// Which addresses could be reached.
    pub(crate) fn reached(&self) -> Vec<bool> {
        self.links.iter().map(Option::is_some).collect()
    }

    /// Encodes `request` for address `to`, which was reached; nothing leaves before
    /// [`Session::exchange`].
    pub(crate) fn ask(&mut self, to: usize, request: Request<'_>, correlation: u64) {
        let link = self.links[to].as_mut().expect("only those that were reached are asked");
        link.codec.encode(request, correlation, &mut link.out);
        link.outstanding += 1;
    }

    /// Sends all that was asked and waits for every reply.
    pub(crate) fn exchange(
        &mut self,
        mut reply: impl FnMut(u64, Outcome<'_>),
    ) -> Result<(), BenchError> {
        for link in self.links.iter_mut().flatten() {
            link.stream.write_all(&link.out).map_err(|source| link.failed(source))?;
            link.out.clear();
        }
        let piece = &mut self.piece[..];
        for link in self.links.iter_mut().flatten() {
            while link.outstanding > 0 {
                let read = match link.stream.read(piece) {
                    Ok(0) => return Err(link.failed(std::io::ErrorKind::UnexpectedEof.into())),
                    Ok(read) => read,
                    Err(source) => return Err(link.failed(source)),
                };
                let outstanding = &mut link.outstanding;
                link.codec.decode(&piece[..read], &mut |correlation, outcome| {
                    *outstanding -= 1;
                    reply(correlation, outcome);
                })?;
                link.codec.speak(&mut link.out);
                if !link.out.is_empty() {
                    link.stream.write_all(&link.out).map_err(|source| link.failed(source))?;
                    link.out.clear();
                }
            }
        }
        Ok(())
    }
}

impl<C> Link<C> {
    fn failed(&self, source: std::io::Error) -> BenchError {
        match self.stream.peer_addr() {
            Ok(address) => BenchError::connection(address, source),
            Err(_) => BenchError::Io { what: "talking to the target", source },
        }
    }
}
