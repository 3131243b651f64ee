//! Checks the requests of regions, of restricted or marked certificates, and those that a router has [tagged](crate::rights).
//! Other requests do not come here. The handlers check what only operators and nodes may do.

use forebay_core::derived;
use forebay_core::ids::TableId;
use forebay_core::message::transact::{ArchivedStep, ArchivedTransactRequest, ArchivedVerb};
use forebay_core::message::{
    ArchivedConfigureTableRequest, ArchivedConfigureTarget, ArchivedCreateTableRequest,
    ArchivedDeleteTableRequest, ArchivedDescribeSettingsRequest, ArchivedDescribeTableRequest,
    ErrorCode, Kind, Tag,
};
use forebay_core::transaction::HOME_TABLE;
use forebay_core::version::ClusterVersion;
use forebay_dynamodb::auth::{Right, Rights};
use forebay_wire::tls::Role;

use super::dispatch::message;
use super::{Requests, regions};
use crate::audit::{Record, Verdict};
use crate::cluster::NotStored;
use crate::machine::ConnId;
use crate::refusal::Refusal;
use crate::rights::{self, Limit, OPERATORS_CLIENT, REVOKED};
use crate::shard::groups::Groups;
use crate::shard::{Caller, Shard};

/// A refusal, and the table that it is about, or an empty name.
struct Stop(Box<Refusal>, String);

impl From<Refusal> for Stop {
    fn from(refusal: Refusal) -> Stop {
        Stop(Box::new(refusal), String::new())
    }
}

fn denied(words: &'static str) -> Result<(), Stop> {
    Err(Refusal::constant(ErrorCode::AccessDenied, words).into())
}

/// An index or a stream has the rights of its table.
fn require(rights: &Rights, right: Right, name: &str) -> Result<(), Stop> {
    let bases = derived::base_names(name);
    let mut tables = bases.iter().map(String::as_str).chain(bases.is_empty().then_some(name));
    let Some(table) = tables.find(|it| !rights.allow(right, it)) else { return Ok(()) };
    let lacks = match right {
        Right::Read => "read right",
        Right::Write => "write right",
        Right::Admin => "admin right",
        Right::Describe => "right",
    };
    let words = format!(
        "the certificate has no {lacks} for table {table}; see `forebay admin rights list`"
    );
    Err(Stop(Box::new(Refusal::new(ErrorCode::AccessDenied, words)), table.to_owned()))
}

fn check_step(rights: &Rights, table: &str, step: &ArchivedStep) -> Result<(), Stop> {
    let actions = match step {
        ArchivedStep::Overdue { .. } => return denied("only nodes recover transactions"),
        ArchivedStep::Read { .. } | ArchivedStep::Validate { .. } => {
            return require(rights, Right::Read, table);
        }
        ArchivedStep::Prepare(_, actions) => &actions[..],
        ArchivedStep::Decide(decide) => &decide.actions[..],
        ArchivedStep::Lookup { .. }
        | ArchivedStep::Commit { .. }
        | ArchivedStep::Release(_)
        | ArchivedStep::Resolve { .. }
        | ArchivedStep::Claim { .. }
        | ArchivedStep::FindClaim { .. }
        | ArchivedStep::ClaimAs { .. }
        | ArchivedStep::FindClaimAs(_) => &[],
    };
    // A condition check takes a lock, so a reader needs these steps too. All clients share the home table.
    if actions.is_empty() && table != HOME_TABLE && !rights.allow(Right::Read, table) {
        return require(rights, Right::Write, table);
    }
    actions.iter().try_for_each(|action| match action.1.verb {
        ArchivedVerb::Check => require(rights, Right::Read, table),
        _ => require(rights, Right::Write, table),
    })
}

impl Requests {
    /// Whether any client of this router may need a grant. A router of release 0.5.0 does not pass the mark on. Until
    /// the upgrade is finished, such a client could as well connect to a node of that release.
    pub(in crate::shard) fn distrusts_router(&self, groups: &Groups, conn: ConnId) -> bool {
        self.connections.omits_marks(conn)
            && groups.cluster().is_none_or(|it| it.version() >= ClusterVersion::V18)
    }
}

impl Shard {
    /// Returns false if it has rejected the request.
    #[inline(never)]
    pub(super) fn authorize(
        &mut self,
        caller: Caller,
        tag: Option<Tag<'_>>,
        payload: &[u8],
    ) -> bool {
        let Err(Stop(refusal, table)) = self.check_sender(caller, tag, payload) else {
            return true;
        };
        let requests = &mut self.requests;
        if refusal.code != ErrorCode::AccessDenied {
            requests.refuse(caller, &refusal);
            return false;
        }
        let sender = requests.connections.sender(caller.conn, tag);
        let record = Record { sender, ..Record::new(&format!("{:?}", caller.kind), &table, "") };
        requests.record(record.refused(Verdict::Denied, &refusal.message));
        requests.refuse_unstarted(caller, payload, *refusal);
        false
    }

    fn check_sender(
        &mut self,
        caller: Caller,
        tag: Option<Tag<'_>>,
        payload: &[u8],
    ) -> Result<(), Stop> {
        let connections = &self.requests.connections;
        if tag.is_some() && !connections.is_node(caller.conn) {
            return denied("only a router may send a request in another's name");
        }
        if let Some(region) = connections.region(caller.conn) {
            return Ok(regions::authorize(&self.groups, region, caller.kind, payload)?);
        }
        let policy = self.requests.policy.clone();
        let identity = tag.map_or(connections.identity(caller.conn), Tag::identity);
        match policy.limit(identity) {
            Some(Limit::Revoked) => return denied(REVOKED),
            Some(Limit::Restricted(rights)) => return self.check_rights(rights, caller, payload),
            None if caller.kind == Kind::DescribeNode => return Ok(()),
            None if !identity.starts_with(Role::Client.prefix()) => return Ok(()),
            None => {}
        }
        let problem = if tag.map_or(connections.needs_grant(caller.conn), rights::has_mark) {
            "has no rights yet"
        } else if identity != OPERATORS_CLIENT
            && self.requests.distrusts_router(&self.groups, caller.conn)
        {
            "has no grant, which it needs until this router of release 0.5.0 is upgraded"
        } else {
            tag.into_iter().for_each(|it| self.requests.note_unrestricted(it.identity()));
            return Ok(());
        };
        let words = format!(
            "the certificate {problem}; an operator can run `forebay admin rights grant {identity} --read PATTERN`"
        );
        Err(Refusal::new(ErrorCode::AccessDenied, words).into())
    }

    fn check_rights(
        &mut self,
        rights: &Rights,
        caller: Caller,
        payload: &[u8],
    ) -> Result<(), Stop> {
        let (right, name) = match caller.kind {
            Kind::DescribeNode | Kind::ListTables => return Ok(()),
            Kind::Get | Kind::Query | Kind::Scan | Kind::BatchGet => {
                return self.check_table(caller, |name| require(rights, Right::Read, name));
            }
            Kind::Put | Kind::Delete | Kind::Update | Kind::BatchWrite => {
                return self.check_table(caller, |name| require(rights, Right::Write, name));
            }
            Kind::Transact => {
                let step = &message::<ArchivedTransactRequest>(payload)?.step;
                return self.check_table(caller, |name| check_step(rights, name, step));
            }
            Kind::DescribeTable => {
                (Right::Describe, message::<ArchivedDescribeTableRequest<'_>>(payload)?.name.get())
            }
            Kind::DescribeSettings => (
                Right::Describe,
                message::<ArchivedDescribeSettingsRequest<'_>>(payload)?.name.get(),
            ),
            Kind::CreateTable => {
                (Right::Admin, message::<ArchivedCreateTableRequest<'_>>(payload)?.name.get())
            }
            Kind::DeleteTable => {
                let name = message::<ArchivedDeleteTableRequest<'_>>(payload)?.name.get();
                require(rights, Right::Admin, name)?;
                let (lead, _) = self.control.system.serve(&mut self.groups, &mut self.requests)?;
                return match lead.catalog.with_retired_name(name).map_or(name, |it| &it.name) {
                    HOME_TABLE => {
                        denied("a certificate with limited rights may not replace this table")
                    }
                    _ => Ok(()),
                };
            }
            Kind::ConfigureTable => {
                match &message::<ArchivedConfigureTableRequest<'_>>(payload)?.table {
                    ArchivedConfigureTarget::New(create) => (Right::Admin, create.name.get()),
                    ArchivedConfigureTarget::Existing(table)
                    | ArchivedConfigureTarget::Replica { table, .. } => {
                        let (lead, _) =
                            self.control.system.serve(&mut self.groups, &mut self.requests)?;
                        let table = lead.catalog.table(TableId(table.to_native()));
                        let table = table.ok_or_else(|| Refusal::from(NotStored::UnknownTable))?;
                        (Right::Admin, table.name.as_str())
                    }
                }
            }
            _ => return denied("this request requires an operator's or a node's certificate"),
        };
        // The first transaction that needs the home table creates it, and has no say in its definition.
        match (name, caller.kind) {
            (HOME_TABLE, Kind::DescribeTable | Kind::CreateTable) => Ok(()),
            _ => require(rights, right, name),
        }
    }

    /// An unknown table fails here, because it could arrive while the request waits.
    fn check_table(
        &mut self,
        caller: Caller,
        check: impl FnOnce(&str) -> Result<(), Stop>,
    ) -> Result<(), Stop> {
        let (tables, id) = (&mut self.groups.tables, TableId(caller.table));
        let is_foreign = tables.add_foreign(id)?;
        let checked = check(&tables.get(id.0)?.description.name);
        if is_foreign {
            tables.remove(id);
        }
        checked
    }
}
