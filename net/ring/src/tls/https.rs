//! HTTPS for the DynamoDB API: TLS 1.2 and 1.3, with a certificate on the server's side only. Handshakes run in the
//! control lane, and a router's threads take turns in adopting the connections.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use forebay_client::tls::https_server;
use forebay_dynamodb::http::{CommonHeaders, Framing, Response};
use rustls::ServerConfig;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use super::handshaker::{
    ARRIVALS_QUEUE, Adopted, Arrival, HANDSHAKE_MAX, Handshaker, Mailbox, Secured, accept, judge,
    linger, log, to_blocking,
};
use super::{RecordError, Records, Refusal, Refusals, Role, RoleTls, ShakeError, TlsError, shake};
use crate::lane::{Waker, channel};

/// The server's certificate chain and private key, in PEM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpsFiles {
    /// The certificate, followed by any intermediate ones.
    pub certificate: PathBuf,
    /// The private key.
    pub key: PathBuf,
}

impl HttpsFiles {
    /// Reads the files, and returns when the certificate expires, in seconds since 1970.
    ///
    /// # Errors
    /// A file is wrong; the error says which and how.
    pub fn check(&self) -> Result<Option<u64>, TlsError> {
        https_server(&self.certificate, &self.key).map(|(_, ends_at)| ends_at)
    }
}

/// A port's certificate, which it reads again while it serves.
#[derive(Debug)]
pub struct Https {
    files: HttpsFiles,
    /// With the certificate's end, in seconds since 1970.
    loaded: RwLock<(Arc<ServerConfig>, Option<u64>)>,
    refusals: Arc<Refusals>,
}

/// Where connections go after their handshakes.
#[derive(Debug)]
struct Threads {
    mailboxes: Vec<Mutex<Mailbox>>,
    next: AtomicUsize,
    /// The number by which the machine knows the port.
    listener: usize,
}

impl Https {
    pub fn read(files: &HttpsFiles) -> Result<Https, TlsError> {
        let loaded = RwLock::new(https_server(&files.certificate, &files.key)?);
        Ok(Https { files: files.clone(), loaded, refusals: Arc::default() })
    }

    /// Reads the files again, for new connections. After an error nothing has changed.
    pub fn reload(&self) -> Result<(), TlsError> {
        let loaded = https_server(&self.files.certificate, &self.files.key)?;
        *self.loaded.write().unwrap_or_else(PoisonError::into_inner) = loaded;
        Ok(())
    }

    /// When the certificate expires, in seconds since 1970.
    pub fn ends_at(&self) -> Option<u64> {
        self.loaded.read().unwrap_or_else(PoisonError::into_inner).1
    }

    /// Accepts connections on `socket` for as long as the handshaker is kept. There is one `RoleTls` for each waker.
    pub fn accept(
        self: &Arc<Https>,
        socket: std::net::TcpListener,
        listener: usize,
        wakers: Vec<Waker>,
    ) -> Result<(Handshaker, Vec<RoleTls>), TlsError> {
        let ends = wakers.into_iter().map(|waker| {
            let (arrived, arrivals) = channel(ARRIVALS_QUEUE);
            let role_tls = RoleTls::for_clients(Arc::clone(&self.refusals), arrivals);
            (Mutex::new(Mailbox { arrivals: arrived, waker }), role_tls)
        });
        let (mailboxes, per_thread) = ends.unzip();
        let threads = Arc::new(Threads { mailboxes, next: AtomicUsize::new(0), listener });
        let loops = threads.mailboxes.len();
        let handshaker = Handshaker::spawn(None, super::handshake_threads(loops), || {
            socket.set_nonblocking(true)?;
            let (https, refusals) = (Arc::clone(self), Arc::clone(&self.refusals));
            tokio::spawn(log(Arc::clone(&refusals)));
            tokio::spawn(accept(
                refusals,
                loops,
                TcpListener::from_std(socket)?,
                move |stream, from| {
                    let (https, threads) = (Arc::clone(&https), Arc::clone(&threads));
                    async move { https.receive(stream, from, &threads).await }
                },
            ));
            Ok(())
        })?;
        Ok((handshaker, per_thread))
    }

    async fn receive(&self, mut stream: TcpStream, from: SocketAddr, threads: &Threads) {
        let whom = || format!("an HTTPS client at {from}");
        let config = Arc::clone(&self.loaded.read().unwrap_or_else(PoisonError::into_inner).0);
        let (mut records, mut early) = (Records::serving(config), Vec::new());
        match timeout(HANDSHAKE_MAX, shake(&mut stream, &mut records, &mut early)).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                if let Some(refusal) = judge(&error) {
                    self.refusals.count(refusal, || format!("{}: {error}", whom()));
                }
                let mut reply = Vec::new();
                if matches!(error, ShakeError::Records(RecordError::NotTls)) {
                    let write = |bytes: &[u8]| reply.extend_from_slice(bytes);
                    let unix_seconds = std::time::UNIX_EPOCH.elapsed().map_or(0, |it| it.as_secs());
                    let common = CommonHeaders { unix_seconds, ..CommonHeaders::default() };
                    Response::https_required().encode(Framing::default(), common, write);
                }
                return linger(&mut stream, &reply).await;
            }
            Err(_) => return self.refusals.count(Refusal::HandshakeTimeout, whom),
        }
        let Ok(descriptor) = to_blocking(stream) else {
            return self.refusals.count(Refusal::BrokenOff, whom);
        };
        // Without a certificate, the client has the least role and no name.
        let secured =
            Some(Secured { role: Some(Role::Client), name: String::new(), records, early });
        let adopted = Adopted { descriptor, listener: threads.listener, dialed: None, secured };
        let thread = threads.next.fetch_add(1, Ordering::Relaxed) % threads.mailboxes.len();
        if !Mailbox::send(&threads.mailboxes[thread], Arrival::Connection(Box::new(adopted))) {
            self.refusals.count(Refusal::ShardFull, whom);
        }
    }
}
