//! UpdateTable's `ReplicaUpdates`, and the `Replicas` of a table's description.

use forebay_core::global::Replicas;
use forebay_core::message::{ConfigureTableRequest, ConfigureTarget, ReplicaAction};
use serde_json::{Value, json};

use super::table_description::{Table, describe_request};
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
}

/// Reads an UpdateTable that has `ReplicaUpdates`.
pub(super) fn parse(name: String, params: &mut Params<'_>) -> Parsed {
    let updates = params.objects("ReplicaUpdates", 1..=usize::MAX, read_element)?;
    params.check_constraints()?;
    params.reject_unread().map_err(|_| {
        Error::invalid_parameter("Replica modification must be the only operation in the request")
    })?;
    let updates: Vec<_> = updates.into_iter().flatten().flatten().collect();
    let Ok([(action, region)]) = <[_; 1]>::try_from(updates) else {
        return Err(Error::invalid_parameter(
            "ReplicaUpdates must have exactly one Create or Delete",
        ));
    };
    Ok(Box::new(UpdateReplica { name, action, region, is_sent: false }))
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
    fn resources(&self) -> &[String] {
        std::slice::from_ref(&self.name)
    }

    fn start(&mut self, _: &Context) -> Result<Next> {
        Ok(describe_request(&self.name))
    }

    fn reply(&mut self, context: &Context, _: usize, reply: &NativeReply) -> Result<Next> {
        let (table, region) = (Table::from_reply(reply, &self.name)?, &self.region);
        if std::mem::replace(&mut self.is_sent, true) {
            return Ok(Next::json(&json!({ "TableDescription": table.to_json(context) })));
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
            settings: &[],
            enforce_capacity: false,
        })))
    }
}

/// Adds the replicas in other regions to a `TableDescription`.
pub(super) fn describe(replicas: &Replicas, description: &mut Value) {
    let peers = replicas.regions.peers().map(|(region, member)| {
        let status = if replicas.is_filled(member) { "ACTIVE" } else { "CREATING" };
        let mut replica = json!({ "RegionName": region, "ReplicaStatus": status });
        if let Some(refusal) = replicas.peers.get(region).and_then(|it| it.refusal.as_ref()) {
            replica["ReplicaStatusDescription"] = json!(refusal);
        }
        replica
    });
    if replicas.regions.has_peers() {
        description["GlobalTableVersion"] = json!("2019.11.21");
        description["Replicas"] = peers.collect();
    }
}
