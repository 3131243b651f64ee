//! Accepts a port's connections on a tokio runtime, and carries out what their [`Lobby`] decides.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::sleep;

use crate::lobby::{Lobby, Room};
use crate::ring::since_boot;

/// The pause before a port looks again for a free seat, file or place in a queue.
pub(crate) const ACCEPT_PAUSE: Duration = Duration::from_millis(10);

/// What a port's connections share.
#[derive(Debug, Default)]
struct Port {
    state: Mutex<State>,
    has_queued: Notify,
}

#[derive(Debug, Default)]
struct State {
    lobby: Lobby<u64>,
    /// A connection's task ends when its sender is dropped.
    tasks: HashMap<u64, oneshot::Sender<()>>,
    queued: HashMap<u64, oneshot::Sender<OwnedSemaphorePermit>>,
}

impl Port {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn make_room(&self, seats: usize, patience_nanos: u64) -> bool {
        let mut state = self.lock();
        let room = state.lobby.make_room(seats, patience_nanos, since_boot());
        if let Room::Evicted(key) = room {
            state.tasks.remove(&key);
        }
        room != Room::Full
    }

    fn next_queued(&self) -> Option<oneshot::Sender<OwnedSemaphorePermit>> {
        let mut state = self.lock();
        let key = state.lobby.next_queued(since_boot())?;
        state.queued.remove(&key)
    }

    /// Lets the queued connections take their first steps, one on each of the runtime's threads.
    async fn run_queue(self: Arc<Port>, is_jammed: impl Fn() -> bool) {
        let threads = tokio::runtime::Handle::current().metrics().num_workers();
        let permits = Arc::new(Semaphore::new(threads));
        while let Ok(permit) = Arc::clone(&permits).acquire_owned().await {
            // Handshakes that are ending go first, and new ones join the queue.
            tokio::task::yield_now().await;
            while is_jammed() {
                sleep(ACCEPT_PAUSE).await;
            }
            match self.next_queued() {
                Some(next) => _ = next.send(permit),
                None => self.has_queued.notified().await,
            }
        }
    }
}

/// A connection's place in its port's lobby, which it gives up when this is dropped.
#[derive(Debug)]
pub struct Seat {
    port: Arc<Port>,
    key: u64,
}

impl Seat {
    /// See [`Lobby::progress`].
    pub fn progress(&self) {
        self.port.lock().lobby.progress(self.key, since_boot());
    }

    /// See [`Lobby::serve`].
    pub fn serve(&self) {
        self.port.lock().lobby.serve(self.key);
    }

    /// Waits until the connection may take its first step. The step lasts until the result is dropped.
    pub async fn queue(&self) -> impl Send + use<> {
        let (sender, permit) = oneshot::channel();
        {
            let mut state = self.port.lock();
            state.lobby.queue(self.key, since_boot());
            state.queued.insert(self.key, sender);
        }
        self.port.has_queued.notify_one();
        permit.await
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        let mut state = self.port.lock();
        state.lobby.leave(self.key);
        state.tasks.remove(&self.key);
        state.queued.remove(&self.key);
    }
}

/// Runs `serve` for each connection that gets one of the `seats`, and `evicted` for each that loses its seat. The future
/// of `serve` must keep its seat until it ends. No first step begins while the server behind the port `is_jammed`.
pub async fn accept<F: Future<Output = ()> + Send + 'static>(
    listener: TcpListener,
    (seats, patience_nanos): (usize, u64),
    is_jammed: impl Fn() -> bool + Send + 'static,
    evicted: impl Fn(SocketAddr) + Clone + Send + 'static,
    serve: impl Fn(TcpStream, SocketAddr, Seat) -> F,
) {
    let port = Arc::new(Port::default());
    tokio::spawn(Arc::clone(&port).run_queue(is_jammed));
    for key in 0.. {
        let Ok((stream, from)) = listener.accept().await else {
            // The process is out of files or memory, or the client has left already.
            sleep(ACCEPT_PAUSE).await;
            continue;
        };
        while !port.make_room(seats, patience_nanos) {
            sleep(ACCEPT_PAUSE).await;
        }
        let (sender, lost_seat) = oneshot::channel();
        {
            let mut state = port.lock();
            state.lobby.enter(key, since_boot());
            state.tasks.insert(key, sender);
        }
        let (served, evicted) =
            (serve(stream, from, Seat { port: Arc::clone(&port), key }), evicted.clone());
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = served => {}
                _ = lost_seat => evicted(from),
            }
        });
    }
}
