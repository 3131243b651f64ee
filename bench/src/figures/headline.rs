//! What `figures --headline` adds to its measurements: bar charts, a summary, and the results of other commands.

use std::process::{Command, Stdio};

use super::Figures;
use crate::compare::contest;
use crate::compare::statistics::quotient;
use crate::compare::table::{Table, whole};
use crate::error::BenchError;
use crate::fleet::process::OwnedDir;
use crate::report::json::write_text;
use crate::report::plots::count_axis;
use crate::report::svg::{Axis, Chart, Mark, Scale};
use crate::sys::{self, Hardware};

/// With the commit.
pub(super) const VERSION: &str = concat!("forebay-bench ", env!("FOREBAY_LONG_VERSION"));

pub(super) fn transfers(bench: &mut Figures<'_>) -> Result<(), BenchError> {
    bench.begin("Transactions", "Transfers between accounts on three nodes, in one run.");
    let args = &bench.args.bench;
    let has_etcd = Command::new("etcd").arg("--version").output().is_ok();
    let peer = if has_etcd { " --target etcd3" } else { "" };
    let core = args.place().core.map(|core| format!(" --server-core {core}")).unwrap_or_default();
    let load = format!("--clients {} --duration {}{core}", args.connections, args.duration);
    bench.quote(&format!("transfers{peer} --target forebay3 {load}"))
}

pub(super) fn failover(bench: &mut Figures<'_>) -> Result<(), BenchError> {
    bench.begin("Failover", "The write outage when a leader is killed.");
    let args = &bench.args.bench;
    bench.quote(&format!("failover --how kill --trials {}", u64::from(args.rounds) * args.duration))
}

fn is_ours(name: &str) -> bool {
    name.starts_with("forebay") && !name.contains("-other")
}

impl Figures<'_> {
    /// Runs another command of this binary, and puts its output on the page.
    fn quote(&mut self, words: &str) -> Result<(), BenchError> {
        let failed = |source| BenchError::Io { what: "running a measurement", source };
        let mut command = Command::new(std::env::current_exe().map_err(failed)?);
        command.args(words.split(' ')).arg("--data-dir");
        // An interrupt kills the child before it can remove its own directories.
        let dir = OwnedDir::create(&self.args.bench.data_dir, "command")?;
        sys::prepare_child(command.arg(dir.path()).stderr(Stdio::inherit()), None);
        let output = command.output().map_err(failed)?;
        let text = String::from_utf8_lossy(&output.stdout);
        self.say(&format!("````\n$ {}\n{text}````\n", contest::shown(words)));
        if output.status.success() {
            return Ok(());
        }
        // The child may have left the data of a failed check there.
        dir.keep();
        Err(failed(std::io::Error::other(format!("`{words}`: {}", output.status))))
    }

    /// Adds the stores' operations per second to the summary, and draws them if there are several.
    pub(super) fn rank(&mut self, title: &str, rates: &[(String, f64)]) -> Result<(), BenchError> {
        for (name, rate) in rates.iter().filter(|(name, _)| is_ours(name)) {
            let peers = rates.iter().filter(|(name, _)| !is_ours(name));
            let ratios =
                peers.map(|(peer, theirs)| format!("{:.2} × {peer}", quotient(*rate, *theirs)));
            self.ranks.push([
                title.to_owned(),
                name.clone(),
                whole(*rate),
                Vec::from_iter(ratios).join(", "),
            ]);
        }
        let Some(dir) = self.args.bench.report.as_ref().filter(|_| rates.len() > 1) else {
            return Ok(());
        };
        let file = format!("{}.svg", title.to_lowercase().replace(',', "").replace(' ', "-"));
        write_text(
            dir,
            &file,
            &chart(title, rates).file(&[VERSION.to_owned(), Hardware::here().line()]),
        )?;
        self.say(&format!("![{title}]({file})\n"));
        Ok(())
    }

    pub(super) fn summarise(&mut self) {
        if !self.ranks.is_empty() {
            self.begin("Summary", "Forebay is slower where a ratio is below 1.");
            let mut table = Table::new(["measurement", "store", "ops/s", "ratios"]);
            self.ranks.drain(..).for_each(|row| table.row(row));
            self.say(&table.render());
        }
    }
}

pub(super) fn chart(title: &str, rates: &[(String, f64)]) -> Chart {
    let (mut ticks, mut marks) = (Vec::new(), Vec::new());
    for (place, (name, rate)) in rates.iter().enumerate() {
        let middle = place as f64 + 0.5;
        ticks.push((middle, format!("{name}: {}", whole(*rate))));
        let (colour, name) = if is_ours(name) { (0, "Forebay") } else { (4, "others") };
        marks.push(Mark::Bars {
            bars: vec![(middle - 0.3, middle + 0.3, *rate)],
            colour,
            name: name.to_owned(),
        });
    }
    let x = Axis { label: String::new(), scale: Scale::Linear(0.0, rates.len() as f64), ticks };
    let y = count_axis("operations per second", rates.iter().map(|it| it.1).fold(0.0, f64::max));
    Chart { title: title.to_owned(), x, y, marks }
}
