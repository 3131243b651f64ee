//! TagResource, UntagResource and ListTagsOfResource.
//!
//! A stream's tags are stored among its table's, with the prefix `aws:LABEL/`, which no client can give a key.

use forebay_core::table::validate_table_name;
use serde_json::{Value, json};

use super::create_table::first_repeated;
use super::names::{is_internal, name_in_arn, stream_label, with_region_noted};
use super::needs::{Asked, Asker, Need};
use super::table_description::{Table, describe_request};
use super::update_table::{Change, modify};
use super::{Context, Next, Operation, Parsed};
use crate::auth;
use crate::error::{Error, Exception, Result};
use crate::json::{Params, parse};
use crate::native::NativeReply;

const TAGS_MAX: usize = 50;
const RESERVED: &str = "aws:";

/// Keys and values.
type Tags = Vec<(String, String)>;

/// Reads `Tags`. The result is meaningless after a violation.
pub(super) fn read_tags(params: &mut Params<'_>) -> Result<Tags> {
    let tags = params.objects("Tags", 0..=usize::MAX, |tag| {
        let key = tag.require("Key").sized_text("Key", 1..=128)?.unwrap_or_default();
        let value = tag.require("Value").sized_text("Value", 0..=256)?.unwrap_or_default();
        Ok((key.into_owned(), value.into_owned()))
    })?;
    Ok(tags.unwrap_or_default())
}

/// The tags in a table's description. None if the table does not exist.
pub(crate) fn described_tags(reply: &NativeReply, name: &str) -> Result<Option<auth::Tags>> {
    match Table::from_reply(reply, name) {
        Ok(table) => Ok(Some(auth::Tags::new(table.record.id.0, &table.settings.tags))),
        Err(error) if error.exception == Exception::ResourceNotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// The checks that need no table.
pub(super) fn check_tags(tags: &Tags) -> Result<()> {
    let keys = || tags.iter().map(|(key, _)| key);
    Err(Error::validation(if let Some(key) = first_repeated(keys()) {
        format!("Duplicate Tag Keys provided as input: Duplicate Tag Key found {key}")
    } else if let Some(key) = keys().find(|key| key.starts_with(RESERVED)) {
        format!("Tag Key cannot be prefixed with aws:, Key: {key}")
    } else {
        return check_count(tags.len());
    }))
}

fn check_count(tags: usize) -> Result<()> {
    let message = "Number of Tags exceed the current limit for the provided ResourceArn";
    if tags > TAGS_MAX { Err(Error::validation(message)) } else { Ok(()) }
}

/// The table or stream that a `ResourceArn` names.
#[derive(Debug)]
pub(super) struct Target {
    pub(super) arn: String,
    pub(super) table: String,
    /// A stream's label.
    pub(super) stream: Option<String>,
}

impl Target {
    /// Reads `ResourceArn` as the last parameter. `invalid` makes the error for the ARN of anything else.
    pub(super) fn finish(params: &mut Params<'_>, invalid: fn(&str) -> Error) -> Result<Target> {
        let arn =
            params.require("ResourceArn").sized_text("ResourceArn", 1..=1283)?.unwrap_or_default();
        params.finish()?;
        let path = name_in_arn(&arn).unwrap_or_default();
        let (name, stream) =
            path.split_once("/stream/").map_or((path, None), |it| (it.0, Some(it.1.to_owned())));
        if validate_table_name(name).is_err() || is_internal(name) {
            return Err(invalid(&arn));
        }
        let table = with_region_noted(params, params.namespace.qualify(name), &arn);
        Ok(Target { table, stream, arn: arn.into_owned() })
    }

    fn of_tags(params: &mut Params<'_>) -> Result<Target> {
        Target::finish(params, |arn| {
            Error::validation(format!(
                "Invalid TableArn: Invalid ResourceArn provided as input {arn}"
            ))
        })
    }

    fn not_found(&self) -> Error {
        let message = format!("Requested resource not found: ResourceArn: {} not found", self.arn);
        Error::new(Exception::ResourceNotFound, message)
    }

    fn describe<'a>(&'a self, need: Need<'a>) -> Need<'a> {
        Need { part: self.stream.as_deref().map(|it| ("stream", it)), ..need }
    }

    /// The prefix of its tags' stored keys.
    fn prefix(&self, table: &Table) -> Result<String> {
        let Some(label) = &self.stream else { return Ok(String::new()) };
        let prefix = format!("{RESERVED}{label}/");
        stream_prefixes(table).into_iter().find(|it| *it == prefix).ok_or_else(|| self.not_found())
    }
}

fn stream_prefixes(table: &Table) -> Vec<String> {
    let streams = table.settings.feature_state.streams.iter();
    streams.map(|it| format!("{RESERVED}{}/", stream_label(it.created))).collect()
}

/// The tags with this prefix, without it.
fn tags_of<'t>(table: &'t Table, prefix: &'t str) -> impl Iterator<Item = (&'t str, &'t String)> {
    let tags = table.settings.tags.iter();
    let own = tags.filter_map(move |(key, value)| Some((key.strip_prefix(prefix)?, value)));
    own.filter(|(key, _)| !key.starts_with(RESERVED))
}

/// TagResource or UntagResource.
#[derive(Debug)]
struct Retag {
    target: Target,
    added: Tags,
    removed: Vec<String>,
}

impl Change for Retag {
    fn describe<'a>(&'a self, need: Need<'a>) -> Need<'a> {
        let mut need = self.target.describe(need).tagging(&self.added);
        need.tag_keys.extend(self.removed.iter().map(String::as_str));
        need
    }

    fn missing(&self, _: Error) -> Error {
        self.target.not_found()
    }

    fn apply(&self, table: &mut Table) -> Result<bool> {
        let (prefix, streams) = (self.target.prefix(table)?, stream_prefixes(table));
        let tags = &mut table.settings.tags;
        // The tags of streams that have expired.
        tags.retain(|key, _| {
            !key.starts_with(RESERVED) || streams.iter().any(|it| key.starts_with(it))
        });
        for key in self.removed.iter().filter(|key| !key.starts_with(RESERVED)) {
            tags.remove(&format!("{prefix}{key}"));
        }
        tags.extend(
            self.added.iter().map(|(key, value)| (format!("{prefix}{key}"), value.clone())),
        );
        let count = if self.added.is_empty() { 0 } else { tags_of(table, &prefix).count() };
        check_count(count).map(|()| false)
    }
}

pub(super) fn tag(params: &mut Params<'_>) -> Parsed {
    let added = read_tags(params.require("Tags"))?;
    let target = Target::of_tags(params)?;
    if added.is_empty() {
        return Err(Error::validation("Tags must have at least one tag"));
    }
    check_tags(&added)?;
    modify(target.table.clone(), Retag { target, added, removed: Vec::new() })
}

pub(super) fn untag(params: &mut Params<'_>) -> Parsed {
    let keys = params.require("TagKeys").list("TagKeys", 0..=usize::MAX)?.unwrap_or_default();
    let removed = keys.into_iter().map(parse).collect::<Result<_>>()?;
    let target = Target::of_tags(params)?;
    modify(target.table.clone(), Retag { target, added: Vec::new(), removed })
}

#[derive(Debug)]
struct List(Target);

pub(super) fn list(params: &mut Params<'_>) -> Parsed {
    let token = params.text("NextToken")?;
    let target = Target::of_tags(params)?;
    if token.is_some() {
        // All tags fit into one response, so no token was ever issued.
        return Err(Error::validation("The provided NextToken is invalid"));
    }
    Ok(Box::new(List(target)))
}

impl Operation for List {
    fn ask(&self, asker: &Asker<'_>) -> Asked {
        asker.ask_for_tables(self, |need| self.0.describe(need))
    }

    fn resources(&self) -> &[String] {
        std::slice::from_ref(&self.0.table)
    }

    fn start(&mut self, _: &Context) -> Result<Next> {
        Ok(describe_request(&self.0.table))
    }

    fn reply(&mut self, _: &Context, _: usize, reply: &NativeReply) -> Result<Next> {
        let table = match Table::from_reply(reply, &self.0.table) {
            Err(error) if error.exception == Exception::ResourceNotFound => {
                return Err(self.0.not_found());
            }
            table => table?,
        };
        let prefix = self.0.prefix(&table)?;
        let tags =
            tags_of(&table, &prefix).map(|(key, value)| json!({ "Key": key, "Value": value }));
        Ok(Next::json(&json!({ "Tags": tags.collect::<Value>() })))
    }
}
