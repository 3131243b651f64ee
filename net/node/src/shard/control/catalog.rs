//! The handler for the table services' catalog requests, on the shard that leads the system group.

use forebay_core::admission::Caps;
use forebay_core::global::{Greeting, Members, OTHER_TABLE, ReplicaChange, Replicas};
use forebay_core::ids::TableId;
use forebay_core::item::ItemRef;
use forebay_core::message::{
    CatalogRequest, ChangeReply, ErrorCause, ErrorCode, JournalCursor, JournalPage,
};
use forebay_core::table::{
    SETTINGS_BYTES_MAX, TableRecord, TableSettings, TableStatus, from_json, to_json,
};

use super::System;
use super::table_settings::{definition_of, partitions_for};
use super::tables::check_name_is_free;
use crate::cluster::SystemState;
use crate::refusal::Refusal;
use crate::shard::Caller;
use crate::shard::groups::Groups;
use crate::shard::items::deliver::may_wait;
use crate::shard::request::Requests;
use crate::shard::request::dispatch::Outcome;
use crate::shard::request::waiting::Wait;

/// A page ends at this size, or with this many tables, which bounds the work of one turn.
const PAGE_BYTES: usize = 512 * 1024;
const PAGE_TABLES: usize = 64;

impl System {
    /// Responds only with what is chosen. A request runs again when it is, and then changes nothing.
    pub(in crate::shard) fn change_catalog(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        caps: &Caps,
        caller: Caller,
        request: CatalogRequest,
    ) -> Result<Outcome, Refusal> {
        let asked_micros = groups.unix_millis(caller) * 1000;
        let certified = requests.connections.region(caller.conn).map(str::to_owned);
        let (lead, behind) = self.serve(groups, requests)?;
        let mut greeting = None;
        match &request {
            CatalogRequest::ChangeReplicas { table, change } => {
                // Only these requests can undo each other.
                if let Some(behind) = behind {
                    return Ok(Outcome::Wait(Wait::Chosen(behind), None));
                }
                let change = from_json(change.as_bytes()).ok_or_else(Refusal::malformed)?;
                lead.change_replicas(TableId(*table), &change, asked_micros)?;
            }
            CatalogRequest::Greet { to, definition } => {
                greeting = greet(lead, caps, (certified.as_deref(), to), definition, asked_micros)?;
            }
            CatalogRequest::Read { .. }
            | CatalogRequest::Follow(_)
            | CatalogRequest::Exists { .. } => {}
            CatalogRequest::Report { table, progress } => {
                let progress = from_json(progress.as_bytes()).ok_or_else(|| {
                    Refusal::constant(ErrorCode::InvalidRequest, "the progress report is malformed")
                })?;
                lead.report_progress(TableId(*table), &progress)?;
            }
            CatalogRequest::Rebuild { table, index } => {
                lead.rebuild(TableId(*table), index.as_deref(), asked_micros)?;
            }
        }
        let lead = once_chosen!(self.serve(groups, requests));
        let mut reply = ChangeReply {
            now_micros: groups.unix_micros(),
            generation: lead.deriving.generation(),
            definitions: greeting.iter().map(|it| to_json(it).into_bytes()).collect(),
            ..ChangeReply::default()
        };
        if let CatalogRequest::Read { known, after } = request
            && known != reply.generation
        {
            read_page(lead, TableId(after), &mut reply);
        }
        if let CatalogRequest::Follow(cursor) = request {
            let page = read_changes(lead, cursor, &mut reply.definitions);
            if page.cursor == cursor && may_wait(groups, caller) {
                return Ok(Outcome::Wait(Wait::Queues, None));
            }
            reply.records.push(to_json(&page).into_bytes());
        }
        if let CatalogRequest::Exists { table } = request {
            reply.count = lead.catalog.exists(TableId(table)).into();
            if table == 0 {
                reply.records =
                    lead.credentials.silent_regions().map(|it| it.clone().into_bytes()).collect();
            }
        }
        requests.connections.reply(caller.conn, caller.correlation, &reply);
        requests.answered(caller);
        Ok(Outcome::Done)
    }
}

/// Returns the greeting in response, unless the table is being created. `certified` is the region of the sender's
/// certificate, and `region` the name by which it knows this one.
fn greet(
    lead: &mut SystemState,
    caps: &Caps,
    (certified, region): (Option<&str>, &str),
    definition: &[u8],
    now_micros: u64,
) -> Result<Option<Greeting>, Refusal> {
    if definition.len() > 2 * SETTINGS_BYTES_MAX {
        return Err(Refusal::malformed());
    }
    let item = ItemRef::validate(definition)?;
    let (source, settings) = (TableRecord::from_item(item)?, TableSettings::from_item(item)?);
    let greeting =
        settings.feature_state.replicas.as_ref().ok_or_else(Refusal::malformed)?.greeting();
    let (from, name) = (&greeting.from, lead.credentials.name_for(&greeting.from)?);
    if name != region || name == from {
        let words = format!("the address that {from} has for {region} belongs to {name}");
        return Err(Refusal::new(ErrorCode::InvalidRequest, words));
    }
    if certified.is_some_and(|certified| certified != from) {
        return Err(Refusal::new(
            ErrorCode::AccessDenied,
            format!("the certificate is not for {from}"),
        ));
    }
    lead.credentials.note_contact(from);
    let (table, status) = match lead.catalog.named(&source.name) {
        Some(table) => (table.id, table.status),
        None if lead.creations.is_creating(&source.name) => return Ok(None),
        None => {
            check_name_is_free(lead, &source.name, None, now_micros / 1000)?;
            let partitions_min = partitions_for(source.capacity, caps)?;
            lead.creations.create_replica(
                &mut lead.context,
                region,
                (&source, settings),
                &greeting,
                partitions_min,
                now_micros,
            )?;
            return Ok(None);
        }
    };
    if status != TableStatus::Active {
        return Ok(None);
    }
    let replicas = |lead: &SystemState| {
        let replicas =
            lead.catalog.settings(table).and_then(|it| it.feature_state.replicas.as_ref());
        let incarnation = |members: &Members| members.get(region).map(|it| it.incarnation);
        // A replica that was removed must not pass for the one that is added in its place.
        let is_meant = |it: &&Replicas| {
            it.id == greeting.id
                && incarnation(&it.regions.members) >= incarnation(&greeting.members)
        };
        replicas.filter(is_meant).map(Replicas::greeting)
    };
    if replicas(lead).is_none() {
        let words = format!("{region} {OTHER_TABLE} {}; delete it there", source.name);
        return Err(Refusal::new(ErrorCode::TableExists, words).because(ErrorCause::ReplicaGone));
    }
    lead.change_replicas(table, &ReplicaChange::Merge(greeting.clone()), now_micros)?;
    lead.follow_definition(table, (&source, &settings), &greeting, now_micros)?;
    Ok(replicas(lead))
}

fn read_page(lead: &SystemState, mut after: TableId, reply: &mut ChangeReply) {
    let mut bytes = 0;
    for table in lead.deriving.listed_after(&lead.catalog, after) {
        if bytes >= PAGE_BYTES || reply.definitions.len() == PAGE_TABLES {
            return reply.last_table = Some(after.0);
        }
        let definition = definition_of(lead, table);
        (after, bytes) = (table, bytes + definition.len());
        reply.definitions.push(definition);
    }
}

fn read_changes(
    lead: &SystemState,
    cursor: JournalCursor,
    definitions: &mut Vec<Vec<u8>>,
) -> JournalPage {
    let mut page = JournalPage { cursor, ..JournalPage::default() };
    while !page.has_more
        && let Some(table) = lead.deriving.journal().next(&mut page.cursor)
    {
        if lead.catalog.is_usable(table) {
            definitions.push(definition_of(lead, table));
        } else if let Some((record, settings)) = lead.catalog.draining_definition(table) {
            definitions
                .push(settings.add_to(record.to_item()).to_bytes().expect("settings are bounded"));
        } else {
            page.removed.push(table.0);
        }
        page.has_more = definitions.len() + page.removed.len() == PAGE_TABLES
            || definitions.iter().map(Vec::len).sum::<usize>() >= PAGE_BYTES;
    }
    page
}
