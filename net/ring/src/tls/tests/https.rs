//! The HTTPS port with real sockets, in front of a router thread that adopts nothing.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use forebay_wire::tls::Credentials;
use rustls::client::Resumption;
use rustls::{ClientConfig, ClientConnection, HandshakeKind};

use super::authority::{Authority, Time};
use crate::lane::Wakeup;
use crate::ring::listen;
use crate::tls::{HANDSHAKES_MAX, Handshaker, Https, HttpsFiles, RoleTls};

struct Port {
    address: SocketAddr,
    config: ClientConfig,
    is_jammed: Arc<AtomicBool>,
    _running: (Handshaker, Vec<RoleTls>, Wakeup),
}

impl Port {
    fn open() -> Port {
        let authority = Authority::new();
        let files = authority.issue("node", "node.a", Time::Now);
        let config =
            Arc::unwrap_or_clone(Credentials::read(&files).unwrap().client(&files).unwrap());
        let https =
            Https::read(&HttpsFiles { certificate: files.certificate, key: files.key }).unwrap();
        let socket = listen(([127, 0, 0, 1], 0).into(), 1024, Duration::ZERO).unwrap();
        let is_jammed = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&is_jammed);
        let (address, wakeup) = (socket.local_addr().unwrap(), Wakeup::new().unwrap());
        let (handshaker, threads) = Arc::new(https)
            .accept(socket, 1, vec![wakeup.waker()], move || flag.load(Relaxed))
            .unwrap();
        Port { address, config, is_jammed, _running: (handshaker, threads, wakeup) }
    }

    fn connect(&self) -> TcpStream {
        let stream = TcpStream::connect(self.address).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        stream
    }

    /// Carries out a handshake, and reads the tickets that follow it.
    fn shake(&self, config: &ClientConfig) -> (HandshakeKind, TcpStream) {
        let mut tls =
            ClientConnection::new(Arc::new(config.clone()), "node".try_into().unwrap()).unwrap();
        let mut stream = self.connect();
        while tls.tls13_tickets_received() == 0 {
            tls.complete_io(&mut stream).unwrap();
        }
        (tls.handshake_kind().unwrap(), stream)
    }
}

#[test]
fn a_handshake_succeeds_beside_hundreds_of_silent_connections_and_none_of_them_is_closed() {
    let port = Port::open();
    let silent = Vec::from_iter((0..300).map(|_| port.connect()));
    assert_eq!(port.shake(&port.config).0, HandshakeKind::Full);
    assert!(silent.iter().all(is_open));
}

#[test]
fn a_session_resumes_after_many_others_and_finished_handshakes_wait_for_a_busy_router() {
    let port = Port::open();
    let mut resuming = port.config.clone();
    resuming.resumption = Resumption::default();
    assert_eq!(port.shake(&resuming).0, HandshakeKind::Full);
    let others = Vec::from_iter((0..HANDSHAKES_MAX + 10).map(|_| port.shake(&port.config).1));
    assert_eq!(port.shake(&resuming).0, HandshakeKind::Resumed);
    assert!(others.iter().all(is_open));
}

#[test]
fn no_handshake_begins_while_the_router_is_jammed() {
    let port = Port::open();
    port.is_jammed.store(true, Relaxed);
    std::thread::scope(|scope| {
        let client = scope.spawn(|| {
            port.shake(&port.config);
            port.is_jammed.load(Relaxed)
        });
        std::thread::sleep(Duration::from_millis(200));
        port.is_jammed.store(false, Relaxed);
        assert!(!client.join().unwrap());
    });
}

#[test]
fn an_endless_client_hello_is_cut_off() {
    let port = Port::open();
    let mut stream = port.connect();
    // Three records of 8 KiB, which begin a message of 60 KiB.
    let record = [&[22, 3, 1, 0x20, 0, 1, 0, 0xf0, 0][..], &[0; 8 * 1024 - 4]].concat();
    stream.write_all(&record.repeat(3)).unwrap();
    assert_eq!(stream.read(&mut [0]).unwrap(), 0);
}

fn is_open(mut stream: &TcpStream) -> bool {
    stream.set_nonblocking(true).unwrap();
    loop {
        match stream.read(&mut [0; 1024]) {
            Ok(0) => return false,
            Ok(_) => {}
            Err(error) => return error.kind() == std::io::ErrorKind::WouldBlock,
        }
    }
}
