//! Presents a key's replicas to the routing logic in [`forebay_core::routing`].
//!
//! ```text
//!   addresses   0 1 │ 2 3 │ 4 5      one part per node; the same index in each part is a replica
//!   Target::route ─► the leader, according to the latest redirect that any thread received
//! ```

use std::net::SocketAddr;

use forebay_core::routing::{Attempt, Candidates, Event, NodeRefusal, Step};
use forebay_core::time::Nanos;

use super::Target;

/// The addresses that one key's requests may go to. `F` tells which of them have a connection.
pub(crate) struct Replicas<'a, T, F> {
    target: &'a T,
    key: &'a [u8],
    is_up: F,
    /// Whom the target has taken for the leader since this caller's last one proved to be none.
    guess: Option<usize>,
}

impl<'a, T: Target, F: Fn(usize) -> bool> Replicas<'a, T, F> {
    /// Of the replicas of `key`.
    pub(crate) fn new(target: &'a T, key: &'a [u8], is_up: F) -> Replicas<'a, T, F> {
        Replicas { target, key, is_up, guess: None }
    }

    /// Addresses of each node.
    fn part(&self) -> usize {
        self.target.addresses().len() / self.target.replicas()
    }

    /// What to do after address `from` has declined.
    pub(crate) fn declined(
        &mut self,
        attempt: &mut Attempt<usize>,
        from: usize,
        refusal: NodeRefusal<SocketAddr>,
        now: Nanos,
        random: u64,
    ) -> Step<usize> {
        let addresses = self.target.addresses();
        let place = |mut leader: SocketAddr| {
            if leader.ip().is_unspecified() {
                leader.set_ip(addresses[from].ip());
            }
            addresses.iter().position(|known| *known == leader)
        };
        let NodeRefusal { code, retry_after_nanos, leader } = refusal;
        let refusal = NodeRefusal { code, retry_after_nanos, leader: leader.and_then(place) };
        attempt.failed(from, Event::Refused(refusal), now, random, self)
    }
}

impl<T: Target, F: Fn(usize) -> bool> Candidates for Replicas<'_, T, F> {
    type At = usize;

    fn leader(&mut self) -> Option<usize> {
        Some(self.target.route(self.key))
    }

    fn leads(&mut self, at: &usize) {
        // Where another was faster, its word is as good.
        if let Some(guess) = self.guess {
            self.target.lead(self.key, guess, *at);
        }
    }

    fn does_not_lead(&mut self, at: &usize) {
        let next = (at + self.part()) % self.target.addresses().len();
        self.target.lead(self.key, *at, next);
        self.guess = (self.target.route(self.key) == next).then_some(next);
    }

    fn count(&mut self) -> usize {
        self.target.replicas()
    }

    fn nth(&mut self, number: usize) -> Option<usize> {
        let part = self.part();
        Some(number * part + self.target.route(self.key) % part)
    }

    fn state(&mut self, at: &usize) -> forebay_core::routing::State {
        use forebay_core::routing::State;
        // Connections are made again by whoever has lost them, all the time.
        if (self.is_up)(*at) { State::Ready } else { State::Resting { nanos: u64::MAX } }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use forebay_core::message::ErrorCode;
    use forebay_core::routing::{Policy, Request};

    use super::super::floor::FloorCodec;
    use super::*;

    /// Three nodes of two shards each; the key is on the second one of each.
    struct Nodes {
        addresses: Vec<SocketAddr>,
        leading: AtomicUsize,
    }

    impl Target for Nodes {
        type Codec = FloorCodec;

        fn codec(&self) -> FloorCodec {
            unreachable!("nothing is sent")
        }
        fn addresses(&self) -> &[SocketAddr] {
            &self.addresses
        }
        fn route(&self, _key: &[u8]) -> usize {
            self.leading.load(Ordering::Relaxed)
        }
        fn replicas(&self) -> usize {
            3
        }
        fn lead(&self, _key: &[u8], from: usize, to: usize) {
            let _ = self.leading.compare_exchange(from, to, Ordering::Relaxed, Ordering::Relaxed);
        }
        fn facts(&self) -> &[(String, String)] {
            &[]
        }
    }

    fn address(port: usize) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, 1], port as u16))
    }

    fn nodes() -> Nodes {
        Nodes { addresses: (0..6).map(address).collect(), leading: AtomicUsize::new(1) }
    }

    fn attempt() -> Attempt<usize> {
        let request = Request { writes: true, needs_leader: true, names_partition: true };
        Attempt::new(request, Policy::default(), Nanos(Nanos::PER_SECOND), 0)
    }

    fn not_leader(leader: Option<SocketAddr>) -> NodeRefusal<SocketAddr> {
        NodeRefusal { code: ErrorCode::NotLeader, retry_after_nanos: None, leader }
    }

    /// Where it is sent after `from` has named `leader`, and who leads from then on.
    fn told(nodes: &Nodes, from: usize, leader: Option<SocketAddr>) -> (Option<usize>, usize) {
        let mut replicas = Replicas::new(nodes, b"k", |at| at != 4);
        let step = replicas.declined(&mut attempt(), from, not_leader(leader), Nanos(0), 0);
        let to = match step {
            Step::Send { to, .. } => Some(to),
            _ => None,
        };
        (to, nodes.route(b"k"))
    }

    #[test]
    fn a_named_leader_is_followed_and_otherwise_the_next_node_is_tried_after_a_pause() {
        let nodes = nodes();
        assert_eq!(told(&nodes, 1, Some(address(5))), (Some(5), 5));
        assert_eq!(told(&nodes, 1, Some(address(3))), (Some(3), 5), "others keep the newer word");
        assert_eq!(told(&nodes, 5, None), (None, 1), "the same shard of the next node");
        let here = SocketAddr::from(([0, 0, 0, 0], 3));
        assert_eq!(told(&nodes, 1, Some(here)), (Some(3), 3), "on the same machine");
        // One without a connection, one that is none, itself.
        for (from, named, next) in [(3, 4, 5), (5, 77, 1), (1, 1, 3)] {
            assert_eq!(told(&nodes, from, Some(address(named))), (None, next));
        }
    }

    #[test]
    fn where_the_leader_has_no_connection_another_replica_is_asked_if_there_is_one() {
        let nodes = nodes();
        for up in [5, 3] {
            let mut replicas = Replicas::new(&nodes, b"k", |at| at == up);
            let step = attempt().next(Nanos(0), &mut replicas);
            assert!(matches!(step, Step::Send { to, .. } if to == up), "{step:?}");
        }
        let step = attempt().next(Nanos(0), &mut Replicas::new(&nodes, b"k", |_| false));
        assert!(matches!(step, Step::Wait { .. }), "{step:?}");
    }
}
