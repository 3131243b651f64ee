//! Runs admin commands: checks that the sender has the access right that the command
//! [declares](AdminCommand::operation), and calls its handler.

use std::collections::HashMap;

use forebay_core::admission::{Capacity, CapacityError};
use forebay_core::ids::GroupId;
use forebay_core::ids::ShardId;
use forebay_core::liveness::Peer;
use forebay_core::message::{
    AdminReply, ArchivedAdminRequest, Envelope, ErrorCause, ErrorCode, ErrorDetail,
};
use forebay_core::paxos::{MemberRole, NotSplit};
use forebay_core::routing::Separator;
use forebay_core::time::Nanos;
use forebay_core::version::ClusterVersion;
use forebay_storage::store::{GroupOrdinal, Refused};

use super::nodes::not_system_leader;
use super::splits::NoMidpoint;
use super::{Control, System};
use crate::admin::{
    ADMIN_BYTES_MAX, AdminAnswer, AdminCommand, GroupDescription, Instance, NodeDescription,
    NodeSeen, Operation, Right, TableCapacity,
};
use crate::cluster::{Rejected, SystemState};
use crate::condition::{Cause, Condition};
use crate::refusal::Refusal;
use crate::replication::{CopyStatus, Joined, MemberState, MemberStatus, NotDivided, Topology};
use crate::shard::admission::metering::Metering;
use crate::shard::groups::Groups;
use crate::shard::request::Requests;
use crate::shard::request::dispatch::Outcome;
use crate::shard::{Caller, Mail, ShardMessage};

/// The most groups in one page of a response.
const GROUPS_PAGE: usize = 512;

fn keeps(role: MemberRole) -> String {
    let name = match role {
        MemberRole::Storage => "storage",
        MemberRole::Log => "log",
    };
    name.to_owned()
}

pub(super) fn accepted(begun: Result<(), impl Into<Rejected>>) -> Result<AdminAnswer, Rejected> {
    begun.map(|()| AdminAnswer::Accepted).map_err(Into::into)
}

/// Parses a split point from the hex digits that
/// [`RouteDescription`](crate::admin::RouteDescription) shows.
fn separator(digits: &str) -> Option<Separator> {
    let byte = |at: usize| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok();
    let bytes: Option<Vec<u8>> = (0..digits.len()).step_by(2).map(byte).collect();
    Separator::from_bytes(&bytes?)
}

fn split_refusal(reason: &NotDivided) -> Rejected {
    let is_temporary = match reason {
        NotDivided::Refused(refused) => !matches!(refused, Refused::Failed | Refused::Closing),
        _ => matches!(reason, NotDivided::NotHere | NotDivided::Damaged | NotDivided::NotNow(_)),
    };
    // The `Display` text of `NotSplit::Moving` says that the member is receiving a snapshot. But the error also occurs
    // if the member is absent, and a log replica (a member without data) temporarily replaces it. So use a message that
    // covers both cases.
    let problem = match reason {
        NotDivided::NotNow(NotSplit::Moving { id }) => format!("member {id} has no current copy"),
        _ => reason.to_string(),
    };
    Rejected { message: format!("{problem}: {}", advice(reason)), is_temporary }
}

/// What the operator should do about a refused split.
fn advice(reason: &NotDivided) -> &'static str {
    match reason {
        NotDivided::NotHere => "it does not lead the partition",
        NotDivided::NoMiddle => "the partition cannot be split",
        NotDivided::Damaged => "the replica is being rebuilt; try again",
        NotDivided::BehindNoKey | NotDivided::Outside => {
            "choose a key between two other keys of the partition"
        }
        NotDivided::NotNow(NotSplit::MissesReplica { .. }) => {
            "the missing replica is rebuilt automatically if a node can take it (see `forebay \
             admin groups`); try again"
        }
        NotDivided::NotNow(NotSplit::NotDurable { .. }) => "this resolves itself; try again",
        NotDivided::NotNow(NotSplit::Moving { .. }) => {
            "the split waits until that replica is copied or replaced (see `forebay admin groups` \
             and `forebay admin moves`); try again"
        }
        NotDivided::NotNow(NotSplit::LeftBehind { .. }) => {
            "start its node, or remove the node (`forebay admin forget`), and try again"
        }
        NotDivided::NotNow(NotSplit::NotProposed(_) | NotSplit::Changed) => "try again",
        NotDivided::Refused(Refused::Failed | Refused::Closing) => {
            "repeat the command after the node has restarted"
        }
        NotDivided::Refused(_) => "try again",
    }
}

impl System {
    /// Describes up to `count` groups, from the ordinal `from` on. Also returns the ordinal at which the next page
    /// begins, or None after the last group.
    fn describe_groups(
        &self,
        groups: &Groups,
        from: u32,
        count: usize,
    ) -> (Vec<GroupDescription>, Option<u32>) {
        let Some(replication) = groups.replication.as_deref() else { return (Vec::new(), None) };
        let spares: HashMap<GroupId, u32> = self.leader().map_or_else(HashMap::new, |lead| {
            lead.placement.groups.spares().map(|(group, spare)| (group, spare.peer.0)).collect()
        });
        let copy = |status: &MemberStatus| replication.copy_status(status.ordinal);
        let describe = |status: MemberStatus| GroupDescription {
            group: status.group.0,
            table: groups.tables.name_of(status.ordinal).map(str::to_owned),
            member: status.id.0,
            keeps: keeps(status.role),
            role: match status.state {
                MemberState::Listed => format!("{:?}", status.figures.role).to_lowercase(),
                MemberState::Filling => "filling".to_owned(),
                MemberState::Joining => "joining".to_owned(),
                MemberState::Removed => "removed".to_owned(),
                MemberState::Contradicted => "stopped".to_owned(),
            },
            changing: status.changing,
            spare: spares.get(&status.group).copied(),
            lease: replication.holds_lease(status.ordinal, groups.now),
            leader: status.leader.map(|peer| peer.0),
            members: replication
                .members_of(status.ordinal)
                .map(|member| (member.peer.0, member.az.0, keeps(member.role)))
                .collect(),
            learners: replication.lead(status.ordinal).map(|(.., at)| {
                let members = at.configuration.members().iter();
                members
                    .filter(|it| at.configuration.is_learner(it.id))
                    .map(|it| it.peer.0)
                    .collect()
            }),
            unreached: replication
                .unreached_members(status.ordinal, groups.now)
                .map(|it| it.0)
                .collect(),
            bytes: Some(groups.store.groups.stored_bytes(status.ordinal)),
            ballot: status.figures.promised.0,
            last_slot: status.figures.last_slot.0,
            chosen_slot: status.figures.chosen_slot.0,
            applied_slot: status.figures.applied_slot.0,
            trimmed_slot: status.figures.trimmed_slot.0,
            needs_snapshot: status.needs_snapshot,
            damaged: status.damaged,
            forsaken: !status.serves && replication.has_lost_quorum(status.ordinal, groups.now),
            snapshot_bytes: copy(&status)
                .filter(CopyStatus::has_begun)
                .map(|of| (of.bytes, of.bytes_total)),
            copy: copy(&status),
            compared: status.comparison.map(|comparison| comparison.status(groups.now)),
        };
        let mut statuses =
            replication.members.statuses().skip_while(|status| status.ordinal.0 < from);
        let page = statuses.by_ref().take(count).map(describe).collect();
        (page, statuses.next().map(|status| status.ordinal.0))
    }
}

impl Control {
    pub(in crate::shard) fn admin(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        metering: &Metering,
        caller: Caller,
        request: &ArchivedAdminRequest<'_>,
    ) -> Result<Outcome, Refusal> {
        // Commands from another region need no operator's certificate: their access rights were checked when they
        // arrived.
        let connections = &requests.connections;
        if !connections.takes_commands(caller.conn) && connections.region(caller.conn).is_none() {
            return Err(Refusal::constant(
                ErrorCode::AccessDenied,
                "admin commands require an operator's certificate; create one with `forebay certs`",
            ));
        }
        let invalid = |words: String| Refusal::new(ErrorCode::InvalidRequest, words);
        if request.command.len() > ADMIN_BYTES_MAX {
            return Err(invalid(format!(
                "the command is too large: {} bytes",
                request.command.len()
            )));
        }
        let command = AdminCommand::from_json(&request.command).map_err(|error| {
            invalid(format!("this release does not support the command: {error}"))
        })?;
        let Operation { right, responds_with, .. } = command.operation();
        if let Right::Node(denial) = right
            && !connections.is_node(caller.conn)
        {
            return Err(Refusal::constant(ErrorCode::AccessDenied, denial));
        }
        // A node that is cut off must still describe itself at once.
        if !matches!(command, AdminCommand::Describe) {
            groups.confirm(self.system.group)?;
        }
        let answer = match command {
            AdminCommand::Time { accept } => Ok(self.time_command(groups, accept)),
            AdminCommand::Table { name, capacity } => {
                return self.table_capacity(groups, requests, metering, caller, &name, capacity);
            }
            AdminCommand::Drain { node_id, cancel } => {
                once_chosen!(self.system.serve(groups, requests));
                let begun = self.drain(groups, requests, &node_id, cancel);
                // Respond only once the change is chosen.
                once_chosen!(self.system.serve(groups, requests));
                accepted(begun)
            }
            AdminCommand::DrainShards { node_id, keeps } => {
                accepted(self.system.drain_shards(groups, requests, &node_id, keeps))
            }
            AdminCommand::Maintenance { node_id, seconds } => {
                // The end time is based on the request's arrival, not on the current time. The request runs again when
                // its write is chosen, and must then compute the same end time.
                let until = caller.arrived_at + u64::from(seconds) * Nanos::PER_SECOND;
                let lead = once_chosen!(self.system.serve(groups, requests));
                let SystemState { maintenance, context, placement, .. } = lead;
                let begun = maintenance.announce(context, placement, &node_id, until, groups.now);
                once_chosen!(self.system.serve(groups, requests));
                accepted(begun)
            }
            AdminCommand::Quotas(command) => {
                return self.system.quota_command(groups, requests, caller, command);
            }
            AdminCommand::Keys(command) => {
                return self.system.key_command(groups, requests, caller, command);
            }
            AdminCommand::Access(command) => {
                return self.system.access_command(groups, requests, caller, *command);
            }
            AdminCommand::Regions(command) => {
                return self.system.region_command(groups, requests, caller, *command);
            }
            AdminCommand::Archive(command) => {
                let Control { system, relay, .. } = self;
                return system.archive_command(relay, groups, requests, caller, *command);
            }
            AdminCommand::Rights(command) => {
                return self.rights_command(groups, requests, caller, command);
            }
            AdminCommand::Audit(command) => {
                return self.system.audit_command(groups, requests, caller, command);
            }
            AdminCommand::Recover(command) => {
                return self.recover_command(groups, requests, caller, *command);
            }
            AdminCommand::Moves => self
                .system
                .describe_moves(groups)
                .map(AdminAnswer::Moves)
                .ok_or_else(not_system_leader),
            AdminCommand::Restore(command) => {
                let caps = metering.admission.caps();
                return self.restore_command(groups, requests, caps, caller, *command);
            }
            AdminCommand::Backup(call) => {
                let Control { system, relay, .. } = self;
                return relay.backup_call(system, groups, requests, caller, *call);
            }
            AdminCommand::Jobs => {
                let words = "the jobs are being updated; try again";
                let busy = || Refusal::constant(ErrorCode::Overloaded, words);
                Ok(AdminAnswer::Jobs(groups.context.metrics.published_jobs().ok_or_else(busy)?))
            }
            AdminCommand::Load => Ok(AdminAnswer::Load(metering.load(groups))),
            AdminCommand::Heat { table } => {
                Ok(AdminAnswer::Heat(metering.table_heat(groups, &table)))
            }
            AdminCommand::Describe => Ok(AdminAnswer::Node(Box::new(self.describe(groups)))),
            AdminCommand::Init(topology) => {
                self.node_list.join(groups, Joined { topology, founded: true })
            }
            AdminCommand::Joined(topology) => {
                self.node_list.join(groups, Joined { topology, founded: false })
            }
            AdminCommand::Supersede(by) => accepted(self.identity.supersede(&by)),
            AdminCommand::Join { node, replaces } => {
                accepted(self.system.grow(groups, requests, node, replaces))
            }
            AdminCommand::FinishUpgrade => accepted(self.system.finish_upgrade(groups, requests)),
            AdminCommand::Leadership(change) => {
                accepted(self.system.change_leadership(groups, requests, &change))
            }
            AdminCommand::Settings(change) => {
                accepted(self.system.change_settings(groups, requests, &change))
            }
            AdminCommand::EndPlainText => {
                accepted(self.system.end_plain_text(&self.settings, groups, requests))
            }
            AdminCommand::Forget { node_id } => {
                accepted(self.system.strike_out(groups, requests, &node_id))
            }
            AdminCommand::Groups => {
                Ok(AdminAnswer::Groups(self.system.describe_groups(groups, 0, usize::MAX).0))
            }
            AdminCommand::GroupsFrom(from) => {
                let (page, next) = self.system.describe_groups(groups, from, GROUPS_PAGE);
                Ok(AdminAnswer::GroupsPage(page, next))
            }
            AdminCommand::Routes { table, behind } => {
                let page = self.describe_routes(groups, table.as_deref(), behind.as_deref());
                Ok(AdminAnswer::Routes(page))
            }
            AdminCommand::Gone(shards) => {
                if let Some(replication) = groups.replication.as_deref_mut() {
                    replication.quorum_loss.set_gone(shards.into_iter().map(Peer).collect());
                }
                Ok(AdminAnswer::Accepted)
            }
            AdminCommand::Unreachable { router, shards } => {
                let replication = groups.replication.as_deref_mut();
                let running =
                    replication.map(|it| it.relay_unreachable(router, &shards, groups.now));
                Ok(AdminAnswer::Running(running.unwrap_or_default()))
            }
            AdminCommand::ReplaceTransactions => {
                let unix_millis = groups.unix_micros() / 1000;
                let lead = once_chosen!(self.system.serve(groups, requests));
                lead.force_home_replacement(unix_millis)?;
                once_chosen!(self.system.serve(groups, requests));
                Ok(AdminAnswer::Accepted)
            }
            AdminCommand::MoveLeader { group, to } => {
                accepted(groups.hand_over(GroupId(group), Peer(to), groups.now))
            }
            AdminCommand::Split { group, epoch, cut } => {
                accepted(groups.split_on_request(GroupId(group), epoch, cut.as_deref()))
            }
        };
        debug_assert!(answer.iter().all(responds_with), "undeclared response: {answer:?}");
        Ok(requests.answer_or_reject(caller, answer))
    }

    /// Reports the time as it was before the command, and accepts it on all of the node's shards if asked to.
    fn time_command(&mut self, groups: &mut Groups, accept: bool) -> AdminAnswer {
        let (unix_millis, jump_millis) = (groups.unix_micros() / 1000, groups.clock.jump_millis());
        if accept {
            let shards = (0..groups.context.ports.len() as u16).map(ShardId);
            let others = shards.filter(|it| *it != groups.context.shard);
            self.outbox.extend(others.map(|to| Mail { to, message: ShardMessage::AcceptTime }));
            groups.accept_time();
        }
        AdminAnswer::Time { unix_millis, jump_millis }
    }

    /// Gets or sets a table's capacity.
    pub(super) fn table_capacity(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        metering: &Metering,
        caller: Caller,
        name: &str,
        wanted: Option<Capacity>,
    ) -> Result<Outcome, Refusal> {
        let (caps, is_clustered) = (*metering.admission.caps(), groups.is_clustered());
        let lead = once_chosen!(self.system.serve(groups, requests));
        let table = lead.catalog.named(name).map(|table| table.id).ok_or_else(|| {
            Refusal::new(ErrorCode::UnknownTable, format!("there is no table {name}"))
        })?;
        let known = lead.catalog.capacity(table);
        let partitions = known.map_or(0, |(_, partitions)| partitions);
        // `enough` is the partition count that the check of the wanted capacity assumes. A standalone node splits its
        // partitions as they are used, so on such a node the check must never fail for lack of partitions.
        let enough = if is_clustered { partitions } else { usize::MAX };
        let checked = wanted.map_or(Ok(()), |wanted| wanted.check(enough, &caps));
        if let (Err(CapacityError::Partitions { needed, .. }), Some((capacity, _))) =
            (checked, known)
        {
            let needed = Some(needed);
            let answer = AdminAnswer::Table(TableCapacity { capacity, partitions, needed });
            return Ok(requests.answer_admin(caller, &answer));
        }
        let set = match (wanted, checked) {
            (None, _) => Ok(false),
            (Some(_), Err(error)) => Err(error.to_string().into()),
            (Some(wanted), Ok(())) => lead.set_capacity(table, wanted),
        };
        let answer = match (set, known) {
            // Respond only once the change is chosen.
            (Ok(true), _) => {
                self.run_system(groups, requests, groups.now);
                return self.table_capacity(groups, requests, metering, caller, name, wanted);
            }
            (Err(rejected), _) => return Ok(requests.answer_or_reject(caller, Err(rejected))),
            (Ok(false), known) => {
                let (capacity, partitions) = known.expect("the table is known");
                AdminAnswer::Table(TableCapacity { capacity, partitions, needed: None })
            }
        };
        Ok(requests.answer_admin(caller, &answer))
    }

    pub(in crate::shard) fn describe(&self, groups: &Groups) -> NodeDescription {
        let cluster = groups.context.cluster.as_ref();
        let replication = groups.replication.as_deref();
        let overdue = self.node_list.overdue(groups);
        let (is_list_unstored, mut seen) = (overdue.is_some(), groups.describe_seen());
        overdue.iter().for_each(|list| seen.resize(list.nodes.len(), NodeSeen::default()));
        NodeDescription {
            node_id: groups.context.node_id,
            clustered: cluster.is_some(),
            az: cluster.map_or(0, |cluster| cluster.az),
            certified: self.settings.certified.clone(),
            native_ports: groups.context.ports.clone(),
            peer: cluster.map_or_else(Vec::new, |cluster| cluster.peer.clone()),
            topology: overdue.or_else(|| Some(Topology::clone(replication?.topology()?))),
            system_leader: self.system.leading_shard(groups).map(|peer| peer.0),
            missed: replication.map_or_else(Vec::new, |replication| {
                let topology = replication.topology().into_iter();
                let peers = topology.flat_map(|topology| topology.peers());
                let peers = peers.map(|(info, _)| Peer(info.expected.peer));
                let missed = peers.filter(|peer| replication.missed_nanos(*peer, groups.now) > 0);
                missed.map(|peer| peer.0).collect()
            }),
            knows: ClusterVersion::NEWEST,
            seen,
            instance: Instance {
                release: crate::operator::release(),
                is_copy: groups.store.marks.is_copy(),
                has_joined: cluster.is_some_and(|cluster| cluster.belongs_to.is_some()),
                http: groups.context.metrics.http_addr.get().copied(),
                is_list_unstored,
                ..self.settings.instance.clone()
            },
            began_alone: groups.began_alone(),
            expects: self.identity.configured,
            cluster_keys: self.system.encryption.keys.ids(),
        }
    }
}

impl Requests {
    pub(super) fn answer_or_reject(
        &mut self,
        caller: Caller,
        result: Result<AdminAnswer, Rejected>,
    ) -> Outcome {
        let rejected = match result {
            Ok(answer) => return self.answer_admin(caller, &answer),
            Err(rejected) => rejected,
        };
        let cause = match rejected.is_temporary {
            true => ErrorCause::CommandDeferred,
            false => ErrorCause::CommandRejected,
        };
        let envelope = Envelope::of_error(ErrorDetail { cause, ..ErrorDetail::default() });
        let reply =
            AdminReply { answer: &AdminAnswer::Refused(rejected.message.clone()).to_json() };
        self.connections.reply_with(caller.conn, caller.correlation, &envelope, &reply);
        self.answered(caller);
        self.recorder.failure = Some(rejected);
        Outcome::Done
    }

    pub(super) fn answer_admin(&mut self, caller: Caller, answer: &AdminAnswer) -> Outcome {
        debug_assert!(!matches!(answer, AdminAnswer::Refused(_)), "a refusal needs its cause");
        self.recorder.note_answer(answer);
        let answer = answer.to_json();
        self.connections.reply(caller.conn, caller.correlation, &AdminReply { answer: &answer });
        self.answered(caller);
        Outcome::Done
    }
}

impl Groups {
    fn describe_seen(&self) -> Vec<NodeSeen> {
        let Some(replication) = self.replication.as_deref() else { return Vec::new() };
        let places = replication.topology().map_or(0, |topology| topology.nodes.len());
        let seen = |place| {
            let shards =
                || replication.topology().into_iter().flat_map(|list| list.peers_of(place));
            let mut conditions = shards().map(|peer| replication.members.condition(peer, self.now));
            let stalled = conditions.find(|it| matches!(it, Condition::Stalled(_)));
            let stall = stalled.and_then(Condition::cause).map(Cause::number);
            let missed = shards().map(|peer| replication.missed_nanos(peer, self.now)).max();
            let missed_millis = missed.unwrap_or(0) / Nanos::PER_MILLI;
            NodeSeen { shown: replication.mesh.shown(place), missed_millis, stall }
        };
        (0..places).map(seen).collect()
    }

    /// Splits a partition that this shard leads, at an operator's request.
    fn split_on_request(
        &mut self,
        group: GroupId,
        epoch: u64,
        cut: Option<&str>,
    ) -> Result<(), Rejected> {
        let leads = |here: &GroupOrdinal| self.leads(*here);
        let here = self.store.groups.ordinal(group).filter(leads);
        let known = here.and_then(|here| Some((here, self.tables.partition_of(here)?)));
        let Some((here, (_, _, own))) = known else {
            return Err(Rejected::temporary(format!("this shard does not lead group {group}")));
        };
        if own != epoch {
            return Err(format!(
                "the partition has been split in the meantime: its epoch is {own}, not {epoch}; \
                 check `forebay admin routes`, and choose the partition to split"
            )
            .into());
        }
        let cut = match cut {
            Some(digits) => {
                separator(digits).ok_or("the split point is not a valid position between keys")?
            }
            None => match self.middle(here) {
                Ok(cut) => cut,
                // The B-tree has no midpoint. The partition may still have many items, because those written since the
                // last checkpoint are not in the tree yet. So split at the middle of its hash range.
                Err(NoMidpoint::Nowhere(reason @ NotDivided::NoMiddle)) => {
                    self.middle_hash(here).ok_or_else(|| split_refusal(&reason))?
                }
                Err(NoMidpoint::Nowhere(reason)) => return Err(split_refusal(&reason)),
                Err(NoMidpoint::Wait(page)) => {
                    self.store.fetch(page);
                    return Err(Rejected::temporary(
                        "the partition's midpoint is being read from disk; try again",
                    ));
                }
            },
        };
        self.split(group, cut, self.now).map_err(|reason| split_refusal(&reason))
    }

    /// Starts to transfer a group's leadership from this shard to another. See
    /// [`Shard::hand_over`](crate::shard::Shard::hand_over).
    pub(in crate::shard) fn hand_over(
        &mut self,
        group: GroupId,
        to: Peer,
        now: Nanos,
    ) -> Result<(), Rejected> {
        let Some(ordinal) = self.running(group) else {
            return Err(format!("group {group} has no member on this shard").into());
        };
        let Some(replication) = self.replication.as_deref_mut() else {
            return Err("this node is in no cluster".into());
        };
        replication.members.hand_over(&mut self.store, ordinal, to, now)
    }
}

#[cfg(test)]
mod tests {
    use forebay_core::ids::Slot;

    use super::*;

    #[test]
    fn a_split_is_retried_only_for_temporary_reasons() {
        let (id, slot) = (1, Slot(2));
        for (reason, is_temporary) in [
            (NotDivided::NotHere, true),
            (NotDivided::Damaged, true),
            (NotSplit::Changed.into(), true),
            (NotSplit::MissesReplica { found: 2, wanted: 3 }.into(), true),
            (NotSplit::NotDurable { id, since: slot, checkpoint: slot }.into(), true),
            (NotSplit::Moving { id }.into(), true),
            (NotSplit::LeftBehind { id, slot }.into(), true),
            (Refused::Overloaded.into(), true),
            (Refused::DiskFull { free_bytes: 0 }.into(), true),
            (NotDivided::NoMiddle, false),
            (NotDivided::BehindNoKey, false),
            (NotDivided::Outside, false),
            (Refused::Failed.into(), false),
            (Refused::Closing.into(), false),
        ] {
            assert_eq!(split_refusal(&reason).is_temporary, is_temporary, "{reason:?}");
        }
    }
}
