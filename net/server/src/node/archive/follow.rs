//! Polls the system group's leader for the cluster's archive, and keeps the node's workers in line with it.
//!
//! A node offers its own `[archive]` section once, after it starts. The cluster takes it unless it archives to another
//! location. So a node without the section, or with a wrong one, archives its partitions like all others.
//! The archive's first settings then become cluster settings, which no later offer changes.

use std::net::SocketAddr;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use forebay_archive::{ClusterId, Keys, RenewableKey};
use forebay_core::keyring::Keyring;
use forebay_core::liveness::SHARDS_PER_NODE;
use forebay_core::message::{FeedCommand, FeedRequest, list_feeds};
use forebay_core::plural::counted;
use forebay_net::admin::{
    AdminCommand, ArchiveCommand, ArchiveSettings, ArchiveState, ArchiverReport, ClusterArchive,
    NodeDescription,
};
use forebay_net::client::availability::lock;
use forebay_net::replication::{ClusterSettings, Setting, SettingsChange};
use forebay_services::backup::Access;

use super::definitions::Keeper;
use super::directory;
use super::report::Report;
use super::workers::{Target, Workers};
use crate::admin_client::transport::archived_cluster;
use crate::admin_client::{Connection, Rejection, describe, system_leader};
use crate::archive::{block_on, credentials};
use crate::config::archive::ArchiveConfig;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// While the system group has no leader.
const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// While the cluster has no archive.
const POLL_INTERVAL_LONG: Duration = Duration::from_secs(3);

/// The state of a node's thread "archive".
pub(super) struct Follower {
    config: ArchiveConfig,
    /// They override `config`.
    cluster_settings: Arc<Mutex<ClusterSettings>>,
    shards: Vec<SocketAddr>,
    definitions: Keeper,
    report: Arc<Report>,
    /// What all its reports say about its files.
    files: ArchiverReport,
    /// The node's key file, and the key that the cluster has activated.
    keys: Keys,
    /// See [`ArchiverReport::retention_days`].
    retention_days: Option<u32>,
    /// The cluster has answered the offer of the node's section.
    has_offered: bool,
    /// With the node's description of itself when it named that leader. None after a failure.
    leader: Option<(Connection, NodeDescription)>,
    workers: Option<Workers>,
    /// From the first archive on.
    checker: Option<directory::Checker>,
}

impl Follower {
    pub(super) fn new(
        config: ArchiveConfig,
        shards: Vec<SocketAddr>,
        definitions: Keeper,
        files: ArchiverReport,
        keyring: Keyring,
        cluster_settings: Arc<Mutex<ClusterSettings>>,
        report: Arc<Report>,
    ) -> Follower {
        if let Some(settings) = &config.settings {
            report.set_location(&settings.url, true);
        }
        Follower {
            config,
            cluster_settings,
            shards,
            definitions,
            report,
            files,
            keys: Keys { keyring, active: None },
            retention_days: None,
            has_offered: false,
            leader: None,
            workers: None,
            checker: None,
        }
    }

    /// Runs until `stop` disconnects, and then flushes.
    pub(super) fn run(&mut self, stop: &Receiver<()>) {
        loop {
            let pause = self.poll().unwrap_or_else(|rejection| {
                // The pump goes on without a leader.
                self.leader = None;
                self.workers.iter_mut().for_each(|workers| workers.set_maintenance(false));
                let is_wanted = self.config.settings.is_some()
                    || self.workers.is_some()
                    || !self.keys.keyring.is_empty();
                let problem =
                    (is_wanted && !rejection.is_temporary).then_some(rejection.failure.message);
                let pause =
                    if is_wanted && problem.is_none() { RETRY_PAUSE } else { POLL_INTERVAL_LONG };
                self.report.set_problem("cluster", problem);
                pause
            });
            if stop.recv_timeout(pause) != Err(RecvTimeoutError::Timeout) {
                return self.workers.take().into_iter().for_each(Workers::finish);
            }
        }
    }

    /// Returns the pause before the next poll.
    fn poll(&mut self) -> Result<Duration, Rejection> {
        let (mut leader, node) = match self.leader.take() {
            Some(known) => known,
            None => {
                let node = describe(self.shards[0])?;
                let at = if node.clustered {
                    system_leader(self.shards[0], &node, false)?
                } else {
                    self.shards[0]
                };
                (Connection::open(at)?, node)
            }
        };
        if let Some(settings) = self.config.settings.as_ref().filter(|_| !self.has_offered) {
            offer(&mut leader, settings, node.node_id, &self.report)?;
            self.has_offered = true;
        }
        self.files.node_id = node.node_id;
        let report = ArchiverReport {
            verifies: self.workers.is_some(),
            problems: self.report.problems(),
            traffic: self.report.traffic(),
            retention_days: self.retention_days,
            ..self.files.clone()
        };
        let state = leader.ask_archive(ArchiveCommand::Report(report))?;
        if node.clustered {
            self.definitions.update(&mut leader, &state)?;
        }
        let ArchiveState { archive, deleting, encryption, has_plans, .. } = state;
        self.report.set_has_plans(has_plans);
        self.keys.active = encryption.key;
        // With an archive, this is the reason why no workers start.
        let is_reported = archive.as_ref().is_some_and(|it| it.is_on);
        let missing = encryption.key.and(self.keys.check().err()).filter(|_| !is_reported);
        self.report.set_problem("key", missing.map(|error| error.to_string()));
        self.report.set_problem("cluster", None);
        let Some(archive) = archive else { return Ok(POLL_INTERVAL_LONG) };
        let leads = leads_system(&node);
        if leads && archive.is_on {
            self.adopt_settings(&mut leader, &node, &archive.settings);
        }
        self.follow(archive);
        if let Some(workers) = &mut self.workers {
            workers.set_maintenance(leads);
            workers.flush_deleted(if leads { &deleting } else { &[] });
        }
        let flushes = leads && self.workers.is_some();
        if flushes {
            leader.ask_archive(ArchiveCommand::AwaitDeletion { known: deleting })?;
        }
        self.leader = Some((leader, node));
        Ok(if flushes { Duration::ZERO } else { POLL_INTERVAL })
    }

    /// Makes cluster settings of the archive's, unless the cluster has them already, or has no settings at all.
    /// **Rule (archive drain).** The retention follows only once all nodes' files have it, because a node that has not
    /// restarted yet may ask for a longer one.
    fn adopt_settings(
        &self,
        leader: &mut Connection,
        node: &NodeDescription,
        archive: &ArchiveSettings,
    ) {
        let (known, mut values) =
            (lock(&self.cluster_settings).clone(), Setting::of_archive(archive));
        values.retain(|name, _| !known.values.contains_key(name));
        if known.is_empty() || values.is_empty() {
            return;
        }
        let reports =
            leader.ask_archive(ArchiveCommand::Describe).map(|it| it.reports).unwrap_or_default();
        let agrees = |id| {
            reports
                .iter()
                .any(|it| it.node_id == id && it.retention_days == Some(archive.retention_days))
        };
        let mut nodes = node.topology.iter().flat_map(|list| &list.nodes);
        if !nodes.all(|it| it.is_gone() || agrees(it.node_id)) {
            values.remove(Setting::RETENTION.name);
        }
        if !values.is_empty() {
            // After a failure, the next poll tries again.
            let _ = leader.ask(&AdminCommand::Settings(SettingsChange::Adopt(values)));
        }
    }

    fn follow(&mut self, archive: ClusterArchive) {
        let (is_on, url) = (archive.is_on, archive.settings.url.clone());
        self.report.set_location(&url, is_on);
        let own = self.config.settings.as_ref().filter(|_| is_on);
        let days = own.map(|own| if own.url == url { own.retention_days } else { 0 });
        // The cluster can agree to a shorter retention only after this node has reported it.
        let has_reported =
            std::mem::replace(&mut self.retention_days, is_on.then(|| days.unwrap_or(0))).is_some();
        let own = own.filter(|_| has_reported);
        // The node reports a file that differs in a cluster setting by itself.
        let settings = lock(&self.cluster_settings).clone();
        let applied = |it: &ArchiveSettings| settings.applied_to(it.clone());
        let problem = own.and_then(|own| disagreement(&applied(own), &applied(&archive.settings)));
        self.report.set_problem("configuration", problem);
        let opened = match is_on.then(|| self.check_directory(&archive)) {
            // The workers stay as they are, and the report will name the hang.
            Some(None) => return,
            Some(Some(checked)) => checked.and_then(|()| self.start_workers(archive)),
            None => Ok(()),
        };
        if !is_on || opened.is_err() {
            self.workers.take().into_iter().for_each(Workers::finish);
        }
        self.report.set_problem("store", opened.err());
        if !is_on {
            end_feeds(&self.shards);
        }
    }

    /// None while the directory does not respond.
    fn check_directory(&mut self, archive: &ClusterArchive) -> Option<Result<(), String>> {
        let start = || directory::Checker::start(self.report.waits());
        match self.checker.take().map_or_else(start, Ok) {
            Ok(checker) => self.checker.insert(checker).check(archive),
            Err(error) => Some(Err(format!("cannot start a thread: {error}"))),
        }
    }

    /// Starts the workers, or replaces them if the settings or the active key have changed. They take new credentials
    /// as they run.
    fn start_workers(&mut self, archive: ClusterArchive) -> Result<(), String> {
        self.keys.check().map_err(|error| error.to_string())?;
        let variables = credentials(self.config.credentials.as_deref());
        let current = self.workers.as_ref().map(Workers::target);
        let allowed_buckets = lock(&self.cluster_settings).allowed_buckets();
        let allowed_buckets =
            allowed_buckets.unwrap_or_else(|| self.config.allowed_buckets.clone());
        let kept = current.filter(|it| {
            it.archive == archive
                && it.access.keys == self.keys
                && it.allowed_buckets == allowed_buckets
        });
        // A file that is being rewritten must not end the work either.
        self.report.set_problem("credentials", kept.and(variables.as_ref().err()).cloned());
        if let Some(target) = kept {
            target.access.s3_key.renew(&variables.unwrap_or_default());
            return Ok(());
        }
        let (variables, s3_key) = (variables?, RenewableKey::default());
        s3_key.renew(&variables);
        let marker = directory::required_marker(&archive);
        let access = Access {
            settings: archive.settings.clone(),
            variables,
            s3_key,
            marker,
            keys: self.keys.clone(),
            history: None,
            traffic: self.report.traffic_counter(),
        };
        let bucket = access.bucket().map_err(|error| error.to_string())?;
        if current.is_none_or(|it| it.archive != archive) {
            let ArchiveSettings { url, retention_days, .. } = &archive.settings;
            tracing::info!(
                "archiving to {url}, with a retention of {}",
                counted(retention_days, "day")
            );
        }
        let target = Target {
            archive,
            access,
            bucket,
            node_id: self.files.node_id,
            allowed_buckets,
            shards: self.shards.clone(),
        };
        self.workers = Some(Workers::start(target, Arc::clone(&self.report)));
        Ok(())
    }
}

/// Offers the node's own section to the cluster.
fn offer(
    leader: &mut Connection,
    settings: &ArchiveSettings,
    node_id: [u8; 16],
    report: &Report,
) -> Result<(), Rejection> {
    let is_first =
        !leader.ask_archive(ArchiveCommand::Describe)?.archive.is_some_and(|archive| archive.is_on);
    if is_first {
        let mark = || directory::mark(settings, node_id);
        report
            .waits()
            .watch_blocking("the creation of its directory", mark)
            .map_err(Rejection::permanent)?;
    }
    let stored =
        leader.ask_archive(ArchiveCommand::Start { settings: settings.clone(), node_id })?.archive;
    if is_first && stored.is_some_and(|archive| archive.started_by != node_id) {
        directory::unmark(settings, node_id);
    }
    Ok(())
}

fn leads_system(node: &NodeDescription) -> bool {
    let Some(topology) = &node.topology else { return true };
    node.system_leader.map(|peer| (peer / SHARDS_PER_NODE) as usize)
        == topology.place_of(&node.node_id)
}

fn disagreement(own: &ArchiveSettings, stored: &ArchiveSettings) -> Option<String> {
    if own.url != stored.url {
        return Some(format!(
            "this node's configuration names the archive {}, but the node follows its cluster to {}; correct the \
             configuration, or run `forebay archive stop` and restart the node to change the cluster's archive",
            own.url, stored.url
        ));
    }
    if own.retention_days < stored.retention_days {
        return Some(format!(
            "this node's retention of {} applies only when all nodes run with it; the cluster keeps {}",
            counted(own.retention_days, "day"),
            counted(stored.retention_days, "day")
        ));
    }
    (own != stored).then(|| {
        "this node's [archive] settings differ from the cluster's, and would replace them at its next start; use the \
         same settings on all nodes"
            .to_owned()
    })
}

/// Stops the feeds of the partitions that the shards lead, and frees their backlogs. It needs no archive.
fn end_feeds(shards: &[SocketAddr]) {
    let cluster = archived_cluster(ClusterId([0; 16]), Vec::new());
    let _ = block_on(async {
        for shard in shards {
            let listed = list_feeds(0, |it| cluster.feed(*shard, it)).await.unwrap_or_default();
            for mut partition in listed.partitions {
                while let Some(feed) =
                    partition.feed.filter(|it| !it.is_finished() || it.is_trim_due())
                {
                    let command = match feed.is_finished() {
                        true => FeedCommand::Advance { position: 0 },
                        false => FeedCommand::Stop { discard: true },
                    };
                    let (group, incarnation) = (partition.group, feed.state.incarnation);
                    let reply = cluster
                        .feed(*shard, FeedRequest::Command { group, incarnation, command })
                        .await;
                    partition.feed = reply.ok().and_then(|mut reply| reply.partitions.pop()?.feed);
                }
            }
        }
        Ok(())
    });
}
