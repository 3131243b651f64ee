//! Renders `disturb.html`: the tables, and one timeline of the light client, the overload and the machine's pauses.

use super::overload::SecondRow;
use super::report::DisturbResults;
use crate::report::html::page_start;
use crate::report::plots::{count_axis, latency_axis, seconds_axis};
use crate::report::svg::{Axis, Chart, Mark, escape};

/// Of a chart, in CSS pixels on a wide screen.
const CHART_SIZE: (f64, f64) = (1100.0, 280.0);

pub(super) fn render(results: &DisturbResults) -> String {
    let mut out = page_start("Latency during overload and background work");
    out += &format!(
        "<div class=\"soft\">{}</div>",
        results.setup().map(|it| escape(&it)).join("<br>")
    );
    out.extend(
        results.warnings().iter().map(|it| format!("<div class=\"warn\">{}</div>", escape(it))),
    );
    for (title, table) in results.tables() {
        out += &format!("<h2>{title}</h2>{}", table.html());
    }
    out += "<h2>Timeline</h2><p class=\"soft\">Grey bands are the measured windows; a number is a row of the \
            first table. An operation counts when it ends.</p><div class=\"timeline\">";
    out.extend(charts(results).iter().map(|chart| chart.element_of_size(CHART_SIZE)));
    out + "</div></main></body></html>\n"
}

/// All have the same time axis.
fn charts(results: &DisturbResults) -> Vec<Chart> {
    let end_s = results.windows.last().map_or(0.0, |window| window.to_s);
    let chart = |title: &str, y: Axis, marks: Vec<Mark>| {
        let bands = results.windows.iter().zip(1..).map(|(window, number)| {
            let (from, to, name) = (window.from_s, window.to_s, window.name.to_owned());
            Mark::Phase { from, to, name, number, is_shaded: true }
        });
        let x = seconds_axis("seconds", 0.0, end_s);
        Chart { title: title.to_owned(), x, y, marks: bands.chain(marks).collect() }
    };
    let (mut latencies, mut errors) = (Vec::new(), Vec::new());
    for (colour, series) in results.series.iter().enumerate() {
        let name = format!("{} {}", series.table, series.operation);
        let rows = || series.intervals.iter().filter(|row| row.t_s <= end_s);
        let points = rows().filter(|row| row.ops > 0).map(|row| (row.t_s, row.p99_us)).collect();
        latencies.push(Mark::Line { points, colour, name: name.clone(), is_dashed: false });
        let bars = rows().filter(|row| row.errors > 0);
        let bars =
            Vec::from_iter(bars.map(|row| (row.t_s - row.seconds, row.t_s, row.errors as f64)));
        errors.extend((!bars.is_empty()).then_some(Mark::Bars { bars, colour, name }));
    }
    let counted = |title, label, marks: Vec<Mark>| {
        chart(title, count_axis(label, heights(&marks).into_iter().fold(0.0, f64::max)), marks)
    };
    let axis = latency_axis(heights(&latencies).into_iter());
    let mut charts = vec![chart("The light client's p99 of each interval", axis, latencies)];
    if !errors.is_empty() {
        charts.push(counted("The light client's errors", "in each interval", errors));
    }
    if let Some((overload, from_s)) = results.overload.as_ref().zip(results.overload_from_s) {
        let line = |name: &str, colour, value: fn(&SecondRow) -> Option<f64>| {
            let seconds = overload.seconds.iter().zip(0..);
            let points =
                seconds.filter_map(|(row, at)| Some((from_s + f64::from(at) + 0.5, value(row)?)));
            Mark::Line { points: points.collect(), colour, name: name.to_owned(), is_dashed: false }
        };
        let offered = line("offered", 5, |row| Some(row.offered as f64));
        let goodput = line("goodput", 2, |row| Some(row.goodput as f64));
        charts.push(counted("The overloading client", "Puts per second", vec![offered, goodput]));
        charts.push(counted(
            "Index lag",
            "ms",
            vec![line("highest of the nodes", 4, |row| row.index_lag_ms)],
        ));
    }
    let bars = results.pauses.iter().map(|it| (it.t_s, it.t_s + it.ms / 1e3, it.ms)).collect();
    let pauses = Mark::Bars { bars, colour: 1, name: "oversleep".to_owned() };
    charts.push(counted("The machine's own pauses", "ms", vec![pauses]));
    charts
}

/// The values that the y axis must cover.
fn heights(marks: &[Mark]) -> Vec<f64> {
    let of_mark = |mark: &Mark| match mark {
        Mark::Line { points, .. } => points.iter().map(|point| point.1).collect(),
        Mark::Bars { bars, .. } => bars.iter().map(|bar| bar.2).collect(),
        _ => Vec::new(),
    };
    marks.iter().flat_map(of_mark).collect()
}
