//! Handlers for clients' table requests, on the shard that leads the system group.

use forebay_core::derived;
use forebay_core::ids::TableId;
use forebay_core::item::Value;
use forebay_core::message::{
    ArchivedCreateTableRequest, ArchivedDeleteTableRequest, ArchivedDescribeTableRequest,
    ArchivedListTablesRequest, ErrorCode, ListTablesReply, TableReply,
};
use forebay_core::table::{
    KeyAttribute, KeySchema, KeyType, NODES_ATTRIBUTE, TableDescription, TableStatus,
    validate_table_name,
};
use forebay_core::time::Nanos;
use forebay_core::transaction::HOME_TABLE;

use super::{Control, System};
use crate::cluster::PARTITIONS_MAX;
use crate::cluster::security::access;
use crate::cluster::{NewTable, NotStored, SystemState};
use crate::refusal::Refusal;
use crate::shard::Caller;
use crate::shard::groups::Groups;
use crate::shard::request::Requests;
use crate::shard::request::dispatch::Outcome;
use crate::shard::request::waiting::{Request, Then, Wait};

/// Names in one ListTables page at most.
const LIST_TABLES_MAX: u32 = 100;

impl System {
    pub(in crate::shard) fn describe_table(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        caller: Caller,
        request: &ArchivedDescribeTableRequest<'_>,
    ) -> Result<Outcome, Refusal> {
        let lead = once_chosen!(self.serve(groups, requests));
        let (table, _) = named(lead, request.name.get())?;
        if let Some(words) =
            lead.lingering.describe_home_drain(&lead.context, &lead.catalog, table, groups.now)
        {
            return Err(Refusal::new(ErrorCode::TableNotActive, words));
        }
        let restore = lead.catalog.settings(table).and_then(|settings| settings.restore.as_ref());
        if let Some(restore) = restore.filter(|_| lead.catalog.is_closed(table)) {
            let (name, source) = (request.name.get(), &restore.source_table);
            if restore.is_import() {
                let words = format!("table {name} is closed until its import is complete");
                return Err(Refusal::new(ErrorCode::TableNotActive, words));
            }
            let words = format!(
                "table {name} is closed until its restore is complete; `forebay restore {source} --to {name}` \
                 completes it"
            );
            return Err(Refusal::new(ErrorCode::TableNotActive, words));
        }
        if lead.catalog.is_closed(table) {
            let words = "the table is closed until it has a copy of the items in the other regions; \
                         if no complete replica is left, delete it";
            return Err(Refusal::constant(ErrorCode::TableNotActive, words));
        }
        let description = lead.catalog.describe(&lead.context, table).expect("it was just found");
        requests.reply_description(groups, caller, &description);
        Ok(Outcome::Done)
    }

    pub(in crate::shard) fn list_tables(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        caller: Caller,
        request: &ArchivedListTablesRequest<'_>,
    ) -> Result<Outcome, Refusal> {
        let lead = once_chosen!(self.serve(groups, requests));
        let limit = match request.limit.to_native() {
            0 => LIST_TABLES_MAX,
            limit => limit.min(LIST_TABLES_MAX),
        } as usize;
        let names = lead.catalog.names_after(request.start_after.get());
        let names = names.filter(|name| !forebay_wire::availability::is_internal_table(name));
        let mut names: Vec<String> = names.take(limit + 1).cloned().collect();
        let more = names.len() > limit;
        names.truncate(limit);
        let reply = ListTablesReply { names, more };
        requests.connections.reply(caller.conn, caller.correlation, &reply);
        requests.answered(caller);
        Ok(Outcome::Done)
    }
}

impl Control {
    pub(in crate::shard) fn create_table(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        caller: Caller,
        request: &ArchivedCreateTableRequest<'_>,
    ) -> Result<Outcome, Refusal> {
        let created_unix_millis = groups.unix_millis(caller);
        let lead = once_chosen!(self.system.serve(groups, requests));
        let table = match request.name.get() {
            HOME_TABLE => {
                check_is_absent(lead, HOME_TABLE)?;
                lead.creations.create_home(&mut lead.context, created_unix_millis)?
            }
            _ => {
                let new = new_table(lead, request, None, created_unix_millis)?;
                lead.creations.create(&mut lead.context, new)
            }
        };
        Ok(self.await_description(groups, requests, caller, table))
    }

    /// Replies with the table's description when its creation or deletion is complete.
    pub(super) fn await_description(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        caller: Caller,
        table: TableId,
    ) -> Outcome {
        requests.waiting.push(Wait::Table(table), Request { caller, then: Then::Describe });
        self.run_system(groups, requests, groups.now);
        Outcome::Done
    }

    pub(in crate::shard) fn delete_table(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        caller: Caller,
        request: &ArchivedDeleteTableRequest<'_>,
    ) -> Result<Outcome, Refusal> {
        let lead = once_chosen!(self.system.serve(groups, requests));
        let in_use = |reason| Refusal::new(ErrorCode::TableNotActive, reason);
        // Also before it is retired, which a partition without a quorum prevents.
        let deleted = lead.catalog.with_retired_name(request.name.get());
        if let Some(table) = deleted.filter(|it| it.status == TableStatus::Deleting).map(|it| it.id)
        {
            lead.archiving.check_unneeded(&lead.catalog, table).map_err(in_use)?;
            lead.abandon_flush(table, "it was deleted a second time");
            lead.drop_home(table, groups.now);
            let description =
                lead.catalog.describe(&lead.context, table).expect("it was just found");
            requests.reply_description(groups, caller, &description);
            return Ok(Outcome::Done);
        }
        let (table, status) = named(lead, request.name.get())?;
        if status != TableStatus::Active {
            let mut words = "the table is being created or deleted".to_owned();
            if status == TableStatus::Deleting {
                let name = forebay_core::archive::retired_name(table.0);
                words += &format!(
                    "; if that does not end, delete the table {name} to give up its last writes"
                );
            }
            return Err(
                Refusal::new(ErrorCode::TableNotActive, words).retry_after(100 * Nanos::PER_MILLI)
            );
        }
        if lead.catalog.settings(table).is_some_and(|settings| settings.deletion_protection)
            && !lead.catalog.is_closed(table)
        {
            return Err(Refusal::constant(
                ErrorCode::InvalidRequest,
                "the table has deletion protection; disable it with the DynamoDB API's UpdateTable",
            ));
        }
        let replicas =
            lead.catalog.settings(table).and_then(|it| it.feature_state.replicas.as_ref());
        if replicas.is_some_and(|it| it.has_removal() && !it.is_filling()) {
            let words = "the table has replicas in other regions until their removal is complete";
            return Err(Refusal::constant(ErrorCode::TableNotActive, words));
        }
        // No client has written to a replica that is filling.
        if replicas.is_some_and(|it| it.regions.has_peers() && !it.is_filling()) {
            let words = "the table has replicas in other regions; remove this replica first";
            return Err(Refusal::constant(ErrorCode::InvalidRequest, words));
        }
        lead.archiving.check_deletable(&lead.catalog, table).map_err(in_use)?;
        let unix_millis = groups.unix_micros() / 1000;
        if request.name.get() == HOME_TABLE {
            if !lead.replace_broken_home(table, unix_millis)? {
                return Err(Refusal::constant(
                    ErrorCode::InvalidRequest,
                    crate::cluster::HEALTHY_HOME,
                ));
            }
        } else if lead.catalog.settings(table).is_some_and(|settings| settings.derived.is_some()) {
            lead.delete_derived(table)?;
        } else {
            lead.archiving.date_deletion(&mut lead.catalog, table, unix_millis);
            lead.delete(table);
        }
        Ok(self.await_description(groups, requests, caller, table))
    }
}

impl Requests {
    pub(super) fn reply_description(
        &mut self,
        groups: &Groups,
        caller: Caller,
        description: &TableDescription,
    ) {
        let mut item = description.to_item();
        let topology = groups.replication.as_deref().and_then(|replication| replication.topology());
        if let Some(topology) = topology {
            let nodes = topology.nodes.iter().filter_map(|node| node.native.first());
            let nodes = nodes.map(|address| Value::S(address.to_string()));
            item = item.with(NODES_ATTRIBUTE, nodes.collect::<Vec<Value>>());
        }
        // A table of so many partitions that the addresses do not fit is described without them.
        let bytes = item.to_bytes().or_else(|_| description.to_item().to_bytes());
        let bytes = bytes.expect("a description has a bounded number of ranges");
        let reply = TableReply { description: &bytes };
        self.connections.reply(caller.conn, caller.correlation, &reply);
        self.answered(caller);
    }
}

/// Validates a request to create a table.
pub(super) fn new_table(
    lead: &SystemState,
    request: &ArchivedCreateTableRequest<'_>,
    policy_revision: Option<u64>,
    created_unix_millis: u64,
) -> Result<NewTable, Refusal> {
    let name = request.name.get();
    check_name_is_free(lead, name, policy_revision, created_unix_millis)?;
    let schema = schema_of(request)?;
    let (partitions, max) = (request.partitions.to_native(), PARTITIONS_MAX);
    if partitions > max {
        return Err(Refusal::new(
            ErrorCode::InvalidRequest,
            format!("{partitions} partitions were requested; a table can have at most {max}"),
        ));
    }
    Ok(NewTable { name: name.to_owned(), schema, partitions, created_unix_millis })
}

/// Checks the name of every new table of a user: also of a restore, an import, or a global table's replica.
/// `policy_revision` names the resource policy that the table's creator has stored for the table.
pub(super) fn check_name_is_free(
    lead: &SystemState,
    name: &str,
    policy_revision: Option<u64>,
    unix_millis: u64,
) -> Result<(), Refusal> {
    validate_table_name(name)?;
    if derived::kind_of(name).is_some() {
        return Err(NotStored::derived(name).into());
    }
    NotStored::check_not_home(name)?;
    if lead.catalog.with_retired_name(name).is_some() {
        let words = "this name is reserved for the deletion of another table";
        return Err(Refusal::constant(ErrorCode::InvalidRequest, words));
    }
    check_is_absent(lead, name)?;
    if !access::may_create(lead, name, policy_revision, unix_millis) {
        let words =
            "a CreateTable with a resource policy has reserved this name; try again in a minute";
        return Err(Refusal::constant(ErrorCode::TableExists, words));
    }
    lead.creations.check_quota(&lead.catalog, name).map_err(Refusal::over_quota)
}

fn check_is_absent(lead: &SystemState, name: &str) -> Result<(), Refusal> {
    if lead.catalog.named(name).is_some() || lead.creations.is_creating(name) {
        return Err(Refusal::new(ErrorCode::TableExists, format!("table {name} exists already")));
    }
    Ok(())
}

/// The id and status of the table with this name.
pub(in crate::shard) fn named(
    lead: &SystemState,
    name: &str,
) -> Result<(TableId, TableStatus), Refusal> {
    validate_table_name(name)?;
    if let Some(table) = lead.catalog.named(name) {
        return Ok((table.id, table.status));
    }
    if lead.creations.is_creating(name) {
        return Err(Refusal::constant(ErrorCode::Overloaded, "the table is being created")
            .retry_after(50 * Nanos::PER_MILLI));
    }
    Err(Refusal::new(ErrorCode::UnknownTable, format!("there is no table {name}")))
}

fn schema_of(request: &ArchivedCreateTableRequest<'_>) -> Result<KeySchema, Refusal> {
    let partition = KeyAttribute {
        name: request.partition_key.get().to_owned(),
        key_type: key_type(request.partition_key_type)?,
    };
    let sort = match request.sort_key.get() {
        "" => None,
        name => {
            Some(KeyAttribute { name: name.to_owned(), key_type: key_type(request.sort_key_type)? })
        }
    };
    let schema = KeySchema { partition, sort };
    schema.validate()?;
    Ok(schema)
}

fn key_type(letter: u8) -> Result<KeyType, Refusal> {
    match letter {
        b'S' => Ok(KeyType::S),
        b'N' => Ok(KeyType::N),
        b'B' => Ok(KeyType::B),
        _ => Err(Refusal::constant(ErrorCode::InvalidRequest, "the key type must be S, N or B")),
    }
}
