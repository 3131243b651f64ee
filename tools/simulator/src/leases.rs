//! Checks leases and leader stability.
//!
//! **Rule (leases).** At any moment, at most one member of a group holds the lease by its own clock. That includes
//! a paused member, which may wake and respond. A lease can only expire with time, so it suffices to check whenever
//! a member becomes leader. All groups are also checked periodically.
//!
//! The leader checks the lease after a read, and again before it sends the response, because the process may be
//! paused in between. The simulator injects such a pause before a turn's responses are sent. A strongly consistent
//! read that is then sent without a lease has skipped the second check.
//!
//! **Rule (name reuse).** Once the system group's leader has freed a deleted table's name, no shard may serve a strong
//! read of that table, by its own clock. A write needs a quorum, which would also give a lease.
//!
//! **Rule (stopped clock).** A node whose clock stops in a pause may hold an outdated lease. It must not respond on the
//! strength of that lease, which the check of linearizability would find.
//!
//! **Gray failures.** While one link is broken, in one or both directions, every member still reaches the leader
//! directly or through another member. So no leader may change.

use forebay_core::message::Kind;
use forebay_net::frame;

use super::network::Owner;
use super::node::Node;
use super::splits;
use super::workload::Target;
use super::world::World;

/// Counts elections, by node.
#[derive(Debug, Default)]
pub(super) struct Leases {
    /// How often members began to lead.
    pub(super) elections: u64,
    /// By node: of its present process, as it was looked at last.
    terms: Vec<u64>,
}

impl Leases {
    /// Whether members of the node have begun to lead since this was last asked.
    pub(super) fn observe(&mut self, node: &Node) -> bool {
        let replication = node.shard.as_ref().and_then(|shard| shard.replication());
        let terms = replication.map_or(0, |replication| replication.members.terms);
        if self.terms.len() <= node.number {
            self.terms.resize(node.number + 1, 0);
        }
        let before = std::mem::replace(&mut self.terms[node.number], terms);
        // A process that was started again counts from nothing.
        let begun = if terms < before { terms } else { terms - before };
        self.elections += begun;
        begun > 0
    }
}

impl World {
    /// An answer to a strong read that the node is about to give without the lease, at the end of a
    /// turn in the middle of which it was stopped.
    pub(super) fn read_without_lease(&mut self, number: usize, end: u64) -> Option<String> {
        let table = self.work.table.as_ref()?;
        let node = &mut self.nodes[number];
        let mut reads = Vec::new();
        for (conn, buf) in &node.shell.fx.send {
            let Some(conn) = node.shell.conns.get(*conn) else { continue };
            let far = self.network.owner(conn.wire, 1 - conn.side);
            let Some(Owner::Client { client, link }) = far else { continue };
            let mut rest: &[u8] = buf;
            while let Ok(Some(frame)) = frame::split(rest) {
                rest = &rest[frame.frame_bytes..];
                if frame.kind == Kind::GetReply as u16 {
                    let client = &self.clients[client];
                    reads.extend(client.strong_read(link, frame.correlation));
                }
            }
        }
        let node = &self.nodes[number];
        let may_answer = |read: &&Target| {
            let key = self.work.encoded(**read);
            splits::may_answer(node, table, key.as_bytes(), end)
        };
        let read = reads.iter().find(|read| !may_answer(read))?;
        Some(format!(
            "node {number} was stopped, and answers a strong read of {} without its lease",
            &*read.name()
        ))
    }
}

/// Members that lead, and are not stopped, without the lease: their reads wait or go elsewhere.
pub(super) fn lapsed(nodes: &[Node], now: u64) -> u64 {
    let running = nodes.iter().filter(|node| node.shell.paused_until <= now);
    let lapsed = running.filter_map(|node| {
        let replication = node.shard.as_ref()?.replication()?;
        let local = node.shell.clock.local(now);
        let led = replication.members.statuses().filter(|status| status.serves);
        Some(led.filter(|status| !replication.holds_lease(status.ordinal, local)).count() as u64)
    });
    lapsed.sum()
}

/// A shard that would serve a strong read of a table whose name is free.
pub(super) fn leased_without_name(nodes: &[Node], now: u64) -> Option<String> {
    let shards = || {
        let running = nodes.iter().filter(|it| !it.is_lost && !it.clock_may_stop());
        running.filter_map(|it| Some((it.number, it.shard.as_ref()?, it.shell.clock.local(now))))
    };
    let is_free =
        |table| shards().any(|(_, it, local)| it.has_freed_name(table, local) == Some(true));
    shards().find_map(|(number, shard, local)| {
        let (_, name) = shard.leased_tables(local).find(|(table, _)| is_free(*table))?;
        Some(format!("node {number} still serves the deleted table {name}, whose name is free"))
    })
}

/// Two members that hold the lease of one group now.
pub(super) fn two_leaseholders(nodes: &[Node], now: u64) -> Option<String> {
    let mut held: Vec<(u64, usize)> = Vec::new();
    for node in nodes.iter().filter(|it| !it.is_lost && !it.clock_may_stop()) {
        let Some(replication) = node.shard.as_ref().and_then(|shard| shard.replication()) else {
            continue;
        };
        let local = node.shell.clock.local(now);
        for status in replication.members.statuses() {
            if !replication.holds_lease(status.ordinal, local) {
                continue;
            }
            let group = status.group.0;
            if let Some((_, other)) = held.iter().find(|(of, _)| *of == group) {
                return Some(format!(
                    "nodes {other} and {} hold the lease of group {group} at the same moment",
                    node.number
                ));
            }
            held.push((group, node.number));
        }
    }
    None
}
