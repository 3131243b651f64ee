//! Capacity units on this shard: counted for every table, limited where a table's capacity says so.
//!
//! ```text
//!   frame ─► enter ─► parked, stalled, run again … ─► item read, entry proposed ─► settle
//!              └► "TableReadProvisionedThroughputExceeded: …, come back in 12 ms"
//! ```
//!
//! What decides is [`forebay_core::admission`]. A request enters once, when its frame arrives, with the step that
//! each of its items costs at least: it is located for that before it is handled, but only while some table here has
//! a limit. What its items come to beyond the step is settled where they are read or written.
//!
//! The old item's size is known for nothing where it lies in the overlay or in a cached page. A plain Put reads no
//! page for it, and is charged by the new item then.

use std::collections::BTreeMap;

use forebay_core::admission::{
    Admission, Capacity, Caps, Cause, Entry, Operation, Throttle, Units,
};
use forebay_core::ids::TableId;
use forebay_core::item::ItemRef;
use forebay_core::key::KeyRef;
use forebay_core::liveness::Peer;
use forebay_core::message::{
    ArchivedBatchGetRequest, ArchivedBatchWriteRequest, ArchivedDeleteRequest, ArchivedEventual,
    ArchivedGetRequest, ArchivedGrantsRequest, ArchivedPutRequest, ArchivedQueryRequest,
    ArchivedScanRequest, ArchivedUpdateRequest, BatchGetRequest, ErrorCode, GetRequest,
    GrantsReply, Kind, QueryRequest, ScanRequest,
};
use forebay_core::routing::{KeyRange, Separator};
use forebay_core::time::Nanos;
use forebay_storage::store::{GroupOrdinal, Read};

use super::Caller;
use super::groups::Groups;
use super::hot::Hot;
use super::items::Items;
use super::refusal::Refusal;
use super::request::{Outcome, message};
use super::requests::Requests;
use super::sample::Sample;
use crate::replication::Replication;

/// Between two looks at which partitions are led here.
const LOOK_NANOS: u64 = Nanos::PER_SECOND / 4;

/// See the module's docs.
#[derive(Debug)]
pub(super) struct Metering {
    pub(super) admission: Admission,
    /// What the leader of the system group has told: tables' capacity, and how many partitions they have.
    told: BTreeMap<TableId, (Capacity, u64)>,
    look_at: Nanos,
    pub(super) sample: Sample,
    pub(super) hot: Hot,
}

impl Metering {
    pub(super) fn new(now: Nanos) -> Metering {
        let (admission, sample) = (Admission::new(Caps::default(), now), Sample::new(now));
        Metering { admission, told: BTreeMap::new(), look_at: now, sample, hot: Hot::default() }
    }

    /// An item of so many bytes was read, or as many as have that together.
    #[inline]
    pub(super) fn read(
        &mut self,
        group: GroupOrdinal,
        size_bytes: usize,
        is_strong: bool,
    ) -> Units {
        let (whole, least) = match is_strong {
            true => (Units::strong_read(size_bytes), Units::strong_read(0)),
            false => (Units::eventual_read(size_bytes), Units::eventual_read(0)),
        };
        self.admission.settle(group.0, Operation::Read, whole, least);
        whole
    }

    /// An item was written, or one was looked at for a condition that does not hold.
    #[inline]
    pub(super) fn wrote(
        &mut self,
        group: GroupOrdinal,
        old_bytes: usize,
        new_bytes: usize,
    ) -> Units {
        let whole = Units::write(old_bytes, new_bytes);
        self.admission.settle(group.0, Operation::Write, whole, Units::write(0, 0));
        whole
    }
}

/// The partition that a request about data is for.
#[derive(Clone, Copy, Debug)]
pub(super) struct Part {
    pub(super) table: TableId,
    pub(super) group: GroupOrdinal,
}

/// What a request is to be charged for before it is handled.
struct Asked {
    part: Part,
    operation: Operation,
    items: usize,
    /// Of the item that is put, if it is one.
    new_bytes: usize,
    /// Otherwise any member answers it, at half the price.
    needs_leader: bool,
}

impl Asked {
    fn least(&self) -> Units {
        let each = match (self.operation, self.needs_leader) {
            (Operation::Write, _) => Units::write(0, 0),
            (Operation::Read, true) => Units::strong_read(0),
            (Operation::Read, false) => Units::eventual_read(0),
        };
        Units { halves: each.halves * self.items as u64 }
    }
}

fn reads(part: Part, items: usize, needs_leader: bool) -> Asked {
    Asked { part, operation: Operation::Read, items, new_bytes: 0, needs_leader }
}

fn writes(part: Part, items: usize) -> Asked {
    Asked { part, operation: Operation::Write, items, new_bytes: 0, needs_leader: true }
}

impl Metering {
    /// Whether requests are to be looked at when they enter.
    #[inline]
    pub(super) fn looks_at_requests(&self) -> bool {
        self.admission.is_metered() || self.hot.is_watching()
    }

    /// Whether a member of the group is on a shard that has no room for more than is due.
    fn has_crowded_member(&self, groups: &Groups, group: GroupOrdinal) -> bool {
        let crowded = self.admission.crowded(groups.now);
        let is_crowded = |members: &Replication| {
            members.members_of(group).any(|member| crowded.contains(&member.peer))
        };
        !crowded.is_empty() && groups.replication.as_deref().is_some_and(is_crowded)
    }

    fn throttled(&mut self, groups: &Groups, group: GroupOrdinal, throttle: &Throttle) -> Refusal {
        let Throttle { cause, operation, limit, retry_after_nanos } = *throttle;
        let table = groups.tables.name_of(group).unwrap_or_default();
        let units = match operation {
            Operation::Read => "read units",
            Operation::Write => "write units",
        };
        let name = cause.name(operation);
        let range = groups.tables.partition_of(group).map_or(KeyRange::ALL, |(_, range, _)| range);
        let border = |at: Option<&Separator>, none: &str| match at {
            Some(at) if !at.as_bytes().is_empty() => format!("{at:?}"),
            _ => none.to_owned(),
        };
        let (first, end) =
            (border(Some(range.first()), "the first key"), border(range.end(), "the last key"));
        let limit = match cause {
            Cause::Provisioned => format!(
                "table {table} has {limit} {units} a second; this was for its keys from {first} to {end}"
            ),
            Cause::KeyRange => format!(
                "the partition of table {table} from {first} to {end} gives {limit} {units} a second"
            ),
        };
        let hottest = self.hottest_key(groups, group).map_or_else(String::new, |(key, percent)| {
            format!("; {percent} of 100 requests there are for key {key}")
        });
        let millis = retry_after_nanos.div_ceil(Nanos::PER_MILLI);
        let words = format!("{name}: {limit}{hottest}; come back in {millis} ms");
        Refusal::new(ErrorCode::Overloaded, words).retry_after(retry_after_nanos)
    }

    /// The leader of the system group says how much of a table may be used.
    pub(super) fn capacity_told(
        &mut self,
        groups: &Groups,
        table: TableId,
        capacity: Capacity,
        partitions: u64,
    ) {
        if capacity == Capacity::Unmetered {
            self.told.remove(&table);
        } else {
            self.told.insert(table, (capacity, partitions));
        }
        self.apply_capacity(groups, table, capacity, partitions);
    }

    fn apply_capacity(
        &mut self,
        groups: &Groups,
        table: TableId,
        capacity: Capacity,
        partitions: u64,
    ) {
        let here = groups.tables.get(table.0).ok();
        let here = here.into_iter().flat_map(|table| table.partitions().map(|(group, _)| group));
        // Where a node stands alone, the halves of a partition stay on its shard, and are told of as one.
        let is_upper = |group| groups.store.lineage(group).is_some_and(|it| it.origin().is_some());
        let here = here.filter(|group| groups.is_clustered() || !is_upper(*group));
        let (mut held, mut led) = (0, 0);
        for group in here {
            held += 1;
            led += u64::from(groups.leads(group));
        }
        // Any of three replicas may answer eventual reads.
        let parts = [(held.max(3 * led), 3 * partitions), (led, partitions)];
        self.admission.set_capacity(table, capacity, parts, groups.now);
    }

    /// Leads come and go: so do the parts of tables' capacity that belong to them.
    pub(super) fn look_at_capacities(&mut self, groups: &Groups, requests: &mut Requests) {
        if let Some(drawn) = self.sample.end_second(groups.now) {
            self.admission.end_second();
            self.watch_hot(groups, &drawn);
            self.sample.reuse(drawn);
            self.publish_heat(groups);
            let active = self.admission.active().map(GroupOrdinal);
            let mut tables = active.filter_map(|group| groups.tables.table_of(group));
            let first = tables.next();
            let is_shared = tables.any(|table| Some(table) != first);
            requests.fair.set_shared(is_shared);
        }
        if self.told.is_empty() || groups.now < self.look_at {
            return;
        }
        self.look_at = groups.now + LOOK_NANOS;
        for (table, (capacity, partitions)) in self.told.clone() {
            match groups.tables.get(table.0) {
                Ok(_) => self.apply_capacity(groups, table, capacity, partitions),
                // It is deleted, or has moved away.
                Err(_) => self.capacity_told(groups, table, Capacity::Unmetered, 0),
            }
        }
    }

    /// A GAC server says what this shard may spend, and asks what is wanted.
    pub(super) fn grants_asked(
        &mut self,
        groups: &Groups,
        requests: &mut Requests,
        caller: Caller,
        request: &ArchivedGrantsRequest,
    ) -> Result<Outcome, Refusal> {
        if !requests.connections.takes_commands(caller.conn) {
            let words =
                "tables' capacity is divided by GAC servers, which show a node's certificate";
            return Err(Refusal::constant(ErrorCode::AccessDenied, words));
        }
        let server = request.server.to_native();
        for grant in request.grants.iter() {
            self.admission.hear(server, &grant.to_grant(), groups.now);
        }
        let crowded = request.crowded.iter().map(|peer| Peer(peer.to_native()));
        self.admission.hear_crowded(crowded, groups.now);
        let reports = self.admission.reports(groups.now);
        let has_room = self.admission.has_room(groups.now);
        let (cluster, nodes, shards) = groups.shard_places(request.nodes.to_native());
        let reports = reports.iter().map(Into::into).collect();
        let reply = GrantsReply { cluster, nodes, peer: groups.me().0, reports, shards, has_room };
        requests.connections.reply(caller.conn, caller.correlation, &reply);
        requests.answered(caller);
        Ok(Outcome::Done)
    }
}

impl Items {
    /// What a request comes to, as far as that is at hand, in halves of a unit. Leaves the key in `self.key`.
    fn cost_of(&self, groups: &Groups, asked: &Asked) -> u64 {
        let Asked { part, operation, items, new_bytes, needs_leader } = *asked;
        // A scan begins at a hash, and at no item.
        if items != 1 || KeyRef::validate(self.key.as_bytes()).is_err() {
            return asked.least().halves;
        }
        let bytes = self.bytes_at_hand(groups, part.group);
        let units = match (operation, needs_leader) {
            (Operation::Write, _) => Units::write(bytes, new_bytes),
            (Operation::Read, true) => Units::strong_read(bytes),
            (Operation::Read, false) => Units::eventual_read(bytes),
        };
        units.halves
    }

    /// Lets a request in, as far as its table's capacity goes. What it is for, if that was looked at.
    pub(super) fn enter(
        &mut self,
        groups: &Groups,
        caller: Caller,
        payload: &[u8],
    ) -> Result<Option<Part>, Refusal> {
        let is_drawn = self.metering.sample.draws();
        if !is_drawn && !self.metering.admission.is_metered() {
            return Ok(None);
        }
        // What cannot be located, or is led elsewhere, is refused by whoever handles it.
        let Some(asked) = self.asked(groups, caller, payload) else { return Ok(None) };
        let Asked { part, operation, needs_leader, .. } = asked;
        let Part { table, group } = part;
        let leads = groups.leads(group);
        if needs_leader && !leads {
            return Ok(Some(part));
        }
        let cost = is_drawn.then(|| self.cost_of(groups, &asked));
        let key = self.key.as_bytes();
        let hash = key.first_chunk().map_or(0, |hash| u64::from_be_bytes(*hash));
        let who = (hash >> 32) as u32 ^ hash as u32 ^ caller.conn.slot.wrapping_mul(0x9e37_79b9);
        let others_have_room =
            operation == Operation::Read || !self.metering.has_crowded_member(groups, group);
        let least = asked.least();
        let entry = Entry { table, group: group.0, operation, least, others_have_room, who };
        let entered = self.metering.admission.enter(&entry, groups.now);
        if let Some(cost) = cost {
            let cost = if entered.is_ok() { cost } else { 0 };
            self.metering.sample.take(group, key, cost);
        }
        entered
            .map(|_| Some(part))
            .map_err(|throttle| self.metering.throttled(groups, group, &throttle))
    }

    /// What a request about data is for, if that is here.
    pub(super) fn part_asked(
        &mut self,
        groups: &Groups,
        caller: Caller,
        payload: &[u8],
    ) -> Option<Part> {
        self.asked(groups, caller, payload).map(|asked| asked.part)
    }

    /// Which partition the request is for, and what it asks of it. Leaves its key in `self.key`.
    fn asked(&mut self, groups: &Groups, caller: Caller, payload: &[u8]) -> Option<Asked> {
        match caller.kind {
            Kind::Put => {
                let put = message::<ArchivedPutRequest<'_>>(payload).ok()?;
                let table = put.table.to_native();
                let new_bytes = put.item.len();
                let asked = |part| Asked { new_bytes, ..writes(part, 1) };
                self.find_item(groups, table, &put.item).map(asked)
            }
            Kind::Delete => {
                let delete = message::<ArchivedDeleteRequest<'_>>(payload).ok()?;
                let table = delete.table.to_native();
                self.find_key(groups, table, &delete.key).map(|part| writes(part, 1))
            }
            Kind::Update => {
                let update = message::<ArchivedUpdateRequest<'_>>(payload).ok()?;
                let table = update.table.to_native();
                self.find_key(groups, table, &update.key).map(|part| writes(part, 1))
            }
            Kind::BatchWrite => {
                let batch = message::<ArchivedBatchWriteRequest<'_>>(payload).ok()?;
                let (first, table) = (batch.operations.first()?, batch.table.to_native());
                let part = match first.delete {
                    true => self.find_key(groups, table, &first.bytes),
                    false => self.find_item(groups, table, &first.bytes),
                };
                part.map(|part| writes(part, batch.operations.len()))
            }
            _ if caller.eventual => self.asked_eventually(groups, caller.kind, payload),
            Kind::Get => {
                let get = message::<ArchivedGetRequest<'_>>(payload).ok()?;
                self.asked_item(groups, get, get.consistent)
            }
            Kind::BatchGet => {
                let batch = message::<ArchivedBatchGetRequest<'_>>(payload).ok()?;
                self.asked_items(groups, batch, true)
            }
            Kind::Query => {
                let query = message::<ArchivedQueryRequest<'_>>(payload).ok()?;
                self.asked_query(groups, query, query.consistent)
            }
            Kind::Scan => {
                self.asked_scan(groups, message::<ArchivedScanRequest<'_>>(payload).ok()?, true)
            }
            _ => None,
        }
    }

    /// The same of reads that any storage replica may answer.
    fn asked_eventually(&mut self, groups: &Groups, kind: Kind, payload: &[u8]) -> Option<Asked> {
        match kind {
            Kind::Get => {
                let asked = message::<ArchivedEventual<GetRequest<'_>>>(payload).ok()?;
                self.asked_item(groups, &asked.read, false)
            }
            Kind::BatchGet => {
                let asked = message::<ArchivedEventual<BatchGetRequest<'_>>>(payload).ok()?;
                self.asked_items(groups, &asked.read, false)
            }
            Kind::Query => {
                let asked = message::<ArchivedEventual<QueryRequest<'_>>>(payload).ok()?;
                self.asked_query(groups, &asked.read, false)
            }
            Kind::Scan => {
                let asked = message::<ArchivedEventual<ScanRequest<'_>>>(payload).ok()?;
                self.asked_scan(groups, &asked.read, false)
            }
            _ => None,
        }
    }

    fn asked_item(
        &mut self,
        groups: &Groups,
        get: &ArchivedGetRequest<'_>,
        is_strong: bool,
    ) -> Option<Asked> {
        let table = get.table.to_native();
        self.find_key(groups, table, &get.key).map(|part| reads(part, 1, is_strong))
    }

    fn asked_items(
        &mut self,
        groups: &Groups,
        batch: &ArchivedBatchGetRequest<'_>,
        is_strong: bool,
    ) -> Option<Asked> {
        let (table, items) = (batch.table.to_native(), batch.keys.len());
        self.find_key(groups, table, batch.keys.first()?).map(|part| reads(part, items, is_strong))
    }

    fn asked_query(
        &mut self,
        groups: &Groups,
        query: &ArchivedQueryRequest<'_>,
        is_strong: bool,
    ) -> Option<Asked> {
        let table = query.table.to_native();
        let seed = &groups.tables.get(table).ok()?.description.hash_seed;
        self.key.set_partition(seed, &query.partition_key).ok()?;
        self.find(groups, table).map(|part| reads(part, 1, is_strong))
    }

    fn asked_scan(
        &mut self,
        groups: &Groups,
        scan: &ArchivedScanRequest<'_>,
        is_strong: bool,
    ) -> Option<Asked> {
        let table = scan.table.to_native();
        match scan.resume.as_ref() {
            Some(key) => self.key.set_encoded(key.get()),
            None => self.key.set_hash_bound(scan.hash_first.to_native()),
        }
        self.find(groups, table).map(|part| reads(part, 1, is_strong))
    }

    fn find_key(&mut self, groups: &Groups, table: u64, key: &[u8]) -> Option<Part> {
        let description = &groups.tables.get(table).ok()?.description;
        let (seed, key) = (&description.hash_seed, ItemRef::validate(key).ok()?);
        description.schema.extract_from_key(seed, key, &mut self.key).ok()?;
        self.find(groups, table)
    }

    fn find_item(&mut self, groups: &Groups, table: u64, item: &[u8]) -> Option<Part> {
        let description = &groups.tables.get(table).ok()?.description;
        let (seed, item) = (&description.hash_seed, ItemRef::validate_new(item).ok()?);
        description.schema.extract_from_item(seed, item, &mut self.key).ok()?;
        self.find(groups, table)
    }

    /// The partition that `self.key` belongs to.
    fn find(&self, groups: &Groups, table: u64) -> Option<Part> {
        let known = groups.tables.get(table).ok()?;
        let group = known.group_for(&groups.store, self.key.as_bytes(), 0).ok()?;
        Some(Part { table: TableId(table), group })
    }

    /// The size of the item under `self.key`, if a table's capacity or the caller makes it matter and it is at hand.
    #[inline]
    pub(super) fn old_bytes(&self, groups: &Groups, caller: Caller, group: GroupOrdinal) -> usize {
        if !self.metering.admission.is_metered() && !caller.says_consumed {
            return 0;
        }
        self.bytes_at_hand(groups, group)
    }

    fn bytes_at_hand(&self, groups: &Groups, group: GroupOrdinal) -> usize {
        match groups.store.get(group, self.key.as_bytes()) {
            Read::Item(item) => ItemRef::trusted(item).size_bytes(),
            Read::Absent | Read::Wait(_) | Read::Damaged => 0,
        }
    }
}
