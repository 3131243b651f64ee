//! TagResource, UntagResource and ListTagsOfResource.

use forebay_core::table::{TableSettings, validate_table_name};
use serde_json::{Value, json};

use super::Parsed;
use super::names::{is_internal, name_in_arn, with_region_noted};
use super::needs::Need;
use super::table::Describe;
use super::table_description::Table;
use super::update_table::{Change, modify};
use crate::auth;
use crate::error::{Error, Exception, Result};
use crate::json::{Params, parse};
use crate::native::NativeReply;

const TAGS_MAX: usize = 50;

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

pub(super) fn add_tags(settings: &mut TableSettings, tags: &Tags) -> Result<()> {
    if tags.iter().any(|(key, _)| key.starts_with("aws:")) {
        return Err(Error::invalid_parameter("Tag keys that begin with aws: are reserved"));
    }
    settings.tags.extend(tags.iter().cloned());
    match settings.tags.len() > TAGS_MAX {
        true => Err(Error::invalid_parameter(format_args!("A table has at most {TAGS_MAX} tags"))),
        false => Ok(()),
    }
}

/// The tags in a table's description. None if the table does not exist.
pub(crate) fn described_tags(reply: &NativeReply, name: &str) -> Result<Option<auth::Tags>> {
    match Table::from_reply(reply, name) {
        Ok(table) => Ok(Some(auth::Tags::new(table.record.id.0, &table.settings.tags))),
        Err(error) if error.exception == Exception::ResourceNotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Reads `ResourceArn` as the last parameter, and returns the table's name.
fn finish_with_arn(params: &mut Params<'_>) -> Result<String> {
    finish_with_resource(params, |path| path)
}

/// The same, where `table_of` finds the table's name in the ARN's path.
pub(super) fn finish_with_resource(
    params: &mut Params<'_>,
    table_of: fn(&str) -> &str,
) -> Result<String> {
    let arn =
        params.require("ResourceArn").sized_text("ResourceArn", 1..=1283)?.unwrap_or_default();
    params.finish()?;
    let name = name_in_arn(&arn)
        .map(table_of)
        .filter(|name| validate_table_name(name).is_ok() && !is_internal(name));
    let invalid = || {
        Error::validation(format!("Invalid TableArn: Invalid ResourceArn provided as input {arn}"))
    };
    name.map(|name| with_region_noted(params, params.namespace.qualify(name), &arn))
        .ok_or_else(invalid)
}

#[derive(Debug)]
struct Tag(Tags);

impl Change for Tag {
    fn describe<'a>(&'a self, need: Need<'a>) -> Need<'a> {
        need.tagging(&self.0)
    }

    fn apply(&self, table: &mut Table) -> Result<bool> {
        add_tags(&mut table.settings, &self.0).map(|()| false)
    }
}

pub(super) fn tag(params: &mut Params<'_>) -> Parsed {
    let tags = read_tags(params.require("Tags"))?;
    let name = finish_with_arn(params)?;
    if tags.is_empty() {
        return Err(Error::validation("Tags must have at least one tag"));
    }
    modify(name, Tag(tags))
}

#[derive(Debug)]
struct Untag(Vec<String>);

impl Change for Untag {
    fn describe<'a>(&'a self, need: Need<'a>) -> Need<'a> {
        Need { tag_keys: self.0.iter().map(String::as_str).collect(), ..need }
    }

    fn apply(&self, table: &mut Table) -> Result<bool> {
        table.settings.tags.retain(|key, _| !self.0.contains(key));
        Ok(false)
    }
}

pub(super) fn untag(params: &mut Params<'_>) -> Parsed {
    let keys = params.require("TagKeys").list("TagKeys", 0..=usize::MAX)?.unwrap_or_default();
    let keys = keys.into_iter().map(parse).collect::<Result<_>>()?;
    modify(finish_with_arn(params)?, Untag(keys))
}

pub(super) fn list(params: &mut Params<'_>) -> Parsed {
    let token = params.text("NextToken")?;
    let name = finish_with_arn(params)?;
    if token.is_some() {
        // All tags fit into one response, so no token was ever issued.
        return Err(Error::validation("The provided NextToken is invalid"));
    }
    Ok(Box::new(Describe {
        name,
        respond: |table| {
            let tags = table.settings.tags.into_iter();
            json!({ "Tags": tags.map(|(key, value)| json!({ "Key": key, "Value": value })).collect::<Value>() })
        },
    }))
}
