//! Whole tables, in a cluster with an archive: files, backups, restores and copies. Reading has a Scan as its floor,
//! and writing has BatchWriteItem.

use std::io::{BufWriter, Write as _};
use std::path::PathBuf;

use serde_json::{Value, json};

use super::api::Api;
use super::inputs::{key, orders, table, word};
use super::lab::{BUCKET, Feature, Lab, feature};
use crate::error::BenchError;

const READ: &str = "Scan";
const WRITE: &str = "BatchWriteItem";

pub(super) fn measure(lab: &mut Lab, items: u64) -> Result<(), BenchError> {
    for count in [items / 10, items] {
        let source = Source { name: format!("orders-{count}"), count };
        source.load(lab)?;
        source.commands(lab)?;
        source.by_nodes(lab)?;
    }
    lab.restart()?;
    let source = Source { name: format!("orders-{items}"), count: items };
    lab.api_job(source.row("Scan, uncached", READ), |api| api.scan(&source.name))
}

struct Source {
    name: String,
    count: u64,
}

impl Source {
    fn row(&self, what: &str, floor: &str) -> Feature {
        let name = |what| format!("{what}, {} items", self.count);
        feature(name(what)).items(self.count).floor(name(floor))
    }

    fn path(&self, lab: &Lab, suffix: &str) -> String {
        lab.bucket().join(format!("{}-{suffix}", self.name)).display().to_string()
    }

    fn load(&self, lab: &mut Lab) -> Result<(), BenchError> {
        let lines = orders(self.count, key).map(|item| format!(r#"{{"Item":{item}}}"#));
        write_lines(self.path(lab, "in.jsonl").into(), lines)?;
        let header = (0..20).fold("id".to_owned(), |line, at| format!("{line},c{at}"));
        let row = |number: u64| {
            (0..20).fold(number.to_string(), |line, at| line + "," + &word(number * 20 + at, 48))
        };
        let lines = [header].into_iter().chain((0..self.count).map(row));
        write_lines(self.path(lab, "in.csv").into(), lines)?;
        lab.api.create(table(&self.name, &["id"], &[]))?;
        wait_until_archived(&mut lab.api, &self.name)?;
        lab.calibrate();
        lab.api_job(self.row(WRITE, WRITE), |api| api.load(&self.name, orders(self.count, key)))?;
        lab.api_job(self.row(READ, READ), |api| api.scan(&self.name))
    }

    fn commands(&self, lab: &mut Lab) -> Result<(), BenchError> {
        let name = &*self.name;
        for (what, suffix) in [("JSON Lines", "out.jsonl"), ("CSV", "out.csv"), ("a folder", "out")]
        {
            let path = self.path(lab, suffix);
            let row = self.row(&format!("export to {what}"), READ);
            lab.job(row, |lab| lab.command(&["export", name, &path]))?;
        }
        let path = self.path(lab, "scanned.jsonl");
        lab.job(self.row("export --scan", READ), |lab| {
            lab.command(&["export", name, &path, "--scan"])
        })?;
        for (what, suffix) in [("JSON Lines", "in.jsonl"), ("CSV", "in.csv")] {
            let (path, target) = (self.path(lab, suffix), format!("{name}-{suffix}"));
            let row = self.row(&format!("import of {what}"), WRITE);
            lab.job(row, |lab| lab.command(&["import", &target, &path, "--key", "id:S"]))?;
        }
        let (url, state) = (format!("http://{}", lab.api.address), self.path(lab, "state"));
        let copied = format!("{name}-copied");
        let copy =
            ["copy", name, "--from", &url, "--to", &url, "--to-table", &copied, "--state", &state];
        lab.job(self.row("copy", WRITE), |lab| lab.command(&copy))?;
        lab.job(self.row("backup", READ), |lab| lab.command(&["backup", "create", name, name]))?;
        let restored = format!("{name}-restored");
        lab.job(self.row("restore, until it is archived", WRITE), |lab| {
            let used = lab.command(&["restore", name, "--to", &restored, "--backup", name])?;
            wait_until_archived(&mut lab.api, &restored).map(|()| used)
        })
    }

    fn by_nodes(&self, lab: &mut Lab) -> Result<(), BenchError> {
        let arn = lab.api.active(&self.name)?["TableArn"].take();
        let export = json!({"TableArn": arn, "S3Bucket": BUCKET, "S3Prefix": "exports"});
        lab.api_job(self.row("ExportTableToPointInTime", READ), |api| {
            transfer(api, "ExportTableToPointInTime", export, "Export", "ExportDescription")
        })?;
        let import = json!({
            "S3BucketSource": {"S3Bucket": BUCKET, "S3KeyPrefix": format!("{}-in.jsonl", self.name)},
            "InputFormat": "DYNAMODB_JSON",
            "TableCreationParameters": table(&format!("{}-imported", self.name), &["id"], &[]),
        });
        lab.api_job(self.row("ImportTable", WRITE), |api| {
            transfer(api, "ImportTable", import, "Import", "ImportTableDescription")
        })
    }
}

/// Starts an export or import, and waits until it has completed. `member` holds its description in responses.
fn transfer(
    api: &mut Api,
    operation: &str,
    request: Value,
    kind: &str,
    member: &str,
) -> Result<(), BenchError> {
    let (arn, status) = (format!("{kind}Arn"), format!("{kind}Status"));
    let describe = json!({&arn: api.call(operation, request)?[member][&arn]});
    let has_ended = |it: &Value| it[member][&status] != "IN_PROGRESS";
    let ended = api.until(&format!("Describe{kind}"), describe, has_ended)?;
    match ended[member][&status] == "COMPLETED" {
        true => Ok(()),
        false => Err(BenchError::Refused { what: "a transfer", words: ended.to_string() }),
    }
}

fn wait_until_archived(api: &mut Api, table: &str) -> Result<(), BenchError> {
    let is_restorable = |it: &Value| it.to_string().contains("LatestRestorableDateTime");
    api.until("DescribeContinuousBackups", json!({"TableName": table}), is_restorable).map(drop)
}

fn write_lines(path: PathBuf, mut lines: impl Iterator<Item = String>) -> Result<(), BenchError> {
    let written = std::fs::File::create(&path).map(BufWriter::new).and_then(|mut file| {
        lines.try_for_each(|line| writeln!(file, "{line}"))?;
        file.flush()
    });
    written.map_err(|source| BenchError::File { path, source })
}
