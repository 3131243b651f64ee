//! Explains a decision, for `forebay admin policies explain`, and warns of rights that outweigh a policy and of missing tags.

use forebay_policy::{Action, Facts, Key, Values};

use super::decision::{Authority, Caller, Origin, Principal};
use super::keys::matches;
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
    table: &'a str,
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
                | DescribeImport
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
            (_, Key::ResourceTag(name)) => {
                self.authority.tags(self.table).flatten().map_or(Values::Absent, |it| it.get(name))
            }
            _ => self.authority.get(key),
        }
    }
}

/// The rights that an action needs on its table.
fn needed(action: Action) -> &'static [Right] {
    use Action::*;
    match action {
        GetItem | BatchGetItem | Query | Scan | SearchVectors | PartiQLSelect
        | ConditionCheckItem | GetRecords | GetShardIterator | DescribeImport => &[Right::Read],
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

/// Whether some table may match both patterns. Only the texts before the first star and after the last are compared.
fn overlap(one: &str, other: &str) -> bool {
    let ends = |it: &str| Some((it.find('*')?, it.rfind('*')? + 1));
    match (ends(one), ends(other)) {
        (None, _) => matches(other, one),
        (_, None) => matches(one, other),
        (Some(a), Some(b)) => {
            one[..a.0].bytes().zip(other[..b.0].bytes()).all(|(a, b)| a == b)
                && one[a.1..].bytes().rev().zip(other[b.1..].bytes().rev()).all(|(a, b)| a == b)
        }
    }
}

impl Caller<'_> {
    /// A warning for each right of the key that grants what one of its policies allows only under a condition.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let Principal { rights, policies, .. } = &*self.principal;
        let mut warnings = Vec::new();
        for (flag, right, patterns) in [
            ("read", Right::Read, &rights.read),
            ("write", Right::Write, &rights.write),
            ("admin", Right::Admin, &rights.admin),
        ] {
            let actions =
                Vec::from_iter(Action::ALL.iter().copied().filter(|it| needed(*it) == [right]));
            for (pattern, (name, policy)) in
                patterns.iter().flat_map(|it| policies.iter().map(move |policy| (it, policy)))
            {
                if policy.allows_conditionally(&actions, |table| overlap(table, pattern)) {
                    warnings.push(format!(
                        "the conditions of the policy {name} do not confine --{flag} {pattern}, because rights and \
                         policies add up; give the key only the policy, or add a Deny"
                    ));
                }
            }
        }
        warnings
    }

    /// A warning for each tag that one of the key's policies uses as a variable, and that the key lacks.
    #[must_use]
    pub fn tag_warnings(&self) -> Vec<String> {
        let Principal { name: key, policies, tags, .. } = &*self.principal;
        let mut warnings = Vec::new();
        for (name, policy) in policies {
            for tag in policy.required_tags().into_iter().filter(|it| !tags.contains_key(*it)) {
                warnings.push(format!(
                    "the policy {name} uses ${{aws:PrincipalTag/{tag}}}, but the key has no such tag; set it with \
                     `forebay admin keys set {key} --tag {tag}=VALUE`"
                ));
            }
        }
        warnings
    }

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
        let authority =
            self.authority(Origin { address: None, is_https: true, unix_seconds, is_dev: false });
        let table = resource.split('/').nth(1).unwrap_or_default();
        let mut given = Given { values: Vec::new(), action, table, authority: &authority };
        for (key, value) in context {
            let key = Key::parse(key)?;
            match given.values.iter_mut().find(|it| it.0 == key) {
                Some((_, values)) => values.push(value),
                None => given.values.push((key, vec![value])),
            }
        }
        let (principal, question) =
            (&*self.principal, authority.question(action, resource, &given));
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
            authority
                .resource_policy(table, &question)
                .map(|it| ("resource policy".to_owned(), it)),
        ) {
            details.extend(policy.explain(&question).iter().map(|line| format!("{name}: {line}")));
        }
        let decision = authority.decide(table, &question, has_right);
        let summary = match decision {
            Ok(()) => format!("allowed: {action} on {resource}"),
            Err(reason) => format!("denied: {action} on {resource}, {}", reason.cause(action)),
        };
        Ok(Explanation { allowed: decision.is_ok(), summary, details })
    }
}
