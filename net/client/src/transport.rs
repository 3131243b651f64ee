//! A connection's transport layer: plain TCP, or TLS.
//!
//! ```text
//!   requests ── seal ──► socket          a connection's read and write loops share the TLS state;
//!   frames ◄── unseal ── socket          neither holds its lock while it waits
//! ```

use std::io;
use std::sync::Mutex;

use forebay_wire::lock;
use tokio::net::TcpStream;

use crate::frame::SendBuf;
use crate::tls::{ClientTls, Records, shake};

#[derive(Debug)]
struct Sealed {
    records: Records,
    scratch: Vec<u8>,
    /// Plain bytes that came with the handshake's end.
    early: Vec<u8>,
}

/// Encrypts and decrypts a connection's bytes, if it uses TLS.
#[derive(Debug, Default)]
pub(super) struct Transport {
    sealed: Option<Mutex<Sealed>>,
}

fn io_error(error: impl std::error::Error + Send + Sync + 'static) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("TLS: {error}"))
}

impl Transport {
    /// Carries out the handshake, if there is to be one.
    pub(super) async fn open(
        stream: &mut TcpStream,
        tls: Option<&ClientTls>,
    ) -> io::Result<Transport> {
        let Some(tls) = tls else { return Ok(Transport::default()) };
        let (mut records, mut early) = (tls.records(), Vec::new());
        shake(stream, &mut records, &mut early).await.map_err(io_error)?;
        let sealed = Sealed { records, scratch: Vec::new(), early };
        Ok(Transport { sealed: Some(Mutex::new(sealed)) })
    }

    /// Hands what `bytes` hold to `deliver`.
    ///
    /// # Errors
    /// The connection is of no further use.
    pub(super) fn unseal(&self, bytes: &[u8], mut deliver: impl FnMut(&[u8])) -> io::Result<()> {
        let Some(sealed) = &self.sealed else {
            deliver(bytes);
            return Ok(());
        };
        let mut sealed = lock(sealed);
        let Sealed { records, scratch, early } = &mut *sealed;
        if !early.is_empty() {
            deliver(&std::mem::take(early));
        }
        records.receive(bytes, scratch, deliver).map_err(io_error)
    }

    /// What is to be written for `plain`: itself, or `out`.
    ///
    /// # Errors
    /// The connection is of no further use.
    pub(super) fn seal<'a>(
        &self,
        plain: &'a SendBuf,
        out: &'a mut SendBuf,
    ) -> io::Result<&'a SendBuf> {
        let Some(sealed) = &self.sealed else { return Ok(plain) };
        out.clear();
        lock(sealed).records.seal(plain, out).map_err(io_error)?;
        Ok(out)
    }
}
