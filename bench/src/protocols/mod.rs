//! The stores that this tool can measure, each as a protocol codec.
//!
//! ```text
//!   generator ── Request, correlation ──► Codec::encode ──► bytes ──► socket
//!             ◄─ correlation, Outcome ─── Codec::decode ◄── bytes ◄──
//! ```
//!
//! A [`Target`] holds what the threads share: addresses, routing, and the store's settings for the
//! report. A [`Codec`] holds one connection's protocol state. Neither opens a socket, so the
//! generator drives every target in the same way. [`session`] drives the same codecs over blocking
//! sockets, for setup and verification.
//!
//! A *lane* is what the command line calls a connection: up to `depth` outstanding operations. It
//! has one socket per address of the target, because a sharded store serves each key from its
//! shard's port. For a replicated store that includes every node. After a leader dies, the
//! connection to its successor is then already open, so the report shows the store's outage and not
//! the connect time.

pub(crate) mod dynamodb;
pub(crate) mod etcd;
pub(crate) mod floor;
pub(crate) mod forebay;
mod grpc;
pub(crate) mod memcached;
pub(crate) mod redis;
pub(crate) mod replicas;
mod resolve;
pub(crate) mod session;
pub(crate) mod tls;

use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use forebay_core::routing::NodeRefusal;
use forebay_net::machine::SendBuf;

pub(crate) use crate::error::ProtocolError;
pub(crate) use crate::url::{Scheme, TargetUrl};
use crate::workload::OpKind;

/// How long reaching a target may take.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Sets up the target behind `$url` and evaluates `$body` with it as `$target`.
macro_rules! with_target {
    ($url:expr, $setup:expr, |$target:ident| $body:expr) => {{
        use $crate::protocols::{self as p, Scheme, Setup, TargetUrl};

        let (url, setup): (&TargetUrl, &Setup<'_>) = ($url, $setup);
        macro_rules! with {
            ($found:expr) => {{
                let $target = std::sync::Arc::new($found.map_err(|error| error.of(url))?);
                $body
            }};
        }
        match url.scheme {
            Scheme::Redis => with!(p::redis::Redis::setup(url, setup.timeout)),
            Scheme::Floor => with!(p::floor::Floor::setup(url, setup.timeout)),
            Scheme::Forebay => with!(p::forebay::Forebay::setup(url, setup)),
            Scheme::ForebayTls => with!(p::tls::forebay(url, setup)),
            Scheme::Etcd => with!(p::etcd::Etcd::setup(url, setup)),
            Scheme::DynamoDb => with!(p::dynamodb::DynamoDb::setup(url, setup)),
            Scheme::DynamoDbTls => with!(p::tls::dynamodb(url, setup)),
            Scheme::Memcached => with!(p::memcached::Memcached::setup(url, setup)),
        }
    }};
}
pub(crate) use with_target;

/// A blocking connection for questions before or after a run; `timeout` is for reaching the server,
/// and for each answer.
pub(crate) fn dial(address: SocketAddr, timeout: Duration) -> std::io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&address, timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// What a store is told about the data before a run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Setup<'a> {
    /// The table, where a store has tables.
    pub(crate) table: &'a str,
    /// How many digits at a key's end are its sort key; 0 for none. What comes before is the
    /// partition key, so 10 to that power records share one.
    pub(crate) sort_digits: usize,
    /// Reads see every acknowledged write. Otherwise a store may answer from any replica.
    pub(crate) consistent: bool,
    /// How long reaching it may take.
    pub(crate) timeout: Duration,
    /// Whom to believe about a server's name, in PEM, instead of whom this system believes.
    pub(crate) ca_pem: Option<&'a [u8]>,
}

impl Setup<'_> {
    /// The plainest data: keys without sort keys, consistent reads.
    pub(crate) fn plain(table: &str) -> Setup<'_> {
        Setup { table, sort_digits: 0, consistent: true, timeout: CONNECT_TIMEOUT, ca_pem: None }
    }
}

/// Parts of a record's key where its last `sort_digits` digits are the sort key.
pub(crate) fn split_key(key: &[u8], sort_digits: usize) -> (&[u8], &[u8]) {
    key.split_at(key.len() - sort_digits)
}

/// One request on the wire.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Request<'a> {
    /// Read one record.
    Get {
        /// Its key.
        key: &'a [u8],
    },
    /// Write one record.
    Put {
        /// Its key.
        key: &'a [u8],
        /// Its bytes.
        value: &'a [u8],
    },
    /// Write one record if it is there.
    PutExisting {
        /// Its key.
        key: &'a [u8],
        /// Its bytes.
        value: &'a [u8],
    },
    /// Read records of `key`'s partition key, from its sort key on.
    Query {
        /// Where to start.
        key: &'a [u8],
        /// At most so many.
        items: u32,
    },
    /// Read records from `key` on.
    Scan {
        /// Where to start.
        key: &'a [u8],
        /// At most so many.
        items: u32,
    },
}

impl<'a> Request<'a> {
    /// The key that decides where it goes.
    pub(crate) fn key(&self) -> &'a [u8] {
        match self {
            Request::Get { key }
            | Request::Put { key, .. }
            | Request::PutExisting { key, .. }
            | Request::Query { key, .. }
            | Request::Scan { key, .. } => key,
        }
    }
}

/// The words of a conditional write whose record was not there. The load wrote every record, so it
/// tells that something is wrong, and counts as an error.
pub(crate) const CONDITION_FAILED: &str = "the condition failed: no such record";

/// What a store answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome<'a> {
    /// A write was acknowledged, or records were scanned.
    Done,
    /// A record's bytes.
    Value(&'a [u8]),
    /// There is no such record.
    Missing,
    /// An error, in the store's words.
    Refused(&'a str),
    /// An error that leaves open whether a write takes effect, in the store's words.
    Unknown(&'a str),
    /// There is no capacity for it now, by this one of [`forebay_core::admission::Cause::NAMES`].
    Throttled {
        /// Why.
        name: &'static str,
        /// When to come back.
        retry_after_nanos: u64,
    },
    /// One of several replicas has no answer, and says why: perhaps another one leads (an unspecified
    /// address: where the one asked is). What follows is decided in [`forebay_core::routing`].
    Declined(NodeRefusal<SocketAddr>),
}

/// One connection's protocol.
pub(crate) trait Codec {
    /// Appends `request` to `out`. Its reply will carry `correlation`.
    fn encode(&mut self, request: Request<'_>, correlation: u64, out: &mut SendBuf);

    /// Takes what arrived, in pieces of any size, and hands over every whole reply.
    fn decode(
        &mut self,
        bytes: &[u8],
        reply: &mut impl FnMut(u64, Outcome<'_>),
    ) -> Result<(), ProtocolError>;

    /// Appends what the protocol itself has to send, on a new connection and after [`Codec::decode`]:
    /// greetings, acknowledgements, or requests that had to wait. Most protocols have nothing to say.
    fn speak(&mut self, _out: &mut SendBuf) {}

    /// Appends a question that a live server answers at once, to tell a slow one from a stopped one.
    /// Asked only of targets with replicas.
    fn probe(&mut self, _out: &mut SendBuf) {}

    /// Whether operations may be asked. A protocol that must come to an understanding first says no
    /// until it has; it speaks first, and then whenever something arrives.
    fn is_ready(&self) -> bool {
        true
    }
}

/// A store to measure.
pub(crate) trait Target: Send + Sync + 'static {
    /// Its protocol.
    type Codec: Codec;

    /// The state of a new connection.
    fn codec(&self) -> Self::Codec;
    /// Where each lane connects.
    fn addresses(&self) -> &[SocketAddr];
    /// Which of the addresses serves `key`.
    fn route(&self, _key: &[u8]) -> usize {
        0
    }
    /// Which of the addresses to ask for a get or query of `key`, if not that one: some reads need no
    /// leader. `turn` is another number each time.
    fn route_read(&self, key: &[u8], _turn: u32) -> usize {
        self.route(key)
    }
    /// How many addresses hold each key, of which one leads: the addresses are so many equal parts, one
    /// a node, and the same place in another part is the next replica. With one there is no leader to
    /// look for.
    fn replicas(&self) -> usize {
        1
    }
    /// What was sent to address `from` for `key` goes to address `to` from here on, unless it was sent
    /// elsewhere already by another's word.
    fn lead(&self, _key: &[u8], _from: usize, _to: usize) {}
    /// What a report must say about it: version, durability settings.
    fn facts(&self) -> &[(String, String)];
    /// Why `kind` cannot be asked of it.
    fn refuses(&self, _kind: OpKind) -> Option<&'static str> {
        None
    }
    /// Why it takes no keys of so many bytes.
    fn refuses_keys(&self, _key_bytes: usize) -> Option<&'static str> {
        None
    }
}

/// Bytes of a reply that has not arrived whole.
///
/// Most reads bring whole replies, which are then decoded where they lie; only a torn one's bytes
/// are copied here.
#[derive(Debug, Default)]
pub(crate) struct Carry {
    bytes: Vec<u8>,
}

impl Carry {
    /// Calls `one` on what is there until it wants more. `one` returns the bytes that it used, or
    /// None if the reply is not whole yet.
    pub(crate) fn feed(
        &mut self,
        bytes: &[u8],
        mut one: impl FnMut(&[u8]) -> Result<Option<usize>, ProtocolError>,
    ) -> Result<(), ProtocolError> {
        if self.bytes.is_empty() {
            let used = consume(bytes, &mut one)?;
            self.bytes.extend_from_slice(&bytes[used..]);
        } else {
            self.bytes.extend_from_slice(bytes);
            let used = consume(&self.bytes, &mut one)?;
            self.bytes.drain(..used);
        }
        Ok(())
    }
}

fn consume(
    bytes: &[u8],
    one: &mut impl FnMut(&[u8]) -> Result<Option<usize>, ProtocolError>,
) -> Result<usize, ProtocolError> {
    let mut used = 0;
    while used < bytes.len() {
        match one(&bytes[used..])? {
            Some(more) => used += more,
            None => break,
        }
    }
    Ok(used)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::allocations::allocations_in;

    /// An outcome that outlives the bytes it was read from.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub(crate) enum Owned {
        Done,
        Value(Vec<u8>),
        Missing,
        Refused(String),
        Unknown(String),
        Declined(NodeRefusal<SocketAddr>),
        Throttled(&'static str, u64),
    }

    impl From<Outcome<'_>> for Owned {
        fn from(outcome: Outcome<'_>) -> Owned {
            match outcome {
                Outcome::Done => Owned::Done,
                Outcome::Value(bytes) => Owned::Value(bytes.to_vec()),
                Outcome::Missing => Owned::Missing,
                Outcome::Refused(words) => Owned::Refused(words.to_owned()),
                Outcome::Unknown(words) => Owned::Unknown(words.to_owned()),
                Outcome::Declined(refusal) => Owned::Declined(refusal),
                Outcome::Throttled { name, retry_after_nanos } => {
                    Owned::Throttled(name, retry_after_nanos)
                }
            }
        }
    }

    /// Feeds `stream` in pieces of every size to codecs from `codec`, and demands `expected` always.
    pub(crate) fn every_split_decodes_alike<C: Codec>(
        mut codec: impl FnMut() -> C,
        stream: &[u8],
        expected: &[(u64, Owned)],
    ) {
        for piece in 1..=stream.len() {
            let mut codec = codec();
            let mut got = Vec::new();
            for bytes in stream.chunks(piece) {
                codec
                    .decode(bytes, &mut |correlation, outcome| {
                        got.push((correlation, Owned::from(outcome)));
                    })
                    .unwrap();
            }
            assert_eq!(got, expected, "in pieces of {piece}");
        }
    }

    /// Asks and answers many times; only the first rounds may allocate.
    pub(crate) fn a_warm_codec_allocates_nothing<C: Codec>(
        mut codec: C,
        answers: impl Fn(&mut SendBuf),
        correlations: u64,
    ) {
        let mut out = SendBuf::new();
        let mut stream = SendBuf::new();
        answers(&mut stream);
        let mut round = || {
            out.clear();
            for correlation in 0..correlations {
                let request = match correlation % 2 {
                    0 => Request::Put { key: &[b'k'; 24], value: &[7; 100] },
                    _ => Request::Get { key: &[b'k'; 24] },
                };
                codec.encode(request, correlation, &mut out);
            }
            let mut replies = 0;
            // A torn reply each time.
            for piece in [&stream[..stream.len() - 5], &stream[stream.len() - 5..]] {
                codec.decode(piece, &mut |_, _| replies += 1).unwrap();
            }
            assert_eq!(replies, correlations);
        };
        (0..10).for_each(|_| round());
        assert_eq!(allocations_in(|| (0..100).for_each(|_| round())), 0);
    }
}
