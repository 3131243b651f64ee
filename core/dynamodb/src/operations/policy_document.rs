//! The text of a resource policy: what DynamoDB rejects in a new one, and the form in which it returns one.

use forebay_policy::{Action, Kind, POLICY_BYTES_MAX, Policy};
use serde_json::{Value, json};

use crate::error::{Error, Result};

/// The order of a statement's elements in GetResourcePolicy.
const ELEMENTS: [&str; 9] = [
    "Sid",
    "Effect",
    "Principal",
    "NotPrincipal",
    "Action",
    "NotAction",
    "Resource",
    "NotResource",
    "Condition",
];
const STREAM_ACTIONS: [Action; 9] = [
    Action::DescribeStream,
    Action::GetRecords,
    Action::GetShardIterator,
    Action::GetResourcePolicy,
    Action::PutResourcePolicy,
    Action::DeleteResourcePolicy,
    Action::TagResource,
    Action::UntagResource,
    Action::ListTagsOfResource,
];
/// Condition keys that begin like this say who the caller is, or where it is.
const CALLER_KEYS: [&str; 4] =
    ["aws:principalarn", "aws:principaltag/", "aws:sourceip", "aws:user"];

/// The elements of a list. Any other value stands for the list of only itself.
fn elements(value: &Value) -> &[Value] {
    value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice)
}

fn members(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

/// Parses the new policy of a table, or of a stream.
pub(super) fn parse_policy(text: &str, is_stream: bool) -> Result<Policy> {
    if text.len() > POLICY_BYTES_MAX {
        let problem = format!("Maximum policy size of {POLICY_BYTES_MAX} bytes exceeded");
        return Err(Error::invalid_parameter(problem));
    }
    let invalid = |problem: String| {
        Error::invalid_parameter(format_args!("Invalid policy document: {problem}"))
    };
    let policy = Policy::parse(text, Kind::Resource).map_err(|it| invalid(it.to_string()))?;
    let document: Value = serde_json::from_str(text).map_err(|it| invalid(it.to_string()))?;
    for statement in elements(&document["Statement"]) {
        let actions = ["Action", "NotAction"].into_iter().flat_map(|it| elements(&statement[it]));
        if let Some(action) = actions.filter_map(Value::as_str).find(|it| !suits(it, is_stream)) {
            let resource = if is_stream { "stream" } else { "table" };
            return Err(invalid(format!("The action {action} does not apply to a {resource}")));
        }
        if is_public(statement) {
            return Err(invalid(
                "Resource-based policy grants unbounded access in one or more nodes. Name the principals, or add a \
                 condition on the caller, such as aws:PrincipalArn"
                    .to_owned(),
            ));
        }
    }
    Ok(policy)
}

fn suits(action: &str, is_stream: bool) -> bool {
    let is_named = |it: &Action| it.to_string().eq_ignore_ascii_case(action);
    let is_own = action == "*" || action.to_ascii_lowercase().starts_with("dynamodb:");
    is_own && (!is_stream || action.contains(['*', '?']) || STREAM_ACTIONS.iter().any(is_named))
}

/// Whether a statement allows everyone, without a condition that confines the caller to given values.
fn is_public(statement: &Value) -> bool {
    let principal = &statement["Principal"];
    let confines = |(operator, tests): (&String, &Value)| {
        !["Not", "Null", "IfExists", "ForAllValues"].iter().any(|it| operator.contains(it))
            && members(tests).any(|(key, values)| {
                CALLER_KEYS.iter().any(|it| key.to_ascii_lowercase().starts_with(it))
                    && elements(values).iter().all(|it| it != "*")
            })
    };
    statement["Effect"] == "Allow"
        && elements(principal.get("AWS").unwrap_or(principal)).iter().any(|it| it == "*")
        && !members(&statement["Condition"]).any(confines)
}

/// A valid policy without spaces, with a `Version`, with its elements in a fixed order, and without lists of one value.
pub(super) fn normalized(text: String) -> String {
    fn unwrapped(value: &Value) -> Value {
        match elements(value) {
            [Value::Object(map)] => map.iter().map(|(key, it)| (key, unwrapped(it))).collect(),
            [only] => only.clone(),
            _ => value.clone(),
        }
    }
    fn has_number(value: &Value) -> bool {
        match value {
            Value::Array(list) => list.iter().any(has_number),
            Value::Object(map) => map.values().any(has_number),
            other => other.is_number(),
        }
    }
    // Conditions compare a number's exact text, which a `Value` rounds.
    let document = serde_json::from_str::<Value>(&text).ok().filter(|it| !has_number(it));
    let Some(document) = document else { return text };
    let statement = |statement: &Value| {
        let element =
            |name: &&str| Some(format!(r#""{name}":{}"#, unwrapped(statement.get(name)?)));
        format!("{{{}}}", Vec::from_iter(ELEMENTS.iter().filter_map(element)).join(","))
    };
    let statements =
        Vec::from_iter(elements(&document["Statement"]).iter().map(statement)).join(",");
    let version = document.get("Version").cloned().unwrap_or(json!("2008-10-17"));
    let id = document.get("Id").map(|it| format!(r#""Id":{it},"#)).unwrap_or_default();
    let normal = format!(r#"{{"Version":{version},{id}"Statement":[{statements}]}}"#);
    if normal.len() > POLICY_BYTES_MAX { text } else { normal }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_policy_keeps_the_exact_text_of_its_numbers() {
        for number in ["123456789012345678901234", "1.10"] {
            let condition = format!(r#"{{"NumericEquals":{{"dynamodb:LeadingKeys":[{number}]}}}}"#);
            let policy =
                format!(r#"{{"Statement":[{{"Effect":"Deny","Condition":{condition}}}]}}"#);
            assert!(normalized(policy).contains(number));
        }
    }
}
