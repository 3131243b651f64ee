//! Lost nodes that go on running. They reach each other and the archive, but neither the cluster nor its clients.
//!
//! Where they have a quorum, they log ticks, split partitions, and end and begin runs. Real nodes upload only after 30 s
//! without a claim, and only while the system group keeps its leader. These need no claims at all.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use forebay_archive::{Archive, LocalBoxFuture, Runtime, timeout};
use forebay_core::message::{FeedCommand, FeedRequest};
use forebay_services::archiver::{Pump, PumpOptions, Shards};
use forebay_services::{CallError, Reply, Request, Transport};
use futures_util::future::join;

use super::Script;
use super::archiver::INTERVAL;
use crate::archive::CLUSTER;
use crate::indexes::Shared;
use crate::process::Host;

/// Their first upload may precede the recovery, or follow the recovered range's base.
const SILENCE_MILLIS_MAX: u64 = 12_000;

/// The tables' definitions by name, as a pump would remember them.
pub(super) type KnownTables = Rc<RefCell<BTreeMap<String, Vec<u8>>>>;

/// What a cut-off node's pump can reach.
struct Island {
    host: Rc<Host<Shared>>,
    shards: Vec<SocketAddr>,
    tables: KnownTables,
}

impl Transport for Island {
    fn own_shards(&self) -> Vec<SocketAddr> {
        self.shards.clone()
    }

    fn all_shards(&self) -> Vec<SocketAddr> {
        self.shards.clone()
    }

    fn call<'a>(
        &'a self,
        shard: SocketAddr,
        request: Request<'a>,
    ) -> LocalBoxFuture<'a, Result<Reply, CallError>> {
        let known = match request {
            Request::Feed(_) => return Box::pin(self.host.request(shard, request)),
            Request::Settings(name) => self.tables.borrow().get(name).cloned(),
            _ => None,
        };
        let silent = || CallError::silent("the system group is out of reach");
        Box::pin(std::future::ready(known.map(Reply::Settings).ok_or_else(silent)))
    }
}

async fn upload(island: Island, archive: Archive) {
    let host = Rc::clone(&island.host);
    let cluster = Rc::new(Shards::new(CLUSTER, Rc::new(island), host.clone()));
    host.sleep(Duration::from_millis(host.random() % SILENCE_MILLIS_MAX)).await;
    let pump = Pump::new(
        archive,
        Rc::clone(&cluster),
        PumpOptions { interval: INTERVAL, ..Default::default() },
    );
    // The ticks stand in for expiring items, and the stops for a full backlog.
    let disturb = async {
        loop {
            host.sleep(2 * INTERVAL).await;
            for shard in cluster.shards() {
                let listed =
                    timeout(&*host, INTERVAL, cluster.feed(shard, FeedRequest::List)).await;
                for partition in listed.into_iter().flatten().flat_map(|it| it.partitions) {
                    let Some(feed) = partition.feed else { continue };
                    let command = match host.random() % 8 {
                        0 => FeedCommand::Stop { discard: false },
                        1..4 => continue,
                        _ => FeedCommand::Tick,
                    };
                    let (group, incarnation) = (partition.group, feed.state.incarnation);
                    let request = FeedRequest::Command { group, incarnation, command };
                    timeout(&*host, INTERVAL, cluster.feed(shard, request)).await;
                }
            }
        }
    };
    join(pump.run(), disturb).await;
}

impl Script<'_> {
    /// Whether the run's lost nodes go on running.
    pub(super) fn cuts_off(&self) -> bool {
        self.objects.is_some() && self.world.options.seed.is_multiple_of(2)
    }

    /// Cuts a node off, and replaces its processes with a pump that needs no system group.
    pub(super) fn cut_off(&mut self, place: usize) {
        self.switch_links(false);
        self.cut_off_places.push(place);
        self.switch_links(true);
        let pump = self.world.pumps()[place];
        self.world.kill_role(self.world.indexers()[place]);
        self.world.kill_role(pump);
        let shards = self.world.shards_by_node().swap_remove(place);
        let tables = Rc::clone(&self.desk.borrow().known_tables);
        self.spawn(pump, place, |host, archive| {
            let archive = archive.expect("the run has an archive");
            vec![Box::pin(upload(Island { host, shards, tables }, archive))]
        });
    }

    /// Splits one of the partitions that the cut-off nodes lead.
    pub(super) fn split_cut_off(&mut self) {
        let is_cut_off =
            |number: &usize| self.cut_off_places.contains(&self.world.nodes[*number].place());
        let numbers = Vec::from_iter((0..self.world.nodes.len()).filter(is_cut_off));
        let groups = Vec::from_iter(numbers.iter().flat_map(|it| self.world.nodes[*it].members()));
        if !groups.is_empty() {
            let group = groups[self.random.below(groups.len())].0;
            self.split_on(&numbers, group);
        }
    }

    /// The network heals, and the cut-off nodes end.
    pub(super) fn end_cut_off(&mut self) -> Option<()> {
        if !self.cut_off_places.is_empty() {
            self.switch_links(false);
            self.pass(500, 1_500)?;
            std::mem::take(&mut self.cut_off_places).into_iter().for_each(|place| self.stop(place));
        }
        Some(())
    }

    fn switch_links(&mut self, is_cut: bool) {
        let world = &mut *self.world;
        let pump_of = |place: &usize| world.place_of(world.nodes.len() + world.pumps()[*place]);
        let inside = Vec::from_iter(self.cut_off_places.iter().flat_map(|it| [*it, pump_of(it)]));
        for outside in
            (0..=world.options.nodes + world.roles.len()).filter(|it| !inside.contains(it))
        {
            for &place in &inside {
                world.network.cut(place, outside, is_cut);
                world.network.cut(outside, place, is_cut);
            }
        }
        world.network.resume_all(world.now, &mut world.queue);
    }
}
