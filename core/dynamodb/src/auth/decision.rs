//! The decision on one action: a Deny anywhere wins; otherwise a right or an Allow is needed, within the session's
//! policies.

use core::net::IpAddr;
use std::collections::BTreeMap;
use std::sync::Arc;

use forebay_core::calendar;
use forebay_policy::{ACCOUNT, Action, Effect, Facts, Key, Policy, Question, Values, Who};

use super::directory::{Resources, StreamId, Tags};
use super::session::{Claims, Source};
use super::{Directory, Grants, KeyInfo, RetryIds, Rights};
use crate::http::Request;

/// The table whose items a trigger copies into `table`, if that has the default name of a failure table.
pub(crate) fn source_of_failures(table: &str) -> Option<&str> {
    table.strip_suffix(".trigger-failures")
}

/// Policies with their names.
type Policies = Vec<(String, Arc<Policy>)>;

/// An access key or a session, with everything that a decision needs.
#[derive(Debug)]
pub(crate) struct Principal {
    /// The id of the key, or of the session's role.
    pub(crate) id: String,
    /// The key's name, or `ROLE/SESSION`, for the audit log.
    pub(crate) name: String,
    /// The ARN of the user or role.
    pub(crate) arn: String,
    /// The ARN of the user or session.
    pub(crate) caller_arn: String,
    pub(crate) user_id: String,
    /// What a write and its retries have in common, even across a refresh of their credentials. A
    /// transaction's token binds only this scope (**Rule (tokens)**).
    pub(crate) retry_scope: String,
    pub(crate) retry_ids: RetryIds,
    pub(crate) rights: Rights,
    pub(crate) policies: Policies,
    /// With the keys in lower case.
    pub(crate) tags: BTreeMap<String, String>,
    /// A session's claims, and the session policies that limit it.
    pub(crate) session: Option<Box<(Claims, Policies)>>,
}

impl Principal {
    /// Whether the principal is a key that has rights, and nothing else.
    pub(crate) fn is_plain(&self) -> bool {
        self.policies.is_empty() && self.session.is_none() && self.may_list()
    }

    /// Whether the principal needs no Allow for the operations that name no table, such as ListTables.
    pub(crate) fn may_list(&self) -> bool {
        self.rights != Rights::default()
    }
}

/// The verified sender of a request.
#[derive(Clone, Debug)]
pub struct Caller<'a> {
    pub(crate) principal: Arc<Principal>,
    resources: Option<&'a Arc<Resources>>,
}

/// A key without policies, in a cluster without policies.
impl From<&KeyInfo> for Caller<'_> {
    fn from(key: &KeyInfo) -> Self {
        Caller::owned(Directory::default().user(key, &Grants::default()), None)
    }
}

impl<'a> Caller<'a> {
    pub(super) fn new(principal: Arc<Principal>, resources: &'a Arc<Resources>) -> Self {
        Caller { principal, resources: Some(resources) }
    }

    pub(crate) fn owned(principal: Principal, resources: Option<&'a Arc<Resources>>) -> Self {
        Caller { principal: Arc::new(principal), resources }
    }

    /// The key's name, or `ROLE/SESSION`.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.principal.name
    }

    /// Makes a deleted table's last policy and tags apply, if the request is for one of its streams.
    pub(crate) fn read_stream(&mut self, table: &str, stream: StreamId<'_>) {
        self.resources = self.resources.map(|it| it.of_deleted(table, stream).unwrap_or(it));
    }

    /// Whether the table or its streams have a policy, or the [source](source_of_failures) of its items has.
    pub(crate) fn has_resource_policy(&self, table: &str) -> bool {
        let has = |table: &str| self.resources.is_some_and(|it| it.policies.contains_key(table));
        has(table) || source_of_failures(table).is_some_and(has)
    }

    pub(crate) fn authority(&self, origin: Origin) -> Authority {
        Authority {
            principal: Arc::clone(&self.principal),
            resources: self.resources.cloned(),
            described: Vec::new(),
            origin,
        }
    }
}

/// Where and when a request has arrived.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Origin {
    pub(crate) address: Option<IpAddr>,
    pub(crate) is_https: bool,
    pub(crate) unix_seconds: u64,
    pub(crate) is_dev: bool,
}

impl Origin {
    pub(crate) fn of(request: &Request, unix_seconds: u64) -> Origin {
        Origin { address: request.source, is_https: request.is_https, unix_seconds, is_dev: false }
    }

    /// The same in `dev`, whose ring does not learn the addresses of its local clients.
    pub(crate) fn of_dev(request: &Request) -> Origin {
        let address = request.source.or(Some(core::net::Ipv4Addr::LOCALHOST.into()));
        Origin { address, is_dev: true, ..Origin::of(request, request.unix_seconds) }
    }
}

impl Facts for Origin {
    fn get(&self, key: &Key) -> Values<'_> {
        Values::One(match key {
            // An unknown address must not escape a Deny.
            Key::SourceIp => match self.address {
                Some(address) => address.to_canonical().to_string().into(),
                None => return Values::Unbounded,
            },
            Key::SecureTransport => if self.is_https { "true" } else { "false" }.into(),
            Key::CurrentTime => calendar::utc(self.unix_seconds).into(),
            Key::EpochTime => self.unix_seconds.to_string().into(),
            _ => return Values::Absent,
        })
    }
}

/// The policies that decide on one request, as they were when it arrived.
#[derive(Debug)]
pub(crate) struct Authority {
    pub(crate) principal: Arc<Principal>,
    resources: Option<Arc<Resources>>,
    /// The tables that the call has had to look up, each with its tags, or with None if it does not exist.
    pub(crate) described: Vec<(String, Option<Tags>)>,
    pub(crate) origin: Origin,
}

/// The keys that describe the sender.
impl Facts for Authority {
    fn get(&self, key: &Key) -> Values<'_> {
        let principal = &*self.principal;
        let claims = principal.session.as_ref().map(|it| &it.0);
        match (key, claims.map(|it| &it.source)) {
            (Key::PrincipalArn, _) => Some(&*principal.arn).into(),
            (Key::PrincipalType, None) => Some("User").into(),
            (Key::PrincipalType, Some(_)) => Some("AssumedRole").into(),
            (Key::PrincipalTag(name), _) => principal.tags.get(name).map(String::as_str).into(),
            (Key::UserName, None) => Some(&*principal.name).into(),
            (Key::UserId, _) => Some(&*principal.user_id).into(),
            (Key::TokenIssueTime, _) => {
                claims.map_or(Values::Absent, |it| Values::One(calendar::utc(it.issued).into()))
            }
            (Key::FederatedProvider, Some(Source::Web { issuer, .. })) => {
                Values::One(format!("arn:aws:iam::{ACCOUNT}:oidc-provider/{issuer}").into())
            }
            (_, Some(source @ Source::Web { .. })) if let Some(claim) = source.claim(key) => {
                Some(claim).into()
            }
            _ => self.origin.get(key),
        }
    }
}

impl Source {
    /// The value of `ISSUER:sub` or `ISSUER:aud`, if `key` is one of these for the session's issuer.
    pub(crate) fn claim(&self, key: &Key) -> Option<&str> {
        match (self, key) {
            (Source::Web { issuer, subject, .. }, Key::Subject(of)) if of == issuer => {
                Some(subject)
            }
            (Source::Web { issuer, audience, .. }, Key::Audience(of)) if of == issuer => {
                Some(audience)
            }
            _ => None,
        }
    }
}

/// Why a request is denied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reason {
    /// A policy of this kind has a Deny.
    Explicit(&'static str),
    /// No policy of this kind has an Allow.
    Implicit(&'static str),
}

impl Reason {
    pub(crate) const NO_ALLOW: Reason = Reason::Implicit("identity-based");

    /// AWS's message.
    pub(crate) fn message(
        self,
        caller_arn: &str,
        action: impl std::fmt::Display,
        arn: &str,
    ) -> String {
        let cause = self.cause(&action);
        format!(
            "User: {caller_arn} is not authorized to perform: {action} on resource: {arn} {cause}"
        )
    }

    pub(super) fn cause(self, action: impl std::fmt::Display) -> String {
        match self {
            Reason::Explicit(kind) => format!("with an explicit deny in {kind} policy"),
            Reason::Implicit(kind) => {
                format!("because no {kind} policy allows the {action} action")
            }
        }
    }
}

impl Authority {
    pub(crate) fn question<'a>(
        &'a self,
        action: Action,
        resource: &'a str,
        facts: &'a dyn Facts,
    ) -> Question<'a> {
        Question { who: Who::Signer(&self.principal.id), action, resource, facts }
    }

    /// The tags of the table with this name, if the router knows them. `Some(None)` means that no such table exists.
    pub(crate) fn tags(&self, table: &str) -> Option<Option<&Tags>> {
        let described = self.described.iter().find(|it| it.0 == table).map(|it| it.1.as_ref());
        // `dev` looks the tags up for each call, so that a test sees a change at once.
        let resources = self.resources.as_ref().filter(|_| !self.origin.is_dev);
        described.or_else(|| Some(Some(&**resources?.tags.get(table)?)))
    }

    /// The policy of the table or streams that the question is about. `table` is the name in the cluster, which has a
    /// prefix if `dev` separates its callers' tables.
    pub(super) fn resource_policy(&self, table: &str, question: &Question<'_>) -> Option<&Policy> {
        let resources = Some(&self.resources.as_ref()?.policies).filter(|it| !it.is_empty())?;
        let is_stream = question.resource.split('/').nth(2) == Some("stream");
        resources.get(table)?[usize::from(is_stream)].as_deref()
    }

    /// Decides on an action of DynamoDB. `has_right` says whether the key's rights suffice for it.
    pub(crate) fn decide(
        &self,
        table: &str,
        question: &Question<'_>,
        has_right: bool,
    ) -> Result<(), Reason> {
        use Action::*;
        let effect =
            self.resource_policy(table, question).map_or(Effect::Silent, |it| it.effect(question));
        // As in DynamoDB, a table's policy grants no access to its backups, and creates no tables.
        let cannot_grant = matches!(
            question.action,
            CreateTable
                | ImportTable
                | RestoreTableFromBackup
                | RestoreTableToPointInTime
                | ListBackups
                | DescribeBackup
                | DeleteBackup
                | DescribeExport
                | DescribeImport
        );
        self.combine(
            question,
            has_right || effect == Effect::Allow && !cannot_grant,
            effect == Effect::Deny,
        )
    }

    /// Combines the principal's own policies with what the rights and the resource's policy say.
    pub(crate) fn combine(
        &self,
        question: &Question<'_>,
        is_granted: bool,
        is_denied: bool,
    ) -> Result<(), Reason> {
        let effect = |policies: &Policies| policies.iter().map(|it| it.1.effect(question)).max();
        let own = effect(&self.principal.policies).unwrap_or(Effect::Silent);
        let session =
            self.principal.session.as_ref().and_then(|it| effect(&it.1)).unwrap_or(Effect::Allow);
        match (own, session) {
            (Effect::Deny, _) => Err(Reason::Explicit("an identity-based")),
            _ if is_denied => Err(Reason::Explicit("a resource-based")),
            (_, Effect::Deny) => Err(Reason::Explicit("a session")),
            _ if own != Effect::Allow && !is_granted => Err(Reason::NO_ALLOW),
            (_, Effect::Allow) => Ok(()),
            _ => Err(Reason::Implicit("session")),
        }
    }
}
