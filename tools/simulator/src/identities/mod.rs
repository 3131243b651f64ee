//! Identities: several clusters on one network, whose addresses pass from server to server (**Rule (cluster)**).
//!
//! ```text
//!   servers 0 to 2   the first cluster: a shard, a router, MemDS and GAC each
//!   server  3        a separate router, MemDS and GAC server of the first cluster
//!   servers 4 to 6   a second cluster, or a clone
//! ```
//!
//! | seed mod 3 | script |
//! |---|---|
//! | 0 | Two clusters take over each other's addresses. |
//! | 1 | A clone of a node starts beside its original. |
//! | 2 | `recover --replace` replaces the cluster, whose other nodes then return. |
//!
//! The second cluster is recovered from a disk of the first, so both have the same table, ids and groups. Each server
//! has a [`client`], which writes through the router there, and the [`oracle`] knows where each write belongs.

mod client;
#[cfg(test)]
mod idle;
mod oracle;
mod servers;
mod site;

use std::ops::Range;

use forebay_net::locator::Setup;
use forebay_net::replication::Topology;

use crate::membership::what_is_missing;
use crate::node::Down;
use crate::world::World;
use crate::{FailureKind, Options};
use oracle::Cluster;
use servers::Servers;

pub(crate) use oracle::Oracle;
pub(crate) use site::{PROCESSES, Site};

const FIRST: Range<usize> = 0..3;
const SEPARATE: usize = 3;
const SECOND: Range<usize> = 4..7;
const SERVERS: usize = SECOND.end;
/// After a clone has taken over, the twins discard their replicas in turn until the original's locator notices.
const TAKEOVER_LOSSES_MAX: u64 = 16;

/// Replaces `worlds` with the run's only one.
pub(crate) fn run(options: &Options, worlds: &mut Vec<World>) {
    let Options { seed, trace, .. } = *options;
    let options = Options { identities: true, trace, ..Options::new(seed, SERVERS) };
    *worlds = vec![World::scripted(&options, 0, Vec::new(), 0)];
    let mut servers = Servers::new(&mut worlds[0]);
    play(&mut servers, seed);
    servers.finish();
}

/// Each step returns None after a failure.
fn play(servers: &mut Servers<'_>, seed: u64) -> Option<()> {
    servers.found(FIRST);
    servers.start(SEPARATE);
    servers.await_writes()?;
    servers.pass(500, 1_500)?;
    match seed % 3 {
        0 => take_over_addresses(servers),
        1 => clone_a_node(servers),
        _ => replace_the_cluster(servers),
    }
}

fn take_over_addresses(servers: &mut Servers<'_>) -> Option<()> {
    let source = servers.pick(FIRST);
    servers.oracle.borrow_mut().fork(servers.world.now, false);
    servers.copy(source, SECOND.start, true);
    servers.recover(SECOND.start, false);
    SECOND.skip(1).try_for_each(|server| servers.join(server, SECOND.start))?;
    servers.wait(|it| what_is_missing(&it.world.nodes[SECOND], it.world.now))?;
    for _ in 0..2 {
        let mut moved = match servers.random.chance(1, 2) {
            true => vec![servers.pick(FIRST), servers.pick(SECOND)],
            false => FIRST.chain(SECOND).collect(),
        };
        servers.shuffle(&mut moved);
        moved.iter().for_each(|server| servers.crash(*server));
        moved.windows(2).for_each(|pair| servers.swap_addresses(pair[0], pair[1]));
        servers.shuffle(&mut moved);
        for server in &moved {
            servers.start(*server);
            servers.pass(0, 4_000 / moved.len() as u64)?;
        }
        servers.await_writes()?;
    }
    FIRST.chain(SECOND).try_for_each(|server| servers.expect_listed(server))?;
    servers.read_back(FIRST.start)?;
    servers.read_back(SECOND.start)
}

fn clone_a_node(servers: &mut Servers<'_>) -> Option<()> {
    let (original, clone) = (servers.pick(FIRST), SECOND.start);
    let witness = (original + 1) % FIRST.end;
    let is_snapshot = servers.random.chance(3, 4);
    servers.copy(original, clone, is_snapshot);
    servers.pass(0, 1_500)?;
    let unreached = match servers.random.below(4) {
        0 => vec![],
        1 => vec![clone],
        2 => vec![clone, witness],
        _ => (0..SERVERS).filter(|it| *it != original).collect(),
    };
    let may_take_over = is_snapshot && unreached.len() > 2;
    servers.cut(&[original], &unreached);
    // Behind a firewall, an accepted copy announces itself.
    let accepts_copy = unreached.len() < 2 && servers.random.chance(1, 2);
    if accepts_copy {
        servers.cut(&[clone], &Vec::from_iter(FIRST));
    }
    servers.start_with(clone, Setup { accepts_copy, ..Setup::default() });
    servers.pass(1_000, 6_000)?;
    servers.heal();
    let runs = |servers: &Servers<'_>| [original, clone].map(|it| servers.runs(it));
    servers.wait(|it| (runs(it) == [true; 2]).then(|| "a node and its clone run".to_owned()))?;
    let survivor = if may_take_over && servers.runs(clone) { clone } else { original };
    // The twin's last handshake may still cost the survivor its replicas.
    servers.pass(1_500, 1_500)?;
    servers.expect_listed(survivor)?;
    let losses = servers.world.stats.logs_lost;
    if losses > if may_take_over { TAKEOVER_LOSSES_MAX } else { 0 } {
        return servers.fail(
            FailureKind::Identity,
            format!("a clone has cost a node its replicas; losses: {losses}"),
        );
    }
    // The survivor must count towards the quorum.
    servers.wait(|it| what_is_missing(&it.world.nodes, it.world.now))?;
    servers.crash(witness);
    servers.await_writes()?;
    servers.read_back(survivor)
}

fn replace_the_cluster(servers: &mut Servers<'_>) -> Option<()> {
    let survivor = servers.pick(FIRST);
    let old = Vec::from_iter(FIRST.filter(|it| *it != survivor));
    let new = Vec::from_iter(SECOND.chain([survivor]));
    servers.oracle.borrow_mut().fork(servers.world.now, true);
    servers.cut(&old, &new);
    // The separate roles reach one side, or both.
    let unreached = [&old[..], &new, &[]][servers.random.below(3)];
    servers.cut(&[SEPARATE], unreached);
    let is_old_down = servers.random.chance(1, 3);
    if is_old_down {
        old.iter().for_each(|server| servers.stop(*server, Down::Power));
    }
    servers.pass(0, 2_000)?;
    servers.crash(survivor);
    if servers.random.chance(1, 3) {
        servers.swap_addresses(survivor, SECOND.end - 1);
    }
    servers.recover(survivor, true);
    if servers.random.chance(1, 2) {
        if is_old_down {
            servers.swap_addresses(old[0], SECOND.start);
        }
        SECOND.take(2).try_for_each(|server| servers.join(server, survivor))?;
    }
    servers.pass(1_000, 4_000)?;
    if !is_old_down {
        servers.read_back(old[0])?;
    }
    servers.heal();
    old.iter().filter(|_| is_old_down).for_each(|server| servers.start(*server));
    servers.wait(|servers| {
        let running = old.iter().find(|it| servers.runs(**it));
        running.map(|it| format!("server {it} of the replaced cluster runs"))
    })?;
    servers.await_writes()?;
    servers.read_back(survivor)
}

impl Servers<'_> {
    /// Waits until the client of each running server has a new write acknowledged.
    fn await_writes(&mut self) -> Option<()> {
        let since = self.oracle.borrow().next_key();
        self.wait(|servers| {
            let oracle = servers.oracle.borrow();
            let mut running = (0..SERVERS).filter(|it| servers.runs(*it));
            let stuck = running.find(|it| oracle.clients[*it].acknowledged < Some(since))?;
            Some(format!("no write succeeds on server {stuck}: {}", oracle.clients[stuck].error))
        })
    }

    /// Has a server's client compare its cluster's table with the acknowledged writes.
    fn read_back(&mut self, server: usize) -> Option<()> {
        self.oracle.borrow_mut().clients[server].must_scan = true;
        self.wait(|servers| {
            let client = &servers.oracle.borrow().clients[server];
            client.must_scan.then(|| format!("server {server} cannot scan: {}", client.error))
        })
    }

    /// Waits until a node runs, and all running nodes of its cluster list it at its address.
    fn expect_listed(&mut self, server: usize) -> Option<()> {
        self.wait(|servers| {
            let own = servers.world.nodes[server].listed();
            let is_wrong = |list: &Topology| {
                list.member(&own.node_id).is_some_and(|listed| !listed.begins_where(&own))
            };
            let running = servers.world.nodes.iter().filter(|it| it.shard.is_some());
            (!servers.runs(server) || running.filter_map(|it| it.topology.as_deref()).any(is_wrong))
                .then(|| format!("server {server} is displaced"))
        })
    }
}
