//! Reads the applied rows of a group's [change log](forebay_core::changes).

use forebay_core::changes::feed::{ArchiveRecord, Head};
use forebay_core::changes::{self, Place, Search, Tail, rows};

use super::{GroupOrdinal, RangeEnd, Store, Visit};

/// Reads one group's change log from the overlay and the page cache.
pub struct ChangeLogReader<'a> {
    pub(super) store: &'a mut Store,
    pub(super) group: GroupOrdinal,
}

impl ChangeLogReader<'_> {
    /// Visits the archive's applied records from `position` on: its own rows, merged with the shared changes.
    pub fn records(
        &mut self,
        mut position: u64,
        visit: &mut dyn FnMut(ArchiveRecord<'_>) -> Visit,
    ) -> RangeEnd {
        loop {
            let (mut resume_at, mut step) = (u64::MAX, Visit::Continue);
            let end = self.own_records(position, false, &mut |record| {
                if record.position() != position {
                    resume_at = record.position();
                    return Visit::Stop;
                }
                (position, step) = (position + 1, visit(record));
                step
            });
            if step == Visit::Stop || completed(end).is_err() {
                return end;
            }
            let shared = self.find_shared(position).and_then(|from| {
                let Some(from) = from else { return Ok(()) };
                completed(self.queued(from, false, &mut |row| {
                    if let Some(record) = row.shared().filter(|it| it.position() < resume_at) {
                        step = visit(record);
                    } else if row.write().is_some() {
                        // A backlog of unshared changes may be larger than the cache, so a new search passes over it.
                        resume_at = resume_at.min(row.shared_position() + 1);
                    }
                    if row.shared_position() + 1 >= resume_at { Visit::Stop } else { step }
                }))
            });
            match shared {
                Err(end) => return end,
                Ok(()) if step == Visit::Stop => return RangeEnd::Stopped,
                Ok(()) if resume_at == u64::MAX => return RangeEnd::Exhausted,
                Ok(()) => position = resume_at,
            }
        }
    }

    /// The head at the archive's last applied record up to `position`, unless that is trimmed.
    ///
    /// # Errors
    /// A page is missing or corrupt.
    pub fn head_at(&mut self, position: u64) -> Result<Option<Head>, RangeEnd> {
        let mut head: Option<Head> = None;
        completed(self.own_records(position, true, &mut |record| {
            head = Some(record.head());
            Visit::Stop
        }))?;
        let position = position.min(self.tail()?.shared_position);
        if position > head.map_or(0, |it| it.position)
            && let Some(from) = self.find_shared(position)?
        {
            let shared = self.first_queued(from, false, |row| row.shared().map(|it| it.head()))?;
            head = shared.flatten().filter(|it| it.position == position).or(head);
        }
        Ok(head)
    }

    /// The queue's last applied record.
    ///
    /// # Errors
    /// A page is missing or corrupt.
    pub fn tail(&mut self) -> Result<Tail, RangeEnd> {
        Ok(self.first_queued(u64::MAX, true, |row| Tail::from(row))?.unwrap_or_default())
    }

    /// The place of the queue's last applied record up to `position`, unless all those are trimmed.
    ///
    /// # Errors
    /// A page is missing or corrupt.
    pub fn place_at(&mut self, position: u64) -> Result<Option<Place>, RangeEnd> {
        self.first_queued(position, true, |record| record.place())
    }

    /// The queue position from which on the rows have the shared changes at `feed_position` and later. None if no such
    /// change is applied.
    ///
    /// # Errors
    /// A page is missing or corrupt. The next call continues the search.
    pub fn find_shared(&mut self, feed_position: u64) -> Result<Option<u64>, RangeEnd> {
        let target = feed_position.max(1);
        let known = self
            .store
            .groups
            .get(self.group)
            .search
            .as_deref()
            .filter(|it| it.target() == target)
            .copied();
        let mut search = match known {
            Some(search) => search,
            None => match self.tail()? {
                tail if tail.shared_position < target => return Ok(None),
                tail => Search::new(target, tail.place.position),
            },
        };
        while !search.is_done() {
            if self.first_queued(search.position(), false, |row| search.narrow(row))?.is_none() {
                return Ok(None);
            }
            **self.store.groups.get_mut(self.group).search.get_or_insert_default() = search;
        }
        Ok(Some(search.position()))
    }

    /// Reads the first record that [`ChangeLogReader::queued`] visits.
    ///
    /// # Errors
    /// A page is missing or corrupt.
    pub fn first_queued<T>(
        &mut self,
        position: u64,
        descending: bool,
        mut read: impl FnMut(changes::Record<'_>) -> T,
    ) -> Result<Option<T>, RangeEnd> {
        let mut first = None;
        completed(self.queued(position, descending, &mut |row| {
            first = Some(read(row));
            Visit::Stop
        }))?;
        Ok(first)
    }

    /// Like [`ChangeLogReader::queued`], for the rows that only the archive reads.
    fn own_records(
        &mut self,
        position: u64,
        descending: bool,
        visit: &mut dyn FnMut(ArchiveRecord<'_>) -> Visit,
    ) -> RangeEnd {
        let key = |position| rows::feed_key(self.store.groups.id(self.group), position).to_vec();
        let (first, end) = span(position, descending);
        self.store.walk(self.group, key(first), Some(key(end)), descending, &mut |_, row| {
            visit(ArchiveRecord::trusted(row))
        })
    }

    /// Visits the queue's applied records from `position` on, upwards or downwards.
    pub fn queued(
        &mut self,
        position: u64,
        descending: bool,
        visit: &mut dyn FnMut(changes::Record<'_>) -> Visit,
    ) -> RangeEnd {
        let key = |position| rows::queue_key(self.store.groups.id(self.group), position).to_vec();
        let (first, end) = span(position, descending);
        self.store.walk(self.group, key(first), Some(key(end)), descending, &mut |_, row| {
            visit(changes::Record::trusted(row))
        })
    }
}

fn completed(end: RangeEnd) -> Result<(), RangeEnd> {
    if matches!(end, RangeEnd::Exhausted | RangeEnd::Stopped) { Ok(()) } else { Err(end) }
}

/// The positions from `position` on, upwards or downwards: the first, and the one after the last.
fn span(position: u64, descending: bool) -> (u64, u64) {
    if descending { (0, position.saturating_add(1)) } else { (position, u64::MAX) }
}
