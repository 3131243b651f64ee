//! UpdateTable's `ReplicaUpdates`, and the `Replicas` of a table's description.

use forebay_core::global::Replicas;
use forebay_core::message::{ConfigureTableRequest, ConfigureTarget, ReplicaAction};
use forebay_policy::Action;
use serde_json::{Value, json};

use super::needs::{Asked, Asker, Need};
use super::table_description::{Table, describe_request};
use super::table_reader::Settling;
use super::{Context, Next, Operation, Parsed};
use crate::error::{Error, Result};
use crate::json::Params;
use crate::native::{NativeReply, NativeRequest};

#[derive(Debug)]
struct UpdateReplica {
    name: String,
    action: ReplicaAction,
    region: String,
    is_sent: bool,
    /// A replica without a backlog is gone when the response arrives.
    settling: Option<Settling>,
}

/// Reads an UpdateTable that has `ReplicaUpdates`.
pub(super) fn parse(name: String, params: &mut Params<'_>) -> Parsed {
    let updates = params.objects("ReplicaUpdates", 1..=usize::MAX, read_element)?;
    params.check_constraints()?;
    params.reject_unread().map_err(|error| match params.peek("MultiRegionConsistency") {
        Some(_) => error,
        None => Error::invalid_parameter(
            "Replica modification must be the only operation in the request",
        ),
    })?;
    let updates: Vec<_> = updates.into_iter().flatten().flatten().collect();
    let Ok([(action, region)]) = <[_; 1]>::try_from(updates) else {
        return Err(Error::invalid_parameter(
            "ReplicaUpdates must have exactly one Create or Delete",
        ));
    };
    Ok(Box::new(UpdateReplica { name, action, region, is_sent: false, settling: None }))
}

fn read_element(element: &mut Params<'_>) -> Result<Vec<(ReplicaAction, String)>> {
    let mut updates = Vec::new();
    for (member, action) in [("Create", ReplicaAction::Add), ("Delete", ReplicaAction::Remove)] {
        let Some(params) = &mut element.object(member)? else { continue };
        let region = params.require("RegionName").text("RegionName")?;
        updates.push((action, region.unwrap_or_default().into_owned()));
        params.reject_unread()?;
    }
    Ok(updates)
}

impl Operation for UpdateReplica {
    fn ask(&self, asker: &Asker<'_>) -> Asked {
        let is_added = matches!(self.action, ReplicaAction::Add);
        let action = if is_added { Action::CreateTableReplica } else { Action::DeleteTableReplica };
        asker.ask_for_tables(self, |need| need)?;
        asker.ask_for_tables(self, |need| Need { action, ..need })
    }

    fn resources(&self) -> &[String] {
        std::slice::from_ref(&self.name)
    }

    fn start(&mut self, _: &Context) -> Result<Next> {
        Ok(describe_request(&self.name))
    }

    fn reply(&mut self, context: &Context, _: usize, reply: &NativeReply) -> Result<Next> {
        let described =
            |table: Table| Next::json(&json!({ "TableDescription": table.to_json(context) }));
        if let Some(settling) = &mut self.settling {
            return Ok(settling.reply(reply).unwrap_or_else(|| described(settling.table())));
        }
        let (table, region) = (Table::from_reply(reply, &self.name)?, &self.region);
        if std::mem::replace(&mut self.is_sent, true) {
            if self.action == ReplicaAction::Add {
                return Ok(described(table));
            }
            self.settling = Some(Settling::new(table));
            return self.start(context);
        }
        let regions = table.settings.feature_state.replicas.as_ref().map(|it| &it.regions);
        let exists = regions.is_some_and(|it| {
            it.peers().any(|(peer, _)| peer == region) || it.has_peers() && it.region == *region
        });
        if exists == (self.action == ReplicaAction::Add) {
            let problem = if exists { "already has a" } else { "has no" };
            return Err(Error::validation(format!(
                "Table {} {problem} replica in {region}",
                self.name
            )));
        }
        Ok(Next::send(NativeRequest::new(&ConfigureTableRequest {
            table: ConfigureTarget::Replica {
                action: self.action,
                region,
                table: table.record.id.0,
            },
            settings: if exists { ReplicaAction::NEVER_GIVE_UP } else { &[] },
            enforce_capacity: false,
        })))
    }
}

/// Adds the replicas in other regions to a `TableDescription`.
pub(super) fn describe(replicas: &Replicas, table: &str, description: &mut Value) {
    let peers = replicas.regions.peers().map(|(region, member)| {
        let status = match replicas.is_filled(member) {
            _ if replicas.is_leaving(member) => "DELETING",
            false => "CREATING",
            true if replicas.is_resyncing(region) => "UPDATING",
            true => "ACTIVE",
        };
        let arn = super::names::table_arn(region, table);
        let mut replica =
            json!({ "RegionName": region, "ReplicaArn": arn, "ReplicaStatus": status });
        let peer = replicas.peers.get(region).cloned().unwrap_or_default();
        let differences = Some(peer.differing_parts.join(", ")).filter(|it| !it.is_empty());
        if let Some(words) = peer.refusal.or(differences.map(|it| format!("differs in {it}"))) {
            replica["ReplicaStatusDescription"] = json!(words);
        }
        replica
    });
    if replicas.regions.has_peers() {
        description["GlobalTableVersion"] = json!("2019.11.21");
        description["Replicas"] = peers.collect();
    }
}
