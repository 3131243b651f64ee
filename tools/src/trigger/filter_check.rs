//! Finds the parts of `--filter` patterns that no stream record can match.
//!
//! Checkpoints pass the records that the filters leave out, so a misspelt name would drop changes for good.

use serde_json::Value;

use super::filter::Pattern;

const EVENT_NAMES: [&str; 3] = ["INSERT", "MODIFY", "REMOVE"];
const EVENT_SOURCE: &str = "aws:dynamodb";
/// The types in an attribute value whose contents are strings.
const TEXT_TYPES: [&str; 6] = ["S", "N", "B", "SS", "NS", "BS"];
/// A record's members besides its event's name and source, and its items.
const MEMBERS: [&str; 10] = [
    "awsRegion",
    "eventID",
    "eventSourceARN",
    "eventVersion",
    "userIdentity.principalId",
    "userIdentity.type",
    "dynamodb.ApproximateCreationDateTime",
    "dynamodb.SequenceNumber",
    "dynamodb.SizeBytes",
    "dynamodb.StreamViewType",
];

/// Returns a warning for each test that can never succeed, or an error if the filters would drop every record. `view`
/// is the stream's `StreamViewType`, if it is known.
pub(super) fn check(filters: &[Pattern], view: Option<&str>) -> Result<Vec<String>, String> {
    let mut check = Check { view, problems: Vec::new() };
    let usable = filters.iter().filter(|it| check.may_match(it, &[])).count();
    if usable == 0 && !filters.is_empty() {
        return Err(format!("the trigger would drop every record: {}", check.problems.join("; ")));
    }
    Ok(check.problems)
}

struct Check<'a> {
    view: Option<&'a str>,
    problems: Vec<String>,
}

impl Check<'_> {
    /// Whether the pattern may match the value at this path in some record. Visits every test.
    fn may_match(&mut self, pattern: &Pattern, path: &[&str]) -> bool {
        let mut count =
            |parts: &[Pattern]| parts.iter().filter(|it| self.may_match(it, path)).count();
        match pattern {
            Pattern::All(all) => count(all) == all.len(),
            // `$or` holds objects. Any other list holds the alternatives for one value.
            Pattern::Any(any) if has_members(pattern) => count(any) > 0,
            Pattern::Member(name, inner) => self.may_match(inner, &[path, &[name]].concat()),
            test => {
                let Some(problem) = self.problem(test, path) else { return true };
                self.problems.push(format!("--filter tests {}, but {problem}", path.join(".")));
                test.matches(None)
            }
        }
    }

    /// Why no record has a value at this path that passes the test.
    fn problem(&self, test: &Pattern, path: &[&str]) -> Option<String> {
        match path {
            ["eventName"] => {
                let is_met = EVENT_NAMES.iter().any(|it| test.matches(Some(&Value::from(*it))));
                (!is_met).then(|| format!("its values are {}", EVENT_NAMES.join(", ")))
            }
            ["eventSource"] => (!test.matches(Some(&Value::from(EVENT_SOURCE))))
                .then(|| format!("its value is {EVENT_SOURCE}")),
            ["userIdentity"] => {
                Some("that is an object; test a member, such as userIdentity.type".to_owned())
            }
            ["dynamodb", image @ ("NewImage" | "OldImage"), ..]
                if let Some(view) = self.view.filter(|view| lacks(view, image)) =>
            {
                Some(format!("a stream with the view {view} has no {image}"))
            }
            ["dynamodb", "Keys" | "NewImage" | "OldImage", rest @ ..] => match rest {
                [_, .., "BOOL" | "NULL"] => None,
                [_, .., last] if TEXT_TYPES.contains(last) => (!admits_text(test))
                    .then(|| "that is a string in a record, even for a number".to_owned()),
                _ => {
                    Some("the path must end with an attribute's type, such as .S or .N".to_owned())
                }
            },
            _ if MEMBERS.contains(&&*path.join(".")) => None,
            _ => Some("records have no such member (names are case-sensitive)".to_owned()),
        }
    }
}

fn lacks(view: &str, image: &str) -> bool {
    matches!(
        (view, image),
        ("KEYS_ONLY", _) | ("NEW_IMAGE", "OldImage") | ("OLD_IMAGE", "NewImage")
    )
}

fn has_members(pattern: &Pattern) -> bool {
    match pattern {
        Pattern::All(parts) | Pattern::Any(parts) => parts.iter().any(has_members),
        _ => matches!(pattern, Pattern::Member(..)),
    }
}

/// Whether the test of a value can succeed for a string, or for an absent value.
fn admits_text(test: &Pattern) -> bool {
    match test {
        Pattern::All(parts) | Pattern::Any(parts) => parts.iter().any(admits_text),
        Pattern::Equal(value) => value.is_string(),
        _ => !matches!(test, Pattern::Numeric(..)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checked(patterns: &[&str]) -> Result<Vec<String>, String> {
        let filters = Vec::from_iter(patterns.iter().map(|it| Pattern::parse(it).unwrap()));
        check(&filters, Some("NEW_IMAGE"))
    }

    #[test]
    fn filters_that_can_match_cause_no_warning() {
        assert_eq!(checked(&[]), Ok(vec![]));
        for pattern in [
            "{}",
            r#"{"eventSource":["aws:dynamodb"]}"#,
            r#"{"eventName":["INSERT","REMOVE"],"dynamodb.NewImage.state.S":["paid"]}"#,
            r#"{"eventName":[{"anything-but":"REMOVE"}],"userIdentity":{"type":["Service"]}}"#,
            r#"{"dynamodb":{"NewImage":{"a.b":{"M":{"c":{"BOOL":[true]}}}}}}"#,
            r#"{"$or":[{"dynamodb.Keys.id.N":["1"]},{"dynamodb.SizeBytes":[{"numeric":[">",9]}]}]}"#,
            r#"{"dynamodb.NewImage.state.S":[{"exists":false}]}"#,
        ] {
            assert_eq!(checked(&[pattern]), Ok(vec![]), "{pattern}");
        }
    }

    #[test]
    fn a_filter_that_cannot_match_is_an_error_alone_and_a_warning_beside_one_that_can() {
        for (pattern, words) in [
            (r#"{"eventname":["INSERT"]}"#, "tests eventname, but records have no such member"),
            (r#"{"eventSource":["aws:dynamo"]}"#, "its value is aws:dynamodb"),
            (r#"{"userIdentity":[{"exists":true}]}"#, "such as userIdentity.type"),
            (r#"{"eventName":["insert"]}"#, "INSERT, MODIFY, REMOVE"),
            (r#"{"eventName":["INSERT"],"dynamodb.newImage.a.S":["x"]}"#, "no such member"),
            (r#"{"dynamodb":{"NewImage":{"state":["paid"]}}}"#, "attribute's type"),
            (r#"{"dynamodb.NewImage.n.N":[5,{"numeric":[">",5]}]}"#, "a string"),
            (r#"{"dynamodb.OldImage.state.S":["paid"]}"#, "has no OldImage"),
        ] {
            let error = checked(&[pattern]).unwrap_err();
            assert!(error.contains("every record") && error.contains(words), "{error}");
            let usable = r#"{"eventName":["REMOVE"]}"#;
            let either = format!(r#"{{"$or":[{usable},{pattern}]}}"#);
            for filters in [&[usable, pattern][..], &[&either]] {
                let warnings = checked(filters).unwrap();
                assert!(warnings.len() == 1 && warnings[0].contains(words), "{warnings:?}");
            }
        }
    }

    #[test]
    fn the_absence_of_an_unknown_member_matches_every_record_and_causes_a_warning() {
        assert_eq!(checked(&[r#"{"eventname":[{"exists":false}]}"#]).unwrap().len(), 1);
    }
}
