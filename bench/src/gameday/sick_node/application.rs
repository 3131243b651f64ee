//! The application of the game day: boto3 in another process, behind HAProxy with the manual's configuration.

use std::collections::BTreeSet;
use std::time::UNIX_EPOCH;

use forebay_launcher::Process;
use serde::Deserialize;

use super::super::verify::Check;
use crate::error::BenchError;
use crate::fleet::site::Site;

const MANUAL: &str = include_str!("../../../../tools/docs/operate/load-balancer.md");
/// In this process's own network namespace.
const LISTEN: &str = "127.0.0.1:8000";
/// Each has one connection, so every router gets two.
const THREADS: usize = 8;
/// Any replica serves a read if no fresh one responds in time, which happens on a busy machine.
const STALE_PERCENT_MAX: usize = 1;

/// A line of `callers.py`. Its times are seconds since 1970.
#[derive(Debug, Deserialize)]
pub(super) struct Call {
    thread: usize,
    name: String,
    start_s: f64,
    end_s: f64,
    error: Option<String>,
    /// Of a Get: `wrong`, `stale` or `fresh`.
    finding: Option<String>,
}

/// The clock of [`Call`].
pub(super) fn now_s() -> f64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs_f64()
}

/// Dropping it ends both processes.
#[derive(Debug)]
pub(super) struct Application {
    callers: Process,
    _haproxy: Process,
}

/// The manual's configuration, with these servers.
fn haproxy_config(servers: &[String], authority: &str) -> String {
    let block = MANUAL.split("```").find_map(|it| it.strip_prefix("haproxy\n"));
    let lines = block.expect("the manual has a configuration").lines();
    let common = Vec::from_iter(lines.filter(|it| !it.starts_with("    server "))).join("\n");
    let common = common.replace("bind :8000", &format!("bind {LISTEN}"));
    let servers =
        servers.iter().zip(1..).map(|(at, number)| format!("    server n{number} {at}\n"));
    format!(
        "{}\n{}",
        common.replace("/etc/haproxy/authority.pem", authority),
        String::from_iter(servers)
    )
}

impl Application {
    pub(super) fn start(site: &Site, python: &str) -> Result<Application, BenchError> {
        let (servers, authority) = site.api().expect("the site is generated");
        let config = haproxy_config(&servers, &authority);
        let haproxy =
            site.spawn(&["haproxy", "-db", "-f", "haproxy.cfg"], ("haproxy.cfg", &config))?;
        let key = site.forebay(
            "admin keys create application --read * --write * --admin * --json --node NODE",
        )?;
        let key: serde_json::Value = serde_json::from_str(&key).unwrap_or_default();
        let [id, secret] =
            ["AccessKeyId", "SecretAccessKey"].map(|it| key[it].as_str().unwrap_or_default());
        let (endpoint, threads) = (format!("https://{LISTEN}"), THREADS.to_string());
        let words = ["env", python, "callers.py", &endpoint, &threads, id, secret];
        let callers = site.spawn(&words, ("callers.py", include_str!("callers.py")))?;
        Ok(Application { callers, _haproxy: haproxy })
    }

    /// All calls so far, once each thread has completed one that began at `since_s` or later.
    pub(super) fn calls_until_all_began(&self, since_s: f64) -> Result<Vec<Call>, String> {
        let log = self.callers.said();
        let calls =
            Vec::from_iter(log.lines().filter_map(|it| serde_json::from_str::<Call>(it).ok()));
        let threads = BTreeSet::from_iter(
            calls.iter().filter(|it| it.start_s >= since_s).map(|it| it.thread),
        );
        match THREADS - threads.len() {
            0 => Ok(calls),
            waiting => Err(format!("{waiting} of {THREADS} threads still wait for a response")),
        }
    }
}

/// Judges the calls that ended `grace_s` after the fault's start, or later.
pub(super) fn judge(calls: &[Call], fault_s: f64, grace_s: f64) -> [Check; 2] {
    let (late, early): (Vec<&Call>, _) = calls.iter().partition(|it| it.end_s >= fault_s + grace_s);
    let failed = Vec::from_iter(late.iter().filter(|it| it.error.is_some()));
    let longest = |since_s: f64| {
        let begun = calls.iter().filter(|it| it.start_s >= since_s);
        begun.map(|it| it.end_s - it.start_s).fold(0.0, f64::max)
    };
    let counts = format!(
        "{} of {} failed from {grace_s} s on, and {} before; the longest took {:.1} s, and {:.1} s from then on",
        failed.len(),
        late.len(),
        early.iter().filter(|it| it.error.is_some()).count(),
        longest(0.0),
        longest(fault_s + grace_s),
    );
    let outcome = match failed.first() {
        None => Ok(counts),
        Some(Call { name, end_s, error, .. }) => {
            let error = error.as_deref().unwrap_or_default();
            Err(format!("{counts}; for example {name} at {:.1} s: {error}", end_s - fault_s))
        }
    };
    let has = |call: &Call, finding: &str| call.finding.as_deref() == Some(finding);
    let wrong = calls.iter().filter(|it| has(it, "wrong")).count();
    let [stale, fresh] =
        ["stale", "fresh"].map(|finding| late.iter().filter(|it| has(it, finding)).count());
    let eventual = stale + fresh;
    let reads = format!(
        "{stale} of {eventual} eventually consistent Gets were stale, and {wrong} strong ones wrong"
    );
    let are_current = wrong == 0 && 100 * stale <= STALE_PERCENT_MAX * eventual;
    [
        Check::of("No call of boto3 fails", outcome),
        Check::of("Its reads are current", if are_current { Ok(reads) } else { Err(reads) }),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manuals_configuration_gets_the_sites_servers_and_no_others() {
        let config = haproxy_config(&["n1:8000".into(), "n2:8000".into()], "/ca.pem");
        assert!(
            config.ends_with("rise 2\n    server n1 n1:8000\n    server n2 n2:8000\n"),
            "{config}"
        );
        assert!(
            config.contains(LISTEN)
                && config.contains("ca-file /ca.pem")
                && !config.contains("10.0.0.")
        );
    }

    #[test]
    fn a_call_counts_by_its_end_and_a_stale_read_fails_its_own_check() {
        let passed = |end_s, error: Option<&str>, finding: &str| {
            let (error, finding) = (error.map(str::to_owned), Some(finding.to_owned()));
            let call =
                Call { thread: 0, name: "get".into(), start_s: 101.0, end_s, error, finding };
            judge(&[call], 100.0, 10.0).map(|it| it.passed)
        };
        assert_eq!(passed(109.0, Some("503"), "stale"), [true, true]);
        assert_eq!(passed(111.0, Some("503"), "fresh"), [false, true]);
        assert_eq!(passed(111.0, None, "stale"), [true, false]);
        assert_eq!(passed(102.0, None, "wrong"), [true, false]);
    }
}
