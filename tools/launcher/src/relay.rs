//! A TCP relay that injects network faults between numbered *parties*, such as nodes or regions. It needs no
//! privileges.
//!
//! ```text
//!   party 0 ── dials ──► relay ═══ 0 → 1: pass, hold, discard, late ═══► party 1
//!                             ◄═══ 1 → 0: … ═══════════════════════════
//! ```
//!
//! The relay accepts every dial. Each direction of a connection takes a thread, and another once it is delayed.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, Condvar, Mutex};
use std::thread::{sleep, spawn};
use std::time::{Duration, Instant};

use forebay_client::frame::{self, SendBuf};
use forebay_core::liveness::SHARDS_PER_NODE;
use forebay_core::message::peer::{PeerFrame, decode};

use crate::ports::{free_run, port_run, stop_listening};

const CHUNK_BYTES: usize = 64 << 10;
/// Delayed chunks in one direction of one connection.
const CHUNKS_MAX: usize = 4096;

/// What happens to bytes from one party to another.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Way {
    /// They arrive.
    #[default]
    Pass,
    /// They wait until the fault ends, as during TCP retransmission. A close waits too.
    Hold,
    /// They arrive so much later, at full bandwidth.
    Late(Duration),
}

/// A running relay. Dropping it closes its listeners and ends its faults.
#[derive(Debug)]
pub struct Relay {
    /// By sender, then by receiver.
    directions: Arc<Vec<Vec<Direction>>>,
    listeners: Vec<TcpListener>,
}

impl Relay {
    /// A relay without listeners or faults.
    pub fn new(parties: usize) -> Relay {
        let row = |_| (0..parties).map(|_| Direction::default()).collect();
        Relay { directions: Arc::new((0..parties).map(row).collect()), listeners: Vec::new() }
    }

    /// A relay for the peer links of all shards of a cluster, and the address that each node must advertise. It
    /// identifies a dialer by its Hello, which TLS would hide.
    pub(crate) fn of_peers(
        peers: &[SocketAddr],
        shards: &[u16],
    ) -> io::Result<(Relay, Vec<SocketAddr>)> {
        let (mut relay, mut advertised) = (Relay::new(peers.len()), Vec::new());
        for (place, (&peer, &shards)) in peers.iter().zip(shards).enumerate() {
            advertised.push(free_run(shards)?);
            for (at, target) in port_run(advertised[place], shards).zip(port_run(peer, shards)) {
                relay.listen(TcpListener::bind(at)?, target, None, place)?;
            }
        }
        Ok((relay, advertised))
    }

    /// Forwards the listener's connections, which come from party `from`, to party `to` at `target`.
    pub fn forward(
        &mut self,
        listener: TcpListener,
        target: SocketAddr,
        [from, to]: [usize; 2],
    ) -> io::Result<()> {
        self.listen(listener, target, Some(from), to)
    }

    fn listen(
        &mut self,
        listener: TcpListener,
        target: SocketAddr,
        from: Option<usize>,
        to: usize,
    ) -> io::Result<()> {
        self.listeners.push(listener.try_clone()?);
        let directions = Arc::clone(&self.directions);
        let connect = move |near: TcpStream| -> io::Result<()> {
            let mut hello = SendBuf::new();
            let from = from.map_or_else(|| read_hello(&near, &mut hello), Ok)?;
            let forth = &directions.get(from).ok_or(ErrorKind::InvalidData)?[to];
            let far = TcpStream::connect(target)?;
            std::thread::scope(|scope| {
                scope.spawn(|| directions[to][from].carry(&mut &far, &near));
                forth.carry(&mut hello.as_slice().chain(&near), &far);
            });
            Ok(())
        };
        spawn(move || {
            while let Ok((near, _)) = listener.accept() {
                let connect = connect.clone();
                // After an error, the dialer sees its connection close.
                spawn(move || connect(near));
            }
        });
        Ok(())
    }

    /// What happens to bytes from one party to another, from now on.
    pub fn set(&self, from: usize, to: usize, way: Way) {
        self.directions[from][to].set(way);
    }

    /// The same in both directions.
    pub fn set_both(&self, one: usize, other: usize, way: Way) {
        self.set(one, other, way);
        self.set(other, one, way);
    }

    /// The same between all parties.
    pub fn set_all(&self, way: Way) {
        self.directions.iter().flatten().for_each(|direction| direction.set(way));
    }

    /// The bytes that all parties have sent since the last call.
    pub fn take_bytes(&self) -> u64 {
        self.directions.iter().flatten().map(|it| it.bytes.swap(0, Relaxed)).sum()
    }

    /// Ends all faults.
    pub fn heal(&self) {
        self.set_all(Way::Pass);
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.listeners.drain(..).for_each(stop_listening);
        self.heal();
    }
}

/// Relays one direction of one connection in a new thread, without faults.
pub fn pass(source: &TcpStream, sink: &TcpStream) -> io::Result<()> {
    let (mut source, sink) = (source.try_clone()?, sink.try_clone()?);
    spawn(move || Direction::default().carry(&mut source, &sink));
    Ok(())
}

/// Reads at least the first frame into `bytes`. Returns the place of the node that sent it.
fn read_hello(mut dialer: &TcpStream, bytes: &mut SendBuf) -> io::Result<usize> {
    let mut chunk = [0; 4096];
    while let count @ 1.. = dialer.read(&mut chunk)? {
        bytes.extend_from_slice(&chunk[..count]);
        let Some(first) = frame::split(bytes).map_err(|_| ErrorKind::InvalidData)? else {
            continue;
        };
        return match decode(first.kind, first.message_version, first.payload) {
            Ok(PeerFrame::Hello(hello)) => Ok((hello.from / SHARDS_PER_NODE) as usize),
            _ => Err(ErrorKind::InvalidData.into()),
        };
    }
    Err(ErrorKind::UnexpectedEof.into())
}

/// From one party to another.
#[derive(Debug, Default)]
struct Direction {
    way: Mutex<Way>,
    changed: Condvar,
    bytes: AtomicU64,
}

impl Direction {
    fn set(&self, way: Way) {
        *self.way.lock().expect("no holder panics") = way;
        self.changed.notify_all();
    }

    /// Waits while bytes are held.
    fn released(&self) -> Way {
        let way = self.way.lock().expect("no holder panics");
        *self.changed.wait_while(way, |way| *way == Way::Hold).expect("no holder panics")
    }

    /// Carries bytes until `source` ends, and then that end.
    fn carry(&self, source: &mut dyn Read, sink: &TcpStream) {
        let _ = sink.set_nodelay(true);
        // The opposite direction reports a sink that is gone. To stop reading here would reset the source's
        // connection, and lose the bytes that are on their way to it.
        let deliver = |bytes: &[u8]| drop({ sink }.write_all(bytes));
        std::thread::scope(|scope| {
            let start_queue = || {
                let (queue, delayed) = sync_channel::<(Instant, Vec<u8>)>(CHUNKS_MAX);
                scope.spawn(move || {
                    for (due, bytes) in delayed {
                        sleep(due.saturating_duration_since(Instant::now()));
                        self.released();
                        deliver(&bytes);
                    }
                });
                queue
            };
            let (mut chunk, mut queue) = (vec![0; CHUNK_BYTES], None);
            while let Ok(count @ 1..) = source.read(&mut chunk) {
                self.bytes.fetch_add(count as u64, Relaxed);
                let delay = match self.released() {
                    Way::Late(delay) => delay,
                    // These bytes must not overtake delayed ones.
                    _ if queue.is_some() => Duration::ZERO,
                    _ => {
                        deliver(&chunk[..count]);
                        continue;
                    }
                };
                let delayed = (Instant::now() + delay, chunk[..count].to_vec());
                let _ = queue.get_or_insert_with(start_queue).send(delayed);
            }
        });
        self.released();
        let _ = sink.shutdown(Shutdown::Write);
    }
}

#[cfg(test)]
mod tests {
    use forebay_core::message::peer::{Authentication, Expected, Identity};
    use forebay_core::version::ClusterVersion;

    use super::*;

    fn hello_of(place: u32) -> SendBuf {
        let me = Identity {
            cluster_id: [1; 16],
            node_id: [2; 16],
            peer: place * SHARDS_PER_NODE,
            shard: 0,
            az: 0,
            incarnation: 1,
            authentication: Authentication::Dev,
            version: ClusterVersion::OLDEST,
        };
        let to = Expected { node_id: [3; 16], peer: 99 * SHARDS_PER_NODE, shard: 0, az: 0 };
        let mut bytes = SendBuf::new();
        frame::append_peer(&mut bytes, &me.hello(&to, 1));
        bytes
    }

    /// Node 0 has dialed the second shard of node 1 through the relay: both ends.
    fn dialed() -> (Relay, TcpStream, TcpStream) {
        let second = |first| port_run(first, 2).last().unwrap();
        let peers = [2, 2].map(|shards| free_run(shards).unwrap());
        let shard = TcpListener::bind(second(peers[1])).unwrap();
        let (relay, advertised) = Relay::of_peers(&peers, &[2, 2]).unwrap();
        let mut dialer = TcpStream::connect(second(advertised[1])).unwrap();
        let hello = hello_of(0);
        dialer.write_all(&hello).unwrap();
        let (mut node, _) = shard.accept().unwrap();
        let mut heard = vec![0; hello.len()];
        node.read_exact(&mut heard).unwrap();
        assert_eq!(heard, *hello);
        (relay, dialer, node)
    }

    /// Up to `count` bytes; None if neither they nor the close arrive within `millis`.
    fn receive(end: &TcpStream, count: u64, millis: u64) -> Option<String> {
        end.set_read_timeout(Some(Duration::from_millis(millis))).unwrap();
        io::read_to_string(end.take(count)).ok()
    }

    #[test]
    fn each_direction_has_its_own_fault_and_a_close_is_held_like_bytes() {
        let (relay, mut dialer, mut node) = dialed();
        relay.set(0, 1, Way::Hold);
        dialer.write_all(b"held").unwrap();
        node.write_all(b"back").unwrap();
        assert_eq!(receive(&dialer, 4, 60_000).unwrap(), "back");
        assert_eq!(receive(&node, 4, 200), None);
        relay.heal();
        assert_eq!(receive(&node, 4, 60_000).unwrap(), "held");

        relay.set(0, 1, Way::Hold);
        dialer.shutdown(Shutdown::Write).unwrap();
        assert_eq!(receive(&node, 4, 200), None);
        relay.heal();
        assert_eq!(receive(&node, 4, 60_000).unwrap(), "");
        drop(node);
        assert_eq!(receive(&dialer, 4, 60_000).unwrap(), "");
    }

    #[test]
    fn late_bytes_are_not_overtaken() {
        let (relay, dialer, mut node) = dialed();
        let (delay, began) = (Duration::from_millis(100), Instant::now());
        relay.set(1, 0, Way::Late(delay));
        node.write_all(b"1").unwrap();
        assert_eq!(receive(&dialer, 1, 60_000).unwrap(), "1");
        assert!(began.elapsed() >= delay);
        node.write_all(b"2").unwrap();
        sleep(delay / 4);
        relay.heal();
        node.write_all(b"3").unwrap();
        drop(node);
        assert_eq!(receive(&dialer, 9, 60_000).unwrap(), "23");
    }
}
