//! PutResourcePolicy, GetResourcePolicy and DeleteResourcePolicy. The system group's leader has the policies.

use forebay_core::message::{AdminRequest, ArchivedAdminReply, Kind};
use forebay_policy::{Action, Effect, Policy};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::needs::{Asked, Asker, Need, Objection};
use super::policy_document::{normalized, parse_policy};
use super::tags::Target;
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
    let (reply, _) = reply.read::<ArchivedAdminReply<'_>>(Kind::AdminReply, String::new)?;
    Err(match serde_json::from_slice(&reply.answer).map_err(|_| unreadable())? {
        Answer::Access(AccessAnswer::ResourcePolicy(policy)) => return Ok(policy),
        Answer::Access(AccessAnswer::OtherRevision) => not_found(table),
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

fn not_found(detail: &str) -> Error {
    let message = format!("Resource-based policy not found for the provided ResourceArn: {detail}");
    Error::new(Exception::PolicyNotFound, message)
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
    arn: String,
    /// The policy has another revision than the expected one, and is being read for the error's message.
    has_conflict: bool,
}

pub(super) fn get(params: &mut Params<'_>) -> Parsed {
    Ok(Box::new(finish(params, Verb::Get, None)?))
}

pub(super) fn delete(params: &mut Params<'_>) -> Parsed {
    let expected = expected(params)?;
    Ok(Box::new(finish(params, Verb::Delete(None), expected)?))
}

pub(super) fn put(params: &mut Params<'_>) -> Parsed {
    let text = params.require("Policy").text("Policy")?.unwrap_or_default().into_owned();
    let is_confirmed = params.get("ConfirmRemoveSelfResourceAccess")?.unwrap_or(false);
    let expected = expected(params)?;
    let call = finish(params, Verb::Get, expected)?;
    let policy = Some(parse_policy(&text, call.resource.is_stream)?).filter(|_| !is_confirmed);
    // Putting what GetResourcePolicy has returned then makes no new revision.
    Ok(Box::new(PolicyCall { verb: Verb::Put(normalized(text), policy), ..call }))
}

fn expected(params: &mut Params<'_>) -> Result<Option<String>> {
    Ok(params.sized_text("ExpectedRevisionId", 1..=255)?.map(|it| it.into_owned()))
}

fn finish(params: &mut Params<'_>, verb: Verb, expected: Option<String>) -> Result<PolicyCall> {
    let Target { arn, table, stream } = Target::finish(params, |arn| {
        let problem = if arn.starts_with("arn:") {
            "Invalid resource Arn"
        } else {
            "ARNs must start with 'arn:'"
        };
        Error::invalid_parameter(format_args!("{problem}: {arn}"))
    })?;
    let resource = Resource { table, is_stream: stream.is_some() };
    Ok(PolicyCall { resource, verb, expected, arn, has_conflict: false })
}

impl PolicyCall {
    /// The error for a policy that has the revision `found`, or is absent, against the request's expectation.
    fn unexpected(&self, found: Option<u64>) -> Error {
        let Some(expected) = &self.expected else { return not_found(&self.arn) };
        let table = &self.resource.table;
        let state = found.map_or_else(
            || format!("table {table} has no associated policy"),
            |it| format!("the policy associated to target table {table} has revision id {it}"),
        );
        not_found(&format!("Requested update for policy with revision id {expected}, but {state}."))
    }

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
        let policy = match stored(reply, &self.resource.table) {
            Err(error) if error.exception == Exception::PolicyNotFound && !self.has_conflict => {
                self.has_conflict = true;
                return Ok(send(AccessCommand::GetResourcePolicy(self.resource.clone())));
            }
            policy => policy?,
        };
        let revision = policy.as_ref().map(|it| it.1);
        let found = revision.map_or("NO_POLICY".to_owned(), |it| it.to_string());
        let is_expected = self.expected.as_ref().is_none_or(|it| *it == found);
        Ok(Next::json(&match (&self.verb, policy) {
            _ if self.has_conflict => return Err(self.unexpected(revision)),
            (Verb::Get, Some((text, revision))) => {
                json!({ "Policy": normalized(text), "RevisionId": revision.to_string() })
            }
            (Verb::Put(..), Some((_, revision))) | (&Verb::Delete(Some(revision)), _) => {
                json!({ "RevisionId": revision.to_string() })
            }
            (Verb::Delete(None), Some((_, revision_id))) if is_expected => {
                self.verb = Verb::Delete(Some(revision_id));
                let resource = self.resource.clone();
                return Ok(send(AccessCommand::DeleteResourcePolicy { resource, revision_id }));
            }
            (Verb::Delete(None), None) if is_expected => json!({}),
            _ => return Err(self.unexpected(revision)),
        }))
    }
}
