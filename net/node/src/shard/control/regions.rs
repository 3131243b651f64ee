//! Handlers for pairings and for users' changes of replicas, on the shard that leads the system group.

use forebay_core::global::{Missing, ReplicaChange};
use forebay_core::message::{ArchivedReplicaAction, ReplicaAction};

use super::System;
use crate::admin::{AdminAnswer, Pairing, Pairings, RegionCommand};
use crate::cluster::SystemState;
use crate::refusal::Refusal;
use crate::shard::Caller;
use crate::shard::groups::Groups;
use crate::shard::request::Requests;
use crate::shard::request::dispatch::Outcome;

impl System {
    /// Responds only with what is chosen. The request runs again when it is, and then changes nothing.
    pub(super) fn region_command(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        caller: Caller,
        command: RegionCommand,
    ) -> Result<Outcome, Refusal> {
        let lead = once_chosen!(self.serve(groups, requests));
        let SystemState { credentials, context, archiving, catalog, .. } = lead;
        credentials.change_pairings(context, archiving, catalog, command.clone())?;
        let mut pairings =
            once_chosen!(self.serve(groups, requests)).credentials.pairings().clone();
        if let RegionCommand::Issued(region) = command {
            let issued = pairings.peers.remove(&region).and_then(|it| it.issued);
            pairings = Pairings {
                peers: [(region, Pairing { issued, ..Pairing::default() })].into(),
                ..Pairings::default()
            };
        } else if command != RegionCommand::Fetch {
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
        // **Rule (giving up data takes its own flag).**
        ArchivedReplicaAction::Remove => match settings {
            ReplicaAction::GIVE_UP => ReplicaChange::Remove(region),
            ReplicaAction::RELEASE => ReplicaChange::Release,
            _ => ReplicaChange::Drain(region),
        },
        ArchivedReplicaAction::Verify => ReplicaChange::Verify(region),
        ArchivedReplicaAction::Repair => ReplicaChange::Repair(match region.as_str() {
            "" => Missing::Report,
            ReplicaAction::ANY_REGION => Missing::Restore,
            _ => Missing::Trust(region),
        }),
        ArchivedReplicaAction::ShareDefinition => ReplicaChange::ShareDefinition,
    })
}
