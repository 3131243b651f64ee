//! Finds the leaders of partitions, and sends rows and keys to them.
//!
//! When a route is missing, the client searches for it by asking every shard which partitions of that table it leads.
//! Neither throttling nor a redirect causes such a search: the client keeps its route when it is throttled, and follows
//! a redirect directly.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use forebay_archive::Runtime;
use forebay_core::derived::Row;
use forebay_core::ids::GroupId;
use forebay_core::message::transact::{Failure, TransactRequest};
use forebay_core::message::{
    ChangeReply, ChangeRequest, ErrorCode, GlobalRequest, JournalPage, PartitionRequest,
    list_queues,
};
use forebay_core::table::from_json;
use forebay_core::transaction::Response;
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;

use crate::runtime::cluster::{Partition, Transport};
use crate::runtime::routing::Members;
use crate::runtime::scheduler::{Job, JobSpec, Scheduler};
use crate::runtime::{CallError, ClusterError, Reply, Request};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for another region, whose link may be slow and have many batches queued.
const REMOTE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long to pause before a retry, after a partition has moved, has split, or has throttled a request.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// The most rows in one request.
const ROWS_MAX: usize = 512;
const ROWS_MIN: usize = 128;
/// The approximate maximum size of the rows in one request.
const BYTES_MAX: usize = 1 << 20;
/// The number of consecutive failures after which an operation gives up. The caller can then read the table's
/// configuration again, which may have changed.
const ATTEMPTS_MAX: u32 = 8;

pub(crate) type Result<T> = std::result::Result<T, ClusterError>;

/// A list of rows, each as its encoded key and its value.
pub(crate) type Rows = Vec<(Vec<u8>, Vec<u8>)>;

/// The cached partitions, by table id and first key. A split leaves the parent's first key unchanged, so the parent's
/// new route replaces its old one.
type Routes = BTreeMap<(u64, Vec<u8>), Rc<Partition>>;

/// A row that was read from a partition. If the row does not exist, `value` is empty.
pub(crate) struct Fetched {
    pub(crate) value: Vec<u8>,
    /// The timestamp of the last change that the partition had applied when the row was read. See
    /// [`ChangeReply::version`].
    pub(crate) version: u64,
    pub(crate) partition: Rc<Partition>,
}

/// The position at which a scan of a table continues.
#[derive(Default)]
pub(crate) struct Walk {
    /// A key in the next partition to read.
    at: Vec<u8>,
    /// The last key that was read.
    after: Vec<u8>,
}

impl Walk {
    /// Starts a table scan at the first key after `key`.
    pub(crate) fn after(key: &[u8]) -> Walk {
        Walk { at: key.to_vec(), after: key.to_vec() }
    }

    /// Starts a table scan that includes `key`, and continues with the keys after it.
    pub(crate) fn starting_at(key: &[u8]) -> Walk {
        let after = match key.split_last() {
            Some((last @ 1.., rest)) => [rest, &[last - 1], &[u8::MAX; 8]].concat(),
            Some((_, rest)) => rest.to_vec(),
            None => Vec::new(),
        };
        Walk { at: key.to_vec(), after }
    }

    /// The first key that the scan has not read yet.
    pub(crate) fn first_unread(&self) -> Vec<u8> {
        if self.at == self.after { [&self.at[..], &[0]].concat() } else { self.at.clone() }
    }

    /// Advances the scan past `slice`, a page of rows that was read from `partition`. Returns the next position, or
    /// None at the end of the table. Also removes two kinds of rows from `slice`. The first kind lies outside the key
    /// range of `partition`, and can occur while a split is proposed. The second kind lies before the scan's position,
    /// and can occur if that split is then abandoned, because the next page then begins too early.
    fn pass(self, partition: &Partition, slice: &mut ChangeReply) -> Option<Walk> {
        let last = slice.next.take();
        // The partition has split, and the half that responded no longer contains the scan's position. Discard the
        // rows, and read from the same position again.
        if !partition.contains(&self.at) {
            slice.rows.clear();
            return Some(self);
        }
        slice.rows.retain(|(key, _)| *key >= self.at && partition.contains(key));
        match last.filter(|last| partition.contains(last)) {
            Some(after) => Some(Walk { at: self.at.max(after.clone()), after }),
            None => partition.end.clone().map(|at| Walk { at, after: self.after }),
        }
    }
}

/// A service's client of one cluster, with its cached routes.
pub(crate) struct Client {
    pub(crate) cluster: Rc<dyn Transport>,
    pub(crate) runtime: Rc<dyn Runtime>,
    pub(crate) scheduler: Scheduler,
    routes: RefCell<Routes>,
    /// The cached address of each group's leader, for requests that name a group by its id instead of by a table and a
    /// key.
    pub(super) leaders: RefCell<BTreeMap<GroupId, SocketAddr>>,
    /// The index of the shard that is asked first in the next search for a group's leader, when `leaders` does not have
    /// it.
    pub(super) turn: Cell<usize>,
    pub(super) timeout: Duration,
    /// When each shard last sent a response that took more than half of the timeout.
    pub(super) slow_at: RefCell<BTreeMap<SocketAddr, Duration>>,
    /// When a request to each table was last throttled, redirected or failed.
    impeded_at: RefCell<BTreeMap<u64, Duration>>,
}

impl Client {
    pub(crate) fn new(cluster: Rc<dyn Transport>, runtime: Rc<dyn Runtime>) -> Client {
        let (routes, leaders, turn, slow_at, impeded_at) = Default::default();
        let scheduler = cluster.scheduler();
        Client {
            cluster,
            runtime,
            scheduler,
            routes,
            leaders,
            turn,
            slow_at,
            impeded_at,
            timeout: REQUEST_TIMEOUT,
        }
    }

    /// Returns this client, changed to wait up to `timeout` for each response.
    pub(crate) fn with_timeout(self, timeout: Duration) -> Client {
        Client { timeout, ..self }
    }

    /// Adds a job to the node's scheduler.
    pub(crate) fn job(&self, spec: JobSpec) -> Job {
        self.scheduler.job(&self.runtime, spec)
    }

    /// Creates a client for the cluster of another region, which is reached through the transport `region`.
    pub(crate) fn remote(&self, region: Rc<dyn Transport>) -> Client {
        Client::new(region, Rc::clone(&self.runtime)).with_timeout(REMOTE_TIMEOUT)
    }

    pub(crate) async fn call(
        &self,
        shard: SocketAddr,
        request: ChangeRequest,
    ) -> Result<ChangeReply> {
        match self.call_shard(shard, Request::Change(&request)).await? {
            Reply::Change(reply) => Ok(reply),
            _ => Err(CallError::unexpected(shard).into()),
        }
    }

    /// Reads a page of a shard's *journal*, which lists what has recently changed on that shard. `request` has the
    /// cursor from which to read.
    pub(crate) async fn read_journal(
        &self,
        shard: SocketAddr,
        request: ChangeRequest,
    ) -> std::result::Result<(JournalPage, ChangeReply), CallError> {
        let Reply::Change(reply) = self.call_shard(shard, Request::Change(&request)).await? else {
            return Err(CallError::unexpected(shard));
        };
        let page = reply.records.first().and_then(|json| from_json(json));
        Ok((page.ok_or_else(|| CallError::unexpected(shard))?, reply))
    }

    /// Sends a shard one request of the protocol that completes or aborts an interrupted transaction. If the shard
    /// responds with an error, the result has the shard's error code. A failure without a code is reported as
    /// `LeadershipLost`, which means that the outcome is unknown.
    pub(crate) async fn transact(&self, shard: SocketAddr, request: TransactRequest) -> Response {
        let error = match self.call_shard(shard, Request::Transact(&request)).await {
            Ok(Reply::Transact(reply)) => return Ok(reply),
            Ok(_) => CallError::unexpected(shard),
            Err(error) => error,
        };
        Err(Failure::new(error.code.unwrap_or(ErrorCode::LeadershipLost), error.message))
    }

    /// Sends a request to a partition. Returns the reply, and the partition's current state.
    pub(crate) async fn ask(
        &self,
        partition: &Partition,
        request: PartitionRequest,
    ) -> Result<(ChangeReply, Partition)> {
        let mut reply =
            self.call(partition.shard, ChangeRequest::Partition(partition.group, request)).await?;
        let now = reply.partitions.pop().ok_or(ClusterError::Stale)?;
        let now = Partition::new(partition.shard, now).numbered(reply.generation);
        Ok((reply, now))
    }

    /// Lists the partitions of these tables that `shard` leads. If `tables` is empty, lists all partitions that the
    /// shard leads and that have a change queue (the part of the change log that indexes, streams and other regions
    /// read).
    pub(crate) async fn list(&self, shard: SocketAddr, tables: Vec<u64>) -> Result<Vec<Partition>> {
        let listed = list_queues(tables, |request| self.call(shard, request)).await?;
        Ok(listed.into_iter().map(|it| Partition::new(shard, it)).collect())
    }

    /// Asks all shards concurrently which partitions of these tables they lead. Returns as soon as `suffices` accepts
    /// the partitions found so far, or once every shard has responded or failed. A dead node thus delays only the
    /// callers that need its partitions.
    pub(crate) async fn survey(
        &self,
        tables: &[u64],
        suffices: impl Fn(&[Partition]) -> bool,
    ) -> Vec<Partition> {
        let lists =
            self.cluster.all_shards().into_iter().map(|shard| self.list(shard, tables.to_vec()));
        let (mut lists, mut found) = (lists.collect::<FuturesUnordered<_>>(), Vec::new());
        while !suffices(&found)
            && let Some(list) = lists.next().await
        {
            found.extend(list.unwrap_or_default());
        }
        found
    }

    pub(crate) fn learn(&self, partition: Partition) -> Rc<Partition> {
        let partition = Rc::new(partition);
        self.routes
            .borrow_mut()
            .insert((partition.table, partition.first.clone()), Rc::clone(&partition));
        partition
    }

    /// Removes `partition` from the route cache, after a request along that route has failed. Does nothing if a newer
    /// route has already replaced it in the cache.
    pub(crate) fn forget(&self, partition: &Rc<Partition>) {
        if self
            .known(partition.table, &partition.first)
            .is_some_and(|it| Rc::ptr_eq(&it, partition))
        {
            self.routes.borrow_mut().remove(&(partition.table, partition.first.clone()));
        }
    }

    pub(crate) fn known(&self, table: u64, key: &[u8]) -> Option<Rc<Partition>> {
        let routes = self.routes.borrow();
        let (_, found) = routes.range((table, Vec::new())..=(table, key.to_vec())).next_back()?;
        found.contains(key).then(|| Rc::clone(found))
    }

    /// Forgets the routes of the tables that `is_needed` does not select.
    pub(crate) fn retain_routes(&self, is_needed: impl Fn(u64) -> bool) {
        self.routes.borrow_mut().retain(|(table, _), _| is_needed(*table));
        self.impeded_at.borrow_mut().retain(|table, _| is_needed(*table));
    }

    fn note_impeded(&self, table: u64) {
        self.impeded_at.borrow_mut().insert(table, self.runtime.elapsed());
    }

    /// Whether a request to the table was throttled, was redirected or has failed at or after the time `since`.
    pub(crate) fn was_impeded(&self, table: u64, since: Duration) -> bool {
        self.impeded_at.borrow().get(&table).is_some_and(|at| *at >= since)
    }

    pub(crate) async fn route(&self, table: u64, key: &[u8]) -> Result<Rc<Partition>> {
        if let Some(known) = self.known(table, key) {
            return Ok(known);
        }
        let found = self.survey(&[table], |found| found.iter().any(|it| it.contains(key))).await;
        // A recovery after data loss can merge partitions. The cache looks up the last route that begins at or before
        // `key`. An outdated route that begins between the merged partition's first key and `key` would therefore hide
        // the new route, so remove such routes.
        if let Some(first) = found.iter().filter(|it| it.contains(key)).map(|it| &it.first).max() {
            let hiding = (table, first.clone())..=(table, key.to_vec());
            self.routes.borrow_mut().extract_if(hiding, |_, _| true).for_each(drop);
        }
        found.into_iter().for_each(|partition| _ = self.learn(partition));
        self.known(table, key).ok_or(ClusterError::Stale)
    }

    /// Sends a request to the partition that contains `key`, and retries failures. For each attempt, `request` builds
    /// the request from the partition as the client last saw it.
    pub(crate) async fn send(
        &self,
        (table, key): (u64, &[u8]),
        request: impl Fn(&Partition) -> PartitionRequest,
    ) -> Result<(ChangeReply, Rc<Partition>)> {
        let mut attempts = 0;
        loop {
            let result = async {
                let partition = self.route(table, key).await?;
                self.follow(&partition, request(&partition)).await
            };
            let error = match result.await {
                Ok(done) => return Ok(done),
                Err(error) => error,
            };
            self.note_impeded(table);
            attempts += 1;
            if attempts == ATTEMPTS_MAX {
                return Err(error);
            }
            self.runtime.sleep(RETRY_PAUSE * (attempts - 1)).await;
        }
    }

    /// Sends one request to a partition's leader, starting at the cached address in `route`. Depending on the result,
    /// updates the cached route or removes it.
    async fn follow(
        &self,
        route: &Rc<Partition>,
        request: PartitionRequest,
    ) -> Result<(ChangeReply, Rc<Partition>)> {
        let request = ChangeRequest::Partition(route.group, request);
        let members = &mut Members::led_by(route.shard);
        let observe = |_: &CallError| self.note_impeded(route.table);
        let error = match self.call_leader(members, Request::Change(&request), &observe).await {
            Ok((shard, Reply::Change(mut reply))) => match reply.partitions.pop() {
                Some(now) => return Ok((reply, self.learn(Partition::new(shard, now)))),
                None => CallError::new(ErrorCode::WrongPartition, "the partition has moved"),
            },
            Ok((shard, _)) => CallError::unexpected(shard),
            Err(error) => error,
        };
        if !error.class().keeps_route() {
            self.forget(route);
        }
        Err(error.into())
    }

    /// Sends any other request to the leader of a cached route, and removes the route if it is outdated.
    pub(crate) async fn call_route(
        &self,
        route: &Rc<Partition>,
        request: Request<'_>,
    ) -> std::result::Result<Reply, CallError> {
        let called = self.call_leader(&mut Members::led_by(route.shard), request, &|_| {}).await;
        match &called {
            Ok((shard, _)) if *shard == route.shard => {}
            Err(error) if error.class().keeps_route() => {}
            _ => self.forget(route),
        }
        called.map(|(_, reply)| reply)
    }

    /// Reads the next page (slice) of a table scan. `request` builds the request from the last key that was read.
    /// Returns the page, the partition that it came from, and the scan's next position, which is None at the end of the
    /// table.
    pub(crate) async fn walk(
        &self,
        table: u64,
        walk: Walk,
        request: impl Fn(Vec<u8>) -> PartitionRequest,
    ) -> Result<(ChangeReply, Rc<Partition>, Option<Walk>)> {
        let (mut reply, partition) =
            self.send((table, &walk.at), |_| request(walk.after.clone())).await?;
        let next = walk.pass(&partition, &mut reply);
        Ok((reply, partition, next))
    }

    /// Stores rows in a derived table (the internal table of an index or a stream) in the given order: no row is stored
    /// before the rows that precede it in `rows`.
    pub(crate) async fn apply_in_order(
        &self,
        table: u64,
        rows: &[(Vec<u8>, Vec<u8>)],
    ) -> Result<()> {
        self.store_in_order(table, rows, &|rows| PartitionRequest::Apply { rows }).await
    }

    /// Stores several sequences of rows in a derived table, and keeps the order within each sequence. Sequences whose
    /// first rows belong to the same partition are concatenated, so that they need fewer requests.
    pub(crate) async fn apply_sequences(&self, table: u64, sequences: Vec<Rows>) -> Result<()> {
        let mut by_group = BTreeMap::<u64, Rows>::new();
        for rows in sequences {
            let Some((key, _)) = rows.first() else { continue };
            let group = self.route(table, key).await?.group;
            by_group.entry(group).or_default().extend(rows);
        }
        join_all(by_group.values().map(|rows| self.apply_in_order(table, rows)))
            .await
            .into_iter()
            .collect()
    }

    async fn store_in_order(
        &self,
        table: u64,
        mut rows: &[(Vec<u8>, Vec<u8>)],
        request: &dyn Fn(Rows) -> PartitionRequest,
    ) -> Result<()> {
        let mut rows_max = ROWS_MAX;
        while let Some((key, _)) = rows.first() {
            let request = |partition: &Partition| {
                let mut bytes = 0;
                let fits = |(key, value): &&(Vec<u8>, Vec<u8>)| {
                    let has_space = bytes < BYTES_MAX;
                    bytes += key.len() + value.len();
                    has_space && partition.contains(key)
                };
                request(rows.iter().take(rows_max).take_while(fits).cloned().collect())
            };
            let (reply, _) = self.send((table, key), request).await?;
            if reply.version > 0 {
                self.note_impeded(table);
            }
            // Limit the next request to about twice the rows that the partition has just accepted. A busy or throttled
            // partition accepts only the first rows of a request, and the rest would otherwise be sent again and again.
            rows_max = (reply.count as usize).saturating_mul(2).clamp(ROWS_MIN, ROWS_MAX);
            rows = rows.get(reply.count as usize..).unwrap_or_default();
        }
        Ok(())
    }

    /// Stores rows in a derived table (the internal table of an index or a stream), writing to the table's partitions
    /// concurrently.
    pub(crate) async fn apply(&self, table: u64, mut rows: Rows) -> Result<()> {
        // Sort by version, because `store` keeps only the last row of each key, and that row must be the newest. The
        // rows may be out of order after a split: the parent partition may deliver old changes of a key again, in the
        // same batch as the child's new changes.
        rows.sort_by_key(|(_, row)| Row::parse(row).map(|it| it.version));
        self.store(table, rows, &|rows| PartitionRequest::Apply { rows }).await
    }

    /// Stores the rows of an index backfill, writing to the partitions of `table` concurrently. The rows have distinct
    /// keys.
    pub(crate) async fn fill(&self, table: u64, rows: Rows) -> Result<()> {
        self.store(table, rows, &|rows| PartitionRequest::Fill { rows }).await
    }

    /// Stores rows in `table`, one region's replica of a global table, in all its partitions concurrently. `peer`
    /// identifies the replica that the rows come from.
    pub(crate) async fn replicate(&self, peer: u64, table: u64, rows: Rows) -> Result<()> {
        let request =
            |rows| PartitionRequest::Global(Box::new(GlobalRequest::Replicate { peer, rows }));
        self.store(table, rows, &request).await
    }

    async fn store(
        &self,
        table: u64,
        mut rows: Rows,
        request: &dyn Fn(Rows) -> PartitionRequest,
    ) -> Result<()> {
        // Keep only the last row of each key, which is the newest. After the reversal and the stable sort, that row
        // comes first, and `dedup_by` keeps it.
        rows.reverse();
        rows.sort_by(|a, b| a.0.cmp(&b.0));
        rows.dedup_by(|a, b| a.0 == b.0);
        let (mut parts, mut rest) = (Vec::new(), &rows[..]);
        while let Some((key, _)) = rest.first() {
            let partition = self.route(table, key).await?;
            let part;
            (part, rest) = rest.split_at(rest.partition_point(|(key, _)| partition.contains(key)));
            parts.push(self.store_in_order(table, part, request));
        }
        join_all(parts).await.into_iter().collect()
    }

    /// Reads the rows with these keys.
    pub(crate) async fn fetch(
        &self,
        table: u64,
        mut keys: Vec<Vec<u8>>,
    ) -> Result<BTreeMap<Vec<u8>, Fetched>> {
        keys.sort_unstable();
        keys.dedup();
        let mut fetched = BTreeMap::new();
        while let Some(rest @ [key, ..]) = keys.get(fetched.len()..) {
            let request = |partition: &Partition| {
                let keys = rest.iter().take(ROWS_MAX).take_while(|key| partition.contains(key));
                PartitionRequest::Fetch { keys: keys.cloned().collect() }
            };
            let (ChangeReply { rows, version, .. }, partition) =
                self.send((table, key), request).await?;
            let found =
                |(key, value)| (key, Fetched { value, version, partition: Rc::clone(&partition) });
            fetched.extend(rows.into_iter().map(found));
        }
        Ok(fetched)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_walk_yields_each_key_once_when_a_proposed_split_is_dropped() {
        for (rows_max, split_slices) in (1..=9).flat_map(|rows| (0..4).map(move |it| (rows, it))) {
            let (mut next, mut found, mut slices) = (Some(Walk::default()), Vec::new(), 0);
            while let Some(walk) = next {
                let partition = Partition {
                    shard: ([127, 0, 0, 1], 1).into(),
                    table: 1,
                    table_name: String::new(),
                    group: 1,
                    first: Vec::new(),
                    end: (slices < split_slices).then(|| vec![5]),
                    status: None,
                    is_heir: false,
                    serial: 0,
                };
                let later =
                    (1..9).map(|key| (vec![key], Vec::new())).filter(|it| it.0 > walk.after);
                let rows: Rows = later.take(rows_max).collect();
                let last = rows.last().filter(|_| rows.len() == rows_max).map(|it| it.0.clone());
                let mut slice = ChangeReply { rows, next: last, ..ChangeReply::default() };
                next = walk.pass(&partition, &mut slice);
                found.extend(slice.rows.iter().map(|(key, _)| key[0]));
                slices += 1;
            }
            assert_eq!(found, Vec::from_iter(1..9), "{rows_max} rows, {split_slices} slices");
        }
    }
}
