//! Handlers for commands about the cluster's archive, on the shard that leads the system group.

use forebay_core::ids::{GroupId, TableId};
use forebay_core::message::ErrorCode;
use forebay_core::space::Claim;
use forebay_core::table::TableSettings;
use forebay_core::time::Nanos;

use super::tables::named;
use super::{Relay, System};
use crate::admin::{AdminAnswer, ArchiveCommand, ArchiveState};
use crate::refusal::Refusal;
use crate::shard::Caller;
use crate::shard::groups::Groups;
use crate::shard::request::Requests;
use crate::shard::request::dispatch::Outcome;
use crate::shard::request::waiting::{Request, Then, Wait};

/// How long [`ArchiveCommand::AwaitDeletion`] waits.
const WATCH_NANOS: u64 = Nanos::PER_SECOND / 2;

impl Relay {
    /// Ends the archiver's wait for a deletion, with an empty response. Returns when that is due otherwise.
    pub(super) fn end_deletion_watch(
        &mut self,
        system: &System,
        requests: &mut Requests,
        now: Nanos,
    ) -> Option<Nanos> {
        let (caller, known) = self.deletion_watch.as_ref()?;
        let due_at = caller.arrived_at + WATCH_NANOS;
        if now < due_at && system.leader().is_some_and(|it| !it.lingering.has_other_deletion(known))
        {
            return Some(due_at);
        }
        requests.answer_admin(*caller, &AdminAnswer::Archive(Box::default()));
        self.deletion_watch = None;
        None
    }
}

impl System {
    /// Responds only with what is chosen. The request runs again when it is, and then changes nothing.
    pub(super) fn archive_command(
        &mut self,
        relay: &mut Relay,
        groups: &mut Groups,
        requests: &mut Requests,
        caller: Caller,
        command: ArchiveCommand,
    ) -> Result<Outcome, Refusal> {
        let (now, now_micros, system) = (groups.now, groups.unix_micros(), self.group);
        let expiry_micros = groups
            .confirmed_expiry_micros()
            .filter(|_| matches!(command, ArchiveCommand::Plans(_)));
        let lead = once_chosen!(self.serve(groups, requests));
        let (mut begun, mut definitions, mut successor) = (Ok(()), Vec::new(), None);
        let (mut archived, mut holds, mut plans) = Default::default();
        // Every node sends these all the time, and reads neither the other nodes' reports nor the claims.
        let is_poll =
            matches!(command, ArchiveCommand::Report(_) | ArchiveCommand::Definitions { .. });
        // A node reads the settings from the response to its report.
        let wants_settings = !matches!(command, ArchiveCommand::Definitions { .. });
        match command {
            ArchiveCommand::Describe => {
                lead.credentials.settle_encryption(&mut lead.context, &lead.archiving, now)
            }
            ArchiveCommand::Report(report) => {
                successor = lead.credentials.successor_with_key(&lead.context, &report);
                begun = lead
                    .note_archiver(report, now)
                    .and_then(|()| lead.archiving.check_directories(&mut lead.context, now_micros))
            }
            ArchiveCommand::AwaitDeletion { known } => {
                if let Some((earlier, _)) = relay.deletion_watch.replace((caller, known)) {
                    requests.answer_admin(earlier, &AdminAnswer::Archive(Box::default()));
                }
                return Ok(Outcome::Done);
            }
            ArchiveCommand::Board(call) => {
                let board = lead.archiving.board.call(call, now);
                let state = Box::new(ArchiveState { board, ..ArchiveState::default() });
                return Ok(requests.answer_admin(caller, &AdminAnswer::Archive(state)));
            }
            ArchiveCommand::Remember { cluster_id, changes } => {
                archived = lead.archiving.remember(&mut lead.context, cluster_id, changes)
            }
            ArchiveCommand::Holds(command) => {
                holds = lead.archiving.hold_command(&mut lead.context, &lead.catalog, command)
            }
            ArchiveCommand::Plans(command) => {
                begun = lead
                    .archiving
                    .plan_command(&mut lead.context, &lead.catalog, command)
                    .map(|it| plans = it)
            }
            ArchiveCommand::Adopt { cluster_id } => {
                begun = lead.archiving.adopt_folder(&mut lead.context, cluster_id)
            }
            ArchiveCommand::Claim { .. } if lead.archiving.may_be_copy() => {
                let words = "too few nodes have reported whether their files are copies";
                return Err(Refusal::constant(ErrorCode::Overloaded, words));
            }
            ArchiveCommand::Claim { cluster_id, checked } => {
                if let Some((archive, key, item)) =
                    lead.archiving.next_claim(cluster_id, checked, now_micros)
                {
                    let group = system.expect("this shard leads it");
                    // Uploads wait for it, and they free the backlogs.
                    let propose =
                        |it: &mut Groups| it.propose_row(group, key.as_bytes(), Some(&item));
                    let Some(mark) = groups.claiming(Claim::Release, propose)? else {
                        return Ok(Outcome::Wait(Wait::Space, None));
                    };
                    lead.archiving.claimed(archive);
                    let answer = AdminAnswer::Archive(Box::new(lead.archive_state(now)));
                    let answer = answer.to_json();
                    return Ok(Outcome::Answer(
                        mark,
                        Request { caller, then: Then::Admin(answer) },
                    ));
                }
            }
            ArchiveCommand::Fork { cluster_id } => {
                begun = lead.archiving.fork(&mut lead.context, cluster_id, now_micros)
            }
            ArchiveCommand::Definitions { known, after } => {
                definitions = lead.archiving.definitions(&lead.catalog, known, after)
            }
            ArchiveCommand::Start { settings, node_id } => {
                begun = lead.archiving.start(&mut lead.context, settings, node_id)
            }
            ArchiveCommand::Stop => begun = lead.archiving.stop(&mut lead.context),
            ArchiveCommand::Flushed { table } => lead.table_flushed(TableId(table)),
            ArchiveCommand::Table { name, is_archived } => {
                let (table, _) = named(lead, &name)?;
                let stored = lead.catalog.settings(table).expect("it was just found");
                if lead.archiving.archive().is_none() {
                    begun = Err("this cluster has no archive".to_owned());
                } else if stored.archive_disabled == is_archived {
                    let (revision, archive_disabled) = (stored.revision + 1, !is_archived);
                    let settings = TableSettings { revision, archive_disabled, ..stored.clone() };
                    lead.store_settings(table, settings, None, now_micros)?;
                }
            }
        }
        let answer = match (self.serve(groups, requests)?, begun) {
            ((_, Some(behind)), _) => return Ok(Outcome::Wait(Wait::Chosen(behind), None)),
            (_, Err(reason)) => return Ok(requests.answer_or_reject(caller, Err(reason.into()))),
            ((lead, _), Ok(())) => {
                let mut state = lead.archive_state(now);
                if is_poll {
                    (state.reports, state.claims) = (Vec::new(), None);
                    state.archive = state.archive.filter(|_| wants_settings);
                }
                AdminAnswer::Archive(Box::new(ArchiveState {
                    definitions,
                    archived,
                    holds,
                    plans,
                    expiry_micros,
                    ..state
                }))
            }
        };
        if let Some(successor) = successor {
            // If that node has no member, or one that lags, a later report tries again.
            let _ = groups.hand_over(GroupId::SYSTEM, successor, now);
        }
        Ok(requests.answer_admin(caller, &answer))
    }
}
