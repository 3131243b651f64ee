//! The overlay: a bounded, ordered in-memory map of the chosen entries that are not in a tree yet. Reads check
//! it first, so a Put is visible as soon as it is chosen, and never waits for a tree page.
//!
//! ```text
//!   stage ──► arena chunk ──chosen: apply──► active keys ──freeze──► frozen keys ──► merge
//!     │       (bytes written once)             ▲   get, range: active first, then frozen  │
//!     └── abandon (never chosen)               └──────────── drop_frozen: recycled ◄──────┘
//! ```
//!
//! An entry's bytes are written once, when the write is proposed. This is called *staging*, and the bytes go into the
//! *arena*, a memory pool made of chunks. A conditional write to the same key can then already read them ([`InFlight`]
//! finds them by key). When the write is chosen, [`Overlay::apply`] makes the entry the latest one of its key, without
//! copying it. Applied entries belong to the *active generation*: the set of entries applied since the last checkpoint
//! began. A hash table serves point reads. An ordered index serves range reads, and the checkpoint's merge into the
//! trees. Overwritten values stay in their chunk until their generation has been merged, so the memory bound counts
//! chunks, not live entries.
//!
//! **Two generations.** [`Overlay::freeze`] turns the active generation into the *frozen* one, which is the state that
//! the next checkpoint makes durable, and starts a new active generation. The frozen generation no longer changes,
//! except that a deleted table's entries are removed from it. So the merge can walk it a little at a time with a
//! [`FrozenCursor`], while the active generation takes writes. If a chunk has an entry that is still in flight at the
//! freeze, the chunk moves to the new active generation. The frozen index may keep pointing into that chunk. Those
//! pointers stay valid, because a generation is always dropped before its successor.
//!
//! **Trims.** A generation also stores *trims*: deletions of whole key ranges ([`Overlay::trim`]). A trim hides the
//! entries whose keys lie in its range.
//!
//! **Invariants**
//! - A chunk belongs to the newest generation that points, or may come to point, into it.
//! - A chunk with staged entries belongs to the active generation.
//! - [`Overlay::stage`] keeps each generation's chunks and worst-case index nodes within
//!   [`OverlayConfig::generation_bytes_max`], and everything staged can be applied. The caller of
//!   [`Overlay::stage_unbounded`] must limit the memory itself.
//! - Entries of one key are applied in slot order.
//! - Abandoned entries (staged entries that will never be chosen) never keep a generation full by themselves. A merge
//!   would free their chunks, but a merge begins only if some entry was applied. If none was, [`Overlay::reclaim`]
//!   frees the chunks.
//! - A few entries that stay in flight for long, each in a different chunk, never keep a generation full either.
//!   [`Overlay::gather`] copies them next to each other, so that their old chunks can be freed.
//!
//! The overlay has no eviction: an entry leaves only when it is merged, or when its group is deleted. Durability is the
//! WAL's job, and pacing the merge is the checkpoint's.

mod arena;
mod cursor;
mod dead_runs;
mod in_flight;
mod index;
mod points;
#[cfg(test)]
mod tests;
mod trims;

use std::ops::Bound;

use forebay_core::ids::Slot;
use forebay_core::planted::{self, Bug};
use xxhash_rust::xxh3::xxh3_64_with_seed;

pub use arena::{BYTES_MAX, CHUNK_BYTES_MAX, CHUNK_BYTES_MIN, EntryRef, Staged};
pub use cursor::{FrozenCursor, Range};
pub use in_flight::InFlight;
pub use trims::Trimmed;

use arena::Arena;
use index::{Index, Span};
use points::Points;
use trims::Trims;

/// The index memory charged for each staged entry, in the ordered index and in the hash table. A leaf of the ordered
/// index starts at least half full, so an entry costs at most 1/32 of a leaf and of the leaf's share of inner nodes.
const INDEX_BYTES_PER_ENTRY: usize = ORDER_BYTES_PER_ENTRY + points::BYTES_PER_ENTRY;
const ORDER_BYTES_PER_ENTRY: usize = 32;

const _: () = assert!(
    ORDER_BYTES_PER_ENTRY * index::NODE_ENTRIES_MIN
        >= index::LEAF_BYTES + index::INNER_BYTES.div_ceil(index::NODE_ENTRIES_MIN - 1)
);

/// The overlay's sizes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OverlayConfig {
    /// The memory limit of each of the overlay's two generations: the one that takes writes, and the one that is being
    /// merged into the trees. The limit must be large enough for a few of the largest entries. Otherwise such entries
    /// are always rejected.
    pub generation_bytes_max: usize,
    /// The size of the arena's chunks, at most [`CHUNK_BYTES_MAX`]. An entry that is larger than a quarter of this size
    /// gets a chunk of its own.
    pub chunk_bytes: usize,
}

impl OverlayConfig {
    /// A configuration with two generations of `generation_bytes_max` each. Chunks get the largest size, unless a
    /// generation would then have only a few of them. Memory is allocated in whole chunks, so a small generation needs
    /// small chunks.
    #[must_use]
    pub fn new(generation_bytes_max: usize) -> OverlayConfig {
        let sixteenth = (generation_bytes_max / 16).max(CHUNK_BYTES_MIN);
        // Aim for at least 16 chunks per generation. But accept as few as 8 if they can have the largest size, because
        // only chunks of that size use huge pages.
        let chunk_bytes =
            if 2 * sixteenth >= CHUNK_BYTES_MAX { CHUNK_BYTES_MAX } else { 1 << sixteenth.ilog2() };
        OverlayConfig { generation_bytes_max, chunk_bytes }
    }

    /// The largest size of an entry, chosen so that a generation can hold a few such entries.
    #[must_use]
    pub fn entry_bytes_max(&self) -> usize {
        self.generation_bytes_max / 3
    }
}

/// The error when the overlay's active generation, which takes new writes, has no space for an entry. Admission control
/// should normally slow writes before this happens. The caller rejects the write with a retry delay, and starts a
/// checkpoint, which freezes the generation and merges it into the trees.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "overlay full: the entry needs {needed_bytes} bytes more, {active_bytes} of {generation_bytes_max} are taken"
)]
pub struct OverlayFull {
    /// Memory that staging the entry would have taken.
    pub needed_bytes: usize,
    /// Memory of the active generation.
    pub active_bytes: usize,
    /// The limit on a generation's memory.
    pub generation_bytes_max: usize,
}

/// How full the generations are, as fractions of their limit, for pacing the merge and for admission control.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Fill {
    /// The used fraction of the active generation, which takes writes.
    pub active: f64,
    /// The used fraction of the frozen generation, which is being merged into the trees. The value is 0 if no
    /// generation is frozen.
    pub frozen: f64,
}

/// The hash of a group's key, under which the overlay and [`InFlight`] store the key. The hash function is seeded with
/// the encoded key's first eight bytes, which are themselves a hash of the partition key under a secret. Clients do not
/// know that seed, so they cannot choose keys that collide.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct KeyHash(u64);

impl KeyHash {
    /// Hashes an encoded key.
    #[must_use]
    #[inline]
    pub fn of(group: u32, key: &[u8]) -> KeyHash {
        KeyHash(match key.split_first_chunk() {
            Some((head, rest)) => {
                let seed = u64::from_be_bytes(*head) ^ u64::from(group).rotate_right(17);
                xxh3_64_with_seed(rest, seed)
            }
            None => xxh3_64_with_seed(key, u64::from(group)),
        })
    }

    #[inline]
    fn tag(self) -> u32 {
        (self.0 >> 32) as u32
    }
}

/// The size of the generation that [`Overlay::freeze`] has set aside for the merge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Frozen {
    /// The number of keys to merge, counted as in [`Overlay::active_entries`].
    pub entries: usize,
    /// The approximate number of frozen keys that are not hidden by a trim (a deleted key range).
    pub visible_keys: usize,
    /// Memory that the merge will release.
    pub bytes: usize,
}

/// One *generation* of the overlay: the entries that were applied between two freezes, and that one checkpoint merges
/// into the trees. A generation has its keys' indexes, and owns the chunks of memory that are freed with it.
struct Generation {
    /// The ordered index. For each key, it points to the first entry that this generation has applied for the key.
    index: Index,
    /// The hash table for point reads. For each key, it points to the key's latest entry in this generation.
    points: Points,
    trims: Trims,
    chunks: Vec<u32>,
    chunk_bytes: usize,
    /// The number of entries whose index memory is charged to this generation.
    entries_charged: usize,
}

impl Generation {
    fn bytes(&self) -> usize {
        self.chunk_bytes + self.entries_charged * INDEX_BYTES_PER_ENTRY
    }

    fn entries(&self) -> usize {
        self.index.len() + 2 * self.trims.len()
    }

    #[inline]
    fn get<'a>(
        &self,
        arena: &'a Arena,
        group: u32,
        key: &[u8],
        hash: KeyHash,
    ) -> Option<EntryRef<'a>> {
        if let Some(Trimmed { slot, .. }) = self.trims.covering(group, key) {
            return Some(EntryRef { group, key: &[], item: None, slot });
        }
        self.points.find(hash, |at| arena.is_of(at, group, key)).map(|at| arena.entry(at))
    }

    fn remove_range(&mut self, arena: &Arena, group: u32, range: (&[u8], Option<&[u8]>)) {
        self.trims.remove(group, range.0, range.1);
        self.index.remove_range(arena, group, range, |first| {
            let hash = KeyHash::of(group, arena.entry(first).key);
            self.points.remove(hash, arena.link(first));
        });
    }
}

/// One shard's in-memory map of the entries that are not in a tree yet.
pub struct Overlay {
    config: OverlayConfig,
    pub(crate) dead_runs: dead_runs::DeadRuns,
    arena: Arena,
    active: Generation,
    /// The generation being merged. It is empty while `frozen_present` is false.
    frozen: Generation,
    frozen_present: bool,
    /// The number of freezes so far. A `FrozenCursor` uses it to check that the frozen generation is still the one that
    /// the cursor was created for.
    freezes: u64,
}

impl Overlay {
    /// An empty overlay. Memory is allocated as entries arrive, and is then kept.
    #[must_use]
    pub fn new(config: OverlayConfig) -> Overlay {
        assert!(config.generation_bytes_max >= 2 * config.chunk_bytes);
        let entries_max =
            config.generation_bytes_max / (INDEX_BYTES_PER_ENTRY + arena::ENTRY_BYTES_MIN);
        let generation = || Generation {
            index: Index::with_capacity(entries_max),
            points: Points::with_capacity(entries_max),
            trims: Trims::default(),
            chunks: Vec::with_capacity(config.generation_bytes_max / config.chunk_bytes),
            chunk_bytes: 0,
            entries_charged: 0,
        };
        Overlay {
            config,
            dead_runs: dead_runs::DeadRuns::default(),
            arena: Arena::new(config.chunk_bytes, 2 * config.generation_bytes_max),
            active: generation(),
            frozen: generation(),
            frozen_present: false,
            freezes: 0,
        }
    }

    /// Copies a proposed entry into the arena. An `item` of None is a delete. The entry is not visible to
    /// [`get`](Self::get) and [`range`](Self::range) until it is applied. Every staged entry must eventually be applied
    /// or abandoned.
    pub fn stage(
        &mut self,
        group: u32,
        slot: Slot,
        key: &[u8],
        item: Option<&[u8]>,
    ) -> Result<Staged, OverlayFull> {
        let bytes = arena::entry_bytes(key, item);
        let chunk_bytes = self.arena.growth_bytes(bytes);
        let needed_bytes = chunk_bytes + INDEX_BYTES_PER_ENTRY;
        let active_bytes = self.active.bytes();
        let generation_bytes_max = self.config.generation_bytes_max;
        if active_bytes + needed_bytes > generation_bytes_max {
            return Err(OverlayFull { needed_bytes, active_bytes, generation_bytes_max });
        }
        let staged = self.stage_unbounded(group, slot, key, item);
        debug_assert_eq!(self.active.bytes(), active_bytes + needed_bytes);
        Ok(staged)
    }

    /// Like [`stage`](Self::stage), but stages the entry even if the active generation is full.
    #[inline]
    pub fn stage_unbounded(
        &mut self,
        group: u32,
        slot: Slot,
        key: &[u8],
        item: Option<&[u8]>,
    ) -> Staged {
        let (staged, grown) = self.arena.append(group, slot, key, item);
        if let Some(chunk) = grown {
            self.active.chunks.push(chunk);
            self.active.chunk_bytes += self.arena.chunk_bytes(chunk);
        }
        self.active.entries_charged += 1;
        staged
    }

    /// Sets the slot of an entry that was staged before its slot was known.
    pub fn set_slot(&mut self, staged: Staged, slot: Slot) {
        self.arena.set_slot(staged, slot);
    }

    /// Whether an entry whose key and item have this total size can be staged now.
    #[must_use]
    pub fn has_room(&self, key_and_item_bytes: usize) -> bool {
        let growth_bytes = self.arena.growth_bytes(arena::bytes_of_entry(key_and_item_bytes));
        let bytes = self.active.bytes() + growth_bytes + INDEX_BYTES_PER_ENTRY;
        bytes <= self.config.generation_bytes_max
    }

    /// Returns the entry that the handle `staged` refers to. The entry must still be staged, or be applied and not yet
    /// merged.
    #[must_use]
    pub fn staged(&self, staged: Staged) -> EntryRef<'_> {
        self.arena.entry(staged)
    }

    /// Changes the limit on a generation's memory. Recovery raises the limit, because it must load everything that was
    /// in memory before a crash, even if that filled both generations.
    pub fn set_generation_bytes_max(&mut self, bytes: usize) {
        self.config.generation_bytes_max = bytes;
        self.arena.set_bytes_max(2 * bytes);
    }

    /// Applies a chosen entry: reads see it from now on, instead of any older entry of its key. `hash` is the key's
    /// hash. Returns the key's previous entry in the active generation, if there is one.
    pub fn apply(&mut self, staged: Staged, hash: KeyHash) -> Option<Staged> {
        self.arena.unstage(staged);
        let EntryRef { group, key, slot, item, .. } = self.arena.entry(staged);
        if self.active.trims.covering(group, key).is_some() {
            self.active.trims.remove(group, key, Some(&[key, &[0]].concat()));
        }
        if item.is_some() {
            self.dead_runs.note_put(group, key);
        }
        let same_key = |other| self.arena.is_of(other, group, key);
        let covered = self.active.points.insert(hash, staged, same_key);
        match covered {
            None => self.active.index.insert(&self.arena, staged),
            Some(replaced) => {
                assert!(
                    self.arena.entry(replaced).slot <= slot,
                    "entries of one key are applied in slot order"
                );
                self.arena.supersede(replaced, staged);
            }
        }
        covered
    }

    /// Abandons an entry that will never be chosen. Its handle becomes invalid, and its bytes are freed with their
    /// generation.
    pub fn abandon(&mut self, staged: Staged) {
        self.arena.unstage(staged);
        self.active.entries_charged -= 1;
    }

    /// Whether there is nothing to merge: no generation is frozen, and no entry is applied in the active one.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        !self.frozen_present && self.active.index.len() == 0
    }

    /// Frees the chunks that hold only abandoned entries. This does nothing unless the overlay [is
    /// idle](Overlay::is_idle), because otherwise a chunk may also hold applied entries. Returns whether any chunk was
    /// freed.
    pub fn reclaim(&mut self) -> bool {
        if !self.is_idle() {
            return false;
        }
        self.arena.seal_open_chunk_unless_staged();
        let (active, arena) = (&mut self.active, &mut self.arena);
        let before = active.chunks.len();
        active.chunks.retain(|&chunk| {
            let staged = arena.staged_in(chunk);
            if staged == 0 {
                active.chunk_bytes -= arena.chunk_bytes(chunk);
                arena.recycle(chunk);
            }
            staged > 0
        });
        active.chunks.len() < before
    }

    /// Copies staged entries next to each other into fresh chunks, and updates their handles, so that a few entries do
    /// not keep many chunks allocated. Entries that have a chunk of their own are not moved. [`Overlay::reclaim`] frees
    /// the old chunks, and until then the generation may exceed its memory limit.
    pub fn gather<'s>(&mut self, staged: impl Iterator<Item = &'s mut Staged>) {
        self.arena.seal_open_chunk();
        let (mut key, mut item) = (Vec::new(), Vec::new());
        for place in staged {
            let entry = self.arena.entry(*place);
            let (group, slot, is_delete) = (entry.group, entry.slot, entry.item.is_none());
            if self.arena.is_big(arena::entry_bytes(entry.key, entry.item)) {
                continue;
            }
            key.clear();
            key.extend_from_slice(entry.key);
            item.clear();
            item.extend_from_slice(entry.item.unwrap_or_default());
            let copied = (!is_delete).then_some(&item[..]);
            let (moved, grown) = self.arena.append(group, slot, &key, copied);
            if let Some(chunk) = grown {
                self.active.chunks.push(chunk);
                self.active.chunk_bytes += self.arena.chunk_bytes(chunk);
            }
            self.arena.unstage(std::mem::replace(place, moved));
        }
    }

    /// The latest applied entry of a key, or None if the overlay has none. A delete is an entry too: the key is then
    /// absent, and the caller must not consult the tree. If the key lies in a deleted key range (a *trim*), the result
    /// is a delete whose own key is empty.
    #[must_use]
    #[inline]
    pub fn get(&self, group: u32, key: &[u8], hash: KeyHash) -> Option<EntryRef<'_>> {
        let found = self.active.get(&self.arena, group, key, hash);
        if found.is_none() && self.frozen_present && !planted::has(Bug::MissFrozen) {
            return self.frozen.get(&self.arena, group, key, hash);
        }
        found
    }

    /// Whether the active generation has an entry of the key, or a trim that covers it.
    #[must_use]
    pub fn is_active(&self, group: u32, key: &[u8], hash: KeyHash) -> bool {
        self.active.get(&self.arena, group, key, hash).is_some()
    }

    /// Prefetches into the CPU cache what [`get`](Self::get) will read for several keys: first all their hash table
    /// slots, then all their entries. The cache misses thus overlap.
    #[inline]
    pub fn touch(&self, hashes: &[KeyHash]) {
        let generations = [&self.active, &self.frozen];
        for Generation { points, .. } in &generations[..1 + usize::from(self.frozen_present)] {
            hashes.iter().for_each(|&hash| points.touch(hash));
            for &hash in hashes {
                points.find(hash, |at| {
                    self.arena.touch(at);
                    true
                });
            }
        }
    }

    /// The latest applied entry of each key in a range of one group, including deletes, in ascending or descending key
    /// order. Keys that lie in a deleted key range (a *trim*) are omitted: see [`Overlay::trimmed`].
    #[must_use]
    pub fn range(
        &self,
        group: u32,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        reverse: bool,
    ) -> Range<'_> {
        let span = |generation: &Generation| generation.index.span(&self.arena, group, from, to);
        let has_trims =
            [&self.active, &self.frozen].iter().any(|it| it.trims.any_after(group, from));
        Range::new(self, span(&self.active), span(&self.frozen), reverse, has_trims)
    }

    /// Prefetches into the CPU cache what [`apply`](Self::apply) will read and change for several entries.
    #[inline]
    pub fn touch_for_apply(&self, entries: &[(Staged, KeyHash)]) {
        let Generation { points, index, .. } = &self.active;
        entries.iter().for_each(|(_, hash)| points.touch(*hash));
        let latest = |hash| points.find(hash, |_| true);
        for &(_, hash) in entries {
            if let Some(latest) = latest(hash) {
                self.arena.touch_key(latest);
            }
        }
        for &(staged, hash) in entries {
            match latest(hash) {
                Some(latest) => self.arena.touch_key(self.arena.link(latest)),
                None => index.touch(&self.arena, staged),
            }
        }
    }

    /// Freezes the active generation for the merge, and starts a new one. Returns None, and does nothing, while an
    /// earlier generation is still being merged.
    pub fn freeze(&mut self) -> Option<Frozen> {
        if self.frozen_present {
            return None;
        }
        debug_assert!(self.frozen.chunks.is_empty() && self.frozen.index.len() == 0);
        std::mem::swap(&mut self.active, &mut self.frozen);
        self.frozen_present = true;
        self.freezes += 1;
        // Chunks with entries in flight move to the new active generation.
        let (frozen, active, arena) = (&mut self.frozen, &mut self.active, &self.arena);
        frozen.chunks.retain(|&chunk| {
            let staged = arena.staged_in(chunk);
            if staged > 0 {
                frozen.chunk_bytes -= arena.chunk_bytes(chunk);
                frozen.entries_charged -= staged;
                active.chunks.push(chunk);
                active.chunk_bytes += arena.chunk_bytes(chunk);
                active.entries_charged += staged;
            }
            staged == 0
        });
        self.arena.seal_open_chunk_unless_staged();
        let visible_keys = self.frozen.index.len().saturating_sub(self.frozen.trims.hidden_keys);
        Some(Frozen { entries: self.frozen.entries(), visible_keys, bytes: self.frozen.bytes() })
    }

    /// Whether a frozen generation waits for its merge to end.
    #[must_use]
    pub fn is_frozen(&self) -> bool {
        self.frozen_present
    }

    /// The lowest group at or above `group` that has frozen entries. A merge uses this to visit the groups one by one
    /// without holding a borrow.
    #[must_use]
    pub fn frozen_group_from(&self, group: u32) -> Option<u32> {
        self.frozen.index.group_from(&self.arena, group)
    }

    /// The groups with frozen entries, ascending.
    pub fn frozen_groups(&self) -> impl Iterator<Item = u32> + '_ {
        let mut next = self.frozen_group_from(0);
        std::iter::from_fn(move || {
            let group = next?;
            next = group.checked_add(1).and_then(|after| self.frozen_group_from(after));
            Some(group)
        })
    }

    /// A cursor over one group's frozen entries, in key order from `from` on.
    #[must_use]
    pub fn frozen_cursor(&self, group: u32, from: Bound<&[u8]>) -> FrozenCursor {
        assert!(self.frozen_present, "a merge needs a frozen generation");
        let Span { front, .. } = self.frozen.index.span(&self.arena, group, from, Bound::Unbounded);
        FrozenCursor::new(self, group, front)
    }

    /// Advances the cursor by one key, unless it is at the end.
    pub fn frozen_advance(&self, cursor: &mut FrozenCursor) {
        cursor.advance(self);
    }

    /// The slot of the oldest entry that the frozen generation has for the cursor's key. None if the cursor is at the
    /// end.
    pub fn frozen_first_slot(&self, cursor: &FrozenCursor) -> Option<Slot> {
        cursor.first().map(|first| self.arena.entry(first).slot)
    }

    /// The latest frozen entry for the cursor's key. None if the cursor is at the end.
    pub fn frozen_peek(&self, cursor: &mut FrozenCursor) -> Option<EntryRef<'_>> {
        cursor.peek(self)
    }

    /// Drops the frozen generation, and recycles its chunks. Call this only after the generation has been merged, and
    /// reads have switched to the merged trees.
    pub fn drop_frozen(&mut self) {
        assert!(self.frozen_present, "only a frozen generation can have been merged");
        for chunk in self.frozen.chunks.drain(..) {
            self.arena.recycle(chunk);
        }
        self.frozen.chunk_bytes = 0;
        self.frozen.entries_charged = 0;
        self.frozen.index.clear();
        self.frozen.points.clear();
        self.frozen.trims = Trims::default();
        self.frozen_present = false;
    }

    /// Forgets the applied entries of a group whose table was deleted. The caller must itself abandon the group's
    /// entries that are still in flight.
    pub fn drop_group(&mut self, group: u32) {
        self.drop_range(group, &[], None);
    }

    /// Removes a group's applied entries from both generations, for the keys from `first` (inclusive) to `end`
    /// (exclusive). An `end` of None means no upper bound.
    pub fn drop_range(&mut self, group: u32, first: &[u8], end: Option<&[u8]>) {
        self.drop_active_range(group, first, end);
        self.frozen.remove_range(&self.arena, group, (first, end));
    }

    /// Like [`Overlay::drop_range`], but only in the active generation. A running merge keeps its frozen entries.
    pub fn drop_active_range(&mut self, group: u32, first: &[u8], end: Option<&[u8]>) {
        self.dead_runs.forget(group);
        self.active.remove_range(&self.arena, group, (first, end));
    }

    /// The memory that the active generation uses.
    #[must_use]
    pub fn active_bytes(&self) -> usize {
        self.active.bytes()
    }

    /// The memory that the frozen generation uses.
    #[must_use]
    pub fn frozen_bytes(&self) -> usize {
        self.frozen.bytes()
    }

    /// The memory that both generations use.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.active.bytes() + self.frozen.bytes()
    }

    /// The number of applied keys in the active generation. A trim (a deleted key range) counts as two keys, because
    /// the merge rewrites the leaves at both ends of the range.
    #[must_use]
    pub fn active_entries(&self) -> usize {
        self.active.entries()
    }

    /// The number of keys in the frozen generation, which is being merged into the trees.
    #[must_use]
    pub fn frozen_entries(&self) -> usize {
        self.frozen.entries()
    }

    /// The number of applied keys in both generations; a key in both counts twice.
    #[must_use]
    pub fn entries(&self) -> usize {
        self.active_entries() + self.frozen_entries()
    }

    /// How full both generations are.
    #[must_use]
    pub fn fill(&self) -> Fill {
        let part = |bytes: usize| bytes as f64 / self.config.generation_bytes_max as f64;
        Fill { active: part(self.active.bytes()), frozen: part(self.frozen.bytes()) }
    }

    /// How full the active generation is, as a fraction of the memory that it can certainly use. The value rises with
    /// every entry, whereas [`Overlay::fill`] rises by a whole chunk at a time.
    #[must_use]
    pub fn active_used(&self) -> f64 {
        let OverlayConfig { generation_bytes_max, chunk_bytes } = self.config;
        // Memory is allocated in whole chunks, so up to one chunk's worth of the limit may stay unusable.
        let usable_bytes = generation_bytes_max - chunk_bytes.min(generation_bytes_max / 2);
        self.active.bytes().saturating_sub(self.arena.open_room()) as f64 / usable_bytes as f64
    }
}

impl std::fmt::Debug for Overlay {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Overlay")
            .field("active_entries", &self.active_entries())
            .field("active_bytes", &self.active_bytes())
            .field("frozen_entries", &self.frozen_entries())
            .field("frozen_bytes", &self.frozen_bytes())
            .finish_non_exhaustive()
    }
}
