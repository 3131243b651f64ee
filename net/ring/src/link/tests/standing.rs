//! Who is told how far a shard's log is durable.

use forebay_core::message::peer::{MemberStep, Remembered};

use super::world::{MILLI, Shell, World};
use super::*;

/// Tells how far its log is durable, but not those that it hushes.
#[derive(Default)]
struct Teller {
    hushes: bool,
    may_speak: bool,
    heard: Vec<Standing>,
    asked: u64,
}

impl Sink for Teller {
    fn standing(&mut self, _: Peer, standing: Standing) {
        self.heard.push(standing);
    }

    fn remembered(&mut self, _: Peer, _: Remembered) {}

    fn pair(&mut self, _: Peer, _: &PairMessage) {
        self.asked += 1;
    }

    fn table(&mut self, _: Peer, _: StepKind, _: TableId, _: &[u8]) {}

    fn member(&mut self, _: Peer, _: MemberStep) {}

    fn snapshot(&mut self, _: Peer, _: Route, _: u64, _: SnapshotMessage<'_>) {}

    fn group(&mut self, _: Peer, _: &GroupMessage<'_>) {}
}

impl Shell for Teller {
    fn turn(&mut self, links: &mut Links, now: Nanos, _: bool, _: u64) -> Nanos {
        links.set_standing(Standing { incarnation: 7, durable_lsn: now.0 });
        if std::mem::take(&mut self.hushes) {
            links.withhold_position();
        }
        if self.may_speak {
            links.resume_position(Peer(1));
        }
        let to = if links.status(Peer(0)).is_some() { Peer(0) } else { Peer(1) };
        let (incarnation, sent_at, claims) = (7, now, Vec::new());
        links.send_pair(to, &PairMessage::Heartbeat { incarnation, sent_at, claims });
        now + 20 * MILLI
    }
}

#[test]
fn peers_that_are_yet_to_say_what_they_remember_hear_nothing_that_would_replace_it() {
    let hushing = Teller { hushes: true, ..Teller::default() };
    let mut world = World::new(3, vec![hushing, Teller::default()]);
    world.run_for(2_000 * MILLI);
    assert!(world.nodes[1].shell.asked > 10 && world.nodes[1].shell.heard.is_empty());
    assert!(!world.nodes[0].shell.heard.is_empty(), "the other one hushes nobody");
    world.nodes[0].shell.may_speak = true;
    world.run_for(200 * MILLI);
    assert!(!world.nodes[1].shell.heard.is_empty());
}
