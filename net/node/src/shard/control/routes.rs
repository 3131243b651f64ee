//! Publishes routes to MemDS servers: the partitions that this shard leads and, on the system
//! group's leader, the tables.
//!
//! ```text
//!   leadership won or lost ──► checked ──► Journal ──► waiting polls get the changes, in slices
//!   other entries, in turn ──►                     ──► after a second without changes: count and digest
//! ```
//!
//! MemDS servers long-poll with [`forebay_core::message::RoutesRequest`]. The work per turn does
//! not depend on the number of partitions: the shard checks the entries that changed, and
//! periodically a few others, so that a change without an event is found too. The state is created
//! at the first poll, and dropped when polls stop.
//!
//! A change of the access keys or policies also ends the polls for tables. It makes MemDS servers fetch the change.

mod journal;

use core::net::{Ipv4Addr, SocketAddr};

use forebay_core::ids::{GroupId, ShardId, TableId};
use forebay_core::message::{
    ArchivedRoutesRequest, ErrorCode, RouteChange, RoutesReply, ShardPlace,
};
use forebay_core::routing::{KeyRange, PartitionRecord};
use forebay_core::table::{IndexKey, TableRecord};
use forebay_core::time::{Nanos, earliest};
use forebay_storage::store::GroupOrdinal;

use super::{Control, System};
use crate::admin::{ROUTES_PAGE, RouteDescription, RoutesPage};
use crate::cluster::Chosen;
use crate::machine::Effects;
use crate::refusal::Refusal;
use crate::replication::{MemberState, peer_of};
use crate::shard::Caller;
use crate::shard::groups::Groups;
use crate::shard::request::Requests;
use crate::shard::request::dispatch::Outcome;
use journal::Journal;

/// Entries per response, and entries checked per turn: some tens of microseconds of work.
const SLICE: usize = 128;
/// The interval between checks of entries that had no event.
const LOOK_NANOS: u64 = 100 * Nanos::PER_MILLI;
/// A poll gets a response after this long, even without changes.
const ANSWER_NANOS: u64 = Nanos::PER_SECOND;
/// The state is dropped after this long without a poll.
const KEEP_NANOS: u64 = 10 * Nanos::PER_SECOND;
/// The most waiting polls. Each MemDS server has two, and every node of a cluster may run one.
const WAITING_MAX: usize = 1024;
/// The number of a standalone node's list of nodes.
const ALONE: u64 = 1;

/// A poll that waits for changes.
#[derive(Clone, Copy, Debug)]
struct Poll {
    caller: Caller,
    list: u64,
    after: u64,
    nodes: u64,
    tables: bool,
    /// [`System::access_revision`] when it arrived.
    access_revision: Option<[u64; 2]>,
}

/// A published list, and its entries that need a check.
#[derive(Debug)]
struct List {
    journal: Journal,
    touched: Vec<u64>,
    /// The last position that the periodic check reached.
    behind: u64,
    /// Every entry has been checked at least once.
    is_whole: bool,
    look_at: Nanos,
}

impl List {
    fn new(name: u64) -> List {
        List {
            journal: Journal::new(name),
            touched: Vec::new(),
            behind: 0,
            is_whole: false,
            look_at: Nanos(0),
        }
    }

    /// Checks some entries. `after` returns the next position that may have an entry, and `read`
    /// returns its contents. Returns whether more work is ready.
    fn look(
        &mut self,
        now: Nanos,
        after: impl Fn(u64) -> Option<u64>,
        read: impl Fn(u64) -> Option<(u64, Vec<u8>)>,
    ) -> bool {
        let mut left = SLICE;
        let look = |journal: &mut Journal, place| {
            let entry = read(place);
            journal.set(place, entry.as_ref().map(|(id, record)| (*id, &record[..])));
        };
        while left > 0
            && let Some(place) = self.touched.pop()
        {
            look(&mut self.journal, place);
            left -= 1;
        }
        if left == 0 || (self.is_whole && now < self.look_at) {
            return left == 0;
        }
        self.look_at = now + LOOK_NANOS;
        for _ in 0..left {
            // A removed entry has a position only in the journal.
            let places = [after(self.behind), self.journal.place_after(self.behind)];
            let Some(place) = places.into_iter().flatten().min() else {
                (self.behind, self.is_whole) = (0, true);
                return false;
            };
            look(&mut self.journal, place);
            self.behind = place;
        }
        !self.is_whole
    }
}

/// Publishes the shard's routes while any MemDS server polls them.
#[derive(Debug, Default)]
pub(in crate::shard) struct Publisher {
    routes: Option<Box<Routes>>,
}

/// The routes that a shard has published, and the MemDS servers that poll them.
#[derive(Debug)]
struct Routes {
    partitions: List,
    /// The list of tables, and the system group's ballot under which it was built.
    tables: Option<(u64, List)>,
    waiting: Vec<Poll>,
    arrived_at: Nanos,
}

/// A group's position in the list, from 1.
fn place_of(group: GroupOrdinal) -> u64 {
    u64::from(group.0) + 1
}

impl Groups {
    /// Generates a unique id for a list.
    fn name_list(&self) -> u64 {
        let salt = self.now.0.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        (self.context.random_seed.rotate_left(23) ^ salt) | 1
    }

    /// The partition at this position, if this shard leads it. A storage replica that finds no leader publishes it too,
    /// with ballot 0, so that routers can send it eventually consistent reads.
    fn partition_at(&self, place: u64) -> Option<(u64, Vec<u8>)> {
        let group = GroupOrdinal(place as u32 - 1);
        let replication = self.replication.as_deref()?;
        let (id, ballot, members) = replication.lead(group).or_else(|| {
            let replica = replication.replica(group)?;
            // A follower needs a quorum even to suspect its leader.
            let is_silent = |leader| {
                replication.missed_nanos(leader, self.now) > Nanos::PER_SECOND
                    || replication.leader(group, self.now).is_none()
            };
            let is_last = (replica.is_leaderless() || replica.leader_peer().is_some_and(is_silent))
                && replication.topology().is_some()
                && replication.member(group).1 == MemberState::Listed;
            replication.known(group).filter(|_| is_last)
        })?;
        let (table, range, epoch) = match id {
            GroupId::SYSTEM => (TableId(0), KeyRange::ALL, 0),
            _ => self.tables.partition_of(group)?,
        };
        // No request is sent to a learner.
        let (members, addresses) = (members.without_learners(), Vec::new());
        let record = PartitionRecord { table, range, epoch, group: id, ballot, members, addresses };
        Some((id.0, record.to_bare_bytes()))
    }

    /// The cluster, the number of its list of nodes, and every shard, unless `known` is that number.
    pub(in crate::shard) fn shard_places(&self, known: u64) -> ([u8; 16], u64, Vec<ShardPlace>) {
        let topology = self.cluster().and_then(|cluster| cluster.topology());
        let Some(topology) = topology else {
            let here = |port: &u16| SocketAddr::from((Ipv4Addr::UNSPECIFIED, *port));
            let ports = self.context.ports.iter().enumerate().filter(|_| known != ALONE);
            let place =
                |(shard, port)| ShardPlace::new(peer_of(0, ShardId(shard as u16)), here(port));
            return ([0; 16], ALONE, ports.map(place).collect());
        };
        let age = topology.age();
        let nodes = topology.nodes.iter().enumerate().filter(|_| known != age);
        let shards = nodes.flat_map(|(place, node)| {
            let shards = node.native.iter().enumerate();
            shards
                .map(move |(shard, at)| ShardPlace::new(peer_of(place, ShardId(shard as u16)), *at))
        });
        (topology.cluster_id, age, shards.collect())
    }
}

impl System {
    /// Whether this shard knows all tables.
    fn lists_tables(&self, groups: &Groups) -> Result<(), Refusal> {
        if self.leads_tables(groups).is_some() {
            return Ok(());
        }
        let words = "this shard does not lead the system group, or has not loaded the tables yet";
        Err(Refusal::constant(ErrorCode::NotLeader, words).retry_after(50 * Nanos::PER_MILLI))
    }

    /// This shard's ballot as the system group's leader, once it has loaded all tables.
    fn leads_tables(&self, groups: &Groups) -> Option<u64> {
        let (group, replication) = (self.group?, groups.replication.as_deref()?);
        let lead = self.leader().filter(|_| replication.leads(group))?;
        Some(lead.ballot.0)
    }

    /// The revisions of the access list and of the list of keys, on the system group's leader.
    fn access_revision(&self) -> Option<[u64; 2]> {
        let credentials = &self.leader()?.credentials;
        Some([credentials.access().revision(), credentials.access_keys().revision])
    }

    fn table_at(&self, place: u64) -> Option<(u64, Vec<u8>)> {
        let lead = self.leader().filter(|lead| !lead.catalog.is_closed(TableId(place)))?;
        let record =
            lead.catalog.table(TableId(place)).filter(|it| !lead.catalog.is_retired(it.id))?;
        // `founded` is internal to the shards, so MemDS does not get it.
        let record = TableRecord { founded: false, ..record.clone() };
        let settings = lead.catalog.settings(record.id)?;
        let item = match &settings.derived {
            Some(derived) => derived.add_to(record.to_item()),
            None => IndexKey::add_all(&settings.features.indexes, record.to_item()),
        };
        Some((place, item.to_bytes().expect("a table's item is far smaller than items may be")))
    }
}

impl Publisher {
    /// Queues a MemDS server's poll. The response is sent at the end of a turn.
    pub(in crate::shard) fn handle_routes(
        &mut self,
        system: &System,
        groups: &Groups,
        caller: Caller,
        request: &ArchivedRoutesRequest,
    ) -> Result<Outcome, Refusal> {
        if request.tables {
            system.lists_tables(groups)?;
        }
        let name = groups.name_list();
        let routes = self.routes.get_or_insert_with(|| {
            Box::new(Routes {
                partitions: List::new(name),
                tables: None,
                waiting: Vec::new(),
                arrived_at: caller.arrived_at,
            })
        });
        let poll = Poll {
            caller,
            list: request.list.to_native(),
            after: request.after.to_native(),
            nodes: request.nodes.to_native(),
            tables: request.tables,
            access_revision: system.access_revision(),
        };
        let same = |other: &Poll| (other.caller.conn, other.tables) == (caller.conn, poll.tables);
        if routes.waiting.iter().any(same) || routes.waiting.len() >= WAITING_MAX {
            let words = "too many route polls are waiting; the limit is one per connection and list, and \
                 1024 in total";
            return Err(Refusal::constant(ErrorCode::Overloaded, words).retry_after(ANSWER_NANOS));
        }
        routes.arrived_at = caller.arrived_at;
        routes.waiting.push(poll);
        Ok(Outcome::Done)
    }

    /// Notes that a member on this shard has won or lost leadership.
    pub(in crate::shard) fn leadership_changed(&mut self, group: GroupOrdinal) {
        if let Some(routes) = self.routes.as_deref_mut() {
            routes.partitions.touched.push(place_of(group));
        }
    }

    /// Notes that an item of the system group was chosen.
    pub(super) fn table_changed(&mut self, chosen: Chosen) {
        let tables = self.routes.as_deref_mut().and_then(|routes| routes.tables.as_mut());
        if let Some((_, tables)) = tables
            && let Chosen::Creating(table)
            | Chosen::Active(table)
            | Chosen::Opened(table)
            | Chosen::Capacity(table)
            | Chosen::Deleting(table)
            | Chosen::Retired(table)
            | Chosen::Deleted(table) = chosen
        {
            tables.touched.push(table.0);
        }
    }

    /// Checks the entries that may have changed, and responds to waiting polls.
    pub(in crate::shard) fn publish_routes(
        &mut self,
        system: &System,
        groups: &Groups,
        requests: &mut Requests,
        now: Nanos,
        fx: &mut Effects,
    ) {
        let Some(mut routes) = self.routes.take() else { return };
        if routes.waiting.is_empty() && now.since(routes.arrived_at) >= KEEP_NANOS {
            return;
        }
        let places = groups.replication.as_deref().map_or(0, |known| u64::from(known.places()));
        let next = |behind| (behind < places).then_some(behind + 1);
        fx.run_again |= routes.partitions.look(now, next, |place| groups.partition_at(place));
        let lead = system.leads_tables(groups);
        if routes.tables.as_ref().map(|(ballot, _)| *ballot) != lead {
            routes.tables = lead.map(|ballot| (ballot, List::new(groups.name_list())));
        }
        if let (Some((_, tables)), Some(lead)) = (&mut routes.tables, system.leader()) {
            let next = |behind| lead.catalog.after(TableId(behind)).map(|table| table.0);
            fx.run_again |= tables.look(now, next, |place| system.table_at(place));
        }
        let mut waiting = std::mem::take(&mut routes.waiting);
        waiting
            .retain(|poll| !Self::answer_routes(system, groups, requests, &mut routes, poll, now));
        let due = waiting.iter().map(|poll| poll.caller.arrived_at + ANSWER_NANOS).min();
        // Heartbeats usually provide a turn before that.
        let look_at = routes.partitions.look_at + LOOK_NANOS;
        fx.wake_at = earliest([fx.wake_at, due, Some(look_at)]);
        routes.waiting = waiting;
        self.routes = Some(routes);
    }

    /// Responds to a poll if there are changes or it has timed out. Returns whether it responded.
    fn answer_routes(
        system: &System,
        groups: &Groups,
        requests: &mut Requests,
        routes: &mut Routes,
        poll: &Poll,
        now: Nanos,
    ) -> bool {
        let caller = poll.caller;
        let list = match (poll.tables, &mut routes.tables) {
            (false, _) => &mut routes.partitions,
            (true, Some((_, tables))) => tables,
            (true, None) => {
                let refused = system.lists_tables(groups).expect_err("it has none");
                requests.refuse(caller, &refused);
                return true;
            }
        };
        let after = list.journal.resume(poll.list, poll.after);
        let is_news = poll.list != list.journal.list
            || after < list.journal.last
            || (poll.tables && poll.access_revision != system.access_revision());
        if !list.is_whole || !(is_news || now >= caller.arrived_at + ANSWER_NANOS) {
            return false;
        }
        let (mut upto, mut changes) = (after, Vec::new());
        let slice: Vec<_> = list.journal.after(after).take(SLICE).collect();
        for (change, place, id, is_there) in slice {
            upto = change;
            if !is_there {
                changes.push((id, Vec::new()));
                continue;
            }
            let entry =
                if poll.tables { system.table_at(place) } else { groups.partition_at(place) };
            let last = list.journal.last;
            list.journal.set(place, entry.as_ref().map(|(id, record)| (*id, &record[..])));
            // A change that has just happened is sent with the next response.
            changes.extend(entry.filter(|_| list.journal.last == last));
        }
        let is_all = list.journal.after(upto).next().is_none();
        let (cluster, nodes, shards) = groups.shard_places(poll.nodes);
        let reply = RoutesReply {
            list: list.journal.list,
            after,
            upto: if is_all { list.journal.last } else { upto },
            count: list.journal.len() as u64,
            digest: list.journal.digest,
            nodes,
            cluster,
            peer: groups.me().0,
            is_all,
            changes: changes.iter().map(|(id, record)| RouteChange { id: *id, record }).collect(),
            shards,
        };
        requests.connections.reply(caller.conn, caller.correlation, &reply);
        // A long poll's waiting time is not latency.
        groups.context.metrics.replies[0].add(1);
        true
    }
}

impl Control {
    /// One page of the routes that this shard leads, for operators.
    pub(super) fn describe_routes(
        &self,
        groups: &Groups,
        table: Option<&str>,
        behind: Option<&str>,
    ) -> RoutesPage {
        let places = groups.replication.as_deref().map_or(0, |known| u64::from(known.places()));
        let from = behind.and_then(|behind| behind.parse().ok()).unwrap_or(0_u64).min(places);
        let upto = places.min(from + ROUTES_PAGE as u64);
        let me = SocketAddr::from((
            Ipv4Addr::UNSPECIFIED,
            groups.context.ports[usize::from(groups.context.shard.0)],
        ));
        let native = groups.cluster().and_then(|cluster| cluster.topology()?.native(groups.me()));
        let describe = |place: u64| {
            let group = GroupOrdinal(place as u32 - 1);
            let name = groups.tables.name_of(group);
            let (_, record) = groups
                .partition_at(place)
                .filter(|_| groups.leads(group) && (table.is_none() || name == table))?;
            let record = PartitionRecord::from_bare_bytes(&record)?;
            let figures = groups.store.groups.stats(group);
            let route = RouteDescription::of(&record, name.map(str::to_owned), native.or(Some(me)));
            Some(RouteDescription {
                items: Some(figures.items),
                bytes: Some(figures.bytes),
                split: self.describe_split(groups, group),
                ..route
            })
        };
        let routes = (from + 1..=upto).filter_map(describe).collect();
        RoutesPage { complete: None, routes, next: (upto < places).then(|| upto.to_string()) }
    }
}
