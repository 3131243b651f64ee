//! Requests beside many tables. The floor is the same request beside a tenth of them.

use serde_json::json;

use super::inputs::{key, string, table, with};
use super::lab::{Lab, feature};
use crate::error::BenchError;

pub(super) fn measure(lab: &mut Lab, most: u64) -> Result<(), BenchError> {
    let name = |at: u64| format!("table{at}");
    for numbers in [0..most / 10, most / 10..most] {
        let beside = |what: &str, count: u64| format!("{what}, {count} tables");
        let row = |what: &str| feature(beside(what, numbers.end)).floor(beside(what, most / 10));
        lab.api_job(row("CreateTable").items(numbers.end - numbers.start), |api| {
            let requests = numbers.clone().map(|at| table(&name(at), &["id"], &[]).to_string());
            for some in Vec::from_iter(requests).chunks(10) {
                api.wave("CreateTable", some.to_vec())?;
            }
            numbers.clone().try_for_each(|at| api.active(&name(at)).map(drop))
        })?;
        lab.calibrate();
        let first = json!({"TableName": name(0)});
        let item = with(key("@K"), json!({"u": string("@U")}));
        for (operation, request) in [
            ("DescribeTable", first.clone()),
            ("DescribeTimeToLive", first.clone()),
            ("ListTables", json!({})),
            ("PutItem", with(first.clone(), json!({"Item": item}))),
            ("GetItem", with(first.clone(), json!({"Key": key("@K")}))),
        ] {
            lab.requests(row(operation), operation, request)?;
        }
        let more = || (0..5).map(|at| format!("more{}-{at}", numbers.end));
        more().try_for_each(|it| lab.api.create(table(&it, &["id"], &[])).map(drop))?;
        lab.api_job(row("DeleteTable").items(5), |api| {
            more().try_for_each(|it| api.call("DeleteTable", json!({"TableName": it})).map(drop))
        })?;
    }
    Ok(())
}
