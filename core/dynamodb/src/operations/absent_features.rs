//! Describes the features that Forebay lacks as off, and lets them be turned off. Tools do that for every table.

use serde_json::{Value, json};

use super::names::{checked_table_name, optional_name, table_name};
use super::needs::{Asked, Asker, Need};
use super::table::{Local, only_table_name};
use super::table_description::{Table, describe_request};
use super::{Context, Next, Operation, Parsed};
use crate::auth::Right;
use crate::error::{Error, Exception, Result};
use crate::json::Params;
use crate::native::NativeReply;

/// A response that is fixed, provided that the table and its global index exist.
#[derive(Debug)]
struct Off {
    table: String,
    index: Option<String>,
    response: Result<Value>,
}

impl Operation for Off {
    fn ask(&self, asker: &Asker<'_>) -> Asked {
        asker.ask_for_tables(self, |need| Need {
            part: self.index.as_deref().map(|it| ("index", it)),
            ..need
        })
    }

    fn resources(&self) -> &[String] {
        std::slice::from_ref(&self.table)
    }

    fn right(&self, listed: Option<Right>) -> Option<Right> {
        listed.or(Some(Right::Describe))
    }

    fn start(&mut self, _: &Context) -> Result<Next> {
        Ok(describe_request(&self.table))
    }

    fn reply(&mut self, _: &Context, _: usize, reply: &NativeReply) -> Result<Next> {
        let features = Table::from_reply(reply, &self.table)?.settings.features;
        if let Some(name) = &self.index
            && features.index(name).is_none_or(|it| it.is_local)
        {
            let message = format!("Requested resource not found: Index: {name} not found");
            return Err(Error::new(Exception::ResourceNotFound, message));
        }
        self.response.as_ref().map(Next::json).map_err(Error::clone)
    }
}

pub(super) fn describe_insights(params: &mut Params<'_>) -> Parsed {
    Ok(Box::new(insights(params)?))
}

fn insights(params: &mut Params<'_>) -> Result<Off> {
    let (table, index) = (table_name(params)?, optional_name(params, "IndexName")?);
    params.finish()?;
    let mut response = json!({ "TableName": table, "ContributorInsightsStatus": "DISABLED" });
    index.iter().for_each(|name| response["IndexName"] = json!(name));
    Ok(Off { table, index, response: Ok(response) })
}

pub(super) fn update_insights(params: &mut Params<'_>) -> Parsed {
    const ACTION: &str = "ContributorInsightsAction";
    let action = params.require(ACTION).choice(ACTION, &["ENABLE", "DISABLE"])?;
    params.choice("ContributorInsightsMode", &["ACCESSED_AND_THROTTLED_KEYS", "THROTTLED_KEYS"])?;
    let mut off = insights(params)?;
    if action != Some("DISABLE") {
        off.response =
            Err(Error::unsupported("Contributor Insights; `forebay admin heat` shows hot keys"));
    }
    Ok(Box::new(off))
}

pub(super) fn list_insights(params: &mut Params<'_>) -> Parsed {
    fn none() -> Value {
        json!({ "ContributorInsightsSummaries": [] })
    }
    let table = params.text("TableName")?.map(|it| checked_table_name(params, "TableName", &it));
    params.text("NextToken")?;
    params.integer("MaxResults", 0..=100)?;
    params.finish()?;
    match table {
        Some(table) => Ok(Box::new(Off { table, index: None, response: Ok(none()) })),
        None => Ok(Box::new(Local(|_| none()))),
    }
}

pub(super) fn describe_kinesis(params: &mut Params<'_>) -> Parsed {
    let table = only_table_name(params)?;
    let response = json!({ "TableName": table, "KinesisDataStreamDestinations": [] });
    Ok(Box::new(Off { table, index: None, response: Ok(response) }))
}

/// As in DynamoDB, these operations see only the global tables of version 2017.11.29.
pub(super) fn list_legacy_global(params: &mut Params<'_>) -> Parsed {
    optional_name(params, "ExclusiveStartGlobalTableName")?;
    params.integer("Limit", 1..=i64::MAX)?;
    params.text("RegionName")?;
    params.finish()?;
    Ok(Box::new(Local(|_| json!({ "GlobalTables": [] }))))
}

pub(super) fn describe_legacy_global(params: &mut Params<'_>) -> Parsed {
    let name =
        optional_name(params.require("GlobalTableName"), "GlobalTableName")?.unwrap_or_default();
    params.finish()?;
    let message = format!("Global table not found: {name}. DescribeTable lists a table's replicas");
    Err(Error::new(Exception::GlobalTableNotFound, message))
}
