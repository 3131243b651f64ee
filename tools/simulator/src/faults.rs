//! Applies a plan's faults to the world.

use forebay_core::ids::GroupId;
use forebay_core::liveness::Peer;
use forebay_core::paxos::MemberRole;
use forebay_net::shard::Shard;
use forebay_storage::block::ShardFile;
use forebay_storage::sim_disk::{self, EIO};

use super::items;
use super::membership::Loss;
use super::node::Down;
use super::plan::{Fault, Place};
use super::queue::What;
use super::schedule::Edge;
use super::world::World;
use super::{Options, between, clock::Clock};

const MILLI: u64 = 1_000_000;
const SECOND: u64 = 1_000_000_000;

impl World {
    /// A fault begins or ends.
    pub(super) fn fault(&mut self, index: usize, edge: Edge) {
        let planned = self.planned(index);
        let nodes = self.options.nodes;
        self.trace.say(self.now, || {
            let edge = if edge == Edge::Begins { "begins" } else { "is over" };
            format!("fault {index} {edge}: {}", planned.fault.describe(nodes))
        });
        if edge == Edge::Begins {
            self.stats.faults += 1;
            if planned.fault.disturbs_memds(nodes) {
                self.disturbs_memds(self.now + planned.nanos);
            }
            self.begin_fault(index, planned.fault, planned.nanos);
        } else {
            self.end_fault(index, planned.fault);
        }
    }

    fn begin_fault(&mut self, index: usize, fault: Fault, nanos: u64) {
        let now = self.now;
        let Options { nodes, .. } = self.options;
        let shards: Vec<usize> = self.nodes[..nodes].iter().map(|node| node.shards).collect();
        // Disks fail one by one.
        let disk = |node: usize| node + nodes * (index % shards[node]);
        match fault {
            Fault::PowerCut { node } => self.cut_power(node),
            Fault::Blackout { stuck } => {
                for node in &mut self.nodes {
                    node.disk.stuck_until = node.disk.stuck_until.max(now + stuck);
                }
                self.queue.push(now + stuck, What::PowerGoes);
            }
            Fault::Kill { place } => match self.role_at(place) {
                Some(role) => self.kill_role(role),
                None if self.nodes[place].shard.is_some() => self.crash(place, Down::Process),
                None => {}
            },
            Fault::KillMemds => self.all_memds(false),
            Fault::Pause { place, .. } if self.options.stopping_clocks && place < nodes => {
                self.work.staleness.stops(now, nanos);
                for shell in self.shells_at(place) {
                    shell.paused_until = shell.paused_until.max(now + nanos);
                    shell.clock.stop(now, shell.paused_until);
                }
            }
            Fault::Pause { place, inside: true, .. } if self.nodes[place].shard.is_some() => {
                self.nodes[place].stop_inside = nanos;
            }
            Fault::Pause { place, .. } => {
                for shell in self.shells_at(place) {
                    shell.paused_until = shell.paused_until.max(now + nanos);
                }
            }
            Fault::Plot { plot, roll } => self.begin_plot(index, plot, roll),
            Fault::Restarts { moves, roll } => self.begin_restarts(index, moves, roll),
            Fault::Cut { from, to } => self.network.cut(from, to, true),
            Fault::CutBothWays { a, b } => {
                self.network.cut(a, b, true);
                self.network.cut(b, a, true);
            }
            Fault::Isolate { node } => self.isolate(node, self.last_place(), true),
            Fault::Sever { node } => self.isolate(node, nodes - 1, true),
            Fault::SlowLink { from, to, nanos } => self.network.set_slow(from, to, nanos),
            Fault::Reset { a, b } => {
                for (wire, _) in self.network.between_places(a, b) {
                    self.reset(wire);
                }
            }
            Fault::Flaky { a, b, one_in } => self.network.set_flaky(a, b, one_in),
            Fault::Garble { from, to } => self.network.garble(from, to),
            Fault::Drift { place, ppm } => self.set_rate(place, ppm),
            Fault::JumpClock { place, nanos } => {
                self.shells_at(place).for_each(|shell| shell.clock.jump(now, nanos));
                let role = self.role_at(place).expect("nodes' clocks do not jump");
                self.turn_soon(self.nodes.len() + role);
            }
            Fault::Slew { slow, ppm } => {
                self.work.staleness.slews();
                (0..nodes)
                    .for_each(|node| self.set_rate(node, if node == slow { -ppm } else { ppm }));
            }
            Fault::SlowDisk { node, times } => self.nodes[disk(node)].disk.times = times,
            Fault::StuckDisk { node } => {
                let until = &mut self.nodes[disk(node)].disk.stuck_until;
                *until = (*until).max(now + nanos);
            }
            Fault::FullDisk { node } => self.nodes[disk(node)].fill_disk(0),
            Fault::FailFlush { node } => {
                let file = ShardFile::Pages;
                self.nodes[disk(node)].disk.inject(file, sim_disk::Fault::Flush(EIO));
            }
            Fault::FailWrite { node, file } => {
                self.nodes[disk(node)].disk.inject(file, sim_disk::Fault::Write(EIO));
            }
            Fault::BadSectors { node, file, at, blocks } => {
                let node = disk(node);
                let offset = self.place_in(node, file, at);
                let first = self.nodes[node].disk.spoil(index, file, offset, blocks);
                self.trace.say(now, || format!("from block {first} of {file:?}"));
            }
            // A random bit would never hit both copies of a dictionary.
            Fault::FlipBit { node, file: ShardFile::Pages, bit, .. }
                if self.options.packing && bit % 2 == 0 =>
            {
                let copies = self.nodes[disk(node)].disk.flip_in_dictionaries(bit);
                self.stats.dictionary_copies_corrupted += copies;
                self.damages(disk(node));
                self.trace.say(now, || format!("in {copies} copies of dictionaries"));
            }
            Fault::FlipBit { node, file, at, bit } => {
                let node = disk(node);
                let offset = self.place_in(node, file, at);
                self.nodes[node].disk.flip(file, offset, bit);
                self.damages(node);
                self.trace.say(now, || format!("in byte {offset} of {file:?}"));
            }
            Fault::DeleteData { node } => self.lose_data(node, Loss::All, now + nanos),
            Fault::LoseLogEnd { node, at, everywhere } => {
                self.lose_data(node, Loss::LogEnd { at, everywhere }, now + nanos);
            }
            Fault::PutBack { node, runs } => self.copy_data(index, node, runs, nanos),
            Fault::HandOver { roll } => self.hand_over(roll),
            Fault::MisdirectWrite { node, at } => {
                let node = disk(node);
                self.damages(node);
                let offset = self.nodes[node].disk.misdirect(at);
                self.trace.say(now, || format!("the next one lands at {offset}"));
            }
            Fault::LoseWrite { node } => {
                let node = disk(node);
                self.damages(node);
                let file = ShardFile::Pages;
                self.nodes[node].disk.inject(file, sim_disk::Fault::LoseWrite);
            }
            Fault::Drain { node, .. } => self.moves.wanted = Some(node),
            Fault::Split { place } => self.begin_split(index, place, nanos),
            Fault::Ambush { moment, deed, roll } => {
                self.begin_ambush((index, nanos), (moment, deed), roll);
            }
            Fault::Forge { node } => self.forge(disk(node)),
        }
    }

    fn end_fault(&mut self, index: usize, fault: Fault) {
        let now = self.now;
        let Options { nodes, .. } = self.options;
        let shards: Vec<usize> = self.nodes[..nodes].iter().map(|node| node.shards).collect();
        let disk = |node: usize| node + nodes * (index % shards[node]);
        match fault {
            Fault::PowerCut { node } => self.starts_again(node, true),
            Fault::Kill { place } => match self.role_at(place) {
                Some(role) => self.start_role(role),
                None => self.starts_again(place, false),
            },
            Fault::KillMemds => self.all_memds(true),
            Fault::Plot { .. } => self.end_plot(index),
            Fault::Restarts { .. } => self.end_restarts(index),
            Fault::Drain { node, stands } => {
                _ = self.moves.wanted.take_if(|wanted| *wanted == node && !stands)
            }
            Fault::Split { .. } => self.end_split(index),
            Fault::Ambush { .. } => self.end_ambush(index),
            Fault::Blackout { .. } => {
                (0..nodes).for_each(|node| self.starts_again(node, true));
            }
            Fault::Cut { from, to } => {
                self.network.cut(from, to, false);
                self.network.resume_all(now, &mut self.queue);
            }
            Fault::CutBothWays { a, b } => {
                self.network.cut(a, b, false);
                self.network.cut(b, a, false);
                self.network.resume_all(now, &mut self.queue);
            }
            Fault::Isolate { node } => {
                self.isolate(node, self.last_place(), false);
                self.network.resume_all(now, &mut self.queue);
            }
            Fault::Sever { node } => {
                self.isolate(node, nodes - 1, false);
                self.network.resume_all(now, &mut self.queue);
            }
            Fault::SlowLink { from, to, .. } => self.network.set_slow(from, to, 0),
            Fault::Flaky { a, b, .. } => self.network.set_flaky(a, b, 0),
            Fault::SlowDisk { node, .. } => self.nodes[disk(node)].disk.times = 1,
            Fault::FullDisk { node } => self.nodes[disk(node)].disk.set_full(false),
            Fault::BadSectors { node, .. } => self.nodes[disk(node)].disk.mend(index),
            Fault::Drift { place, .. } => {
                let ppm = between(&mut self.random, 0, 400) as i64 - 200;
                self.set_rate(place, ppm);
            }
            Fault::Slew { .. } => {
                for node in 0..nodes {
                    let ppm = between(&mut self.random, 0, 400) as i64 - 200;
                    self.set_rate(node, ppm);
                }
            }
            // Over by themselves.
            Fault::Pause { .. }
            | Fault::StuckDisk { .. }
            | Fault::JumpClock { .. }
            | Fault::Reset { .. }
            | Fault::FailFlush { .. }
            | Fault::FailWrite { .. }
            | Fault::Garble { .. }
            | Fault::FlipBit { .. }
            | Fault::DeleteData { .. }
            | Fault::LoseLogEnd { .. }
            | Fault::PutBack { .. }
            | Fault::HandOver { .. }
            | Fault::MisdirectWrite { .. }
            | Fault::LoseWrite { .. }
            | Fault::Forge { .. } => {}
        }
    }

    fn set_rate(&mut self, place: Place, ppm: i64) {
        let now = self.now;
        self.shells_at(place).for_each(|shell| shell.clock.set_rate(now, ppm));
    }

    /// Every group that a node leads is handed to another of its members.
    pub(super) fn hand_over(&mut self, roll: u64) {
        for number in 0..self.nodes.len() {
            let node = &mut self.nodes[number];
            let local = node.shell.clock.local(self.now);
            let Some(shard) = node.shard.as_mut().filter(|_| node.shell.paused_until <= self.now)
            else {
                continue;
            };
            for (group, peers) in led_by(shard) {
                let to = peers[(roll.wrapping_add(group.0) % peers.len() as u64) as usize];
                self.stats.hand_overs += u64::from(shard.hand_over(group, to, local).is_ok());
            }
            self.turn_soon(number);
        }
    }

    /// A member's state gets an item of a key that no client asks for. It may reach other members in a
    /// snapshot, and whoever has it may be right for a while: only the end tells.
    fn forge(&mut self, number: usize) {
        let shard = self.nodes[number].shard.as_mut();
        let Some(group) = shard.and_then(|shard| shard.forge(items::FORGED_KEY, &items::forged()))
        else {
            return self.trace.say(self.now, || format!("node {number} has no state to forge"));
        };
        self.stats.forged += 1;
        self.agreement.distrust(group);
        self.turn_soon(number);
    }

    /// What the disk holds is not what was written.
    fn damages(&mut self, node: usize) {
        self.nodes[node].is_damaged = true;
        self.stats.damages += 1;
    }

    /// Where a place of a file is that is given in millionths of what is in use.
    fn place_in(&self, node: usize, file: ShardFile, at: u64) -> u64 {
        let node = &self.nodes[node];
        match file {
            ShardFile::Log => node.log_offset(at),
            ShardFile::Pages | ShardFile::Marks => node.disk.offset(file, at),
        }
    }

    /// All nodes lose power.
    pub(super) fn power_goes(&mut self) {
        self.trace.say(self.now, || "the power is gone everywhere".to_owned());
        (0..self.options.nodes).for_each(|node| self.cut_power(node));
    }

    pub(super) fn cut_power(&mut self, number: usize) {
        match self.beside(number).any(|one| self.nodes[one].shard.is_some()) {
            true => self.crash(number, Down::Power),
            false => self.beside(number).for_each(|one| self.end_shard(one, Down::Power)),
        }
    }

    /// The first of the faults that hold a node down to end has it start again.
    pub(super) fn starts_again(&mut self, node: usize, with_power: bool) {
        let found = &self.nodes[node];
        let (down, incarnation) = (found.down, found.shell.incarnation);
        let boots = with_power && down == Some(Down::Power);
        if boots {
            // The machine's clock begins anew.
            let ppm = found.shell.clock.ppm();
            let local = SECOND + between(&mut self.random, 0, 100 * SECOND);
            for one in self.beside(node) {
                self.nodes[one].shell.clock = Clock::new(self.now, local, ppm);
                self.nodes[one].down = Some(Down::Process);
            }
        }
        if boots || down == Some(Down::Process) {
            let at = self.now + between(&mut self.random, MILLI, 20 * MILLI);
            self.queue.push(at, What::Restart { node, incarnation });
        }
    }

    /// Cuts a node from all places up to `last`, or takes that back.
    pub(super) fn isolate(&mut self, node: usize, last: usize, more: bool) {
        for other in (0..=last).filter(|other| *other != node) {
            self.network.cut(node, other, more);
            self.network.cut(other, node, more);
        }
    }
}

/// The groups that a shard leads, each with the shards of its other storage replicas.
fn led_by(shard: &Shard) -> Vec<(GroupId, Vec<Peer>)> {
    let Some(replication) = shard.replication() else { return Vec::new() };
    let me = replication.me().peer;
    let led = replication.members.statuses().filter(|status| status.serves).map(|status| {
        let members = replication.members_of(status.ordinal);
        let others =
            members.filter(|member| member.peer != me && member.role == MemberRole::Storage);
        (status.group, others.map(|member| member.peer).collect())
    });
    led.filter(|(_, others): &(_, Vec<_>)| !others.is_empty()).collect()
}
