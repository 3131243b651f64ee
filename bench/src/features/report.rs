//! The table of `features`, with each row's ratio to its floor.

use serde::Serialize;

use super::meter::Cost;
use crate::compare::table::Table;
use crate::runner::Host;

/// The rows with the largest ratios that are listed again at the end.
const WORST: usize = 10;

/// One feature on one input.
#[derive(Debug, Serialize)]
pub(super) struct Row {
    pub(super) name: String,
    /// For one item, or one request if that has no items.
    #[serde(flatten)]
    pub(super) cost: Cost,
    /// The name of the row to compare with.
    pub(super) floor: Option<String>,
    /// None also if the floor's section was not measured.
    pub(super) times_floor: Option<f64>,
}

#[derive(Debug, Serialize)]
pub(super) struct Results {
    #[serde(flatten)]
    host: Host,
    rows: Vec<Row>,
}

impl Results {
    pub(super) fn new(host: Host, mut rows: Vec<Row>) -> Results {
        for at in 0..rows.len() {
            let floor = rows.iter().find(|it| Some(&it.name) == rows[at].floor.as_ref());
            let floor_micros = floor.map(|it| it.cost.total_micros()).filter(|it| *it > 0.0);
            rows[at].times_floor = floor_micros.map(|it| rows[at].cost.total_micros() / it);
        }
        Results { host, rows }
    }

    pub(super) fn markdown(&self) -> String {
        let mut worst = Vec::from_iter(self.rows.iter().filter(|it| it.times_floor.is_some()));
        worst.sort_by(|a, b| b.times_floor.unwrap_or(0.0).total_cmp(&a.times_floor.unwrap_or(0.0)));
        worst.truncate(WORST);
        format!(
            "# The cost of each feature\n\n{}  \n`forebay dev` with three replicas. CPU time is per item, less that of the idle server.\n\n{}\n## Furthest from their floors\n\n{}",
            self.host.line(),
            table(&self.rows),
            table(worst),
        )
    }
}

fn table<'a>(rows: impl IntoIterator<Item = &'a Row>) -> String {
    let mut table = Table::new([
        "feature",
        "µs",
        "router",
        "shards",
        "other",
        "client",
        "kB written",
        "page faults",
        "against its floor",
    ]);
    for Row { name, cost, floor, times_floor } in rows {
        let other = (cost.server_micros - cost.router_micros - cost.shard_micros).max(0.0);
        let ratio = times_floor.zip(floor.as_ref()).map(|(times, it)| format!("{times:.1} × {it}"));
        let decimal = |value: f64| format!("{value:.1}");
        table.row([
            name.clone(),
            decimal(cost.total_micros()),
            decimal(cost.router_micros),
            decimal(cost.shard_micros),
            decimal(other),
            decimal(cost.client_micros),
            decimal(cost.written_bytes / 1e3),
            decimal(cost.page_faults),
            ratio.unwrap_or_default(),
        ]);
    }
    table.render()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratios_include_the_clients_time_and_the_largest_is_listed_first() {
        let row = |name: &str, server_micros, client_micros, floor: &str| Row {
            name: name.to_owned(),
            cost: Cost { server_micros, client_micros, ..Cost::default() },
            floor: Some(floor.to_owned()),
            times_floor: None,
        };
        let rows = vec![
            row("Scan", 4.0, 0.0, "a row that was not measured"),
            row("backup", 8.0, 0.0, "Scan"),
            row("export", 2.0, 10.0, "Scan"),
        ];
        let results = Results::new(Host::default(), rows);
        let ratios = Vec::from_iter(results.rows.iter().map(|it| it.times_floor));
        assert_eq!(ratios, [None, Some(2.0), Some(3.0)]);
        let page = results.markdown();
        let worst = page.split("Furthest").nth(1).unwrap();
        assert!(worst.find("3.0 × Scan").unwrap() < worst.find("2.0 × Scan").unwrap(), "{page}");
    }
}
