//! Handlers for a table's settings, on the shard that leads the system group.

use forebay_core::admission::{Capacity, CapacityError, Caps};
use forebay_core::ids::TableId;
use forebay_core::item::{Item, ItemRef, ValueRef};
use forebay_core::message::{
    ArchivedConfigureTableRequest, ArchivedConfigureTarget, ArchivedDescribeSettingsRequest,
    ErrorCause, ErrorCode, SettingsReply,
};
use forebay_core::table::{DeletedBase, SETTINGS_BYTES_MAX, TableSettings, to_json};
use forebay_core::time::Nanos;
use forebay_dynamodb::auth::ResourcePolicy;

use super::regions::replica_change;
use super::tables::{named, new_table};
use super::{Control, System};
use crate::cluster::PARTITIONS_MAX;
use crate::cluster::{NotStored, QuotaSpace, SystemState};
use crate::refusal::Refusal;
use crate::shard::Caller;
use crate::shard::groups::Groups;
use crate::shard::request::Requests;
use crate::shard::request::dispatch::Outcome;

impl System {
    pub(in crate::shard) fn describe_settings(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        caller: Caller,
        request: &ArchivedDescribeSettingsRequest<'_>,
    ) -> Result<Outcome, Refusal> {
        let lead = once_chosen!(self.serve(groups, requests));
        let table = match DeletedBase::parse_lookup(request.name.get()) {
            Some((table, label)) => lead
                .kept_streams
                .find(&lead.catalog, table, label)
                .ok_or(NotStored::UnknownTable)?,
            None => named(lead, request.name.get())?.0,
        };
        Ok(reply(lead, groups, requests, caller, table))
    }
}

impl Control {
    pub(in crate::shard) fn configure_table(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        caps: &Caps,
        caller: Caller,
        request: &ArchivedConfigureTableRequest<'_>,
    ) -> Result<Outcome, Refusal> {
        let (created_unix_millis, now) = (groups.unix_millis(caller), groups.now);
        let lead = once_chosen!(self.system.serve(groups, requests));
        let (table, (settings, enforced)) = match &request.table {
            ArchivedConfigureTarget::Existing(table) => {
                (TableId(table.to_native()), checked_settings(request, caps)?)
            }
            ArchivedConfigureTarget::New(create) => {
                let (settings, enforced) = checked_settings(request, caps)?;
                let new = new_table(lead, create, policy_revision(request)?, created_unix_millis)?;
                if settings.archive_disabled {
                    lead.archiving.check_excludable(&new.name).map_err(NotStored::Invalid)?;
                }
                let partitions = partitions_for(enforced, caps)?;
                let SystemState { creations, context, .. } = lead;
                let table =
                    creations.create_with_settings(context, new, settings, enforced, partitions)?;
                return Ok(self.await_description(groups, requests, caller, table));
            }
            ArchivedConfigureTarget::Replica { action, region, table } => {
                let (table, change) = (
                    TableId(table.to_native()),
                    replica_change(lead, action, region, &request.settings)?,
                );
                lead.change_replicas(table, &change, created_unix_millis * 1000)?;
                // The second run changes nothing.
                let lead = once_chosen!(self.system.serve(groups, requests));
                return Ok(reply(lead, groups, requests, caller, table));
            }
        };
        // Partitions that are too wide for the new capacity split when they are used.
        partitions_for(enforced, caps)?;
        QuotaSpace::of(lead)
            .check_indexes(table, &settings.features.indexes, now)
            .map_err(Refusal::over_quota)?;
        if !lead.store_settings(table, settings, enforced, groups.unix_micros())? {
            return Ok(reply(lead, groups, requests, caller, table));
        }
        // The second run finds the settings stored, and replies once they are chosen.
        self.run_system(groups, requests, groups.now);
        self.configure_table(groups, requests, caps, caller, request)
    }
}

/// The revision of the resource policy that the request's sender has stored for its new table.
fn policy_revision(request: &ArchivedConfigureTableRequest<'_>) -> Result<Option<u64>, Refusal> {
    Ok(match ItemRef::validate_new(&request.settings)?.get(ResourcePolicy::REVISION_ATTRIBUTE) {
        Some(ValueRef::N(number)) => number.to_number().to_u64(),
        _ => None,
    })
}

/// The request's settings, and the capacity to enforce.
fn checked_settings(
    request: &ArchivedConfigureTableRequest<'_>,
    caps: &Caps,
) -> Result<(TableSettings, Option<Capacity>), Refusal> {
    if request.settings.len() > SETTINGS_BYTES_MAX {
        return Err(Refusal::constant(ErrorCode::InvalidRequest, "the settings are too large"));
    }
    let mut settings = TableSettings::from_item(ItemRef::validate_new(&request.settings)?)?;
    if let Some(extended) = &mut settings.extended {
        extended.count_partitions(caps, PARTITIONS_MAX.into()).map_err(NotStored::Invalid)?;
    }
    settings.history.is_operator_limit = None;
    let enforced = settings.declared_capacity.filter(|_| request.enforce_capacity);
    for index in settings.features.indexes.iter().filter(|_| enforced.is_some()) {
        partitions_for(index.declared_capacity, caps)?;
    }
    Ok((TableSettings { restore: None, deleted_base: None, ..settings }, enforced))
}

/// The partitions that a new table needs for its capacity, and to switch to on-demand later.
pub(super) fn partitions_for(enforced: Option<Capacity>, caps: &Caps) -> Result<u32, Refusal> {
    let Some(enforced) = enforced else { return Ok(0) };
    let invalid = |error: CapacityError| Refusal::new(ErrorCode::InvalidRequest, error.to_string());
    enforced.check(PARTITIONS_MAX as usize, caps).map_err(invalid)?;
    Ok(enforced.partitions_needed(caps).max(Capacity::OnDemand.partitions_needed(caps)) as u32)
}

/// An item with the table's record and settings.
pub(super) fn definition_of(lead: &SystemState, table: TableId) -> Vec<u8> {
    item_of(lead, table).to_bytes().expect("settings are bounded")
}

fn item_of(lead: &SystemState, table: TableId) -> Item {
    let (record, settings) =
        lead.catalog.table(table).zip(lead.catalog.settings(table)).expect("it was just found");
    settings.add_to(record.to_item())
}

fn reply(
    lead: &SystemState,
    groups: &Groups,
    requests: &mut Requests,
    caller: Caller,
    table: TableId,
) -> Outcome {
    let mut item = item_of(lead, table).with(SettingsReply::NOW, groups.expiry_micros());
    if let Some((_, quota)) = lead.catalog.quota_of(table) {
        item = item.with(SettingsReply::QUOTA, to_json(quota).as_str());
    }
    let bytes = item.to_bytes().expect("settings are bounded");
    requests.connections.reply(caller.conn, caller.correlation, &SettingsReply { table: &bytes });
    requests.answered(caller);
    Outcome::Done
}

impl From<NotStored> for Refusal {
    fn from(reason: NotStored) -> Refusal {
        match reason {
            NotStored::UnknownTable => {
                Refusal::constant(ErrorCode::UnknownTable, "no table has this id")
            }
            NotStored::Busy => Refusal::constant(
                ErrorCode::TableNotActive,
                "the table is being created, restored or deleted",
            )
            .retry_after(100 * Nanos::PER_MILLI),
            NotStored::Invalid(reason) => Refusal::new(ErrorCode::InvalidRequest, reason),
            NotStored::ReplicaGone(reason) => {
                Refusal::new(ErrorCode::InvalidRequest, reason).because(ErrorCause::ReplicaGone)
            }
            NotStored::Conflict => Refusal::constant(
                ErrorCode::ConditionFailed,
                "the table's settings have changed; read them again",
            ),
        }
    }
}
