//! Decides which requests are changes, and what their records say. The matches have no wildcard for commands, so a new
//! command has to be listed here.
//!
//! Records get only the fields that are named here: commands also hold secrets, and split points hold items' keys.

use forebay_client::availability::CANARY_TABLE;
use forebay_core::archive::{Hold, HoldCommand};
use forebay_core::ids::{GroupId, TableId};
use forebay_core::item::ItemRef;
use forebay_core::liveness::Peer;
use forebay_core::message::{
    ArchivedAdminRequest, ArchivedCatalogRequest, ArchivedChangeRequest,
    ArchivedConfigureTableRequest, ArchivedConfigureTarget, ArchivedCreateTableRequest,
    ArchivedDeleteTableRequest, ArchivedReplicaAction, Kind,
};
use forebay_core::plural::counted;
use forebay_core::table::{TableRecord, TableSettings, TableStatus};
use forebay_core::transaction::HOME_TABLE;
use forebay_dynamodb::backup::{BackupAction, BackupCall};
use forebay_dynamodb::transfer::TransferAction;

use crate::audit::{Record, Sender};
use crate::cluster::SystemState;
use crate::recover::{RecoverCommand, RecoverStep};
use crate::replication::{
    ADMIN_BYTES_MAX, AdminCommand, ArchiveCommand, KeyCommand, RegionCommand, RestoreCommand,
    TopologyNode,
};
use crate::rights::{Limit, RightsCommand, is_revocable};
use crate::shard::control::Control;
use crate::shard::groups::Groups;
use crate::shard::request::dispatch::message;

/// When a request gets a record, apart from denials.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Recorded {
    /// Nodes repeat it all the time, and it rarely changes an item of the system group.
    IfWritten,
    IfWrittenOrFailed,
    /// It changes something other than such an item.
    Always,
}

type Described = Option<(Recorded, Record)>;

fn routine(action: &str, table: &str, detail: &str) -> Described {
    Some((Recorded::IfWritten, Record::new(action, table, detail)))
}

fn change(action: &str, table: &str, detail: &str) -> Described {
    Some((Recorded::IfWrittenOrFailed, Record::new(action, table, detail)))
}

fn always(action: &str, table: &str, detail: &str) -> Described {
    Some((Recorded::Always, Record::new(action, table, detail)))
}

/// Finds the names for a request's ids.
struct Names<'a> {
    lead: Option<&'a SystemState>,
    groups: &'a Groups,
    /// Progress reports are no changes when nodes send them.
    is_from_node: bool,
}

/// None if the request is malformed, or no change.
pub(super) fn describe(
    kind: Kind,
    payload: &[u8],
    sender: &Sender,
    control: &Control,
    groups: &Groups,
) -> Described {
    let is_from_node = !is_revocable(&sender.identity);
    let names = Names { lead: control.system.leader(), groups, is_from_node };
    match kind {
        Kind::CreateTable => change(
            "CreateTable",
            &message::<ArchivedCreateTableRequest<'_>>(payload).ok()?.name,
            "",
        ),
        Kind::DeleteTable => {
            let name = message::<ArchivedDeleteTableRequest<'_>>(payload).ok()?.name.get();
            let retired = names.lead.and_then(|lead| lead.with_retired_name(name));
            match retired.filter(|it| it.status == TableStatus::Deleting) {
                Some(table) if table.name == HOME_TABLE => {
                    always("DeleteTable", HOME_TABLE, "without waiting")
                }
                Some(table) => always("DiscardUnarchived", &table.name, ""),
                None => change("DeleteTable", name, ""),
            }
        }
        Kind::ConfigureTable => names.configure(message(payload).ok()?),
        Kind::Change => match message(payload).ok()? {
            ArchivedChangeRequest::Catalog(request) => names.catalog(request),
            _ => None,
        },
        Kind::Admin => {
            let json = message::<ArchivedAdminRequest<'_>>(payload).ok()?.command.get();
            let json = Some(json).filter(|it| it.len() <= ADMIN_BYTES_MAX)?;
            names.command(serde_json::from_slice(json).ok()?)
        }
        _ => None,
    }
}

fn hex(id: [u8; 16]) -> String {
    format!("{:032x}", u128::from_be_bytes(id))
}

fn address(node: &TopologyNode) -> String {
    node.native.first().map_or_else(|| hex(node.node_id), ToString::to_string)
}

fn table_name(item: &[u8]) -> Option<String> {
    Some(TableRecord::from_item(ItemRef::validate(item).ok()?).ok()?.name)
}

/// The settings that differ, with their new values. Tags appear without theirs.
fn differences(old: &TableSettings, new: &TableSettings) -> String {
    let shown = |it: &TableSettings| {
        let indexes = Vec::from_iter(it.features.indexes.iter().map(|index| index.name.as_str()));
        [
            ("deletion protection", it.deletion_protection.to_string()),
            ("archived", (!it.archive_disabled).to_string()),
            ("recovery days", it.recovery_days().map(|it| it.to_string()).unwrap_or_default()),
            ("TTL", it.features.ttl_attribute.clone().unwrap_or_default()),
            ("stream", it.features.stream_view.map(|it| format!("{it:?}")).unwrap_or_default()),
            ("capacity", it.declared_capacity.map(|it| format!("{it:?}")).unwrap_or_default()),
            ("infrequent access", it.infrequent_access.to_string()),
            ("indexes", indexes.join(",")),
            ("tags", Vec::from_iter(it.tags.keys().map(String::as_str)).join(",")),
        ]
    };
    let changed = shown(old).into_iter().zip(shown(new)).filter(|(old, new)| old != new);
    let texts = changed.map(|(_, (name, value))| {
        format!("{name}: {}", if value.is_empty() { "none" } else { &value })
    });
    Vec::from_iter(texts).join("; ")
}

fn backup(BackupCall { table, action }: BackupCall) -> Described {
    match action {
        BackupAction::Create(name) => always("CreateBackup", &table, &name),
        BackupAction::Delete(name) => always("DeleteBackup", &table, &name),
        BackupAction::Restore { target, .. } => {
            always("RestoreTable", &table, &format!("to {target}"))
        }
        BackupAction::Transfer(direction, TransferAction::Begin { request, .. }) => {
            let place = format!("s3://{}/{}", request.bucket, request.prefix);
            always(&format!("{direction:?}Table"), &table, &place)
        }
        BackupAction::Transfer(_, TransferAction::Cancel(id)) => {
            always("CancelExport", &table, &id)
        }
        BackupAction::Transfer(direction, TransferAction::Gated(action)) => {
            backup(BackupCall { table, action: BackupAction::Transfer(direction, *action) })
        }
        BackupAction::Transfer(
            _,
            TransferAction::Describe(_) | TransferAction::Inspect(_) | TransferAction::List { .. },
        )
        | BackupAction::Window
        | BackupAction::Enable
        | BackupAction::Describe(_)
        | BackupAction::List { .. } => None,
    }
}

impl Names<'_> {
    fn table(&self, id: u64) -> &str {
        self.lead.and_then(|lead| lead.table(TableId(id))).map_or("", |it| &it.name)
    }

    fn table_of(&self, group: u64) -> &str {
        let group = self.groups.running(GroupId(group));
        group.and_then(|it| self.groups.tables.name_of(it)).unwrap_or_default()
    }

    fn node(&self, id: [u8; 16]) -> String {
        let list = self.groups.cluster().and_then(|it| it.topology());
        let node = list.and_then(|list| list.nodes.iter().find(|it| it.node_id == id));
        node.map_or_else(|| hex(id), address)
    }

    fn configure(&self, request: &ArchivedConfigureTableRequest<'_>) -> Described {
        let since = |old: Option<&TableSettings>| {
            let new = TableSettings::from_item(ItemRef::validate(&request.settings).ok()?).ok()?;
            Some(differences(old?, &new))
        };
        match &request.table {
            ArchivedConfigureTarget::New(create) => {
                let detail = since(Some(&TableSettings::default()));
                change("CreateTable", &create.name, &detail.unwrap_or_default())
            }
            ArchivedConfigureTarget::Existing(id) => {
                let detail = since(self.lead.and_then(|it| it.settings(TableId(id.to_native()))));
                change("UpdateTable", self.table(id.to_native()), &detail.unwrap_or_default())
            }
            ArchivedConfigureTarget::Replica { action, region, table } => {
                let action = match action {
                    ArchivedReplicaAction::Add => "AddReplica",
                    ArchivedReplicaAction::Remove => "RemoveReplica",
                    ArchivedReplicaAction::Verify => "VerifyReplica",
                    ArchivedReplicaAction::Repair => "RepairReplicas",
                    ArchivedReplicaAction::ShareDefinition => "ShareDefinition",
                };
                change(action, self.table(table.to_native()), region)
            }
        }
    }

    fn catalog(&self, request: &ArchivedCatalogRequest) -> Described {
        match request {
            ArchivedCatalogRequest::Rebuild { table, index } => change(
                "RebuildIndex",
                self.table(table.to_native()),
                index.as_deref().unwrap_or_default(),
            ),
            ArchivedCatalogRequest::Greet { definition, .. } => {
                routine("FollowRegion", &table_name(definition)?, "")
            }
            ArchivedCatalogRequest::Report { table, .. }
            | ArchivedCatalogRequest::ChangeReplicas { table, .. } => {
                routine("ReportProgress", self.table(table.to_native()), "")
                    .filter(|_| !self.is_from_node)
            }
            ArchivedCatalogRequest::Read { .. }
            | ArchivedCatalogRequest::Follow(_)
            | ArchivedCatalogRequest::Exists { .. } => None,
        }
    }

    fn command(&self, command: AdminCommand) -> Described {
        match command {
            AdminCommand::Init(list) => {
                always("InitCluster", "", &Vec::from_iter(list.nodes.iter().map(address)).join(","))
                    .filter(|_| list.place_of(&self.groups.context.node_id) == Some(0))
            }
            AdminCommand::Join { node, .. } => change("JoinNode", "", &address(&node)),
            AdminCommand::Forget { node_id } => change("ForgetNode", "", &self.node(node_id)),
            AdminCommand::Drain { node_id, cancel: false } => {
                change("DrainNode", "", &self.node(node_id))
            }
            AdminCommand::DrainShards { node_id, keeps: Some(keeps) } => change(
                "DrainNode",
                "",
                &format!("{}, to {}", self.node(node_id), counted(keeps, "shard")),
            ),
            AdminCommand::Drain { node_id, .. } | AdminCommand::DrainShards { node_id, .. } => {
                change("CancelDrain", "", &self.node(node_id))
            }
            AdminCommand::Maintenance { node_id, seconds } => {
                change("SetMaintenance", "", &format!("{}, for {seconds} s", self.node(node_id)))
            }
            // Its entry may precede the version that has the audit log.
            AdminCommand::FinishUpgrade => always("FinishUpgrade", "", ""),
            AdminCommand::EndPlainText => change("EndPlainText", "", ""),
            AdminCommand::Table { name, capacity } => {
                change("SetCapacity", &name, &format!("{:?}", capacity?))
            }
            AdminCommand::MoveLeader { group, to } => {
                let list = self.groups.cluster().and_then(|it| it.topology());
                let to = list
                    .and_then(|it| it.native(Peer(to)))
                    .map_or(to.to_string(), |it| it.to_string());
                // After every restart, canaries move one leader back to each shard.
                always("MoveLeader", self.table_of(group), &format!("group {group} to {to}"))
                    .filter(|it| !self.is_from_node || it.1.table != CANARY_TABLE)
            }
            AdminCommand::Split { group, .. } => {
                always("SplitPartition", self.table_of(group), &format!("group {group}"))
            }
            AdminCommand::Keys(KeyCommand::Create(key)) => change(
                "CreateKey",
                "",
                &format!("{} ({}): {}", key.info.name, key.info.id, key.info.rights),
            ),
            AdminCommand::Keys(KeyCommand::Revoke { id }) => {
                let mut keys =
                    self.lead.into_iter().flat_map(|lead| &lead.credentials.access_keys().keys);
                let key = keys.find(|key| key.info.id == id);
                change(
                    "RevokeKey",
                    "",
                    &key.map(|it| format!("{} ({id})", it.info.name)).unwrap_or_default(),
                )
            }
            AdminCommand::Rights(RightsCommand::Set { name, limit }) => match limit {
                Some(Limit::Restricted(rights)) => {
                    change("RestrictCertificate", "", &format!("{name}: {rights}"))
                }
                Some(Limit::Revoked) => change("RevokeCertificate", "", &name),
                None => change("UnrestrictCertificate", "", &name),
            },
            AdminCommand::Regions(command) => match *command {
                RegionCommand::Name(name) => change("NameRegion", "", &name),
                RegionCommand::Add(name, pairing) => {
                    change("AddRegion", "", &format!("{name} at {}", pairing.nodes.join(",")))
                }
                RegionCommand::Remove(name) => change("RemoveRegion", "", &name),
                RegionCommand::DeleteRemoved(deletes) => {
                    change("SetRemovedReplicas", "", if deletes { "delete" } else { "keep" })
                }
                RegionCommand::List | RegionCommand::Fetch => None,
            },
            AdminCommand::Recover(command) => match *command {
                RecoverCommand::Step(_, RecoverStep::Audit(table, detail)) => {
                    always("Recover", &table, &detail)
                }
                _ => None,
            },
            AdminCommand::ReplaceTransactions => change("DeleteTable", HOME_TABLE, "forced"),
            AdminCommand::Archive(command) => self.archive(*command),
            AdminCommand::Restore(command) => self.restore(*command),
            AdminCommand::Backup(call) => backup(*call),
            AdminCommand::Keys(KeyCommand::List | KeyCommand::Fetch { .. })
            | AdminCommand::Rights(RightsCommand::List | RightsCommand::Poll(_))
            | AdminCommand::Audit(_)
            | AdminCommand::Describe
            | AdminCommand::Joined(_)
            | AdminCommand::Supersede(_)
            | AdminCommand::Gone(_)
            | AdminCommand::Unreachable { .. }
            | AdminCommand::Groups
            | AdminCommand::GroupsFrom(_)
            | AdminCommand::Routes { .. }
            | AdminCommand::Moves
            | AdminCommand::Load
            | AdminCommand::Jobs
            | AdminCommand::Heat { .. } => None,
        }
    }

    fn archive(&self, command: ArchiveCommand) -> Described {
        match command {
            ArchiveCommand::Start { settings, .. } => routine(
                "StartArchive",
                "",
                &format!("{}, for {}", settings.url, counted(settings.retention_days, "day")),
            ),
            ArchiveCommand::Stop => change("StopArchive", "", ""),
            ArchiveCommand::Table { name, is_archived } => {
                change("UpdateTable", &name, &format!("archived: {is_archived}"))
            }
            ArchiveCommand::Adopt { cluster_id } => change("AdoptFolder", "", &hex(cluster_id)),
            ArchiveCommand::Fork { cluster_id } => routine("ForkArchive", "", &hex(cluster_id)),
            // It can shorten the retention, activate a cluster key, or show that the node's files are a copy.
            ArchiveCommand::Report(report) => {
                let days =
                    report.retention_days.map(|it| format!(", retention {}", counted(it, "day")));
                routine("FollowNode", "", &(self.node(report.node_id) + &days.unwrap_or_default()))
            }
            ArchiveCommand::Flushed { table } => {
                always("DiscardUnarchived", self.table(table), "").filter(|_| !self.is_from_node)
            }
            ArchiveCommand::Remember { changes, .. } => {
                let table = self.table(*changes.keys().next()?);
                always("ForgetArchived", table, "").filter(|_| !self.is_from_node)
            }
            ArchiveCommand::Holds(HoldCommand::Add(Hold { table, .. }))
            | ArchiveCommand::Holds(HoldCommand::Secure { table, .. }) => {
                always("ChangeHold", self.table(table), "").filter(|_| !self.is_from_node)
            }
            ArchiveCommand::Holds(HoldCommand::Release(id)) => {
                always("ChangeHold", "", &id).filter(|_| !self.is_from_node)
            }
            ArchiveCommand::Describe
            | ArchiveCommand::Holds(HoldCommand::List(_))
            | ArchiveCommand::Board(_)
            | ArchiveCommand::AwaitDeletion { .. }
            | ArchiveCommand::Claim { .. }
            | ArchiveCommand::Definitions { .. } => None,
        }
    }

    fn restore(&self, command: RestoreCommand) -> Described {
        match command {
            RestoreCommand::Create { table, .. } => {
                let (record, settings) = crate::cluster::read_definition(&table)?;
                let origin = settings.restore.filter(|it| !it.is_import());
                let detail = origin.map_or("an import".to_owned(), |it| {
                    format!("a restore of {}", it.source_table)
                });
                change("CreateTable", &record.name, &detail)
            }
            RestoreCommand::Store { table, job: None, .. } => {
                routine("OpenTable", self.table(table), "")
            }
            RestoreCommand::Store { .. }
            | RestoreCommand::Describe { .. }
            | RestoreCommand::Read { .. }
            | RestoreCommand::List
            | RestoreCommand::Poll
            | RestoreCommand::Respond { .. } => None,
        }
    }
}
