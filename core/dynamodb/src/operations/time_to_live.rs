//! UpdateTimeToLive and DescribeTimeToLive.

use forebay_core::limits::KEY_ATTRIBUTE_NAME_BYTES_MAX;
use serde_json::{Value, json};

use super::Parsed;
use super::names::table_name;
use super::table::{Describe, only_table_name};
use super::table_description::Table;
use super::update_table::{Change, modify};
use crate::error::{Error, Result};
use crate::json::Params;

/// `TimeToLiveSpecification`.
#[derive(Debug, Default)]
struct Specification {
    is_enabled: bool,
    attribute: String,
}

pub(super) fn update(params: &mut Params<'_>) -> Parsed {
    const SPECIFICATION: &str = "TimeToLiveSpecification";
    let (name, mut wanted) = (table_name(params)?, Specification::default());
    if let Some(mut given) = params.require(SPECIFICATION).object(SPECIFICATION)? {
        let attribute = given
            .require("AttributeName")
            .sized_text("AttributeName", 1..=KEY_ATTRIBUTE_NAME_BYTES_MAX)?;
        wanted.attribute = attribute.unwrap_or_default().into_owned();
        wanted.is_enabled = given.require("Enabled").get("Enabled")?.unwrap_or_default();
        given.reject_unread()?;
    }
    params.finish()?;
    modify(name, wanted)
}

impl Change for Specification {
    fn apply(&self, table: &mut Table) -> Result<bool> {
        let current = &mut table.settings.features.ttl_attribute;
        let problem = match (current.as_ref(), self.is_enabled) {
            (Some(other), _) if *other != self.attribute => format!(
                "TimeToLive is active on a different AttributeName: current AttributeName is {other}"
            ),
            (Some(_), true) => "TimeToLive is already enabled".to_owned(),
            (None, false) => "TimeToLive is already disabled".to_owned(),
            _ => {
                *current = self.is_enabled.then(|| self.attribute.clone());
                return Ok(false);
            }
        };
        Err(Error::validation(problem))
    }

    fn response(&self) -> Value {
        json!({ "TimeToLiveSpecification": { "AttributeName": self.attribute, "Enabled": self.is_enabled } })
    }
}

pub(super) fn describe(params: &mut Params<'_>) -> Parsed {
    let respond = |table: Table| {
        let description = match table.settings.features.ttl_attribute {
            Some(name) => json!({ "AttributeName": name, "TimeToLiveStatus": "ENABLED" }),
            None => json!({ "TimeToLiveStatus": "DISABLED" }),
        };
        json!({ "TimeToLiveDescription": description })
    };
    Ok(Box::new(Describe { name: only_table_name(params)?, respond }))
}
