//! How each operation orders and words the faults of a request.
//!
//! DynamoDB has two validation frameworks. The older one lists all violated constraints in a fixed order of members,
//! and quotes their values. The newer one, of 2026, serves the operations on items. It hands a request to the older one
//! if it cannot read it, because a required member is missing or the JSON is too deep.

use std::fmt::Write as _;

use super::Raw;
use crate::error::{Error, Exception, capitalized};

/// The most objects and lists inside each other that the newer framework reads.
const NEWER_DEPTH_MAX: usize = 127;

/// When an operation reports what is wrong with a table's name, beyond its length as a parameter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Names {
    First,
    WithOthers,
    /// Once all other constraints hold.
    Last,
}

/// One operation's row of the table.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Style {
    /// The order in which the older framework lists members. Others follow as they were read.
    order: &'static str,
    names: Names,
    /// Whether it has the newer framework, to which the other fields apply.
    pub(crate) is_newer: bool,
    /// The members whose violated bound is reported alone, and without the value.
    unquoted: &'static str,
    /// The members whose violation is reported alone, and without the count.
    uncounted: &'static str,
    /// Whether every other fault that the request shows by itself is counted as one validation error.
    counts_all: bool,
    /// Whether it stops at the first unknown choice, but lists all faults of a name. The others do the opposite.
    stops_at_choice: bool,
}

const OLDER: Style = Style {
    order: "",
    names: Names::Last,
    is_newer: false,
    unquoted: "",
    uncounted: "",
    counts_all: false,
    stops_at_choice: false,
};
const NEWER: Style = Style { is_newer: true, unquoted: "TableName", ..OLDER };
const WRITE: Style = Style { counts_all: true, ..NEWER };
const PAGE: Style = Style {
    unquoted: "TableName Limit Segment TotalSegments",
    uncounted: "ConditionalOperator",
    ..NEWER
};
const BATCH: Style = Style { names: Names::WithOthers, unquoted: "RequestItems Keys", ..NEWER };

impl Style {
    /// The table.
    pub(crate) fn of(operation: &str) -> Style {
        match operation {
            "GetItem" => NEWER,
            "PutItem" => Style {
                order: "ReturnValues ConditionalOperator Item ReturnValuesOnConditionCheckFailure \
                        ReturnConsumedCapacity ReturnItemCollectionMetrics TableName",
                ..WRITE
            },
            "UpdateItem" => Style {
                order: "ReturnConsumedCapacity TableName ReturnValues ConditionalOperator \
                        ReturnValuesOnConditionCheckFailure ReturnItemCollectionMetrics Key",
                uncounted: "ReturnConsumedCapacity",
                stops_at_choice: true,
                ..WRITE
            },
            "DeleteItem" => Style {
                order: "ReturnValues ConditionalOperator ReturnValuesOnConditionCheckFailure \
                        ReturnConsumedCapacity ReturnItemCollectionMetrics Key TableName",
                ..WRITE
            },
            "Query" | "Scan" => PAGE,
            "BatchGetItem" | "BatchWriteItem" => BATCH,
            "TransactGetItems" | "TransactWriteItems" => {
                Style { unquoted: "TransactItems ClientRequestToken", ..BATCH }
            }
            "CreateTable" => Style {
                order: "GlobalSecondaryIndexes LocalSecondaryIndexes",
                names: Names::First,
                ..OLDER
            },
            _ => OLDER,
        }
    }

    /// The style for a request with this body.
    pub(super) fn for_body(self, body: Raw<'_>) -> Style {
        if body.is_too_deep() { self.older() } else { self }
    }

    fn older(self) -> Style {
        Style { order: self.order, names: self.names, ..OLDER }
    }

    /// The error for these violations, of which there is at least one.
    pub(super) fn report(self, violations: &[Violation]) -> Error {
        let is_unreadable = violations.iter().any(|it| it.kind == Kind::Missing);
        let style = if is_unreadable { self.older() } else { self };
        let find = |members, kinds: &[Kind]| {
            violations
                .iter()
                .find(|it| kinds.contains(&it.kind) && place(members, it.name()).is_some())
        };
        if let Some(it) = find(style.unquoted, &[Kind::Bound]) {
            return counted(&[format!("Value at '{}' {FAILED}: {}", it.exact_path(), it.rule)]);
        }
        let is_name = |it: &&Violation| matches!(it.kind, Kind::NameLength | Kind::NamePattern);
        let (mut names, others): (Vec<_>, Vec<_>) = violations.iter().partition(is_name);
        match (style.is_newer, style.stops_at_choice) {
            (true, true) => names.reverse(),
            (true, false) if style.names == Names::Last => names.truncate(1),
            _ => {}
        }
        let mut listed = match style.names {
            Names::WithOthers => violations.iter().collect(),
            Names::First if !names.is_empty() => names,
            _ if others.is_empty() => names,
            _ => others,
        };
        if !style.is_newer {
            listed.sort_by_key(|it| place(style.order, it.outermost()).unwrap_or(usize::MAX));
        } else if let Some(it) =
            find("ReturnValues", &[Kind::Choice]).filter(|_| style.stops_at_choice)
        {
            listed = vec![it];
        } else if let Some(it) = find(style.uncounted, &[Kind::Choice]) {
            return Error::validation(it.text(style));
        }
        counted(&listed.iter().map(|it| it.text(style)).collect::<Vec<_>>())
    }

    /// Words a fault that a request shows by itself, and that is no violated constraint.
    pub(super) fn fault(self, error: Error) -> Error {
        match self.counts_all && error.exception == Exception::Validation {
            true => error.counted(),
            false => error,
        }
    }
}

impl Raw<'_> {
    /// Whether its request is too deep for the newer framework.
    pub(crate) fn is_too_deep(self) -> bool {
        self.document.depth() > NEWER_DEPTH_MAX
    }
}

impl Error {
    /// The error as the only one of a list of validation errors.
    pub(crate) fn counted(self) -> Error {
        Error { cause: self.cause, ..counted(&[self.message]) }
    }
}

const FAILED: &str = "failed to satisfy constraint";

fn place(members: &str, member: &str) -> Option<usize> {
    members.split_ascii_whitespace().position(|it| it.eq_ignore_ascii_case(member))
}

fn counted(faults: &[String]) -> Error {
    let (count, plural) = (faults.len(), if faults.len() == 1 { "" } else { "s" });
    Error::validation(format!("{count} validation error{plural} detected: {}", faults.join("; ")))
}

/// The kinds of constraint that the styles tell apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Missing,
    /// Of a length or a number.
    Bound,
    Choice,
    /// Of a table's name.
    NameLength,
    /// Of a table's name or ARN.
    NamePattern,
    Other,
}

/// A violated constraint.
#[derive(Debug)]
pub(super) struct Violation {
    pub(super) kind: Kind,
    /// What precedes the member's name.
    pub(super) path: String,
    pub(super) member: String,
    /// As a message quotes it.
    pub(super) value: String,
    pub(super) rule: String,
}

impl Violation {
    /// The request's member that contains it.
    fn outermost(&self) -> &str {
        self.path.split_once('.').map_or(self.name(), |it| it.0)
    }

    /// The member's name, without the key of an entry in it.
    fn name(&self) -> &str {
        self.member.split('.').next().unwrap_or_default()
    }

    fn exact_path(&self) -> String {
        capitalized(format_args!("{}{}", self.path, self.member))
    }

    fn text(&self, style: Style) -> String {
        let Violation { kind, path, member, value, rule } = self;
        let mut text = format!("Value {value} at '{path}{}' {FAILED}: ", camel_case(member));
        // The newer framework has its own lists for two choices.
        let choices = match &**member {
            _ if !style.is_newer || *kind != Kind::Choice => return text + rule,
            "ReturnValues" => {
                text = capitalized(format_args!("{FAILED}: "));
                "ALL_OLD, UPDATED_OLD, ALL_NEW, UPDATED_NEW, NONE"
            }
            "ConditionalOperator" => "AND, OR",
            _ => return text + rule,
        };
        _ = write!(text, "Member must satisfy enum value set: [{choices}]");
        text
    }
}

pub(super) fn camel_case(name: &str) -> String {
    let mut name = name.to_owned();
    if let Some(first) = name.get_mut(..1) {
        first.make_ascii_lowercase();
    }
    name
}
