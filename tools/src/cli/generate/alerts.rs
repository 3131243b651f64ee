//! Prometheus' scrape configuration and alert rules.

use std::ops::Bound::{Excluded, Included, Unbounded};
use std::ops::RangeBounds as _;

use super::metrics::query;

/// The job's name in the configuration; the rules know it.
const JOB: &str = "forebay";
/// The file in which the configuration expects the rules.
const RULES: &str = "forebay-alerts.yml";

pub(crate) struct Alert {
    pub(crate) name: &'static str,
    /// Severity `critical`, which needs action now, or else `warning`.
    pub(crate) is_urgent: bool,
    pub(crate) lasts: &'static str,
    when: &'static str,
    /// What is wrong, and what to do.
    pub(crate) words: &'static str,
}

const fn urgent(
    name: &'static str,
    lasts: &'static str,
    when: &'static str,
    words: &'static str,
) -> Alert {
    Alert { name, is_urgent: true, lasts, when, words }
}

const fn soon(
    name: &'static str,
    lasts: &'static str,
    when: &'static str,
    words: &'static str,
) -> Alert {
    Alert { name, is_urgent: false, lasts, when, words }
}

/// The failed share of `$metric`'s requests in a window, by the label `$by`.
macro_rules! failed_share {
    ($metric:literal, $by:literal, $window:literal) => {
        concat!(
            "sum by (",
            $by,
            ") (rate(",
            $metric,
            "{outcome=\"failed\"}[",
            $window,
            "])) / ",
            "sum by (",
            $by,
            ") (rate(",
            $metric,
            "{outcome=~\"served|failed\"}[",
            $window,
            "]))"
        )
    };
}

/// Whether the error budget of 99.99 % burns `$factor` times too fast, in the long window and still in the short one:
/// as canaries see the service, and as applications and routers see each table.
macro_rules! burns {
    ($factor:literal, $long:literal, $short:literal) => {
        concat!(
            burns!("forebay_canary_requests_total", "zone", $factor, $long, $short),
            " or ",
            burns!("forebay_canary_application_requests_total", "table", $factor, $long, $short),
            " or ",
            burns!("forebay_router_table_requests_total", "table", $factor, $long, $short)
        )
    };
    ($metric:literal, $by:literal, $factor:literal, $long:literal, $short:literal) => {
        concat!(
            "(",
            failed_share!($metric, $by, $long),
            " > ",
            $factor,
            " * 0.0001 and ",
            failed_share!($metric, $by, $short),
            " > ",
            $factor,
            " * 0.0001)"
        )
    };
}

/// What clients see. These are not about one instance, so their words are whole sentences.
const CLIENT_ALERTS: &[Alert] = &[
    urgent(
        "ForebayClientsFail",
        "0m",
        "max by (view, zone, endpoint, table) (forebay_canary_alarm) > 0",
        "Requests fail, as {{ $labels.view }} see it{{ with $labels.zone }} from zone {{ . }}{{ end }}\
         {{ with $labels.endpoint }} at {{ . }}{{ end }}{{ with $labels.table }} for table {{ . }}{{ end }}. \
         `forebay status` shows the alarm.",
    ),
    urgent(
        "ForebayFastBurn",
        "2m",
        burns!("14.4", "1h", "5m"),
        "Failures{{ with $labels.zone }} in zone {{ . }}{{ end }}{{ with $labels.table }} of table {{ . }}{{ end }} \
         have used 2 % of the month's error budget in an hour. `forebay availability` shows the cause.",
    ),
    soon(
        "ForebaySlowBurn",
        "15m",
        burns!("6", "6h", "30m"),
        "Failures{{ with $labels.zone }} in zone {{ . }}{{ end }}{{ with $labels.table }} of table {{ . }}{{ end }} \
         have used 5 % of the month's error budget in six hours. `forebay availability` shows the cause.",
    ),
    soon(
        "ForebayCanarySilent",
        "0m",
        // The range keeps a canary whose process is gone in sight for a day.
        "time() - max by (zone) (max_over_time(forebay_canary_probed_unix_seconds[1d])) > 600",
        "No canary{{ with $labels.zone }} in zone {{ . }}{{ end }} has probed for ten minutes, so availability \
         there is unknown. Start it, or see `forebay status`.",
    ),
];

const ALERTS: &[Alert] = &[
    urgent(
        "ForebayDown",
        "1m",
        "up{job=\"forebay\"} == 0",
        "is unreachable. Its groups continue on the other nodes, but may not survive another \
         failure. Start it.",
    ),
    urgent(
        "ForebayNotServing",
        "5m",
        "forebay_shard_serving == 0",
        "has a shard that is not serving: its recovery is slow, or it has failed. Check the \
         node's log.",
    ),
    urgent(
        "ForebayNoLeader",
        "1m",
        "<groups_leaderless> > 0",
        "has groups without a leader, which accept no writes. Most of their replicas are \
         unreachable: start those nodes.",
    ),
    urgent(
        "ForebayDiskFull",
        "1m",
        "<puts_refused_since_boottime_nanoseconds> > 0",
        "rejects new data, because its disk is full. Delete items, or add disk space.",
    ),
    soon(
        "ForebayDiskLow",
        "5m",
        "min without (shard) ((<disk_available_bytes> > 0) / <disk_size_bytes>) < 0.1",
        "has a drive with less than 10 % free. Delete items, or add disk space or nodes.",
    ),
    soon(
        "ForebayDiskFilling",
        "15m",
        "min without (shard) (predict_linear(<disk_available_bytes>[6h], 2 * 86400) \
         and (<disk_available_bytes> > 0) / <disk_size_bytes> < 0.5) < 0",
        "has a drive that will be full within two days at this rate. Delete items, or add disk space or nodes.",
    ),
    soon(
        "ForebayDriveFailed",
        "1m",
        "<drive_failed_since_boottime_nanoseconds> > 0",
        "runs without one of its drives. `forebay status` names it: mount or replace it.",
    ),
    soon(
        "ForebayDiskHangs",
        "1m",
        "<disk_hung_since_boottime_nanoseconds> > 0",
        "has a disk operation that does not complete. `forebay status` names the drive: check it and the kernel's log.",
    ),
    soon(
        "ForebayAtRisk",
        "10m",
        "<groups_at_risk> > 0",
        "leads groups with fewer than three current replicas. `forebay status` shows why, and how \
         many nodes to add.",
    ),
    soon(
        "ForebayStalled",
        "1m",
        "<shards_stalled> > 0",
        "finds that a running node, perhaps itself, cannot follow its leaders. `forebay status` names \
         the node and the cause.",
    ),
    soon(
        "ForebaySlowNode",
        "10m",
        "<shards_slow> > 0",
        "finds that a node, perhaps itself, is far slower than the others. Its replicas stay. `forebay \
         status` names the node: check its drives, or drain it.",
    ),
    soon(
        "ForebaySharedZone",
        "10m",
        "<groups_in_one_zone> > 0",
        "leads groups with two replicas in one zone, so acknowledged writes may be in that zone \
         only. The cause is `share_zones`, now or earlier, or a change of zones. Start or add nodes in a \
         third zone, and the replicas move there.",
    ),
    soon(
        "ForebayConnectionsMax",
        "5m",
        "<connections_refused_since_boottime_nanoseconds> > 0",
        "rejects new connections, because it has reached connections_max. Raise that limit, or \
         use fewer connections.",
    ),
    soon(
        "ForebayNoGac",
        "5m",
        "<gac_lost_since_boottime_nanoseconds> > 0",
        "has lost all GAC servers: a provisioned table with uneven traffic gets less than its capacity. Start one.",
    ),
    soon(
        "ForebayUnreachableByRouters",
        "1m",
        "<unreachable_since_boottime_nanoseconds> > 0",
        "hands over its groups, because routers cannot connect to its client ports. Check its firewall and address.",
    ),
    soon(
        "ForebayOverloaded",
        "10m",
        "rate(<writes_shed>[5m]) > 0",
        "refuses writes, because applications write faster than it can store them. Add nodes, or limit the \
         busiest table.",
    ),
    soon(
        "ForebayWritesWait",
        "10m",
        "rate(<writes_stalled_nanoseconds>[5m]) / 1e9 > 1",
        "stalls writes for lack of WAL space or memory: the disk is too slow for the load, or \
         memory is too small.",
    ),
    urgent(
        "ForebayReplicasDiffer",
        "0m",
        "<groups_undecided> > 0",
        "leads groups whose replicas differ, with no majority to decide which is right. Check the \
         node's log.",
    ),
    urgent(
        "ForebayMemberStopped",
        "0m",
        "<members_contradicted> > 0",
        "has replicas that stopped, because acknowledged writes may be missing. Copy its data \
         directory before it restarts.",
    ),
    soon(
        "ForebayDamage",
        "0m",
        // `increase` misses what a process counted before its first scrape, so a count that is new or follows a
        // restart fires too.
        "increase(<damage_pages_found>[1h]) + increase(<damage_log_ranges>[1h]) > 0 \
         or (<damage_pages_found> + <damage_log_ranges> > 0 unless <damage_pages_found> offset 1h) \
         or (<damage_pages_found> + <damage_log_ranges> > 0 \
         and on (job, instance) resets(forebay_control_requests_total[1h]) > 0)",
        "found corrupt data. Check the disk. A cluster repairs the data from other replicas; a \
         standalone node needs `forebay recover` or a backup.",
    ),
    soon(
        "ForebayHeldBack",
        "10m",
        "<members_held_back> > 0",
        "has inactive replicas: its data directory was restored from a backup, and other nodes \
         have yet to confirm it. Start those nodes.",
    ),
    soon(
        "ForebayNoCluster",
        "1h",
        "<clusterless_since_boottime_nanoseconds> > 0",
        "is not in a cluster yet. Run `forebay admin init` or `forebay admin join`.",
    ),
    urgent(
        "ForebayRouterWithoutMemds",
        "2m",
        "forebay_router_memds_complete == 0 \
         unless on (job, instance) <clusterless_since_boottime_nanoseconds> > 0",
        "has a router without a complete MemDS server: it serves only cached routes. Start the MemDS servers.",
    ),
    soon(
        "ForebayRouterOneMemds",
        "10m",
        "forebay_router_memds_complete == 1 and forebay_router_memds_wanted > 1",
        "has a router that reaches only one complete MemDS server. `forebay status` lists those that it tries.",
    ),
    soon(
        "ForebayMemdsIncomplete",
        "5m",
        "forebay_memds_complete == 0 unless on (job, instance) <clusterless_since_boottime_nanoseconds> > 0",
        "has a MemDS server that lacks routes. `forebay status` names the shards that have not reported.",
    ),
    soon(
        "ForebayGacIncomplete",
        "5m",
        "forebay_gac_complete == 0 unless on (job, instance) <clusterless_since_boottime_nanoseconds> > 0",
        "has a GAC server that lacks reports. `forebay status` names the shards that have not reported.",
    ),
    soon(
        "ForebayAccessKeysStale",
        "2m",
        "forebay_router_access_keys_age_seconds > 10 \
         unless on (job, instance) <clusterless_since_boottime_nanoseconds> > 0",
        "has a router with stale access keys: revoked keys may still work. Check MemDS and the system group.",
    ),
    soon(
        "ForebayArchiveFailing",
        "5m",
        "forebay_archive_problems > 0",
        "cannot archive as configured. `forebay archive status` shows why.",
    ),
    soon(
        "ForebayArchiveLag",
        "2m",
        "forebay_archive_lag_seconds > 180 or forebay_archive_window_lag_seconds > 600",
        "has writes that are not archived yet, and would be lost with the cluster. See `forebay archive status`.",
    ),
    urgent(
        "ForebayArchiveBacklog",
        "1m",
        "forebay_archive_backlog_budget_percent > 20",
        "has a partition whose backlog for the archive is filling its budget; a gap follows. Repair the object store.",
    ),
    urgent(
        "ForebayArchiveGap",
        "0m",
        "increase(forebay_archive_gaps_total[1h]) > 0 or forebay_archive_recent_gaps > 0",
        "has a table with times that cannot be restored. `forebay archive status` shows the times and the cause.",
    ),
    urgent(
        "ForebayArchiveMismatch",
        "0m",
        "forebay_archive_mismatches > 0",
        "found a partition that differs from its rebuild from the archive. Run `forebay archive verify`.",
    ),
    soon(
        "ForebayArchiveUnverified",
        "5m",
        "forebay_archive_verification_overdue_seconds > 86400",
        "has a table whose verification or snapshot in the archive has been due for a day. See `forebay jobs`.",
    ),
    soon(
        "ForebayBackupFailing",
        "1m",
        "forebay_archive_backup_problems > 0",
        "has a backup plan whose run is missed or failing, or a backup or a rollback that has failed. `forebay jobs` shows why.",
    ),
    soon(
        "ForebayArchivePinned",
        "5m",
        "forebay_archive_pin_age_seconds > 172800",
        "has a backup or a job that has kept archive objects from expiring for two days. `forebay archive status` names it.",
    ),
    urgent(
        "ForebayArchiveCorrupt",
        "0m",
        "forebay_archive_corrupt_objects > 0",
        "found missing or corrupt objects in the archive. `forebay archive status` names them.",
    ),
    soon(
        "ForebayJobStalled",
        "1m",
        "<job_stalled_seconds> > 600",
        "has a background job that has made no progress for ten minutes. `forebay jobs` shows its last error.",
    ),
    soon(
        "ForebayServiceRestarted",
        "0m",
        "<services_restarted> > 0",
        "has restarted a background service that failed. `forebay jobs` and the node's log show the cause.",
    ),
    soon(
        "ForebayIndexerFailing",
        "5m",
        "forebay_indexer_problems > 0",
        "cannot work on indexes, streams, TTL or transactions. Its `/health` and its log show why.",
    ),
    soon(
        "ForebayIndexLag",
        "2m",
        "forebay_indexer_lag_milliseconds > 10000",
        "has a table whose indexes or stream lag, which will throttle its writes. Check the indexes' capacity.",
    ),
    urgent(
        "ForebayTriggerStuck",
        "1m",
        "forebay_trigger_stuck_lanes > 0",
        "is a trigger whose handler keeps failing on a record, so later records wait. Its log has the record and the error.",
    ),
    soon(
        "ForebayTriggerLag",
        "5m",
        "forebay_trigger_lag_seconds > 300",
        "is a trigger that is five minutes behind, and its records will expire. Its log has the handler's errors.",
    ),
    soon(
        "ForebayClockWrong",
        "5m",
        "forebay_shard_clock_error_nanoseconds > 0",
        "has a clock that differs from the other nodes', and uses theirs. Fix its time synchronization.",
    ),
    urgent(
        "ForebayClockJumped",
        "1m",
        "forebay_shard_clock_jump_nanoseconds > 0",
        "has seen the time jump. Data expires by the earlier time. Correct the clocks, or run `forebay admin accept-time` if the new time is right.",
    ),
    soon(
        "ForebayTimestampsAhead",
        "5m",
        "forebay_shard_timestamps_ahead_nanoseconds > 0",
        "has timestamps in the future, so some times of day are not restorable. Take backups meanwhile; see `forebay archive status`.",
    ),
    urgent(
        "ForebayOldLock",
        "1m",
        "forebay_shard_transaction_oldest_lock_nanoseconds > 10e9",
        "has items that a transaction keeps locked, so their writes fail. Look for groups without a leader with `forebay admin groups`.",
    ),
    urgent(
        "ForebayIndexDiffers",
        "0m",
        "forebay_indexer_differences > 0",
        "found an index that differs from its table. Run `forebay admin rebuild-index`.",
    ),
    soon(
        "ForebayRegionLag",
        "2m",
        "forebay_indexer_region_lag_milliseconds > 10000",
        "has writes that have not reached another region, and would be lost with this one. See `forebay replicas list`.",
    ),
    soon(
        "ForebayRegionUnreachable",
        "5m",
        "forebay_indexer_region_problems > 0",
        "cannot replicate a table to another region. `forebay replicas list` shows why.",
    ),
    urgent(
        "ForebayRegionDiffers",
        "0m",
        "forebay_indexer_region_differences > 0",
        "found items that differ between two regions. Run `forebay replicas repair`.",
    ),
    soon(
        "ForebayHttpsCertificateEnds",
        "1h",
        "forebay_router_https_certificate_ends_unix_seconds - time() < 14 * 86400",
        "serves the DynamoDB API with a certificate that expires within two weeks. Replace it, then send SIGHUP.",
    ),
    soon(
        "ForebayAuthorityEnds",
        "1h",
        "forebay_tls_authority_ends_unix_seconds - time() < 60 * 86400",
        "trusts a CA that expires within 60 days. Rotate it, beginning with `forebay certs DIR --new-authority`.",
    ),
    soon(
        "ForebayClientCertificateEnds",
        "1h",
        "forebay_tls_client_certificate_ends_unix_seconds - time() < 14 * 86400",
        "has a client whose certificate expires within two weeks. Renew the one in the label `name`.",
    ),
    soon(
        "ForebayUnrestrictedCertificate",
        "1h",
        // Operators use client.client now and then, whereas an application keeps using it.
        "forebay_tls_unrestricted_certificate_idle_seconds{name!=\"client.client\"} \
         or forebay_tls_unrestricted_certificate_idle_seconds < 300",
        "serves the certificate in the label `name`, which may read and delete every table. Limit it with \
         `forebay admin rights grant`. If it is client.client, give the application a certificate of its own.",
    ),
    soon(
        "ForebayRegionCertificateEnds",
        "1h",
        "forebay_indexer_region_certificate_ends_unix_seconds - time() < 14 * 86400",
        "replicates with a certificate that expires within two weeks. Renew it in the other region.",
    ),
    soon(
        "ForebayCertificateEnds",
        "1h",
        "forebay_tls_certificate_ends_unix_seconds - time() < 14 * 86400",
        "has a certificate that expires within two weeks. Run `forebay certs DIR NAME --renew`, \
         install it, then send SIGHUP.",
    ),
];

/// The alerts whose condition holds now for one process, whose metrics have these `values`. Only a comparison of one
/// metric with a number or with the time is evaluated. Other conditions need Prometheus, mostly for its history.
pub(crate) fn firing(
    values: &dyn Fn(&str) -> Vec<f64>,
    unix_seconds: u64,
) -> impl Iterator<Item = &'static Alert> {
    let holds = move |condition: &str| {
        // Each `unless` spares a node that is in no cluster yet.
        let condition = condition.split(" unless ").next()?;
        let (metric, range) = match Vec::from_iter(condition.split(' '))[..] {
            [metric, ">", limit] => (metric, (Excluded(limit.parse().ok()?), Unbounded)),
            [metric, "==", "0"] => (metric, (Included(0.0), Included(0.0))),
            [metric, "-", "time()", "<", days, "*", "86400"] => {
                let limit = unix_seconds as f64 + days.parse::<f64>().ok()? * 86_400.0;
                (metric, (Unbounded, Excluded(limit)))
            }
            _ => return None,
        };
        Some(values(metric).iter().any(|value| range.contains(value)))
    };
    ALERTS.iter().filter(move |alert| {
        query(alert.when, "").0.split(" or ").any(|it| holds(it) == Some(true))
    })
}

/// A text as YAML takes it in any place; JSON's are a part of them.
fn quoted(text: &str) -> String {
    serde_json::to_string(text).expect("a text is JSON")
}

/// The rules, by severity `critical` and `warning`.
pub(super) fn rules() -> String {
    let mut out = String::from("groups:\n  - name: forebay\n    rules:\n");
    let of_clients = CLIENT_ALERTS.iter().map(|alert| ("", alert));
    let of_instances = ALERTS.iter().map(|alert| ("{{ $labels.instance }} ", alert));
    for (subject, Alert { name, is_urgent, lasts, when, words }) in of_clients.chain(of_instances) {
        let severity = if *is_urgent { "critical" } else { "warning" };
        let when = quoted(&query(when, "").0);
        let words = quoted(&format!("{subject}{words}"));
        out.push_str(&format!(
            "      - alert: {name}\n        expr: {when}\n        for: {lasts}\n        labels:\n          \
             severity: {severity}\n        annotations:\n          summary: {words}\n"
        ));
    }
    out
}

/// A whole configuration.
pub(super) fn prometheus(targets: &[String]) -> String {
    let targets: Vec<String> = targets.iter().map(|target| quoted(target)).collect();
    format!(
        "global:\n  scrape_interval: 15s\n  evaluation_interval: 15s\nrule_files:\n  - {RULES}\n\
         scrape_configs:\n  - job_name: {JOB}\n    static_configs:\n      - targets: [{}]\n",
        targets.join(", ")
    )
}
