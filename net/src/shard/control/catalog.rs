//! The handler for the indexers' catalog requests, on the shard that leads the system group.

use forebay_core::ids::TableId;
use forebay_core::message::{CatalogRequest, ChangeReply, ErrorCode};
use forebay_core::table::from_json;

use super::Control;
use super::table_settings::definition_of;
use crate::shard::Caller;
use crate::shard::groups::Groups;
use crate::shard::request::Requests;
use crate::shard::request::dispatch::Outcome;
use crate::shard::request::refusal::Refusal;
use crate::shard::request::waiting::Wait;
use crate::system::SystemState;

/// A page ends at this size, or with this many tables, which bounds the work of one turn.
const PAGE_BYTES: usize = 512 * 1024;
const PAGE_TABLES: usize = 64;

impl Control {
    /// Responds only with what is chosen. A request runs again when it is, and then changes nothing.
    pub(in crate::shard) fn change_catalog(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        caller: Caller,
        request: CatalogRequest,
    ) -> Result<Outcome, Refusal> {
        let asked_micros = groups.unix_millis(caller) * 1000;
        let (lead, _) = self.leads_system(groups, requests)?;
        match &request {
            CatalogRequest::Read { .. } | CatalogRequest::Exists { .. } => {}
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
        let lead = match self.leads_system(groups, requests)? {
            (_, Some(behind)) => return Ok(Outcome::Wait(Wait::Chosen(behind), None)),
            (lead, None) => lead,
        };
        let mut reply = ChangeReply {
            now_micros: groups.unix_micros(),
            generation: lead.generation(),
            ..ChangeReply::default()
        };
        if let CatalogRequest::Read { known, after } = request
            && known != reply.generation
        {
            read_page(lead, TableId(after), &mut reply);
        }
        if let CatalogRequest::Exists { table } = request {
            reply.count = lead.table(TableId(table)).is_some().into();
        }
        requests.connections.reply(caller.conn, caller.correlation, &reply);
        requests.answered(caller);
        Ok(Outcome::Done)
    }
}

fn read_page(lead: &SystemState, mut after: TableId, reply: &mut ChangeReply) {
    let mut bytes = 0;
    for table in lead.listed_after(after) {
        if bytes >= PAGE_BYTES || reply.definitions.len() == PAGE_TABLES {
            return reply.last_table = Some(after.0);
        }
        let definition = definition_of(lead, table);
        (after, bytes) = (table, bytes + definition.len());
        reply.definitions.push(definition);
    }
}
