//! Synthetic shards that only answer the polls of MemDS servers, with partitions computed from
//! their numbers.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use forebay_core::identity::{Affiliation, ClusterId, ClusterIdentity};
use forebay_core::ids::{Ballot, GroupId, Slot, TableId};
use forebay_core::liveness::Peer;
use forebay_core::message::{
    ArchivedRoutesRequest, DescribeNodeReply, Envelope, IdentityReply, RouteChange, RoutesReply,
    ShardPlace, entry_digest,
};
use forebay_core::paxos::{Az, Configuration, ConfigurationAt, MemberId};
use forebay_core::routing::{KeyRange, PartitionRecord};
use forebay_core::table::{KeySchema, KeyType, TableRecord, TableStatus, even_range};
use forebay_net::frame::{self, Inbox};
use forebay_net::machine::SendBuf;

const CLUSTER: ClusterId = ClusterId([1; 16]);
/// Entries in one answer, as a shard's.
const SLICE: u64 = 128;
/// A question without news waits so long: two of a connection follow each other here.
const PAUSE: Duration = Duration::from_millis(400);

/// How much there is.
#[derive(Clone, Copy, Debug)]
pub(super) struct SyntheticCluster {
    pub(super) partitions: u32,
    pub(super) tables: u32,
    pub(super) shards: u32,
}

/// A shard's list: its entries have the changes 1, 2, …
struct List {
    count: u64,
    digest: u64,
    entry: Box<dyn Fn(u64) -> (u64, Vec<u8>) + Send + Sync>,
}

impl List {
    fn new(count: u64, entry: impl Fn(u64) -> (u64, Vec<u8>) + Send + Sync + 'static) -> List {
        let digests = (0..count).map(|number| {
            let (id, record) = entry(number);
            entry_digest(id, &record)
        });
        List { count, digest: digests.fold(0, u64::wrapping_add), entry: Box::new(entry) }
    }
}

impl SyntheticCluster {
    pub(super) fn table_id(number: u32) -> u64 {
        1 + u64::from(number)
    }

    fn record(self, table: u64, group: u64, range: KeyRange) -> (u64, Vec<u8>) {
        // Three members, the leader's shard first.
        let shard = |nth: u32| Peer((group as u32 + nth) % self.shards);
        let count = self.shards.min(3);
        let member = |n: u32| (MemberId(group * 4 + u64::from(n) + 1), shard(n), Az(n as u16));
        let members: Vec<_> = (0..count).map(member).collect();
        let configuration =
            Configuration::bootstrap(&members, count as u16).expect("three members");
        let record = PartitionRecord {
            table: TableId(table),
            range,
            epoch: 1,
            group: GroupId(group),
            ballot: Ballot(1),
            members: ConfigurationAt { slot: Slot(0), configuration },
            addresses: Vec::new(),
        };
        (group, record.to_bare_bytes())
    }

    /// Partition `number` of all, from 1 on; 0 is the system group.
    fn partition(self, number: u64) -> (u64, Vec<u8>) {
        let Some(index) = number.checked_sub(1) else { return self.record(0, 0, KeyRange::ALL) };
        let (tables, all) = (u64::from(self.tables), u64::from(self.partitions));
        let table = index % tables;
        let of_table = all / tables + u64::from(table < all % tables);
        let (first, last) = even_range(index / tables, of_table);
        self.record(
            SyntheticCluster::table_id(table as u32),
            number,
            KeyRange::of_hashes(first, last),
        )
    }

    fn table(number: u64) -> (u64, Vec<u8>) {
        let id = SyntheticCluster::table_id(number as u32);
        let record = TableRecord {
            id: TableId(id),
            name: format!("made-up-{id}"),
            schema: KeySchema::partition_only("id", KeyType::S),
            hash_seed: [7; 16],
            status: TableStatus::Active,
            created_unix_millis: 0,
            founded: false,
            capacity: None,
        };
        (id, record.to_item().to_bytes().expect("a small item"))
    }
}

/// Listens as all of them. They serve until the process ends.
pub(super) fn serve(made_up: SyntheticCluster) -> io::Result<Vec<SocketAddr>> {
    let listeners: io::Result<Vec<TcpListener>> =
        (0..made_up.shards).map(|_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0))).collect();
    let listeners = listeners?;
    let addresses: io::Result<Vec<SocketAddr>> =
        listeners.iter().map(TcpListener::local_addr).collect();
    let addresses = addresses?;
    let places: Vec<ShardPlace> =
        addresses.iter().zip(0..).map(|(at, peer)| ShardPlace::new(Peer(peer), *at)).collect();
    let (ready, all_ready) = std::sync::mpsc::channel::<()>();
    for (listener, peer) in listeners.into_iter().zip(0_u32..) {
        let (places, ready) = (places.clone(), ready.clone());
        std::thread::spawn(move || {
            let (shards, own) = (u64::from(made_up.shards), u64::from(peer));
            let count = (u64::from(made_up.partitions) + 1).saturating_sub(own).div_ceil(shards);
            let partitions =
                List::new(count, move |number| made_up.partition(number * shards + own));
            let tables = List::new(u64::from(made_up.tables), SyntheticCluster::table);
            // The starter waits until all have let go.
            drop(ready);
            for stream in listener.incoming().flatten() {
                // The other side ends it.
                let _ = answer(stream, peer, &places, &partitions, &tables);
            }
        });
    }
    drop(ready);
    all_ready.iter().for_each(drop);
    Ok(addresses)
}

fn answer(
    mut stream: TcpStream,
    peer: u32,
    places: &[ShardPlace],
    partitions: &List,
    tables: &List,
) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let (mut inbox, mut bytes) = (Inbox::default(), vec![0; 4096]);
    // Until then no question may hold up the other one.
    let mut has_told = false;
    loop {
        let read = stream.read(&mut bytes)?;
        if read == 0 {
            return Ok(());
        }
        let mut out = SendBuf::new();
        let received = inbox.receive(&bytes[..read], |frame| {
            if frame.correlation == frame::SIGN_OF_LIFE {
                let node =
                    DescribeNodeReply { node_id: [1; 16], shards: Vec::new(), protocol_version: 1 };
                let affiliation = Affiliation::Cluster(ClusterIdentity::of(CLUSTER));
                let envelope = Envelope { accepts_offer: true, ..Envelope::EMPTY };
                let reply = IdentityReply { node, affiliation };
                return frame::append_with(&mut out, frame.correlation, &envelope, &reply);
            }
            let Some(request) = frame.message::<ArchivedRoutesRequest>() else { return };
            let list = if request.tables { tables } else { partitions };
            let after = request.after.to_native();
            has_told |= !request.tables && after >= list.count;
            if has_told && after >= list.count {
                std::thread::sleep(PAUSE);
            }
            let entries: Vec<(u64, Vec<u8>)> =
                (after..list.count.min(after + SLICE)).map(|number| (list.entry)(number)).collect();
            let upto = after + entries.len() as u64;
            let changes = entries.iter().map(|(id, record)| RouteChange { id: *id, record });
            let reply = RoutesReply {
                list: 1,
                after,
                upto,
                count: list.count,
                digest: list.digest,
                nodes: 1,
                cluster: CLUSTER.0,
                peer,
                is_all: upto == list.count,
                changes: changes.collect(),
                shards: if request.nodes.to_native() == 0 { places.to_vec() } else { Vec::new() },
            };
            frame::append(&mut out, frame.correlation, &reply);
        });
        received.map_err(io::Error::other)?;
        stream.write_all(&out)?;
    }
}
