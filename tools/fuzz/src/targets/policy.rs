//! IAM policies. Input: a policy document.

use forebay_policy::{Action, Effect, Facts, Key, Kind, Policy, Question, Values, Who};

/// A request in which every key has the same values.
struct Uniform<'a>(Values<'a>);

impl Facts for Uniform<'_> {
    fn get(&self, key: &Key) -> Values<'_> {
        match key {
            // Variables need definite values.
            Key::PartitionKey(_) | Key::Attributes => self.0.clone(),
            _ => Some("a").into(),
        }
    }
}

/// A rejection has a position in the text. An accepted policy allows a request with unbounded keys only if it allows
/// the request with any definite keys, and the latter only if it does not rule out the request with pending keys.
pub fn run(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    for kind in [Kind::Identity, Kind::Resource, Kind::Trust] {
        let mut policy = match Policy::stored(text, kind) {
            Ok(policy) => policy,
            Err(invalid) => {
                assert!(
                    (1..=text.split('\n').count()).contains(&invalid.line) && invalid.column > 0
                );
                continue;
            }
        };
        policy.bind(|_| Some("id".to_owned()));
        drop(policy.warnings());
        for (action, resource) in [
            (Action::GetItem, "table/a"),
            (Action::Query, "table/a/index/ä"),
            (Action::AssumeRole, "role/a"),
        ] {
            let allows = |values| {
                let question =
                    Question { who: Who::Signer("id"), action, resource, facts: &Uniform(values) };
                let (effect, lines) = (policy.effect(&question), policy.explain(&question));
                assert!(
                    effect != Effect::Deny
                        || policy.has_deny() && lines.iter().any(|it| it.ends_with(" denies"))
                );
                effect == Effect::Allow
            };
            let (least, most) = (allows(Values::Unbounded), allows(Values::Pending));
            for values in [
                Values::Absent,
                Some("a").into(),
                Some(text).into(),
                Values::Many(&["10", "2026-01-01", "::1"]),
            ] {
                let is_allowed = allows(values);
                assert!((!least || is_allowed) && (!is_allowed || most));
            }
        }
    }
}

/// One policy of each kind.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let seeds = [
        r#"{"Version":"2012-10-17","Statement":[{"Sid":"a","Effect":"Allow","Action":["dynamodb:Get*","dynamodb:Query"],
        "Resource":"arn:aws:dynamodb:*:*:table/${aws:username}*","Condition":{"ForAllValues:StringLike":
        {"dynamodb:LeadingKeys":["${aws:PrincipalTag/t, 'b'}*?*","a"]},"DateLessThanIfExists":{"dynamodb:Attributes":
        "2030-01-01T00:00:00.5+01:00"}}},{"Effect":"Deny","NotAction":"s3:*","NotResource":"arn:*","Condition":{"Null":
        {"aws:userid":true}}}]}"#,
        r#"{"Statement":[{"Effect":"Allow","Principal":"*","Action":"*","Resource":"*"},{"Effect":"Deny","NotPrincipal":
        {"AWS":"000000000000"},"Action":"*","Resource":"*","Condition":{"ForAnyValue:NumericGreaterThan":
        {"dynamodb:LeadingKeys":9},"NotIpAddress":{"dynamodb:Attributes":"10.0.0.0/8"}}}]}"#,
        r#"{"Statement":{"Effect":"Allow","Principal":{"AWS":"arn:aws:iam::000000000000:user/a","Federated":"a.b/c"},"Action":"sts:*",
        "Condition":{"StringEqualsIgnoreCase":{"a.b/c:aud":"A","a.b/c:sub":"a"}}}}"#,
    ];
    seeds.map(Vec::from).into()
}
