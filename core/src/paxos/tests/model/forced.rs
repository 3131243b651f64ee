//! The model of a forced recovery: three of five members are lost, and one survivor has a write that the other lacks.
//!
//! Either survivor may be forced, also both in turn, as by two commands. The lost members keep running as a quorum of
//! their own, but are barred: the survivors get none of their messages.

use super::*;
use crate::ids::Ballot;

/// The indexes of the survivors. The second has the write.
const SURVIVORS: [usize; 2] = [3, 4];
const KEPT: &str = "a write that a survivor has is kept";
const CLOSED: &str = "no survivor serves before a release is chosen";
const PROGRESS: &str = "the next stage is reached";

/// Where the search starts, so that its bound covers faults in each stage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Lost,
    Forced,
    Released,
}

#[derive(Clone, Debug)]
struct Loss {
    small: Small,
    stage: Stage,
    is_barred: bool,
}

#[derive(Clone, Debug, PartialEq)]
enum Step {
    Force(usize),
    Release(usize),
    /// The old leader has been cut off with its majority, and proposes one more write.
    Return,
    Other(Action),
}

impl Loss {
    fn new(stage: Stage) -> Loss {
        let founders =
            [0, 1, 2, 3, 4].map(|n: u16| (MemberId(u64::from(n) + 1), Peer(n.into()), Az(n)));
        let configuration = Configuration::bootstrap(&founders, 5).unwrap();
        let budget = Budget { elections: 2, writes: 2, crashes: 1, changes: 1, time_steps: 0 };
        Loss {
            small: Small { configuration, nodes: 5, budget, ..leader_change() },
            stage,
            is_barred: true,
        }
    }

    /// Delivers the messages between these members until none is left.
    fn settle(&self, state: &mut State, among: &[usize]) {
        let is_among =
            |it: &Envelope| [it.from, it.to].iter().all(|it| among.contains(&(*it as usize)));
        while let Some((&key, _)) = state.network.iter().find(|(_, it)| is_among(it)) {
            *state =
                self.small.next_state(state, Action::Deliver(key)).unwrap_or_else(|| state.clone());
            state.network.remove(&key);
        }
    }

    fn command(
        &self,
        state: &mut State,
        index: usize,
        command: impl FnOnce(&mut Replica, At<'_>, &mut Vec<Effect>),
    ) {
        self.small.step(state, index, |member, now, effects| {
            command(
                &mut member.replica,
                At { now, liveness: &member.liveness, random: NEVER - 1 },
                effects,
            );
        });
    }
}

fn serves(state: &State, index: usize) -> bool {
    let member = &state.members[index];
    let at = At { now: Nanos(state.now), liveness: &member.liveness, random: 0 };
    // This model has no heartbeats, so no member has a lease.
    matches!(member.replica.begin_read(at), Ok(_) | Err(crate::paxos::NotServed::NoLease))
}

impl Model for Loss {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        let mut state = self.small.init_states().remove(0);
        state = self.small.next_state(&state, Action::Write(0)).unwrap();
        self.settle(&mut state, &[0, 4]);
        state.survivors = SURVIVORS.map(|it| state.members[it].id).to_vec();
        for (stage, step) in [(Stage::Forced, Step::Force(3)), (Stage::Released, Step::Release(3))]
        {
            if self.stage >= stage {
                state = self.next_state(&state, step).unwrap();
                self.settle(&mut state, &SURVIVORS);
            }
        }
        vec![state]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        let mut actions = Vec::new();
        self.small.actions(state, &mut actions);
        for action in actions {
            match action {
                Action::Deliver(key) => {
                    let [from, to] = [state.network[&key].from, state.network[&key].to]
                        .map(|it| SURVIVORS.contains(&(it as usize)));
                    steps.extend((to && (from || !self.is_barred)).then_some(Step::Other(action)));
                }
                Action::Stand(it @ 3..) => steps.extend([Step::Force(it), Step::Other(action)]),
                Action::Change(it @ 3..) => steps.push(Step::Release(it)),
                Action::Write(3..) | Action::Crash(3..) => steps.push(Step::Other(action)),
                Action::Write(0) => steps.push(Step::Return),
                _ => {}
            }
        }
    }

    fn next_state(&self, before: &State, step: Step) -> Option<State> {
        let mut state = before.clone();
        match step {
            Step::Force(index) => {
                state.budget.elections -= 1;
                self.command(&mut state, index, |it, at, to| {
                    it.force(&before.survivors, Ballot(0), at, to)
                });
            }
            Step::Release(index) => {
                self.command(&mut state, index, |it, at, to| _ = it.release_forced(at, to))
            }
            Step::Return => {
                state = self.small.next_state(&state, Action::Write(0))?;
                self.settle(&mut state, &[0, 1, 2]);
            }
            Step::Other(action) => {
                state = self.small.next_state(&state, action.clone())?;
                // A restarted member first waits for a lease to end.
                state.now += if matches!(action, Action::Crash(_)) { 4 * STEP } else { 0 };
            }
        }
        (state != *before).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Loss>> {
        vec![
            Property::always(SAFE, |_, state: &State| state.broken.is_none()),
            Property::always(KEPT, |_, state: &State| {
                state.chosen.get(1).is_none_or(|it| it.value == 1)
            }),
            Property::always(CLOSED, |_, state: &State| {
                state.configurations.len() > 1 || !SURVIVORS.iter().any(|it| serves(state, *it))
            }),
            Property::sometimes(PROGRESS, |model: &Loss, state: &State| match model.stage {
                Stage::Lost => state.members[3].replica.leads_by_force(),
                Stage::Forced => serves(state, 3),
                Stage::Released => state.chosen.last().is_some_and(|it| it.value == 2),
            }),
        ]
    }
}

/// The properties that are broken or reached.
fn discoveries(model: Loss) -> Vec<&'static str> {
    let (checker, _) = search(&model, states_max() / 2, PROGRESS, model.small.bug);
    checker.discoveries().into_keys().collect()
}

#[test]
fn forced_survivors_agree_and_keep_what_either_had() {
    for stage in [Stage::Lost, Stage::Forced, Stage::Released] {
        assert_eq!(discoveries(Loss::new(stage)), [PROGRESS], "{stage:?}");
    }
}

#[test]
fn survivors_that_have_promised_ignore_lost_members_even_without_the_bar() {
    for stage in [Stage::Forced, Stage::Released] {
        assert_eq!(
            discoveries(Loss { is_barred: false, ..Loss::new(stage) }),
            [PROGRESS],
            "{stage:?}"
        );
    }
}

fn by_forced_model(bug: Bug, stage: Stage) -> bool {
    let mut model = Loss::new(stage);
    model.small.bug = Some(bug);
    discoveries(model).contains(&KEPT)
}

crate::catches! {
    Bug::ForceWithoutSurvivors => by_forced_model(Stage::Lost),
}
