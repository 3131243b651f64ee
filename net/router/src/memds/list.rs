//! A MemDS server's copy of one shard's list, updated incrementally. See [`forebay_core::message::RoutesRequest`]'s
//! module.

use forebay_core::ids::IdMap;
use forebay_core::message::{ArchivedRoutesReply, RoutesRequest, entry_digest};

/// The list is another one than the shard says: it is asked for again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Differs;

/// The routes that one shard has reported.
#[derive(Debug, Default)]
pub(super) struct List {
    name: u64,
    upto: u64,
    /// Digests of the entries, by their ids.
    entries: IdMap<u64, u64>,
    digest: u64,
    /// Entries of the list before this one that this one has not named yet.
    before: IdMap<u64, u64>,
    /// This one began anew, and is not whole yet.
    begins: bool,
    is_whole: bool,
}

impl List {
    /// All of it was heard, or of the one before it.
    pub(super) fn is_whole(&self) -> bool {
        self.is_whole
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Asks for what is new.
    pub(super) fn question(&self, nodes: u64, tables: bool) -> RoutesRequest {
        RoutesRequest { list: self.name, after: self.upto, nodes, tables }
    }

    /// Takes an answer in. `says` hears what became of each entry, by its id: what is said of it, or nothing, if it
    /// is in the list no more. True when a list that began anew is whole.
    pub(super) fn take(
        &mut self,
        reply: &ArchivedRoutesReply<'_>,
        mut says: impl FnMut(u64, Option<&[u8]>),
    ) -> Result<bool, Differs> {
        let (name, after) = (reply.list.to_native(), reply.after.to_native());
        if after == 0 {
            self.before.extend(self.entries.drain());
            (self.digest, self.begins) = (0, true);
        } else if (name, after) != (self.name, self.upto) {
            return Err(self.begin_anew());
        }
        (self.name, self.upto) = (name, reply.upto.to_native());
        for change in reply.changes.iter() {
            let (id, record) = (change.id.to_native(), change.record.get());
            self.before.remove(&id);
            let known = match record.is_empty() {
                true => self.entries.remove(&id),
                false => {
                    let digest = entry_digest(id, record);
                    self.digest = self.digest.wrapping_add(digest);
                    self.entries.insert(id, digest)
                }
            };
            self.digest = self.digest.wrapping_sub(known.unwrap_or(0));
            says(id, Some(record).filter(|record| !record.is_empty()));
        }
        if !reply.is_all {
            return Ok(false);
        }
        self.before.drain().for_each(|(id, _)| says(id, None));
        let found = (self.entries.len() as u64, self.digest);
        if found != (reply.count.to_native(), reply.digest.to_native()) {
            return Err(self.begin_anew());
        }
        self.is_whole = true;
        Ok(std::mem::take(&mut self.begins))
    }

    fn begin_anew(&mut self) -> Differs {
        (self.name, self.upto) = (0, 0);
        Differs
    }

    /// Everything that is in it, for whoever takes it back.
    pub(super) fn into_ids(self) -> impl Iterator<Item = u64> {
        self.entries.into_keys().chain(self.before.into_keys())
    }
}
