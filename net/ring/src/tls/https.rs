//! HTTPS for the DynamoDB API: TLS 1.2 and 1.3, with a certificate on the server's side only. Handshakes run in the
//! control lane, and a router's threads take turns in adopting the connections.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, PoisonError, RwLock};

use forebay_dynamodb::http::{CommonHeaders, Framing, Response};
use forebay_wire::tls::https_server;
use rustls::ServerConfig;
use tokio::net::{TcpListener, TcpStream};

use super::accepted::{accept_handshakes, shake_accepted};
use super::handshaker::{Handshaker, Secured, log, reject};
use super::shared_port::Threads;
use super::{Refusals, Role, RoleTls, TlsError, TlsRefusal};
use crate::accept::Seat;
use crate::lane::Waker;

/// The seats for handshakes. They take at most a quarter of the process's files.
pub const HTTPS_HANDSHAKES_MAX: usize = 4096;
/// What a client may send during its handshake, which has no certificate.
const HANDSHAKE_BYTES_MAX: usize = 16 * 1024;
/// The memory of all seats. Each holds its client's bytes, and less than twice as much in buffers and state.
pub const HTTPS_MEMORY_BYTES: usize = HTTPS_HANDSHAKES_MAX * 3 * HANDSHAKE_BYTES_MAX;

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

    /// Sessions resume by tickets, because a server's cache would be too small just when all clients reconnect.
    fn load(&self) -> Result<(Arc<ServerConfig>, Option<u64>), TlsError> {
        let (mut config, ends_at) = https_server(&self.certificate, &self.key)?;
        let ticketer = rustls::crypto::ring::Ticketer::new();
        Arc::make_mut(&mut config).ticketer = ticketer.expect("the system provides random numbers");
        Ok((config, ends_at))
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

impl Https {
    pub fn read(files: &HttpsFiles) -> Result<Https, TlsError> {
        let loaded = RwLock::new(files.load()?);
        Ok(Https { files: files.clone(), loaded, refusals: Arc::default() })
    }

    /// Reads the files again, for new connections. After an error nothing has changed.
    pub fn reload(&self) -> Result<(), TlsError> {
        let loaded = self.files.load()?;
        *self.loaded.write().unwrap_or_else(PoisonError::into_inner) = loaded;
        Ok(())
    }

    /// When the certificate expires, in seconds since 1970.
    pub fn ends_at(&self) -> Option<u64> {
        self.loaded.read().unwrap_or_else(PoisonError::into_inner).1
    }

    /// Accepts connections on `socket` for as long as the handshaker is kept. There is one `RoleTls` for each waker.
    /// Handshakes wait while the router `is_jammed`.
    pub fn accept(
        self: &Arc<Https>,
        socket: std::net::TcpListener,
        listener: usize,
        wakers: Vec<Waker>,
        is_jammed: impl Fn() -> bool + Send + 'static,
    ) -> Result<(Handshaker, Vec<RoleTls>), TlsError> {
        let loops = wakers.len();
        let (threads, per_thread) = Threads::new(listener, wakers, &self.refusals);
        let handshaker = Handshaker::spawn(None, super::handshake_threads(loops), || {
            socket.set_nonblocking(true)?;
            let (https, refusals) = (Arc::clone(self), Arc::clone(&self.refusals));
            tokio::spawn(log(Arc::clone(&refusals)));
            let files = crate::ring::open_files(4 * HTTPS_HANDSHAKES_MAX as u64) as usize;
            tokio::spawn(accept_handshakes(
                TcpListener::from_std(socket)?,
                files / 4,
                is_jammed,
                refusals,
                move |stream, from, seat| {
                    let (https, threads) = (Arc::clone(&https), Arc::clone(&threads));
                    async move { https.receive(stream, from, &seat, &threads).await }
                },
            ));
            Ok(())
        })?;
        Ok((handshaker, per_thread))
    }

    async fn receive(
        &self,
        mut stream: TcpStream,
        from: SocketAddr,
        seat: &Seat,
        threads: &Threads,
    ) {
        let whom = || format!("an HTTPS client at {from}");
        let config = Arc::clone(&self.loaded.read().unwrap_or_else(PoisonError::into_inner).0);
        let shaken = shake_accepted(&mut stream, config, HANDSHAKE_BYTES_MAX, seat).await;
        let (records, early) = match shaken {
            Ok(shaken) => shaken,
            Err(error) => {
                let mut reply = Vec::new();
                let unix_seconds = std::time::UNIX_EPOCH.elapsed().map_or(0, |it| it.as_secs());
                let common = CommonHeaders { unix_seconds, ..CommonHeaders::default() };
                let write = |bytes: &[u8]| reply.extend_from_slice(bytes);
                Response::https_required().encode(Framing::default(), common, write);
                return reject(stream, &error, &self.refusals, &whom(), &reply).await;
            }
        };
        // Without a certificate, the client has the least role and no name.
        let secured = Secured { role: Some(Role::Client), name: String::new(), records, early };
        // The seat stays taken, so that further connections wait in the listen queue while the threads are busy.
        seat.serve();
        if threads.hand_over(stream, Some(secured)).await.is_err() {
            self.refusals.count(TlsRefusal::BrokenOff, whom);
        }
    }
}
