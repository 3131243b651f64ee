//! Handlers for pairings and for users' changes of replicas, on the shard that leads the system group.

use forebay_core::global::{Missing, ReplicaChange};
use forebay_core::message::{ArchivedReplicaAction, ErrorCode, ReplicaAction};

use super::Control;
use crate::cluster::SystemState;
use crate::refusal::Refusal;
use crate::replication::{AdminAnswer, RegionCommand, SECRETS_DENIED};
use crate::shard::Caller;
use crate::shard::groups::Groups;
use crate::shard::request::Requests;
use crate::shard::request::dispatch::Outcome;
use crate::shard::request::waiting::Wait;

impl Control {
    /// Responds only with what is chosen. The request runs again when it is, and then changes nothing.
    pub(super) fn region_command(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        caller: Caller,
        command: RegionCommand,
    ) -> Result<Outcome, Refusal> {
        let wants_keys = command == RegionCommand::Fetch;
        if wants_keys && !requests.connections.is_node(caller.conn) {
            return Err(Refusal::constant(ErrorCode::AccessDenied, SECRETS_DENIED));
        }
        let (lead, behind) = self.leads_system(groups, requests)?;
        if let Some(behind) = behind {
            return Ok(Outcome::Wait(Wait::Chosen(behind), None));
        }
        lead.change_pairings(command)?;
        let mut pairings = match self.leads_system(groups, requests)? {
            (_, Some(behind)) => return Ok(Outcome::Wait(Wait::Chosen(behind), None)),
            (lead, None) => lead.credentials.pairings().clone(),
        };
        if !wants_keys {
            pairings.peers.values_mut().flat_map(|it| &mut it.tls).for_each(|tls| tls.key.clear());
        }
        Ok(requests.answer_admin(caller, &AdminAnswer::Regions(Box::new(pairings))))
    }
}

pub(super) fn replica_change(
    lead: &SystemState,
    action: &ArchivedReplicaAction,
    region: &str,
    settings: &[u8],
) -> Result<ReplicaChange, Refusal> {
    let region = region.to_owned();
    Ok(match action {
        ArchivedReplicaAction::Add => {
            ReplicaChange::Add { own: lead.credentials.name_for(&region)?.to_owned(), region }
        }
        ArchivedReplicaAction::Remove if settings == ReplicaAction::NEVER_GIVE_UP => {
            ReplicaChange::Drain(region)
        }
        ArchivedReplicaAction::Remove => ReplicaChange::Remove(region),
        ArchivedReplicaAction::Verify => ReplicaChange::Verify(region),
        ArchivedReplicaAction::Repair => ReplicaChange::Repair(match region.as_str() {
            "" => Missing::Report,
            ReplicaAction::ANY_REGION => Missing::Restore,
            _ => Missing::Trust(region),
        }),
        ArchivedReplicaAction::ShareDefinition => ReplicaChange::ShareDefinition,
    })
}
