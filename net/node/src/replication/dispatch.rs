//! Dispatches each message from a peer link to the part of replication that handles it.

use forebay_core::ids::{Lsn, Slot, TableId};
use forebay_core::liveness::{PairMessage, Peer};
use forebay_core::message::peer::{
    ClockStep, DigestMessage, GroupMessage, LeaveMessage, MemberStep, MeshStep, Remembered, Route,
    SnapshotMessage, Standing, StepKind,
};
use forebay_core::time::Nanos;
use forebay_storage::marks;
use forebay_storage::store::Store;

use super::compare::Comparisons;
use super::member::Members;
use super::mesh::Mesh;
use super::roster::Report;
use super::shutdown::Shutdown;
use super::state_transfer::StateTransfers;
use super::wal_check::WalCheck;
use super::{Event, Replication};
use crate::link::{Links, Sink};
use crate::machine::ConnId;

impl Replication {
    /// Handles bytes that have arrived on a link's connection.
    pub fn received(&mut self, store: &mut Store, conn: ConnId, bytes: &[u8], now: Nanos) {
        let (links, mut arrival) = self.arrival(store, now);
        links.received(conn, bytes, now, &mut arrival);
    }

    /// Handles messages that the links have deferred to a later turn. Returns whether more are waiting.
    pub(super) fn take_waiting(&mut self, store: &mut Store, now: Nanos) -> bool {
        let (links, mut arrival) = self.arrival(store, now);
        links.take_waiting(now, &mut arrival)
    }

    fn arrival<'a>(&'a mut self, store: &'a mut Store, now: Nanos) -> (&'a mut Links, Arrival<'a>) {
        let Replication { members, transfers, comparisons, leaving, wal_check, mesh, .. } = self;
        let Mesh { links, inbox, .. } = mesh;
        (links, Arrival { members, transfers, comparisons, leaving, wal_check, inbox, store, now })
    }

    /// Handles the received mesh messages, and sends those that are due. The *mesh* is the set of links between shards.
    /// Its messages decide which shards keep links, report the shards' status, and ask a peer how far it has seen the
    /// sender's WAL.
    pub(super) fn run_mesh(&mut self, store: &Store, now: Nanos) {
        let Replication { members, mesh, wal_check, .. } = self;
        for (from, step) in std::mem::take(&mut mesh.inbox) {
            match step {
                MeshStep::Wanted => _ = mesh.want(members, from, now),
                MeshStep::AskObservers => {
                    if let Some(observers) = mesh.roster.local_observers_of(from, now) {
                        mesh.links.send_routed(from, &MeshStep::Observers(observers));
                    }
                }
                MeshStep::Observers(named) => {
                    wal_check.add_observers(members, mesh, from, &named, now)
                }
                MeshStep::AskPosition => {
                    let marks::Seen { incarnation, durable_lsn: Lsn(durable_lsn) } =
                        store.marks.remembered(from);
                    mesh.links.send_routed(from, &MeshStep::Position { incarnation, durable_lsn });
                }
                news => mesh.roster.update(from, news, now),
            }
        }
        if let Some(repeats) = mesh.check(members, now) {
            let report = Report::new(members, mesh, store, &self.broken_links.unreached);
            let all_leave = self.leaving.all_leave;
            mesh.roster.send(&mut mesh.links, &members.liveness, report, all_leave, repeats, now);
            wal_check.ask_missing_observers(members, mesh, repeats, now);
        }
    }
}

/// The receiver to which the links pass each peer message as they parse it. It borrows the parts of replication that
/// handle those messages.
struct Arrival<'a> {
    members: &'a mut Members,
    transfers: &'a mut StateTransfers,
    comparisons: &'a mut Comparisons,
    leaving: &'a mut Shutdown,
    wal_check: &'a mut WalCheck,
    inbox: &'a mut Vec<(Peer, MeshStep)>,
    store: &'a mut Store,
    now: Nanos,
}

impl Sink for Arrival<'_> {
    fn pair(&mut self, from: Peer, message: &PairMessage) {
        let Members { liveness, pair_effects, ignored, round_trips, late_ack_at, .. } =
            &mut *self.members;
        if let PairMessage::Ack { incarnation, echo, .. } = *message
            && incarnation == liveness.incarnation()
        {
            round_trips.record(liveness, from, echo, self.now);
            if liveness.granted(from).is_some_and(|(_, until)| until <= self.now) {
                late_ack_at.insert(from, self.now);
            }
        }
        ignored.look_at(liveness, from, message);
        liveness.receive(from, message, self.now, pair_effects);
    }

    fn caught_up(&mut self, from: Peer, echo: Nanos) {
        if self.members.late_ack_at.get(&from).is_none_or(|late_at| *late_at < echo) {
            self.members.caught_up_at.insert(from, echo);
        }
    }

    fn group(&mut self, from: Peer, message: &GroupMessage<'_>) {
        if self.wal_check.waits()
            || !self.members.may_exchange_with(from)
            || self.store.failure().is_some()
        {
            // Dropping the message is safe, because the protocol tolerates lost messages.
            return;
        }
        self.members.receive(self.store, from, message, self.now);
    }

    fn snapshot(&mut self, from: Peer, route: Route, transfer: u64, message: SnapshotMessage<'_>) {
        let (members, store) = (&mut *self.members, &mut *self.store);
        self.transfers.receive(members, store, from, (route, transfer), message, self.now);
    }

    fn digest(&mut self, from: Peer, route: Route, slot: Slot, message: DigestMessage) {
        let (members, store) = (&mut *self.members, &mut *self.store);
        let Some(group) = members.addressee(route, from) else { return };
        self.comparisons.receive(members, store, (group, from, route), slot, message);
        self.transfers.receive_digest(
            members,
            store,
            (group, route.from),
            (slot, message),
            self.now,
        );
    }

    fn leave(&mut self, from: Peer, message: LeaveMessage) {
        self.leaving.receive(from, message, self.now);
    }

    fn table(&mut self, from: Peer, step: StepKind, table: TableId, description: &[u8]) {
        let description = description.to_vec();
        self.members.events.push(Event::Table { from, step, table, description });
    }

    fn member(&mut self, from: Peer, step: MemberStep) {
        self.members.events.push(Event::Member(from, step));
    }

    fn clock(&mut self, from: Peer, step: ClockStep) {
        self.members.events.push(Event::Clock(from, step));
    }

    fn mesh(&mut self, from: Peer, step: MeshStep) {
        // `Position` says how far the peer has seen this shard's WAL. Compare it with the WAL at once, instead of
        // queueing it. If the WAL ends earlier, it was rolled back, and the store must fail before any further message
        // is handled.
        if let MeshStep::Position { incarnation, durable_lsn } = step {
            let remembered = Remembered { incarnation, durable_lsn };
            return self.wal_check.compare(self.store, from, remembered);
        }
        self.inbox.push((from, step));
    }

    fn greeted(&mut self, from: Peer, incarnation: u64) {
        let Members { liveness, pair_effects, .. } = &mut *self.members;
        liveness.greeted(from, incarnation, pair_effects);
    }

    fn standing(&mut self, from: Peer, standing: Standing) {
        let Standing { incarnation, durable_lsn } = standing;
        self.store.marks.remember(from, marks::Seen { incarnation, durable_lsn: Lsn(durable_lsn) });
    }

    fn remembered(&mut self, from: Peer, remembered: Remembered) {
        self.wal_check.compare(self.store, from, remembered);
        self.wal_check.accept_peer(self.members, from);
    }
}
