//! One round of maintenance. It reads only the tables that no heartbeat shows to be idle, and one other.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use forebay_archive::{
    Archive, ArchivedTable, Error, Heartbeats, Request, Runtime, TableKey, micros, timeout,
};
use forebay_core::archive::{ArchiveCommand, ArchiverReport};
use forebay_core::ids::TableId;
use forebay_core::message::{FeedCommand, FeedRequest, PartitionFeed, SurveyScope};
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};

use super::verifier::short_id;
use super::{Known, Maintenance, VerificationTask};
use crate::archiver::marks::{TICKS_MAX, list};
use crate::archiver::retention::has_expired;
use crate::archiver::time::REQUEST_TIMEOUT;
use crate::archiver::verification::request_bases;

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// An index lists all segments since the last record of its table's quietest partition: so many rounds at most.
const UNSETTLED_ROUNDS: u32 = 10;

impl Maintenance {
    /// One table's failure does not keep the others from their turn.
    pub(super) async fn round(&self) -> Result<(), Error> {
        let (archive, cluster) = (&self.archive, self.cluster.id());
        // By a clock that is days ahead, retention would delete what restores need.
        self.time.synchronize(&self.cluster).await?;
        let (now_micros, last_micros) = (self.time.now_micros(), self.round_micros.take());
        let nodes = timeout(&*self.time, LOOKUP_TIMEOUT, self.follow_catalog()).await.flatten();
        let requests = archive.folder(cluster).requests().await?;
        let keys = archive.folder(cluster).table_keys().await?;
        let heartbeats = archive.heartbeats(cluster, 0).await?;
        self.round_micros.set(now_micros);

        let due = self.tables_to_read(&keys, &requests, &heartbeats);
        let mut result = self.read_tables(due, &heartbeats).await;
        // A new leader of the system group has few reports yet.
        let nodes = nodes.filter(|_| last_micros > 0).unwrap_or_default();
        result = result.and(self.hand_out(&requests, &nodes).await);
        self.unverified.filled.notify_one();
        self.unexpired.filled.notify_one();
        self.tick_idle_partitions(&heartbeats).await;

        // The pumps get a round to replace their heartbeats after an outage.
        let before_micros = last_micros.min(now_micros).saturating_sub(heartbeats.age_micros_max());
        let pruned =
            archive.folder(cluster).prune_heartbeats(&heartbeats, before_micros, |id, idle| {
                self.known.borrow().get(&id).is_some_and(|it| it.view.proves(idle))
            });
        result = result.and(pruned.await.map(|kept| self.outdated.borrow_mut().extend(kept)));
        for key in keys.into_iter().filter(|it| !self.known.borrow().contains_key(&it.id)) {
            archive.table_folder(key).delete_leftovers().await?;
        }
        self.abandoned.filled.notify_one();
        result
    }

    /// Marks the tables whose definitions have changed, and returns the nodes' reports.
    async fn follow_catalog(&self) -> Option<Vec<ArchiverReport>> {
        let state = self.cluster.ask(ArchiveCommand::Describe).await.ok()?;
        let unchanged = self.cluster.unchanged_tables(self.generation.get(), state.generation);
        if let Some(unchanged) = unchanged.await.ok()? {
            let known = self.known.borrow();
            let live = known.iter().filter(|(_, it)| it.table.deleted_micros.is_none());
            self.outdated
                .borrow_mut()
                .extend(live.map(|(id, _)| *id).filter(|id| !unchanged.contains(id)));
        }
        self.generation.set(state.generation);
        Some(state.reports)
    }

    /// Updates the statuses of the idle tables, and returns the others.
    fn tables_to_read(
        &self,
        keys: &[TableKey],
        requests: &[Request],
        heartbeats: &Heartbeats,
    ) -> BTreeSet<u64> {
        let (mut known, mut due) = (self.known.borrow_mut(), self.outdated.take());
        due.extend(self.verified.take());
        let requested = BTreeSet::from_iter(requests.iter().filter_map(|request| match request {
            Request::Verify { table, .. } => Some(*table),
            _ => None,
        }));
        due.extend(self.delegated.replace(requested.clone()).difference(&requested));
        due.extend(keys.iter().map(|key| key.id).filter(|id| !known.contains_key(id)));
        let listed = BTreeSet::from_iter(keys.iter().map(|key| key.id));
        due.extend(known.keys().filter(|id| !listed.contains(id)));
        // An operator's command may have changed any table's folder.
        due.extend(known.iter().min_by_key(|(_, it)| it.read_at).map(|(id, _)| *id));
        let recent_micros = self.time.now_micros().saturating_sub(heartbeats.age_micros_max());
        for (id, Known { table, view, status, .. }) in known.iter_mut() {
            let timeline = view.timeline(heartbeats);
            let current = self.archive.status_of(table, &timeline, view.verification.clone());
            let is_idle = match current.deleted_micros.is_some() || current.archive_disabled {
                true => !view.has_changed(),
                false => {
                    timeline.latest_micros()
                        > timeline.newest_record_micros().max(Some(recent_micros))
                }
            };
            if is_idle && current.problems.is_empty() && current.mismatches.is_empty() {
                *status = current;
            } else {
                due.insert(*id);
            }
            if has_expired(
                table,
                &timeline,
                self.time.now_micros().saturating_sub(micros(self.options.retention_of(table))),
            ) {
                due.insert(*id);
            }
        }
        due
    }

    pub(super) async fn index(
        &self,
        archive: &Archive,
        key: TableKey,
        heartbeats: &Heartbeats,
    ) -> Result<(), Error> {
        let Some(table) = self.define(key).await? else {
            self.known.borrow_mut().remove(&key.id);
            return Ok(());
        };
        let view = Rc::new(archive.view(key).await?);
        let timeline = view.timeline(heartbeats);
        let status = self.archive.status_of(&table, &timeline, view.verification.clone());
        let before = self.known.borrow_mut().remove(&key.id);
        let is_verified =
            before.as_ref().is_some_and(|it| it.view.verification != view.verification);
        let start_micros =
            self.time.now_micros().saturating_sub(micros(self.options.retention_of(&table)));
        // A deletion that was interrupted continues after the next verification.
        if has_expired(&table, &timeline, start_micros) || is_verified && view.has_deletions() {
            self.unexpired.tables.borrow_mut().insert(key.id);
        }
        let due_micros = before.and_then(|it| it.due_micros).filter(|_| !is_verified);
        let read_at = self.time.elapsed();
        // The status is current even if the store accepts no writes.
        let known = Known { table, view: Rc::clone(&view), status, read_at, due_micros };
        self.known.borrow_mut().insert(key.id, known);
        archive.update_index(&view).await?;
        request_bases(&self.archive, &timeline).await
    }

    /// The table's definition, which it stores if the archive's is outdated or lost.
    async fn define(&self, key: TableKey) -> Result<Option<ArchivedTable>, Error> {
        let stored = match self.archive.table(key).await {
            Ok(table) => Some(table),
            Err(Error::UnknownTable(_)) => None,
            Err(error @ (Error::Corrupt { .. } | Error::Missing { .. })) => {
                tracing::warn!(%error, "a table has no intact definition");
                None
            }
            Err(error) => return Err(error),
        };
        let remembered = || Some(self.known.borrow().get(&key.id)?.table.clone());
        let Some(last) = stored.clone().or_else(remembered) else {
            return self.redefine(key).await;
        };
        let lookup = self.cluster.table(last.name(), TableId(key.id));
        let current = match timeout(&*self.time, LOOKUP_TIMEOUT, lookup).await {
            Some(Ok(Some(definition))) => ArchivedTable::new(key.cluster, definition),
            Some(Ok(None)) if stored.is_none() => return Ok(None),
            Some(Ok(None)) => {
                let deleted_micros = last.deleted_micros.or(Some(self.time.now_micros()));
                ArchivedTable { deleted_micros, ..last.clone() }
            }
            _ => {
                self.outdated.borrow_mut().insert(key.id);
                return Ok(stored);
            }
        };
        if stored.as_ref() != Some(&current) {
            self.archive.put_table(&current).await?;
        }
        Ok(Some(current))
    }

    /// Requests each due verification of a large table from the node that has fewest, and queues the others here.
    async fn hand_out(&self, requests: &[Request], nodes: &[ArchiverReport]) -> Result<(), Error> {
        let (archive, cluster) = (&self.archive, self.cluster.id());
        let able = || nodes.iter().filter(|it| it.verifies);
        let has_healthy = able().any(|it| it.problems.is_empty());
        let chosen = able().filter(|it| it.problems.is_empty() || !has_healthy);
        let mut loads = BTreeMap::from_iter(chosen.map(|it| (short_id(it.node_id), 0_u64)));
        let mut due = self.due_verifications();
        for &request in requests {
            let is_void = match request {
                Request::Temporary { until_micros, .. } => until_micros < self.time.now_micros(),
                Request::NewBase { .. } => false,
                Request::Verify { table, node } => {
                    loads.entry(node).and_modify(|load| *load += 1);
                    let is_served = loads.contains_key(&node) || nodes.is_empty();
                    due.retain(|(id, _)| *id != table || !is_served);
                    !is_served || !self.known.borrow().contains_key(&table)
                }
            };
            if is_void {
                archive.folder(cluster).delete_request(request).await?;
            }
        }
        for (table, is_large) in due {
            match loads.iter_mut().min_by_key(|(_, load)| **load) {
                _ if !is_large => _ = self.unverified.tables.borrow_mut().insert(table),
                Some((&node, load)) => {
                    *load += 1;
                    self.delegated.borrow_mut().insert(table);
                    archive.folder(cluster).put_request(Request::Verify { table, node }).await?;
                }
                None => {}
            }
        }
        Ok(())
    }

    /// The tables, and whether each is large.
    fn due_verifications(&self) -> Vec<(u64, bool)> {
        let (mut due, now_micros) = (Vec::new(), self.time.now_micros());
        let (queued, verified) = (self.unverified.tables.borrow(), self.verified.borrow());
        for (id, Known { table, view, due_micros, .. }) in self.known.borrow_mut().iter_mut() {
            let since = self.options.due_micros(view, now_micros);
            *due_micros = since.map(|since| due_micros.unwrap_or(since).min(since));
            if since.is_some() && !queued.contains(id) && !verified.contains(id) {
                let task = VerificationTask::new(table.key, view, &self.options, &*self.time);
                due.push((*id, task.bytes > self.options.small_bytes));
            }
        }
        due
    }

    /// Indexes, verifications and snapshots end at the last record of a table's quietest partition. So an idle
    /// partition logs a tick when others have written. The next round repeats what fails.
    async fn tick_idle_partitions(&self, heartbeats: &Heartbeats) {
        let unsettled_micros =
            micros(self.options.index_interval * UNSETTLED_ROUNDS) + heartbeats.age_micros_max();
        let mut behind = BTreeSet::new();
        for (id, Known { view, .. }) in self.known.borrow().iter() {
            let newest_micros = view.logged.newest_record_micros().unwrap_or(0);
            let least_micros =
                view.written_micros().max(newest_micros.saturating_sub(unsettled_micros));
            let claims = heartbeats.of(*id).filter(|it| it.mark.time_micros < least_micros);
            behind.extend(claims.map(|it| (it.run.group, it.mark.position)));
        }
        // If a table's definition is lost, only its pump can store it again, and does so with a segment.
        let is_lost = |id: &u64| {
            !self.known.borrow().contains_key(id) && !self.outdated.borrow().contains(id)
        };
        let lost = heartbeats.tables().into_iter().filter(is_lost).flat_map(|id| heartbeats.of(id));
        behind.extend(lost.map(|it| (it.run.group, it.mark.position)));
        if behind.is_empty() {
            return;
        }
        let tick = async |shard, PartitionFeed { group, feed, .. }: PartitionFeed| {
            if let Some(feed) = feed.filter(|it| behind.contains(&(group, it.head.position))) {
                let (incarnation, command) = (feed.state.incarnation, FeedCommand::Tick);
                let reply =
                    self.cluster.feed(shard, FeedRequest::Command { group, incarnation, command });
                timeout(&*self.time, REQUEST_TIMEOUT, reply).await;
            }
        };
        let tick_shard = async |shard| {
            let listed = list(&self.cluster, &*self.time, shard, SurveyScope::All).await;
            let partitions = stream::iter(listed.unwrap_or_default().partitions);
            partitions.for_each_concurrent(TICKS_MAX, |it| tick(shard, it)).await;
        };
        join_all(self.cluster.shards().into_iter().map(&tick_shard)).await;
    }
}
