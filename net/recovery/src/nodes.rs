//! The cluster's nodes: checks that exactly the lost ones are silent, bars those, and calls the others' shards.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use forebay_archive::{LastWrite, Runtime, timeout};
use forebay_control::admin::{AdminAnswer, AdminCommand, NodeDescription};
use forebay_control::cluster::{Topology, peer_of};
use forebay_control::recover::{
    Bytes, CatalogImage, RecoverAnswer, RecoverCommand, RecoverStep, ReplicaDetails, ReplicaId,
    ReplicaReport, ShardSurvey,
};
use forebay_core::archive::{ArchiveCommand, ArchiveState};
use forebay_core::ids::{GroupId, ShardId};
use forebay_core::liveness::Peer;
use forebay_core::message::ErrorCode;
use forebay_services::{CallError, Reply, Transport};
use futures_util::future::{join_all, try_join_all};

use crate::{Error, Request, Result};

/// A node that takes longer to describe itself is silent.
const SILENCE: Duration = Duration::from_secs(2);
/// A shard may take so long for one step.
const PATIENCE: Duration = Duration::from_secs(60);
/// How long a call is repeated after network errors.
const RETRIES: Duration = Duration::from_secs(10);
/// With a lease, this is longer than a MemDS server's poll, and than the skew of the nodes' clocks.
const AFTER_LEASE: Duration = Duration::from_millis(1100);
/// The longest pause between two attempts of a call.
const PAUSE_MAX: Duration = Duration::from_millis(1500);
/// The pause between two searches for the system group's leader.
const LEADER_PAUSE: Duration = Duration::from_millis(100);

pub(crate) type Surveys = BTreeMap<Peer, ShardSurvey>;
pub(crate) type Rows = Vec<(Bytes, Bytes)>;

pub(crate) struct Nodes {
    transport: Rc<dyn Transport>,
    pub(crate) runtime: Rc<dyn Runtime>,
    /// Without the lost nodes.
    pub(crate) topology: Topology,
    /// The shards whose drives the operator has named.
    lost_shards: Vec<Peer>,
    /// From now on, another failed drive ends the recovery.
    is_checked: bool,
    session: u64,
}

impl Nodes {
    pub(crate) fn new(
        transport: Rc<dyn Transport>,
        runtime: Rc<dyn Runtime>,
        topology: Topology,
    ) -> Nodes {
        Nodes {
            session: runtime.random(),
            transport,
            runtime,
            topology,
            lost_shards: Vec::new(),
            is_checked: false,
        }
    }

    /// Asks every node, and merges their lists. Returns those that respond, by their places.
    pub(crate) async fn describe_all(&mut self) -> Result<BTreeMap<usize, NodeDescription>> {
        loop {
            let asked = self.topology.nodes.iter().map(async |node| {
                let call = self.call(*node.native.first()?, &AdminCommand::Describe);
                match timeout(&*self.runtime, SILENCE, call).await? {
                    Ok(AdminAnswer::Node(it)) if it.node_id == node.node_id => Some(*it),
                    _ => None,
                }
            });
            let answers = join_all(asked).await.into_iter().enumerate();
            let answers = BTreeMap::from_iter(answers.filter_map(|(place, it)| Some((place, it?))));
            let mut lists = answers.values().filter_map(|it| it.topology.as_ref());
            let merged = lists.try_fold(self.topology.clone(), |all, list| all.merged(list));
            let merged = merged.map_err(|error| Error::Refused(error.to_string()))?;
            if std::mem::replace(&mut self.topology, merged) == self.topology {
                return Ok(answers);
            }
        }
    }

    /// **Rule (forced recovery).** Fails unless exactly what the operator has named is silent.
    pub(crate) async fn check(&mut self, request: &Request) -> Result<()> {
        let (answers, mut problems) = (self.describe_all().await?, Vec::new());
        let list = self.topology.clone();
        for (place, node) in list.nodes.iter().enumerate().filter(|(_, it)| !it.is_gone()) {
            let (name, first) = (node.name(), peer_of(place, ShardId(0)));
            let knows = |it: &NodeDescription| {
                it.topology.as_ref().and_then(|it| it.native(first)).is_some()
            };
            let witness = answers.iter().find(|(_, it)| knows(it) && !it.missed.contains(&first.0));
            match (request.nodes.contains(&node.node_id), answers.contains_key(&place), witness) {
                (false, true, _) => {}
                (false, false, _) => problems.push(format!(
                    "{name} does not respond: start it, or add `--lost {name}` if it is lost for good"
                )),
                (true, true, _) => problems.push(format!("{name} responds, so it is not lost")),
                (true, false, Some((other, _))) => problems.push(format!(
                    "{} still reaches {name}: power it off, and wait a moment",
                    list.nodes[*other].name()
                )),
                (true, false, None) => self.remove(place),
            }
        }
        if problems.is_empty() {
            problems = self.check_drives(request, &self.survey().await?);
        }
        self.is_checked = true;
        if problems.is_empty() { Ok(()) } else { Err(Error::Refused(problems.join("\n"))) }
    }

    /// Takes a node out of this list, but not yet out of the cluster's.
    pub(crate) fn remove(&mut self, place: usize) {
        if let Ok(list) = self.topology.struck_out(place) {
            self.topology = list;
        }
    }

    fn check_drives(&mut self, request: &Request, surveys: &Surveys) -> Vec<String> {
        let is_it = |(node, path): &([u8; 16], String), shard: &ShardSurvey| {
            *node == shard.node_id && Path::new(path) == Path::new(&shard.drive.path)
        };
        let name = |id| self.topology.member(id).map(|it| it.name());
        let mut problems = std::collections::BTreeSet::new();
        for (peer, shard) in surveys.iter().filter(|(_, it)| it.is_driveless && !it.drive.is_barred)
        {
            self.lost_shards.push(*peer);
            if !request.drives.iter().any(|it| is_it(it, shard)) {
                let (node, path) = (name(&shard.node_id).unwrap_or_default(), &shard.drive.path);
                problems.insert(format!(
                    "{node} runs without {path}: mount it and restart the node, or add `--lost {node}:{path}`"
                ));
            }
        }
        for drive @ (id, path) in &request.drives {
            let shards = Vec::from_iter(surveys.values().filter(|it| is_it(drive, it)));
            match name(id) {
                Some(node) if shards.is_empty() => {
                    problems.insert(format!("{node} has no data directory {path}"));
                }
                Some(node) if shards.iter().all(|it| !it.is_driveless) => {
                    problems.insert(format!(
                        "{path} works on {node}; if it is a replacement, leave it out of `--lost`"
                    ));
                }
                _ => {}
            }
        }
        problems.into_iter().collect()
    }

    /// Has every survivor store what is lost, and waits until no lease or route of that is left.
    pub(crate) async fn bar(&self) -> Result<()> {
        let bar = async |peer: Peer| {
            let (session, topology) = (self.session, self.topology.clone());
            let bars_drive = self.lost_shards.contains(&peer);
            self.ask(peer, RecoverCommand::Bar { session, topology, bars_drive }).await
        };
        try_join_all(self.peers().map(bar)).await?;
        let (_, longest_nanos) = self.topology.leadership.leases_nanos();
        self.runtime.sleep(Duration::from_nanos(longest_nanos) + AFTER_LEASE).await;
        Ok(())
    }

    pub(crate) fn peers(&self) -> impl Iterator<Item = Peer> {
        (0..self.topology.nodes.len()).flat_map(|place| self.topology.peers_of(place))
    }

    pub(crate) async fn survey(&self) -> Result<Surveys> {
        let survey = async |peer: Peer| {
            let mut all = ShardSurvey { next: Some(0), ..ShardSurvey::default() };
            while let Some(from) = all.next {
                let answer = self.ask(peer, RecoverCommand::Survey(from)).await?;
                let RecoverAnswer::Survey(mut page) = answer else { return Err(Error::Changed) };
                let place = self.topology.place_of(&page.node_id);
                if place.map(|it| peer_of(it, peer.shard())) != Some(peer) {
                    return Err(Error::Refused(format!(
                        "{} is another node by now",
                        self.name(peer)
                    )));
                }
                if page.is_driveless
                    && !page.drive.is_barred
                    && self.is_checked
                    && !self.lost_shards.contains(&peer)
                {
                    return Err(Error::Refused(format!(
                        "{} has lost its drive too",
                        self.name(peer)
                    )));
                }
                page.replicas.append(&mut all.replicas);
                all = page;
            }
            Ok((peer, all))
        };
        Ok(try_join_all(self.peers().map(survey)).await?.into_iter().collect())
    }

    pub(crate) async fn inspect(&self, replica: ReplicaId) -> Result<ReplicaDetails> {
        match self.ask(replica.peer, RecoverCommand::Inspect(replica)).await? {
            RecoverAnswer::Details(details) => Ok(details),
            _ => Err(Error::Corrupt(replica)),
        }
    }

    pub(crate) async fn has_record(
        &self,
        replica: ReplicaId,
        LastWrite { position, hash, .. }: LastWrite,
    ) -> Result<bool> {
        match self.ask(replica.peer, RecoverCommand::HasRecord(replica, position, hash)).await? {
            RecoverAnswer::HasRecord(has_record) => Ok(has_record),
            _ => Err(Error::Corrupt(replica)),
        }
    }

    /// One page of a replica's rows, and where the next one starts.
    pub(crate) async fn read(
        &self,
        replica: ReplicaId,
        from: Bytes,
    ) -> Result<(Rows, Option<Bytes>)> {
        match self.ask(replica.peer, RecoverCommand::Read(replica, from)).await? {
            RecoverAnswer::Rows(rows, next) => Ok((rows, next)),
            _ => Err(Error::Corrupt(replica)),
        }
    }

    pub(crate) async fn read_catalog(&self, replica: ReplicaId) -> Result<CatalogImage> {
        debug_assert_eq!(replica.group, GroupId::SYSTEM);
        let (mut catalog, mut next) = (CatalogImage::default(), Some(Bytes::default()));
        while let Some(from) = next {
            let rows;
            (rows, next) = self.read(replica, from).await?;
            for (key, item) in rows {
                let words = "this release cannot read the system group; use the nodes' binary";
                catalog.load(&key.0, &item.0).ok_or(Error::Refused(words.to_owned()))?;
            }
        }
        Ok(catalog)
    }

    pub(crate) async fn step(&self, peer: Peer, step: RecoverStep) -> Result<RecoverAnswer> {
        self.ask(peer, RecoverCommand::Step(self.session, step)).await
    }

    /// Sends a command to the leader among the system group's `replicas`. That leader defers a claim until it knows
    /// whether the nodes run on copied files, which it learns from their archivers.
    pub(crate) async fn ask_archive(
        &self,
        replicas: &[ReplicaReport],
        command: ArchiveCommand,
    ) -> Result<ArchiveState> {
        let (command, began) = (AdminCommand::Archive(Box::new(command)), self.runtime.elapsed());
        let mut failure = Error::Changed;
        while self.runtime.elapsed() - began < RETRIES {
            failure = Error::Changed;
            for address in replicas.iter().filter_map(|it| self.topology.native(it.id.peer)) {
                match timeout(&*self.runtime, SILENCE, self.call(address, &command)).await {
                    Some(Ok(AdminAnswer::Archive(state))) => return Ok(*state),
                    Some(Err(error)) if error.code == Some(ErrorCode::Overloaded) => {
                        failure = Error::Archive(error.message);
                    }
                    _ => {}
                }
            }
            self.runtime.sleep(LEADER_PAUSE).await;
        }
        Err(failure)
    }

    /// Repeats a command until the shard has done it.
    pub(crate) async fn ask(&self, peer: Peer, command: RecoverCommand) -> Result<RecoverAnswer> {
        let address = self.topology.native(peer).ok_or(Error::Changed)?;
        let (command, began) = (AdminCommand::Recover(Box::new(command)), self.runtime.elapsed());
        loop {
            let answer = timeout(&*self.runtime, RETRIES, self.call(address, &command)).await;
            let (name, waited) = (self.name(peer), self.runtime.elapsed() - began);
            match answer.unwrap_or(Err(CallError::silent("it does not respond"))) {
                Ok(AdminAnswer::Recover(answer)) => match *answer {
                    RecoverAnswer::Later(_) if waited < PATIENCE => {}
                    RecoverAnswer::Later(it) => {
                        return Err(Error::Stuck(format!("{name} still waits for {it}")));
                    }
                    RecoverAnswer::Changed => return Err(Error::Changed),
                    answer => return Ok(answer),
                },
                Ok(_) => return Err(Error::Shard(format!("{name} sent an unexpected response"))),
                Err(error) if !error.is_lasting() && waited < RETRIES => {}
                Err(error) => return Err(Error::Shard(format!("{name}: {}", error.message))),
            }
            self.runtime.sleep((waited / 4).clamp(Duration::from_millis(2), PAUSE_MAX)).await;
        }
    }

    async fn call(
        &self,
        to: SocketAddr,
        command: &AdminCommand,
    ) -> std::result::Result<AdminAnswer, CallError> {
        let answer = match self
            .transport
            .call(to, forebay_services::Request::Admin(&command.to_json()))
            .await?
        {
            Reply::Admin(json) => AdminAnswer::from_json(&json).ok(),
            _ => None,
        };
        answer.ok_or_else(|| CallError::silent("this release cannot read its response"))
    }

    fn name(&self, peer: Peer) -> String {
        self.topology.name(peer).unwrap_or_default()
    }
}
