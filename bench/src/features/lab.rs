//! Runs one `forebay dev`, and measures requests, jobs and commands on it.

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::Value;

use super::api::Api;
use super::meter::{Cost, Meter};
use super::report::Row;
use crate::error::BenchError;
use crate::fleet::process::OwnedDir;
use crate::fleet::{self, Member, Place, Store};
use crate::runner::Runner;

/// Requests cycle through so many keys.
pub(super) const KEYS: u64 = 64;
/// The bucket for exports and imports by the nodes, which is a directory.
pub(super) const BUCKET: &str = "files";

/// What a row measures.
#[derive(Clone, Debug)]
pub(super) struct Feature {
    name: String,
    floor: Option<String>,
    /// Of one request, or of the whole job.
    items: u64,
    /// Background work that the requests cause is part of their cost.
    has_background: bool,
}

pub(super) fn feature(name: impl Into<String>) -> Feature {
    Feature { name: name.into(), floor: None, items: 1, has_background: false }
}

impl Feature {
    pub(super) fn floor(self, name: impl Into<String>) -> Feature {
        let floor = Some(name.into()).filter(|it| *it != self.name);
        Feature { floor, ..self }
    }

    pub(super) fn items(self, items: u64) -> Feature {
        Feature { items, ..self }
    }

    pub(super) fn with_background(self) -> Feature {
        Feature { has_background: true, ..self }
    }
}

pub(super) struct Lab<'a> {
    pub(super) runner: &'a Runner,
    pub(super) api: Api,
    pub(super) meter: Meter,
    place: Place,
    round: Duration,
    /// Numbers the requests.
    serial: u64,
    rows: Vec<Row>,
    // In this order: the process ends before its directory goes.
    server: Option<Member>,
    dir: OwnedDir,
}

impl<'a> Lab<'a> {
    pub(super) fn start(
        runner: &'a Runner,
        place: &Place,
        round: Duration,
        archived: bool,
    ) -> Result<Lab<'a>, BenchError> {
        let dir = OwnedDir::create(&place.data_dir, "features")?;
        // A timer's checkpoint would charge one row for the writes of others.
        let mut place = place.with(["--no-pin", "--routers", "1", "--checkpoint-seconds", "3600"]);
        place.kept_data = Some(dir.path().join("data"));
        if !fleet::has_small_wal() {
            place = place.with(["--memory", "1536MiB"]);
        }
        if archived {
            let create = |name| {
                let path = dir.path().join(name);
                let made = std::fs::create_dir(&path).and_then(|()| path.canonicalize());
                Ok(made.map_err(|source| BenchError::File { path, source })?.display().to_string())
            };
            let [archive, bucket]: [Result<String, BenchError>; 2] =
                ["archive", BUCKET].map(create);
            place = place.with(["--archive", &archive?, "--allow-bucket", &bucket?]);
        }
        let (server, api, meter) = serve(&place)?;
        let (server, rows) = (Some(server), Vec::new());
        let mut lab = Lab { runner, api, meter, place, round, serial: 0, rows, server, dir };
        lab.calibrate();
        Ok(lab)
    }

    /// Stops the server with a checkpoint, and starts it again. Items are then read from pages.
    pub(super) fn restart(&mut self) -> Result<(), BenchError> {
        self.server.take().map_or(Ok(()), Member::terminate)?;
        let (server, api, meter) = serve(&self.place)?;
        (self.server, self.api, self.meter) = (Some(server), api, meter);
        self.calibrate();
        Ok(())
    }

    /// Measures the idle server, whose cost grows with its tables.
    pub(super) fn calibrate(&mut self) {
        self.meter
            .calibrate((self.round * 5).clamp(Duration::from_millis(100), Duration::from_secs(2)));
    }

    /// The nodes' addresses for native clients.
    pub(super) fn nodes(&self) -> &str {
        self.server.as_ref().expect("it runs between restarts").announced("native")
    }

    /// A directory for files, which is removed with the server's.
    pub(super) fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub(super) fn bucket(&self) -> PathBuf {
        self.dir().join(BUCKET)
    }

    /// Measures a request of the DynamoDB API. In `template`, `@K` stands for one of [`KEYS`] keys, and `@U` for a
    /// unique text.
    pub(super) fn requests(
        &mut self,
        feature: Feature,
        operation: &str,
        template: Value,
    ) -> Result<(), BenchError> {
        let template = template.to_string();
        let at_once = if feature.items >= 25 || template.len() > 50_000 { 4 } else { 32 };
        self.rounds(feature, at_once, |lab, numbers| {
            let body = |number: u64| {
                let key = (number % KEYS).to_string();
                template.replace("@K", &key).replace("@U", &format!("{number:012}"))
            };
            lab.api.wave(operation, numbers.map(body).collect()).map(|_| Duration::ZERO)
        })
    }

    /// Records the median of three rounds. `wave` sends one request for each number, and returns the client's CPU time.
    pub(super) fn rounds(
        &mut self,
        feature: Feature,
        at_once: u64,
        mut wave: impl FnMut(&mut Lab, std::ops::Range<u64>) -> Result<Duration, BenchError>,
    ) -> Result<(), BenchError> {
        self.runner.step(&format!("measuring {}", feature.name));
        let mut round = |lab: &mut Lab, cpu_min: Duration, requests_min: u64| {
            let (before, first, mut client) = (lab.meter.read(), lab.serial, Duration::ZERO);
            let until = lab.meter.cpu() + cpu_min;
            while lab.serial - first < requests_min || lab.meter.cpu() < until {
                lab.serial += at_once;
                client += wave(lab, lab.serial - at_once..lab.serial)?;
            }
            if feature.has_background {
                lab.meter.wait_until_quiet();
            }
            let cost =
                Cost { client_micros: client.as_secs_f64() * 1e6, ..lab.meter.since(before) };
            Ok::<Cost, BenchError>(cost.per(((lab.serial - first) * feature.items) as f64))
        };
        // The warm-up writes every key, for the rows that read them.
        round(self, Duration::ZERO, if feature.items == 1 { KEYS } else { 1 })?;
        let cpu_min = if feature.has_background { 3 * self.round } else { self.round };
        let costs: Result<Vec<Cost>, _> = (0..3).map(|_| round(self, cpu_min, 1)).collect();
        let mut costs = costs?;
        costs.sort_by(|a, b| a.total_micros().total_cmp(&b.total_micros()));
        self.record(feature, costs[1]);
        Ok(())
    }

    /// Measures `work` once, with the background work that follows it. It returns the client's CPU time.
    pub(super) fn job(
        &mut self,
        feature: Feature,
        work: impl FnOnce(&mut Lab) -> Result<Duration, BenchError>,
    ) -> Result<(), BenchError> {
        self.runner.step(&format!("measuring {}", feature.name));
        let before = self.meter.read();
        let client_micros = work(self)?.as_secs_f64() * 1e6;
        self.meter.wait_until_quiet();
        let cost = Cost { client_micros, ..self.meter.since(before) }.per(feature.items as f64);
        self.record(feature, cost);
        Ok(())
    }

    /// Measures a job that only calls the DynamoDB API.
    pub(super) fn api_job(
        &mut self,
        feature: Feature,
        work: impl FnOnce(&mut Api) -> Result<(), BenchError>,
    ) -> Result<(), BenchError> {
        self.job(feature, |lab| work(&mut lab.api).map(|()| Duration::ZERO))
    }

    /// Runs `forebay` with these words and made-up credentials, and returns its CPU time.
    pub(super) fn command(&self, words: &[&str]) -> Result<Duration, BenchError> {
        let environment = [
            &format!("FOREBAY_NODE={}", self.nodes()),
            "AWS_ACCESS_KEY_ID=madeup",
            "AWS_SECRET_ACCESS_KEY=madeup",
            "AWS_REGION=us-east-1",
            "AWS_EC2_METADATA_DISABLED=true",
            &fleet::forebay("features", &self.place)?,
        ];
        let words = Vec::from_iter(environment.iter().chain(words).map(ToString::to_string));
        Ok(Duration::from_micros(fleet::client::run("env", &words, &self.place)?.cpu_micros))
    }

    fn record(&mut self, Feature { name, floor, .. }: Feature, cost: Cost) {
        self.rows.push(Row { name, cost, floor, times_floor: None });
    }

    pub(super) fn into_rows(self) -> Vec<Row> {
        self.rows
    }
}

fn serve(place: &Place) -> Result<(Member, Api, Meter), BenchError> {
    let server = Member::start(&Store::ForebayApi, "forebay", place)?;
    let address = server.announced("dynamodb").trim_start_matches("http://").parse();
    let api = Api::new(address.expect("`dev` announces the address that it was given"));
    let meter = Meter::new(server.pids().next().expect("it was started here"));
    Ok((server, api, meter))
}
