//! `picture`: draws the README's picture from two reports: latency through disturbances, beside the peak rates.

use std::path::{Path, PathBuf};

use serde_json::Value;

use super::headline;
use crate::compare::statistics::Spread;
use crate::compare::table::whole;
use crate::error::BenchError;
use crate::report::json::write_text;
use crate::report::plots::latency_axis;
use crate::report::svg::{Axis, Chart, Mark, Scale, panels};

/// `forebay-bench picture`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct PictureArgs {
    /// The directory with disturb.json and production.json, into which picture.svg is written
    dir: PathBuf,
}

/// `forebay-bench picture`.
pub(crate) fn picture(PictureArgs { dir }: &PictureArgs) -> Result<(), BenchError> {
    let svg = draw(&read(dir, "disturb.json")?, &read(dir, "production.json")?);
    let needs = "the picture needs complete reports of `figures --only production` and of `disturb --phases \
        overload,backfill,node-death`";
    write_text(dir, "picture.svg", &svg.ok_or_else(|| BenchError::Usage(needs.to_owned()))?)?;
    println!("{}", dir.join("picture.svg").display());
    Ok(())
}

fn read(dir: &Path, name: &str) -> Result<Value, BenchError> {
    let path = dir.join(name);
    let parsed = std::fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
    parsed.map_err(|source| BenchError::File { path, source })
}

/// None if a report lacks a result.
fn draw(disturb: &Value, production: &Value) -> Option<String> {
    let charts = [
        (timeline(disturb)?, [0.0, 0.0, 680.0, 380.0]),
        (
            peaks(production, "puts", "Writes per second, with an index")?,
            [680.0, 0.0, 320.0, 200.0],
        ),
        (peaks(production, "gets", "Consistent reads per second")?, [680.0, 180.0, 320.0, 200.0]),
    ];
    let caption = [
        format!(
            "Left: {} Puts and as many Gets per second on each table. The overload and the backfill hit the busy \
             table. Failed requests are not in the lines.",
            disturb["settings"]["rate"]
        ),
        format!(
            "Right, in another run: three servers of each store, TLS, items of 1 KB. {}",
            production["memory"].as_str()?
        ),
        format!("All servers and clients share one machine: {}", disturb["hardware"].as_str()?),
        disturb["server_version"].as_str()?.to_owned(),
    ];
    Some(panels(&charts, &caption))
}

/// Each window gets the same width, because a backfill takes far longer than a failover.
fn timeline(disturb: &Value) -> Option<Chart> {
    let overload = format!("{} × the peak load", disturb["settings"]["times_peak"].as_f64()?);
    let windows = [
        ("calm", "calm"),
        ("overload", &overload),
        ("recovery", "recovery"),
        ("backfill", "index backfill"),
        ("node-death", "a node dies"),
    ];
    let (mut marks, mut ticks, mut all_us) = (Vec::new(), Vec::new(), Vec::new());
    for (place, (phase, title)) in windows.into_iter().enumerate() {
        let window = disturb["windows"].as_array()?.iter().find(|it| it["name"] == phase)?;
        let (from, from_s, mut errors) = (place as f64, window["from_s"].as_f64()?, 0.0);
        let seconds = window["to_s"].as_f64()? - from_s;
        let (name, is_shaded) = (title.to_owned(), place % 2 == 1);
        marks.push(Mark::Phase { from, to: from + 1.0, name, number: place + 1, is_shaded });
        for (colour, series) in disturb["series"].as_array()?.iter().enumerate() {
            let mut points = Vec::new();
            for row in series["intervals"].as_array()?.iter().filter(|it| it["phase"] == phase) {
                errors += row["errors"].as_f64()?;
                let x = from + (row["t_s"].as_f64()? - from_s) / seconds;
                points.extend((row["ops"] != 0).then_some((x, row["p99_us"].as_f64()?)));
            }
            all_us.extend(points.iter().map(|point| point.1));
            let table = if series["table"] == "other" { "other" } else { "busy table" };
            let name = format!("{table}: {}", series["operation"].as_str()?);
            marks.push(Mark::Line { points, colour, name, is_dashed: false });
        }
        ticks.push((from + 0.5, format!("{seconds:.0} s, {} failed", whole(errors))));
    }
    let x = Axis { label: String::new(), scale: Scale::Linear(0.0, windows.len() as f64), ticks };
    let title = "A light client's p99, in each half second".to_owned();
    Some(Chart { title, x, y: latency_axis(all_us.into_iter()), marks })
}

fn peaks(production: &Value, workload: &str, title: &str) -> Option<Chart> {
    let mut rates = Vec::new();
    for row in production["peaks"].as_array()? {
        let store = row["store"].as_str()?;
        let rounds =
            Vec::from_iter(row["rounds"].as_array()?.iter().filter_map(|it| it["ops_s"].as_f64()));
        if row["workload"] == workload && !store.ends_with("-other") && !rounds.is_empty() {
            rates.push((store.to_owned(), Spread::of(&rounds).median));
        }
    }
    let mut chart = headline::chart(title, &rates);
    chart.y.label.clear();
    for mark in &mut chart.marks {
        // The axis names the stores, so a legend adds nothing.
        if let Mark::Bars { name, .. } = mark {
            name.clear();
        }
    }
    (!rates.is_empty()).then_some(chart)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_picture_shows_medians_and_failures_and_needs_every_phase() {
        let windows = ["calm", "overload", "recovery", "backfill", "node-death"]
            .map(|name| json!({ "name": name, "from_s": 1, "to_s": 21 }));
        let row = json!({ "phase": "node-death", "t_s": 2, "ops": 0, "p99_us": 0, "errors": 7 });
        let mut disturb = json!({
            "settings": { "rate": 75, "times_peak": 2 }, "hardware": "", "server_version": "", "windows": windows,
            "series": [{ "table": "other", "operation": "put", "intervals": [row, row] }],
        });
        let rounds = [900, 10, 30].map(|it| json!({ "ops_s": it }));
        let peaks = ["puts", "gets"]
            .map(|it| json!({ "store": "forebay", "workload": it, "rounds": rounds }));
        let production = json!({ "memory": "", "peaks": peaks });
        let svg = draw(&disturb, &production).unwrap();
        assert!(svg.contains("20 s, 14 failed") && svg.contains("forebay: 30<"), "{svg}");
        disturb["windows"][2].take();
        assert_eq!(draw(&disturb, &production), None);
    }
}
