//! One rollback after another of a table of its own, beside a writer and amid the run's faults (**Rule (rollback)**).
//!
//! ```text
//!   fill ─► the target's time ─► bad puts and deletes ─► mark ─► the rollback, and puts and deletes ─► checked
//! ```
//!
//! Every put of the operator has a value of its own, and its deletes are of keys that the target has. So the chosen
//! history shows which writes are the rollback's: those that give a key its state in the target.

use std::collections::BTreeSet;

use std::time::Duration;

use forebay_archive::{Runtime, TableKey};
use forebay_core::digest::Digest;
use forebay_core::key::KeyBuf;
use forebay_core::message::{CreateTableRequest, DeleteRequest, PutRequest, ReturnValues};
use forebay_core::table::{TableRecord, TableStatus};
use forebay_dynamodb::backup::{BackupFault, RestorePoint};
use forebay_dynamodb::rollback::{Counts, Rollback, RollbackAction, RollbackRequest};
use forebay_services::archiver::{mark, wait_marked};
use forebay_services::backup::rollback::Rollbacks;
use forebay_services::backup::{Result, of_archive};
use futures_util::future::join_all;

use super::restores::{Goal, Operator, PAUSE};
use super::{CLUSTER, SECOND};
use crate::items;
use crate::world::World;

/// Its prefix keeps its writes from the checks of the workload's tables.
pub(super) const TABLE: &str = "restored-in-place";
const KEYS: usize = 40;
/// The keys that each round fills, and of those the first that it deletes.
const FILLED: usize = 30;
const DELETED: usize = 10;
/// The writer beside a rollback takes one key in so many.
const CONTENDED_ONE_IN: usize = 4;
/// The table rests before each round, so that the backup plan finds it unchanged.
const REST_NANOS: u64 = 6 * SECOND;
const PATIENCE: Duration = Duration::from_secs(5);

#[derive(Clone, Debug)]
enum Stage {
    /// These keys have no acknowledged put yet.
    Fill(BTreeSet<usize>),
    /// Until this time.
    Rest(u64),
    /// The target's time.
    Spoil(u64),
    Begin(RollbackRequest),
    Watch(RollbackRequest, String),
    /// The world has yet to check it.
    Ended(RollbackRequest, Rollback, Counts),
}

impl Default for Stage {
    fn default() -> Stage {
        Stage::Fill((0..FILLED).collect())
    }
}

/// What the operator remembers across kills.
#[derive(Debug, Default)]
pub(super) struct Rolling {
    table: Option<TableRecord>,
    stage: Stage,
}

impl Operator {
    /// Returns whether the write was acknowledged.
    async fn write_key(&self, table: u64, key: usize, deletes: bool) -> bool {
        let (name, bytes, host) = (items::entry_name(key), &mut Vec::new(), &self.host);
        let (epoch, condition, return_values, return_old_on_failure) =
            (0, None, ReturnValues::None, false);
        if deletes {
            let key = items::key_item(bytes, &name);
            return host
                .offer(&DeleteRequest {
                    table,
                    epoch,
                    key,
                    condition,
                    return_values,
                    return_old_on_failure,
                })
                .await;
        }
        let item = items::item(bytes, &name, host.random() >> 32);
        host.offer(&PutRequest {
            table,
            epoch,
            item,
            condition,
            return_values,
            return_old_on_failure,
        })
        .await
    }

    /// Never ends.
    pub(super) async fn write_beside_rollbacks(self) {
        loop {
            self.host.sleep(PAUSE / 2).await;
            let table = match &self.state.borrow().rolling {
                Rolling { table: Some(table), stage: Stage::Begin(_) | Stage::Watch(..) } => {
                    table.id.0
                }
                _ => continue,
            };
            let key = self.host.random() as usize % (KEYS / CONTENDED_ONE_IN) * CONTENDED_ONE_IN;
            self.write_key(table, key, key < FILLED && self.host.random().is_multiple_of(3)).await;
        }
    }

    /// Takes the next step of a round.
    pub(super) async fn roll_back(&self, service: &Rollbacks) -> Result<()> {
        let (table, stage, now) = {
            let state = self.state.borrow();
            (state.rolling.table.as_ref().map(|it| it.id.0), state.rolling.stage.clone(), state.now)
        };
        let Some(table) = table else {
            let create = CreateTableRequest {
                name: TABLE,
                partition_key: items::PK,
                partition_key_type: b'S',
                sort_key: "",
                sort_key_type: 0,
                partitions: 2,
            };
            self.host.offer(&create).await;
            let record = self.cluster.definition(TABLE).await?.map(|it| it.record);
            self.state.borrow_mut().rolling.table =
                record.filter(|it| it.status == TableStatus::Active);
            return Ok(());
        };
        let awaits_reuse = {
            let state = self.state.borrow();
            state.awaits_reuse && now + REST_NANOS < state.ends_at
        };
        let next = match stage {
            Stage::Fill(keys) if keys.is_empty() => Stage::Rest(now + REST_NANOS),
            Stage::Fill(keys) => {
                let written =
                    join_all(keys.iter().map(|key| self.write_key(table, *key, false))).await;
                Stage::Fill(
                    keys.into_iter().zip(written).filter(|it| !it.1).map(|it| it.0).collect(),
                )
            }
            Stage::Rest(until) if now >= until && !awaits_reuse => {
                let micros = mark(&self.cluster.shards(CLUSTER), &*self.host, table, PATIENCE)
                    .await
                    .map_err(of_archive)?;
                let reached = wait_marked(
                    &self.archive,
                    TableKey { cluster: CLUSTER, id: table },
                    micros,
                    PATIENCE,
                )
                .await;
                reached.and_then(|(timeline, _)| timeline.check(micros)).map_err(of_archive)?;
                Stage::Spoil(micros)
            }
            Stage::Spoil(micros) => {
                let keys = (0..KEYS).filter(|_| !self.host.random().is_multiple_of(4));
                join_all(keys.map(|key| self.write_key(table, key, key < DELETED))).await;
                self.split_sometimes(TABLE).await?;
                let has_keys = self.host.random().is_multiple_of(3);
                let keys = (0..KEYS).filter(|_| has_keys && self.host.random().is_multiple_of(2));
                Stage::Begin(RollbackRequest {
                    token: self.host.random(),
                    point: RestorePoint::UnixMillis(micros / 1000),
                    keys: keys.map(|key| items::entry_name(key).as_bytes().to_vec()).collect(),
                    is_preview: false,
                })
            }
            Stage::Begin(request) => {
                let begun = service.serve(TABLE, RollbackAction::Begin(request.clone())).await?;
                Stage::Watch(request, begun.id)
            }
            Stage::Watch(request, id) => {
                self.split_sometimes(TABLE).await?;
                let rollback = service.serve(TABLE, RollbackAction::Describe(Some(id))).await?;
                match rollback.outcome.clone() {
                    None => return Ok(()),
                    Some(Ok(counts)) => Stage::Ended(request, rollback, counts),
                    // Its mark has fallen into a gap of the archive, and it has written nothing.
                    Some(Err(error)) if error.fault == BackupFault::InvalidTime => Stage::default(),
                    Some(Err(error)) => return Err(error),
                }
            }
            Stage::Rest(_) | Stage::Ended(..) => return Ok(()),
        };
        self.state.borrow_mut().rolling.stage = next;
        Ok(())
    }
}

impl World {
    /// Compares a rollback that has ended with the chosen history, and begins the next round.
    pub(super) fn check_rollback(&mut self) -> std::result::Result<(), String> {
        let archiving = self.archiving.as_ref().expect("it archives");
        let Some(state) =
            archiving.restoring.as_ref().filter(|_| !self.agreement.expects_differences())
        else {
            return Ok(());
        };
        let state = &mut *state.borrow_mut();
        let Rolling { table: Some(table), stage: Stage::Ended(request, rollback, counts) } =
            &state.rolling
        else {
            return Ok(());
        };
        let founded = state.table_groups[&table.id.0]
            .iter()
            .copied()
            .filter(|it| !archiving.chosen.is_child(*it));
        let (history, mut differing, mut contended) =
            (archiving.chosen.writes(&founded.collect()), 0, 0);
        for (number, name) in (0..KEYS).map(items::entry_name).enumerate() {
            let mut key = KeyBuf::new();
            key.set_partition(&table.hash_seed, name.as_bytes()).expect("it is short");
            let writes =
                history.get(&Digest::of(key.as_bytes(), &[]).0).map_or(&[][..], Vec::as_slice);
            let at = |micros| writes.iter().rfind(|it| it.micros <= micros).and_then(|it| it.item);
            let (target, marked) = (at(rollback.target_micros), at(rollback.mark_micros));
            let is_due = target != marked
                && (request.keys.is_empty() || request.keys.iter().any(|it| it == name.as_bytes()));
            // A late delete of the previous round has removed the key from the target, so the writer's deletes look like
            // the rollback's.
            let is_ambiguous = number < FILLED && target.is_none();
            let (mut current, mut is_contended, name) = (marked, is_ambiguous, &*name);
            for write in
                writes.iter().filter(|it| it.micros > rollback.mark_micros && !is_ambiguous)
            {
                match write.item == target {
                    true if !is_due => {
                        return Err(format!(
                            "a rollback has written key {name}, which it should leave alone"
                        ));
                    }
                    true if current != marked => {
                        return Err(format!(
                            "a rollback has overwritten a later write to key {name}"
                        ));
                    }
                    is_rollbacks => {
                        (current, is_contended) = (write.item, is_contended || !is_rollbacks)
                    }
                }
            }
            if is_due && !is_contended && current != target {
                return Err(format!(
                    "a rollback has ended without returning key {name} to its target"
                ));
            }
            (differing, contended) =
                (differing + u64::from(is_due), contended + u64::from(is_due && is_contended));
        }
        let written = counts.added + counts.changed + counts.deleted;
        if written + counts.overwritten != differing || counts.overwritten > contended {
            return Err(format!(
                "a rollback reports {counts:?}, but {differing} items differed, and clients wrote {contended} of them"
            ));
        }
        self.stats.rollbacks += 1;
        self.stats.items_left_alone += counts.overwritten;
        state.rolling.stage = Stage::default();
        if self.now + 2 * REST_NANOS >= self.options.nanos {
            state.open.remove(&Goal::Rollback);
        }
        Ok(())
    }
}
