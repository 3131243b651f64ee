//! Table names and ARNs. A cluster is one account in every region. An ARN may name any account, but only the request's
//! region, or that of a [replica](super::own_replica) of a global table.

use std::cell::OnceCell;

use forebay_core::derived;
pub(super) use forebay_core::derived::stream::label as stream_label;
use forebay_core::limits::{TABLE_NAME_BYTES_MAX, TABLE_NAME_BYTES_MIN};
use forebay_core::transaction::HOME_TABLE;

use super::Context;
use crate::error::{Error, Result};
use crate::json::{Constraint, NamedArn, Params, Raw};

/// Characters of a name or ARN as a parameter.
const GIVEN_NAME_MAX: usize = 1024;
const PATTERN: &str = "satisfy regular expression pattern: [a-zA-Z0-9_.-]+";
const ARN_FORMAT: &str = "format is 'arn:<awsPartition>:<vendor>:<region>:<subscriber>:resourceType/resourceName', where \
    Resource name must have length less than or equal to 255, Resource name must have length greater than or equal to 3, \
    Resource name must satisfy regular expression pattern: [a-zA-Z0-9_.-]+";

impl Context {
    pub(super) fn region(&self) -> &str {
        self.region.as_deref().unwrap_or("us-east-1")
    }

    /// The table's ARN if the request gave that, and otherwise its name.
    pub(super) fn as_given<'n>(&'n self, table: &'n str) -> &'n str {
        self.arns.iter().find(|it| it.table == table).map_or(table, |it| &it.arn)
    }

    pub(crate) fn table_arn(&self, name: &str) -> String {
        table_arn(self.region(), name)
    }

    pub(super) fn backup_arn(&self, table: &str, id: &str) -> String {
        format!("{}/backup/{id}", self.table_arn(table))
    }

    pub(super) fn index_arn(&self, table: &str, index: &str) -> String {
        format!("{}/index/{index}", self.table_arn(table))
    }

    /// The ARN of the stream with this [`created`](forebay_core::table::Stream::created).
    pub(super) fn stream_arn(&self, table: &str, created_micros: u64) -> String {
        format!("{}/stream/{}", self.table_arn(table), stream_label(created_micros))
    }
}

pub(super) fn table_arn(region: &str, name: &str) -> String {
    format!("arn:aws:dynamodb:{region}:000000000000:table/{name}")
}

/// The name in `arn:PARTITION:dynamodb:REGION:ACCOUNT:table/NAME`.
pub(crate) fn name_in_arn(arn: &str) -> Option<&str> {
    let mut fields = arn.strip_prefix("arn:")?.splitn(5, ':');
    fields.nth(1).filter(|service| *service == "dynamodb")?;
    fields.nth(2)?.strip_prefix("table/")
}

/// Reads the optional ARN of a backup, and returns its table's name and its id.
pub(super) fn backup_arn(
    params: &mut Params<'_>,
    parameter: &str,
) -> Result<Option<(String, String)>> {
    let Some(arn) = params.sized_text(parameter, 37..=1024)? else { return Ok(None) };
    match name_in_arn(&arn).and_then(|path| path.split_once("/backup/")) {
        Some((table, id)) if is_well_formed(table) && is_well_formed(id) && !is_internal(table) => {
            Ok(Some((params.namespace.qualify(table), id.to_owned())))
        }
        _ => params
            .check_constraints()
            .and(Err(Error::validation(format!("Invalid Backup ARN: {arn}")))),
    }
}

/// Reads `TableName`, which may be an ARN. The result is meaningless after a violation.
pub(super) fn table_name(params: &mut Params<'_>) -> Result<String> {
    let Some(given) = params.require("TableName").text("TableName")? else {
        return Ok(String::new());
    };
    Ok(checked_table_name(params, "TableName", &given))
}

/// The name of the table that `given` denotes; violations are recorded for `parameter`.
pub(super) fn checked_table_name(params: &Params<'_>, parameter: &str, given: &str) -> String {
    if given.is_empty() || given.len() > GIVEN_NAME_MAX && given.chars().count() > GIVEN_NAME_MAX {
        params.check_length(parameter, &given, given.len(), 1..=GIVEN_NAME_MAX);
        return String::new();
    }
    let name = match given.starts_with("arn:").then(|| parse_table_arn(given)) {
        None => given,
        Some(Ok(name)) => name,
        Some(Err(problem)) => {
            let rule = worded(params, &problem, given);
            params.violates(Constraint::NamePattern, parameter, Some(&given), rule);
            return String::new();
        }
    };
    if !is_table_name(name) {
        let is_newer = params.style().is_newer;
        let length = if is_newer { name.chars().count() } else { name.encode_utf16().count() };
        check_name(
            params,
            parameter,
            name,
            length,
            [Constraint::NameLength, Constraint::NamePattern],
        );
    }
    check_not_internal(params, parameter, name);
    let table = qualified(params, parameter, name);
    // DynamoDB restores a table of another region too.
    if parameter == "SourceTableArn" {
        return table;
    }
    noted(params, table, given, || invalid_region(params, parameter, given))
}

/// The same for the keys of a batch's `RequestItems`. DynamoDB quotes all of `items`, and does not say what is wrong.
pub(super) fn batch_table_names(
    params: &Params<'_>,
    keys: &[String],
    items: Raw<'_>,
) -> Vec<String> {
    let (parameter, items) = ("RequestItems", format_args!("{items:?}"));
    let rule = |key: &str| match key.starts_with("arn:") {
        true => format!(
            "Map keys must satisfy constraint: [Valid resource name or resource arn must be given. Valid resource arn \
             {ARN_FORMAT}]"
        ),
        false => format!(
            "Map keys must satisfy constraint: [Member must have length less than or equal to 255, Member must have \
             length greater than or equal to 3, Member must {PATTERN}]"
        ),
    };
    let (mut names, refusal) = (Vec::new(), OnceCell::new());
    for key in keys {
        let name =
            if key.starts_with("arn:") { parse_table_arn(key).unwrap_or_default() } else { key };
        if !is_table_name(name) {
            params.violates(Constraint::Other, parameter, Some(&items), rule(key));
            break;
        }
        check_not_internal(params, parameter, name);
        let refusal =
            || refusal.get_or_init(|| params.error_for(parameter, &items, rule(key))).clone();
        names.push(noted(params, qualified(params, parameter, name), key, refusal));
    }
    names
}

/// The name in a table's ARN, or what is wrong with the ARN.
fn parse_table_arn(arn: &str) -> std::result::Result<&str, String> {
    let malformed = || format!("Valid ARN {ARN_FORMAT}");
    let fields: Vec<&str> = arn.splitn(6, ':').collect();
    let [_, partition, vendor, region, account, resource] = fields[..] else {
        return Err(malformed());
    };
    let (kind, name) = resource.split_once('/').ok_or_else(malformed)?;
    if [partition, vendor, region, kind, name].contains(&"") || name.contains('/') {
        return Err(malformed());
    }
    // Responses have the partition `aws` in every region. The others are named after their regions, as `aws-cn` is.
    let is_partition = partition == "aws"
        || partition.strip_prefix("aws-").is_some_and(|it| !it.is_empty() && region.contains(it));
    let is_account = account.len() == 12 && account.bytes().all(|it| it.is_ascii_digit());
    let of_name = |rule: &str| format!("Table name of ARN must {rule}");
    Err(match name.len() {
        _ if !is_partition => "Invalid AWS partition".to_owned(),
        _ if vendor != "dynamodb" => "Invalid vendor code".to_owned(),
        _ if !is_account => "Invalid subscriber ID".to_owned(),
        _ if kind != "table" => "Invalid resource type".to_owned(),
        _ if is_table_name(name) => return Ok(name),
        _ if !is_well_formed(name) => of_name(PATTERN),
        ..TABLE_NAME_BYTES_MIN => of_name("have length greater than or equal to 3"),
        _ => of_name("have length less than or equal to 255"),
    })
}

/// The older framework repeats an ARN after its invalid field.
fn worded(params: &Params<'_>, problem: &str, arn: &str) -> String {
    match !params.style().is_newer && problem.starts_with("Invalid") {
        true => format!("{problem} in '{arn:.400}'"),
        false => problem.to_owned(),
    }
}

fn invalid_region(params: &Params<'_>, parameter: &str, arn: &str) -> Error {
    params.error_for(parameter, &arn, worded(params, "Invalid AWS region", arn))
}

/// Returns `table`. `arn` is the `ResourceArn` that denotes it.
pub(super) fn with_region_noted(params: &Params<'_>, table: String, arn: &str) -> String {
    noted(params, table, arn, || invalid_region(params, "ResourceArn", arn))
}

/// Returns `table`. `given` is the name or ARN that denotes it. The call checks an ARN's region before it begins.
fn noted(
    params: &Params<'_>,
    table: String,
    given: &str,
    refusal: impl FnOnce() -> Error,
) -> String {
    if let Some(region) = given.strip_prefix("arn:").and_then(|it| it.split(':').nth(2)) {
        let refusal = params.region.is_some_and(|it| it != region).then(refusal);
        let (arn, region) = (given.to_owned(), region.to_owned());
        params.note_arn(NamedArn { table: table.clone(), arn, region, refusal });
    }
    table
}

fn qualified(params: &Params<'_>, parameter: &str, name: &str) -> String {
    let qualified = params.namespace.qualify(name);
    if name.len() <= TABLE_NAME_BYTES_MAX {
        let prefix_bytes = qualified.len() - name.len();
        let range = 0..=TABLE_NAME_BYTES_MAX - prefix_bytes;
        params.check_length_as(Constraint::Other, parameter, &name, name.len(), range);
    }
    qualified
}

/// Reads the optional name of a table, which cannot be an ARN.
pub(super) fn optional_table_name(
    params: &mut Params<'_>,
    parameter: &str,
) -> Result<Option<String>> {
    Ok(optional_name(params, parameter)?.map(|name| qualified(params, parameter, &name)))
}

/// Reads the optional name of an index or backup.
pub(super) fn optional_name(params: &mut Params<'_>, parameter: &str) -> Result<Option<String>> {
    let name = params.get::<String>(parameter)?;
    if let Some(name) = &name {
        check_name(params, parameter, name, name.chars().count(), [Constraint::Other; 2]);
        check_not_internal(params, parameter, name);
    }
    Ok(name)
}

/// `kinds` are those of the constraints on its length and on its pattern.
fn check_name(
    params: &Params<'_>,
    parameter: &str,
    name: &str,
    length: usize,
    kinds: [Constraint; 2],
) {
    let range = TABLE_NAME_BYTES_MIN..=TABLE_NAME_BYTES_MAX;
    params.check_length_as(kinds[0], parameter, &name, length, range);
    if !is_well_formed(name) {
        params.violates(kinds[1], parameter, Some(&name), format_args!("Member must {PATTERN}"));
    }
}

fn check_not_internal(params: &Params<'_>, parameter: &str, name: &str) {
    if derived::kind_of(name).is_some() {
        params.violation(
            parameter,
            Some(&name),
            "not name an internal table of an index or stream",
        );
    }
    if name == HOME_TABLE {
        params.violation(parameter, Some(&name), "not name the internal table of transactions");
    }
}

pub(super) fn is_table_name(name: &str) -> bool {
    (TABLE_NAME_BYTES_MIN..=TABLE_NAME_BYTES_MAX).contains(&name.len()) && is_well_formed(name)
}

/// Whether the API hides the table with this name.
pub(crate) fn is_internal(name: &str) -> bool {
    name == HOME_TABLE || derived::kind_of(name).is_some()
}

fn is_well_formed(name: &str) -> bool {
    !name.is_empty()
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'.' | b'-'))
}
