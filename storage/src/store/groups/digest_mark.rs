//! Computes the content digest of a member's state at a requested slot, so that replicas can be compared.
//!
//! ```text
//!   a generation       f0 ─────────────── s ───────────── f1     from one tree to the next
//!   key a               · a1 · · · a2 · · · · a3 · · a4 ·
//!   key b               · · · · · · · · · · · · b1 · · · ·
//!
//!   digest(s) = digest(tree at f1)  − a4 + a2                     a3 covers a2, the last up to s
//!                                   − b1 + what the tree at f0 has of b
//! ```
//!
//! Replicas checkpoint at different slots, and only a merge yields a digest. So the next regular merge corrects
//! its digest back to the requested slot, using the keys written after that slot. The result is exact, and a
//! comparison causes no freeze, no wait and no extra checkpoint.
//!
//! The cost is one hash for each entry that first overwrites an entry from before the slot, until the
//! generation is frozen.
//!
//! A trim after the slot counts as a delete of each of its keys, so the merge then looks at every trimmed row.
//!
//! Invariant: a slot is requested before any later entry is applied. A member that has passed the slot reports
//! that, and the caller requests a later one.

use forebay_core::changes::rows;
use forebay_core::digest::Digest;
use forebay_core::entry::Write;
use forebay_core::ids::{GroupId, Slot};
use forebay_core::planted::{self, Bug};
use forebay_core::split::Lineage;
use forebay_core::trim::Trim;

use super::{GroupOrdinal, Groups, borders};
use crate::overlay::{EntryRef, KeyHash, Overlay, Staged, Trimmed};
use crate::store::Reports;
use crate::tree::TreeRef;

/// A slot whose digest is asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::store) struct DigestMark {
    slot: Slot,
    /// The generation under way to the tree contains it.
    frozen: bool,
    /// To be added to the tree's digest.
    correction: Digest,
}

/// What a member's state was right after a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DigestAt {
    /// The group.
    pub group: GroupOrdinal,
    /// As it was asked for.
    pub slot: Slot,
    /// None: it cannot be told any more, or the member has no state of its own.
    pub digest: Option<Digest>,
}

fn digest_of(entry: &EntryRef<'_>) -> Digest {
    entry.item.map_or(Digest::EMPTY, |item| Digest::of(entry.key, item))
}

impl DigestMark {
    pub(in crate::store) fn at(slot: Slot) -> DigestMark {
        DigestMark { slot, frozen: false, correction: Digest::EMPTY }
    }

    /// The digest at the mark's slot, from the tree that the frozen generation was merged into.
    pub(in crate::store) fn digest_of(self, tree: &TreeRef) -> Digest {
        // An unfrozen mark is at the tree's own slot.
        let correction = match !self.frozen || planted::has(Bug::TellOtherSlot) {
            true => Digest::EMPTY,
            false => self.correction,
        };
        Digest(tree.totals().digest) + correction
    }

    /// The state at `applied` begins its way to the tree.
    pub(in crate::store) fn freeze(&mut self, applied: Slot) {
        self.frozen = self.slot <= applied;
    }

    pub(in crate::store) fn is_frozen(&self) -> bool {
        self.frozen
    }

    pub(in crate::store) fn is_before(&self, slot: Slot) -> bool {
        self.slot < slot && !planted::has(Bug::DigestAfterTrim)
    }

    /// A trim after the slot has deleted these rows of the tree, which had no entry in the generation.
    pub(in crate::store) fn trimmed(&mut self, gone: Digest) {
        self.correction += gone;
    }

    /// Like [`DigestMark::merged`], for a key that was trimmed after the slot.
    pub(in crate::store) fn hidden(&mut self, first: Slot, last: &EntryRef<'_>, gone: Digest) {
        if last.slot <= self.slot {
            self.correction += digest_of(last);
        }
        self.merged(first, last.slot, gone, Digest::EMPTY);
    }

    /// A key was merged whose entries in the generation are of the slots from `first` to `last`: it
    /// had `gone` in the tree before, and has `put` now.
    pub(in crate::store) fn merged(&mut self, first: Slot, last: Slot, gone: Digest, put: Digest) {
        if last > self.slot {
            self.correction -= put;
            if first > self.slot {
                self.correction += gone;
            }
        }
    }
}

/// Applies a row of a chosen entry to the group with this id and lineage. Returns the bytes of its key and item,
/// or 0 for a reserved row.
#[inline]
pub(in crate::store) fn apply_row(
    overlay: &mut Overlay,
    (id, lineage): (GroupId, Option<&Lineage>),
    mark: Option<&mut DigestMark>,
    staged: Staged,
    hash: KeyHash,
) -> u64 {
    let mark = mark.filter(|mark| !mark.frozen);
    let EntryRef { group: number, key, item, slot } = overlay.staged(staged);
    let bytes =
        if rows::is_reserved(key) { 0 } else { (key.len() + item.map_or(0, <[u8]>::len)) as u64 };
    if let Some(trim) = Trim::of(Write { key, item }) {
        let (first, end) = own_part(trim, id, lineage);
        overlay.abandon(staged);
        let range = Trimmed { first: &first, end: &end, slot };
        overlay.trim(number, range, mark.map(|mark| mark.slot));
        return bytes;
    }
    let Some(mark) = mark else {
        overlay.apply(staged, hash);
        return bytes;
    };
    // The key leaves a trimmed range, so a delete must record since when it was absent.
    let trimmed = overlay.active_trim(number, key).map(|range| (range.slot, key.to_vec()));
    let delete = trimmed.map(|(slot, key)| overlay.stage_unbounded(number, slot, &key, None));
    for staged in delete.into_iter().chain([staged]) {
        let Some(covered) = overlay.apply(staged, hash) else { continue };
        let covered = overlay.staged(covered);
        if covered.slot <= mark.slot && overlay.staged(staged).slot > mark.slot {
            mark.correction += digest_of(&covered);
        }
    }
    bytes
}

/// The trimmed keys that the group owns. The other half of a split shares its overlay on some replicas only.
fn own_part(trim: Trim<'_>, id: GroupId, lineage: Option<&Lineage>) -> (Vec<u8>, Vec<u8>) {
    let reserved = rows::bounds(id);
    let (first, end) = match rows::is_reserved(trim.end) {
        true => (&reserved.0[..], Some(&reserved.1[..])),
        false => borders(lineage.filter(|_| !planted::has(Bug::TrimOtherHalf))),
    };
    (first.max(trim.first).to_vec(), end.map_or(trim.end, |end| end.min(trim.end)).to_vec())
}

impl Groups {
    /// [`apply_row`] in recovery, where no digest is requested.
    pub(in crate::store) fn replay_row(
        &mut self,
        group: GroupOrdinal,
        staged: Staged,
        hash: KeyHash,
        overlay: &mut Overlay,
    ) {
        let state = self.get_mut(group);
        state.written.applied +=
            apply_row(overlay, (state.id, state.lineage.as_deref()), None, staged, hash);
    }

    /// See [`Store::request_digest`](crate::store::Store::request_digest).
    pub(in crate::store) fn request_digest(
        &mut self,
        group: GroupOrdinal,
        slot: Slot,
        reports: &mut Reports,
    ) {
        let state = self.get_mut(group);
        let (checkpoint, applied) = (state.checkpoint_slot, state.applied_slot());
        let tree = state.checkpoint_tree.totals();
        let member = state.member.as_deref_mut().filter(|_| !state.dropped);
        let member = member.filter(|member| member.tells_of_state());
        let digest = match member {
            Some(_) if checkpoint == slot => Some(Digest(tree.digest)),
            Some(member) if slot >= applied => {
                if member.digest_mark.is_none_or(|mark| mark.slot != slot) {
                    member.digest_mark = Some(DigestMark::at(slot));
                }
                return;
            }
            // Asked again, it is on its way.
            Some(member) if member.digest_mark.is_some_and(|mark| mark.slot == slot) => return,
            _ => None,
        };
        reports.note_digest(DigestAt { group, slot, digest });
    }

    /// The slot whose digest the next checkpoints will tell: it was asked for, and is applied.
    #[must_use]
    pub fn pending_digest(&self, group: GroupOrdinal) -> Option<Slot> {
        let member = self.get(group).member.as_deref()?;
        member.digest_mark.map(|mark| mark.slot).filter(|slot| *slot <= member.applied())
    }

    /// A checkpoint of the group is durable.
    pub(in crate::store) fn settle_digest(&mut self, group: GroupOrdinal, reports: &mut Reports) {
        let state = self.get_mut(group);
        let (checkpoint, tree) = (state.checkpoint_slot, state.checkpoint_tree);
        // A log replica's mark belongs to its rebuild.
        let Some(member) = state.member.as_deref_mut().filter(|member| member.keeps_state()) else {
            return;
        };
        let known = |mark: &mut DigestMark| mark.frozen || mark.slot == checkpoint;
        if let Some(mark) = member.digest_mark.take_if(known) {
            reports.note_digest(DigestAt {
                group,
                slot: mark.slot,
                digest: Some(mark.digest_of(&tree)),
            });
        }
    }

    /// The state is being replaced, so the requested digest is reported as unknown.
    pub(in crate::store) fn forget_digest(&mut self, group: GroupOrdinal, reports: &mut Reports) {
        let member = self.get_mut(group).member.as_deref_mut();
        if let Some(mark) = member.and_then(|member| member.digest_mark.take()) {
            reports.note_digest(DigestAt { group, slot: mark.slot, digest: None });
        }
    }
}
