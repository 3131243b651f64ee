//! The partitions that a pump's shards lead. Each part of the pump subscribes to their changes.

use std::cell::{Ref, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::net::SocketAddr;
use std::rc::{Rc, Weak};
use std::task::{Poll, Waker};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

use super::ClusterError;
use super::client::Result;
use super::cluster::Partition;

/// The ids of what has changed since its one reader last looked.
#[derive(Default)]
pub(crate) struct Inbox {
    ids: RefCell<BTreeSet<u64>>,
    reader: RefCell<Option<Waker>>,
}

impl Inbox {
    pub(crate) fn push(&self, id: u64) {
        self.ids.borrow_mut().insert(id);
        self.reader.take().into_iter().for_each(Waker::wake);
    }

    pub(crate) fn take(&self) -> BTreeSet<u64> {
        self.ids.take()
    }

    /// Waits until the inbox is not empty.
    pub(crate) async fn changed(&self) {
        poll_fn(|context| self.poll(context.waker())).await;
    }

    /// Runs `tasks` until one ends, or returns None when the inbox is not empty.
    pub(crate) async fn or_next<F: Future>(
        &self,
        tasks: &mut FuturesUnordered<F>,
    ) -> Option<F::Output> {
        poll_fn(|context| match tasks.poll_next_unpin(context) {
            Poll::Ready(Some(output)) => Poll::Ready(Some(output)),
            _ => self.poll(context.waker()).map(|()| None),
        })
        .await
    }

    fn poll(&self, waker: &Waker) -> Poll<()> {
        if !self.ids.borrow().is_empty() {
            return Poll::Ready(());
        }
        self.reader.replace(Some(waker.clone()));
        Poll::Pending
    }
}

/// The latest status of each partition that is led here.
#[derive(Default)]
pub(crate) struct Led {
    /// By group.
    partitions: RefCell<BTreeMap<u64, Rc<Partition>>>,
    /// By group: the reports of other shards, which overlap while a partition moves within the node.
    rivals: RefCell<BTreeMap<u64, Vec<Rc<Partition>>>>,
    inboxes: RefCell<Vec<Weak<Inbox>>>,
    /// By table name.
    pub(crate) expired_items: RefCell<BTreeMap<String, u64>>,
    /// By region: how its clocks differ from this cluster's, for people.
    pub(crate) clock_problems: RefCell<BTreeMap<String, String>>,
}

impl Led {
    /// The inbox gets the group of each partition that is led now, and of each that arrives, changes or leaves.
    pub(crate) fn subscribe(&self) -> Rc<Inbox> {
        let inbox = Rc::new(Inbox::default());
        self.all().keys().for_each(|group| inbox.push(*group));
        self.inboxes.borrow_mut().push(Rc::downgrade(&inbox));
        inbox
    }

    /// Fails if the partition has left.
    pub(crate) fn get(&self, group: u64) -> Result<Rc<Partition>> {
        self.all().get(&group).cloned().ok_or(ClusterError::Stale)
    }

    pub(crate) fn all(&self) -> Ref<'_, BTreeMap<u64, Rc<Partition>>> {
        self.partitions.borrow()
    }

    /// Takes in a leader's response, unless the partition has left or a later one has overtaken it.
    pub(crate) fn update(&self, partition: Partition) -> Rc<Partition> {
        let partition = Rc::new(partition);
        if self
            .get(partition.group)
            .is_ok_and(|it| it.shard == partition.shard && it.serial <= partition.serial)
        {
            self.set(Rc::clone(&partition));
        }
        partition
    }

    /// Takes in a report from a shard's journal.
    pub(crate) fn insert(&self, partition: Partition) {
        match self.get(partition.group) {
            Ok(known) if known.shard == partition.shard => return drop(self.update(partition)),
            Ok(known) => {
                let mut rivals = self.rivals.borrow_mut();
                let rivals = rivals.entry(known.group).or_default();
                rivals.retain(|it| it.shard != partition.shard);
                rivals.push(known);
            }
            Err(_) => {}
        }
        self.set(Rc::new(partition));
    }

    fn set(&self, partition: Rc<Partition>) {
        self.notify(partition.group);
        self.partitions.borrow_mut().insert(partition.group, partition);
    }

    /// The shard does not lead the group.
    pub(crate) fn remove(&self, shard: SocketAddr, group: u64) {
        let mut rivals = self.rivals.borrow_mut().remove(&group).unwrap_or_default();
        rivals.retain(|it| it.shard != shard);
        if self.get(group).is_ok_and(|it| it.shard == shard) {
            match rivals.pop() {
                Some(rival) => self.set(rival),
                None => self.forget(group),
            }
        }
        self.rivals.borrow_mut().extend((!rivals.is_empty()).then_some((group, rivals)));
    }

    /// The shard leads none of the groups that it has reported.
    pub(crate) fn remove_all(&self, shard: SocketAddr) {
        let groups = Vec::from_iter(self.all().keys().copied());
        groups.into_iter().for_each(|group| self.remove(shard, group));
    }

    fn forget(&self, group: u64) {
        self.partitions.borrow_mut().remove(&group);
        self.notify(group);
    }

    fn notify(&self, group: u64) {
        self.inboxes.borrow_mut().retain(|it| it.upgrade().inspect(|it| it.push(group)).is_some());
    }
}
