//! The portable driver's non-blocking sockets. A connection goes through the same states as in the ring.
//!
//! `closed` is delivered in the turn after a connection's end, and after its buffer. A machine may therefore send in
//! response to any bytes that it receives.

use std::io::{self, ErrorKind, Read as _};
use std::net::{Shutdown, SocketAddr, TcpListener};
use std::os::fd::{AsRawFd, RawFd};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use forebay_core::time::Nanos;
use socket2::Socket;

use super::{PollSet, Source};
use crate::machine::{CloseReason, ConnId, Effects, Machine, SendBuf};
use crate::ring::counters::add;
use crate::ring::socket::ACCEPT_PAUSE_NANOS;
use crate::ring::{FILE_SLACK, RingConfig, RingCounters, RingError, now, system};

/// Per listener and turn, so that a flood of connections does not starve the open ones.
const ACCEPTS_MAX: usize = 64;
/// Receive buffers that one connection may fill per turn.
const RECEIVES_MAX: usize = 8;
/// All loops of the process share its descriptors, so they ask for the kernel's usual maximum.
const OPEN_FILES_WANTED: u64 = 1 << 20;
const SEND_FLAGS: i32 = libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL;

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Open,
    /// Open, but not read: the machine paused it, or its input has ended.
    Paused,
    /// The machine closed it. Its input is discarded until the peer's FIN or this deadline.
    Draining(Nanos),
    Closing(CloseReason),
}

struct Conn {
    id: ConnId,
    socket: Socket,
    state: State,
    /// The buffer in flight, and how many of its bytes were sent.
    send: Option<(SendBuf, usize)>,
}

impl Conn {
    fn is_open(&self) -> bool {
        matches!(self.state, State::Open | State::Paused)
    }

    fn is_reading(&self) -> bool {
        matches!(self.state, State::Open | State::Draining(_))
    }

    fn end(&mut self, reason: CloseReason) {
        self.state = State::Closing(if self.is_open() { reason } else { CloseReason::Asked });
    }

    /// Sends as much as the socket takes, and returns the buffer once all of it has left.
    fn continue_send(&mut self, counters: &RingCounters) -> Option<SendBuf> {
        let (buf, sent) = self.send.as_mut()?;
        match self.socket.send_with_flags(&buf[*sent..], SEND_FLAGS) {
            Ok(bytes) => {
                *sent += bytes;
                add(&counters.sent_bytes, bytes as u64);
                add(&counters.sends_short, (*sent < buf.len()).into());
            }
            Err(error) if is_transient(&error) => {}
            Err(error) => self.end(CloseReason::Error(errno(&error))),
        }
        let (buf, _) = self.send.take_if(|(buf, sent)| *sent == buf.len())?;
        self.send_fin_if_drained();
        Some(buf)
    }

    fn send_fin_if_drained(&self) {
        if matches!(self.state, State::Draining(_)) && self.send.is_none() {
            // This fails only if the peer is gone, which the next read reports.
            let _ = self.socket.shutdown(Shutdown::Write);
        }
    }
}

pub(in crate::ring) struct Sockets {
    listeners: Vec<TcpListener>,
    /// No accepts before this time, after one failed for lack of files or memory.
    accept_at: Nanos,
    /// Outward and adopted connections with their tokens. Both open when they are writable.
    connecting: Vec<(u64, Socket)>,
    slots: Vec<Option<Conn>>,
    /// The ids of the free slots' next connections.
    free: Vec<ConnId>,
    pub(in crate::ring) connections_max: u32,
    /// Higher descriptors are kept for files and outward connections. The kernel always assigns the lowest free one.
    accepted_descriptor_max: RawFd,
    input: Vec<u8>,
    farewell: &'static [u8],
    close_linger_nanos: u64,
    /// Results that are delivered at the start of the next turn.
    returned_sends: Vec<(ConnId, SendBuf)>,
    failed_connects: Vec<(u64, i32)>,
    counters: Arc<RingCounters>,
}

impl Sockets {
    pub(super) fn new(
        config: &mut RingConfig,
        counters: Arc<RingCounters>,
    ) -> Result<Sockets, RingError> {
        let open_files = system::open_files(OPEN_FILES_WANTED) as u32;
        let descriptors = open_files - FILE_SLACK.min(open_files / 8);
        let bind = |addr: &SocketAddr| system::listen(*addr, config.backlog, config.bind_retry);
        let mut listeners = config.listen.iter().map(bind).collect::<Result<Vec<_>, _>>()?;
        listeners.append(&mut config.listeners);
        for listener in &listeners {
            listener.set_nonblocking(true).map_err(|e| RingError::system("FIONBIO", e))?;
        }
        Ok(Sockets {
            listeners,
            accept_at: Nanos(0),
            connecting: Vec::new(),
            slots: Vec::new(),
            free: Vec::new(),
            connections_max: config.connections_max.min(descriptors),
            accepted_descriptor_max: descriptors as RawFd,
            input: vec![0; RECEIVES_MAX * config.receive_buffer_bytes as usize],
            farewell: config.farewell,
            close_linger_nanos: config.close_linger.as_nanos() as u64,
            returned_sends: Vec::new(),
            failed_connects: Vec::new(),
            counters,
        })
    }

    pub(in crate::ring) fn local_addr(&self, listener: usize) -> Result<SocketAddr, RingError> {
        self.listeners[listener].local_addr().map_err(|e| RingError::system("getsockname", e))
    }

    /// Whether the machine still waits for a buffer.
    pub(super) fn is_sending(&self) -> bool {
        !self.returned_sends.is_empty() || self.slots.iter().flatten().any(|it| it.send.is_some())
    }

    /// Executes the effects on sockets, in the ring's order.
    pub(super) fn carry_out(&mut self, fx: &mut Effects) {
        for (id, buf) in fx.send.drain(..) {
            let returned = match open(&mut self.slots, id) {
                Some(conn) if !buf.is_empty() => {
                    assert!(conn.send.is_none(), "at most one send per connection is in flight");
                    conn.send = Some((buf, 0));
                    conn.continue_send(&self.counters)
                }
                _ => Some(buf),
            };
            self.returned_sends.extend(returned.map(|buf| (id, buf)));
        }
        let outward = fx.connect.drain(..).map(|(token, addr)| (token, connect(addr)));
        let adopted = fx.adopt.drain(..).map(|(token, open)| (token, non_blocking(open.into())));
        for (token, socket) in outward.chain(adopted) {
            match socket {
                Ok(socket) => self.connecting.push((token, socket)),
                Err(error) => self.failed_connects.push((token, errno(&error))),
            }
        }
        for (ids, state) in [
            (&mut fx.pause_receive, State::Paused),
            (&mut fx.resume_receive, State::Open),
            (&mut fx.close, State::Draining(now() + self.close_linger_nanos)),
        ] {
            for id in ids.drain(..) {
                let Some(conn) = open(&mut self.slots, id) else { continue };
                conn.state = state;
                conn.send_fin_if_drained();
            }
        }
    }

    /// Adds the descriptors and deadlines to wait for.
    pub(super) fn watch(&self, set: &mut PollSet) {
        let now = now();
        if !self.returned_sends.is_empty() || !self.failed_connects.is_empty() {
            set.wake_at(now);
        }
        // Connections come first, so that no slot is reused before its readiness is handled.
        for conn in self.slots.iter().flatten() {
            match conn.state {
                State::Open | State::Paused => {}
                State::Draining(deadline) => set.wake_at(deadline),
                State::Closing(_) => set.wake_at(now),
            }
            let input = if conn.is_reading() { libc::POLLIN } else { 0 };
            let events = input | if conn.send.is_some() { libc::POLLOUT } else { 0 };
            // ppoll would report a paused connection's reset in every turn.
            if events != 0 {
                set.watch(Source::Connection(conn.id.slot as usize), &conn.socket, events);
            }
        }
        for (_, socket) in &self.connecting {
            set.watch(Source::Connecting(socket.as_raw_fd()), socket, libc::POLLOUT);
        }
        if now < self.accept_at {
            return set.wake_at(self.accept_at);
        }
        for (index, listener) in self.listeners.iter().enumerate() {
            set.watch(Source::Listener(index), listener, libc::POLLIN);
        }
    }

    /// Delivers the results of the last turn, and releases the connections that have ended.
    pub(super) fn deliver_outcomes(&mut self, machine: &mut dyn Machine) {
        let now = now();
        for (id, buf) in self.returned_sends.drain(..) {
            machine.sent(id, buf, now);
        }
        for (token, errno) in self.failed_connects.drain(..) {
            machine.connect_failed(token, errno, now);
        }
        for slot in &mut self.slots {
            let reason = match slot.as_ref().map(|conn| conn.state) {
                Some(State::Closing(reason)) => reason,
                Some(State::Draining(deadline)) if deadline <= now => CloseReason::Asked,
                _ => continue,
            };
            let Conn { id, send, .. } = slot.take().expect("it has a state");
            if let Some((buf, _)) = send {
                machine.sent(id, buf, now);
            }
            self.free.push(ConnId { generation: id.generation.wrapping_add(1), ..id });
            add(&self.counters.closed, 1);
            self.counters.connections.fetch_sub(1, Relaxed);
            machine.closed(id, reason, now);
        }
    }

    /// Sends and receives on a connection that is ready.
    pub(super) fn transfer(&mut self, slot: usize, machine: &mut dyn Machine, fx: &mut Effects) {
        let Some(conn) = &mut self.slots[slot] else { return };
        if let Some(buf) = conn.continue_send(&self.counters) {
            machine.sent(conn.id, buf, now());
        }
        if !conn.is_reading() {
            return;
        }
        match conn.socket.read(&mut self.input) {
            Ok(0) if conn.is_open() && machine.input_ended(conn.id) => conn.state = State::Paused,
            Ok(0) => conn.end(CloseReason::Peer),
            Ok(bytes) if conn.is_open() => {
                add(&self.counters.received_bytes, bytes as u64);
                for piece in self.input[..bytes].chunks(self.input.len() / RECEIVES_MAX) {
                    machine.received(conn.id, piece, now(), fx);
                }
            }
            Err(error) if !is_transient(&error) => conn.end(CloseReason::Error(errno(&error))),
            Ok(_) | Err(_) => {}
        }
    }

    pub(super) fn accept(
        &mut self,
        listener: usize,
        machine: &mut dyn Machine,
    ) -> Result<(), RingError> {
        for _ in 0..ACCEPTS_MAX {
            let accepted = self.listeners[listener].accept();
            let socket = match accepted.and_then(|(stream, _)| non_blocking(stream.into())) {
                Ok(socket) => socket,
                Err(error) => match errno(&error) {
                    libc::EAGAIN => break,
                    libc::ENFILE | libc::EMFILE | libc::ENOBUFS | libc::ENOMEM => {
                        add(&self.counters.accept_failures, 1);
                        self.accept_at = now() + ACCEPT_PAUSE_NANOS;
                        break;
                    }
                    libc::EBADF | libc::EINVAL | libc::ENOTSOCK | libc::EFAULT => {
                        return Err(RingError::system("accept", error));
                    }
                    // The error concerns only one connection; accept(2) says to retry.
                    _ => continue,
                },
            };
            add(&self.counters.accepted, 1);
            if self.is_full() || socket.as_raw_fd() > self.accepted_descriptor_max {
                add(&self.counters.refused, 1);
                if listener == 0 {
                    let _ = socket.send_with_flags(self.farewell, SEND_FLAGS);
                }
                continue;
            }
            // A sandbox's network stack may not pass the options on from the listener.
            let _ = crate::ring::set_low_latency(&socket);
            machine.connected(self.insert(socket), listener, None, now());
        }
        Ok(())
    }

    pub(super) fn finish_connect(&mut self, descriptor: RawFd, machine: &mut dyn Machine) {
        let index = self.connecting.iter().position(|(_, it)| it.as_raw_fd() == descriptor);
        let (token, socket) = self.connecting.swap_remove(index.expect("it was polled"));
        match socket.take_error() {
            Ok(Some(error)) | Err(error) => machine.connect_failed(token, errno(&error), now()),
            Ok(None) if self.is_full() => {
                add(&self.counters.refused, 1);
                machine.connect_failed(token, libc::EMFILE, now());
            }
            Ok(None) => {
                add(&self.counters.connected, 1);
                machine.connected(self.insert(socket), 0, Some(token), now());
            }
        }
    }

    fn is_full(&self) -> bool {
        self.slots.len() - self.free.len() >= self.connections_max as usize
    }

    fn insert(&mut self, socket: Socket) -> ConnId {
        let id = self.free.pop().unwrap_or_else(|| {
            self.slots.push(None);
            ConnId { slot: self.slots.len() as u32 - 1, generation: 0 }
        });
        self.slots[id.slot as usize] = Some(Conn { id, socket, state: State::Open, send: None });
        add(&self.counters.connections, 1);
        id
    }
}

/// The connection, unless it is closing or `id` is stale.
fn open(slots: &mut [Option<Conn>], id: ConnId) -> Option<&mut Conn> {
    slots.get_mut(id.slot as usize)?.as_mut().filter(|conn| conn.id == id && conn.is_open())
}

fn connect(addr: SocketAddr) -> io::Result<Socket> {
    let socket = non_blocking(system::outward_socket(addr)?)?;
    match socket.connect(&addr.into()) {
        Err(error) if !matches!(errno(&error), libc::EINPROGRESS | libc::EINTR) => Err(error),
        _ => Ok(socket),
    }
}

fn non_blocking(socket: Socket) -> io::Result<Socket> {
    socket.set_nonblocking(true).map(|()| socket)
}

fn is_transient(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted)
}

fn errno(error: &io::Error) -> i32 {
    error.raw_os_error().unwrap_or(libc::EIO)
}
