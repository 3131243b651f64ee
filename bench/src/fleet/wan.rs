//! A long link between two regions: a TCP relay that delays every byte, and holds all of them while it is cut.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};

const CHUNK_BYTES: usize = 64 << 10;
/// Chunks on their way in one direction of one connection.
const CHUNKS_MAX: usize = 4096;

/// The delay in each direction; None while the link is cut.
#[derive(Clone, Debug)]
pub(crate) struct Link(Arc<watch::Sender<Option<Duration>>>);

impl Link {
    pub(crate) fn new(delay: Duration) -> Link {
        Link(Arc::new(watch::Sender::new(Some(delay))))
    }

    /// Zero while it is cut.
    pub(crate) fn delay(&self) -> Duration {
        self.0.borrow().unwrap_or_default()
    }

    /// None cuts it.
    pub(crate) fn set_delay(&self, delay: Option<Duration>) {
        self.0.send_replace(delay);
    }

    /// Relays the listener's connections to `target`, for as long as the current tokio runtime lasts.
    pub(crate) fn relay(
        &self,
        listener: std::net::TcpListener,
        target: SocketAddr,
    ) -> io::Result<()> {
        listener.set_nonblocking(true)?;
        let (listener, link) = (TcpListener::from_std(listener)?, self.clone());
        tokio::spawn(async move {
            while let Ok((near, _)) = listener.accept().await {
                tokio::spawn(link.clone().connect(near, target));
            }
        });
        Ok(())
    }

    async fn connect(self, near: TcpStream, target: SocketAddr) -> io::Result<()> {
        let far = TcpStream::connect(target).await?;
        near.set_nodelay(true).and(far.set_nodelay(true))?;
        let ((near_in, near_out), (far_in, far_out)) = (near.into_split(), far.into_split());
        tokio::select! {
            ended = self.carry(near_in, far_out) => ended,
            ended = self.carry(far_in, near_out) => ended,
        }
    }

    async fn carry(&self, mut from: OwnedReadHalf, mut to: OwnedWriteHalf) -> io::Result<()> {
        let ((sender, mut chunks), mut state) = (mpsc::channel(CHUNKS_MAX), self.0.subscribe());
        let receive = async move {
            let mut buffer = vec![0; CHUNK_BYTES];
            while let Ok(bytes @ 1..) = from.read(&mut buffer).await {
                let _ = sender.send((Instant::now(), buffer[..bytes].to_vec())).await;
            }
            Ok(())
        };
        let deliver = async {
            while let Some((sent, chunk)) = chunks.recv().await {
                let delay = *state.wait_for(Option::is_some).await.map_err(io::Error::other)?;
                if let Some(delay) = delay.filter(|delay| sent.elapsed() < *delay) {
                    sleep_until(sent + delay).await;
                }
                to.write_all(&chunk).await?;
            }
            Ok(())
        };
        tokio::try_join!(receive, deliver).map(drop)
    }
}
