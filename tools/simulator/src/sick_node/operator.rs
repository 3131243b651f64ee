//! The operator, who performs every [`Operation`]. Independent ones run at the same time.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use forebay_archive::{Archive, LocalBoxFuture, Runtime};
use forebay_core::admission::Capacity;
use forebay_core::archive::{ArchiveCommand, retired_name};
use forebay_core::derived::{index_table_name, stream_table_name};
use forebay_core::liveness::Peer;
use forebay_core::message::DeleteTableRequest;
use forebay_core::table::{Index, KeySchema, KeyType, Projected, StreamView, TableSettings};
use forebay_core::transaction::HOME_TABLE;
use forebay_dynamodb::auth::{AccessKey, Rights};
use forebay_dynamodb::backup::{BackupAction, BackupCall, IndexChoice, RestorePoint};
use forebay_net::admin::{AdminAnswer, AdminCommand, ArchiveState, KeyCommand};
use forebay_net::replication::TopologyNode;
use forebay_net::rights::{Limit, RightsCommand};
use forebay_services::Transport;
use forebay_services::archiver::finish_backup;
use forebay_services::backup::{Catalog, SystemClient};
use futures_util::future::{join, join_all};

use super::requests::{Attempt, Cluster, PARTITIONS, require};
use super::{OPERATION_NANOS_MAX, SECOND};
use crate::archive::CLUSTER;
use crate::indexes::Shared;
use crate::process::Host;

const PAUSE: Duration = Duration::from_millis(200);
const BACKUP_PATIENCE: Duration = Duration::from_secs(600);

/// These two are deleted and created again. Only the first is archived.
const ARCHIVED: &str = "archived";
pub(super) const EXCLUDED: &str = "excluded";
/// Its settings and indexes change.
const INDEXED: &str = "indexed";
const INDEX: &str = "by-value";
const HALVED: &str = "halved";
const BACKED_UP: &str = "backed-up";
const RESTORED: &str = "restored";

forebay_core::listed_enum! {
    /// What must end while one node is sick.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub enum Operation {
        /// Until the table takes writes.
        CreateTable,
        /// Until the name is free, for a table without point-in-time recovery.
        DeleteTable,
        /// The same for an archived table.
        DeleteArchivedTable,
        /// Until the archive has that table's last writes.
        FlushDeletedTable,
        /// Until the deleted tables' successors take writes.
        ReuseNames,
        /// Until the next table of transactions is active.
        ReplaceTransactions,
        /// Sets a table's capacity.
        SetCapacity,
        /// Sets a tag and a TTL.
        UpdateSettings,
        /// Until the name of its derived table is free.
        DeleteIndex,
        /// With that name, until it is backfilled.
        CreateIndex,
        /// Until all partitions follow it.
        EnableStream,
        /// Until the table of the disabled stream is deleted.
        DeleteStream,
        /// Splits every partition of a table.
        Split,
        /// Splits the halves, of which the sick node may have no members yet.
        SplitHalves,
        /// Until the backup is complete.
        CreateBackup,
        /// Until the restored table is open.
        RestoreBackup,
        /// Deletes that backup.
        DeleteBackup,
        /// Until the nodes' first cluster key is active.
        ActivateClusterKey,
        /// Creates an access key.
        CreateAccessKey,
        /// Revokes it.
        RevokeAccessKey,
        /// Revokes a name's certificates.
        RevokeCertificate,
        /// Announces a healthy node's maintenance, and ends it.
        AnnounceMaintenance,
        /// Until the sick node is empty. That needs a spare node.
        DrainSickNode,
        /// Until a healthy node is empty. That needs a second spare node, like the next two.
        DrainNode,
        /// Removes the drained node.
        RemoveNode,
        /// Until a new node knows the system group's leader.
        AddNode,
        /// Until a group has another leader.
        TransferLeadership,
    }
}

/// How far a run is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Phase {
    #[default]
    Preparing,
    Prepared,
    Operating,
    Operated,
    /// The fault has ended.
    Returned,
    Over,
}

/// The nodes that operations are about.
#[derive(Clone, Debug)]
pub(super) struct Roles {
    pub(super) sick: TopologyNode,
    pub(super) healthy: TopologyNode,
    pub(super) drains_sick: bool,
    pub(super) spare_nodes: usize,
}

/// What the script, the operator and the archivers tell each other.
#[derive(Default)]
pub(super) struct Desk {
    pub(super) now: u64,
    pub(super) phase: Phase,
    roles: Option<Roles>,
    /// It runs on the removed node's machine.
    pub(super) newcomer: Option<TopologyNode>,
    /// The nodes report their cluster key.
    pub(super) is_key_installed: bool,
    /// What is under way, with its start and its last error.
    running: BTreeMap<String, (u64, String)>,
    pub(super) ended: BTreeSet<Operation>,
    pub(super) longest_nanos: u64,
    /// For the trace.
    pub(super) lines: Vec<String>,
    pub(super) violation: Option<String>,
}

impl Desk {
    pub(super) fn begin(&mut self, roles: Roles) {
        (self.phase, self.roles) = (Phase::Operating, Some(roles));
    }

    pub(super) fn overdue(&self) -> Option<String> {
        let (name, (_, error)) =
            self.running.iter().find(|(_, (began, _))| self.now > began + OPERATION_NANOS_MAX)?;
        Some(format!("{name} does not end in {} s: {error}", OPERATION_NANOS_MAX / SECOND))
    }
}

struct Operator {
    cluster: Cluster,
    catalog: Catalog,
    desk: Rc<RefCell<Desk>>,
}

pub(super) fn tasks(
    host: Rc<Host<Shared>>,
    archive: Archive,
    desk: Rc<RefCell<Desk>>,
) -> Vec<LocalBoxFuture<'static, ()>> {
    let own = Some((SystemClient::new(host.clone(), host.clone()), CLUSTER));
    let operator =
        Operator { cluster: Cluster(host), catalog: Catalog { archive, own, only: None }, desk };
    vec![Box::pin(async move {
        operator.run().await;
        std::future::pending().await
    })]
}

fn add_index(settings: &mut TableSettings) {
    settings.features.indexes = vec![Index {
        name: INDEX.to_owned(),
        schema: KeySchema::partition_only("v", KeyType::N).into(),
        projected: Projected::KeysOnly,
        is_local: false,
        declared_capacity: None,
    }];
}

impl Operator {
    async fn run(&self) {
        let old_ids = self.until("the preparation", async || self.prepare().await).await;
        let roles = &self.next_phase(Phase::Prepared, Phase::Operating).await;
        let tasks: [LocalBoxFuture<'_, ()>; 7] = [
            Box::pin(self.replace_tables(old_ids)),
            Box::pin(self.change_table()),
            Box::pin(self.split()),
            Box::pin(self.back_up()),
            Box::pin(self.change_keys()),
            Box::pin(self.drain_sick_node(roles)),
            Box::pin(self.change_nodes(roles)),
        ];
        join_all(tasks).await;
        self.next_phase(Phase::Operated, Phase::Returned).await;
        self.until("the deletion on the returned node", async || {
            for (name, id) in [ARCHIVED, EXCLUDED, HOME_TABLE].into_iter().zip(old_ids) {
                let described = self.cluster.table_at(roles.sick.native[0], name).await;
                if described.is_ok_and(|it| it.is_some_and(|it| it.record.id.0 == id)) {
                    let words = format!("the returned node describes the deleted table {name}");
                    self.desk.borrow_mut().violation = Some(words);
                }
                self.cluster.is_absent(&retired_name(id)).await?;
            }
            Ok(())
        })
        .await;
        self.desk.borrow_mut().phase = Phase::Over;
    }

    /// Enters a phase, and waits until the script has begun the next.
    async fn next_phase(&self, reached: Phase, next: Phase) -> Roles {
        self.desk.borrow_mut().phase = reached;
        while self.desk.borrow().phase != next {
            self.cluster.0.sleep(Duration::from_millis(10)).await;
        }
        self.desk.borrow().roles.clone().expect("the script has set them")
    }

    /// Repeats an attempt until it succeeds. The script fails the run if that takes too long.
    async fn until<T>(&self, name: &str, attempt: impl AsyncFn() -> Attempt<T>) -> T {
        let (began, mut error) = (self.desk.borrow().now, "no response".to_owned());
        loop {
            self.desk.borrow_mut().running.insert(name.to_owned(), (began, error));
            match attempt().await {
                Ok(result) => {
                    let desk = &mut *self.desk.borrow_mut();
                    desk.running.remove(name);
                    desk.lines
                        .push(format!("{name} took {} ms", (desk.now - began) * 1000 / SECOND));
                    return result;
                }
                Err(words) => error = words,
            }
            self.cluster.0.sleep(PAUSE).await;
        }
    }

    async fn perform<T>(&self, operation: Operation, attempt: impl AsyncFn() -> Attempt<T>) -> T {
        let began = self.desk.borrow().now;
        let result = self.until(&format!("{operation:?}"), attempt).await;
        let desk = &mut *self.desk.borrow_mut();
        desk.longest_nanos = desk.longest_nanos.max(desk.now - began);
        desk.ended.insert(operation);
        result
    }

    /// An operation that is one admin command.
    async fn command(&self, operation: Operation, command: AdminCommand) {
        self.perform(operation, async || self.cluster.admin(command.clone()).await).await;
    }

    async fn archive_command(&self, command: ArchiveCommand) -> Attempt<Box<ArchiveState>> {
        match self.cluster.admin(AdminCommand::Archive(Box::new(command))).await? {
            AdminAnswer::Archive(state) => Ok(state),
            other => panic!("{other:?} in response to a command about the archive"),
        }
    }

    /// Returns the ids of the tables that will be replaced.
    async fn prepare(&self) -> Attempt<[u64; 3]> {
        let cluster = &self.cluster;
        let names = [ARCHIVED, EXCLUDED, INDEXED, HALVED, BACKED_UP];
        let ids = join_all(names.map(|name| cluster.create_filled(name))).await;
        let ids = ids.into_iter().collect::<Attempt<Vec<u64>>>()?;
        let exclusion = ArchiveCommand::Table { name: EXCLUDED.to_owned(), is_archived: false };
        self.archive_command(exclusion).await?;
        self.create_index().await?;
        Ok([ids[0], ids[1], cluster.create(HOME_TABLE).await?])
    }

    async fn create_index(&self) -> Attempt {
        let settings = self.cluster.configure(INDEXED, add_index).await?;
        require(settings.feature_state.indexes[INDEX].is_ready(), "the index is not ready")
    }

    async fn replace_tables(&self, [archived, _, home]: [u64; 3]) {
        let cluster = &self.cluster;
        let plain = async {
            self.perform(Operation::DeleteTable, async || cluster.delete(EXCLUDED).await).await;
            self.perform(Operation::CreateTable, async || cluster.create_filled("new").await).await;
            self.perform(Operation::ReplaceTransactions, async || {
                if cluster.active(HOME_TABLE).await.is_ok_and(|it| it.record.id.0 != home) {
                    return Ok(());
                }
                if cluster.active(HOME_TABLE).await.is_ok_and(|it| it.record.id.0 == home) {
                    cluster.admin(AdminCommand::ReplaceTransactions).await?;
                }
                // This skips the ten minutes in which tokens expire.
                cluster.send(&DeleteTableRequest { name: &retired_name(home) }).await?;
                Err("the old table keeps its name".to_owned())
            })
            .await;
        };
        let with_archive = async {
            self.perform(Operation::DeleteArchivedTable, async || cluster.delete(ARCHIVED).await)
                .await;
            self.perform(Operation::FlushDeletedTable, async || {
                let state = self.archive_command(ArchiveCommand::Describe).await?;
                require(!state.deleting.contains(&archived), "the archive lacks its last writes")
            })
            .await;
        };
        join(plain, with_archive).await;
        self.perform(Operation::ReuseNames, async || {
            cluster.create_filled(ARCHIVED).await.and(cluster.create_filled(EXCLUDED).await)
        })
        .await;
    }

    async fn change_table(&self) {
        let cluster = &self.cluster;
        self.perform(Operation::DeleteIndex, async || {
            cluster.configure(INDEXED, |it| it.features.indexes.clear()).await?;
            cluster.is_absent(&index_table_name(INDEXED, INDEX)).await
        })
        .await;
        self.perform(Operation::CreateIndex, async || self.create_index().await).await;
        let set_stream =
            async |view| cluster.configure(INDEXED, |it| it.features.stream_view = view).await;
        let streams = &stream_table_name(INDEXED);
        self.perform(Operation::EnableStream, async || {
            set_stream(Some(StreamView::NewAndOldImages)).await?;
            cluster.active(streams).await
        })
        .await;
        self.perform(Operation::DeleteStream, async || {
            set_stream(None).await?;
            cluster.delete(streams).await
        })
        .await;
        let update = |settings: &mut TableSettings| {
            settings.tags.insert("team".to_owned(), "storage".to_owned());
            settings.features.ttl_attribute = Some("expires".to_owned());
        };
        self.perform(Operation::UpdateSettings, async || cluster.configure(INDEXED, update).await)
            .await;
        let (name, capacity) = (INDEXED.to_owned(), Some(Capacity::OnDemand));
        self.command(Operation::SetCapacity, AdminCommand::Table { name, capacity }).await;
    }

    async fn split(&self) {
        self.perform(Operation::Split, async || self.halve(1).await).await;
        self.perform(Operation::SplitHalves, async || self.halve(2).await).await;
    }

    /// Splits the partitions that have this epoch. Succeeds once the system group has recorded all halves.
    async fn halve(&self, epoch: u64) -> Attempt {
        let describe = AdminCommand::Table { name: HALVED.to_owned(), capacity: None };
        if let AdminAnswer::Table(table) = self.cluster.admin(describe).await?
            && table.partitions as u32 == PARTITIONS << epoch
        {
            return Ok(());
        }
        let list = AdminCommand::Routes { table: Some(HALVED.to_owned()), behind: None };
        let split_at = async |shard| {
            let AdminAnswer::Routes(page) = self.cluster.admin_at(shard, &list).await.ok()? else {
                return None;
            };
            let group = page.routes.iter().find(|it| it.epoch == epoch)?.group;
            self.cluster
                .admin_at(shard, &AdminCommand::Split { group, epoch, cut: None })
                .await
                .err()
        };
        let refusals = join_all(self.cluster.0.all_shards().into_iter().map(split_at)).await;
        Err(refusals.into_iter().flatten().next().unwrap_or("halves are unrecorded".to_owned()))
    }

    /// The operator also does the part of the node that serves backup calls.
    async fn back_up(&self) {
        let call = async |action| {
            let call = BackupCall::new(BACKED_UP, action);
            self.catalog.serve(call).await.map_err(|it| it.message)
        };
        let (archive, begun) = (&self.catalog.archive, RefCell::new(None));
        let system = &self.catalog.own.as_ref().expect("it has a cluster").0;
        let id = self.perform(Operation::CreateBackup, async || {
            if begun.borrow().is_none() {
                let mut reply = call(BackupAction::Create("nightly".to_owned())).await?;
                begun.replace(Some(reply.backups.remove(0).id));
            }
            let (id, shards) =
                (begun.borrow().clone().expect("it has begun"), system.shards(CLUSTER));
            let backup = archive.backup(Some(CLUSTER), &id).await.map_err(|it| it.to_string())?;
            let finished = finish_backup(archive, &shards, &backup, BACKUP_PATIENCE).await;
            finished.map(|_| id).map_err(|it| it.to_string())
        });
        let id = id.await;
        let restore = BackupAction::Restore {
            on_demand_max: [None; 2],
            kms_key: None,
            point: RestorePoint::Backup(id.clone()),
            target: RESTORED.to_owned(),
            capacity: None,
            enforce_capacity: false,
            global_indexes: IndexChoice::Without(true),
            local_indexes: IndexChoice::Without(true),
            vector_indexes: IndexChoice::Without(true),
        };
        self.perform(Operation::RestoreBackup, async || {
            if self.cluster.table(RESTORED).await?.is_none() {
                call(restore.clone()).await?;
            }
            require(!self.cluster.active(RESTORED).await?.settings.is_restoring(), "it is closed")
        })
        .await;
        self.perform(Operation::DeleteBackup, async || {
            call(BackupAction::Delete(id.clone())).await
        })
        .await;
    }

    async fn change_keys(&self) {
        self.desk.borrow_mut().is_key_installed = true;
        let (name, limit) = ("client.thief".to_owned(), Some(Limit::Revoked));
        let revoke = AdminCommand::Rights(RightsCommand::Set { name, limit });
        self.command(Operation::RevokeCertificate, revoke).await;
        self.perform(Operation::ActivateClusterKey, async || {
            let state = self.archive_command(ArchiveCommand::Describe).await?;
            require(state.encryption.key.is_some(), "no key is active")
        })
        .await;
        let random = || self.cluster.0.random() as u8;
        let key = AccessKey::generate("app".to_owned(), Rights::default(), 0, random);
        let revoke = KeyCommand::Revoke { id: key.info.id.clone() };
        let create = KeyCommand::Create(Box::new(key));
        self.command(Operation::CreateAccessKey, AdminCommand::Keys(create)).await;
        self.command(Operation::RevokeAccessKey, AdminCommand::Keys(revoke)).await;
    }

    async fn drain_sick_node(&self, roles: &Roles) {
        if roles.drains_sick {
            self.perform(Operation::DrainSickNode, async || self.drain(&roles.sick).await).await;
        }
    }

    async fn drain(&self, node: &TopologyNode) -> Attempt {
        self.cluster.admin(AdminCommand::Drain { node_id: node.node_id, cancel: false }).await?;
        let AdminAnswer::Moves(moves) = self.cluster.admin(AdminCommand::Moves).await? else {
            unreachable!("it has one kind of response")
        };
        let place = place_in_first_list(node);
        let is_empty = moves.drains.iter().any(|it| it.place == place && it.members == 0);
        require(is_empty, &format!("{:?}", moves.drains))
    }

    async fn change_nodes(&self, roles: &Roles) {
        let (cluster, node_id) = (&self.cluster, roles.healthy.node_id);
        self.perform(Operation::AnnounceMaintenance, async || {
            cluster.admin(AdminCommand::Maintenance { node_id, seconds: 60 }).await?;
            cluster.admin(AdminCommand::Maintenance { node_id, seconds: 0 }).await
        })
        .await;
        if roles.spare_nodes > 1 {
            self.perform(Operation::DrainNode, async || self.drain(&roles.healthy).await).await;
            self.perform(Operation::RemoveNode, async || {
                cluster.admin(AdminCommand::Forget { node_id }).await
            })
            .await;
            self.perform(Operation::AddNode, async || self.add_node(roles).await).await;
        }
        let first = Cell::new(None);
        self.perform(Operation::TransferLeadership, async || self.transfer(roles, &first).await)
            .await;
    }

    async fn add_node(&self, roles: &Roles) -> Attempt {
        let node = self.desk.borrow().newcomer.clone().ok_or("its machine has not started")?;
        let describe = async |at| match self.cluster.admin_at(at, &AdminCommand::Describe).await? {
            AdminAnswer::Node(description) => Ok::<_, String>(description),
            other => panic!("{other:?} in response to Describe"),
        };
        let (address, known) = (node.native[0], describe(node.native[0]).await?);
        if known.topology.is_some() {
            return require(known.system_leader.is_some(), "it knows no leader");
        }
        let is_witness = |it: &_| *it != address && *it != roles.sick.native[0];
        let witness = self.cluster.0.all_shards().into_iter().rfind(is_witness);
        let list = describe(witness.expect("it has five nodes")).await?.topology;
        match list.filter(|it| it.place_of(&node.node_id).is_some()) {
            Some(list) => self.cluster.admin_at(address, &AdminCommand::Joined(list)).await?,
            None => self.cluster.admin(AdminCommand::Join { node, replaces: None }).await?,
        };
        Err("it is joining".to_owned())
    }

    /// Moves the leadership of a group to a healthy follower. `first` remembers the group and its first leader.
    async fn transfer(&self, roles: &Roles, first: &Cell<Option<(u64, Option<u32>)>>) -> Attempt {
        // A node that is only slow may lead all groups of the table.
        let mut shards = self.cluster.0.all_shards();
        shards.sort_by_key(|it| roles.sick.native.contains(it));
        for shard in shards {
            let Ok(AdminAnswer::Groups(groups)) =
                self.cluster.admin_at(shard, &AdminCommand::Groups).await
            else {
                continue;
            };
            let mut led =
                groups.iter().filter(|it| it.lease && it.table.as_deref() == Some(BACKED_UP));
            let Some(group) = led.find(|it| first.get().is_none_or(|(id, _)| id == it.group))
            else {
                continue;
            };
            if first
                .replace(Some((group.group, group.leader)))
                .is_some_and(|it| it.1 != group.leader)
            {
                return Ok(());
            }
            let sick = place_in_first_list(&roles.sick);
            let mut peers = group.members.iter().filter(|it| it.2 == "storage").map(|it| it.0);
            let to = peers
                .find(|it| Some(*it) != group.leader && crate::moves::place_of(Peer(*it)) != sick);
            let command =
                AdminCommand::MoveLeader { group: group.group, to: to.ok_or("no follower")? };
            self.cluster.admin_at(shard, &command).await?;
            break;
        }
        Err("the leader stays".to_owned())
    }
}

fn place_in_first_list(node: &TopologyNode) -> usize {
    crate::node::listener_of(node.native[0]).0
}
