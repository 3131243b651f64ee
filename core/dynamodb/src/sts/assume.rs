//! AssumeRole and AssumeRoleWithWebIdentity.

use std::borrow::Cow;
use std::collections::BTreeSet;

use forebay_core::calendar;
use forebay_policy::{Action, Effect, Facts, Key, Kind, Policy, Question, Values, Who};

use super::web_identity::Identity;
use super::wire::{Fault, Form, element};
use crate::auth::{
    Authority, Claims, Directory, Document, Grants, Issuer, Origin, Reason, Role,
    SESSION_SECONDS_MAX, Source, check_tag,
};

/// AWS's limits.
const SECONDS_MIN: u64 = 900;
const SECONDS_DEFAULT: u64 = 3600;
const POLICY_BYTES_MAX: usize = 2048;
const POLICY_NAMES_MAX: usize = 10;
const TAGS_MAX: usize = 50;
/// A token must leave space for a request's other headers.
const TOKEN_BYTES_MAX: usize = 8 * 1024;

/// What a router needs to issue a session.
pub(super) struct Issuing<'a> {
    pub(super) directory: &'a Directory,
    pub(super) origin: Origin,
    pub(super) is_dev: bool,
}

/// The parameters of a session.
struct Wanted {
    role_arn: String,
    role: String,
    name: String,
    seconds: u64,
    policy: Option<String>,
    policy_names: Vec<String>,
    tags: Vec<(String, String)>,
    external_id: Option<String>,
}

/// The name in `arn:PARTITION:iam::ACCOUNT:KIND/PATH/NAME`.
fn name_in(arn: &str, kind: &str) -> Result<String, Fault> {
    match arn.splitn(6, ':').collect::<Vec<_>>()[..] {
        ["arn", _, "iam", _, _, path] if path.split_once('/').is_some_and(|it| it.0 == kind) => {
            Ok(path.rsplit('/').next().unwrap_or_default().to_owned())
        }
        _ => Err(Fault::invalid(format!("{arn:.256} is no ARN of a {kind}"))),
    }
}

impl Wanted {
    fn read(
        mut form: Form,
        tags: Vec<(String, String)>,
        external_id: Option<String>,
    ) -> Result<Wanted, Fault> {
        let (role_arn, name) = (form.require("RoleArn")?, form.require("RoleSessionName")?);
        let seconds = form.take("DurationSeconds").map_or(Ok(SECONDS_DEFAULT), |it| it.parse());
        let (policy, arns) = (form.take("Policy"), form.list("PolicyArns", "arn"));
        form.finish()?;
        let Ok(seconds @ SECONDS_MIN..=SESSION_SECONDS_MAX) = seconds else {
            return Err(Fault::invalid(format!(
                "DurationSeconds must be from {SECONDS_MIN} to {SESSION_SECONDS_MAX}"
            )));
        };
        if !(2..=64).contains(&name.len())
            || !name.bytes().all(|it| it.is_ascii_alphanumeric() || b"_+=,.@-".contains(&it))
        {
            return Err(Fault::invalid(
                "RoleSessionName must have 2 to 64 letters, digits and _ + = , . @ -",
            ));
        }
        tags.iter().try_for_each(|(key, value)| check_tag(key, value)).map_err(Fault::invalid)?;
        let distinct = BTreeSet::from_iter(tags.iter().map(|it| it.0.to_lowercase()));
        if distinct.len() < tags.len() || tags.len() > TAGS_MAX || arns.len() > POLICY_NAMES_MAX {
            return Err(Fault::invalid(format!(
                "A session has at most {POLICY_NAMES_MAX} PolicyArns, and {TAGS_MAX} tags whose keys differ in more than case"
            )));
        }
        if policy.as_ref().is_some_and(|it| !(1..=POLICY_BYTES_MAX).contains(&it.len())) {
            return Err(Fault::invalid(format!("Policy must have 1 to {POLICY_BYTES_MAX} bytes")));
        }
        if external_id.as_ref().is_some_and(String::is_empty) {
            return Err(Fault::invalid("ExternalId must not be empty"));
        }
        let policy_names = arns.iter().map(|it| name_in(it, "policy")).collect::<Result<_, _>>()?;
        Ok(Wanted {
            role: name_in(&role_arn, "role")?,
            role_arn,
            name,
            seconds,
            policy,
            policy_names,
            tags,
            external_id,
        })
    }

    /// The actions that the caller needs.
    fn actions(&self, assume: Action) -> impl Iterator<Item = Action> {
        std::iter::once(assume).chain((!self.tags.is_empty()).then_some(Action::TagSession))
    }
}

/// The condition keys of a request for a session.
struct Request<'a> {
    wanted: &'a Wanted,
    /// The role's policies and tags, if it exists.
    grants: Option<&'a Grants>,
    tag_keys: Vec<&'a str>,
    source: &'a Source,
    sender: &'a dyn Facts,
}

impl Facts for Request<'_> {
    fn get(&self, key: &Key) -> Values<'_> {
        match key {
            Key::ExternalId => self.wanted.external_id.as_deref().into(),
            Key::RoleSessionName => Some(&*self.wanted.name).into(),
            Key::TagKeys => Values::Many(&self.tag_keys),
            Key::RequestTag(name) => self
                .wanted
                .tags
                .iter()
                .find(|it| it.0.to_lowercase() == *name)
                .map(|it| &*it.1)
                .into(),
            Key::ResourceTag(name) => {
                let mut tags = self.grants.iter().flat_map(|it| &it.tags);
                tags.find(|it| it.0.to_lowercase() == *name).map(|it| it.1.as_str()).into()
            }
            _ => self.source.claim(key).map_or_else(|| self.sender.get(key), |it| Some(it).into()),
        }
    }
}

impl Issuing<'_> {
    fn request<'a>(
        &'a self,
        wanted: &'a Wanted,
        source: &'a Source,
        sender: &'a dyn Facts,
    ) -> Request<'a> {
        let grants = self.directory.roles.get(&wanted.role).map(|it| &it.1);
        Request {
            wanted,
            grants,
            tag_keys: wanted.tags.iter().map(|it| &*it.0).collect(),
            source,
            sender,
        }
    }

    /// The role and its trust policy. A role that does not exist trusts nobody, so that callers cannot list roles.
    fn role(&self, name: &str) -> (Cow<'_, Role>, Cow<'_, Policy>) {
        match self.directory.roles.get(name) {
            Some((role, _, trust)) => (Cow::Borrowed(role), Cow::Borrowed(trust)),
            None => {
                let (id, name, trust) = (name.to_owned(), name.to_owned(), Document::default());
                (
                    Cow::Owned(Role { id, name, trust, session_seconds_max: SESSION_SECONDS_MAX }),
                    Cow::default(),
                )
            }
        }
    }

    pub(super) fn for_signer(&self, mut form: Form, signer: &Authority) -> Result<String, Fault> {
        let (keys, values) = (form.list("Tags", "Key"), form.list("Tags", "Value"));
        if keys.len() != values.len() {
            return Err(Fault::invalid("Each tag needs a Key and a Value"));
        }
        let external_id = form.take("ExternalId");
        let wanted = Wanted::read(form, keys.into_iter().zip(values).collect(), external_id)?;
        let (principal, (role, trust)) = (&signer.principal, self.role(&wanted.role));
        let parent = principal.session.as_ref().map(|it| &it.0);
        let source =
            parent.map_or_else(|| Source::Key(principal.id.clone()), |it| it.source.clone());
        let (facts, resource) =
            (self.request(&wanted, &source, signer), format!("role/{}", role.name));
        for action in wanted.actions(Action::AssumeRole).filter(|_| !self.is_dev) {
            let question = signer.question(action, &resource, &facts);
            let decision = match trust.effect(&question) {
                Effect::Silent => Err(Reason::Implicit("role trust")),
                effect => {
                    signer.combine(&question, effect == Effect::Allow, effect == Effect::Deny)
                }
            };
            let message =
                |reason: Reason| reason.message(&principal.caller_arn, action, &wanted.role_arn);
            decision.map_err(|reason| Fault::new(403, "AccessDenied", message(reason)))?;
        }
        if parent.is_some() && wanted.seconds > SECONDS_DEFAULT {
            return Err(Fault::invalid(
                "The requested DurationSeconds exceeds the 1 hour session limit for roles assumed by role chaining.",
            ));
        }
        self.issue(&role, wanted, source)
    }

    pub(super) fn for_web_identity(&self, mut form: Form) -> Result<String, Fault> {
        let (token, directory) =
            (form.require("WebIdentityToken")?, Some(self.directory).filter(|_| !self.is_dev));
        // A token file often ends with a line break.
        let identity = Identity::of(token.trim(), directory, self.origin.unix_seconds)?;
        let wanted = Wanted::read(form, identity.tags()?, None)?;
        let ((role, trust), issuer) = (self.role(&wanted.role), Issuer::name_of(&identity.iss));
        let resource = format!("role/{}", role.name);
        let judge = |audience: &str| {
            let source = Source::Web {
                issuer: issuer.clone(),
                issuer_id: self.directory.issuers.get(&issuer).map_or(0, |it| it.0),
                subject: identity.sub.clone(),
                audience: audience.to_owned(),
            };
            let (who, facts) =
                (Who::WebIdentity(&issuer), &self.request(&wanted, &source, &self.origin));
            let effect =
                |action| trust.effect(&Question { who, action, resource: &resource, facts });
            let effects =
                Vec::from_iter(wanted.actions(Action::AssumeRoleWithWebIdentity).map(effect));
            let effect = if effects.contains(&Effect::Deny) {
                Some(Effect::Deny)
            } else {
                effects.into_iter().min()
            };
            (effect, source)
        };
        // A token may have several audiences. One must be allowed, and none denied.
        let best = identity.audiences().map(judge).max_by_key(|it| it.0);
        let Some((_, source)) = best.filter(|it| self.is_dev || it.0 == Some(Effect::Allow)) else {
            return Err(Fault::new(
                403,
                "AccessDenied",
                "Not authorized to perform sts:AssumeRoleWithWebIdentity",
            ));
        };
        let audience = source.claim(&Key::Audience(issuer)).unwrap_or_default();
        let members = [
            ("SubjectFromWebIdentityToken", &*identity.sub),
            ("Audience", audience),
            ("Provider", &identity.iss),
        ];
        let members = members.map(|(name, text)| element(name, text)).concat();
        Ok(self.issue(&role, wanted, source)? + &members)
    }

    fn issue(&self, role: &Role, wanted: Wanted, source: Source) -> Result<String, Fault> {
        if wanted.seconds > role.session_seconds_max {
            return Err(Fault::invalid(
                "The requested DurationSeconds exceeds the MaxSessionDuration set for this role.",
            ));
        }
        let malformed = |problem: String| Fault::new(400, "MalformedPolicyDocument", problem);
        if let Some(Err(invalid)) =
            wanted.policy.as_ref().map(|it| Policy::parse(it, Kind::Identity))
        {
            return Err(malformed(invalid.to_string()));
        }
        let mut policy_ids = Vec::new();
        for name in wanted.policy_names {
            let id = self
                .directory
                .policy_id(&name)
                .ok_or_else(|| malformed(format!("No policy has the name {name:.64}")))?;
            policy_ids.push((name, id));
        }
        let issued = self.origin.unix_seconds;
        let claims = Claims {
            issued,
            expires: issued + wanted.seconds,
            tags: wanted.tags.into_iter().collect(),
            policy: wanted.policy,
            policy_ids,
            ..Claims::new(role, &wanted.name, source)
        };
        let sealed = self.directory.session_keys.as_ref().and_then(|it| it.seal(&claims));
        let sealed = sealed.ok_or_else(|| {
            Fault::new(503, "ServiceUnavailable", "The router has no key for sessions yet")
        })?;
        if sealed.token.len() > TOKEN_BYTES_MAX {
            return Err(Fault::new(
                400,
                "PackedPolicyTooLarge",
                "The session's policies and tags are too large",
            ));
        }
        let credentials = [
            element("AccessKeyId", &sealed.id),
            element("SecretAccessKey", sealed.secret.expose()),
            element("SessionToken", &sealed.token),
            element("Expiration", &calendar::utc(claims.expires)),
        ];
        let user = element("AssumedRoleId", &format!("{}:{}", role.id, claims.name))
            + &element("Arn", &claims.caller_arn());
        Ok(format!(
            "<Credentials>{}</Credentials><AssumedRoleUser>{user}</AssumedRoleUser>",
            credentials.concat()
        ))
    }
}
