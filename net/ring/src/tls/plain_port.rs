//! A port without TLS whose connections go to several threads in turn, as a handshaker passes on those with TLS.
//!
//! If each thread's ring accepted from the socket, the kernel would give nearly all connections to one of them.

use tokio::net::TcpListener;
use tokio::time::sleep;

use super::handshaker::{Adopted, to_blocking};
use super::{ARRIVALS_QUEUE, Arrival, Handshaker, Mailbox, RoleTls, TlsError};
use crate::accept::ACCEPT_PAUSE;
use crate::lane::{Waker, channel};

impl RoleTls {
    /// Accepts connections on `socket` for as long as the handshaker is kept. There is one `RoleTls` for each waker,
    /// whose machine sees them as those of `listener`.
    pub fn share_plain(
        socket: std::net::TcpListener,
        listener: usize,
        wakers: Vec<Waker>,
    ) -> Result<(Handshaker, Vec<RoleTls>), TlsError> {
        let ends = wakers.into_iter().map(|waker| {
            let (arrived, arrivals) = channel(ARRIVALS_QUEUE);
            (
                Mailbox { arrivals: arrived, waker },
                RoleTls::for_clients(Default::default(), arrivals),
            )
        });
        let (mailboxes, per_thread) = ends.unzip();
        let handshaker = Handshaker::spawn(None, 1, || {
            socket.set_nonblocking(true)?;
            tokio::spawn(distribute(TcpListener::from_std(socket)?, listener, mailboxes));
            Ok(())
        })?;
        Ok((handshaker, per_thread))
    }
}

async fn distribute(socket: TcpListener, listener: usize, mut mailboxes: Vec<Mailbox>) {
    let mut next = 0;
    loop {
        let Ok(descriptor) = socket.accept().await.and_then(|(stream, _)| to_blocking(stream))
        else {
            sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let adopted = Adopted { descriptor, listener, dialed: None, secured: None };
        let mut arrival = Arrival::Connection(Box::new(adopted));
        // Meanwhile, further connections wait in the socket's backlog.
        while let Err(full) = mailboxes[next].arrivals.try_send(arrival) {
            (arrival, next) = (full.0, (next + 1) % mailboxes.len());
            sleep(ACCEPT_PAUSE).await;
        }
        mailboxes[next].waker.wake();
        next = (next + 1) % mailboxes.len();
    }
}
