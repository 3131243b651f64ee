//! Looks after the global tables, on the node that leads the system group. Each round, for each table, it:
//!
//! 1. greets the peers, and merges their responses;
//! 2. lists the partitions in all regions;
//! 3. detaches a replica that is drained, asks for new copies if a cursor was dropped, opens a replica that is filled,
//!    and raises the floor (**Rule (region floor)**).
//!
//! Idle tables [take turns](super::turns). Beside the rounds, it verifies replicas, and completes their resynchronizations.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use forebay_archive::timeout;
use forebay_core::calendar;
use forebay_core::changes::check::{Order, Pass};
use forebay_core::global::{Coverage, Greeting, Observed, PeerState, ReplicaChange, Replicas};
use forebay_core::key::hash_hint;
use forebay_core::message::{CatalogRequest, ChangeRequest, PartitionRequest};
use forebay_core::planted::{self, Bug};
use forebay_core::table::to_json;
use futures_util::StreamExt;
use futures_util::future::{join, join_all, join4};
use futures_util::stream::FuturesUnordered;

use super::contacts::Contacts;
use super::drain::{Drains, End};
use super::prune::{prune, ranges};
use super::round::{Peer, Round, backlog_bytes, changed_micros, needs_tick, watermark};
use super::turns::{Finding, Turns};
use super::verify::Side;
use super::{Remotes, disposal, greeting};
use crate::CoordinatorOptions;
use crate::runtime::ClusterError;
use crate::runtime::catalog::{Catalog, Table};
use crate::runtime::client::{Client, Result, Rows};
use crate::runtime::cluster::cover_all;
use crate::runtime::led::Inbox;
use crate::runtime::scheduler::{Budget, Job, JobKind, JobSet, JobSpec, bytes_of};
use crate::verification::{STARTS_MAX, run_pass};

/// A table gets so many times more rounds while a replica is leaving, because that replica rejects writes.
const REMOVAL_SPEEDUP: u32 = 4;
/// The pause between two rises of a counter, for each table in the catalog. Every rise is a write to the system group.
const COUNTER_PAUSE: Duration = Duration::from_millis(50);
/// A peer's problem is reworded at most this often, because the words may name another shard each time.
const REWORD_PAUSE: Duration = Duration::from_secs(10);

/// Rounds after which a peer that responds, but never greets, is reported.
const SILENT_ROUNDS_MAX: u32 = 5;

/// What the overseer remembers of a table between rounds.
#[derive(Default)]
struct Memory {
    /// The last watermark, and the [copy](forebay_core::global::Regions::copy) with which it was computed.
    watermark_micros: u64,
    copy: u64,
    /// By peer: when its counter last rose, and the sum of the partitions' times of change then.
    counted: BTreeMap<u64, (Duration, u64)>,
    /// By the start of a key range: the copy after which it was last pruned, and the last key that is done.
    pruned: BTreeMap<Vec<u8>, (u64, Vec<u8>)>,
    /// By region: the rounds in which it has responded, but had not greeted.
    silent_rounds: BTreeMap<String, u32>,
    /// By region: when its problem was last stored, and whether that problem was a lack of contact.
    worded_at: BTreeMap<String, (Duration, bool)>,
    drains: Drains,
    /// Over the partitions of all regions: the latest time of change, and the sum of those times.
    changes: (u64, u64),
    /// By peer: `changes` before the last verification, if that covered all of them.
    verified: BTreeMap<u64, (u64, u64)>,
}

/// A table's name, a peer's region, and the verification that is due between them.
type Comparison = (String, String, Pass);

/// The service that adds, drains and resynchronizes the replicas of global tables.
pub(crate) struct Overseer<'a> {
    client: &'a Client,
    catalog: &'a RefCell<Rc<Catalog>>,
    options: CoordinatorOptions,
    remotes: Remotes,
    contacts: Contacts,
    /// By table id.
    memories: RefCell<BTreeMap<u64, Memory>>,
}

fn global_tables(catalog: &Catalog) -> impl Iterator<Item = (&Table, &Replicas)> {
    catalog
        .global()
        .filter_map(|table| Some((table, table.settings.feature_state.replicas.as_ref()?)))
}

/// Whether a peer's current problem replaces the stored one. `age` is the stored one's. It is None if another
/// process has stored that problem, or if the problem was of another kind.
fn replaces(current: Option<&str>, stored: Option<&str>, age: Option<Duration>) -> bool {
    current.is_some() != stored.is_some()
        || current != stored && age.is_none_or(|it| it >= REWORD_PAUSE)
}

impl<'a> Overseer<'a> {
    pub(crate) fn new(
        client: &'a Client,
        catalog: &'a RefCell<Rc<Catalog>>,
        options: CoordinatorOptions,
    ) -> Overseer<'a> {
        Overseer {
            client,
            catalog,
            options,
            remotes: Remotes::default(),
            contacts: Contacts::default(),
            memories: RefCell::default(),
        }
    }

    /// Never returns. `changed` gets the tables whose definitions or partitions change.
    pub(crate) async fn run(&self, changed: &Inbox) {
        join4(
            self.run_rounds(changed),
            self.run_verifications(),
            self.run_resyncs(),
            self.run_disposals(),
        )
        .await;
    }

    /// Each table has its own rounds, so that a silent region delays only the tables that it has a replica of.
    async fn run_rounds(&self, changed: &Inbox) {
        let runtime = &*self.client.runtime;
        let pause = self.options.check_interval / 2 / REMOVAL_SPEEDUP;
        let (mut turns, mut rounds) = (Turns::default(), FuturesUnordered::new());
        for tick in (0..REMOVAL_SPEEDUP).cycle() {
            let catalog = Rc::clone(&self.catalog.borrow());
            let active = || global_tables(&catalog).filter(|(_, it)| it.regions.has_peers());
            let ids: BTreeSet<u64> = active().map(|(_, it)| it.regions.table).collect();
            self.memories.borrow_mut().retain(|id, _| ids.contains(id));
            turns.retain(&ids);
            changed.take().into_iter().for_each(|id| turns.wake(id));
            if tick == 0 {
                turns.wake_next();
            }
            for (table, replicas) in active().filter(|(_, it)| tick == 0 || it.has_removal()) {
                if turns.begin(replicas.regions.table) {
                    let (table, replicas) = (table.clone(), replicas.clone());
                    rounds.push(async move {
                        (replicas.regions.table, self.run_round(&table, &replicas).await)
                    });
                }
            }
            // While it is shared, each change copies it.
            drop(catalog);
            let finish = async {
                while let Some((id, finding)) = rounds.next().await {
                    turns.end(id, finding);
                }
                std::future::pending::<()>().await;
            };
            timeout(runtime, pause, finish).await;
        }
    }

    fn remember<T>(&self, table: u64, work: impl FnOnce(&mut Memory) -> T) -> T {
        work(self.memories.borrow_mut().entry(table).or_default())
    }

    async fn change(&self, table: u64, change: ReplicaChange) -> Result<()> {
        let leader = self.client.cluster.system_leader().ok_or(ClusterError::Stale)?;
        let request = CatalogRequest::ChangeReplicas { table, change: to_json(&change) };
        self.client.call(leader, ChangeRequest::Catalog(request)).await.map(drop)
    }

    /// Returns the peer's response. Sets `is_gone` if the peer has no replica any more.
    async fn greet(
        &self,
        table: &Table,
        replicas: &Replicas,
        region: &str,
        has_contact: bool,
        is_gone: &mut bool,
    ) -> Result<Greeting> {
        let (id, remote) = (table.record.id.0, self.remotes.get(self.client, region));
        let greeted =
            async { greeting::send(&*remote?, region, table, has_contact, is_gone).await }.await;
        *is_gone &= greeted.is_err();
        let silent_rounds = self.remember(id, |it| {
            let rounds = it.silent_rounds.entry(region.to_owned()).or_default();
            *rounds = if has_contact || !matches!(greeted, Ok(Some(_))) {
                0
            } else {
                rounds.saturating_add(1)
            };
            *rounds
        });
        let mut lacks_contact = false;
        let refusal = match &greeted {
            Err(ClusterError::Failed(_, words)) => Some(words.clone()),
            Ok(Some(greeting)) if !replicas.is_known_to(greeting) => Some(format!(
                "{region} has not heard of this replica; if the region that added it is lost, delete this table and add the replica again"
            )),
            _ if silent_rounds > SILENT_ROUNDS_MAX => {
                lacks_contact = true;
                Some(format!(
                    "{region} has not contacted this cluster, so it gets no writes from here; unless this cluster is a \
                     copy, correct its addresses in {region} with `forebay admin regions add`"
                ))
            }
            _ => None,
        };
        let stored = replicas.peers.get(region).and_then(|it| it.refusal.clone());
        let now = self.client.runtime.elapsed();
        let worded = self.remember(id, |it| it.worded_at.get(region).copied());
        let age = worded.filter(|it| it.1 == lacks_contact).map(|it| now - it.0);
        if replaces(refusal.as_deref(), stored.as_deref(), age) {
            self.remember(id, |it| it.worded_at.insert(region.to_owned(), (now, lacks_contact)));
            self.change(id, ReplicaChange::Greeted(region.to_owned(), refusal)).await?;
        }
        let greeting: Greeting = greeted?.ok_or(ClusterError::Stale)?;
        if replicas.merged(&greeting) != *replicas {
            self.change(id, ReplicaChange::Merge(greeting.clone())).await?;
        }
        Ok(greeting)
    }

    async fn visit<'r>(&self, table: &Table, replicas: &Replicas, region: &'r str) -> Peer<'r> {
        let has_contact = self.remotes.get(self.client, region).is_ok()
            && self.contacts.has(self.client, region).await;
        let mut is_gone = false;
        let greeted = self.greet(table, replicas, region, has_contact, &mut is_gone).await;
        let partitions = match (&greeted, self.remotes.get(self.client, region)) {
            (Ok(it), Ok(remote)) => remote.survey(&[it.table], |found| cover_all(found)).await,
            _ => Vec::new(),
        };
        Peer { region, is_gone, has_contact, greeting: greeted.ok(), partitions }
    }

    /// Stores the peer's state for users, and raises its counter if the items here have changed.
    async fn note_peer(&self, round: &Round<'_>, peer: &Peer<'_>) -> Result<()> {
        let (Round { replicas, own, .. }, now) = (round, self.client.runtime.elapsed());
        let (Some(greeting), Some(_)) = (&peer.greeting, &replicas.safeguards) else {
            return Ok(());
        };
        let id = replicas.regions.table;
        let observed = Observed {
            is_resyncing: greeting.is_resyncing(),
            backlog_bytes: replicas.has_removal().then(|| backlog_bytes(own, &peer.partitions)),
        };
        if observed != replicas.peers.get(peer.region).map(|it| it.observed).unwrap_or_default() {
            self.change(id, ReplicaChange::Observed(peer.region.to_owned(), observed)).await?;
        }
        let (peer, changes) = (greeting.table, changed_micros(own).fold(0, u64::wrapping_add));
        let pause = COUNTER_PAUSE * self.catalog.borrow().tables.len() as u32;
        let last = self.remember(id, |it| it.counted.get(&peer).copied());
        if last.is_none_or(|(at, counted)| counted != changes && now >= at + pause)
            && let Some(from) = greeting.counters(id).map(|it| it.seen)
            && replicas.greeting().counters(peer).is_some_and(|it| it.own == from)
        {
            self.change(id, ReplicaChange::RaiseCounter { peer, from }).await?;
            self.remember(id, |it| it.counted.insert(peer, (now, changes)));
        }
        Ok(())
    }

    async fn detach(
        &self,
        table: &Table,
        replicas: &Replicas,
        region: &str,
        end: End,
    ) -> Result<()> {
        let (regions, name) = (&replicas.regions, &table.record.name);
        if end == End::AllDrained {
            return self.change(regions.table, ReplicaChange::DetachAll(regions.copy)).await;
        }
        let arrived_micros = self.remember(regions.table, |it| it.watermark_micros);
        let lost_after_micros =
            (end == End::GivenUp).then(|| arrived_micros.max(regions.floor_micros));
        if let Some(after) = lost_after_micros.map(|it| calendar::utc(it / 1_000_000)) {
            tracing::warn!(
                "giving up the replica of {name} in {region}: its writes after {after} may be lost"
            );
        }
        let (copy, region) = (regions.copy, region.to_owned());
        self.change(regions.table, ReplicaChange::Detach { copy, region, lost_after_micros }).await
    }

    async fn run_round(&self, table: &Table, replicas: &Replicas) -> Finding {
        let regions = &replicas.regions;
        let peers =
            join_all(regions.peers().map(|(region, _)| self.visit(table, replicas, region))).await;
        let own = self.client.survey(&[regions.table], |found| cover_all(found)).await;
        let round = Round { replicas, own, peers };
        // The next round repeats what fails.
        let is_done = self.look_at(table, &round).await.is_ok();
        if let Some(silent) = round.peers.iter().find(|it| it.greeting.is_none()) {
            return Finding::Silent(silent.region.to_owned());
        }
        let changes = changed_micros(&round.own).fold(0, u64::wrapping_add);
        let is_counted = |peer| {
            self.remember(regions.table, |it| {
                it.counted.get(&peer).is_some_and(|it| it.1 == changes)
            })
        };
        let are_counted = replicas.safeguards.is_none()
            || regions.peers().all(|(_, it)| it.table.is_some_and(is_counted));
        match is_done && are_counted && !table.is_changing() && round.is_idle() {
            true => Finding::Idle(regions.peers().map(|(region, _)| region.to_owned()).collect()),
            false => Finding::Busy,
        }
    }

    async fn look_at(&self, table: &Table, round: &Round<'_>) -> Result<()> {
        let (replicas, Round { own, peers, .. }) = (round.replicas, round);
        let (regions, state) = (&replicas.regions, &table.settings.feature_state);
        let (id, runtime) = (regions.table, &*self.client.runtime);
        join_all(peers.iter().map(|peer| self.note_peer(round, peer))).await;
        // Such a response may have revealed a rollback, after which the peers' cursors prove nothing.
        if peers
            .iter()
            .flat_map(|it| &it.greeting)
            .any(|it| replicas.merged(it).regions != *regions)
        {
            return Ok(());
        }

        let (now, limit) = (runtime.elapsed(), self.options.removal_timeout);
        if let Some((region, end)) = self.remember(id, |it| it.drains.next_end(round, now, limit)) {
            return self.detach(table, replicas, region, end).await;
        }
        if round.needs_copies() {
            let change = ReplicaChange::Resync { after: regions.copy, has_lost_values: false };
            return self.change(id, change).await;
        }
        let is_applied = state.applied >= regions.copy;
        if is_applied && replicas.resync().is_some_and(|it| !it.is_copying) {
            tracing::warn!(
                "{} may lack writes: resynchronizing it with the other regions",
                table.record.name
            );
            return self.change(id, ReplicaChange::AdvanceResync(regions.copy)).await;
        }
        if is_applied && replicas.is_filling() && round.may_open() {
            return self.change(id, ReplicaChange::Filled).await;
        }

        let all = || peers.iter().map(|it| &it.partitions).chain([own]);
        let sum = all().flat_map(|it| changed_micros(it)).fold(0, u64::wrapping_add);
        let changed_micros = all().flat_map(|it| changed_micros(it)).max().unwrap_or(0);
        let idle = own.iter().filter(|it| needs_tick(it, changed_micros));
        join_all(idle.map(|it| self.client.ask(it, PartitionRequest::Tick))).await;

        let are_created = regions.peers().all(|(_, it)| it.table.is_some());
        let counted = all().skip(if planted::has(Bug::FloorOfOneRegion) { peers.len() } else { 0 });
        let Some(watermark_micros) =
            counted.map(|it| watermark(it, regions)).min().flatten().filter(|_| are_created)
        else {
            return Ok(());
        };
        self.remember(id, |it| (it.copy, it.watermark_micros) = (regions.copy, watermark_micros));
        self.remember(id, |it| it.changes = (changed_micros, sum));
        // The distance to the present covers the clocks' errors in a region that is added next.
        let past_micros =
            runtime.now_micros().saturating_sub(self.options.purge_interval.as_micros() as u64);
        let floor_micros = watermark_micros.min(past_micros);
        let is_due = match replicas.resync() {
            // The copies are complete, and old values must not return.
            Some(it) => {
                it.is_copying
                    && regions.floor_micros == 0
                    && watermark(own, regions) >= Some(regions.copy)
            }
            None => regions.floor_micros <= changed_micros && state.revision <= past_micros,
        };
        if is_due && regions.floor_micros < floor_micros {
            self.change(id, ReplicaChange::RaiseFloor { copy: regions.copy, floor_micros }).await?;
        }
        Ok(())
    }

    /// The latest watermark for these members. There is none until all copies are complete.
    fn watermark(&self, Replicas { regions, .. }: &Replicas) -> Option<u64> {
        self.remember(regions.table, |it| (it.copy == regions.copy).then_some(it.watermark_micros))
    }

    fn replicas(&self, table: &str) -> Option<Replicas> {
        self.catalog.borrow().tables.get(table)?.settings.feature_state.replicas.clone()
    }

    /// Whether the copies of a resynchronization are complete.
    fn is_copied(&self, replicas: &Replicas) -> bool {
        replicas.resync().is_some_and(|it| it.is_copying)
            && replicas.regions.floor_micros > 0
            && self.watermark(replicas).is_some()
    }

    async fn run_disposals(&self) {
        let set = JobSet::default();
        let look = async {
            loop {
                self.client.runtime.sleep(self.options.check_interval / 2).await;
                let catalog = self.catalog.borrow();
                let due = global_tables(&catalog).filter(|(_, it)| it.awaits_deletion());
                due.for_each(|(table, _)| set.start(table.record.id.0));
            }
        };
        // The next look repeats what fails.
        let dispose = |id: u64| async move {
            let Some(table) = self.catalog.borrow().get(id).cloned() else { return };
            if let Some(deletes) = disposal::ask_peers(self.client, &self.remotes, &table).await {
                let _ = self.change(id, ReplicaChange::Dispose { deletes }).await;
            }
        };
        let _: ((), ()) = join(look, set.run(dispose)).await;
    }

    async fn run_resyncs(&self) {
        let set = JobSet::default();
        let look = async {
            loop {
                self.client.runtime.sleep(self.options.check_interval / 4).await;
                let catalog = self.catalog.borrow();
                let due = global_tables(&catalog).filter(|(_, it)| self.is_copied(it));
                let due = BTreeSet::from_iter(
                    due.map(|(table, it)| (table.record.name.clone(), it.regions.copy)),
                );
                set.retain(|key| due.contains(key));
                due.into_iter().for_each(|key| set.start(key));
            }
        };
        let resync = |(table, _): (String, u64)| async move {
            let Some(shard) = self.client.cluster.system_leader() else { return };
            let job = self.client.job(JobSpec::new(JobKind::Prune, &table, Budget::Shard(shard)));
            while let Some(replicas) = self.replicas(&table).filter(|it| self.is_copied(it))
                && job.step(self.complete_resync(&replicas, &job)).await.is_err()
            {}
        };
        let _: ((), ()) = join(look, set.run(resync)).await;
    }

    /// After the copies, deletes the items whose deletes this replica has lost, and whose tombstones are purged.
    async fn complete_resync(&self, replicas: &Replicas, job: &Job) -> Result<()> {
        let (regions, resync) = (&replicas.regions, replicas.resync().ok_or(ClusterError::Stale)?);
        let mut peers = Vec::new();
        for (region, member) in regions.peers() {
            peers.push((
                self.remotes.get(self.client, region)?,
                member.table.ok_or(ClusterError::Stale)?,
            ));
        }
        let prune_range = async |(start, end): (Vec<u8>, Option<Vec<u8>>)| {
            let pruned = self.remember(regions.table, |it| it.pruned.get(&start).cloned());
            let after = pruned.filter(|it| it.0 == regions.copy).map_or(start.clone(), |it| it.1);
            let mut sides = vec![Side::new(self.client, regions.table, &after)];
            sides.extend(peers.iter().map(|(remote, peer)| Side::new(remote, *peer, &after)));
            let store = async |tombstones: Rows, last: Vec<u8>| -> Result<()> {
                job.pay(bytes_of(&tombstones)).await;
                self.client.replicate(peers[0].1, regions.table, tombstones).await?;
                self.remember(regions.table, |it| {
                    it.pruned.insert(start.clone(), (regions.copy, last));
                    let current = it.pruned.iter().filter(|(_, (copy, _))| *copy == regions.copy);
                    let done = current
                        .map(|(start, (_, last))| hash_hint(last).saturating_sub(hash_hint(start)));
                    job.set_done(done.fold(0, u64::saturating_add), u64::MAX);
                });
                Ok(())
            };
            prune(sides, &regions.members, end.as_deref(), store).await
        };
        if resync.prunes && !planted::has(Bug::KeepPurgedDeletes) {
            join_all(ranges().map(&prune_range)).await.into_iter().collect::<Result<()>>()?;
        }
        self.change(regions.table, ReplicaChange::AdvanceResync(regions.copy)).await
    }

    async fn run_verifications(&self) {
        let set = JobSet::default();
        let look = async {
            loop {
                self.client.runtime.sleep(self.options.check_interval).await;
                let mut due = self.due_comparisons();
                set.retain(|key| due.contains(key));
                // The oldest result comes first, and one that an operator has asked for has none.
                due.sort_by_key(|(_, _, pass)| pass.follows);
                let running_max = set.count() + STARTS_MAX;
                due.into_iter()
                    .take_while(|_| set.count() < running_max)
                    .for_each(|it| set.start(it));
            }
        };
        // One that fails is due again at the next look.
        let _: ((), ()) = join(look, set.run(|it| async move { _ = self.verify(it).await })).await;
    }

    fn due_comparisons(&self) -> Vec<Comparison> {
        let (catalog, now_micros) = (self.catalog.borrow(), self.client.runtime.now_micros());
        let mut due = Vec::new();
        for (table, replicas) in global_tables(&catalog).filter(|(_, it)| it.resync().is_none()) {
            let regions = &replicas.regions;
            for (region, target) in
                regions.peers().filter_map(|(region, it)| Some((region, it.table?)))
            {
                let follows = replicas.peers.get(region).map_or(0, |it| it.verified_micros);
                let pause = match self
                    .remember(regions.table, |it| it.verified.get(&target) == Some(&it.changes))
                {
                    true => self.options.idle_verify_interval,
                    false => self.options.compare_pause,
                };
                if Duration::from_micros(now_micros.abs_diff(follows)) >= pause
                    && !replicas.is_resyncing(region)
                    && self.watermark(replicas).is_some()
                {
                    let pass = Pass { target, revision: regions.copy, follows };
                    due.push((table.record.name.clone(), region.to_owned(), pass));
                }
            }
        }
        due
    }

    /// Has the table compared with a peer's, and stores the result.
    async fn verify(&self, (table_name, region, mut pass): Comparison) -> Result<()> {
        let replicas = self.replicas(&table_name).filter(|it| it.regions.copy == pass.revision);
        let (client, replicas) = (self.client, replicas.ok_or(ClusterError::Stale)?);
        let (table, remote) = (replicas.regions.table, self.remotes.get(client, &region)?);
        // The findings for an operator's earlier request must not answer this one.
        let follows = pass.follows;
        if follows == 0 {
            pass.follows = client.runtime.random();
        }
        let order = || {
            let up_to_micros = self.watermark(&replicas)?;
            let (table_name, target_name) = (table_name.clone(), region.clone());
            Some(Order { pass, table, table_name, target_name, is_region: true, up_to_micros })
        };
        let changes = self.remember(table, |it| it.changes);
        let found = run_pass(client, vec![table], &order, self.options.check_interval).await?;
        let own = client.survey(&[table], |found| cover_all(found)).await;
        let its = remote.survey(&[pass.target], |found| cover_all(found)).await;
        // Nor must this pass answer a request that has arrived since it began, unless the catalog has yet to show it.
        let peer = self.replicas(&table_name).and_then(|mut it| it.peers.remove(&region));
        let is_superseded = peer.map_or(0, |it| it.verified_micros) != follows;
        if is_superseded || !cover_all(&own) || !cover_all(&its) {
            return Err(ClusterError::Stale);
        }
        let coverage = Coverage {
            up_to_micros: found.up_to_micros,
            pending_keys: found.pending_keys,
            backlog_bytes: backlog_bytes(&own, &its),
        };
        let state = PeerState {
            verified_micros: client.runtime.now_micros(),
            differences: found.differences,
            first_difference: found.first_difference,
            coverage: Some(coverage),
            ..PeerState::default()
        };
        self.change(table, ReplicaChange::Verified(region, state)).await?;
        let is_equal = found.differences + coverage.pending_keys + coverage.backlog_bytes == 0;
        self.remember(table, |it| match is_equal && changes.0 <= coverage.up_to_micros {
            true => it.verified.insert(pass.target, changes),
            false => it.verified.remove(&pass.target),
        });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peers_problem_follows_its_cause_without_a_write_in_every_round() {
        let (first, second) = (Some("no node has responded"), Some("the certificate is revoked"));
        assert!(replaces(second, first, Some(REWORD_PAUSE)) && replaces(second, first, None));
        assert!(!replaces(second, first, Some(Duration::ZERO)) && !replaces(first, first, None));
        assert!(replaces(None, first, Some(Duration::ZERO)));
    }
}
