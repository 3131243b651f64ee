//! Describes an operation for the authorization [decision](crate::auth). A *need* is one permission that an operation
//! requires: an action on a resource, together with the partition keys and attributes that the action accesses. A batch
//! or a transaction has one need for each request in it.
//!
//! **Rule (fail closed).** A policy's condition on partition keys or attributes must cover every way in which a request
//! can name or return a key or an attribute. A request that returns whole items accesses attributes that it does not
//! name, and a scan accesses keys that it does not name. This module reports such attributes or keys to the policy as
//! [`Values::Unbounded`]. A condition on an unbounded value always gets the result that is worse for the request, so
//! the request cannot bypass the condition.

use std::borrow::Cow;
use std::cell::Cell;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use forebay_core::item::{ItemRef, Value, ValueRef};
use forebay_core::message::ReturnValues;
use forebay_core::table::{KeyAttribute, Projected, TableRecord};
use forebay_policy::{Action, Facts, Key, Values};

use super::capacity::Report;
use super::index_read::IndexRead;
use super::write_request::{self, WriteRequest};
use super::{Context, Operation};
use crate::auth::{Authority, Reason, Right, source_of_failures};
use crate::error::{Error, Exception};
use crate::expression::KeyCondition;

/// The most [steps](Facts::spend) that the evaluation of policies may take for one request. A step is about one
/// comparison. A request that exceeds the limit is denied. The limit is needed because a client with temporary
/// credentials writes its own session policy, and an expensive policy could otherwise block the router's thread.
const STEPS_MAX: usize = 4 << 20;

pub(crate) type Asked = Result<(), Box<Objection>>;

/// The reason why the authorization check does not let a request run.
#[derive(Debug)]
pub(crate) enum Objection {
    /// The request is denied. The fields are the error for the client, and the name of the table to which access was
    /// denied.
    Denied(Error, String),
    /// Some PartiQL statements of a batch or a transaction are denied. The fields are each statement's error, and the
    /// table of the first denied one.
    Statements(Vec<Option<Error>>, String),
    /// A policy tests the tags of a table, and the router does not know those tags. The field is the table's name.
    UnknownTags(String),
}

/// Checks the permissions that an operation requires (its `Need`s) against the rights and policies of the caller.
pub(crate) struct Asker<'a> {
    pub(crate) authority: &'a Authority,
    pub(crate) context: &'a Context,
    /// The operation's name.
    pub(crate) name: &'a str,
    pub(crate) right: Option<Right>,
    /// Whether the request's tables were found, and the request is valid for them. If false, the call fails in any
    /// case. The authorization check then only decides whether the client gets the original error or an access-denied
    /// error.
    pub(crate) is_valid: bool,
    /// The work that the evaluation of policies has done for this request so far, in steps of about one comparison
    /// each. `STEPS_MAX` limits it.
    pub(crate) steps: Cell<usize>,
    /// The id of the last table whose tags a decision has read. A restore asks about its source last.
    pub(crate) tagged_table_id: Cell<Option<u64>>,
}

/// The partition key values that a request accesses, which policies can test.
#[derive(Debug, Default)]
pub(super) enum Keys<'a> {
    /// The request accesses no item.
    #[default]
    None,
    /// A single partition key value. A table's partition key always consists of one attribute.
    One(Cow<'a, str>),
    /// One value for each attribute of the partition key. An index's partition key can consist of several attributes.
    Parts(Vec<Cow<'a, str>>),
    All,
    /// The keys are not known yet, for example because the table or index has not been found. The request reads no item
    /// until it has been authorized again with its keys.
    Pending,
}

/// One permission that an operation requires: an action on a resource, with the facts about the request that a policy's
/// conditions can test.
#[derive(Debug)]
pub(super) struct Need<'a> {
    pub(super) action: Action,
    pub(super) table: &'a str,
    /// The part of the resource's ARN after the table name, as (kind, name), such as `index` and the index's name. None
    /// if the resource is the table itself.
    pub(super) part: Option<(&'static str, &'a str)>,
    /// The right (such as read or write) that permits the action without any policy, and the table on which the
    /// caller's access key must have that right. None if the action is permitted to every access key that has any
    /// right.
    pub(super) right: Option<(Right, &'a str)>,
    pub(super) keys: Keys<'a>,
    /// The top-level attributes that the request names or returns.
    pub(super) attributes: Vec<&'a str>,
    /// Whether the request also returns attributes that it does not name.
    pub(super) returns_all: bool,
    pub(super) select: Option<&'static str>,
    pub(super) return_values: &'static [&'static str],
    pub(super) is_full_scan: Option<bool>,
    pub(super) report: Option<Report>,
    pub(super) tags: &'a [(String, String)],
    pub(super) tag_keys: Vec<&'a str>,
}

impl<'a> Need<'a> {
    pub(super) fn new(action: Action, right: Right, table: &'a str) -> Need<'a> {
        Need {
            action,
            table,
            part: None,
            right: Some((right, table)),
            keys: Keys::None,
            attributes: Vec::new(),
            returns_all: false,
            select: None,
            return_values: &[],
            is_full_scan: None,
            report: None,
            tags: &[],
            tag_keys: Vec::new(),
        }
    }

    pub(super) fn reporting(self, report: Report) -> Need<'a> {
        Need { report: Some(report), ..self }
    }

    pub(super) fn tagging(self, tags: &'a [(String, String)]) -> Need<'a> {
        Need { tags, tag_keys: tags.iter().map(|it| &*it.0).collect(), ..self }
    }

    pub(super) fn naming(mut self, attributes: impl IntoIterator<Item = &'a String>) -> Need<'a> {
        self.attributes.extend(attributes.into_iter().map(String::as_str));
        self
    }

    /// Restricts the need to one item. `attributes` is an encoded item or key, which contains the item's partition key.
    /// All its attributes count as named by the request.
    pub(super) fn item(mut self, table: Option<&TableRecord>, attributes: &'a [u8]) -> Need<'a> {
        let item = ItemRef::trusted(attributes);
        self.attributes.extend(item.iter().map(|(name, _)| name));
        self.keys =
            table.map_or(Keys::Pending, |table| match item.get(&table.schema.partition.name) {
                Some(ValueRef::S(text)) => Keys::One(text.into()),
                Some(ValueRef::N(number)) => Keys::One(number.to_string().into()),
                Some(ValueRef::B(bytes)) => Keys::One(BASE64_STANDARD.encode(bytes).into()),
                _ => Keys::All,
            });
        self
    }

    /// Marks the need as a read. With a projection, the read returns only the attributes that the request names.
    /// Without a projection, it returns all attributes.
    pub(super) fn projecting(self, has_projection: bool) -> Need<'a> {
        let select = Some(if has_projection { "SPECIFIC_ATTRIBUTES" } else { "ALL_ATTRIBUTES" });
        Need { select, returns_all: !has_projection, ..self }
    }

    /// Records which attributes a page of a Query or Scan returns. Must be called after [`Need::paging`]. If the
    /// request has no `Select` parameter, policies see the default value that takes effect instead.
    pub(super) fn selecting(
        self,
        asker: &Asker<'a>,
        select: Option<&'static str>,
        has_projection: bool,
    ) -> Need<'a> {
        let projected = IndexRead::of(asker.context).map(|it| &it.index.projected);
        let select = select
            .or((self.part.is_some() && !has_projection).then_some("ALL_PROJECTED_ATTRIBUTES"));
        match (select, projected) {
            (None, _) => self.projecting(has_projection),
            (Some("ALL_PROJECTED_ATTRIBUTES"), Some(Projected::Include(names))) => {
                Need { select, ..self }.naming(names)
            }
            (Some("ALL_PROJECTED_ATTRIBUTES"), Some(Projected::KeysOnly))
            | (Some("COUNT" | "SPECIFIC_ATTRIBUTES"), _) => Need { select, ..self },
            _ => Need { select, returns_all: true, ..self },
        }
    }

    /// Records the `ReturnValues` of a write or of a condition check. `old_on_failure` means that a failed condition
    /// returns the old item, which policies see as `ALL_OLD`.
    pub(super) fn returning(self, values: ReturnValues, old_on_failure: bool) -> Need<'a> {
        let both: &[&str] = match values {
            ReturnValues::None if old_on_failure => &["ALL_OLD"],
            ReturnValues::None => &["NONE"],
            ReturnValues::AllOld => &["ALL_OLD"],
            ReturnValues::AllNew => &["ALL_NEW", "ALL_OLD"],
            ReturnValues::UpdatedOld => &["UPDATED_OLD", "ALL_OLD"],
            ReturnValues::UpdatedNew => &["UPDATED_NEW", "ALL_OLD"],
        };
        let returns_all =
            old_on_failure || matches!(values, ReturnValues::AllOld | ReturnValues::AllNew);
        Need { return_values: if old_on_failure { both } else { &both[..1] }, returns_all, ..self }
    }

    /// Records what `write` accesses: its item's key, the attributes that it names, and the values that it returns. The
    /// caller must add the attributes that the write's condition uses.
    pub(super) fn writing(self, table: Option<&TableRecord>, write: &'a WriteRequest) -> Need<'a> {
        let need = self
            .item(table, &write.attributes)
            .returning(write.return_values, write.return_old_on_failure);
        match &write.action {
            write_request::Action::Update(update) => need.naming(update.attributes()),
            _ => need,
        }
    }

    /// Marks the need as one page of a Query or Scan, on the call's table or on `index`. `key` is the key condition of
    /// a Query, and None for a Scan. The key attributes count as accessed, because a page returns them in
    /// `LastEvaluatedKey`.
    pub(super) fn paging(
        mut self,
        asker: &Asker<'a>,
        index: Option<&'a str>,
        key: Option<&'a KeyCondition>,
    ) -> Need<'a> {
        self.part = index.map(|name| ("index", name));
        let (table, found) =
            (asker.table(0), asker.is_valid.then(|| IndexRead::of(asker.context)).flatten());
        let Some(table) = table.filter(|_| index.is_none() || found.is_some()) else {
            return Need { keys: Keys::Pending, ..self };
        };
        let index = found.map(|it| &it.index.schema);
        let partition =
            index.map_or(std::slice::from_ref(&table.schema.partition), |it| &it.partition);
        let value = |attribute: &KeyAttribute| key_text(key?.equal_value(&attribute.name)?);
        self.keys =
            partition.iter().map(value).collect::<Option<_>>().map_or(Keys::All, Keys::Parts);
        self.naming(
            table.schema.keys().chain(index.iter().flat_map(|it| it.keys())).map(|it| &it.name),
        )
    }
}

/// Converts the value of a key attribute to the text with which policies compare it. Binary values become Base64. None
/// for a type that a key cannot have.
pub(super) fn key_text(value: &Value) -> Option<Cow<'_, str>> {
    match value {
        Value::S(text) => Some(text.into()),
        Value::N(number) => Some(number.to_string().into()),
        Value::B(bytes) => Some(BASE64_STANDARD.encode(bytes).into()),
        _ => None,
    }
}

/// Supplies the values of IAM condition keys, such as `dynamodb:LeadingKeys`, while policies are evaluated for one
/// `Need`.
struct Asking<'a> {
    asker: &'a Asker<'a>,
    need: &'a Need<'a>,
    /// Whether a policy has asked for a tag that the router does not know.
    lacks_tags: Cell<bool>,
}

impl Asking<'_> {
    fn resource_tag(&self, key: &str) -> Values<'_> {
        let Asking { asker, need, .. } = self;
        let record = asker.context.tables.iter().find(|it| it.name == need.table);
        // A restore needs the admin right for its new table, whose items it only writes.
        let reads_items = need.returns_all && !matches!(need.right, Some((Right::Admin, _)));
        match asker.authority.tags(need.table) {
            _ if need.table == "*" => Values::Absent,
            Some(Some(tags))
                if tags.is_deleted || record.is_none_or(|it| it.id.0 == tags.table_id) =>
            {
                asker.tagged_table_id.set(Some(tags.table_id));
                tags.get(key)
            }
            // The table does not exist, but the request may still reach its data: the history, backups and exports of a
            // deleted table remain. The deleted table's tags are lost, so the tag's value is `Unbounded`. A condition
            // on the tag then gets the result that is worse for the request.
            Some(None) if record.is_none() && (reads_items || need.part.is_some()) => {
                Values::Unbounded
            }
            Some(None) if record.is_none() => Values::Absent,
            _ if !asker.is_valid => Values::Pending,
            _ => {
                self.lacks_tags.set(true);
                Values::Unbounded
            }
        }
    }
}

impl Facts for Asking<'_> {
    fn spend(&self, steps: usize) -> bool {
        self.asker.steps.update(|it| it.saturating_add(steps));
        self.asker.steps.get() <= STEPS_MAX
    }

    fn get(&self, key: &Key) -> Values<'_> {
        let Asking { asker, need, .. } = self;
        match (key, &need.keys) {
            (Key::PartitionKey(_) | Key::Attributes | Key::FullTableScan, Keys::Pending) => {
                Values::Pending
            }
            (Key::PartitionKey(_), Keys::All) => Values::Unbounded,
            (Key::PartitionKey(0), Keys::One(value)) => Some(&**value).into(),
            (Key::PartitionKey(at), Keys::Parts(values)) => values.get(*at).map(|it| &**it).into(),
            (Key::PartitionKey(_), _) => Values::Absent,
            (Key::Attributes, _) if need.returns_all => Values::Unbounded,
            (Key::Attributes, _) => Values::Many(&need.attributes),
            (Key::Select, _) => need.select.into(),
            (Key::ReturnValues, _) => Values::Many(need.return_values),
            (Key::ReturnConsumedCapacity, _) => need.report.map(Report::name).into(),
            (Key::FullTableScan, _) => {
                need.is_full_scan.map(|it| if it { "true" } else { "false" }).into()
            }
            (Key::EnclosingOperation, _) => {
                Some(asker.name).filter(|it| it.contains("Transact")).into()
            }
            (Key::ResourceTag(name), _) => self.resource_tag(name),
            (Key::TagKeys, _) => Values::Many(&need.tag_keys),
            (Key::RequestTag(name), _) => {
                // A request can have two tags whose keys differ only in case. Policies ignore the case of tag keys, so
                // they cannot tell which tag is meant. The value is then `Unbounded`, and a condition on the tag gets
                // the result that is worse for the request.
                let mut tags = need.tags.iter().filter(|it| it.0.to_lowercase() == *name);
                match (tags.next(), tags.next()) {
                    (tag, None) => tag.map(|it| &*it.1).into(),
                    _ => Values::Unbounded,
                }
            }
            _ => asker.authority.get(key),
        }
    }
}

impl<'a> Asker<'a> {
    /// The metadata of the request's table at position `place` in [`Operation::table_names`]. None if the request is
    /// invalid.
    pub(super) fn table(&self, place: usize) -> Option<&'a TableRecord> {
        self.context.tables.get(place).filter(|_| self.is_valid).map(AsRef::as_ref)
    }

    /// The policy action that has the same name as the operation.
    pub(super) fn action(&self) -> Action {
        Action::named(self.name)
            .expect("transactions and statements name the actions of their members")
    }

    /// The resource part of the need's ARN, such as `table/Orders` or `table/Orders/index/ByDate`.
    pub(super) fn resource(&self, need: &Need<'_>) -> String {
        let table = self.context.namespace.unqualified(need.table);
        match need.part {
            Some((kind, name)) => ["table/", table, "/", kind, "/", name].concat(),
            None => ["table/", table].concat(),
        }
    }

    pub(super) fn ask(&self, need: &Need<'_>) -> Asked {
        self.decide(need)?.map_err(|reason| self.denial(need, reason))?;
        self.heed_source(need)
    }

    /// A trigger's failure table holds any of its source's items. So a read of it is denied if the same action on all of
    /// the source is.
    fn heed_source(&self, need: &Need<'_>) -> Asked {
        let is_read = need.returns_all || need.select.is_some();
        let Some(source) = source_of_failures(need.table).filter(|_| is_read) else {
            return Ok(());
        };
        let whole = Need { keys: Keys::All, ..Need::new(need.action, Right::Read, source) };
        let tagged_table_id = self.tagged_table_id.get();
        let asked = self.heed_denies(&whole.projecting(false));
        self.tagged_table_id.set(tagged_table_id);
        asked
    }

    /// Like [`Asker::ask`], but only a Deny objects.
    pub(super) fn heed_denies(&self, need: &Need<'_>) -> Asked {
        match self.decide(need)? {
            Err(reason @ Reason::Explicit(_)) => Err(self.denial(need, reason)),
            _ => Ok(()),
        }
    }

    /// Combines the results for the statements of a batch or a transaction, each of which is denied by itself.
    pub(super) fn each_statement(results: impl Iterator<Item = Asked>) -> Asked {
        let (mut errors, mut first_table) = (Vec::new(), None);
        for result in results {
            errors.push(match result.map_err(|it| *it) {
                Ok(()) => None,
                Err(Objection::Denied(error, table)) => {
                    first_table.get_or_insert(table);
                    Some(error)
                }
                Err(other) => return Err(Box::new(other)),
            });
        }
        first_table.map_or(Ok(()), |table| Err(Box::new(Objection::Statements(errors, table))))
    }

    fn decide(&self, need: &Need<'_>) -> Result<Result<(), Reason>, Box<Objection>> {
        let (principal, resource) = (&self.authority.principal, self.resource(need));
        let facts = Asking { asker: self, need, lacks_tags: Cell::new(false) };
        let has_right = need.right.map_or_else(
            || principal.may_list(),
            |(right, table)| principal.rights.allow(right, table),
        );
        let question = self.authority.question(need.action, &resource, &facts);
        let decision = self.authority.decide(need.table, &question, has_right);
        if self.steps.get() > STEPS_MAX {
            let message =
                "The request names too many attributes for the conditions in the caller's policies";
            let error = Error::new(Exception::AccessDenied, message);
            return Err(Box::new(Objection::Denied(error, need.table.to_owned())));
        }
        if facts.lacks_tags.get() {
            return Err(Box::new(Objection::UnknownTags(need.table.to_owned())));
        }
        Ok(decision)
    }

    fn denial(&self, need: &Need<'_>, reason: Reason) -> Box<Objection> {
        let arn = self.context.table_arn(&self.resource(need)["table/".len()..]);
        let message = reason.message(&self.authority.principal.caller_arn, need.action, &arn);
        Box::new(Objection::Denied(
            Error::new(Exception::AccessDenied, message),
            need.table.to_owned(),
        ))
    }

    /// Checks that the caller may perform the action named after the operation, on each table on which the operation
    /// needs a right. `adjust` adds the operation's own details to each `Need` before the check.
    pub(super) fn ask_for_tables<'o>(
        &self,
        operation: &'o (impl Operation + ?Sized),
        adjust: impl Fn(Need<'o>) -> Need<'o>,
    ) -> Asked {
        use Action::{DescribeStream, GetRecords, GetShardIterator, ListStreams};
        let action = self.action();
        // Stream actions are checked against `stream/*` instead of a particular stream. A client can edit a shard
        // iterator to name any stream of its table, so a permission for only one stream could not be enforced.
        let part = matches!(action, DescribeStream | GetRecords | GetShardIterator | ListStreams)
            .then_some(("stream", "*"));
        let on_all = Need { part, right: None, ..Need::new(action, Right::Describe, "*") };
        let Some(right) = self.right else { return self.ask(&on_all) };
        let needed = operation.needed_rights(right);
        if needed.is_empty() {
            return Err(self.denial(&on_all, Reason::NO_ALLOW));
        }
        needed.into_iter().try_for_each(|(right, table)| {
            let need = Need { part, ..Need::new(action, right, table) };
            let reaches_items = matches!(right, Right::Read | Right::Write);
            self.ask(&adjust(if reaches_items {
                Need { keys: Keys::All, returns_all: true, ..need }
            } else {
                need
            }))
        })
    }
}
