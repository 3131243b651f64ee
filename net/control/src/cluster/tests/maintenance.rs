//! Announced maintenance in the system group.

use super::*;

const NOW: Nanos = Nanos(5 * Nanos::PER_SECOND);
const UNTIL: Nanos = Nanos(65 * Nanos::PER_SECOND);

impl World {
    pub(super) fn maintain(&mut self, id: &[u8; 16], end: Nanos, now: Nanos) -> Result<(), String> {
        let SystemState { maintenance, context, placement, .. } = &mut self.state;
        maintenance.announce(context, placement, id, end, now)
    }
}

#[test]
fn maintenance_is_rejected_for_an_unknown_node() {
    let mut world = World::new();
    let error = world.maintain(&[77; 16], UNTIL, NOW).unwrap_err();
    assert!(error.contains("no such node") && world.state.context.writes.is_empty(), "{error}");
}

#[test]
fn maintenance_survives_a_leader_change_and_can_be_ended_early() {
    let mut world = World::new();
    let announced =
        |world: &World| world.state.placement.maintenance.nodes(NOW).collect::<Vec<_>>();
    (0..2).for_each(|_| world.maintain(&[2; 16], UNTIL, NOW).unwrap());
    assert_eq!(world.state.context.writes.len(), 1, "a repeated request writes nothing");
    world.turn();
    world.lead_anew();
    assert_eq!(announced(&world), [(2, UNTIL)]);

    // The end is a wall-clock time: a leader that booted a second later has a second less on its own clock.
    world.state.context.unix_millis_at_zero += 1_000;
    world.state.maintenance.apply(&world.state.context, &mut world.state.placement);
    assert_eq!(announced(&world), [(2, Nanos(UNTIL.0 - Nanos::PER_SECOND))]);

    world.maintain(&[2; 16], NOW, NOW).unwrap();
    world.turn();
    world.lead_anew();
    assert_eq!(announced(&world), []);
    world.check();
}
