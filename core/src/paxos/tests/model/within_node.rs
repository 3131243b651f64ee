//! The model of a move between two shards of one node, whose members crash together.
//!
//! The search starts before the old voter's removal, and again in the interval with two voters, so
//! that its bound covers faults around both entries.

use super::*;
use crate::liveness::SHARDS_PER_NODE;

const LEARNER: MemberId = MemberId(4);
/// The indexes of the old voter and the learner.
const NEIGHBOURS: [usize; 2] = [2, 3];
const ONE_VOTE: &str = "no node has two votes";
const TWO_NODES: &str = "every chosen entry is on the disks of two nodes";
const PROGRESS: &str = "the next change is chosen";

#[derive(Clone, Debug)]
struct WithinNode {
    small: Small,
    /// The changes that are chosen before the search starts.
    done: usize,
}

fn node(peer: Peer) -> u32 {
    peer.0 / SHARDS_PER_NODE
}

impl WithinNode {
    fn new(done: usize, budget: Budget) -> WithinNode {
        let peer = |node: u16| Peer(u32::from(node) * SHARDS_PER_NODE);
        let founders = [0, 1, 2].map(|n| (MemberId(u64::from(n) + 1), peer(n), Az(n)));
        let learner = Change::AddLearner { id: LEARNER, peer: Peer(peer(2).0 + 1), az: Az(2) };
        let three = Configuration::bootstrap(&founders, 3).unwrap();
        let configuration = three.changed(learner, 3).unwrap();
        let budget = Budget { changes: 2, ..budget };
        let small = Small { configuration, nodes: 4, budget, ..leader_change() };
        let bug = Some(crate::planted::Bug::TwoVotesOnNode).filter(|it| crate::planted::has(*it));
        WithinNode { small: Small { bug, ..small }, done }
    }

    /// Takes the action, and delivers all messages.
    fn complete(&self, state: &mut State, action: Action) {
        *state = self.next_state(state, action).expect("nothing prevents it");
        while let Some(&key) = state.network.keys().next() {
            *state = self.next_state(state, Action::Deliver(key)).unwrap_or_else(|| state.clone());
            state.network.remove(&key);
        }
    }

    fn is_on_two_nodes(&self, state: &State, slot: Slot, record: &Record) -> bool {
        let holds = |it: &MemberState| it.disk.log.get(slot).is_some_and(|held| held.1 == *record);
        let holders = (0..).zip(&state.members).filter(|(_, member)| holds(member));
        let mut nodes = holders.map(|(index, _)| node(self.small.peer(index)));
        nodes.next().is_some_and(|first| nodes.any(|other| other != first))
    }
}

impl Model for WithinNode {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let mut state = self.small.init_states().remove(0);
        // The learner has the data, and reports that with its acknowledgements.
        state.members[NEIGHBOURS[1]].disk.keeps_state = true;
        for _ in 0..3 {
            state.budget.writes += 1;
            self.complete(&mut state, Action::Write(0));
        }
        (0..self.done).for_each(|_| self.complete(&mut state, Action::Change(0)));
        vec![state]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        self.small.actions(state, actions);
    }

    fn next_state(&self, before: &State, action: Action) -> Option<State> {
        match action {
            Action::Change(index) => {
                let known = before.members[index].replica.configuration()?.configuration;
                let change = match known.displaced_by(LEARNER) {
                    Some(old) => Change::Remove { id: old.id },
                    None => Change::Promote { id: LEARNER },
                };
                Small { change: Some(change), ..self.small.clone() }.next_state(before, action)
            }
            Action::Crash(index) if NEIGHBOURS.contains(&index) => {
                let mut state = self.small.next_state(before, Action::Crash(NEIGHBOURS[0]))?;
                state.budget.crashes += 1;
                self.small.next_state(&state, Action::Crash(NEIGHBOURS[1]))
            }
            _ => self.small.next_state(before, action),
        }
    }

    fn properties(&self) -> Vec<Property<WithinNode>> {
        vec![
            Property::always(SAFE, |_, state: &State| state.broken.is_none()),
            Property::always(ONE_VOTE, |_, state: &State| {
                let mut all = state.configurations.iter().map(|at| at.configuration.voters());
                all.all(|voters| voters.filter(|it| node(it.peer) == 2).count() <= 1)
            }),
            Property::always(TWO_NODES, |model: &WithinNode, state: &State| {
                let mut chosen = (1..).zip(&state.chosen);
                chosen.all(|(slot, record)| model.is_on_two_nodes(state, Slot(slot), record))
            }),
            Property::sometimes(PROGRESS, |model: &WithinNode, state: &State| {
                state.configurations.len() > model.done + 1
            }),
        ]
    }
}

#[test]
fn a_move_within_a_node_keeps_agreement_and_one_vote_a_node() {
    let election = Budget { elections: 1, writes: 1, ..Budget::default() };
    let crash = Budget { elections: 1, crashes: 1, ..Budget::default() };
    for (done, budget) in [(0, election), (1, election), (0, crash), (1, crash)] {
        let model = WithinNode::new(done, budget);
        let (checker, _) = search(&model, states_max(), PROGRESS, model.small.bug);
        let (unique, visits) = (checker.unique_state_count(), checker.state_count());
        let depth = checker.max_depth();
        println!(
            "after {done} changes, {budget:?}: {unique} states, {visits} visits, depth {depth}"
        );
        let paths = checker.discoveries();
        if let Some(path) = paths.get(SAFE) {
            panic!("{:?} after {:?}", path.last_state().broken, path.clone().into_actions());
        }
        assert_eq!(Vec::from_iter(paths.into_keys()), [PROGRESS]);
    }
}

crate::catches! {
    TwoVotesOnNode => a_move_within_a_node_keeps_agreement_and_one_vote_a_node,
}
