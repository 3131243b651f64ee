//! Delivers connection events (open, bytes, close) to nodes, servers and clients.

use forebay_net::machine::{CloseReason, Machine};

use super::network::{Dial, Dialed, Dialer, Item, Listening, Owner, WireId};
use super::node::{Down, home_of, listener_of};
use super::plan::Place;
use super::queue::What;
use super::roles;
use super::shell::{Conn, Host, Pending, Shell};
use super::world::World;

impl World {
    /// A machine that runs, and what drives it.
    fn machine(&mut self, host: Host) -> Option<(&mut Shell, &mut dyn Machine)> {
        if let Some(role) = self.role_of(host) {
            let role = &mut self.roles[role];
            let machine: &mut dyn Machine = role.machine.as_deref_mut()?;
            return Some((&mut role.shell, machine));
        }
        let node = &mut self.nodes[host];
        Some((&mut node.shell, node.shard.as_mut()?))
    }

    /// What drives a machine.
    pub(super) fn shell(&mut self, host: Host) -> &mut Shell {
        match self.role_of(host) {
            Some(role) => &mut self.roles[role].shell,
            None => &mut self.nodes[host].shell,
        }
    }

    /// What drives the machines at a place.
    pub(super) fn shells_at(&mut self, place: Place) -> impl Iterator<Item = &mut Shell> {
        let (role, nodes) = (self.role_at(place), self.options.nodes);
        let shards = self.nodes.iter_mut().skip(place).step_by(nodes);
        let shards = shards.filter(move |_| role.is_none()).map(|node| &mut node.shell);
        let roles = self.roles.iter_mut().skip(role.unwrap_or(usize::MAX)).take(1);
        shards.chain(roles.map(|role| &mut role.shell))
    }

    /// One that has connections, or makes some: they end with it.
    fn connected_machine(&mut self, host: Host) -> (&mut Shell, &mut dyn Machine) {
        self.machine(host).expect("its connections end with it")
    }

    /// Calls whom a machine's last turn has asked for.
    pub(super) fn call(&mut self, host: Host, now: u64) {
        let from = self.place_of(host);
        let shell = self.shell(host);
        let incarnation = shell.incarnation;
        for (token, address) in std::mem::take(&mut shell.fx.connect) {
            let dialer = Dialer::Host { host, incarnation, token };
            let (to, listener, home) = match roles::number_at(address) {
                _ if self.options.identities => (host, 0, None),
                // A router serves the DynamoDB API at its second address.
                Some(role) => (self.nodes.len() + role, home_of(address).into(), None),
                None => {
                    let (node, listener) = listener_of(address);
                    (node, listener, Some(home_of(address)))
                }
            };
            let place = self.place_of(to);
            let address = self.options.identities.then_some(address);
            let dial =
                Dial { from, to: place, host: to, listener, dialer, home, address, since: now };
            self.network.dial(dial, now, &mut self.queue);
        }
    }

    fn listening(&self, dial: &Dial) -> Listening {
        if let Some(role) = self.role_of(dial.host) {
            let runs = self.roles[role].machine.is_some();
            return if runs { Listening::Yes } else { Listening::Refused };
        }
        let node = &self.nodes[dial.host];
        match node.down {
            _ if dial.home.is_some_and(|home| home != node.home) => Listening::Refused,
            None => Listening::Yes,
            Some(Down::Process) => Listening::Refused,
            Some(Down::Power) => Listening::Silent,
        }
    }

    pub(super) fn dial_arrives(&mut self, index: usize) {
        let dial = self.network.dialing(index);
        if let Dialer::Host { host, incarnation, .. } = dial.dialer
            && self.shell(host).incarnation != incarnation
        {
            return self.network.forget_dial(index);
        }
        let directed = self.direct(dial).inspect(|dial| self.network.redirect(index, *dial));
        let listening = directed.map_or(Listening::Silent, |dial| self.listening(&dial));
        match self.network.dial_arrives(index, listening, self.now, &mut self.queue) {
            Dialed::Later | Dialed::Opened(_) => {}
            Dialed::Failed(errno) => match dial.dialer {
                Dialer::Host { host, token, .. } => self.connect_failed(host, token, errno),
                Dialer::Client { client, link } => {
                    self.clients[client].pause(link, self.now);
                    self.wake_client(client);
                }
            },
        }
    }

    fn connect_failed(&mut self, host: Host, token: u64, errno: i32) {
        let now = self.now;
        let (shell, machine) = self.connected_machine(host);
        machine.connect_failed(token, errno, shell.clock.local(now));
        self.turn_soon(host);
    }

    pub(super) fn opened(&mut self, wire: WireId, side: usize) {
        let now = self.now;
        match self.network.owner(wire, side) {
            Some(Owner::Opening { host, listener, token }) => {
                let (shell, machine) = self.connected_machine(host);
                let conn = shell.conns.insert(Conn { wire, side, closing: false, sends: 0 });
                machine.connected(conn, listener, token, shell.clock.local(now));
                self.network.set_owner(wire, side, Owner::Host { host, conn });
                self.turn_soon(host);
            }
            Some(Owner::Client { client, link }) => {
                self.clients[client].opened(link, wire);
                self.act(client);
            }
            Some(Owner::Host { .. } | Owner::Nobody) | None => {}
        }
    }

    pub(super) fn deliver(&mut self, wire: WireId, side: usize) {
        let now = self.now;
        while let Some(item) = self.network.take(wire, side, now, &mut self.queue) {
            match (self.network.owner(wire, side), item) {
                (Some(Owner::Host { host, conn }), Item::Bytes(bytes)) => {
                    self.note_question(host, (wire, side));
                    if let Some(oracle) = self.oracle.as_ref().filter(|_| side == 1)
                        && let Some(dialer) = self.network.owner(wire, 0).and_then(Owner::host)
                        && let Some(role) = self.role_of(dialer)
                    {
                        oracle.borrow_mut().requested(role, self.place_of(host), wire, &bytes);
                    }
                    let (shell, machine) = self.connected_machine(host);
                    if shell.conns.get(conn).is_some_and(|conn| !conn.closing) {
                        #[cfg(test)]
                        shell.thread.iter_mut().for_each(|thread| thread.received(bytes.len()));
                        machine.received(conn, &bytes, shell.clock.local(now), &mut shell.fx);
                        self.turn_soon(host);
                    }
                    self.network.recycle(bytes);
                }
                (Some(Owner::Client { client, link }), Item::Bytes(bytes)) => {
                    let found = &mut self.clients[client];
                    if found.uses(link, wire) {
                        found.received(link, &bytes, now, &mut self.work);
                        self.act(client);
                    }
                    self.network.recycle(bytes);
                }
                (_, Item::End(reason)) => return self.ended(wire, side, reason),
                (_, Item::Bytes(bytes)) => self.network.recycle(bytes),
            }
            self.give_back(wire, side);
        }
    }

    /// A node that is to be stopped in the middle of a turn that serves clients hears something.
    fn note_question(&mut self, host: Host, (wire, side): (WireId, usize)) {
        let Some(node) = self.nodes.get_mut(host) else { return };
        if node.stop_inside > 0 {
            node.is_asked |= match self.network.owner(wire, 1 - side) {
                // A leader is stopped between a read and its reply.
                Some(Owner::Client { client, link }) => {
                    !node.serves() || self.clients[client].awaits_read(link)
                }
                _ => false,
            };
        }
    }

    /// The sender's buffer, if it waited for the room that there is now.
    fn give_back(&mut self, wire: WireId, side: usize) {
        let Some((owner, buf, closes)) = self.network.room(wire, side) else { return };
        let Owner::Host { host, conn } = owner else { return };
        let (shell, _) = self.connected_machine(host);
        shell.pending.push(Pending::Sent(conn, buf));
        if closes {
            shell.conns.remove(conn);
            shell.pending.push(Pending::Closed(conn, CloseReason::Asked));
            let far = 1 - side;
            self.network.close(wire, far, CloseReason::Peer, false, self.now, &mut self.queue);
        }
        self.turn_soon(host);
    }

    /// An end learns that the connection is over.
    fn ended(&mut self, wire: WireId, side: usize, reason: CloseReason) {
        let owner = self.network.owner(wire, side);
        let waited = self.network.close(wire, side, reason, true, self.now, &mut self.queue);
        match owner {
            Some(Owner::Host { host, conn }) => {
                let (shell, _) = self.connected_machine(host);
                if let Some(buf) = waited {
                    shell.pending.push(Pending::Sent(conn, buf));
                }
                if shell.conns.remove(conn).is_some() {
                    shell.pending.push(Pending::Closed(conn, reason));
                }
                self.turn_soon(host);
            }
            Some(Owner::Client { client, link }) => {
                match self.clients[client].uses(link, wire) {
                    true => self.clients[client].lost(link, self.now, &mut self.work),
                    // Before it heard that it was open.
                    false => self.clients[client].pause(link, self.now),
                }
                // What was under way may go elsewhere at once.
                self.act(client);
            }
            Some(Owner::Opening { host, token: Some(token), .. }) => {
                self.connect_failed(host, token, libc::ECONNRESET);
            }
            Some(Owner::Opening { token: None, .. } | Owner::Nobody) | None => {}
        }
    }

    /// A connection breaks in the middle.
    pub(super) fn reset(&mut self, wire: WireId) {
        let host = |side| self.network.owner(wire, side).and_then(Owner::host);
        let of_node = |side| host(side).is_some_and(|host| host < self.nodes.len());
        if of_node(0) && of_node(1) {
            self.work.staleness.breaks(self.now);
            self.trace.say(self.now, || "a connection between two nodes breaks".to_owned());
        }
        for side in 0..2 {
            if self.network.owner(wire, side).is_some_and(|owner| owner != Owner::Nobody) {
                self.ended(wire, side, CloseReason::Error(libc::ECONNRESET));
            }
        }
    }

    pub(super) fn wake_client(&mut self, number: usize) {
        let client = &mut self.clients[number];
        let Some(at) = client.due_at(self.work.stage) else { return };
        let at = at.max(self.now);
        if client.due.is_none_or(|due| at < due) {
            client.due = Some(at);
            self.queue.push(at, What::Client { client: number });
        }
    }

    /// A client acts, and what it wants is done.
    pub(super) fn act(&mut self, number: usize) {
        let (now, from) = (self.now, self.options.nodes);
        let client = &mut self.clients[number];
        client.act(self.now, &mut self.work);
        for wire in client.closes.drain(..) {
            let reason = CloseReason::Peer;
            self.network.close(wire, 0, reason, false, self.now, &mut self.queue);
        }
        for link in &mut client.links {
            if !link.out.is_empty() {
                let wire = link.wire().expect("only an open connection is written to");
                self.network.send(wire, 0, &link.out, self.now, &mut self.queue);
                link.out.clear();
            }
        }
        for link in std::mem::take(&mut client.dials) {
            let (host, dialer) =
                (self.clients[number].hosts[link], Dialer::Client { client: number, link });
            let to = self.place_of(host);
            let dial =
                Dial { from, to, host, listener: 0, dialer, home: None, address: None, since: now };
            self.network.dial(dial, now, &mut self.queue);
        }
        self.wake_client(number);
    }
}
