//! Raises an alarm when failures last, and clears it when they end.
//!
//! ```text
//!   slices of 10 s    ok  BAD  ok  BAD  BAD  BAD  BAD  ok  ok
//!                                                 ▲           ▲
//!                                              raised       cleared
//! ```
//!
//! A slice is bad if its share of failures reaches the subject's threshold. Slices without requests are skipped.
//! Elections and restarts are over before a fourth slice begins, however many requests they fail. The fourth slice
//! counts before it is complete, which makes up for the time until a failing path has its first probe.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use forebay_client::availability::{Alarm, Counts, Outcome, Report, View, bucket_of};

const SLICE_SECONDS: u64 = 10;
const BAD_SLICES_TO_RAISE: usize = 4;
const GOOD_SLICES_TO_CLEAR: usize = 2;
/// Older slices are forgotten, so an alarm ends when its requests do.
const MEMORY_SLICES: u64 = 9;
/// The longest quotation of an error.
const ERROR_BYTES_MAX: usize = 200;

/// A report that has not changed for this long is from a canary that has stopped, and its alarms have lapsed.
pub(super) const FRESH_SECONDS: u64 = 60;

/// The first bucket whose reports can have firing alarms.
pub fn first_fresh_bucket(now: u64) -> u64 {
    bucket_of(now.saturating_sub(FRESH_SECONDS))
}

/// Adds the report's firing alarms to `firing`. Several canaries raise the same alarm for a table; it is listed once.
pub fn add_firing(firing: &mut Vec<Alarm>, report: &Report, now: u64) {
    for alarm in report.alarms.iter().filter(|_| now.abs_diff(report.updated) <= FRESH_SECONDS) {
        if alarm.is_firing && !firing.iter().any(|known| known.has_subject_of(alarm)) {
            firing.push(alarm.clone());
        }
    }
}

/// A failure, for people.
pub fn explain(outcome: Outcome) -> &'static str {
    match outcome {
        Outcome::Overloaded => "servers are overloaded",
        Outcome::Timeout => "no response in time",
        Outcome::Unreachable => "connections fail",
        Outcome::NoLeader => "partitions have no leader",
        Outcome::DiskFull => "a disk is full",
        Outcome::WrongData => "a canary read wrong data",
        _ => "server errors",
    }
}

/// The requests that an alarm is about.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Subject {
    /// All of the canary's requests, after their retries.
    Service,
    /// The canary's first tries at one endpoint.
    Endpoint(String),
    /// A table's requests, in one view.
    Table(String, View),
}

impl Subject {
    /// The share of failures that makes a slice bad, as one in so many. An endpoint has few requests.
    fn one_in(&self) -> u64 {
        if matches!(self, Subject::Endpoint(_)) { 20 } else { 100 }
    }
}

/// What a canary knows about a failure.
#[derive(Clone, Debug, Default)]
pub(crate) struct Clue {
    /// The zone of the leader of the request's partition.
    pub(crate) leader_zone: Option<u16>,
    /// The error's message.
    pub(crate) error: String,
}

/// What [`Alarms::evaluate`] found.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Change {
    Raised(Alarm),
    Cleared(Alarm),
}

#[derive(Debug, Default)]
struct Slice {
    number: u64,
    counts: Counts,
    failed_between: Option<(u64, u64)>,
    leader_zones: BTreeSet<Option<u16>>,
}

#[derive(Debug, Default)]
struct Window {
    /// Oldest first.
    slices: VecDeque<Slice>,
    last_error: String,
    alarm: Option<Alarm>,
}

/// One canary's alarms.
#[derive(Debug)]
pub(crate) struct Alarms {
    zone: Option<u16>,
    windows: BTreeMap<Subject, Window>,
}

impl Alarms {
    pub(crate) fn new(zone: Option<u16>) -> Alarms {
        Alarms { zone, windows: BTreeMap::new() }
    }

    /// Counts requests that have just ended.
    pub(crate) fn record(&mut self, now: u64, subject: Subject, counts: Counts, clue: &Clue) {
        if counts.eligible() == 0 {
            return;
        }
        let (window, number) = (self.windows.entry(subject).or_default(), now / SLICE_SECONDS);
        let current = window.slices.pop_back_if(|slice| slice.number == number);
        let mut slice = current.unwrap_or(Slice { number, ..Slice::default() });
        slice.counts += counts;
        if counts.failed() > 0 {
            slice.failed_between =
                Some((slice.failed_between.map_or(now, |(first, _)| first), now));
            slice.leader_zones.insert(clue.leader_zone);
            window.last_error =
                clue.error[..clue.error.floor_char_boundary(ERROR_BYTES_MAX)].into();
        }
        window.slices.push_back(slice);
    }

    /// Forgets the failures of an endpoint whose node is down: clients use the others, and the cluster reports it.
    pub(crate) fn excuse(&mut self, endpoint: String) {
        if let Some(window) = self.windows.get_mut(&Subject::Endpoint(endpoint)) {
            window.slices.clear();
        }
    }

    /// Raises and clears alarms.
    pub(crate) fn evaluate(&mut self, now: u64) -> Vec<Change> {
        let (current, mut changes) = (now / SLICE_SECONDS, Vec::new());
        let remembered = current.saturating_sub(MEMORY_SLICES)..=current;
        let is_endpoint = |subject: &Subject| matches!(subject, Subject::Endpoint(_));
        for window in self.windows.values_mut() {
            window.slices.retain(|slice| remembered.contains(&slice.number));
        }
        // When the service fails at every endpoint, its alarm says all there is to say.
        let fails = |(subject, window): (&Subject, &Window)| window.fails_lately(subject, current);
        let mut endpoints = self.windows.iter().filter(|(subject, _)| is_endpoint(subject));
        let service = self.windows.get_key_value(&Subject::Service);
        let fails_everywhere =
            service.is_some_and(fails) && endpoints.all(|it| it.1.slices.is_empty() || fails(it));
        self.windows.retain(|subject, window| {
            if !(fails_everywhere && is_endpoint(subject) && window.alarm.is_none()) {
                changes.extend(window.evaluate(subject, self.zone, current));
            }
            !window.slices.is_empty()
        });
        changes
    }

    pub(crate) fn firing(&self) -> Vec<Alarm> {
        self.windows.values().filter_map(|window| window.alarm.clone()).collect()
    }
}

impl Window {
    /// The slices, newest first, each with whether it is bad. The current one is left out unless it is bad so far.
    fn judged(&self, subject: &Subject, current: u64) -> impl Iterator<Item = (&Slice, bool)> {
        let judged = self.slices.iter().rev().map(|slice| {
            let Slice { counts, .. } = slice;
            (slice, counts.failed().saturating_mul(subject.one_in()) >= counts.eligible())
        });
        judged.filter(move |(slice, is_bad)| *is_bad || slice.number < current)
    }

    fn fails_lately(&self, subject: &Subject, current: u64) -> bool {
        self.judged(subject, current).take(GOOD_SLICES_TO_CLEAR).any(|(_, is_bad)| is_bad)
    }

    fn evaluate(&mut self, subject: &Subject, zone: Option<u16>, current: u64) -> Option<Change> {
        let bad =
            self.judged(subject, current).map_while(|(slice, is_bad)| is_bad.then_some(slice));
        let bad: Vec<&Slice> = bad.collect();
        if bad.len() >= BAD_SLICES_TO_RAISE {
            let alarm = describe(subject, zone, &bad, &self.last_error);
            let since = self.alarm.as_ref().map_or(alarm.since, |raised| raised.since);
            let was_clear = self.alarm.replace(Alarm { since, ..alarm.clone() }).is_none();
            return was_clear.then_some(Change::Raised(alarm));
        }
        let has_ended = !self.fails_lately(subject, current);
        self.alarm.take_if(|_| has_ended).map(Change::Cleared)
    }
}

/// The alarm for these bad slices, which are newest first.
fn describe(subject: &Subject, zone: Option<u16>, bad: &[&Slice], error: &str) -> Alarm {
    let (mut counts, mut leader_zones) = (Counts::default(), BTreeSet::new());
    for slice in &bad[..BAD_SLICES_TO_RAISE] {
        counts += slice.counts;
        leader_zones.extend(&slice.leader_zones);
    }
    let share = format!("{:.0} %", 100.0 * counts.failed() as f64 / counts.eligible() as f64);
    let from = zone.map_or_else(String::new, |zone| format!(" from zone {zone}"));
    let (table, endpoint, view, mut message) = match subject.clone() {
        Subject::Service => {
            (None, None, View::Canaries, format!("{share} of the canary's requests{from} fail"))
        }
        Subject::Endpoint(name) => {
            let message = format!("{share} of first tries{from} to {name} fail");
            (None, Some(name), View::Canaries, message)
        }
        Subject::Table(name, view) => {
            let message =
                format!("{} see {share} of the requests for table {name} fail", view.name());
            (Some(name), None, view, message)
        }
    };
    if let [Some(zone)] = Vec::<Option<u16>>::from_iter(leader_zones)[..] {
        message += &format!(", all for partitions led in zone {zone}");
    }
    message += &format!(": {}", counts.main_failure().map_or("", explain));
    if !error.is_empty() {
        message += &format!(" (last error: {error})");
    }
    let times = || bad.iter().filter_map(|slice| slice.failed_between);
    let (since, until) =
        (times().next_back().unwrap_or_default().0, times().next().unwrap_or_default().1);
    let zone = zone.filter(|_| view == View::Canaries);
    Alarm { table, endpoint, view, zone, message, since, until, is_firing: true }
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{Rng, SeedableRng};

    use super::super::TIMEOUT;
    use super::super::schedule::CYCLE_SECONDS;
    use super::*;

    const ROUTERS: [&str; 3] =
        ["router 10.0.0.1:4500", "router 10.0.0.2:4500", "router 10.0.0.3:4500"];

    fn one(outcome: Outcome) -> Counts {
        let mut counts = Counts::default();
        counts[outcome] = 1;
        counts
    }

    /// The canary of zone 2 sends three requests a second to each router, for a partition of each zone in turn.
    /// `fails` gets the time, the router and the leader's zone, and says whether the first try and the retry fail.
    fn run(
        seconds: u64,
        is_down: impl Fn(u64, usize) -> bool,
        mut fails: impl FnMut(u64, usize, u16) -> (bool, bool),
    ) -> Vec<(u64, Change)> {
        let (mut alarms, mut changes) = (Alarms::new(Some(2)), Vec::new());
        for second in 0..seconds {
            for (router, name) in ROUTERS.iter().enumerate() {
                if is_down(second, router) {
                    alarms.excuse((*name).to_owned());
                    continue;
                }
                let zone = (second % 3 + 1) as u16;
                let clue = Clue { leader_zone: Some(zone), error: String::new() };
                for _ in 0..3 {
                    let (first, retry) = fails(second, router, zone);
                    let counts =
                        |fails| one(if fails { Outcome::Timeout } else { Outcome::Succeeded });
                    alarms.record(
                        second,
                        Subject::Endpoint((*name).to_owned()),
                        counts(first),
                        &clue,
                    );
                    alarms.record(second, Subject::Service, counts(first && retry), &clue);
                }
            }
            changes.extend(alarms.evaluate(second).into_iter().map(|change| (second, change)));
        }
        changes
    }

    #[test]
    fn a_router_that_one_zone_cannot_reach_raises_one_alarm_within_45_seconds_whenever_it_begins() {
        for cut in 100..110 {
            let fails = |second, router, _| (router == 0 && (cut..400).contains(&second), false);
            let [(raised, Change::Raised(alarm)), (cleared, Change::Cleared(last))] =
                &run(600, |_, _| false, fails)[..]
            else {
                panic!("one alarm is raised and cleared");
            };
            assert!(raised - cut <= 45 && *cleared == 420, "{raised} {cleared}");
            assert_eq!((alarm.zone, alarm.endpoint.as_deref()), (Some(2), Some(ROUTERS[0])));
            assert_eq!((last.since, last.until), (cut, 399));
            let expected = "100 % of first tries from zone 2 to router 10.0.0.1:4500 fail: no response in time";
            assert_eq!(last.message, expected);
        }
    }

    #[test]
    fn the_wait_for_a_paths_first_probe_leaves_the_alarm_within_45_seconds() {
        // The first probe after the cut comes at the end of a cycle, and then times out.
        let delay = CYCLE_SECONDS as u64 + TIMEOUT.as_secs();
        for cut in 100..110 {
            let fails = |second, router, _| (router == 0 && second >= cut + delay, false);
            let [(raised, Change::Raised(_))] = &run(200, |_, _| false, fails)[..] else {
                panic!("one alarm is raised");
            };
            assert!(raised - cut <= 45, "{cut} {raised}");
        }
    }

    #[test]
    fn an_alarm_names_the_zone_that_a_router_cannot_reach() {
        let changes = run(45, |_, _| false, |_, router, zone| (router == 1 && zone == 3, false));
        let [(_, Change::Raised(alarm))] = &changes[..] else { panic!("{changes:?}") };
        let words = "to router 10.0.0.2:4500 fail, all for partitions led in zone 3";
        assert!(alarm.message.contains(words), "{}", alarm.message);
    }

    #[test]
    fn an_outage_at_every_endpoint_is_one_alarm() {
        let changes = run(200, |_, _| false, |second, _, _| (second < 100, true));
        let [(_, Change::Raised(alarm)), (_, Change::Cleared(_))] = &changes[..] else {
            panic!("{changes:?}")
        };
        assert_eq!(
            alarm.message,
            "100 % of the canary's requests from zone 2 fail: no response in time"
        );
    }

    /// Good weather has a stray timeout in a thousand tries, and an outage of two seconds every five minutes. Each
    /// node is down for three minutes, which the canary learns ten seconds late.
    #[test]
    fn an_hour_of_good_weather_with_a_rolling_restart_raises_no_alarm() {
        for seed in 0..20 {
            let mut random = SmallRng::seed_from_u64(seed);
            let stops_at = |router: usize| 1800 + seed + 185 * router as u64;
            let is_stopped =
                |second, router| (stops_at(router)..stops_at(router) + 180).contains(&second);
            let is_down = |second: u64, router| is_stopped(second.saturating_sub(10), router);
            let fails = |second, router, _| {
                let is_outage = (second + seed) % 300 < 2;
                (is_outage || is_stopped(second, router) || random.random_ratio(1, 1000), is_outage)
            };
            assert_eq!(run(3600, is_down, fails), [], "seed {seed}");
        }
    }

    #[test]
    fn a_tables_alarm_skips_slices_without_reports_ignores_throttles_and_ends_with_its_requests() {
        let (mut alarms, mut changes) = (Alarms::new(Some(2)), Vec::new());
        for second in 0..300 {
            for (table, outcome) in [("shop", Outcome::Overloaded), ("logs", Outcome::Throttled)] {
                if second % 15 == 0 && second < 100 {
                    let mut counts = one(outcome);
                    counts[Outcome::Succeeded] = 49;
                    let subject = Subject::Table(table.to_owned(), View::Applications);
                    alarms.record(second, subject, counts, &Clue::default());
                }
            }
            changes.extend(alarms.evaluate(second));
        }
        let [Change::Raised(alarm), Change::Cleared(_)] = &changes[..] else {
            panic!("{changes:?}")
        };
        let expected =
            "applications see 2 % of the requests for table shop fail: servers are overloaded";
        assert_eq!((alarm.message.as_str(), alarm.zone), (expected, None));
        assert!(alarms.windows.is_empty());
    }
}
