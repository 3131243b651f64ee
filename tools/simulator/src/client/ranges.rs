//! Range reads: one client pages through a table in key order while partitions split.
//!
//! ```text
//!   asked ── page ── page ─ · parked · ─ page ── the last one
//!   ▲ what was known to be there at the beginning comes once, in order, whoever has it by then
//! ```
//!
//! The client may pause between two pages, so the next page may come from a different partition.

use std::collections::BTreeMap;

use forebay_core::item::{ItemRef, ValueRef};
use forebay_core::key::partition_hash;
use forebay_core::message::{ArchivedPageReply, ScanRequest};

use super::super::between;
use super::super::items::{PK, forged, value_of};
use super::super::transactions::keys;
use super::super::workload::{Target, Workload};
use super::requests::Of;
use super::{Client, Request};

const MILLI: u64 = 1_000_000;
/// Between two pages, or before a page is asked for again.
const PAGE_NANOS: (u64, u64) = (2 * MILLI, 60 * MILLI);
/// Between two looks whether it has come.
const LOOK_NANOS: u64 = 20 * MILLI;
/// A read that is parked.
const PARKED_NANOS: (u64, u64) = (100 * MILLI, 3_000 * MILLI);
/// Items of a page.
const LIMIT_MAX: u64 = 12;

/// A range read that is under way.
#[derive(Debug)]
pub(super) struct RangeRead {
    hash_first: u64,
    hash_last: u64,
    limit: u32,
    /// Entries that were there at its beginning and are yet to come, by their keys.
    expected: BTreeMap<Vec<u8>, usize>,
    /// The last key that came.
    last: Vec<u8>,
    /// The next page begins behind it.
    resume: Option<Vec<u8>>,
}

impl Client {
    /// Begins a range read, or goes on with the one that there is.
    pub(super) fn read_on(&mut self, now: u64, work: &mut Workload) {
        if self.next_at > now {
            return;
        }
        if self.under_way() > 0 {
            self.next_at = now + LOOK_NANOS;
            return;
        }
        self.next_at = now + between(&mut self.random, PAGE_NANOS.0, PAGE_NANOS.1);
        if self.range.is_none() {
            self.begin_range(work);
        }
        let range = self.range.as_ref().expect("just begun");
        let start = match &range.resume {
            Some(key) => u64::from_be_bytes(*key.first_chunk().expect("keys begin with a hash")),
            None => range.hash_first,
        };
        let (hash_first, hash_last, limit) = (range.hash_first, range.hash_last, range.limit);
        let (resume, table) = (range.resume.clone(), work.table_id());
        let (group, epoch) = self.route_of_hash(start, work);
        let resume = resume.as_deref();
        let (filter, projection) = (None, None);
        let scan =
            ScanRequest { table, epoch, hash_first, hash_last, limit, filter, projection, resume };
        self.ask(group, Of::Leader, &scan, Request::Page, now, work);
    }

    fn begin_range(&mut self, work: &Workload) {
        let random = &mut self.random;
        // From none to all of the keys.
        let width = u64::MAX >> random.below(8);
        let hash_first = random.bits();
        let hash_last = hash_first.saturating_add(width);
        let limit = between(random, 1, LIMIT_MAX) as u32;
        self.names_epochs = random.chance(1, 2);
        let there = (0..work.ledger.len()).filter(|e| work.ledger.there_since(*e).is_some());
        let keyed = there.map(|e| (work.encoded(Target::Entry(e)).as_bytes().to_vec(), e));
        let expected = keyed
            .filter(|(key, _)| {
                let hash = u64::from_be_bytes(*key.first_chunk().expect("keys begin with it"));
                (hash_first..=hash_last).contains(&hash)
            })
            .collect();
        let (last, resume) = (Vec::new(), None);
        self.range =
            Some(Box::new(RangeRead { hash_first, hash_last, limit, expected, last, resume }));
    }

    /// A page has come.
    pub(super) fn take_page(
        &mut self,
        reply: &ArchivedPageReply<'_>,
        now: u64,
        work: &mut Workload,
    ) -> Result<(), String> {
        let mut range = self.range.take().ok_or("a page that nobody asked for")?;
        let mut rest: &[u8] = reply.items.get();
        while let Some((length, after)) = rest.split_first_chunk::<4>() {
            let item = after.split_at_checked(u32::from_le_bytes(*length) as usize);
            let (item, after) = item.ok_or("a page that ends within an item")?;
            rest = after;
            range.take(item, now, work)?;
        }
        work.operations.pages += 1;
        range.resume = reply.resume.as_ref().map(|key| key.get().to_vec());
        if range.resume.is_none() {
            let next = reply.next_hash.as_ref().map(|hash| hash.to_native());
            let Some(next) = next.filter(|next| *next <= range.hash_last) else {
                return range.has_all();
            };
            if next <= range.hash_first {
                return Err(format!("a page that goes back to {next:016x}"));
            }
            range.hash_first = next;
        }
        if self.random.chance(1, 8) {
            self.next_at = now + between(&mut self.random, PARKED_NANOS.0, PARKED_NANOS.1);
        }
        self.range = Some(range);
        Ok(())
    }
}

impl RangeRead {
    fn take(&mut self, item: &[u8], now: u64, work: &mut Workload) -> Result<(), String> {
        if item == forged() {
            // From a state that is yet to be found wrong: no client asks for its key.
            return Ok(());
        }
        let view = ItemRef::validate(item).map_err(|error| error.to_string())?;
        let Some(ValueRef::S(name)) = view.get(PK) else {
            return Err("a page with an item that has no key".to_owned());
        };
        if keys::number(name.as_bytes()).is_some() || name.starts_with(crate::retries::KEY_PREFIX) {
            return Ok(());
        }
        value_of(item, name)?;
        let hash = partition_hash(&work.table().hash_seed, name.as_bytes());
        let entry = name.strip_prefix("entry-").and_then(|number| number.parse().ok());
        let target = match entry {
            Some(entry) => Target::Entry(entry),
            None => Target::Register(name["register-".len()..].parse().expect("made so")),
        };
        let key = work.encoded(target);
        if !(self.hash_first..=self.hash_last).contains(&hash) || key.as_bytes() <= &self.last[..] {
            return Err(format!("a range read that has {name} twice, or out of its order"));
        }
        self.last.clear();
        self.last.extend_from_slice(key.as_bytes());
        self.expected.remove(key.as_bytes());
        if let Some(entry) = entry {
            let reading = work.ledger.read(entry);
            work.ledger.found(reading, true, now)?;
        }
        Ok(())
    }

    fn has_all(&self) -> Result<(), String> {
        let Some((_, missed)) = self.expected.first_key_value() else { return Ok(()) };
        Err(format!("a range read misses entry {missed}, which was there before it began"))
    }
}
