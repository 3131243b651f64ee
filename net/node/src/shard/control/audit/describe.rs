//! Builds the audit records of table requests, and of the admin commands that [`AdminCommand::operation`] declares to
//! be audited.
//!
//! An audit record gets only the fields that this module names explicitly. A whole command is never recorded, because
//! commands can contain secrets, and split points contain items' keys.

use forebay_core::admission::Capacity;
use forebay_core::archive::{Hold, HoldCommand, PlanCommand};
use forebay_core::ids::{GroupId, TableId};
use forebay_core::item::ItemRef;
use forebay_core::liveness::Peer;
use forebay_core::message::{
    ArchivedAdminRequest, ArchivedCatalogRequest, ArchivedChangeRequest,
    ArchivedConfigureTableRequest, ArchivedConfigureTarget, ArchivedCreateTableRequest,
    ArchivedDeleteTableRequest, ArchivedReplicaAction, Kind, ReplicaAction,
};
use forebay_core::plural::counted;
use forebay_core::table::{TableRecord, TableSettings, TableStatus, Throughput};
use forebay_core::transaction::HOME_TABLE;
use forebay_dynamodb::backup::{BackupAction, RestorePoint};
use forebay_dynamodb::rollback::RollbackAction;
use forebay_dynamodb::transfer::TransferAction;
use forebay_wire::availability::CANARY_TABLE;

use crate::admin::{
    ADMIN_BYTES_MAX, AdminCommand, ArchiveCommand, KeyCommand, Operation, Recorded, RegionCommand,
    RestoreCommand,
};
use crate::audit::{Record, Sender};
use crate::cluster::{LeadershipChange, Setting, SettingsChange};
use crate::cluster::{SystemState, TopologyNode};
use crate::quotas::QuotaCommand;
use crate::recover::{RecoverCommand, RecoverStep};
use crate::rights::{Limit, RightsCommand, is_revocable};
use crate::shard::control::Control;
use crate::shard::groups::Groups;
use crate::shard::request::dispatch::message;

type Described = Option<(Recorded, Record)>;
/// A function that builds an admin command's audit record. Its arguments are the name of the affected table, and a text
/// with details.
type About<'a> = &'a dyn Fn(&str, &str) -> Described;

fn routine(action: &str, table: &str, detail: &str) -> Described {
    Some((Recorded::Routine, Record::new(action, table, detail)))
}

fn change(action: &str, table: &str, detail: &str) -> Described {
    Some((Recorded::Change, Record::new(action, table, detail)))
}

fn always(action: &str, table: &str, detail: &str) -> Described {
    Some((Recorded::Always, Record::new(action, table, detail)))
}

/// Translates the ids in a request, such as table and group ids, into names for its audit record.
struct Names<'a> {
    lead: Option<&'a SystemState>,
    groups: &'a Groups,
    /// Whether a node has sent the request. A node's progress reports are not recorded as changes.
    is_from_node: bool,
}

/// Builds a request's audit record, together with the `Recorded` value that says under which conditions the record is
/// stored. Returns None if the request is malformed, or changes nothing.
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
            let retired = names.lead.and_then(|lead| lead.catalog.with_retired_name(name));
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
            names.command(AdminCommand::from_json(json).ok()?)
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

fn listed(zones: &[u16]) -> String {
    match zones {
        [] => "any zone".to_owned(),
        _ => Vec::from_iter(zones.iter().map(|zone| format!("zone {zone}"))).join(", "),
    }
}

/// The on-demand maxima and the warm throughput of an index or the table, in read and write units.
fn throughput(settings: &TableSettings, index: Option<&str>) -> String {
    let Throughput { on_demand_max, warm, .. } = settings.throughput(index);
    let set = [("at most", on_demand_max), ("warm", warm)].into_iter().filter(|it| it.1 != [0; 2]);
    Vec::from_iter(set.map(|(name, [read, write])| format!("{name} {read}/{write} units")))
        .join(", ")
}

/// Lists the settings that differ between `old` and `new`, with their new values. Tags are listed by key only.
fn differences(old: &TableSettings, new: &TableSettings) -> String {
    let shown = |it: &TableSettings| {
        let indexes = Vec::from_iter(it.features.indexes.iter().map(|index| index.name.as_str()));
        let index_throughputs = it.features.indexes.iter().filter_map(|index| {
            let provisioned = index.declared_capacity.filter(|it| *it != Capacity::OnDemand);
            let text =
                provisioned.map_or_else(|| throughput(it, Some(&index.name)), |it| it.to_string());
            (!text.is_empty()).then(|| format!("{} ({text})", index.name))
        });
        [
            ("deletion protection", it.deletion_protection.to_string()),
            ("archived", (!it.archive_disabled).to_string()),
            ("recovery days", it.recovery_days().map(|it| it.to_string()).unwrap_or_default()),
            ("TTL", it.features.ttl_attribute.clone().unwrap_or_default()),
            ("stream", it.features.stream_view.map(|it| it.name().to_owned()).unwrap_or_default()),
            ("capacity", it.declared_capacity.map(|it| it.to_string()).unwrap_or_default()),
            ("throughput", throughput(it, None)),
            ("index throughput", Vec::from_iter(index_throughputs).join(",")),
            ("stream retention seconds", (it.stream_retention_micros() / 1_000_000).to_string()),
            ("KMS key", it.extended.as_ref().map(|it| it.kms_key.clone()).unwrap_or_default()),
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

fn backup_detail(action: BackupAction) -> String {
    match action {
        BackupAction::Create(name) | BackupAction::Delete(name) => name,
        BackupAction::Restore { target, .. } => format!("to {target}"),
        BackupAction::DeleteRun(id) | BackupAction::Rollback(RollbackAction::Cancel(id)) => id,
        BackupAction::Rollback(RollbackAction::Begin(request)) => {
            let keys = match request.keys.len() {
                0 => "all keys".to_owned(),
                count => counted(count, "partition key"),
            };
            match request.point {
                RestorePoint::Latest => keys,
                RestorePoint::UnixMillis(millis) => {
                    format!("{keys} to {}", forebay_core::calendar::utc(millis / 1000))
                }
                RestorePoint::Backup(name) => format!("{keys} to backup {name}"),
                RestorePoint::Run(name) => format!("{keys} to run {name}"),
            }
        }
        BackupAction::Transfer(_, TransferAction::Begin { request, .. }) => {
            format!("s3://{}/{}", request.bucket, request.prefix)
        }
        BackupAction::Transfer(_, TransferAction::Cancel(id)) => id,
        BackupAction::Transfer(direction, TransferAction::Gated(action)) => {
            backup_detail(BackupAction::Transfer(direction, *action))
        }
        _ => String::new(),
    }
}

impl Names<'_> {
    fn table(&self, id: u64) -> &str {
        self.lead.and_then(|lead| lead.catalog.table(TableId(id))).map_or("", |it| &it.name)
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
            let mut new =
                TableSettings::from_item(ItemRef::validate(&request.settings).ok()?).ok()?;
            new.extended = new.extended.or_else(|| old?.extended.clone());
            Some(differences(old?, &new))
        };
        match &request.table {
            ArchivedConfigureTarget::New(create) => {
                let detail = since(Some(&TableSettings::default()));
                change("CreateTable", &create.name, &detail.unwrap_or_default())
            }
            ArchivedConfigureTarget::Existing(id) => {
                let (table, catalog) = (TableId(id.to_native()), self.lead.map(|it| &it.catalog));
                let mut old = catalog.and_then(|it| it.settings(table)).cloned();
                // A request can change the enforced capacity by declaring the same one again.
                if let Some(old) = old.as_mut().filter(|_| request.enforce_capacity) {
                    old.declared_capacity = catalog.and_then(|it| it.table(table)?.capacity);
                }
                let detail = since(old.as_ref());
                change("UpdateTable", self.table(id.to_native()), &detail.unwrap_or_default())
            }
            ArchivedConfigureTarget::Replica { action, region, table } => {
                let action = match action {
                    ArchivedReplicaAction::Add => "AddReplica",
                    ArchivedReplicaAction::Remove => match &request.settings[..] {
                        ReplicaAction::GIVE_UP => "RemoveLostReplica",
                        ReplicaAction::RELEASE => "ReleaseReplica",
                        _ => "RemoveReplica",
                    },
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
        let Operation { recorded, action, .. } = command.operation();
        let recorded = match recorded {
            Recorded::Never => return None,
            Recorded::Manual if self.is_from_node => return None,
            Recorded::Manual => Recorded::Always,
            other => other,
        };
        let about =
            |table: &str, detail: &str| Some((recorded, Record::new(action, table, detail)));
        match command {
            AdminCommand::Init(list) => {
                about("", &Vec::from_iter(list.nodes.iter().map(address)).join(","))
                    .filter(|_| list.place_of(&self.groups.context.node_id) == Some(0))
            }
            AdminCommand::Join { node, .. } => about("", &address(&node)),
            AdminCommand::DrainShards { node_id, keeps: Some(keeps) } => {
                about("", &format!("{}, to {}", self.node(node_id), counted(keeps, "shard")))
            }
            AdminCommand::Forget { node_id }
            | AdminCommand::Drain { node_id, .. }
            | AdminCommand::DrainShards { node_id, .. } => about("", &self.node(node_id)),
            AdminCommand::Maintenance { node_id, seconds } => {
                about("", &format!("{}, for {seconds} s", self.node(node_id)))
            }
            AdminCommand::Leadership(change) => match change {
                LeadershipChange::Lease(millis) => about("", &format!("{millis} ms")),
                LeadershipChange::Zones(zones) => about("", &listed(&zones)),
                LeadershipChange::TableZones(name, zones) => {
                    about(&name, &zones.map_or("as the cluster".to_owned(), |it| listed(&it)))
                }
            },
            AdminCommand::Settings(SettingsChange::Set(name, value)) => {
                let show = |it| Setting::named(&name).map_or(String::new(), |of| of.show(it));
                let list = self.groups.cluster().and_then(|it| it.topology());
                let old = list.and_then(|it| it.settings.values.get(&name));
                let old = old.map_or(String::new(), |it| format!(", was {}", show(it)));
                about("", &format!("{name} = {}{old}", show(&value)))
            }
            AdminCommand::Settings(SettingsChange::Adopt(values)) => {
                about("", &counted(values.len(), "setting"))
            }
            AdminCommand::Table { name, capacity } => about(&name, &capacity?.to_string()),
            AdminCommand::Quotas(QuotaCommand::Set(quota)) => about("", &quota.to_string()),
            AdminCommand::Quotas(QuotaCommand::Remove(pattern)) => about("", &pattern),
            AdminCommand::MoveLeader { group, to } => {
                let address = self.groups.cluster().and_then(|it| it.topology()?.native(Peer(to)));
                let to = address.map_or(to.to_string(), |it| it.to_string());
                // The canary is the cluster's own test client. After a restart, it transfers leadership of its table's
                // groups so that each shard leads one again. Those leader transfers are not recorded.
                about(self.table_of(group), &format!("group {group} to {to}"))
                    .filter(|it| !self.is_from_node || it.1.table != CANARY_TABLE)
            }
            AdminCommand::Split { group, .. } => {
                about(self.table_of(group), &format!("group {group}"))
            }
            AdminCommand::Keys(KeyCommand::Create(key)) => {
                about("", &format!("{} ({}): {}", key.info.name, key.info.id, key.info.rights))
            }
            AdminCommand::Keys(KeyCommand::SetRetryIds { id, retry_ids }) => {
                about("", &format!("{id}: retry ids {}", retry_ids.name()))
            }
            AdminCommand::Keys(KeyCommand::Revoke { id }) => {
                let mut keys = self.lead.iter().flat_map(|it| it.credentials.keys());
                let key = keys.find(|key| key.info.id == id);
                about("", &key.map(|it| format!("{} ({id})", it.info.name)).unwrap_or_default())
            }
            AdminCommand::Access(command) => {
                let (table, detail) = command.summary();
                about(table, &detail)
            }
            AdminCommand::Rights(RightsCommand::Set { name, limit }) => match limit {
                Some(Limit::Restricted(rights)) => about("", &format!("{name}: {rights}")),
                _ => about("", &name),
            },
            AdminCommand::Regions(command) => match *command {
                RegionCommand::Name(name)
                | RegionCommand::Remove(name)
                | RegionCommand::Update { region: name, .. } => about("", &name),
                RegionCommand::Add(name, pairing) => {
                    about("", &format!("{name} at {}", pairing.nodes.join(",")))
                }
                RegionCommand::DeleteRemoved(true) => about("", "delete"),
                RegionCommand::DeleteRemoved(false) => about("", "keep"),
                _ => about("", ""),
            },
            AdminCommand::Recover(command) => match *command {
                RecoverCommand::Step(_, RecoverStep::Audit(table, detail)) => {
                    about(&table, &detail)
                }
                _ => about("", ""),
            },
            AdminCommand::ReplaceTransactions => about(HOME_TABLE, "forced"),
            AdminCommand::Archive(command) => self.archive(*command, &about),
            AdminCommand::Restore(command) => self.restore(*command, &about),
            AdminCommand::Backup(call) => about(&call.table, &backup_detail(call.action)),
            _ => about("", ""),
        }
    }

    fn archive(&self, command: ArchiveCommand, about: About<'_>) -> Described {
        match command {
            ArchiveCommand::Start { settings: it, .. } => {
                about("", &format!("{}, for {}", it.url, counted(it.retention_days, "day")))
            }
            ArchiveCommand::Table { name, is_archived } => {
                about(&name, &format!("archived: {is_archived}"))
            }
            ArchiveCommand::Adopt { cluster_id } | ArchiveCommand::Fork { cluster_id } => {
                about("", &hex(cluster_id))
            }
            ArchiveCommand::Report(report) => {
                // The cluster setting overrides the node's file.
                let list = self.groups.cluster().and_then(|it| it.topology());
                let days = list.and_then(|it| it.settings.number(Setting::RETENTION));
                let days = days.or(report.retention_days.map(u64::from));
                let days = days.map(|it| format!(", retention {}", counted(it, "day")));
                about("", &(self.node(report.node_id) + &days.unwrap_or_default()))
            }
            ArchiveCommand::Remember { changes, .. } => {
                about(self.table(*changes.keys().next()?), "")
            }
            ArchiveCommand::Flushed { table }
            | ArchiveCommand::Holds(HoldCommand::Add(Hold { table, .. }))
            | ArchiveCommand::Holds(HoldCommand::Secure { table, .. }) => {
                about(self.table(table), "")
            }
            ArchiveCommand::Holds(HoldCommand::Release(id)) => about("", &id),
            ArchiveCommand::Plans(PlanCommand::Delete(name)) => about("", &name),
            ArchiveCommand::Plans(PlanCommand::Put(plan)) => {
                let (tables, every, kept) =
                    (plan.tables.join(","), plan.interval_seconds, plan.retention_seconds);
                about("", &format!("{}: {tables} every {every} s, kept for {kept} s", plan.name))
            }
            _ => about("", ""),
        }
    }

    fn restore(&self, command: RestoreCommand, about: About<'_>) -> Described {
        match command {
            RestoreCommand::Create { table, .. } => {
                let (record, settings) = crate::cluster::read_definition(&table)?;
                match settings.restore.filter(|it| !it.is_import()) {
                    Some(it) => about(&record.name, &format!("a restore of {}", it.source_table)),
                    None => about(&record.name, "an import"),
                }
            }
            RestoreCommand::Store { table, .. } => about(self.table(table), ""),
            _ => about("", ""),
        }
    }
}
