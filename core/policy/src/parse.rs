//! Parses a policy's statements, principals and resources.

use crate::action::{Action, Actions};
use crate::condition::{Condition, Operator};
use crate::json::{Invalid, Json, Member};
use crate::key::Key;
use crate::pattern::Pattern;
use crate::{Kind, Listed, POLICY_BYTES_MAX, Policy, Principal, Resource, Statement};

const VERSION: &str = "2012-10-17";

impl Policy {
    /// Parses a policy of this kind.
    ///
    /// # Errors
    /// The first thing that is malformed, or that Forebay would not evaluate.
    pub fn parse(text: &str, kind: Kind) -> Result<Policy, Invalid> {
        if text.len() > POLICY_BYTES_MAX {
            let problem = format!("a policy has at most {POLICY_BYTES_MAX} bytes");
            return Err(Invalid { line: 1, column: 1, problem });
        }
        let root = Json::parse(text)?;
        let (mut statements, mut has_variables) = (None, false);
        for (name, at, value) in root.members()? {
            match name.as_str() {
                "Version" => match value.string()?.as_str() {
                    VERSION => has_variables = true,
                    "2008-10-17" => {}
                    _ => return Err(value.invalid(format!("Version must be {VERSION}"))),
                },
                "Id" => _ = value.string()?,
                "Statement" => statements = Some(value.elements()?),
                _ => return Err(at.invalid(format!("{name} is no element of a policy"))),
            }
        }
        // AWS would take the variable for plain text.
        if !has_variables && text.contains("${") {
            return Err(root.invalid(format!("variables need \"Version\": \"{VERSION}\"")));
        }
        let mut policy = Policy::default();
        let statements = statements.ok_or_else(|| root.invalid("the policy has no Statement"))?;
        for (number, at) in (1..).zip(statements) {
            policy.add_statement(number, at, kind)?;
        }
        Ok(policy)
    }

    fn add_statement(&mut self, number: usize, at: Json<'_>, kind: Kind) -> Result<(), Invalid> {
        let mut elements = Elements { at, members: at.members()? };
        let label = match elements.take("Sid").map(Json::string).transpose()? {
            Some(id) if !id.is_empty() => format!("statement {number} ({})", id.escape_debug()),
            _ => format!("statement {number}"),
        };
        let effect = elements.take("Effect").ok_or_else(|| at.invalid("Effect is missing"))?;
        let is_allow = match effect.string()?.as_str() {
            "Allow" => true,
            "Deny" => false,
            _ => return Err(effect.invalid("Effect must be Allow or Deny")),
        };
        let action = elements.either("Action")?;
        let principal =
            (kind != Kind::Identity).then(|| elements.either("Principal")).transpose()?;
        let resource = (kind != Kind::Trust).then(|| elements.either("Resource")).transpose()?;
        let condition = elements.take("Condition");
        if let Some((name, at, _)) = elements.members.first() {
            let kind = match kind {
                Kind::Identity => "an identity policy",
                Kind::Resource => "a resource policy",
                Kind::Trust => "a trust policy",
            };
            return Err(at.invalid(format!("{name} is no element of a statement in {kind}")));
        }
        let listed = list(action, Actions::parse)?;
        let named = listed.all.iter().fold(0, |all, it| all | it.0);
        if named == 0 && !listed.is_negated {
            self.notes
                .push(format!("{label} has only other services' actions, and no effect here"));
            return Ok(());
        }
        let actions = Actions(if listed.is_negated { !named } else { named });
        let statement = Statement {
            label,
            is_allow,
            actions,
            principals: principal.map(|it| principals(it, is_allow)).transpose()?,
            resources: resource.map(|it| list(it, Resource::parse)).transpose()?,
            conditions: condition.map_or(Ok(Vec::new()), conditions)?,
        };
        statement.check_issuers(kind).map_err(|problem| at.invalid(problem))?;
        self.statements.push(statement);
        Ok(())
    }
}

impl Statement {
    /// An issuer signs tokens for many applications and users, so trusting all of them is never meant.
    fn check_issuers(&self, kind: Kind) -> Result<(), String> {
        for principal in self.principals.iter().flat_map(|it| &it.all) {
            let Principal::Federated(issuer) = principal else { continue };
            if kind != Kind::Trust {
                return Err("only a trust policy can have a Federated principal".to_owned());
            }
            let names = |key| self.conditions.iter().any(|it| it.key == key && it.names_values());
            if self.is_allow
                && self.actions.contains(Action::AssumeRoleWithWebIdentity)
                && !(names(Key::Audience(issuer.clone())) && names(Key::Subject(issuer.clone())))
            {
                return Err(format!(
                    "a statement that trusts {issuer} must name {issuer}:aud and {issuer}:sub, with StringEquals or \
                     StringLike"
                ));
            }
        }
        Ok(())
    }
}

/// A statement's elements that have not been read yet.
struct Elements<'a> {
    at: Json<'a>,
    members: Vec<Member<'a>>,
}

/// An element's value, and whether the element has the `Not` form.
type Either<'a> = (Json<'a>, bool);

impl<'a> Elements<'a> {
    fn take(&mut self, name: &str) -> Option<Json<'a>> {
        self.members.extract_if(.., |it| it.0 == name).next().map(|it| it.2)
    }

    fn either(&mut self, name: &str) -> Result<Either<'a>, Invalid> {
        match (self.take(name), self.take(&format!("Not{name}"))) {
            (Some(value), None) => Ok((value, false)),
            (None, Some(value)) => Ok((value, true)),
            _ => Err(self.at.invalid(format!("the statement needs either {name} or Not{name}"))),
        }
    }
}

fn list<T>(
    (value, is_negated): Either<'_>,
    parse: impl Fn(&str) -> Result<T, String>,
) -> Result<Listed<T>, Invalid> {
    let one = |at: Json<'_>| parse(&at.string()?).map_err(|problem| at.invalid(problem));
    Ok(Listed {
        is_negated,
        all: value.elements()?.into_iter().map(one).collect::<Result<_, _>>()?,
    })
}

fn principals(
    (value, is_negated): Either<'_>,
    is_allow: bool,
) -> Result<Listed<Principal>, Invalid> {
    if is_negated && is_allow {
        return Err(value.invalid("NotPrincipal needs the Effect Deny"));
    }
    if value.string().is_ok_and(|it| it == "*") {
        return Ok(Listed { is_negated, all: vec![Principal::Anyone] });
    }
    let mut all = Vec::new();
    for (name, at, value) in value.members()? {
        let parse = match name.as_str() {
            "AWS" => Principal::of_aws,
            "Federated" => Principal::of_issuer,
            _ => return Err(at.invalid(format!("Forebay has no principals of the type {name}"))),
        };
        all.extend(list((value, false), parse)?.all);
    }
    if all.is_empty() {
        Err(value.invalid("no principal is named"))
    } else {
        Ok(Listed { is_negated, all })
    }
}

impl Principal {
    fn of_aws(text: &str) -> Result<Principal, String> {
        let is_account = text.len() == 12 && text.bytes().all(|it| it.is_ascii_digit());
        match text.splitn(6, ':').collect::<Vec<_>>()[..] {
            ["*"] => Ok(Principal::Anyone),
            [_] if is_account => Ok(Principal::Account),
            ["arn", _, "iam", _, _, "root"] => Ok(Principal::Account),
            ["arn", _, "iam", _, _, path]
                if let Some((kind @ ("user" | "role"), path)) = path.split_once('/')
                    && !path.contains(['*', '?', '$']) =>
            {
                let name = path.rsplit('/').next().unwrap_or_default();
                Ok(Principal::Named(format!("{kind}/{name}"), None))
            }
            _ => {
                Err(format!("expected *, an account, or the ARN of one user or role, not {text:?}"))
            }
        }
    }

    fn of_issuer(text: &str) -> Result<Principal, String> {
        let issuer = text.split_once(":oidc-provider/").map_or(text, |it| it.1);
        match Key::parse(&format!("{issuer}:sub")) {
            Ok(Key::Subject(issuer)) if !issuer.contains(['*', '?', '$']) => {
                Ok(Principal::Federated(issuer))
            }
            _ => Err(format!("expected arn:aws:iam::ACCOUNT:oidc-provider/ISSUER, not {text:?}")),
        }
    }
}

impl Resource {
    fn parse(text: &str) -> Result<Resource, String> {
        let fields: Vec<&str> = text.splitn(6, ':').collect();
        let (service, path) = match fields[..] {
            ["*"] | ["arn", "*"] => ("*", "*"),
            _ if fields.iter().take(5).any(|it| it.contains("${")) => {
                return Err("a variable can only be in the last part of an ARN".to_owned());
            }
            ["arn", _, service, _, _, path] => (service, path),
            ["arn", _, service, ..] if text.ends_with('*') => (service, "*"),
            _ => return Err(format!("expected * or an ARN, not {text:?}")),
        };
        let service = Pattern::without_variables(service);
        let [matches_tables, matches_roles] =
            ["dynamodb", "iam"].map(|it| service.matches(it, &()));
        let is_known = ["table/", "global-table/"].iter().any(|kind| {
            path.starts_with(kind)
                || path.split_once(['*', '?']).is_some_and(|it| kind.starts_with(it.0))
        });
        if matches_tables && !matches_roles && !is_known {
            return Err(format!(
                "the last part of a DynamoDB ARN begins with table/, unlike {path:?}"
            ));
        }
        // A shard iterator can be rewritten to name any stream of its table, so a label would not bind GetRecords.
        let path =
            path.split_once("/stream/").map_or(path.to_owned(), |it| format!("{}/stream/*", it.0));
        Ok(Resource { matches_tables, matches_roles, path: Pattern::parse(&path, true)? })
    }
}

fn conditions(block: Json<'_>) -> Result<Vec<Condition>, Invalid> {
    let mut all = Vec::new();
    for (name, at, tests) in block.members()? {
        let operator = Operator::parse(&name);
        let operator =
            operator.ok_or_else(|| at.invalid(format!("{name} is no condition operator")))?;
        for (key_name, at, values) in tests.members()? {
            let key = Key::parse(&key_name).map_err(|problem| at.invalid(problem))?;
            all.push(Condition::parse(format!("{name} {key_name}"), operator, key, values)?);
        }
    }
    Ok(all)
}
