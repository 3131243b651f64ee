//! Passes the [orders of verifications](forebay_core::changes::check) to the pump, and stores its findings.

use forebay_core::changes::check::{CheckRequest, Findings, Order};
use forebay_core::changes::rows::check_key;
use forebay_core::message::ChangeReply;
use forebay_core::space::Claim;
use forebay_core::table::{from_json, to_json};
use forebay_core::time::Nanos;
use forebay_storage::store::GroupOrdinal;

use super::feed::{NotLogged, STALLED};
use crate::refusal::Refusal;
use crate::shard::groups::Groups;

/// An order lapses unless the coordinator repeats it within this time.
const ORDER_NANOS: u64 = 60 * Nanos::PER_SECOND;
/// Enough for three keys in JSON.
const REQUEST_BYTES_MAX: usize = 48 << 10;

/// For the partition's status.
pub(super) fn orders(groups: &Groups, group: GroupOrdinal) -> Option<Vec<Order>> {
    let id = groups.store.groups.id(group).0;
    let held = groups.watch.checks.range((id, 0)..=(id, u64::MAX)).map(|(_, held)| held);
    Some(held.filter(|(_, until)| groups.now < *until).map(|(order, _)| order.clone()).collect())
}

/// The ids of the tables that the partition is compared with.
pub(super) fn targets(groups: &Groups, group: GroupOrdinal) -> Vec<u64> {
    let Some(base) = groups.queue(group).and_then(|it| it.config().base()) else {
        return Vec::new();
    };
    let peers = base.regions.iter().flat_map(|it| it.peers()).filter_map(|(_, it)| it.table);
    base.indexes.iter().map(|it| it.table).chain(peers).collect()
}

/// Deletes the orders and findings for those of the `former` targets that a new configuration has removed.
pub(super) fn forget_removed(groups: &mut Groups, group: GroupOrdinal, former: Vec<u64>) {
    let (id, current) = (groups.store.groups.id(group), targets(groups, group));
    for target in former.into_iter().filter(|it| !current.contains(it)) {
        groups.watch.checks.remove(&(id.0, target));
        // A row that stays is harmless, because no other table gets this id.
        let _ = groups
            .claiming(Claim::Release, |it| it.propose_row(group, &check_key(id, target), None));
    }
}

pub(super) fn serve(
    groups: &mut Groups,
    group: GroupOrdinal,
    json: &str,
    reply: &mut ChangeReply,
) -> Result<(), NotLogged> {
    let json = Some(json.as_bytes()).filter(|it| it.len() <= REQUEST_BYTES_MAX);
    let request: CheckRequest = json.and_then(from_json).ok_or_else(Refusal::malformed)?;
    let (CheckRequest::Order(Order { pass, .. })
    | CheckRequest::Read(pass)
    | CheckRequest::Store(Findings { pass, .. })) = request;
    let (id, now) = (groups.store.groups.id(group), groups.now);
    let (key, row) = ((id.0, pass.target), check_key(id, pass.target));
    let range = groups.replica(group).unfenced_range().ok_or_else(Refusal::not_here)?;
    let end = range.end().map(|end| end.as_bytes().to_vec());
    let is_current = |it: &Findings| it.pass == pass && it.end == end;
    let mut stored = groups.replica(group).json_row::<Findings>(|_| row)?.filter(is_current);
    let is_complete = |it: &Option<Findings>| it.as_ref().is_some_and(|it| it.next.is_none());
    groups.watch.checks.retain(|_, (_, until)| now < *until);
    let is_ordered = groups.watch.checks.get(&key).is_some_and(|(it, _)| it.pass == pass);
    match request {
        CheckRequest::Order(order) if !is_complete(&stored) => {
            groups.watch.checks.insert(key, (order, now + ORDER_NANOS));
            groups.agenda.report_status(group);
        }
        CheckRequest::Store(findings) if is_ordered && is_current(&findings) => {
            // A rejection by a full disk would discard the backlogs of the archive and the regions.
            let json = to_json(&findings);
            groups
                .claiming(Claim::Release, |it| it.propose_row(group, &row, Some(json.as_bytes())))?
                .ok_or(STALLED)?;
            stored = Some(findings);
        }
        _ => {}
    }
    // If the entry is lost, the coordinator's next order finds the findings incomplete.
    if is_ordered && is_complete(&stored) {
        groups.watch.checks.remove(&key);
    }
    reply.records.extend(stored.map(|it| to_json(&it).into_bytes()));
    Ok(())
}
