//! An acknowledgement overtakes queued messages, but a shard learns that it has caught up only after them.

use forebay_core::ids::{Ballot, GroupId};
use forebay_core::liveness::Epoch;
use forebay_core::message::peer::{Remembered, Standing};
use forebay_core::paxos::MemberId;

use super::world::{MILLI, Shell, World};
use super::*;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Arrival {
    Ack,
    Group,
    CaughtUp,
}

#[derive(Default)]
struct Recorder {
    /// So many group messages to send to shard 1, followed by an acknowledgement.
    sends: Option<usize>,
    /// Without consecutive repetitions.
    arrivals: Vec<Arrival>,
}

impl Recorder {
    fn record(&mut self, arrival: Arrival) {
        self.arrivals.push(arrival);
        self.arrivals.dedup();
    }
}

impl Sink for Recorder {
    fn pair(&mut self, _: Peer, _: &PairMessage) {
        // Only the first of an acknowledgement's two copies matters to the lease.
        if !self.arrivals.contains(&Arrival::Ack) {
            self.record(Arrival::Ack);
        }
    }

    fn caught_up(&mut self, from: Peer, echo: Nanos) {
        assert_eq!((from, echo), (Peer(0), Nanos(7)));
        self.record(Arrival::CaughtUp);
    }

    fn group(&mut self, _: Peer, _: &GroupMessage<'_>) {
        self.record(Arrival::Group);
    }

    fn standing(&mut self, _: Peer, _: Standing) {}

    fn remembered(&mut self, _: Peer, _: Remembered) {}

    fn table(&mut self, _: Peer, _: StepKind, _: TableId, _: &[u8]) {}

    fn member(&mut self, _: Peer, _: MemberStep) {}

    fn snapshot(&mut self, _: Peer, _: Route, _: u64, _: SnapshotMessage<'_>) {}
}

impl Shell for Recorder {
    fn turn(&mut self, links: &mut Links, now: Nanos, _: bool, _: u64) -> Nanos {
        if let Some(count) = self.sends.take() {
            let route = Route { group: GroupId(1), from: MemberId(1), to: MemberId(2) };
            let message = Message::CanvassAnswer { ballot: Ballot(1 << 20 | 1) };
            (0..count).for_each(|_| assert!(links.send(Peer(1), route, &message)));
            let ack = PairMessage::Ack {
                incarnation: 1,
                echo: Nanos(7),
                epoch: Epoch::default(),
                lease_nanos: 700_000_000,
            };
            links.send_pair(Peer(1), &ack);
        }
        links.take_waiting(now, self);
        now + MILLI
    }
}

#[test]
fn a_shard_has_caught_up_only_when_both_ends_have_passed_on_the_earlier_messages() {
    use Arrival::{Ack, CaughtUp, Group};
    for (count, expected) in
        [(0, &[Ack, CaughtUp][..]), (3, &[Ack, Group, CaughtUp]), (100, &[Ack, Group, CaughtUp])]
    {
        let mut world = World::new(1, vec![Recorder::default(), Recorder::default()]);
        world.run_for(100 * MILLI);
        // The sender makes many small batches. The receiver is paused, and then has a backlog.
        world.nodes.iter_mut().for_each(|node| node.links.settings.turn_messages_max = 4);
        world.nodes[1].paused_until = world.now + 20 * MILLI;
        world.nodes[0].shell.sends = Some(count);
        world.run_for(200 * MILLI);
        assert_eq!(world.nodes[1].shell.arrivals, expected, "{count} messages");
    }
}

forebay_core::catches! {
    IgnoreLinkQueue => a_shard_has_caught_up_only_when_both_ends_have_passed_on_the_earlier_messages,
}
