//! The results of failover trials, as Markdown and JSON.

use std::fmt::Write as _;

use forebay_core::plural::counted;
use forebay_launcher::ledger::Verdict;
use serde::Serialize;

use super::How;
use super::cost::{self, LoadCost};
use crate::compare::statistics::Spread;
use crate::compare::table::{Table, whole};
use crate::fleet::cluster::Cluster;
use crate::runner::load::Writes;
use crate::runner::{self, Host};

/// One trial.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Trial {
    pub(super) how: How,
    /// With the cluster of another program.
    pub(super) other: bool,
    /// Whose process, from 1.
    pub(super) node: usize,
    /// How much of a load was there by then.
    pub(super) after_percent: Option<f64>,
    /// Which links were broken.
    pub(super) broken: Option<&'static str>,
    /// Leaders elected from before the links broke until they had been whole for a second.
    pub(super) elections: Option<u64>,
    /// The lead stayed with a disk that was full or frozen.
    pub(super) stayed: bool,
    /// Writes succeeded again within the time that was waited for them.
    pub(super) recovered: bool,
    /// The longest time without a success before the fault: in the last second, or in all of a load.
    pub(super) calm_ms: f64,
    /// … around the fault.
    pub(super) gap_ms: f64,
    /// … when the node came back.
    pub(super) return_gap_ms: Option<f64>,
    /// Until the node had everything that was chosen when it came back.
    pub(super) caught_up_ms: f64,
    #[serde(flatten)]
    pub(super) writes: Writes,
}

impl Trial {
    fn in_time(&self) -> bool {
        let gap_max_ms = self.how.aim().as_secs_f64() * 1e3;
        // Whoever starts nodes anew does so every day: nobody is to notice.
        let is_noticed = self.how == How::Restart && self.writes.unknown + self.writes.refused > 0;
        self.recovered
            && !self.stayed
            && !is_noticed
            && self.gap_ms < gap_max_ms
            && self.elections.unwrap_or(0) == 0
    }

    /// What was done to whom.
    fn deed(&self) -> String {
        let deed = match self.how {
            How::Restart => "restart of all nodes".to_owned(),
            How::Nothing => "nothing done".to_owned(),
            how => format!("{} of node {}", how.name(), self.node),
        };
        let after = self.after_percent.map(|percent| format!(" after {percent:.0} % of the load"));
        let other = if self.other { "the other binary, " } else { "" };
        format!("{other}{deed}{}", after.unwrap_or_default())
    }

    /// In one line.
    pub(super) fn line(&self) -> String {
        let Trial { gap_ms, calm_ms, writes: Writes { acknowledged, unknown, .. }, .. } = self;
        let back = match self.return_gap_ms {
            Some(gap) => format!(", {gap:.0} ms at its return"),
            None => String::new(),
        };
        let gray = self.broken.map_or_else(String::new, |broken| {
            format!(", {broken}, {} elections", self.elections.unwrap_or(0))
        });
        let late = match (self.recovered, self.in_time()) {
            (false, _) => " (and NO WRITE SUCCEEDED before the timeout)",
            (true, false) => " (over the target)",
            (true, true) => "",
        };
        let refused = match self.writes.refused {
            0 => String::new(),
            refused => format!(", {refused} refused"),
        };
        format!(
            "{}{gray}: gap {gap_ms:.1} ms{late}{back}, {calm_ms:.1} ms before; \
             {acknowledged} acknowledged, {unknown} unknown{refused}",
            self.deed()
        )
    }
}

/// All trials.
#[derive(Clone, Debug, Serialize)]
pub(super) struct FailoverResults {
    #[serde(flatten)]
    pub(super) host: Host,
    pub(super) commands: Vec<String>,
    /// What was written, in words.
    pub(super) load: String,
    /// Puts a second at fixed times; 0 for the heaviest load.
    pub(super) rate: u64,
    pub(super) keys: u32,
    pub(super) value_bytes: u32,
    pub(super) trials: Vec<Trial>,
    pub(super) prices: Vec<LoadCost>,
    pub(super) verdict: Verdict,
}

impl FailoverResults {
    /// Tells of a trial, which has this number of so many, and takes it; no if something was lost in it.
    pub(super) fn take(
        &mut self,
        trial: Trial,
        verdict: &Verdict,
        cluster: &Cluster,
        place: (usize, usize),
    ) -> bool {
        let (number, count) = place;
        eprintln!("trial {:>3} of {count}: {}, {}", number + 1, trial.line(), verdict.line());
        if self.commands.is_empty() {
            self.commands = cluster.commands().to_vec();
        }
        self.verdict.take(verdict);
        self.trials.push(trial);
        !runner::keep_evidence(verdict, cluster)
    }

    /// A page for people.
    pub(super) fn markdown(&self) -> String {
        let mut page = format!(
            "# Failover\n\n{}  \nload: {}  \ngap: the longest time between two successful Puts, around the fault\n\n```\n{}\n```\n\n",
            self.host.line(),
            self.load,
            self.commands.join("\n")
        );
        let mut table = Table::new([
            "fault",
            "trials",
            "median gap, ms",
            "max gap, ms",
            "target, ms",
            "within the target",
            "max without fault, ms",
            "max at return, ms",
            "acknowledged",
            "unknown",
            "elections",
        ]);
        let mut ratios = Vec::new();
        for (how, other) in How::ALL.into_iter().flat_map(|how| [(how, false), (how, true)]) {
            let own = self.of(how, other);
            if own.is_empty() {
                continue;
            }
            let all = |value: fn(&Trial) -> f64| {
                Spread::of(&own.iter().map(|trial| value(trial)).collect::<Vec<_>>())
            };
            let (gap, calm) = (all(|trial| trial.gap_ms), all(|trial| trial.calm_ms));
            let back = all(|trial| trial.return_gap_ms.unwrap_or(0.0));
            let sum = |value: fn(&Trial) -> u64| own.iter().map(|trial| value(trial)).sum::<u64>();
            let name = if other { ", the other binary" } else { "" };
            if other {
                let gaps = |other| self.of(how, other).iter().map(|trial| trial.gap_ms).collect();
                ratios.push(format!("{} {}", how.name(), by_the_others(gaps(false), gaps(true))));
            }
            table.row([
                format!("{}{name}", how.name()),
                own.len().to_string(),
                format!("{:.1}", gap.median),
                format!("{:.1}", gap.max),
                format!("< {}", how.aim().as_millis()),
                format!("{} of {}", own.iter().filter(|trial| trial.in_time()).count(), own.len()),
                format!("{:.1}", calm.max),
                match own.iter().any(|trial| trial.return_gap_ms.is_some()) {
                    true => format!("{:.1}", back.max),
                    false => "-".to_owned(),
                },
                whole(sum(|trial| trial.writes.acknowledged) as f64),
                whole(sum(|trial| trial.writes.unknown) as f64),
                match how {
                    How::Gray => sum(|trial| trial.elections.unwrap_or(0)).to_string(),
                    _ => "-".to_owned(),
                },
            ]);
        }
        page.push_str(&table.render());
        if !ratios.is_empty() {
            let ratios = ratios.join(", ");
            page.push_str(&format!("\nMedian gaps relative to the other binary: {ratios}.\n"));
        }
        page.push_str(&cost::markdown(&self.prices));
        let Verdict { keys, open_done, lost, wrong, not_served, .. } = &self.verdict;
        writeln!(
            page,
            "\n{} acknowledged writes on {keys} keys, every key read after every trial: {lost} lost, \
             {wrong} wrong, {not_served} not served; {open_done} writes of unknown outcome have taken \
             effect.",
            whole(self.trials.iter().map(|trial| trial.writes.acknowledged).sum::<u64>() as f64)
        )
        .expect("writing to a string does not fail");
        self.remarks().iter().for_each(|remark| page.push_str(&format!("\n{remark}\n")));
        page
    }

    /// Trials of this kind, with this program or the other one.
    fn of(&self, how: How, other: bool) -> Vec<&Trial> {
        self.trials.iter().filter(|trial| trial.how == how && trial.other == other).collect()
    }

    /// What a reader must not miss, and what to do about it.
    fn remarks(&self) -> Vec<String> {
        let mut remarks = Vec::new();
        let stayed = self.trials.iter().filter(|trial| trial.stayed).count();
        if stayed > 0 {
            remarks.push(format!(
                "In {} the node with the full or frozen disk remained the leader: \
                 use a longer --hold, so that the cluster detects the fault.",
                counted(stayed, "trial")
            ));
        }
        let stuck = self.trials.iter().filter(|trial| !trial.recovered && !trial.other).count();
        if stuck > 0 {
            remarks.push(format!(
                "In {} no write succeeded again before the timeout: this is a bug \
                 in forebay.",
                counted(stuck, "trial")
            ));
        }
        let refused: u64 = self.trials.iter().map(|trial| trial.writes.refused).sum();
        if let Some(first) =
            self.trials.iter().find_map(|trial| trial.writes.first_refusal.as_ref())
        {
            remarks.push(format!("{refused} writes were refused, the first with: {first}"));
        }
        let is_noisy = |trial: &&Trial| {
            !trial.in_time() && trial.calm_ms >= trial.how.aim().as_secs_f64() * 1e3 / 2.0
        };
        let noisy = self.trials.iter().filter(is_noisy).count();
        if noisy > 0 {
            remarks.push(format!(
                "In {noisy} of the trials over the target, writes had already paused for at least \
                 half of the target before the fault, so the disk or the machine is the cause. \
                 Repeat the run on an idle machine (`forebay probe-disk DIR` measures the disk)."
            ));
        }
        remarks
    }
}

/// The ratio of medians, and its spread over the trials that both have.
fn by_the_others(mut own: Vec<f64>, mut others: Vec<f64>) -> String {
    let both = own.len().min(others.len());
    own.truncate(both);
    others.truncate(both);
    let Spread { median, min, max } = Spread::ratio(&own, &others);
    format!("{median:.2} ({min:.2}–{max:.2})")
}
