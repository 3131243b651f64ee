//! IAM's JSON policy language: its parser, its evaluator, and explanations of its decisions.
//!
//! ```text
//!   text ─► Policy::parse ─► Policy ─► Policy::effect(Question) ─► Effect
//!                │                            ▲
//!             Invalid, with its position      └─ Facts: the values of the condition keys
//! ```
//!
//! | module | job |
//! |---|---|
//! | `json` | JSON values with their positions |
//! | `parse` | statements and principals |
//! | `arn` | resources, and the checks of all ARNs |
//! | `action` | the actions of DynamoDB and STS |
//! | `key` | the condition keys, and their values in a request |
//! | `pattern` | wildcards and variables |
//! | `condition` | the operators |
//! | `evaluate` | the decision, and its explanation |
//! | `warnings` | valid policies that may not do what their authors expect |
//!
//! **Rule (fail closed).** The parser rejects everything that the evaluator would not evaluate. Where a request has no
//! definite values for a key, such as the partition keys of a Scan, a condition on that key fails in an Allow, and holds
//! in a Deny. So does a condition on a value that does not parse, and an invalid value in a [stored](Policy::stored)
//! policy.
#![forbid(unsafe_code)]

mod action;
mod arn;
mod condition;
mod evaluate;
mod json;
mod key;
mod parse;
mod pattern;
#[cfg(test)]
mod tests;
mod warnings;

pub use action::Action;
pub use evaluate::{Effect, Question, Who};
pub use json::Invalid;
pub use key::{Facts, Key, Values};

use action::Actions;
use condition::Condition;
use pattern::Pattern;

/// The account in all ARNs that Forebay writes.
pub const ACCOUNT: &str = "000000000000";
/// The longest policy. DynamoDB has this limit for resource policies, and IAM's are lower.
pub const POLICY_BYTES_MAX: usize = 20 * 1024;

/// Services whose actions applications' policies have beside DynamoDB's. Any other prefix may be a misspelling, which
/// would disable a Deny.
const OTHER_SERVICES: &str = "application-autoscaling backup bedrock cloudformation cloudwatch cognito-identity \
    cognito-idp datapipeline dax ec2 ecr ecs es events execute-api firehose glue iam kinesis kms lambda logs \
    resource-groups s3 secretsmanager ses sns sqs ssm states tag xray";

fn is_other_service(name: &str) -> bool {
    OTHER_SERVICES.split(' ').any(|it| it == name)
}

/// What a policy is attached to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// An access key, a role or a session. Its statements have resources, and no principals.
    Identity,
    /// A table or a stream. Its statements have principals and resources.
    Resource,
    /// A role, for who may assume it. Its statements have principals, and no resources.
    Trust,
}

/// A parsed policy. The default has no statements, and so allows nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Policy {
    statements: Vec<Statement>,
    /// The warnings that the parser has found.
    notes: Vec<String>,
    /// The invalid values of a [stored](Policy::stored) policy.
    flaws: Vec<Invalid>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Statement {
    /// How messages name the statement, as in `statement 2 (Tenants)`.
    label: String,
    is_allow: bool,
    /// With `NotAction` already applied.
    actions: Actions,
    principals: Option<Listed<Principal>>,
    resources: Option<Listed<Resource>>,
    conditions: Vec<Condition>,
}

/// The value of an element such as `Resource`, or of its `Not` form.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Listed<T> {
    is_negated: bool,
    all: Vec<T>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Principal {
    Anyone,
    /// Any key or session, if its own policies also allow the request.
    Account,
    /// `user/NAME` or `role/NAME`. The name matches nobody until [`Policy::bind`] has given it an id.
    Named(String, Option<String>),
    /// The users of an OIDC issuer, which is named by its URL without the scheme.
    Federated(String),
}

/// An ARN pattern without its partition, region and account.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Resource {
    matches_tables: bool,
    matches_roles: bool,
    path: Pattern,
}

impl Policy {
    /// Whether a statement denies something.
    #[must_use]
    pub fn has_deny(&self) -> bool {
        self.statements.iter().any(|it| !it.is_allow)
    }

    /// Gives each principal `user/NAME` and `role/NAME` the id that `id_of` returns for it.
    pub fn bind(&mut self, mut id_of: impl FnMut(&str) -> Option<String>) {
        let listed = self.statements.iter_mut().flat_map(|it| &mut it.principals);
        for principal in listed.flat_map(|it| &mut it.all) {
            if let Principal::Named(name, id) = principal {
                *id = id_of(name);
            }
        }
    }
}
