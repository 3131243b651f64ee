//! Seeded tests of requests against nodes that refuse, die, stop responding and change leaders.

use super::*;
use crate::message::ErrorCode;
use crate::time::Nanos;

const MILLI: u64 = Nanos::PER_MILLI;

/// Numbers from a seed.
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        crate::random::next(&mut self.0)
    }

    fn below(&mut self, bound: usize) -> usize {
        (self.next() % bound as u64) as usize
    }

    fn chance(&mut self, percent: usize) -> bool {
        self.below(100) < percent
    }
}

/// Nodes 0, 1, …, as a caller knows them.
#[derive(Default)]
struct Known {
    leader: Option<usize>,
    states: Vec<Option<State>>,
}

impl Known {
    fn ready(count: usize) -> Known {
        Known { leader: None, states: vec![Some(State::Ready); count] }
    }
}

impl Candidates for Known {
    type At = usize;

    fn leader(&mut self) -> Option<usize> {
        self.leader
    }
    fn leads(&mut self, at: &usize) {
        self.leader = Some(*at);
    }
    fn does_not_lead(&mut self, at: &usize) {
        self.leader = self.leader.filter(|leader| leader != at);
    }
    fn count(&mut self) -> usize {
        self.states.len()
    }
    fn nth(&mut self, number: usize) -> Option<usize> {
        self.states[number].map(|_| number)
    }
    fn state(&mut self, at: &usize) -> State {
        // A leader that was named need not have been known before.
        self.states[*at].unwrap_or(State::Ready)
    }
}

const WRITE: Request = Request { writes: true, needs_leader: true, names_partition: true };
const READ: Request = Request { writes: false, ..WRITE };
const READ_OF_ANY: Request = Request { needs_leader: false, ..READ };

fn refusal(code: ErrorCode) -> Event<usize> {
    Event::Refused(NodeRefusal { code, retry_after_nanos: None, leader: None })
}

/// Anything that can become of a request, however unlikely.
fn any_event(random: &mut Random, nodes: usize) -> Option<Event<usize>> {
    Some(match random.below(12) {
        0 => return None,
        1 => Event::Unreachable,
        2 | 3 => Event::Lost { sent: random.chance(30) },
        4 => Event::Late { sent: random.chance(50) },
        5..8 => Event::Refused(NodeRefusal {
            code: ErrorCode::NotLeader,
            retry_after_nanos: random.chance(30).then(|| random.next() % (50 * MILLI)),
            leader: random.chance(60).then(|| random.below(nodes)),
        }),
        _ => Event::Refused(NodeRefusal {
            code: ErrorCode::ALL[random.below(ErrorCode::ALL.len())],
            retry_after_nanos: random.chance(40).then(|| random.next() % (400 * MILLI)),
            leader: None,
        }),
    })
}

fn any_state(random: &mut Random) -> Option<State> {
    match random.below(10) {
        0 => None,
        1 => Some(State::Due),
        2 => Some(State::Resting { nanos: random.next() % (200 * MILLI) }),
        _ => Some(State::Ready),
    }
}

/// Whether a shard may do what it was asked, or may have done it, though there was no answer.
fn may_take_effect(event: &Event<usize>) -> bool {
    match event {
        Event::Unreachable => false,
        Event::Lost { sent } | Event::Late { sent } => *sent,
        Event::Refused(refusal) => !refusal.code.had_no_effect(),
    }
}

/// One request in a world without any order; all that must hold whatever happens.
fn live_through(seed: u64) {
    let random = &mut Random(seed);
    let nodes = 1 + random.below(5);
    let mut known = Known { leader: None, states: (0..nodes).map(|_| any_state(random)).collect() };
    let (writes, needs_leader, names_partition) =
        (random.chance(60), random.chance(70), random.chance(80));
    let request = Request { writes, needs_leader, names_partition };
    let policy = Policy {
        retries_max: random.below(10) as u32,
        redirects_max: random.below(300) as u32,
        repeats_reads: random.chance(80),
        ..Policy::default()
    };
    let began = Nanos(random.next() % (1 << 40));
    let deadline = began + random.next() % (3 * Nanos::PER_SECOND);
    let mut attempt = Attempt::new(request, policy, deadline, random.below(100));
    let (mut now, mut unanswered, mut open) = (began, 0, false);
    let mut step = attempt.next(now, &mut known);
    loop {
        match step {
            Step::Wait { nanos } => {
                assert!(now + nanos < deadline, "seed {seed}: a pause beyond the deadline");
                now = now + nanos;
                step = attempt.next(now, &mut known);
            }
            Step::GiveUp(reason) => {
                // Unknown exactly if it may have been done: never too little said, nor too much.
                let is_unknown = reason == Reason::Unknown;
                assert_eq!(is_unknown, request.writes && open, "seed {seed}: {reason:?}");
                return;
            }
            Step::Send { to, until } => {
                assert!(now < until && until <= deadline, "seed {seed}: sent after its time");
                assert!(!(request.writes && open), "seed {seed}: a write was sent again");
                assert!(unanswered < 2, "seed {seed}: a read was sent a third time");
                let Some(event) = any_event(random, nodes) else {
                    return attempt.answered(&to, &mut known);
                };
                // Even the fastest answer takes its time.
                let took = 20_000 + random.next() % (5 * MILLI);
                let is_late = matches!(event, Event::Late { .. });
                now = if is_late { until } else { now + took };
                open |= may_take_effect(&event);
                let is_lost =
                    matches!(event, Event::Lost { sent: true } | Event::Late { sent: true });
                unanswered += u32::from(is_lost);
                for state in &mut known.states {
                    let changes = state.is_some() && random.chance(10);
                    *state = if changes { any_state(random).or(*state) } else { *state };
                }
                step = attempt.failed(to, event, now, random.next(), &mut known);
            }
        }
    }
}

#[test]
fn a_write_that_may_have_reached_a_shard_is_never_sent_again_and_all_ends_by_the_deadline() {
    (0..200_000).for_each(live_through);
}

/// Sends `request` until it is answered by a node for which `event` has nothing to say. Returns how long
/// that took in milliseconds and whom it was sent to, or why it was given up.
fn run(
    request: Request,
    known: &mut Known,
    turn: usize,
    mut event: impl FnMut(usize, u64) -> Option<Event<usize>>,
) -> Result<(u64, Vec<usize>), Reason<usize>> {
    let deadline = Nanos(5 * Nanos::PER_SECOND);
    let mut attempt = Attempt::new(request, Policy::default(), deadline, turn);
    let (mut now, mut asked, mut random) = (Nanos(0), Vec::new(), Random(turn as u64));
    let mut step = attempt.next(now, known);
    loop {
        step = match step {
            Step::Wait { nanos } => {
                now = now + nanos;
                attempt.next(now, known)
            }
            Step::GiveUp(reason) => return Err(reason),
            Step::Send { to, until } => {
                asked.push(to);
                let Some(event) = event(to, now.0 / MILLI) else {
                    attempt.answered(&to, known);
                    return Ok((now.0 / MILLI, asked));
                };
                now = if matches!(event, Event::Late { .. }) { until } else { now + MILLI / 10 };
                attempt.failed(to, event, now, random.next(), known)
            }
        };
    }
}

#[test]
fn nobody_stays_with_a_node_that_only_refuses() {
    let moves_on = [
        ErrorCode::NotLeader,
        ErrorCode::ShuttingDown,
        ErrorCode::UnknownTable,
        ErrorCode::WrongPartition,
        ErrorCode::TooStale,
    ];
    let only_reads = [ErrorCode::LeadershipLost, ErrorCode::ShardFailed];
    for request in [WRITE, READ, READ_OF_ANY] {
        let codes = moves_on.iter().chain(only_reads.iter().filter(|_| !request.writes));
        for (code, turn) in codes.flat_map(|code| (0..6).map(move |turn| (*code, turn))) {
            let mut known = Known::ready(3);
            known.leader = Some(turn % 3);
            // One serves; the others refuse for ever, whoever is believed to lead.
            let serves = (turn + 1) % 3;
            let answers = |at, _| (at != serves).then(|| refusal(code));
            let (took, asked) = run(request, &mut known, turn, answers).unwrap();
            assert!(asked.len() <= 4 && took < 100, "{code:?}, {request:?}: {asked:?}, {took} ms");
        }
    }
}

#[test]
fn a_named_leader_is_asked_at_once_and_remembered() {
    let mut known = Known::ready(5);
    let told = |at, _| {
        let code = ErrorCode::NotLeader;
        let refusal = NodeRefusal { code, retry_after_nanos: None, leader: Some(3) };
        (at != 3).then_some(Event::Refused(refusal))
    };
    assert_eq!(run(WRITE, &mut known, 1, told).unwrap(), (0, vec![1, 3]));
    assert_eq!(run(WRITE, &mut known, 2, told).unwrap(), (0, vec![3]));
    // Any member may answer this one, and the leader is remembered all the same.
    assert_eq!(run(READ_OF_ANY, &mut known, 2, |_, _| None).unwrap(), (0, vec![2]));
    assert_eq!(known.leader, Some(3));
}

#[test]
fn members_that_send_a_request_in_a_circle_are_asked_with_pauses() {
    let circle = |at, _| {
        let (code, leader) = (ErrorCode::NotLeader, Some((at + 1) % 3));
        Some(Event::Refused(NodeRefusal { code, retry_after_nanos: None, leader }))
    };
    let mut asked = 0;
    let counted = |at, now| {
        asked += 1;
        circle(at, now)
    };
    assert_eq!(run(WRITE, &mut Known::ready(3), 0, counted), Err(Reason::Refused));
    assert!((50..=400).contains(&asked), "{asked} questions in 5 s");
}

#[test]
fn the_next_leader_is_found_soon_after_its_election() {
    for turn in 0..30 {
        let mut known = Known::ready(3);
        let elected = |at, now| (at != 2 || now < 400).then(|| refusal(ErrorCode::NotLeader));
        let (took, asked) = run(WRITE, &mut known, turn, elected).unwrap();
        assert!((400..700).contains(&took) && asked.len() < 20, "{took} ms, {asked:?}");
    }
}

#[test]
fn nodes_that_do_not_know_the_partition_are_believed_only_if_nobody_else_can_be_asked() {
    let stranger = || Some(refusal(ErrorCode::WrongPartition));
    // All say so: the description is old, and that is known after one round.
    let mut asked = 0;
    let all = |_, _| {
        asked += 1;
        stranger()
    };
    assert_eq!(run(WRITE, &mut Known::ready(5), 0, all), Err(Reason::Refused));
    assert_eq!(asked, 5);
    // A member without a leader stands against them, as long as it takes.
    let member = |at, now| match (at, now < 2_000) {
        (4, true) => Some(refusal(ErrorCode::NotLeader)),
        (4, false) => None,
        _ => stranger(),
    };
    assert!(run(WRITE, &mut Known::ready(5), 0, member).unwrap().0 >= 2_000);
    // The members cannot be asked: not for long.
    let mut known = Known::ready(5);
    known.states[4] = Some(State::Resting { nanos: Nanos::PER_SECOND });
    let mut until = 0;
    let others = |_, now| {
        until = now;
        stranger()
    };
    assert_eq!(run(WRITE, &mut known, 0, others), Err(Reason::Refused));
    assert!((900..1_300).contains(&until), "{until} ms");
    // The system group has no partition that a node might not know.
    let system = Request { names_partition: false, ..READ };
    let unknown = |_, _| Some(refusal(ErrorCode::UnknownTable));
    assert_eq!(run(system, &mut Known::ready(5), 0, unknown), Err(Reason::Refused));
}

/// What nodes answer to a request for keys that a split gave to another group, by a description of before: node 2
/// leads that, and all but node 1 know that there is a newer description.
fn divided(at: usize) -> Event<usize> {
    let (code, retry_after_nanos, leader) = match at {
        1 => (ErrorCode::NotLeader, None, Some(2)),
        _ => (ErrorCode::WrongPartition, Some(Nanos::PER_MICRO), None),
    };
    Event::Refused(NodeRefusal { code, retry_after_nanos, leader })
}

#[test]
fn an_old_description_is_given_up_as_soon_as_one_node_has_a_newer_one() {
    for (request, turn) in [WRITE, READ, READ_OF_ANY].into_iter().zip(0..3) {
        let mut asked = Vec::new();
        let answer = |at, now| {
            asked.push((at, now));
            Some(divided(at))
        };
        assert_eq!(run(request, &mut Known::ready(3), turn, answer), Err(Reason::Refused));
        let expected = if turn == 1 { vec![(1, 0), (2, 0)] } else { vec![(turn, 0)] };
        assert_eq!(asked, expected, "the others are not asked, and nobody waits");
    }
}

#[test]
fn a_node_without_the_partition_is_not_asked_again_because_others_find_theirs_there() {
    let mut known = Known::ready(4);
    let (mut attempt, mut asked) =
        (Attempt::new(WRITE, Policy::default(), Nanos(u64::MAX), 1), Vec::new());
    let mut step = attempt.next(Nanos(0), &mut known);
    while let Step::Send { to, .. } = step {
        asked.push(to);
        // The description shows two partitions as one, and node 1 leads the one that others use.
        known.leader = Some(1);
        if to == 0 {
            break;
        }
        step = attempt.failed(to, refusal(ErrorCode::WrongPartition), Nanos(0), 0, &mut known);
    }
    assert_eq!(asked, [1, 2, 3, 0]);
    // A named leader is asked, whoever is remembered in the next moment.
    struct Forgetful(Known);
    impl Candidates for Forgetful {
        type At = usize;

        fn leader(&mut self) -> Option<usize> {
            Some(1)
        }
        fn leads(&mut self, _: &usize) {}
        fn does_not_lead(&mut self, _: &usize) {}
        fn count(&mut self) -> usize {
            self.0.count()
        }
        fn nth(&mut self, number: usize) -> Option<usize> {
            self.0.nth(number)
        }
        fn state(&mut self, at: &usize) -> State {
            self.0.state(at)
        }
    }
    let event =
        NodeRefusal { code: ErrorCode::NotLeader, retry_after_nanos: None, leader: Some(3) };
    let mut attempt = Attempt::new(WRITE, Policy::default(), Nanos(u64::MAX), 0);
    let step = attempt.failed(1, Event::Refused(event), Nanos(0), 0, &mut Forgetful(known));
    assert!(matches!(step, Step::Send { to: 3, .. }), "{step:?}");
}

#[test]
fn a_refusal_stands_when_the_time_is_up_after_a_pause() {
    let deadline = Nanos(300 * MILLI);
    for (request, left) in [(WRITE, 0), (WRITE, 4 * MILLI), (READ, 0)] {
        let mut known = Known::ready(3);
        let mut attempt = Attempt::new(request, Policy::default(), deadline, 0);
        let event = refusal(ErrorCode::NotLeader);
        let step = attempt.failed(0, event, Nanos(200 * MILLI), 0, &mut known);
        assert!(matches!(step, Step::Wait { .. }), "{step:?}");
        // Whoever sleeps may wake up late.
        let step = attempt.next(Nanos(300 * MILLI - left), &mut known);
        assert_eq!(step, Step::GiveUp(Reason::Refused), "{left} ns are left");
    }
}

#[test]
fn a_busy_node_is_asked_again_as_often_as_the_policy_says() {
    let mut asked = Vec::new();
    let busy = |at, now| {
        asked.push((at, now));
        let (code, retry_after_nanos) = (ErrorCode::Overloaded, Some(60 * MILLI));
        Some(Event::Refused(NodeRefusal { code, retry_after_nanos, leader: None }))
    };
    assert_eq!(run(WRITE, &mut Known::ready(3), 1, busy), Err(Reason::Refused));
    assert_eq!(asked.len(), 9);
    assert!(asked.iter().all(|(at, _)| *at == 1), "it is the right one, only busy");
    assert!(asked.windows(2).all(|pair| pair[1].1 >= pair[0].1 + 60));
}

#[test]
fn what_cannot_be_reached_in_time_had_no_effect_and_is_named() {
    let mut known = Known::ready(2);
    known.states = vec![Some(State::Resting { nanos: 10 * Nanos::PER_SECOND }), Some(State::Due)];
    assert_eq!(run(WRITE, &mut known, 0, |_, _| None), Err(Reason::Unreachable(1)));
    known.states = vec![None, None];
    assert_eq!(run(WRITE, &mut known, 0, |_, _| None), Err(Reason::Nowhere));
}

#[test]
fn a_read_without_an_answer_is_sent_twice_within_its_time() {
    let late = |_, _| Some(Event::Late { sent: true });
    assert_eq!(run(READ, &mut Known::ready(3), 0, late), Err(Reason::Timeout));
    let lost = |_, _| Some(Event::Lost { sent: true });
    assert_eq!(run(READ, &mut Known::ready(3), 0, lost), Err(Reason::Lost));
    let mut silent = Some(0);
    let first = |at, _| silent.take_if(|silent| *silent == at).map(|_| Event::Late { sent: true });
    assert_eq!(run(READ, &mut Known::ready(3), 0, first), Ok((2_500, vec![0, 1])));
}

#[test]
fn pauses_grow_to_their_longest_and_half_of_each_is_random() {
    for (failures, longest) in [(0, 10), (1, 10), (2, 20), (5, 160), (8, 1000), (99, 1000)] {
        let pause = |random| pause_nanos(10 * MILLI, 1000 * MILLI, failures, random);
        assert_eq!(pause(0), longest * MILLI / 2);
        assert_eq!(pause(u64::MAX), longest * MILLI - 1);
    }
}

crate::catches! {
    RepeatLostWrite => a_write_that_may_have_reached_a_shard_is_never_sent_again_and_all_ends_by_the_deadline,
}
