//! The shard's part in `forebay admin recover`: it takes [single steps](crate::recover), and keeps no plan.

mod chosen;
mod reports;
mod secrets;

use forebay_core::changes::rows;
use forebay_core::entry::Write;
use forebay_core::ids::{Ballot, GroupId};
use forebay_core::key::KeyRef;
use forebay_core::limits::ENCODED_ITEM_BYTES_MAX;
use forebay_core::message::ErrorCode;
use forebay_core::paxos::{Configuration, Replica};
use forebay_core::routing::PartitionRecord;
use forebay_core::space::Claim;
use forebay_core::table::{from_json, to_json};
use forebay_dynamodb::auth::AccessKey;
use forebay_storage::store::{GroupOrdinal, Read, Refused};

use self::chosen::ChosenTimes;
use self::secrets::KeptSecrets;
use super::{Control, NodeList, System};
use crate::admin::AdminAnswer;
use crate::cluster::security::encryption::Credentials;
use crate::cluster::{self, Topology, member_payload};
use crate::partition::Blocked;
use crate::recover::RecoverAnswer::{self, Changed, Done};
use crate::recover::{
    Bytes, CatalogImage, Drive, PHANTOM, RecoverCommand, RecoverStep, ReplicaId, Seal, TableImage,
};
use crate::refusal::Refusal;
use crate::replication::{MemberState, Proposal};
use crate::shard::Caller;
use crate::shard::groups::Groups;
use crate::shard::request::Requests;
use crate::shard::request::dispatch::Outcome;

/// What a shard remembers of a recovery.
#[derive(Debug, Default)]
pub(in crate::shard) struct Recovering {
    session: Option<u64>,
    chosen: ChosenTimes,
    secrets: KeptSecrets,
    pub(in crate::shard) drive: Drive,
    /// The node has yet to store that the drive is barred.
    pub(in crate::shard) must_bar_drive: bool,
}

fn later(awaited: &str) -> RecoverAnswer {
    RecoverAnswer::Later(awaited.to_owned())
}

fn invalid(words: &'static str) -> Refusal {
    Refusal::constant(ErrorCode::InvalidRequest, words)
}

/// The replica's place and state machine, if it runs here.
fn running(groups: &Groups, id: ReplicaId) -> Option<(GroupOrdinal, &Replica)> {
    let group = reports::find(groups, id)?;
    Some((group, groups.cluster()?.replica(group)?))
}

/// The replica's place, if it leads by force under this ballot.
fn forced(groups: &Groups, id: ReplicaId, ballot: Ballot) -> Option<GroupOrdinal> {
    let (group, replica) = running(groups, id)?;
    (replica.leads_by_force() && replica.figures().promised == ballot).then_some(group)
}

impl System {
    fn create_unreleased(
        &mut self,
        groups: &mut Groups,
        record: &PartitionRecord,
        definition: &[u8],
    ) -> Result<Option<RecoverAnswer>, Refusal> {
        let (group, own) = (record.group, record.members.configuration.members()[0]);
        if running(groups, ReplicaId { group, member: own.id, peer: own.peer }).is_some() {
            return Ok(Some(Done));
        }
        let stored = &groups.store.groups;
        let is_taken =
            stored.ordinal(group).is_some() || stored.lost_members().any(|it| it.group == group);
        if is_taken || groups.store.is_driveless || own.peer != groups.me() {
            return Ok(None);
        }
        let payload = match TableImage::from_bytes(definition) {
            _ if group == GroupId::SYSTEM => Vec::new(),
            Some(table) => member_payload(&table.record, record, table.settings.is_closed()),
            None => return Err(Refusal::malformed()),
        };
        let members = Configuration::bootstrap(&[(own.id, own.peer, own.az), PHANTOM], 1);
        let members = members.map_err(|_| Refusal::malformed())?;
        let replication = groups.replication.as_deref_mut().expect("it is in a cluster");
        match replication.create(&mut groups.store, group, own.id, members, &payload) {
            Ok((ordinal, _)) if group == GroupId::SYSTEM => self.group = Some(ordinal),
            Ok(_) => {}
            Err(Refused::Overloaded) => return Ok(Some(later("a checkpoint"))),
            Err(refused) => return Err(refused.into()),
        }
        Ok(Some(Done))
    }

    /// Applies the rest of a replica's log, without a vote. The step ends with a checkpoint, so that a restart does not
    /// change the items while they are copied.
    fn apply_own_log(&mut self, groups: &mut Groups, id: ReplicaId) -> Option<RecoverAnswer> {
        let group = reports::find(groups, id)?;
        let (store, replication) = (&mut groups.store, groups.replication.as_deref_mut()?);
        if !store.has_rows(group) || store.groups.is_stopped(group) {
            return None;
        }
        if store.groups.log_end(group, &store.memtable).1 > store.groups.applied_slot(group) {
            let is_running = replication.has_member(group);
            if is_running && replication.leads(group) || !store.apply_unchosen(group) {
                return Some(later("the replica to stop"));
            }
            if is_running {
                replication.remove(group);
                self.group_gone(groups, group);
            }
        }
        let stats = groups.store.groups.stats(group);
        if groups.store.groups.has_unchosen(group) && stats.checkpoint_slot < stats.applied_slot {
            groups.store.checkpointer.want();
            return Some(later("a checkpoint"));
        }
        Some(Done)
    }

    fn restore_keys(
        &self,
        groups: &mut Groups,
        group: GroupOrdinal,
        revision: u64,
        keys: Vec<AccessKey>,
    ) -> Result<RecoverAnswer, Refusal> {
        let [key, _] = CatalogImage::secret_keys().map(|it| it.as_bytes().to_vec());
        let stored = match groups.store.get(group, &key, &mut Vec::new()) {
            Read::Item(item) => cluster::read(&key, item),
            Read::Absent | Read::Damaged => None,
            Read::Wait(page) => {
                groups.store.fetch(page);
                return Ok(later("its disk"));
            }
        };
        let item = Credentials::restored_item(&self.encryption, stored, revision, keys);
        let item = item.map_err(|words| Refusal::new(ErrorCode::InvalidRequest, words))?;
        item.map_or(Ok(Done), |item| write(groups, group, &[(Bytes(key), Bytes(item))]))
    }

    fn record_loss(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        step: &RecoverStep,
    ) -> Option<RecoverAnswer> {
        self.group.filter(|it| groups.leads(*it))?;
        let now_micros = groups.unix_micros();
        let Ok((lead, None)) = self.serve(groups, requests) else {
            return Some(later("the system group"));
        };
        match step {
            RecoverStep::Record(record) => lead.replace_partition(record)?,
            RecoverStep::Resync(base, lost) => lead.resync(*base, lost, now_micros),
            _ => {}
        }
        Some(RecoverAnswer::Ballot(lead.ballot))
    }
}

impl Recovering {
    fn bar(
        &mut self,
        node_list: &mut NodeList,
        groups: &Groups,
        session: u64,
        list: &Topology,
        bars_drive: bool,
    ) -> Result<RecoverAnswer, Refusal> {
        if bars_drive && !groups.store.is_driveless {
            return Err(invalid("the shard's drive is back"));
        }
        self.session = Some(session);
        self.must_bar_drive = bars_drive && !self.drive.is_barred;
        // A shard gets a list only after its node has stored it.
        let known = groups.cluster().and_then(|it| it.topology()).expect("it is in a cluster");
        if known.merged(list).is_ok_and(|all| all == **known) {
            return Ok(if self.must_bar_drive { later("its list of drives") } else { Done });
        }
        if groups.me().is_first_shard() {
            node_list.adopt(groups, list);
        }
        Ok(later("its node list"))
    }
}

impl Control {
    pub(super) fn recover_command(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        caller: Caller,
        command: RecoverCommand,
    ) -> Result<Outcome, Refusal> {
        let Some(cluster) = groups.cluster() else {
            return Err(Refusal::constant(ErrorCode::Overloaded, "this shard knows no cluster"));
        };
        let answer = match command {
            RecoverCommand::Count => {
                let led = cluster
                    .members
                    .statuses()
                    .filter(|it| it.serves && cluster.holds_lease(it.ordinal, groups.now));
                Ok(RecoverAnswer::Count(
                    led.count(),
                    self.system.leader().map(|it| it.catalog.group_count()),
                ))
            }
            RecoverCommand::Survey(from) => Ok(RecoverAnswer::Survey(reports::survey(
                groups,
                cluster,
                &self.recovering.drive,
                from,
            ))),
            RecoverCommand::Definitions(after) => {
                Ok(reports::definitions(groups, &requests.policy, after))
            }
            RecoverCommand::Inspect(id) => reports::find(groups, id).map_or(Ok(Changed), |it| {
                self.recovering.chosen.inspect(groups, it).map(RecoverAnswer::Details)
            }),
            RecoverCommand::HasRecord(id, position, hash) => reports::find(groups, id)
                .map_or(Ok(Changed), |it| reports::has_record(groups, it, position, hash)),
            RecoverCommand::Read(id, from) => reports::find(groups, id)
                .map_or(Ok(Changed), |it| reports::read(groups, it, &from.0)),
            RecoverCommand::Bar { session, topology, bars_drive } => Ok(self.recovering.bar(
                &mut self.node_list,
                groups,
                session,
                &topology,
                bars_drive,
            )?),
            RecoverCommand::Step(session, _) if self.recovering.session != Some(session) => {
                return Err(invalid("the shard has restarted, or another recovery has taken over"));
            }
            RecoverCommand::Step(_, step) => match self.recovering.chosen.prepare(groups, &step) {
                Ok(()) => Ok(self.recover_step(groups, requests, step)?),
                Err(blocked) => Err(blocked),
            },
        };
        let answer = match answer {
            Ok(answer) => answer,
            Err(Blocked::Page(page)) => return Ok(Outcome::Fetch(page, None)),
            Err(_) => RecoverAnswer::Corrupt,
        };
        Ok(requests.answer_admin(caller, &AdminAnswer::Recover(Box::new(answer))))
    }

    fn recover_step(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        step: RecoverStep,
    ) -> Result<RecoverAnswer, Refusal> {
        if groups.cluster().is_none_or(|it| it.wal_check.waits()) {
            return Ok(later("the check of its WAL"));
        }
        let answer = match step {
            RecoverStep::Create { record, definition } => {
                self.system.create_unreleased(groups, &record, &definition.0)?
            }
            RecoverStep::Force { replica, survivors, .. } if survivors.is_empty() => {
                self.system.apply_own_log(groups, replica)
            }
            RecoverStep::Force { replica, survivors, seen } => {
                force(groups, replica, &survivors, seen)
            }
            RecoverStep::Write(id, ballot, rows) => {
                forced(groups, id, ballot).map(|it| write(groups, it, &rows)).transpose()?
            }
            RecoverStep::RestoreKeys(id, ballot, revision, keys) => forced(groups, id, ballot)
                .map(|it| self.system.restore_keys(groups, it, revision, keys))
                .transpose()?,
            RecoverStep::RestoreAccess(id, ballot, changes) => forced(groups, id, ballot)
                .map(|it| self.system.restore_access(groups, it, &changes))
                .transpose()?,
            RecoverStep::KeepSecrets(id) => reports::find(groups, id)
                .filter(|it| id.group == GroupId::SYSTEM && groups.store.has_rows(*it))
                .map(|it| self.recovering.secrets.keep(groups, it)),
            RecoverStep::WriteSecrets(id, ballot) => forced(groups, id, ballot)
                .filter(|_| id.group == GroupId::SYSTEM)
                .map(|it| self.recovering.secrets.write(groups, it))
                .transpose()?,
            RecoverStep::Release(id, ballot) => self.release_forced(groups, id, ballot),
            RecoverStep::Discard(id) => {
                self.system.drop_relic(groups, id.group, id.member);
                Some(reports::find(groups, id).map_or(Done, |_| later("a replica to be dropped")))
            }
            RecoverStep::Audit(..) => Some(Done),
            RecoverStep::Record(_) | RecoverStep::Resync(..) | RecoverStep::Flush => {
                self.system.record_loss(groups, requests, &step)
            }
        };
        Ok(answer.unwrap_or(Changed))
    }

    fn release_forced(
        &mut self,
        groups: &mut Groups,
        id: ReplicaId,
        ballot: Ballot,
    ) -> Option<RecoverAnswer> {
        let (group, replica) = running(groups, id)?;
        if replica.survivors().is_none() && replica.figures().promised == ballot {
            return Some(if groups.leads(group) { Done } else { later("the group to serve") });
        }
        forced(groups, id, ballot)?;
        if id.group != GroupId::SYSTEM && groups.tables.table_of(group).is_none() {
            let payload = groups.store.groups.payload(group).to_vec();
            self.adopt(groups, group, id.group, &payload)?;
        }
        groups.replication.as_deref_mut()?.release_forced(&mut groups.store, group, groups.now);
        Some(later("the survivors to accept the release"))
    }
}

fn force(
    groups: &mut Groups,
    id: ReplicaId,
    survivors: &[ReplicaId],
    seen: Ballot,
) -> Option<RecoverAnswer> {
    let (group, _) = running(groups, id)?;
    let replication = groups.replication.as_deref_mut()?;
    // **Rule (forced recovery).** A live quorum is never forced. A follower's peers refuse their promises.
    if replication.leads(group) && replication.holds_lease(group, groups.now) {
        return None;
    }
    replication.force(&mut groups.store, group, survivors, seen, groups.now);
    let replica = replication.replica(group)?;
    // The survivors' logs may have removed it.
    let is_listed =
        replica.configurations().iter().all(|it| it.configuration.find(id.member).is_some());
    if !is_listed
        || matches!(replication.member(group).1, MemberState::Removed | MemberState::Contradicted)
    {
        return None;
    }
    let figures = replica.figures();
    Some(match replica.leads_by_force() && figures.applied_slot == figures.last_slot {
        true => RecoverAnswer::Ballot(figures.promised),
        false => later("the survivors' logs"),
    })
}

/// **Rule (one history).** Every new seal supersedes the earlier runs of the archive.
fn stored_seal(json: &[u8]) -> Result<Vec<u8>, Refusal> {
    let seal: Seal = from_json(json).ok_or_else(Refusal::malformed)?;
    Ok(to_json(&Seal { supersedes: true, ..seal }).into_bytes())
}

fn write(
    groups: &mut Groups,
    group: GroupOrdinal,
    rows: &[(Bytes, Bytes)],
) -> Result<RecoverAnswer, Refusal> {
    let id = groups.store.groups.id(group);
    let (first, end) = rows::bounds(id);
    for (count, (Bytes(key), Bytes(value))) in rows.iter().enumerate() {
        let is_reserved = rows::is_reserved(key) && (&first[..]..&end[..]).contains(&&key[..]);
        if !is_reserved && KeyRef::validate(key).is_err() || value.len() > ENCODED_ITEM_BYTES_MAX {
            return Err(Refusal::malformed());
        }
        let seal = (key[..] == rows::seal_key(id)[..]).then(|| stored_seal(value)).transpose()?;
        let value = seal.as_ref().unwrap_or(value);
        let entry =
            Proposal::Write(Write { key, item: Some(&value[..]).filter(|it| !it.is_empty()) });
        // A survivor on a full disk can still be recovered.
        let claim =
            if is_reserved || id == GroupId::SYSTEM { Claim::Release } else { Claim::Growth };
        let proposed = groups.claiming(claim, |groups| {
            let replication = groups.replication.as_deref_mut().expect("it leads");
            replication.propose_forced(&mut groups.store, group, entry)
        });
        match proposed {
            Ok(()) => {}
            Err(_) if count > 0 => return Ok(RecoverAnswer::Written(count)),
            Err(Refused::Overloaded) => return Ok(later("its disk")),
            Err(refused) => return Err(refused.into()),
        }
    }
    Ok(RecoverAnswer::Written(rows.len()))
}
