//! Parses a policy's statements and principals.

use crate::action::{Action, Actions};
use crate::arn::{self, check_account, in_own_account, is_account};
use crate::condition::{Condition, Operator};
use crate::json::{Invalid, Json, Member};
use crate::key::Key;
use crate::{Kind, Listed, POLICY_BYTES_MAX, Policy, Principal, Resource, Statement};

const VERSION: &str = "2012-10-17";

impl Policy {
    /// Parses a policy of this kind.
    ///
    /// # Errors
    /// The first thing that is malformed, or that Forebay would not evaluate.
    pub fn parse(text: &str, kind: Kind) -> Result<Policy, Invalid> {
        let policy = Policy::stored(text, kind)?;
        policy.flaws.first().cloned().map_or(Ok(policy), Err)
    }

    /// Parses a policy that a release with fewer checks may have stored. An invalid resource, principal or operand
    /// counts against the request, and the rest of the policy keeps its effect.
    ///
    /// # Errors
    /// Anything else is malformed, or would not be evaluated.
    pub fn stored(text: &str, kind: Kind) -> Result<Policy, Invalid> {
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
        let (mut named, is_negated) = (0, action.1);
        for at in action.0.elements()? {
            named |= Actions::parse(&at.string()?).map_err(|problem| at.invalid(problem))?.0;
        }
        if named == 0 && !is_negated {
            self.notes
                .push(format!("{label} has only other services' actions, and no effect here"));
            return Ok(());
        }
        let actions = Actions(if is_negated { !named } else { named });
        let mut lists = Lists { is_allow, flaws: &mut self.flaws };
        let statement = Statement {
            label,
            is_allow,
            actions,
            principals: principal.map(|it| lists.principals(it)).transpose()?,
            resources: resource
                .map(|it| lists.read(it, Json::string, Resource::parse))
                .transpose()?,
            conditions: condition.map_or(Ok(Vec::new()), |it| lists.conditions(it))?,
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

/// Reads the lists of values in one statement.
struct Lists<'p> {
    is_allow: bool,
    flaws: &'p mut Vec<Invalid>,
}

impl Lists<'_> {
    /// Notes each invalid value as a flaw. Where a match would help the request, such a value is left out. Elsewhere
    /// it stands for what it would match without its account and its spaces, or else for everything.
    fn read<'a, T>(
        &mut self,
        (value, is_negated): Either<'a>,
        text_of: fn(Json<'a>) -> Result<String, Invalid>,
        parse: impl Fn(&str) -> Result<T, String>,
    ) -> Result<Listed<T>, Invalid> {
        let mut all = Vec::new();
        for at in value.elements()? {
            let text = text_of(at)?;
            match parse(&text).map_err(|problem| at.invalid(problem)) {
                Ok(it) => all.push(it),
                Err(flaw) => {
                    if self.is_allow == is_negated {
                        let widened = parse(&in_own_account(&text)).or_else(|_| parse("*"));
                        all.push(widened.map_err(|_| flaw.clone())?);
                    }
                    self.flaws.push(flaw);
                }
            }
        }
        Ok(Listed { is_negated, all })
    }

    fn principals(
        &mut self,
        (value, is_negated): Either<'_>,
    ) -> Result<Listed<Principal>, Invalid> {
        if is_negated && self.is_allow {
            return Err(value.invalid("NotPrincipal needs the Effect Deny"));
        }
        if value.string().is_ok_and(|it| it == "*") {
            return Ok(Listed { is_negated, all: vec![Principal::Anyone] });
        }
        let (members, mut all) = (value.members()?, Vec::new());
        if members.is_empty() {
            return Err(value.invalid("no principal is named"));
        }
        for (name, at, value) in members {
            let parse = match name.as_str() {
                "AWS" => Principal::of_aws,
                "Federated" => Principal::of_issuer,
                _ => {
                    return Err(at.invalid(format!("Forebay has no principals of the type {name}")));
                }
            };
            all.extend(self.read((value, is_negated), Json::string, parse)?.all);
        }
        Ok(Listed { is_negated, all })
    }

    fn conditions(&mut self, block: Json<'_>) -> Result<Vec<Condition>, Invalid> {
        let mut all = Vec::new();
        for (name, at, tests) in block.members()? {
            let operator = Operator::parse(&name);
            let operator =
                operator.ok_or_else(|| at.invalid(format!("{name} is no condition operator")))?;
            for (key_name, at, values) in tests.members()? {
                let key = Key::parse(&key_name).map_err(|problem| at.invalid(problem))?;
                let operand = |text: &str| operator.operand(&key, text);
                let operands = self.read((values, operator.is_negated), Json::scalar, operand)?.all;
                all.push(Condition {
                    label: format!("{name} {key_name}"),
                    key,
                    operator,
                    operands,
                });
            }
        }
        Ok(all)
    }
}

impl Principal {
    fn of_aws(text: &str) -> Result<Principal, String> {
        match text.splitn(6, ':').collect::<Vec<_>>()[..] {
            ["*"] => Ok(Principal::Anyone),
            [account] | ["arn", _, "iam", _, account, "root"]
                if text.contains(':') || is_account(account) =>
            {
                check_account(account).map(|()| Principal::Account)
            }
            ["arn", _, "iam", _, account, path]
                if let Some((kind @ ("user" | "role"), path)) = path.split_once('/')
                    && !path.contains(['*', '?', '$']) =>
            {
                let name = path.rsplit('/').next().unwrap_or_default();
                check_account(account).map(|()| Principal::Named(format!("{kind}/{name}"), None))
            }
            _ => {
                Err(format!("expected *, an account, or the ARN of one user or role, not {text:?}"))
            }
        }
    }

    fn of_issuer(text: &str) -> Result<Principal, String> {
        if text.starts_with("arn:") {
            check_account(arn::fields(text)?[4])?;
        }
        let issuer = text.split_once(":oidc-provider/").map_or(text, |it| it.1);
        match Key::parse(&format!("{issuer}:sub")) {
            Ok(Key::Subject(issuer)) if !issuer.contains(['*', '?', '$', ' ']) => {
                Ok(Principal::Federated(issuer))
            }
            _ => Err(format!("expected arn:aws:iam::ACCOUNT:oidc-provider/ISSUER, not {text:?}")),
        }
    }
}
