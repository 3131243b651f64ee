//! The receiver of a rebuild: sends the store's range requests to a source, and at the end gets that source's digest.
//!
//! **The slot of the digests.** A store can compute its digest only at a slot that it has not passed, and under load
//! the source is ahead of the receiver. So the receiver names a slot ahead of its own, and a farther one each time
//! that the source has passed it. If writes stop before that slot, it begins again with its last one.

use forebay_core::ids::Slot;
use forebay_core::message::peer::{DigestMessage, DigestStep, SnapshotMessage};
use forebay_core::time::Nanos;
use forebay_storage::store::{RebuildNeed, RebuildPurpose};

use super::transfer::{Ends, Interruption, Retries, Shard};
use super::{RETRY_NANOS, demotion};
use crate::link::Links;
use crate::replication::member::Members;

/// A response takes at most this part of a second at the copy's rate.
const RESPONSES_PER_SECOND: u64 = 8;
/// Bytes that were found equal count against the rate with this part: both ends read the leaves.
const EQUAL_COST_PART: u64 = 8;
/// Each slot that is named lies so many times farther ahead, up to [`LEAD_SLOTS_MAX`].
const LEAD_FACTOR: u64 = 4;
const LEAD_SLOTS_MAX: u64 = 1 << 18;
/// A source writes a checkpoint before it tells its digest, and is given up after so many times
/// `SnapshotSettings::silent_nanos`. Each timeout doubles the next, so a slow device only delays the end.
const DIGEST_TIMEOUT_FACTOR: u64 = 60;
const DIGEST_DOUBLINGS_MAX: u32 = 16;

/// A rebuild that this shard is receiving.
#[derive(Debug)]
pub(super) struct Rebuild {
    ends: Ends,
    /// Added to the store's request numbers.
    number: u64,
    /// The request in flight.
    request: Option<u64>,
    retries: Retries,
    verification: Option<Verification>,
}

#[derive(Debug)]
struct Verification {
    /// None: the next step names a slot.
    slot: Option<Slot>,
    lead_slots: u64,
    /// When the source is asked again, and what was chosen here at the last time.
    poll_at: Nanos,
    chosen: Slot,
    begun_at: Nanos,
}

impl Rebuild {
    pub(super) fn new(ends: Ends, number: u64) -> Rebuild {
        Rebuild { ends, number, request: None, retries: Retries::default(), verification: None }
    }

    pub(super) fn step(
        &mut self,
        shard: &mut Shard<'_>,
        links: &mut Links,
    ) -> Result<(), Interruption> {
        let (group, now) = (self.ends.group, shard.now);
        if !demotion::can_rebuild(shard.members, group, now) {
            shard.store.end_rebuild();
            return Err(Interruption::LogStalled);
        }
        let purpose = match shard.members.get(group).is_promoted() {
            true => RebuildPurpose::Repair,
            false if shard.members.moves_here(group) => RebuildPurpose::Move,
            false => RebuildPurpose::Replacement,
        };
        shard.store.begin_rebuild(group, purpose)?;
        if let Some(reason) = shard.store.receiver.take_new_pass() {
            shard.members.progress(group, now).interrupted(&reason, true);
        }
        let source_slot = shard.store.receiver.progress().map_or(Slot(0), |progress| progress.slot);
        demotion::note_source_at(shard.members, group, source_slot, now);
        match shard.store.rebuild_need(0) {
            RebuildNeed::Nothing => self.verification = None,
            RebuildNeed::Ranges(number, _) => self.request_ranges(shard, links, number)?,
            RebuildNeed::Digest(slot) => self.request_digest(shard, links, slot)?,
        }
        Ok(())
    }

    fn request_ranges(
        &mut self,
        shard: &mut Shard<'_>,
        links: &mut Links,
        number: u64,
    ) -> Result<(), Interruption> {
        if self.request.is_none() {
            shard.rate.begin_copy(shard.now);
        }
        if self.request.replace(number) != Some(number) {
            (self.retries, self.verification) = (Retries::default(), None);
        }
        let response_bytes = shard.bytes_per_second(self.ends.group) / RESPONSES_PER_SECOND;
        if self.retries.is_due(shard)?
            && let Some((route, peer)) = self.ends.route(shard)
            && let RebuildNeed::Ranges(_, ranges) = shard.store.rebuild_need(response_bytes)
        {
            links.send_large(peer, &ranges.to_wire(route, self.number.wrapping_add(number)));
        }
        Ok(())
    }

    pub(super) fn receive(
        &mut self,
        shard: &mut Shard<'_>,
        number: u64,
        response: SnapshotMessage<'_>,
    ) -> Result<(), Interruption> {
        let is_open = matches!(shard.store.rebuild_need(0), RebuildNeed::Ranges(open, _)
            if self.request == Some(open) && self.number.wrapping_add(open) == number);
        match response {
            SnapshotMessage::Differences(found) if is_open => {
                let equal_bytes = shard.store.receiver.receive_ranges(&found);
                let equal_bytes = equal_bytes.map_err(|_| Interruption::BadResponse)?;
                let cost_bytes = found.entries.len() + (equal_bytes / EQUAL_COST_PART) as usize;
                shard.count(self.ends.group, found.entries.len(), cost_bytes);
                Ok(())
            }
            SnapshotMessage::Note { .. } if is_open => Err(Interruption::Unavailable),
            _ => Ok(()),
        }
    }

    /// `marked` is the slot at which the store computes its digest.
    fn request_digest(
        &mut self,
        shard: &mut Shard<'_>,
        links: &mut Links,
        marked: Option<Slot>,
    ) -> Result<(), Interruption> {
        let (now, to) = (shard.now, self.ends.route(shard));
        let chosen = shard.members.get(self.ends.group).replica.figures().chosen_slot;
        let timeouts = &mut shard.members.progress(self.ends.group, now).digest_timeouts;
        let timeout_nanos = (DIGEST_TIMEOUT_FACTOR * shard.settings.silent_nanos) << *timeouts;
        let asking = self.verification.get_or_insert(Verification {
            slot: None,
            lead_slots: 0,
            poll_at: now,
            chosen,
            begun_at: now,
        });
        if now >= asking.begun_at + timeout_nanos {
            *timeouts = DIGEST_DOUBLINGS_MAX.min(*timeouts + 1);
            return Err(Interruption::Silent);
        }
        // A source whose disk hangs cannot write its checkpoint.
        let Members { liveness, conditions, .. } = &*shard.members;
        let to = to.filter(|(_, it)| liveness.reaches(*it, now) && !conditions.disk_hangs(*it));
        let (route, peer) = to.ok_or(Interruption::Silent)?;
        if now >= asking.poll_at {
            let is_idle = std::mem::replace(&mut asking.chosen, chosen) == chosen;
            if is_idle && asking.slot > Some(chosen) {
                (asking.slot, asking.lead_slots) = (None, 0);
            }
            if asking.slot.is_none() || asking.slot != marked {
                asking.slot = shard.store.verify_rebuild(asking.lead_slots);
            }
            if let Some(slot) = asking.slot {
                links.send_large(peer, &DigestStep::new(route, slot, DigestMessage::Ask));
            }
            asking.poll_at = now + RETRY_NANOS;
        }
        shard.agenda.wake_by(asking.poll_at);
        Ok(())
    }

    pub(super) fn receive_digest(
        &mut self,
        shard: &mut Shard<'_>,
        slot: Slot,
        message: DigestMessage,
    ) -> Result<(), Interruption> {
        let asking = self.verification.as_mut().filter(|asking| asking.slot == Some(slot));
        let (Some(asking), group, now) = (asking, self.ends.group, shard.now) else {
            return Ok(());
        };
        match message {
            DigestMessage::Tells(digest) => {
                shard.store.receiver.confirm_rebuild(slot, digest);
                shard.members.progress(group, now).behind = None;
                demotion::note_source_at(shard.members, group, slot, now);
            }
            DigestMessage::CannotTell => {
                demotion::note_source_at(shard.members, group, slot.next(), now);
                (asking.slot, asking.poll_at) = (None, now);
                asking.lead_slots = LEAD_FACTOR * asking.lead_slots.max(1);
                if asking.lead_slots > LEAD_SLOTS_MAX {
                    return Err(Interruption::Unavailable);
                }
            }
            DigestMessage::Ask | DigestMessage::Differs(_) => {}
        }
        Ok(())
    }
}
