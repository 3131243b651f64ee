//! A port whose connections go to several threads in turn, with [HTTPS](super::https) or without TLS.
//!
//! If each thread's ring accepted from the socket, the kernel would give nearly all connections to one of them.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};

use tokio::net::{TcpListener, TcpStream};
use tokio::time::sleep;

use super::handshaker::{Adopted, Secured, to_blocking};
use super::{Arrival, Handshaker, Mailbox, Refusals, RoleTls, TlsError};
use crate::accept::ACCEPT_PAUSE;
use crate::lane::Waker;

/// The threads that share a port.
#[derive(Debug)]
pub(super) struct Threads {
    mailboxes: Vec<Mutex<Mailbox>>,
    next: AtomicUsize,
    /// The number by which their machines know the port.
    listener: usize,
}

impl Threads {
    /// Also returns one `RoleTls` for each waker, which adopts that thread's connections.
    pub(super) fn new(
        listener: usize,
        wakers: Vec<Waker>,
        refusals: &Arc<Refusals>,
    ) -> (Arc<Threads>, Vec<RoleTls>) {
        let ends = wakers.into_iter().map(Mailbox::new).map(|(mailbox, arrivals)| {
            (Mutex::new(mailbox), RoleTls::for_clients(Arc::clone(refusals), arrivals))
        });
        let (mailboxes, per_thread) = ends.unzip();
        (Arc::new(Threads { mailboxes, next: AtomicUsize::new(0), listener }), per_thread)
    }

    /// Passes a connection to the next thread whose mailbox has space, and waits while none has.
    pub(super) async fn hand_over(
        &self,
        stream: TcpStream,
        secured: Option<Secured>,
    ) -> std::io::Result<()> {
        let (descriptor, listener) = (to_blocking(stream)?, self.listener);
        let mut arrival =
            Arrival::Connection(Box::new(Adopted { descriptor, listener, dialed: None, secured }));
        let next = || &self.mailboxes[self.next.fetch_add(1, Relaxed) % self.mailboxes.len()];
        while let Err(returned) = Mailbox::send(next(), arrival) {
            arrival = returned;
            sleep(ACCEPT_PAUSE).await;
        }
        Ok(())
    }
}

impl RoleTls {
    /// Accepts connections on `socket` for as long as the handshaker is kept. There is one `RoleTls` for each waker,
    /// whose machine sees them as those of `listener`.
    pub fn share_plain(
        socket: std::net::TcpListener,
        listener: usize,
        wakers: Vec<Waker>,
    ) -> Result<(Handshaker, Vec<RoleTls>), TlsError> {
        let (threads, per_thread) = Threads::new(listener, wakers, &Arc::default());
        let handshaker = Handshaker::spawn(None, 1, || {
            socket.set_nonblocking(true)?;
            let socket = TcpListener::from_std(socket)?;
            tokio::spawn(async move {
                loop {
                    match socket.accept().await {
                        // Meanwhile, further connections wait in the listen queue.
                        Ok((stream, _)) => _ = threads.hand_over(stream, None).await,
                        Err(_) => sleep(ACCEPT_PAUSE).await,
                    }
                }
            });
            Ok(())
        })?;
        Ok((handshaker, per_thread))
    }
}
