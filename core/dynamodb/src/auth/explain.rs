//! Explains a decision, for `forebay admin policies explain`.

use forebay_policy::{Action, Facts, Key, Values};

use super::decision::{Authority, Caller, Origin};
use super::{Right, Rights};

/// A decision, and what each right and statement has contributed.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct Explanation {
    /// Whether the action is allowed.
    pub allowed: bool,
    /// The decision in words.
    pub summary: String,
    /// One line for the key's rights, and one for each statement.
    pub details: Vec<String>,
}

/// The keys that the operator has given, and the sender's own.
struct Given<'a> {
    values: Vec<(Key, Vec<&'a str>)>,
    action: Action,
    authority: &'a Authority,
}

impl Facts for Given<'_> {
    fn get(&self, key: &Key) -> Values<'_> {
        use Action::*;
        let given = self.values.iter().find(|it| it.0 == *key).map(|it| &it.1[..]);
        let copies = matches!(
            self.action,
            GetRecords
                | GetShardIterator
                | ExportTableToPointInTime
                | RestoreTableFromBackup
                | RestoreTableToPointInTime
        );
        let reads = matches!(
            self.action,
            GetItem | BatchGetItem | Query | Scan | PartiQLSelect | SearchVectors
        );
        let has_attributes = self.values.iter().any(|it| it.0 == Key::Attributes);
        let names_items = matches!(needed(self.action), [Right::Read | Right::Write]) && !copies;
        // An absent key gets the value that a request without the parameter has.
        match (given, key) {
            (Some([one]), _) => Some(*one).into(),
            (Some(all), _) => Values::Many(all),
            (_, Key::PartitionKey(0)) if copies || names_items => Values::Unbounded,
            (_, Key::Attributes) if copies || names_items => Values::Unbounded,
            (_, Key::Select) if reads && has_attributes => Some("SPECIFIC_ATTRIBUTES").into(),
            (_, Key::Select) if reads => Some("ALL_ATTRIBUTES").into(),
            (_, Key::ReturnValues) if names_items && !reads => Some("NONE").into(),
            (_, Key::ReturnConsumedCapacity) if names_items => Some("NONE").into(),
            _ => self.authority.get(key),
        }
    }
}

/// The rights that an action needs on its table.
fn needed(action: Action) -> &'static [Right] {
    use Action::*;
    match action {
        GetItem | BatchGetItem | Query | Scan | SearchVectors | PartiQLSelect
        | ConditionCheckItem | GetRecords | GetShardIterator => &[Right::Read],
        PutItem | UpdateItem | DeleteItem | BatchWriteItem | PartiQLInsert | PartiQLUpdate
        | PartiQLDelete => &[Right::Write],
        PutResourcePolicy | DeleteResourcePolicy => &[Right::Read, Right::Write, Right::Admin],
        ExportTableToPointInTime
        | ImportTable
        | RestoreTableFromBackup
        | RestoreTableToPointInTime => &[Right::Read, Right::Admin],
        ListTables | ListStreams | ListGlobalTables | DescribeLimits | DescribeEndpoints => &[],
        _ if ["Describe", "List", "Get"].iter().any(|it| format!("{action:?}").starts_with(it)) => {
            &[Right::Describe]
        }
        _ => &[Right::Admin],
    }
}

impl Caller<'_> {
    /// Decides on an action of DynamoDB. `resource` is the last part of an ARN, and `context` has condition keys with
    /// one value each. A key may be repeated.
    ///
    /// # Errors
    /// The action or a key is unknown.
    pub fn explain(
        &self,
        action: &str,
        resource: &str,
        context: &[(String, String)],
        unix_seconds: u64,
    ) -> Result<Explanation, String> {
        let name = action.strip_prefix("dynamodb:").unwrap_or(action);
        let action = Action::named(name).filter(|it| it.to_string().starts_with("dynamodb:"));
        let action = action.ok_or_else(|| format!("{name} is no action of DynamoDB"))?;
        let authority = self.authority(Origin { address: None, is_https: true, unix_seconds });
        let mut given = Given { values: Vec::new(), action, authority: &authority };
        for (key, value) in context {
            let key = Key::parse(key)?;
            match given.values.iter_mut().find(|it| it.0 == key) {
                Some((_, values)) => values.push(value),
                None => given.values.push((key, vec![value])),
            }
        }
        let (principal, question) =
            (&*self.principal, authority.question(action, resource, &given));
        let table = resource.split('/').nth(1).unwrap_or_default();
        let has_right = match needed(action) {
            [] => principal.may_list(),
            rights => rights.iter().all(|right| principal.rights.allow(*right, table)),
        };
        let mut details = Vec::new();
        if principal.rights != Rights::default() {
            let verdict = if has_right { "allow it" } else { "do not allow it" };
            details.push(format!("the key's rights ({}) {verdict}", principal.rights));
        }
        let own =
            principal.policies.iter().map(|(name, policy)| (format!("policy {name}"), &**policy));
        for (name, policy) in own.chain(
            authority.resource_policy(&question).map(|it| ("resource policy".to_owned(), it)),
        ) {
            details.extend(policy.explain(&question).iter().map(|line| format!("{name}: {line}")));
        }
        let decision = authority.decide(&question, has_right);
        let summary = match decision {
            Ok(()) => format!("allowed: {action} on {resource}"),
            Err(reason) => format!("denied: {action} on {resource}, {}", reason.cause(action)),
        };
        Ok(Explanation { allowed: decision.is_ok(), summary, details })
    }
}
