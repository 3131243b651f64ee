//! The regions in a global table's ARNs. A request may name any replica's, whichever region it is signed for. But an
//! operation on the table itself rejects another replica's, because it would change or describe the replica here.

use super::names::table_arn;
use super::needs::{Asked, Asker};
use super::table_description::{Table, describe_request};
use super::{Context, Next, Operation};
use crate::auth::Right;
use crate::error::{Error, Exception, Result};
use crate::json::NamedArn;
use crate::native::NativeReply;

impl Table {
    /// The region of this replica, if the table has or had another one in `region`.
    fn region_beside(&self, region: &str) -> Option<&str> {
        let regions = &self.settings.feature_state.replicas.as_ref()?.regions;
        (regions.region != region && regions.members.contains_key(region))
            .then_some(&regions.region)
    }

    /// It has the request's region, unless that would make it another replica's ARN.
    pub(super) fn arn(&self, context: &Context) -> String {
        table_arn(
            self.region_beside(context.region()).unwrap_or(context.region()),
            &self.record.name,
        )
    }
}

/// Checks an ARN whose region is not the request's, given the reply to a [`describe_request`] for its table.
pub(crate) fn check_foreign_arn(arn: &NamedArn, refusal: Error, reply: &NativeReply) -> Result<()> {
    let replicas = match Table::from_reply(reply, &arn.table) {
        Ok(table) => table.settings.feature_state.replicas,
        Err(error) if error.exception == Exception::ResourceNotFound => None,
        Err(error) => return Err(error),
    };
    let regions = replicas.map(|it| it.regions);
    match regions.is_some_and(|it| it.region == arn.region || it.members.contains_key(&arn.region))
    {
        true => Ok(()),
        false => Err(refusal),
    }
}

#[derive(Debug)]
struct Checked {
    /// The ARN's table and region, until they are checked.
    arn: Option<(String, String)>,
    operation: Box<dyn Operation>,
}

/// Operations on items, restores and exports stay unchecked: all replicas have the same items.
pub(super) fn check(
    operation: Box<dyn Operation>,
    right: Option<Right>,
    arn: Option<&NamedArn>,
) -> Box<dyn Operation> {
    let is_on_table = matches!(right, Some(Right::Admin | Right::Describe))
        && operation.table_names().is_empty()
        && operation.copied_table().is_none();
    let arn = arn.filter(|_| is_on_table).map(|it| (it.table.clone(), it.region.clone()));
    if arn.is_some() { Box::new(Checked { arn, operation }) } else { operation }
}

impl Operation for Checked {
    fn ask(&self, asker: &Asker<'_>) -> Asked {
        self.operation.ask(asker)
    }

    fn resources(&self) -> &[String] {
        self.operation.resources()
    }

    fn needed_rights(&self, right: Right) -> Vec<(Right, &String)> {
        self.operation.needed_rights(right)
    }

    fn start(&mut self, context: &Context) -> Result<Next> {
        match &self.arn {
            Some((table, _)) => Ok(describe_request(table)),
            None => self.operation.start(context),
        }
    }

    fn reply(&mut self, context: &Context, index: usize, reply: &NativeReply) -> Result<Next> {
        let Some((name, region)) = self.arn.take() else {
            return self.operation.reply(context, index, reply);
        };
        match Table::from_reply(reply, &name) {
            Ok(ref table) if let Some(own) = table.region_beside(&region) => {
                Err(Error::validation(format!(
                    "The ARN names the replica of {name} in {region}, but this endpoint serves {own}. Send the request to \
                 the endpoint of {region}"
                )))
            }
            Err(error) if error.exception != Exception::ResourceNotFound => Err(error),
            _ => self.operation.start(context),
        }
    }
}
