//! Table names and ARNs. A cluster is one account in every region: an ARN's region and account select nothing,
//! except among the [replicas](super::own_replica) of a global table.

use forebay_core::derived;
pub(super) use forebay_core::derived::stream::label as stream_label;
use forebay_core::limits::{TABLE_NAME_BYTES_MAX, TABLE_NAME_BYTES_MIN};
use forebay_core::transaction::HOME_TABLE;

use super::Context;
use crate::error::{Error, Result};
use crate::json::Params;

impl Context {
    pub(super) fn region(&self) -> &str {
        self.region.as_deref().unwrap_or("us-east-1")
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
    let name = name_in_arn(given).unwrap_or(given);
    check_name(params, parameter, name);
    with_region_noted(params, qualified(params, parameter, name), given)
}

/// Returns `table`. `given` is the name or ARN that denotes it.
pub(super) fn with_region_noted(params: &Params<'_>, table: String, given: &str) -> String {
    if let Some(region) = given.strip_prefix("arn:").and_then(|it| it.split(':').nth(2)) {
        params.note_arn(&table, region);
    }
    table
}

fn qualified(params: &Params<'_>, parameter: &str, name: &str) -> String {
    let qualified = params.namespace.qualify(name);
    if name.len() <= TABLE_NAME_BYTES_MAX {
        let prefix_bytes = qualified.len() - name.len();
        params.check_length(parameter, &name, name.len(), 0..=TABLE_NAME_BYTES_MAX - prefix_bytes);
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
    name.iter().for_each(|name| check_name(params, parameter, name));
    Ok(name)
}

fn check_name(params: &Params<'_>, parameter: &str, name: &str) {
    if !is_well_formed(name) {
        params.violation(
            parameter,
            Some(&name),
            "satisfy regular expression pattern: [a-zA-Z0-9_.-]+",
        );
    }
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
    let length = name.encode_utf16().count();
    params.check_length(parameter, &name, length, TABLE_NAME_BYTES_MIN..=TABLE_NAME_BYTES_MAX);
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
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte))
}
