//! Surveys list only what has changed, and give the evidence for heartbeats.

use forebay_core::message::{Survey, SurveyScope};

use super::*;

impl Rig {
    /// With the number of listed partitions.
    fn survey(&mut self, scope: SurveyScope) -> (usize, Survey) {
        self.sim.steps(100);
        let reply = self.call(FeedRequest::Survey { scope, from: 0 });
        (reply.partitions.len(), serde_json::from_slice(&reply.records).unwrap())
    }
}

#[test]
fn a_survey_lists_only_new_and_written_partitions() {
    let mut rig = Rig::new(1);
    rig.command(FeedCommand::Begin { budget_bytes: BUDGET_BYTES });
    let mut last = rig.survey(SurveyScope::All);
    let mut changes = |rig: &mut Rig| {
        last = rig.survey(SurveyScope::Since(last.1.serial.unwrap()));
        last.0
    };
    assert_eq!(changes(&mut rig), 0);
    rig.sim.create_table("other", None, 3);
    assert_eq!(changes(&mut rig), 3);
    rig.write(1, Some(20));
    assert_eq!([changes(&mut rig), changes(&mut rig)], [1, 0]);
    assert_eq!(rig.survey(SurveyScope::Table(rig.table.id.0)).0, 1);
}

#[test]
fn a_standing_shows_a_split_and_outlasts_a_small_step_of_the_clock_but_no_jump() {
    let mut rig = Rig::new(2);
    let set_clock = |rig: &mut Rig, millis: u64| {
        rig.sim.hosts[0].shard.set_wall_clock(1_700_000_000_000 + millis)
    };
    rig.command(FeedCommand::Begin { budget_bytes: BUDGET_BYTES });
    set_clock(&mut rig, 10_000);
    let before = rig.survey(SurveyScope::Standings).1.standings[0];
    assert!(rig.status().head.time_micros < before.until_micros);
    set_clock(&mut rig, 7_000);
    rig.write(1, Some(20));
    assert!(rig.status().head.time_micros > before.until_micros);

    rig.checkpoint();
    let now = rig.sim.now;
    rig.sim.hosts[0].shard.split(GroupId(rig.group), Separator::before_hash(1 << 63), now).unwrap();
    rig.write_randomly(20);
    let after = rig.survey(SurveyScope::Standings).1.standings;
    assert!(after.len() == 2 && after.iter().all(|it| it.range_hash != before.range_hash));
    set_clock(&mut rig, 60_000);
    assert!(rig.survey(SurveyScope::Standings).1.standings.is_empty());
}
