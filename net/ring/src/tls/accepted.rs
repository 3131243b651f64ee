//! The server's side of TLS handshakes, as the cluster's ports and the HTTPS port share it.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rustls::ServerConfig;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use super::{Records, Refusals, ShakeError, TlsRefusal};
use crate::accept::{Seat, accept};
use crate::lobby::PATIENCE_NANOS;
use crate::machine::SendBuf;

/// The limit on a handshake while no other connection needs its seat. A client that opens thousands of connections on
/// one thread takes many seconds for them.
const HANDSHAKE_MAX: Duration = Duration::from_secs(60);

/// A finished handshake: its keys, and the plaintext that came with its end.
pub(super) type Shaken = (Records, Vec<u8>);

/// Runs `receive` for each connection that gets one of the `seats`, and counts those that are closed before it ends.
pub(super) async fn accept_handshakes<F: Future<Output = ()> + Send + 'static>(
    listener: TcpListener,
    seats: usize,
    is_jammed: impl Fn() -> bool + Send + 'static,
    refusals: Arc<Refusals>,
    receive: impl Fn(TcpStream, SocketAddr, Seat) -> F,
) {
    let counter = |refusal| {
        let refusals = Arc::clone(&refusals);
        move |from: SocketAddr| refusals.count(refusal, || format!("from {from}"))
    };
    let (evicted, late) =
        (counter(TlsRefusal::TooManyHandshakes), counter(TlsRefusal::HandshakeTimeout));
    let serve = move |stream, from, seat| {
        let (received, late) = (receive(stream, from, seat), late.clone());
        async move { timeout(HANDSHAKE_MAX, received).await.unwrap_or_else(|_| late(from)) }
    };
    accept(listener, (seats, PATIENCE_NANOS), is_jammed, evicted, serve).await;
}

/// Carries out a handshake in which the client may send `bytes_max`.
///
/// Only a complete flight counts as progress, so a client cannot keep its seat by sending a byte at a time.
pub(super) async fn shake_accepted(
    stream: &mut TcpStream,
    config: Arc<ServerConfig>,
    bytes_max: usize,
    seat: &Seat,
) -> Result<Shaken, ShakeError> {
    if stream.peek(&mut [0]).await? == 0 {
        return Err(ShakeError::Left { silently: true });
    }
    let mut first_step = Some(seat.queue().await);
    let mut records = Records::serving(config);
    let (mut early, mut scratch, mut piece, mut total) = (Vec::new(), Vec::new(), vec![0; 4096], 0);
    while !records.is_ready() {
        if total > bytes_max {
            return Err(io::Error::other("the client's handshake is too long").into());
        }
        let bytes = match stream.read(&mut piece).await? {
            0 => return Err(ShakeError::Left { silently: false }),
            bytes => bytes,
        };
        total += bytes;
        let received =
            records.receive(&piece[..bytes], &mut scratch, |plain| early.extend_from_slice(plain));
        drop(first_step.take());
        let mut out = SendBuf::new();
        records.take_control(&mut out);
        if !out.is_empty() {
            seat.progress();
            stream.write_all(&out).await?;
        }
        received?;
    }
    Ok((records, early))
}
