//! Sends a partition's writes to each peer. Several batches travel at once, so a long link carries as much as a short one.
//!
//! ```text
//!   Read ─► batch ─► Send ─► done ─► Read, which acknowledges the first batches that are done ─► …
//! ```

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use forebay_core::changes::{Cursor, QueueStatus};
use forebay_core::global::Regions;
use forebay_core::message::GlobalRequest;
use forebay_core::planted::{self, Bug};

use super::contacts::Contacts;
use super::{Remotes, global};
use crate::runtime::ClusterError;
use crate::runtime::client::{Client, Result, Rows};
use crate::runtime::cluster::Partition;

/// Batches of one partition that are on their way to one peer, at most.
const WINDOW: usize = 64;
/// Their bytes, about.
const WINDOW_BYTES: usize = 4 << 20;
/// A read waits this long for each batch on its way. Tiny batches would fill the window early in a round trip.
const PACE: Duration = Duration::from_micros(250);

/// A partition's group, and the id of a peer's table.
type LinkId = (u64, u64);

/// A piece of the shipper's work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Task {
    Read(LinkId),
    /// The batch that ends at this position.
    Send(LinkId, u64),
}

impl Task {
    pub(crate) fn group(self) -> u64 {
        let (Task::Read((group, _)) | Task::Send((group, _), _)) = self;
        group
    }
}

/// One peer of one table, over the partitions that a node leads.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerStats {
    /// How long the oldest write has waited.
    pub lag_micros: u64,
    /// Bytes of the records that wait.
    pub backlog_bytes: u64,
    /// Partitions that have to be copied.
    pub copies: u64,
}

struct Batch {
    /// The last record's position and timestamp.
    last: (u64, u64),
    /// None once the peer has them.
    rows: Option<Rc<Rows>>,
    bytes: usize,
}

#[derive(Default)]
struct Link {
    /// There may be records after `read`.
    is_stirred: bool,
    read: u64,
    batches: VecDeque<Batch>,
    /// The acknowledgement that the next read carries to the partition.
    delivered: Option<(u64, u64)>,
}

impl Link {
    fn has_space(&self) -> bool {
        self.batches.len() < WINDOW
            && self.batches.iter().map(|it| it.bytes).sum::<usize>() < WINDOW_BYTES
    }

    /// **Rule (region cursors).** The cursor passes only batches before which none is missing.
    fn retire(&mut self) {
        if planted::has(Bug::SkipUnsentBatch) {
            self.batches
                .drain(..self.batches.iter().rposition(|it| it.rows.is_none()).unwrap_or(0));
        }
        while self.batches.front().is_some_and(|it| it.rows.is_none()) {
            self.delivered = self.batches.pop_front().map(|it| it.last);
        }
    }
}

/// Sends the writes of the partitions led here to other regions.
#[derive(Default)]
pub(crate) struct Shipper {
    pub(super) remotes: Remotes,
    contacts: Contacts,
    links: RefCell<BTreeMap<LinkId, Link>>,
}

pub(super) fn cursors(partition: &Partition) -> impl Iterator<Item = (u64, &Cursor)> {
    partition.status.iter().flat_map(|it| &it.state.cursors).map(|(peer, cursor)| (*peer, cursor))
}

/// Adds the partition's statistics, by the peers' regions.
pub(crate) fn add_stats(partition: &Partition, to: &mut BTreeMap<String, PeerStats>) {
    for (region, lag, needs_copy) in partition.status.iter().flat_map(QueueStatus::peer_regions) {
        let stats = to.entry(region.to_owned()).or_default();
        stats.lag_micros = stats.lag_micros.max(lag.micros);
        stats.backlog_bytes += lag.bytes;
        stats.copies += u64::from(needs_copy);
    }
}

impl Shipper {
    /// The partition may have new records.
    pub(crate) fn stir(&self, partition: &Partition) {
        let (mut links, group) = (self.links.borrow_mut(), partition.group);
        let lags = partition.status.iter().flat_map(|it| &it.peers);
        for (peer, _) in lags.filter(|(_, lag)| lag.bytes > 0) {
            links.entry((group, *peer)).or_default().is_stirred = true;
        }
    }

    /// Forgets the links whose partitions are not led here, or have no cursor for the peer.
    pub(crate) fn retain(&self, partitions: &BTreeMap<u64, Rc<Partition>>) {
        self.links.borrow_mut().retain(|(group, peer), _| {
            let mut cursors = partitions.get(group).into_iter().flat_map(|it| cursors(it));
            cursors.any(|(it, cursor)| it == *peer && cursor.delivered.is_some())
        });
    }

    /// The reads and sends that are due, or under way.
    pub(crate) fn tasks(&self) -> Vec<Task> {
        let mut tasks = Vec::new();
        for (id, link) in self.links.borrow().iter() {
            if link.is_stirred && link.has_space() || link.delivered.is_some() {
                tasks.push(Task::Read(*id));
            }
            let unsent = link.batches.iter().filter(|it| it.rows.is_some());
            tasks.extend(unsent.map(|it| Task::Send(*id, it.last.0)));
        }
        tasks
    }

    /// Returns the partition as its leader has reported it, if it was asked.
    pub(crate) async fn work(
        &self,
        local: &Client,
        partition: &Partition,
        task: Task,
    ) -> Result<Option<Partition>> {
        match task {
            Task::Read(id) => self.read(local, partition, id).await.map(Some),
            Task::Send(id, position) => {
                self.send(local, partition, id, position).await.map(|()| None)
            }
        }
    }

    fn with_link<T>(&self, id: LinkId, change: impl FnOnce(&mut Link) -> T) -> Result<T> {
        self.links.borrow_mut().get_mut(&id).map(change).ok_or(ClusterError::Stale)
    }

    pub(super) async fn remote(
        &self,
        local: &Client,
        partition: &Partition,
        peer: u64,
    ) -> Result<(Rc<Client>, u64)> {
        let regions: &Regions = partition.regions().ok_or(ClusterError::Stale)?;
        let region = regions.region_of(peer).ok_or(ClusterError::Stale)?;
        // A node loads its pairings when it first needs one. The overseer reports what is missing.
        match self.remotes.get(local, region) {
            Ok(remote) if self.contacts.has(local, region).await => Ok((remote, regions.table)),
            _ => Err(ClusterError::Stale),
        }
    }

    async fn read(&self, local: &Client, partition: &Partition, id: LinkId) -> Result<Partition> {
        let in_flight = self.with_link(id, |link| link.batches.len())?;
        if in_flight > 0 {
            local.runtime.sleep(PACE * in_flight as u32).await;
        }
        let (delivered, read, has_space) = self.with_link(id, |link| {
            link.is_stirred &= !link.has_space();
            (link.delivered, link.read, link.has_space())
        })?;
        let after = if has_space { read } else { u64::MAX };
        let asked = local
            .ask(partition, global(GlobalRequest::Ship { peer: id.1, delivered, after }))
            .await;
        self.with_link(id, |link| {
            let (reply, now) = asked.inspect_err(|_| link.is_stirred = true)?;
            link.delivered.take_if(|it| Some(*it) == delivered);
            // `Shipper::retain` may have dropped the link during the request, and `stir` recreated it.
            if reply.count > 0 && link.read == read {
                let bytes = reply.rows.iter().map(|(key, value)| key.len() + value.len()).sum();
                let rows = Some(reply.rows).filter(|rows| !rows.is_empty()).map(Rc::new);
                link.batches.push_back(Batch { last: (reply.count, reply.version), rows, bytes });
                (link.read, link.is_stirred) = (reply.count, true);
                link.retire();
            }
            Ok(now)
        })?
        .inspect(|_| {
            // An idle link would cost time in every search for tasks.
            if self.with_link(id, |it| {
                !it.is_stirred && it.batches.is_empty() && it.delivered.is_none()
            }) == Ok(true)
            {
                self.links.borrow_mut().remove(&id);
            }
        })
    }

    async fn send(
        &self,
        local: &Client,
        partition: &Partition,
        id: LinkId,
        position: u64,
    ) -> Result<()> {
        let find =
            |link: &mut Link| link.batches.iter().find(|it| it.last.0 == position)?.rows.clone();
        let rows = self.with_link(id, find)?.ok_or(ClusterError::Stale)?;
        let (remote, table) = self.remote(local, partition, id.1).await?;
        remote.replicate(table, id.1, Rows::clone(&rows)).await?;
        self.with_link(id, |link| {
            link.batches
                .iter_mut()
                .for_each(|batch| _ = batch.rows.take_if(|it| Rc::ptr_eq(it, &rows)));
            link.retire();
        })
    }
}
