//! Checks the ARNs in a policy. A mistyped one would make an Allow too wide, or a Deny too narrow.

use crate::pattern::Pattern;
use crate::{ACCOUNT, Resource, is_other_service};

/// What an ARN can name below a table.
const TABLE_PARTS: [&str; 5] = ["index", "stream", "backup", "export", "import"];

pub(crate) fn is_account(text: &str) -> bool {
    text.len() == 12 && text.bytes().all(|it| it.is_ascii_digit())
}

/// The six fields of an ARN. As on AWS, a last field `*` also stands for the fields after it.
pub(crate) fn fields(text: &str) -> Result<[&str; 6], String> {
    let mut fields = Vec::from_iter(text.splitn(6, ':'));
    if fields.last() == Some(&"*") {
        fields.resize(6, "*");
    }
    match <[&str; 6]>::try_from(fields) {
        _ if text.trim() != text => Err(format!("{text:?} begins or ends with a space")),
        Ok(fields @ ["arn" | "*", ..]) => Ok(fields),
        _ => Err(format!(
            "expected * or arn:PARTITION:SERVICE:REGION:ACCOUNT:RESOURCE, not {text:?}"
        )),
    }
}

pub(crate) fn check_account(account: &str) -> Result<(), String> {
    match account.is_empty() || Pattern::without_variables(account).matches(ACCOUNT, &()) {
        true => Ok(()),
        false => Err(format!("{account} is another account; this cluster's is {ACCOUNT}")),
    }
}

/// The text without spaces around it, and with the partition, region and account that Forebay's principals have.
pub(crate) fn in_own_account(text: &str) -> String {
    match text.trim().splitn(6, ':').collect::<Vec<_>>()[..] {
        ["arn", _, service, _, _, path] => format!("arn:aws:{service}::{ACCOUNT}:{path}"),
        [account] if is_account(account) => ACCOUNT.to_owned(),
        _ => text.trim().to_owned(),
    }
}

impl Resource {
    pub(crate) fn parse(text: &str) -> Result<Resource, String> {
        if text.splitn(6, ':').take(5).any(|it| it.contains("${")) {
            return Err("a variable can only be in the last part of an ARN".to_owned());
        }
        let [_, _, name, region, account, path] = fields(text)?;
        let service = Pattern::without_variables(name);
        let [matches_tables, matches_roles] =
            ["dynamodb", "iam"].map(|it| service.matches(it, &()));
        // A shard iterator can be rewritten to name any stream of its table, so a label would not bind GetRecords.
        let path =
            path.split_once("/stream/").map_or(path.to_owned(), |it| format!("{}/stream/*", it.0));
        let pattern = Pattern::parse(&path, true)?;
        if matches_tables || matches_roles {
            if region.contains('/') || is_account(region) {
                return Err(format!("{region} is no region"));
            }
            check_account(account)?;
        } else if !is_other_service(name) && name != "sts" {
            return Err(format!("expected dynamodb, iam or another known service, not {name:?}"));
        }
        if matches_tables && !(matches_roles && can_begin_with(&path, "role/")) {
            check_table_path(&path, &pattern.outline())?;
        }
        Ok(Resource { matches_tables, matches_roles, path: pattern })
    }
}

fn can_begin_with(path: &str, kind: &str) -> bool {
    path.starts_with(kind) || path.split_once(['*', '?']).is_some_and(|it| kind.starts_with(it.0))
}

/// Fails if the last part of a DynamoDB ARN could match nothing. `outline` has a star for each wildcard and variable.
fn check_table_path(path: &str, outline: &str) -> Result<(), String> {
    if !["table/", "global-table/"].iter().any(|kind| can_begin_with(path, kind)) {
        return Err(format!("the last part of a DynamoDB ARN begins with table/, unlike {path:?}"));
    }
    let is_foreign = |it: &char| !it.is_ascii_alphanumeric() && !"_.-/*".contains(*it);
    if let Some(character) = outline.chars().find(is_foreign) {
        return Err(format!("no name of a table or index has the character {character:?}"));
    }
    match outline.split('/').collect::<Vec<_>>()[..] {
        [_, "", ..] => Err("expected a table's name after table/".to_owned()),
        [_, table, part, ..]
            if !table.contains('*') && !part.contains('*') && !TABLE_PARTS.contains(&part) =>
        {
            Err(format!("expected {} after the table, not {part:?}", TABLE_PARTS.join(" or ")))
        }
        _ => Ok(()),
    }
}
