//! PutResourcePolicy, GetResourcePolicy and DeleteResourcePolicy. The system group's leader has the policies.

use forebay_core::message::{AdminRequest, ArchivedAdminReply, ErrorCode, Kind};
use forebay_policy::{Action, Effect, Policy};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::needs::{Asked, Asker, Need, Objection};
use super::tags::finish_with_resource;
use super::{Context, Next, Operation, Parsed};
use crate::auth::{AccessAnswer, AccessCommand, Resource, Right};
use crate::error::{Error, Exception, Result, capitalized};
use crate::json::Params;
use crate::native::{NativeReply, NativeRequest, unreadable};

/// The rights that setting or removing a policy needs, because a policy can grant each of them.
pub(super) const ALL_RIGHTS: [Right; 3] = [Right::Admin, Right::Read, Right::Write];

/// The variant of the admin protocol's commands that carries these calls.
#[derive(Serialize)]
struct Command {
    access: AccessCommand,
}

/// The variants of the admin protocol's responses to them.
#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Answer {
    Access(AccessAnswer),
    Refused(String),
}

pub(super) fn send(access: AccessCommand) -> Next {
    let command = serde_json::to_vec(&Command { access }).expect("plain data serializes");
    Next::send(NativeRequest::new(&AdminRequest { command: &command }))
}

/// The policy and its revision, after a command about `table`.
pub(super) fn stored(reply: &NativeReply, table: &str) -> Result<Option<(String, u64)>> {
    if reply.error_code() == Some(ErrorCode::InvalidRequest) {
        return Err(Error::validation(
            "Resource policies require cluster version 17; upgrade the cluster's nodes",
        ));
    }
    let (reply, _) = reply.read::<ArchivedAdminReply<'_>>(Kind::AdminReply, String::new)?;
    Err(match serde_json::from_slice(&reply.answer).map_err(|_| unreadable())? {
        Answer::Access(AccessAnswer::ResourcePolicy(policy)) => return Ok(policy),
        Answer::Access(AccessAnswer::OtherRevision) => not_found(),
        Answer::Access(AccessAnswer::NoTable) => Error::new(
            Exception::ResourceNotFound,
            format!("Requested resource not found: Table: {table} not found"),
        ),
        Answer::Access(AccessAnswer::TableExists) => {
            Error::new(Exception::ResourceInUse, format!("Table already exists: {table}"))
        }
        Answer::Access(_) => unreadable(),
        Answer::Refused(problem) => Error::validation(capitalized(problem)),
    })
}

fn not_found() -> Error {
    Error::new(
        Exception::PolicyNotFound,
        "Resource-based policy not found for the provided ResourceArn",
    )
}

pub(super) fn parse_policy(text: &str) -> Result<Policy> {
    let parsed = Policy::parse(text, forebay_policy::Kind::Resource);
    parsed.map_err(|invalid| {
        Error::invalid_parameter(format_args!("Invalid policy document: {invalid}"))
    })
}

#[derive(Debug)]
enum Verb {
    Get,
    /// With the parsed policy, unless the caller has confirmed that it may lose its own access.
    Put(String, Option<Policy>),
    /// With the revision that is being deleted, once that is known.
    Delete(Option<u64>),
}

#[derive(Debug)]
struct PolicyCall {
    resource: Resource,
    verb: Verb,
    expected: Option<String>,
    /// Whether the table was found in a cluster that is too old for policies.
    is_absent: bool,
}

pub(super) fn get(params: &mut Params<'_>) -> Parsed {
    let resource = finish(params)?;
    Ok(Box::new(PolicyCall { resource, verb: Verb::Get, expected: None, is_absent: false }))
}

pub(super) fn delete(params: &mut Params<'_>) -> Parsed {
    let (expected, resource) = (expected(params)?, finish(params)?);
    Ok(Box::new(PolicyCall { resource, verb: Verb::Delete(None), expected, is_absent: false }))
}

pub(super) fn put(params: &mut Params<'_>) -> Parsed {
    let text = params.require("Policy").text("Policy")?.unwrap_or_default().into_owned();
    let is_confirmed = params.get("ConfirmRemoveSelfResourceAccess")?.unwrap_or(false);
    let (expected, resource) = (expected(params)?, finish(params)?);
    let policy = Some(parse_policy(&text)?).filter(|_| !is_confirmed);
    Ok(Box::new(PolicyCall { resource, verb: Verb::Put(text, policy), expected, is_absent: false }))
}

fn expected(params: &mut Params<'_>) -> Result<Option<String>> {
    Ok(params.sized_text("ExpectedRevisionId", 1..=255)?.map(|it| it.into_owned()))
}

fn finish(params: &mut Params<'_>) -> Result<Resource> {
    let arn = params.peek("ResourceArn").and_then(|it| crate::json::parse::<String>(it).ok());
    let table =
        finish_with_resource(params, |path| path.split_once("/stream/").map_or(path, |it| it.0))?;
    Ok(Resource { table, is_stream: arn.is_some_and(|it| it.contains("/stream/")) })
}

impl PolicyCall {
    /// DynamoDB's check that the caller can still change the policy afterwards.
    fn check_own_access(&self, asker: &Asker<'_>, need: &Need<'_>) -> Asked {
        let Verb::Put(_, Some(policy)) = &self.verb else { return Ok(()) };
        let (mut policy, authority, resource) =
            (policy.clone(), asker.authority, asker.resource(need));
        let principal = &authority.principal;
        policy.bind(|name| {
            principal.arn.ends_with(&format!(":{name}")).then(|| principal.id.clone())
        });
        if policy.effect(&authority.question(Action::PutResourcePolicy, &resource, authority))
            != Effect::Deny
        {
            return Ok(());
        }
        let message = "The new resource policy will not allow you to update the resource policy in the future. Set \
                       ConfirmRemoveSelfResourceAccess to store it anyway";
        Err(Box::new(Objection::Denied(
            Error::new(Exception::AccessDenied, message),
            need.table.to_owned(),
        )))
    }
}

impl Operation for PolicyCall {
    fn resources(&self) -> &[String] {
        std::slice::from_ref(&self.resource.table)
    }

    fn needed_rights(&self, right: Right) -> Vec<(Right, &String)> {
        let rights = if matches!(self.verb, Verb::Get) { &[right][..] } else { &ALL_RIGHTS };
        rights.iter().map(|right| (*right, &self.resource.table)).collect()
    }

    fn ask(&self, asker: &Asker<'_>) -> Asked {
        let part = self.resource.is_stream.then_some(("stream", "*"));
        let need = |right| Need { part, ..Need::new(asker.action(), right, &self.resource.table) };
        self.needed_rights(Right::Describe)
            .iter()
            .try_for_each(|(right, _)| asker.ask(&need(*right)))?;
        self.check_own_access(asker, &need(Right::Admin))
    }

    fn start(&mut self, _: &Context) -> Result<Next> {
        let (resource, expected) = (self.resource.clone(), self.expected.clone());
        Ok(send(match &self.verb {
            Verb::Put(text, _) => AccessCommand::PutResourcePolicy {
                resource,
                text: text.clone(),
                expected,
                is_new: false,
            },
            Verb::Get | Verb::Delete(_) => AccessCommand::GetResourcePolicy(resource),
        }))
    }

    fn reply(&mut self, _: &Context, _: usize, reply: &NativeReply) -> Result<Next> {
        let table = &self.resource.table;
        // Tools read every table's policy, also while the leader still runs a release without policies.
        if reply.error_code() == Some(ErrorCode::InvalidRequest)
            && !matches!(self.verb, Verb::Put(..))
            && !std::mem::replace(&mut self.is_absent, true)
        {
            return Ok(super::table_description::describe_request(table));
        }
        let policy = match self.is_absent {
            true => super::table_description::Table::from_reply(reply, table).map(|_| None)?,
            false => stored(reply, table)?,
        };
        let is_expected =
            |revision: u64| self.expected.as_ref().is_none_or(|it| *it == revision.to_string());
        Ok(Next::json(&match (&self.verb, policy) {
            (Verb::Get, Some((text, revision))) => {
                json!({ "Policy": text, "RevisionId": revision.to_string() })
            }
            (Verb::Put(..), Some((_, revision))) | (&Verb::Delete(Some(revision)), _) => {
                json!({ "RevisionId": revision.to_string() })
            }
            (Verb::Delete(None), Some((_, revision_id))) if is_expected(revision_id) => {
                self.verb = Verb::Delete(Some(revision_id));
                let resource = self.resource.clone();
                return Ok(send(AccessCommand::DeleteResourcePolicy { resource, revision_id }));
            }
            (Verb::Delete(None), None) if self.expected.is_none() => json!({}),
            _ => return Err(not_found()),
        }))
    }
}
