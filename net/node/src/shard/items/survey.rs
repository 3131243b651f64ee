//! Serves a [survey](Survey) of the feeds that this shard leads, in pages by group id (**Rule (bounded messages)**).

use forebay_core::derived;
use forebay_core::message::{FeedReply, IDLE_MARGIN_MICROS, Standing, Survey, SurveyScope};
use forebay_storage::store::GroupOrdinal;

use super::feed::describe;
use crate::refusal::Refusal;
use crate::shard::groups::Groups;

/// More would make the turn long for clients.
const PAGE_PARTITIONS: usize = 512;

pub(super) fn page(
    groups: &mut Groups,
    scope: SurveyScope,
    from: u64,
    reply: &mut FeedReply,
) -> Result<(), Refusal> {
    let found = led_in(groups, scope);
    let mut survey =
        Survey { serial: found.is_some().then_some(groups.now.0), ..Survey::default() };
    let with_id = |group: GroupOrdinal| (groups.store.groups.id(group).0, group);
    let mut led: Vec<_> =
        found.into_iter().flatten().map(with_id).filter(|it| it.0 >= from).collect();
    led.sort_unstable();
    survey.next = led.get(PAGE_PARTITIONS).map(|it| it.0);
    let vouches = scope == SurveyScope::Standings && !groups.clock.is_doubtful();
    groups.confirm(led.iter().take(PAGE_PARTITIONS).filter(|_| vouches).map(|it| it.1))?;
    for (_, group) in led.into_iter().take(PAGE_PARTITIONS) {
        let is_loaded = groups.tables.table_of(group).is_some()
            && (!groups.needs_partition(group) || groups.load(group).is_ok());
        if !is_loaded {
            // The next survey tries again.
            groups.agenda.feed_news.note(group, groups.now);
            continue;
        }
        reply.partitions.extend(describe(groups, group));
        if vouches {
            survey.standings.extend(standing(groups, group));
        }
    }
    reply.records = serde_json::to_vec(&survey).expect("plain data serializes");
    Ok(())
}

/// None if the changes are unknown.
fn led_in(groups: &Groups, scope: SurveyScope) -> Option<Vec<GroupOrdinal>> {
    let mut found = Vec::new();
    if let SurveyScope::Since(serial) = scope {
        found = groups.agenda.feed_news.since(serial).filter(|_| serial <= groups.now.0)?;
        found.retain(|group| groups.tables.name_of(*group).and_then(derived::kind_of).is_none());
    } else {
        let tables = groups.tables.iter().filter(|table| match scope {
            SurveyScope::Table(id) => table.description.id.0 == id,
            _ => derived::kind_of(&table.description.name).is_none(),
        });
        found.extend(tables.flat_map(|table| table.partitions()).map(|(group, _)| group));
    }
    found.retain(|group| groups.leads(*group));
    Some(found)
}

/// **Rule (idle).** Without the lease, another leader may have logged writes.
fn standing(groups: &mut Groups, group: GroupOrdinal) -> Option<Standing> {
    let led = groups.partition(group).filter(|_| !groups.replica(group).is_splitting())?;
    let has_locks = led.locks.open_since_micros().is_some();
    groups.readable(group).ok()?;
    let checkpoint = groups.store.checkpoint_digest(group).ok().flatten();
    Some(Standing {
        group: groups.store.groups.id(group).0,
        until_micros: groups.unix_micros().saturating_sub(IDLE_MARGIN_MICROS),
        range_hash: Standing::hash_of(&groups.replica(group).unfenced_range()?),
        has_locks,
        checkpoint: checkpoint.map(|(slot, digest)| (slot.0, digest.0)),
    })
}
