//! Handlers for [the requests of global tables](forebay_core::message::GlobalRequest).

use forebay_core::changes::Body;
use forebay_core::changes::Cause;
use forebay_core::digest::Digest;
use forebay_core::global::{Resync, Versioned};
use forebay_core::message::{ArchivedGlobalRequest, ChangeReply};
use forebay_core::planted::{self, Bug};
use forebay_storage::store::{Current, GroupOrdinal, Visit};

use super::Items;
use super::feed::{NotLogged, unfit};
use super::queue::{READ_BYTES_MAX, ROWS_MAX, check_key, place_of, version};
use super::rows::{Batch, StoredRows};
use super::sweep::{slice, slice_up_to};
use crate::partition::{Blocked, ItemWrite, Partition, completed};
use crate::refusal::Refusal;
use crate::shard::Caller;
use crate::shard::admission::cost::{RequestCost, Target};
use crate::shard::groups::Groups;
use crate::shard::scheduler::Class;

impl Items {
    /// The group's queue runs.
    pub(super) fn serve_global(
        &mut self,
        groups: &mut Groups,
        caller: Caller,
        group: GroupOrdinal,
        (request, stored): (&ArchivedGlobalRequest, Option<StoredRows>),
        reply: &mut ChangeReply,
    ) -> Result<(), NotLogged> {
        let config = groups.queue(group).expect("it runs").config();
        let regions = config.regions().filter(|it| it.has_peers());
        let regions = regions.ok_or_else(|| unfit("the table has no replicas in other regions"))?;
        match request {
            ArchivedGlobalRequest::Ship { peer, delivered, after } => {
                ship(groups, group, peer.to_native(), place_of(delivered), after.to_native(), reply)
            }
            ArchivedGlobalRequest::Copied { peer, copy, up_to } => {
                let up_to = up_to.as_ref().map(|key| key.to_vec());
                groups.loaded(group).0.queue().note_copied(
                    peer.to_native(),
                    copy.to_native(),
                    up_to,
                );
                groups.visit(group, Partition::tidy_soon);
                Ok(())
            }
            ArchivedGlobalRequest::Replicate { peer, rows } => {
                // The copies that follow a region's removal must have all that it has sent.
                regions
                    .region_of(peer.to_native())
                    .ok_or_else(|| unfit("the sender is no replica of the table"))?;
                let floor = (regions.floor_micros, regions.resync);
                let batch = Batch { caller, group, class: Class::Client, rows, stored };
                batch.store(groups, reply, |groups, row| {
                    self.replicate(groups, caller, group, row, floor)
                })
            }
            ArchivedGlobalRequest::Hashes { after } => {
                reply.version = version(groups, group)?;
                reply.next = slice(groups, caller, group, after, |key, value| {
                    reply.count += (key.len() + value.len()) as u64;
                    reply.rows.push((key.to_vec(), Versioned::of(value).hashed(key)));
                })?;
                Ok(())
            }
            ArchivedGlobalRequest::Sums { after, ends } => {
                reply.version = version(groups, group)?;
                let last =
                    ends.last().filter(|last| ends.len() <= ROWS_MAX && last[..] > after[..]);
                let range = (
                    &after[..],
                    Some(&last.ok_or_else(|| unfit("the key ranges are invalid"))?[..]),
                );
                let mut sums = vec![Digest::EMPTY; ends.len()];
                reply.next = slice_up_to(groups, caller, group, range, |key, value| {
                    let at = ends[..ends.len() - 1].partition_point(|end| end[..] < *key);
                    sums[at] += Digest::of(key, &Versioned::of(value).hashed(key));
                    Visit::Continue
                })?;
                reply.records = sums.iter().map(|it| it.0.to_le_bytes().to_vec()).collect();
                Ok(())
            }
        }
    }

    fn replicate(
        &mut self,
        groups: &mut Groups,
        caller: Caller,
        group: GroupOrdinal,
        (key, value): (&[u8], &[u8]),
        (floor_micros, resync): (u64, Option<Resync>),
    ) -> Result<(), NotLogged> {
        let new = Versioned::validate(value).ok_or_else(Refusal::malformed)?;
        let table = check_key(groups, group, key)?;
        // **Rule (region floor).** The tombstone that would outrank such a value may be gone.
        let is_below_floor =
            new.written_micros() < floor_micros && !planted::has(Bug::ReplicateBelowFloor);
        // A repair replaces stored values of any age. So do a pruning's tombstones, which the floor may have passed.
        if is_below_floor && resync.is_none_or(|it| it.prunes && new.item().is_some()) {
            return Ok(());
        }
        self.old.clear();
        let old = match groups.store.current(group, key, &mut self.old) {
            Current::Wait(page) => return Err(Blocked::Page(page).into()),
            Current::Damaged => return Err(Blocked::damaged().into()),
            Current::Item { .. } => Some(Versioned::of(&self.old)),
            Current::Absent { .. } if is_below_floor => return Ok(()),
            Current::Absent { .. } => None,
        };
        if old.is_some_and(|old| {
            if planted::has(Bug::KeepLastArrival) { new == old } else { !new.outranks(&old) }
        }) {
            return Ok(());
        }
        let (old_bytes, item) =
            (old.and_then(|it| it.item()).map_or(0, <[u8]>::len), new.item().unwrap_or_default());
        self.key.set_encoded(key);
        self.throttle_located(
            groups,
            caller,
            &RequestCost::exempt_put(Target { table, group }, item),
        )?;
        // **Rule (committed writes).** A locked key rejects it, and the sender tries again.
        groups.propose(group, ItemWrite::new(key, Some(value), Cause::Remote))?;
        self.metering.admission.settle_exempt_write(
            group.0,
            (old_bytes, item.len()),
            false,
            groups.now,
        );
        Ok(())
    }
}

fn ship(
    groups: &mut Groups,
    group: GroupOrdinal,
    peer: u64,
    acknowledged: Option<(u64, u64)>,
    after: u64,
    reply: &mut ChangeReply,
) -> Result<(), NotLogged> {
    // **Rule (cursors).** After `forebay recover`, a position can belong to another record.
    if let Some(acknowledged @ (position, _)) = acknowledged
        && let Some(place) = groups.store.change_log(group).place_at(position)?
        && (place.position, place.time_micros) == acknowledged
    {
        groups.loaded(group).0.queue().note_shipped(peer, place);
    }
    let cursor = groups.queue(group).and_then(|queue| queue.state().cursors.get(&peer));
    let Some(delivered) = cursor.and_then(|it| it.delivered) else { return Ok(()) };
    let (mut records, mut bytes) = (0, 0);
    let end = groups.store.change_log(group).queued(
        after.max(delivered.position).saturating_add(1),
        false,
        &mut |record| {
            if let Body::Change(change) = record.body()
                && let Some(value) = change.write.item.filter(|_| !change.is_remote)
            {
                reply.rows.push((change.write.key.to_vec(), value.to_vec()));
            }
            (reply.count, reply.version) = (record.place().position, record.place().time_micros);
            (records, bytes) = (records + 1, bytes + record.bytes().len());
            if bytes < READ_BYTES_MAX && records < ROWS_MAX { Visit::Continue } else { Visit::Stop }
        },
    );
    if records == 0 {
        completed(end)?;
        groups.loaded(group).0.is_watched = true;
    }
    groups.visit(group, Partition::trim_delivered);
    Ok(())
}
