//! Outages: which requests a running node currently rejects, why, since when, and what the operator should do.
//!
//! ```text
//!   shards ── gauges "since" ──► of() ─┬─► /health, /status: "refuses"
//!                                      └─► Log: a line when it begins, now and then, and when it is over
//! ```
//!
//! One `Outage` covers all of the node's shards that reject requests for the same cause.

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use forebay_core::calendar::utc;
use forebay_core::plural::counted;
use forebay_core::size::duration;
use serde::{Deserialize, Serialize};

use crate::metrics::{Gauge, ShardMetrics};

/// How long a cause of rejections, such as a full disk, must last before it is reported as an outage. A cause that has
/// lasted less may be transient.
const SETTLES_NANOS: u64 = 2_000_000_000;
/// How long a group must lack a leader before that is reported as an outage. Shorter periods without a leader occur
/// during elections and at the cluster's start, and clients wait until they are over.
const ELECTION_NANOS: u64 = 6_000_000_000;
/// How long after a peer's last rejection of a handshake this node still counts as rejected by its peers. This node
/// tries to reconnect every few seconds, so a peer that keeps rejecting it causes a new rejection within this time.
const REFUSED_AGAIN_NANOS: u64 = 30_000_000_000;
/// How often the log repeats an ongoing outage.
const AGAIN: Duration = Duration::from_secs(600);

/// The advice for [`Cause::NoCluster`].
pub(super) const NO_CLUSTER_ADVICE: &str = "this node is in no cluster yet; when all nodes are running, create \
    one with `forebay admin init HOST:PORT …`, or add this node to an existing one with `forebay admin join`";

/// Either side may be the one with the outdated files.
const CERTIFICATE_ADVICE: &str = "TLS with other nodes fails because of a certificate; install the current \
    certificates and authority.pem on the node that has missed a renewal or a step of the CA's rotation, and send it SIGHUP";

/// The cause of an outage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Cause {
    /// The disk has no free space for new data.
    DiskFull,
    /// A disk operation does not complete.
    DiskHangs,
    /// A drive has failed or is missing. The shards that store their data on that drive run without any replicas.
    DriveFailed,
    /// A majority of a group's members is down or unreachable.
    NoQuorum,
    /// The other nodes reject this node's handshake.
    RefusedByPeers,
    /// The node is in no cluster yet: it needs `forebay admin init` or `join`.
    NoCluster,
    /// The connection limit is reached.
    ConnectionsMax,
    /// All GAC (global admission control) servers are lost. A table's capacity is then no longer redistributed to the
    /// shards that get its traffic.
    NoGac,
    /// Several routers cannot connect to this node's client ports, although the other nodes can reach this node.
    Unreachable,
}

impl Cause {
    /// The cause's name in `/health` and `/status`. These names never change.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Cause::DiskFull => "disk_full",
            Cause::DiskHangs => "disk_hangs",
            Cause::DriveFailed => "drive_failed",
            Cause::NoQuorum => "no_quorum",
            Cause::RefusedByPeers => "refused_by_peers",
            Cause::NoCluster => "no_cluster",
            Cause::ConnectionsMax => "connections_max",
            Cause::NoGac => "no_gac",
            Cause::Unreachable => "unreachable",
        }
    }
}

/// An outage, as `/health` and `/status` show it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Outage {
    /// The requests that are rejected.
    pub what: String,
    /// The cause of the outage, as a [`Cause::name`].
    pub why: String,
    /// When the outage began, in UTC.
    pub since: String,
    /// How long the outage has lasted.
    pub seconds: f64,
    /// The affected shards.
    pub shards: Vec<u16>,
    /// An explanation, and what to do.
    pub advice: String,
}

impl Outage {
    /// Whether the outage's cause is a hung disk. The periodic logging of outages skips this cause, because a hung disk
    /// can block the thread that does the periodic logging. The thread that detects the hang logs the outage instead.
    #[must_use]
    pub fn is_hang(&self) -> bool {
        self.why == Cause::DiskHangs.name()
    }
}

/// Returns a node's current outages, computed from the metrics of its `shards`. `data_dirs` has each shard's data
/// directory. `now` is the wall-clock time, and `now_boottime_nanos` is the same moment on the shards' clock,
/// CLOCK_BOOTTIME.
#[must_use]
pub fn of(
    shards: &[&ShardMetrics],
    data_dirs: &[String],
    now_boottime_nanos: u64,
    now: SystemTime,
) -> Vec<Outage> {
    let lasts = |cause: Cause, since: u64| {
        let nanos = now_boottime_nanos.saturating_sub(since);
        let settles = match cause {
            Cause::NoQuorum | Cause::RefusedByPeers => ELECTION_NANOS,
            Cause::DiskHangs | Cause::DriveFailed | Cause::Unreachable => 0,
            Cause::DiskFull | Cause::NoCluster | Cause::ConnectionsMax | Cause::NoGac => {
                SETTLES_NANOS
            }
        };
        (since > 0 && nanos >= settles).then_some(nanos)
    };
    let mut all = Vec::new();
    let mut check = |cause: Cause, gauge: &dyn Fn(&ShardMetrics) -> &Gauge| {
        let hit =
            shards.iter().filter_map(|shard| Some((*shard, lasts(cause, gauge(shard).get())?)));
        let (hit, nanos): (Vec<&ShardMetrics>, Vec<u64>) = hit.unzip();
        let Some(longest) = nanos.into_iter().max() else { return };
        let dirs = hit
            .iter()
            .filter_map(|it| data_dirs.get(usize::from(it.shard().0)).map(String::as_str));
        let dirs = Vec::from_iter(BTreeSet::from_iter(dirs)).join(" and ");
        let (what, advice) = words(cause, &hit, &dirs, longest);
        let began = now.checked_sub(Duration::from_nanos(longest)).unwrap_or(UNIX_EPOCH);
        all.push(Outage {
            what,
            why: cause.name().to_owned(),
            since: utc(began.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())),
            seconds: longest as f64 / 1e9,
            shards: hit.iter().map(|shard| shard.shard().0).collect(),
            advice,
        });
    };
    check(Cause::NoCluster, &|shard| &shard.clusterless_since_boottime_nanoseconds);
    let refused_at = |shard: &&&ShardMetrics| shard.refused_by_peers_boottime_nanoseconds.get();
    let refused_at = shards.iter().map(|shard| refused_at(&shard)).max().unwrap_or(0);
    let is_refused =
        refused_at > 0 && now_boottime_nanos.saturating_sub(refused_at) < REFUSED_AGAIN_NANOS;
    let cause = if is_refused { Cause::RefusedByPeers } else { Cause::NoQuorum };
    check(cause, &|shard| &shard.leaderless_since_boottime_nanoseconds);
    check(Cause::DriveFailed, &|shard| &shard.drive_failed_since_boottime_nanoseconds);
    check(Cause::DiskHangs, &|shard| &shard.disk_hung_since_boottime_nanoseconds);
    check(Cause::DiskFull, &|shard| &shard.puts_refused_since_boottime_nanoseconds);
    check(Cause::ConnectionsMax, &|shard| &shard.connections_refused_since_boottime_nanoseconds);
    check(Cause::Unreachable, &|shard| &shard.unreachable_since_boottime_nanoseconds);
    check(Cause::NoGac, &|shard| &shard.gac_lost_since_boottime_nanoseconds);
    all
}

/// Returns two texts for an outage that has lasted `nanos`: which requests are rejected, and the cause with its remedy.
fn words(cause: Cause, shards: &[&ShardMetrics], data_dir: &str, nanos: u64) -> (String, String) {
    let sum =
        |gauge: fn(&ShardMetrics) -> u64| shards.iter().map(|shard| gauge(shard)).sum::<u64>();
    let groups = sum(|shard| shard.groups_leaderless.get());
    let strong = match groups {
        0 => "all requests except eventually consistent reads".to_owned(),
        _ => format!("writes and strongly consistent reads of {}", counted(groups, "group")),
    };
    match cause {
        Cause::NoCluster => ("everything".to_owned(), NO_CLUSTER_ADVICE.to_owned()),
        Cause::NoQuorum => {
            let (up, peers) = (sum(|s| s.links_up.get()), sum(|s| s.link_peers.get()));
            let advice = format!(
                "no leader is known: too few members respond, or this node cannot reach them ({up} of {peers} \
                 links to other shards are up); run `forebay admin nodes`, and start the nodes that are down; if they \
                 are permanently lost, run `forebay admin recover`"
            );
            (strong, advice)
        }
        Cause::RefusedByPeers => {
            let mut reasons: Vec<String> = Vec::new();
            for (reason, count) in shards.iter().flat_map(|shard| shard.refused_by_peers_for()) {
                let words = format!("{}: {}", reason.name(), reason.advice());
                if count > 0 && !reasons.contains(&words) {
                    reasons.push(words);
                }
            }
            // TLS fails before a peer can give a reason.
            if reasons.is_empty() {
                return (strong, CERTIFICATE_ADVICE.to_owned());
            }
            (strong, format!("the other nodes reject this node ({})", reasons.join("; ")))
        }
        Cause::DiskFull => (
            "new data (Put and Update); reads and deletes are served".to_owned(),
            format!("the disk is full; free up space on the file system of {data_dir}, or delete items"),
        ),
        Cause::DiskHangs => {
            let oldest = shards.iter().filter_map(|it| it.disk_io.oldest()).min_by_key(|it| it.0);
            let advice = format!(
                "the disk hangs: {} in {data_dir} has not completed for {}; check the drive, its file system and \
                 the kernel's log (`dmesg`)",
                oldest.map_or("an operation", |(_, task)| task.words()),
                duration(nanos as f64 / 1e9)
            );
            (format!("all work that needs the disk on {}", counted(shards.len(), "shard")), advice)
        }
        Cause::DriveFailed => (
            format!("replicas on {}; other shards serve their partitions", counted(shards.len(), "shard")),
            format!("the drive of {data_dir} has failed or is not mounted; see `forebay replace-drive --help`"),
        ),
        Cause::ConnectionsMax => {
            let open = sum(|shard| shard.connections_open.get());
            let advice = format!(
                "the connection limit was reached ({open} are open now); close some, or raise connections_max and \
                 the limit of open files (`ulimit -n`)"
            );
            ("new connections".to_owned(), advice)
        }
        Cause::Unreachable => (
            format!("leadership on {}, wherever another replica can lead", counted(shards.len(), "shard")),
            "several routers cannot connect to their client ports; check the firewall, connections_max, and the \
             node's address in `forebay admin nodes`"
                .to_owned(),
        ),
        Cause::NoGac => (
            "requests beyond each shard's fixed part of a provisioned table's capacity".to_owned(),
            "no GAC server responds, so a table with uneven traffic gets less than its capacity; start a GAC server"
                .to_owned(),
        ),
    }
}

/// Decides when to log outages.
#[derive(Debug, Default)]
pub struct Log {
    logged: HashMap<String, (SystemTime, f64)>,
}

/// A line of the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Line {
    /// An outage has begun, or continues.
    Refuses(String),
    /// An outage has ended.
    Over(String),
}

impl Log {
    /// Returns the lines to log now, given the current outages `now_refused`. There is a line for each outage that has
    /// begun or ended since the last call, and a periodic reminder for each one that continues.
    pub fn due(&mut self, now_refused: &[Outage], now: SystemTime) -> Vec<Line> {
        let mut lines = Vec::new();
        self.logged.retain(|why, (_, seconds)| {
            let lasts = now_refused.iter().any(|outage| outage.why == *why);
            if !lasts {
                lines
                    .push(Line::Over(format!("the outage ({why}) has ended after {seconds:.0} s")));
            }
            lasts
        });
        for outage in now_refused {
            let Outage { what, why, since, seconds, advice, .. } = outage;
            let logged = self.logged.get_mut(why);
            if let Some((at, lasted)) = logged {
                *lasted = *seconds;
                if now.duration_since(*at).is_ok_and(|since| since < AGAIN) {
                    continue;
                }
            }
            self.logged.insert(why.clone(), (now, *seconds));
            lines.push(Line::Refuses(format!(
                "outage since {since} ({why}): the node rejects {what}: {advice}"
            )));
        }
        lines
    }
}

#[cfg(test)]
mod tests {
    use forebay_core::ids::ShardId;

    use super::*;
    use crate::metrics::MetricNames;

    const SECOND: u64 = 1_000_000_000;

    fn shard(number: u16) -> ShardMetrics {
        let names = MetricNames { requests: &[], replies: &[], refusals: &[] };
        ShardMetrics::new(ShardId(number), names)
    }

    #[test]
    fn what_all_shards_refuse_is_said_once_and_since_the_first() {
        let shards = [shard(0), shard(1)];
        let (now, wall) = (100 * SECOND, UNIX_EPOCH + Duration::from_secs(951_782_400));
        let check = || of(&[&shards[0], &shards[1]], &["/data".into()], now, wall);
        assert_eq!(check(), []);
        shards[0].puts_refused_since_boottime_nanoseconds.set(99 * SECOND);
        assert_eq!(check(), [], "it may be over at once");
        shards[0].puts_refused_since_boottime_nanoseconds.set(90 * SECOND);
        shards[1].puts_refused_since_boottime_nanoseconds.set(40 * SECOND);
        let [full] = &check()[..] else { panic!("{:?}", check()) };
        assert_eq!((full.why.as_str(), full.seconds), ("disk_full", 60.0));
        assert_eq!((full.since.as_str(), &full.shards[..]), ("2000-02-28T23:59:00Z", &[0, 1][..]));
        assert!(full.advice.contains("/data") && full.what.contains("reads"), "{full:?}");
    }

    #[test]
    fn a_node_without_a_leader_says_whether_its_peers_refuse_it() {
        let lost = shard(0);
        let check = |now| of(&[&lost], &["/data".into()], now * SECOND, UNIX_EPOCH).remove(0);
        lost.leaderless_since_boottime_nanoseconds.set(SECOND);
        lost.groups_leaderless.set(3);
        assert_eq!(of(&[&lost], &["/data".into()], 5 * SECOND, UNIX_EPOCH), [], "an election");
        assert_eq!(check(10).why, "no_quorum");
        assert!(check(10).what.contains("3 groups"));
        let wrong = forebay_core::message::peer::HelloRefusal::WrongCertificate;
        lost.refused_by_peers_boottime_nanoseconds.set(9 * SECOND);
        assert_eq!(check(10).advice, CERTIFICATE_ADVICE);
        lost.refused_by_peers[wrong.index()].add(2);
        let refused = check(10);
        assert_eq!(refused.why, "refused_by_peers");
        assert!(refused.advice.contains("wrong_certificate"), "{refused:?}");
        assert_eq!(check(60).why, "no_quorum", "it was long ago");
    }

    #[test]
    fn the_log_says_when_it_begins_now_and_then_and_when_it_is_over() {
        let metrics = shard(0);
        metrics.clusterless_since_boottime_nanoseconds.set(SECOND);
        let refused =
            |seconds: u64| of(&[&metrics], &["/data".into()], seconds * SECOND, UNIX_EPOCH);
        let (mut log, start) = (Log::default(), UNIX_EPOCH + Duration::from_secs(10));
        let Line::Refuses(words) = log.due(&refused(5), start).remove(0) else { panic!() };
        assert!(words.contains("no_cluster") && words.contains("admin init"), "{words}");
        assert_eq!(log.due(&refused(300), start + Duration::from_secs(300)), []);
        assert_eq!(log.due(&refused(700), start + Duration::from_secs(700)).len(), 1);
        let Line::Over(words) = log.due(&[], start + Duration::from_secs(701)).remove(0) else {
            panic!()
        };
        assert!(words.contains("no_cluster") && words.contains("699 s"), "{words}");
        assert_eq!(log.due(&[], start + Duration::from_secs(702)), []);
    }
}
