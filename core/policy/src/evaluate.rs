//! Evaluates a policy for one action on one resource, and explains the result.

use crate::action::Action;
use crate::condition::Condition;
use crate::key::Facts;
use crate::{Policy, Principal, Resource, Statement};

/// Who sends a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Who<'a> {
    /// The access key with this id, or a session of the role with this id.
    Signer(&'a str),
    /// The bearer of a token from this issuer, which is named by its URL without the scheme.
    WebIdentity(&'a str),
}

/// One action on one resource, for which a request needs permission.
#[derive(Clone, Copy)]
pub struct Question<'a> {
    /// The sender.
    pub who: Who<'a>,
    /// The action.
    pub action: Action,
    /// The last part of the resource's ARN, such as `table/orders/index/by-date` or `role/shop`.
    pub resource: &'a str,
    /// The values of the condition keys.
    pub facts: &'a dyn Facts,
}

/// What a policy says. Of several effects, the greatest counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Effect {
    /// No statement applies.
    Silent,
    /// An Allow names the whole account, which leaves the decision to the sender's own policies.
    Delegated,
    /// An Allow applies, and no Deny.
    Allow,
    /// A Deny applies.
    Deny,
}

/// Why a statement does not apply.
enum Miss<'a> {
    Action,
    Principal,
    Resource,
    Condition(&'a Condition),
}

impl Policy {
    /// The policy's effect on a question.
    #[must_use]
    pub fn effect(&self, question: &Question<'_>) -> Effect {
        let effects = self.statements.iter().filter_map(|it| it.effect(question).ok());
        effects.max().unwrap_or(Effect::Silent)
    }

    /// One line for each statement: its effect, or why it does not apply.
    #[must_use]
    pub fn explain(&self, question: &Question<'_>) -> Vec<String> {
        let line = |statement: &Statement| {
            let outcome = match statement.effect(question) {
                Ok(Effect::Deny) => "denies".to_owned(),
                Ok(Effect::Allow) => "allows".to_owned(),
                Ok(_) => "leaves the decision to the caller's own policies".to_owned(),
                Err(Miss::Action) => "is about other actions".to_owned(),
                Err(Miss::Principal) => "is about other principals".to_owned(),
                Err(Miss::Resource) => "is about other resources".to_owned(),
                Err(Miss::Condition(it)) => format!("fails on {}", it.shown(question.facts)),
            };
            format!("{} {outcome}", statement.label)
        };
        self.statements.iter().map(line).collect()
    }
}

impl Statement {
    fn effect(&self, question: &Question<'_>) -> Result<Effect, Miss<'_>> {
        if !self.actions.contains(question.action) {
            return Err(Miss::Action);
        }
        let effect = self.effect_on(question.who).ok_or(Miss::Principal)?;
        if let Some(listed) = &self.resources
            && listed.all.iter().any(|it| it.matches(question)) == listed.is_negated
        {
            return Err(Miss::Resource);
        }
        let failed = self.conditions.iter().find(|it| !it.holds(question.facts, self.is_allow));
        failed.map_or(Ok(effect), |it| Err(Miss::Condition(it)))
    }

    /// None if the statement is about other principals.
    fn effect_on(&self, who: Who<'_>) -> Option<Effect> {
        let own = if self.is_allow { Effect::Allow } else { Effect::Deny };
        let Some(listed) = &self.principals else { return Some(own) };
        let effect = |principal: &Principal| match (principal, who) {
            // Only a Federated principal admits a web identity, because only that must name audience and subject.
            (Principal::Anyone, Who::WebIdentity(_)) if self.is_allow => None,
            (Principal::Anyone, _) => Some(own),
            // As on AWS, the account in a NotPrincipal exempts none of its users.
            (Principal::Account, _) if listed.is_negated => None,
            (Principal::Account, Who::Signer(_)) if self.is_allow => Some(Effect::Delegated),
            (Principal::Account, Who::Signer(_)) => Some(own),
            (Principal::Named(_, Some(id)), Who::Signer(signer)) if id == signer => Some(own),
            (Principal::Federated(it), Who::WebIdentity(issuer))
                if it.eq_ignore_ascii_case(issuer) =>
            {
                Some(own)
            }
            _ => None,
        };
        match (listed.all.iter().filter_map(effect).max(), listed.is_negated) {
            (found, false) => found,
            (found, true) => found.xor(Some(own)),
        }
    }
}

impl Resource {
    fn matches(&self, question: &Question<'_>) -> bool {
        let is_of_service =
            if question.action.is_sts() { self.matches_roles } else { self.matches_tables };
        is_of_service && self.path.matches(question.resource, question.facts)
    }
}
