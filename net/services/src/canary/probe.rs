//! A probe: three requests for one key through one endpoint, each with at most one retry.
//!
//! | request | the result must be |
//! |---|---|
//! | add 1 to the item's counter | above every count that this canary has seen |
//! | read it strongly | at least that count |
//! | read it eventually | an item of this key with a counter, or none |
//!
//! The counter only grows, so the checks hold although all canaries share the keys and probes overlap. The retry goes
//! to another endpoint of the same kind, as with a client that has several addresses. A request that goes directly to
//! the nodes counts for the node that failed it, or else served it.
//!
//! The [schedule](super::schedule)'s probes are the *samples*, from which availability is computed. After a failure,
//! the canary also probes every endpoint in every second. Those probes count only for the alarms, because they would
//! give an outage more weight than the time without one.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use forebay_client::availability::{
    CANARY_TABLE, Operation, Outcome, RequestCounts, Scope, View, lock, traced, unix_seconds,
};
use forebay_client::{
    Client, ClientConfig, ClientError, ClientTls, Item, Table, TableDescription, UpdateExpression,
    UpdateReturn, Value,
};
use forebay_core::ids::{GroupId, TableId};
use forebay_core::key::partition_hash;

use super::alarms::{Clue, Subject};
use super::discovery::Plan;
use super::leaders::Partition;
use super::schedule::CYCLE_SECONDS;
use super::{Api, Shared};

/// The key attribute of the canary's items.
pub const KEY: &str = "id";
/// Their other attribute.
pub const COUNTER: &str = "writes";
/// The time for each try.
pub const TIMEOUT: Duration = Duration::from_secs(2);

pub(super) fn client_config(tls: Option<ClientTls>) -> ClientConfig {
    let (request_timeout, silence_max) = (TIMEOUT, TIMEOUT / 2);
    ClientConfig {
        tls,
        request_timeout,
        silence_max,
        connections_per_shard: 1,
        ..ClientConfig::default()
    }
}

/// One request of a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Adds 1 to the counter, and returns the new item.
    Write,
    /// A strongly consistent Get.
    StrongRead,
    /// An eventually consistent Get.
    EventualRead,
}

impl Step {
    const ALL: [Step; 3] = [Step::Write, Step::StrongRead, Step::EventualRead];

    fn operation(self) -> Operation {
        if self == Step::Write { Operation::Write } else { Operation::Read }
    }

    /// Whether `item` is a correct response for the key `id`, whose counter was at `floor` before the request.
    fn accepts(self, item: Option<&Item>, id: &str, floor: i64) -> bool {
        let Some(item) = item else {
            return self == Step::EventualRead || (self == Step::StrongRead && floor == 0);
        };
        let count = item.get(COUNTER).and_then(Value::as_i64);
        item.get(KEY) == Some(&id.into())
            && count.is_some_and(|count| match self {
                Step::Write => count > floor,
                Step::StrongRead => count >= floor,
                Step::EventualRead => true,
            })
    }
}

/// How a try failed.
#[derive(Clone, Debug)]
pub struct Fault {
    /// What it counts as.
    pub outcome: Outcome,
    /// For people.
    pub message: String,
    /// Nothing listens at the address.
    pub is_refused: bool,
}

impl From<ClientError> for Fault {
    fn from(error: ClientError) -> Fault {
        let is_refused = match &error {
            ClientError::Connect { source, .. } => source.kind() == ErrorKind::ConnectionRefused,
            _ => false,
        };
        Fault { outcome: error.outcome(), message: error.to_string(), is_refused }
    }
}

/// One partition's item.
#[derive(Debug)]
pub(super) struct Key {
    id: String,
    /// The table and the group in which the counter had these values. It starts again in a new table, and in the new
    /// group that a recovery gives a lost range.
    home: (TableId, GroupId),
    /// The highest count that was acknowledged.
    floor: AtomicI64,
    /// The shard that led its partition at the last direct probe, or at [`Key::find_leader`].
    leader: Mutex<Option<SocketAddr>>,
}

impl Key {
    /// The first number that hashes to each partition. All canaries find the same ones.
    pub(super) fn for_each_partition(table: &TableDescription) -> Arc<[Key]> {
        let mut ids = std::collections::BTreeMap::new();
        // Splits can leave a partition so narrow that the search has to give it up.
        for id in (0..table.partitions.len() * 64).map(|number| number.to_string()) {
            let hash = partition_hash(&table.hash_seed, id.as_bytes());
            ids.entry(table.partition_of(hash).hash_first).or_insert(id);
        }
        let key = |id: String| Key {
            home: Key::home_in(table, &id),
            id,
            floor: AtomicI64::new(0),
            leader: Mutex::default(),
        };
        ids.into_values().map(key).collect()
    }

    fn home_in(table: &TableDescription, id: &str) -> (TableId, GroupId) {
        (table.id, table.partition_of(partition_hash(&table.hash_seed, id.as_bytes())).group)
    }

    /// Whether the key is still in the group whose writes it has counted.
    pub(super) fn is_current(&self, table: &TableDescription) -> bool {
        self.home == Key::home_in(table, &self.id)
    }

    /// Finds the leader of the key's partition with a strongly consistent read.
    pub(super) async fn find_leader(&self, table: &Table) {
        let (result, trace) = traced(native_request(table, Step::StrongRead, &self.id)).await;
        *lock(&self.leader) = trace.shard.filter(|_| result.is_ok() && trace.setback.is_none());
    }

    /// None while its leader is unknown.
    pub(super) fn partition(&self, table: &TableDescription) -> Option<Partition> {
        let partition = table.partition_of(partition_hash(&table.hash_seed, self.id.as_bytes()));
        let (group, members) = (partition.group.0, partition.peers().collect());
        Some(Partition { group, leader: (*lock(&self.leader))?, members })
    }
}

/// A router's native port, or a DynamoDB endpoint.
#[derive(Debug)]
pub(super) struct Endpoint {
    pub(super) name: String,
    protocol: Protocol,
    /// Its address was derived from a node's, and has only refused connections so far: the node may not have the role.
    is_guess: AtomicBool,
    /// It is in the canary's own node or configuration, so other canaries may not know it.
    is_own: bool,
    /// Its last first try failed.
    is_failing: AtomicBool,
}

#[derive(Debug)]
enum Protocol {
    Native { at: SocketAddr, config: ClientConfig, table: Mutex<Option<Table>> },
    DynamoDb(Arc<dyn Api>),
}

pub(super) fn router_name(at: SocketAddr) -> String {
    format!("router {at}")
}

impl Endpoint {
    pub(super) fn router(at: SocketAddr, config: ClientConfig, is_guess: bool) -> Endpoint {
        let protocol = Protocol::Native { at, config, table: Mutex::default() };
        Endpoint::new(router_name(at), protocol, is_guess)
    }

    pub(super) fn dynamodb(api: Arc<dyn Api>, is_guess: bool) -> Endpoint {
        Endpoint::new(format!("dynamodb {}", api.url()), Protocol::DynamoDb(api), is_guess)
    }

    fn new(name: String, protocol: Protocol, is_guess: bool) -> Endpoint {
        Endpoint {
            name,
            protocol,
            is_own: !is_guess,
            is_guess: is_guess.into(),
            is_failing: false.into(),
        }
    }

    /// Its address, if it is a router whose probes succeed.
    pub(super) fn working_router(&self) -> Option<SocketAddr> {
        let Protocol::Native { at, .. } = self.protocol else { return None };
        (!self.is_guess.load(Relaxed) && !self.is_failing.load(Relaxed)).then_some(at)
    }

    pub(super) fn is_api(&self) -> bool {
        matches!(self.protocol, Protocol::DynamoDb(_))
    }

    async fn request(&self, plan: &Plan, step: Step, id: &str) -> Result<Option<Item>, Fault> {
        let (at, config, table) = match (&self.protocol, &plan.access_key) {
            (Protocol::Native { at, config, table }, _) => (at, config, table),
            (Protocol::DynamoDb(api), key) => {
                return Arc::clone(api)
                    .request(step, id, key.clone().expect("rounds skip APIs without a key"))
                    .await;
            }
        };
        let known = lock(table).clone();
        let table = match known {
            Some(table) => table,
            None => {
                let opened = Client::connect_guarded(*at, config.clone(), plan.guard.clone())
                    .await?
                    .table(CANARY_TABLE)
                    .await?;
                lock(table).insert(opened).clone()
            }
        };
        native_request(&table, step, id).await
    }
}

async fn native_request(table: &Table, step: Step, id: &str) -> Result<Option<Item>, Fault> {
    let key = Item::new().with(KEY, id);
    Ok(match step {
        Step::Write => {
            let update = table.update(&key, UpdateExpression::new().add(COUNTER, 1));
            update.returning(UpdateReturn::AllNew).send().await?
        }
        _ => table.get(&key).consistent(step == Step::StrongRead).send().await?,
    })
}

/// Starts the probes of this second. It skips the endpoints whose nodes are down.
pub(super) fn start_round(shared: &Arc<Shared>, second: usize) {
    let mut state = lock(&shared.state);
    let Some(plan) = state.plan.clone() else {
        // A canary that starts during an outage sees that outage too.
        let problem = state.problem.clone().filter(|_| shared.config.probes);
        drop(state);
        if let Some((error, Some(outcome))) = problem {
            let clue = Clue { leader_zone: None, error };
            Step::ALL
                .into_iter()
                .for_each(|step| record(shared, None, step, [outcome; 2], &clue, true));
        }
        return;
    };
    let Some((table, keys)) = &plan.table else { return };
    // `sample`: whether it writes, if the probe is a sample.
    let start = |endpoint: Option<Arc<Endpoint>>, turn: usize, sample: Option<bool>| {
        let (shared, plan, table, keys) =
            (shared.clone(), plan.clone(), table.clone(), keys.clone());
        tokio::spawn(async move {
            let probe = Probe {
                shared: &shared,
                plan: &plan,
                table: &table,
                key: &keys[turn % keys.len()],
                is_sample: sample.is_some(),
            };
            for step in
                Step::ALL.into_iter().filter(|it| *it != Step::Write || sample != Some(false))
            {
                probe.run(endpoint.as_deref(), step).await;
            }
        });
    };
    let (share, nodes) = (plan.share, plan.survey.nodes.len());
    let is_watching = state.is_troubled();
    // The first paths go directly to the shards. Nodes with very many shards need several cycles.
    let direct = keys.len().min(nodes * CYCLE_SECONDS);
    for path in (0..direct).filter(|path| share.is_due(*path, false, second)) {
        let writes = share.writes(path, keys.len(), second);
        start(None, second / CYCLE_SECONDS * direct + path, Some(writes));
    }
    for (index, node) in plan.survey.nodes.iter().enumerate() {
        if is_watching {
            start(None, second * nodes + index, None);
        }
        if node.is_down {
            state.alarms.excuse(node.name());
        }
    }
    for (index, share, (endpoint, is_down)) in plan.numbered_endpoints() {
        if *is_down {
            state.alarms.excuse(endpoint.name.clone());
        } else if !endpoint.is_api() || plan.access_key.is_some() {
            let path = direct + index;
            if share.is_due(path, endpoint.is_own, second) {
                let writes = share.writes(path, keys.len(), second);
                start(Some(endpoint.clone()), share.key(path, keys.len(), second), Some(writes));
            } else if is_watching {
                start(Some(endpoint.clone()), second + index, None);
            }
        }
    }
}

struct Probe<'a> {
    shared: &'a Shared,
    plan: &'a Plan,
    /// Through the client of the nodes.
    table: &'a Table,
    key: &'a Key,
    is_sample: bool,
}

impl Probe<'_> {
    /// Sends one request through the endpoint, or directly, and records it.
    async fn run(&self, endpoint: Option<&Endpoint>, step: Step) {
        let (result, trace) = traced(self.checked(endpoint, step)).await;
        let node = trace.shard.and_then(|shard| self.plan.survey.node_of(shard));
        if let Some(endpoint) = endpoint {
            endpoint.is_failing.store(result.is_err(), Relaxed);
            let is_refused = result.as_ref().is_err_and(|fault| fault.is_refused);
            if endpoint.is_guess.fetch_and(is_refused, Relaxed) && is_refused {
                return;
            }
        } else if step != Step::EventualRead && result.is_ok() && trace.setback.is_none() {
            *lock(&self.key.leader) = trace.shard;
        }
        let (first, last, error) = match result {
            Ok(()) => (trace.setback.unwrap_or(Outcome::Succeeded), trace.success(), String::new()),
            Err(Fault { outcome, message, .. })
                if outcome.is_failure() && outcome != Outcome::WrongData =>
            {
                let retry = self.checked(endpoint.map(|it| self.fallback(it)), step).await;
                (outcome, retry.map_or_else(|fault| fault.outcome, |()| Outcome::Retried), message)
            }
            Err(Fault { outcome, message, .. }) => (outcome, outcome, message),
        };
        let name = endpoint.map(|it| it.name.clone()).or_else(|| node.map(|node| node.name()));
        let leader = lock(&self.key.leader).and_then(|shard| self.plan.survey.node_of(shard));
        let clue = Clue { leader_zone: leader.and_then(|node| node.zone), error };
        record(self.shared, name, step, [first, last], &clue, self.is_sample);
        if last.is_failure() {
            let down = self.plan.survey.nodes.iter().filter(|node| node.is_down);
            lock(&self.shared.journal)
                .note_nodes_down(unix_seconds(), down.map(|node| node.name()));
        }
    }

    /// The endpoint for a retry.
    fn fallback<'a>(&'a self, failed: &'a Endpoint) -> &'a Endpoint {
        let up = self.plan.endpoints.iter().filter(|(_, is_down)| !is_down).map(|(it, _)| &**it);
        let others = up.filter(|it| it.is_api() == failed.is_api() && !it.is_guess.load(Relaxed));
        let others = others.filter(|it| it.name != failed.name);
        others.min_by_key(|it| it.is_failing.load(Relaxed)).unwrap_or(failed)
    }

    /// One try, and the check of its result.
    async fn checked(&self, endpoint: Option<&Endpoint>, step: Step) -> Result<(), Fault> {
        let Key { id, floor, .. } = self.key;
        let before = floor.load(Relaxed);
        let item = match endpoint {
            Some(endpoint) => endpoint.request(self.plan, step, id).await?,
            None => native_request(self.table, step, id).await?,
        };
        let count = item.as_ref().and_then(|item| item.get(COUNTER)?.as_i64()).unwrap_or(0);
        if step.accepts(item.as_ref(), id, before) {
            floor.fetch_max(if step == Step::Write { count } else { 0 }, Relaxed);
            return Ok(());
        }
        let message =
            format!("{step:?} of key {id} returned {item:?} after write {before} was acknowledged");
        let is_current =
            self.key.is_current(&self.table.client().describe_table(CANARY_TABLE).await?);
        if is_current {
            tracing::error!("the canary read wrong data in table {CANARY_TABLE}: {message}");
            // One loss is one failure, not one for each later probe.
            floor.store(0, Relaxed);
        }
        let outcome = if is_current { Outcome::WrongData } else { Outcome::Rejected };
        Err(Fault { outcome, message, is_refused: false })
    }
}

/// Counts a request whose first try ended as `first`, and which ended as `last` after any retry. A request that is
/// not a sample counts only for the alarms, unless it has read wrong data.
pub(super) fn record(
    shared: &Shared,
    endpoint: Option<String>,
    step: Step,
    [first, last]: [Outcome; 2],
    clue: &Clue,
    is_sample: bool,
) {
    let (now, counts) = (unix_seconds(), RequestCounts::one(step.operation(), last));
    let mut state = lock(&shared.state);
    state.alarms.record(now, Subject::Service, counts.both(), clue);
    if let Some(name) = &endpoint {
        let first_try = RequestCounts::one(step.operation(), first).both();
        state.alarms.record(now, Subject::Endpoint(name.clone()), first_try, clue);
    }
    if first.is_failure() {
        (state.failed_at, state.has_news) = (Some(Instant::now()), true);
    }
    if !is_sample && last != Outcome::WrongData {
        return;
    }
    *state.probes.entry(endpoint.clone().unwrap_or_default()).or_default() += counts;
    if counts.both().eligible() > 0 {
        state.probed_at = now;
    }
    let scope = Scope { view: View::Canaries, table: CANARY_TABLE.to_owned(), endpoint };
    lock(&shared.journal).add(now, scope, counts);
}

#[cfg(test)]
mod tests {
    use forebay_client::{KeySchema, KeyType};
    use forebay_core::ids::ShardId;
    use forebay_core::table::{PartitionDescription, TableStatus};

    use super::*;

    #[test]
    fn a_key_forgets_its_count_only_if_a_recovery_has_replaced_its_own_partition() {
        let half = |group, hash_first, hash_last| PartitionDescription {
            group: GroupId(group),
            shard: ShardId(0),
            founders: Default::default(),
            members: None,
            hash_first,
            hash_last,
            epoch: 1,
        };
        let mut table = TableDescription {
            id: TableId(1),
            name: CANARY_TABLE.to_owned(),
            schema: KeySchema::partition_only(KEY, KeyType::S),
            hash_seed: [0; 16],
            partitions: vec![half(1, 0, u64::MAX / 2), half(2, u64::MAX / 2 + 1, u64::MAX)],
            status: TableStatus::Active,
            created_unix_millis: 0,
        };
        let keys = Key::for_each_partition(&table);
        let current = |table: &_| Vec::from_iter(keys.iter().map(|key| key.is_current(table)));
        assert_eq!(current(&table), [true, true]);
        table.partitions[1].group = GroupId(3);
        assert_eq!(current(&table), [true, false]);
        table.id = TableId(2);
        assert_eq!(current(&table), [false, false]);
    }

    #[test]
    fn lost_writes_stale_strong_reads_and_foreign_items_are_wrong() {
        let item = |id: &str, count: i64| Some(Item::new().with(KEY, id).with(COUNTER, count));
        for (item, accepted) in [
            (item("a", 8), [true, true, true]),
            (item("a", 7), [false, true, true]),
            (item("a", 6), [false, false, true]),
            (None, [false, false, true]),
            (item("b", 8), [false; 3]),
            (Some(Item::new().with(KEY, "a")), [false; 3]),
        ] {
            assert_eq!(
                Step::ALL.map(|step| step.accepts(item.as_ref(), "a", 7)),
                accepted,
                "{item:?}"
            );
        }
    }
}
