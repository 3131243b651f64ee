//! Loads a partition's state on its leader, and logs the partition's configuration. The state comes from the *reserved
//! rows*: the B-tree rows that are not items, such as locks and cursors. A partition that a split has just created gets
//! its state from the split's log entry instead.

use forebay_core::changes::feed::{self, Feed, Head};
use forebay_core::changes::{ChangeLog, Config, Queue, QueuePhase, State, rows};
use forebay_core::clock::SKEW_MICROS_MAX;
use forebay_core::ids::Slot;
use forebay_core::message::ErrorCode;
use forebay_core::planted::{self, Bug};
use forebay_core::split::Lineage;
use forebay_core::transaction::{Inheritance, Locks};
use forebay_storage::store::Visit;

use super::{Blocked, Log, Mark, Partition, ReplicaView, completed};
use crate::recover::{Seal, Source, recovered_micros};
use crate::refusal::Refusal;
use crate::replication::Proposal;

impl Partition {
    /// Loads the transactions' locks and the state of archiving. If the partition is a new child of a split, and its
    /// parent was being archived, this function also logs the record that starts the child's own archiving.
    pub(crate) fn load(log: &mut Log<'_>) -> Result<Partition, Blocked> {
        let locks = stored_locks(log).map_err(|it| log.prefetch(it))?;
        let seal: Option<Seal> = match log.store.has_records(log.group) {
            true => log.replica().json_row(rows::seal_key).map_err(|it| log.prefetch(it))?,
            false => None,
        };
        let is_refilled = seal.is_some_and(|it| it.source == Source::Archive);
        let feed =
            stored_feed(log, locks.is_used() && !is_refilled).map_err(|it| log.prefetch(it))?;
        let recovered_micros = recovered_micros(seal, log.replica().lineage());
        let mut partition = Partition {
            id: log.replica().id(),
            changes: ChangeLog { feed, phase: QueuePhase::Unloaded },
            locks,
            contention: Default::default(),
            sweeper: None,
            is_watched: true,
            begun_slot: Slot(0),
            unlogged_base: None,
            recording_since: log.now,
            floor_micros: seal.map_or(0, |it| it.floor_micros).max(recovered_micros),
            recovered_micros,
            trimming: Default::default(),
        };
        let inherited = log.replica().lineage().and_then(Lineage::inherited_feed);
        if let Some((parent, run)) = inherited.filter(|_| !log.store.has_records(log.group)) {
            partition.log_run(log, 0, [], |_, range| Feed::inherit(range, parent, run))?;
        }
        Ok(partition)
    }

    /// Loads the partition's change queue, unless it is loaded already. The change queue is the part of the change log
    /// that the indexes, the stream and the other regions read. Loading reads the queue's configuration, and the
    /// cursors of those consumers. Archiving does not need the queue.
    #[inline]
    pub(crate) fn load_queue(&mut self, log: &mut Log<'_>) -> Result<(), Blocked> {
        if let QueuePhase::Unloaded = self.changes.phase {
            let phase = stored_queue(log).map_err(|it| log.prefetch(it))?;
            self.enter(log, phase);
        }
        if self.is_heir()
            && let Some(config) = parents_config(log).map_err(|it| log.prefetch(it))?
        {
            self.configure(log, &config)?;
        }
        self.changes.migrate();
        Ok(())
    }

    fn enter(&mut self, log: &mut Log<'_>, phase: QueuePhase) {
        self.changes.phase = phase;
        self.changes.migrate();
        log.agenda.sweeps.check_soon(log.group, log.now);
        log.agenda.report_status(log.group);
        self.tidy_soon(log);
    }

    /// Logs a configuration of the change queue, unless the partition already has that configuration or a newer one.
    /// The queue must be loaded.
    pub(crate) fn configure(
        &mut self,
        log: &mut Log<'_>,
        config: &Config,
    ) -> Result<Mark, Blocked> {
        let (id, epoch, now_micros) = (self.id.0, log.replica().epoch(), log.unix_micros);
        let inherited = log.replica().lineage().and_then(Lineage::inherited_queue);
        let to = &mut Vec::new();
        let (mut queue, record) = match (&self.changes.phase, inherited) {
            (QueuePhase::Running(queue), _) => {
                let Some(new) = queue.config().updated(config) else { return Ok(log.last_mark()) };
                return self.log_control(log, |it, now, to| it.configure(&new, epoch, now, to));
            }
            (&QueuePhase::Unconfigured { trimmed, tail, .. }, _) => {
                let state = State { trimmed, ..State::default() };
                let queue = Queue::resume(id, tail, state, config.clone());
                let record = queue.configure(config, epoch, now_micros.max(self.floor_micros), to);
                (queue, record)
            }
            (_, Some((parent, inheritance))) if inheritance.admits(config) => {
                Queue::inherit((id, epoch), (parent.0, inheritance), config, now_micros, to)
            }
            _ => {
                let words = "the configuration is outdated";
                return Err(Refusal::constant(ErrorCode::ConditionFailed, words).into());
            }
        };
        let mark = log.append(Proposal::Queued(record))?;
        queue.proposed(record, now_micros);
        self.enter(log, QueuePhase::Running(Box::new(queue)));
        Ok(mark)
    }

    /// Returns the transaction state that the child inherits if a split is proposed now. That state is the partition's
    /// clock for transactions, and its *floor*: a transaction attempt that began at or before the floor can no longer
    /// commit. None if there is nothing to inherit.
    pub(crate) fn clock_for_child(&self, now_micros: u64) -> Option<Inheritance> {
        let (mut passed, feed) = (self.locks.inheritance(now_micros), &self.changes.feed);
        // **Rule (rising timestamps).** The child's timestamps must be later than its parent's. While the parent is
        // archived, the child inherits the last timestamp of the parent's feed (the change log as the archive reads
        // it). From a stopped feed, the child inherits nothing. So if a stopped feed's last timestamp lies in the
        // future, pass it to the child as the transactions' clock.
        if !feed.is_running() && feed.time_micros() > now_micros + SKEW_MICROS_MAX {
            let passed = passed.get_or_insert(Inheritance { floor_micros: 0, split_micros: 0 });
            passed.split_micros = passed.split_micros.max(feed.time_micros());
        }
        passed
    }
}

fn stored_locks(log: &mut Log<'_>) -> Result<Locks, Blocked> {
    let inherited = log.replica().lineage().and_then(Lineage::inherited_transactions);
    let (mut locks, mut is_intact) = (Locks::new(inherited.cloned()), true);
    if log.store.has_records(log.group) {
        let bounds = rows::lock_bounds(log.replica().id());
        completed(log.store.reserved(log.group, bounds, &mut |key, value| {
            is_intact &= locks.load(key, value, log.unix_micros);
            Visit::Continue
        }))?;
    }
    if is_intact { Ok(locks) } else { Err(Blocked::damaged()) }
}

fn stored_feed(log: &mut Log<'_>, has_transactions: bool) -> Result<Feed, Blocked> {
    if !log.store.has_records(log.group) {
        return Ok(Feed::default());
    }
    let mut head = log.rows().head_at(u64::MAX)?.unwrap_or_default();
    // The change log has two sequences of rows: the *feed* for the archive, and the *queue* for the other consumers.
    // Each queue row also stores a feed position. The search for the archive's records among the queue's rows requires
    // that those positions never decrease. So the feed continues after the last position stored in the queue, even if
    // `forebay recover` has removed the feed's own last rows.
    head.position = head.position.max(log.rows().tail()?.shared_position);
    // Decide whether the partition was never archived. The group has reserved rows (rows that are not items), but those
    // may belong to transactions or to the change queue instead of to the archive. If neither explains them, the rows
    // are left over from archiving that `forebay recover` has ended.
    let is_unused = head == Head::default()
        && log.replica().lineage().and_then(Lineage::inherited_feed).is_none()
        && (has_transactions || log.rows().place_at(u64::MAX)?.is_some());
    match log.replica().row(rows::state_key)? {
        Some(run) => {
            Ok(Feed::new(head, feed::RunState::from_bytes(run).ok_or_else(Blocked::damaged)?))
        }
        None if is_unused => Ok(Feed::default()),
        None => {
            let mut trimmed = head;
            completed(log.rows().records(0, &mut |first| {
                let offset_bytes = first.head().offset_bytes - first.bytes().len() as u64;
                trimmed = Head { position: first.position() - 1, offset_bytes, ..head };
                Visit::Stop
            }))?;
            Ok(Feed::recovered(trimmed, head))
        }
    }
}

fn stored_queue(log: &mut Log<'_>) -> Result<QueuePhase, Blocked> {
    let (tail, replica) = (log.rows().tail()?, log.replica());
    let state = replica.json_row(rows::queue_state_key)?;
    if let Some((state, config)) = state.zip(replica.json_row(rows::config_key)?) {
        let queue = Queue::resume(replica.id().0, tail, state, config);
        return Ok(QueuePhase::Running(Box::new(queue)));
    }
    let inherits = replica.lineage().and_then(Lineage::inherited_queue).is_some();
    if inherits && replica.row(rows::queue_state_key)?.is_none() {
        return Ok(QueuePhase::Heir);
    }
    let is_held = replica.row(rows::config_key)? == Some(rows::CONFIG_AWAITED)
        && !planted::has(Bug::WriteUnconfigured);
    let trimmed = log.rows().first_queued(0, false, |first| first.start())?.unwrap_or(tail.place);
    Ok(QueuePhase::Unconfigured { trimmed, tail, is_held })
}

/// Reads the change queue's configuration from the replica of the split's parent on this shard. Returns None if this
/// shard has no such replica, or if that replica's configuration is older than the one that the parent had at the
/// split.
fn parents_config(log: &Log<'_>) -> Result<Option<Config>, Blocked> {
    let inherited = log.replica().lineage().and_then(Lineage::inherited_queue);
    let Some((id, inheritance)) = inherited else { return Ok(None) };
    let parent = log.store.groups.ordinal(id).filter(|it| log.replication.has_member(*it));
    match parent.map(|group| ReplicaView { group, ..log.replica() }.json_row(rows::config_key)) {
        Some(Ok(config)) => Ok(config.filter(|config| inheritance.admits(config))),
        Some(Err(missing @ Blocked::Page(_))) => Err(missing),
        None | Some(Err(_)) => Ok(None),
    }
}
