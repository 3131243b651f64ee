//! One API call, from its HTTP request to its response.
//!
//! ```text
//!   begin ─► resolve table names ─► operation: native requests ⇄ replies ─► respond
//!                  ▲                     │
//!                  └── once, uncached ───┘  unknown table, or a key that does not fit the schema
//! ```
//!
//! The router's cache may hold a table that was deleted and created again with another id and schema. A call that uses
//! the stale entry fails, either because its table is unknown, or because its key does not fit the schema. In both
//! cases nothing was written, so the call can safely run again. The call looks up its tables once more, bypassing the
//! cache, and starts over.
//!
//! Authorization has two stages. The rights of the request's access key are checked when the request is parsed.
//! Policies are evaluated later, because they can depend on a table's key schema. That evaluation happens after the
//! operation has built its first native requests, and before the router sends them.
//!
//! *Invariant*: a call responds only when the router has completed every task (a table lookup, a native request, and so
//! on) that the call has given it.

use std::sync::Arc;

use forebay_core::message::transact::Address;
use forebay_core::retry::Invocation;
use forebay_core::routing::Separator;
use forebay_core::table::{Derived, IndexKey, TableRecord};
use forebay_core::time::Nanos;

use crate::auth::{
    Authority, Caller, Denial, Directory, Origin, Policy, Reason, RetryIds, Right, Verifier,
};
use crate::error::{Error, Exception, Result};
use crate::faults::{Injection, Subject};
use crate::http::{Request, Response};
use crate::namespace::Namespace;
use crate::native::{NativeReply, NativeRequest};
use crate::operations::{self, Asker, Context, IndexTable, Next, Objection, Operation, Valid};
use crate::sts;

/// The options that control how a router serves the DynamoDB API.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Options {
    /// Whether requests may contain `SSESpecification`, DynamoDB's setting for encryption at rest, and whether table
    /// descriptions report that setting. True if the drives of all nodes are encrypted, and in `forebay dev`.
    pub accepts_encryption: bool,
    /// Whether a request that enables point-in-time recovery starts an archive, in a cluster that has never had one.
    /// The archive is the store of snapshots and logged writes from which tables are restored. If this option is true,
    /// a new table reports point-in-time recovery as disabled until a client enables it. Only `forebay dev` without
    /// `--archive` sets this option.
    pub starts_archive: bool,
    /// Whether to behave like DynamoDB Local: `GET /` gets status 400, and a table with indexes may define unused
    /// attributes.
    pub is_like_local: bool,
    /// Whether each combination of access key and region has its own, separate set of tables.
    pub separates_tables: bool,
    /// Whether the capacity that CreateTable and UpdateTable declare is enforced.
    pub enforce_capacity: bool,
    /// Whether every read of an index or stream sees all earlier writes, as tests written for DynamoDB Local expect.
    pub consistent_indexes: bool,
    /// Whether a transaction that repeats a token must ask for the same reports of capacity and item collections, as in
    /// DynamoDB. Only `forebay dev` sets this option. In a cluster, routers would disagree during an upgrade on whether
    /// a retry equals its first attempt.
    pub compares_reports: bool,
    /// The policy against which unsigned requests are authorized. Only `forebay dev --policy` sets this option.
    pub policy: Option<&'static Arc<Policy>>,
}

/// A piece of work that a call asks the router to perform.
#[derive(Clone, Debug)]
pub enum Task {
    /// Look up a table by name.
    Resolve {
        /// The table's name.
        name: String,
        /// Whether the router must bypass its cache, and wait for the response of the metadata service (MemDS).
        is_fresh: bool,
    },
    /// Send a request of Forebay's native protocol to the shard that serves the request's partition.
    Send(NativeRequest),
    /// Wait for this many nanoseconds.
    Sleep(u64),
    /// Find the partitions of these keys in the router's route cache, without asking the metadata service.
    Locate(Vec<Address>),
    /// Find where a partition begins, in the route cache.
    FindPartition {
        /// The id of the partition's table.
        table: u64,
        /// The id of the Paxos group that replicates the partition.
        group: u64,
    },
}

/// The result of [`Task::Locate`]: the information that a transaction needs from the router before the transaction
/// begins.
#[derive(Clone, Debug)]
pub struct Placement {
    /// For each requested key, the id of the group that stores the key's partition. None if the router has not cached
    /// the key's route.
    pub partitions: Vec<Option<u64>>,
    /// The wall clock, in microseconds since 1970.
    pub unix_micros: u64,
    /// A random number. The seed of its generator is unique to the router's thread, so other threads and processes draw
    /// different numbers.
    pub random: u64,
}

/// The result of a [`Task`].
#[derive(Clone, Debug)]
pub enum Completion {
    /// The result of `Task::Resolve`: the metadata of the table that was looked up.
    Table(Arc<TableRecord>),
    /// The result of looking up a table that has indexes: the table, and the keys of its indexes.
    Indexed(Arc<TableRecord>, Arc<[IndexKey]>),
    /// The result of looking up a derived table, which is an internal table that holds an index or streams: the table,
    /// and a description of what it holds.
    Derived(Arc<TableRecord>, Arc<Derived>),
    /// The reply to a native request, or the error of a failed table lookup.
    Reply(NativeReply),
    /// A [`Task::Sleep`] has ended.
    Slept,
    /// The result of [`Task::Locate`].
    Located(Placement),
    /// The result of [`Task::FindPartition`]: the partition's first key, or None if its route is not cached.
    Partition(Option<Separator>),
}

/// The router's next action for a call.
#[derive(Debug)]
pub enum Step {
    /// Start these tasks, and pass each one's index and result to [`Call::complete`], in any order.
    Submit(Vec<Task>),
    /// Tasks are still outstanding.
    Wait,
    /// Send this response. The call is over.
    Respond(Response),
}

/// The state machine of one API call, which issues native requests until it has a response.
#[derive(Debug)]
pub struct Call {
    operation: Box<dyn Operation>,
    context: Context,
    /// The result of each table lookup, in the order of the tasks. An entry is None while its lookup is outstanding.
    /// The vector is empty once all lookups are complete.
    resolving: Vec<Option<Result<Arc<TableRecord>>>>,
    is_fresh: bool,
    ignored: Vec<String>,
    administrator: Option<String>,
    /// The request's `X-Amz-Target` header, which names the operation.
    target: String,
    right: Option<Right>,
    /// The fault to inject into this call. Only the development server, `forebay dev`, injects faults.
    pub(crate) injection: Option<Box<Injection>>,
    invocation: Option<Invocation>,
    /// The policies that allow or deny the call. None if no policy has to be evaluated, because the rights of the
    /// access key alone have decided, or because the request is unsigned and no policy applies.
    authority: Option<Box<Authority>>,
    /// Whether the policies have already allowed the call. The flag is reset whenever the call looks up its tables
    /// again, because the tables may have changed.
    is_allowed: bool,
    /// The name of the table that the call has asked the system group to describe, because the policies test that
    /// table's tags. None unless the call is waiting for such a description.
    describing: Option<String>,
    /// For the audit log, if a statement of a batch or a transaction was denied.
    denial: Option<Box<Denial>>,
}

impl Call {
    /// Parses and validates a request without checking its signature. `Err` holds a finished HTTP response for the
    /// router to send: either the error for an invalid request, or the result of a call of the Security Token Service
    /// (STS), which this function executes itself.
    pub fn new(request: Request, options: Options) -> std::result::Result<Call, Response> {
        Call::unverified(request, options, &Verifier::default())
    }

    /// Like [`Call::new`], but the tables' policies in `stored` bind the call.
    pub fn unverified(
        request: Request,
        options: Options,
        stored: &Verifier,
    ) -> std::result::Result<Call, Response> {
        if sts::is_call(&request) {
            let (caller, origin) =
                (Caller::of_dev(&request, None, stored), Origin::of_dev(&request));
            return Err(sts::respond(&request, &Directory::of_dev(), Ok(caller), origin, true));
        }
        let namespace =
            if options.separates_tables { Namespace::of(&request) } else { Namespace::default() };
        let caller = (options.policy.is_some() || Caller::is_needed_in_dev(&request, stored))
            .then(|| (Caller::of_dev(&request, options.policy, stored), Origin::of_dev(&request)));
        Call::parse(request, options, namespace, caller).map_err(|error| namespace.hide(error))
    }

    /// Parses and validates a request that `caller` has signed. The call runs only if the caller's rights or policies
    /// allow it.
    pub fn signed<'c>(
        request: Request,
        options: Options,
        caller: impl Into<Caller<'c>>,
    ) -> std::result::Result<Call, Response> {
        let origin = Origin::of(&request, request.unix_seconds);
        Call::parse(request, options, Namespace::default(), Some((caller.into(), origin)))
    }

    fn parse(
        request: Request,
        options: Options,
        namespace: Namespace,
        mut caller: Option<(Caller<'_>, Origin)>,
    ) -> std::result::Result<Call, Response> {
        let Valid { operation, right, arns, ignored } =
            operations::parse(&request, options, namespace).map_err(|error| error.response())?;
        if let Some(((caller, _), (table, stream))) = caller.as_mut().zip(operation.stream()) {
            caller.read_stream(table, stream);
        }
        let key = caller.as_ref().map(|it| &*it.0.principal);
        let mut operation = operations::await_stream(operation, &request, options);
        let invocation = match right {
            Some(Right::Write) => match key {
                Some(key) => request.invocation(&key.retry_scope, key.retry_ids),
                None => request.invocation("", RetryIds::Auto),
            },
            _ => None,
        };
        let mut context = Context {
            tagged_table_id: None,
            options,
            namespace,
            region: request.region,
            arns,
            host: request.host,
            principal: None,
            now_micros: request.unix_seconds * 1_000_000,
            monotonic: Nanos(0),
            tables: Vec::new(),
            index: None,
            index_keys: Vec::new(),
        };
        let (mut authority, mut denial) = (None, None);
        if let Some((caller, origin)) = &caller {
            let key = &*caller.principal;
            let needed = right.map(|it| operation.needed_rights(it)).unwrap_or_default();
            let has_policies =
                !key.is_plain() || needed.iter().any(|it| caller.has_resource_policy(it.1));
            let forbidden = needed.iter().find(|(right, table)| !key.rights.allow(*right, table));
            let lacks_right = |table: &str| {
                let action = format!("dynamodb:{}", operation_name(&request.target));
                let message =
                    Reason::NO_ALLOW.message(&key.caller_arn, action, &context.table_arn(table));
                Error::new(Exception::AccessDenied, message)
            };
            // An operation that needs a right but names no table is denied, because the right cannot be checked.
            if forbidden.is_some() && !has_policies
                || right.is_some() && operation.resources().is_empty()
            {
                let table = forbidden.map_or("*", |(_, table)| table.as_str());
                let response = lacks_right(table).denial(Some(&key.name), &request.target, table);
                let Some(right) =
                    right.filter(|_| request.target.ends_with(".BatchExecuteStatement"))
                else {
                    return Err(response);
                };
                // Each statement fails by itself.
                let tables = operation.member_tables().into_iter();
                let errors = tables
                    .map(|it| (!key.rights.allow(right, it)).then(|| lacks_right(it)))
                    .collect();
                operation.deny(errors).map_err(|error| error.response())?;
                denial = response.denial;
            }
            // PutResourcePolicy needs an `Authority`, which evaluates policies for the caller, even if no policy
            // applies yet. The operation uses it to check that the new policy would still allow the caller to change
            // the policy later.
            if has_policies
                || right == Some(Right::Admin) && request.target.ends_with(".PutResourcePolicy")
            {
                authority = Some(Box::new(caller.authority(*origin)));
            }
        }
        let administrator = key.filter(|_| right == Some(Right::Admin)).map(|it| it.name.clone());
        context.principal = caller.map(|it| it.0.principal);
        Ok(Call {
            operation,
            context,
            resolving: Vec::new(),
            is_fresh: false,
            ignored,
            administrator,
            target: request.target,
            right,
            injection: None,
            invocation,
            authority,
            is_allowed: false,
            describing: None,
            denial,
        })
    }

    /// The [name](Caller::name) of the access key or session that signed the request. None if the operation does not
    /// need the admin right, or if the call has no caller.
    #[must_use]
    pub fn administrator(&self) -> Option<&str> {
        self.administrator.as_deref()
    }

    /// The name of the first table whose items the call reads or writes. It is used in log messages.
    #[must_use]
    pub fn table_name(&self) -> Option<&str> {
        self.operation.table_names().first().map(String::as_str)
    }

    /// The names of the request's JSON members that the parser did not know and has ignored. They are used in log
    /// messages.
    #[must_use]
    pub fn ignored_members(&self) -> &[String] {
        &self.ignored
    }

    pub(crate) fn subject(&self) -> Subject<'_> {
        let name = operation_name(&self.target);
        Subject { name, right: self.right, operation: &*self.operation, context: &self.context }
    }

    /// Starts the call, and returns its first step.
    pub fn begin(&mut self) -> Step {
        match self.injection.as_deref() {
            Some(it) if it.delay_nanos > 0 => {
                return Step::Submit(vec![Task::Sleep(it.delay_nanos)]);
            }
            Some(Injection { before: Some(error), .. }) => return self.respond(error.response()),
            _ => {}
        }
        if let Some(arn) = self.context.arns.iter().find(|it| it.refusal.is_some()) {
            return self.step(Ok(operations::describe_request(&arn.table)), false);
        }
        let resolve = |name: &String| Task::Resolve { name: name.clone(), is_fresh: self.is_fresh };
        let names = self.operation.table_names().iter().chain(self.operation.index_table_name());
        let tasks: Vec<Task> = names.map(resolve).collect();
        self.is_allowed = false;
        self.context.index = None;
        self.context.index_keys.clear();
        if tasks.is_empty() {
            return self.start();
        }
        self.resolving = vec![None; tasks.len()];
        Step::Submit(tasks)
    }

    /// Sets the monotonic time that the operation sees when it handles the following task results.
    pub fn set_clock(&mut self, now: Nanos) {
        self.context.monotonic = now;
    }

    /// Whether the router must run the call to its end even if the client has disconnected. True if the call may hold
    /// transaction locks, which an abandoned call would leave behind.
    #[must_use]
    pub fn must_finish(&self) -> bool {
        self.operation.must_finish()
    }

    /// Whether the call is still waiting out a delay that fault injection has added. Such a call has had no effect yet.
    #[must_use]
    pub fn is_delayed(&self) -> bool {
        self.injection.as_ref().is_some_and(|it| it.delay_nanos > 0)
    }

    /// Takes the fire-and-forget requests that the call's last step has produced. The router sends these requests, but
    /// does not pass their replies to the call.
    pub fn take_afterwards(&mut self) -> Vec<NativeRequest> {
        self.operation.take_afterwards()
    }

    /// Passes the result of a task to the call, and returns the call's next step. `index` is the task's position in the
    /// last [`Step::Submit`].
    ///
    /// # Panics
    /// If no such task is outstanding.
    pub fn complete(&mut self, index: usize, completion: Completion) -> Step {
        if let (Some(injection), Completion::Slept) = (&mut self.injection, &completion) {
            if std::mem::take(&mut injection.delay_nanos) > 0 {
                return self.begin();
            }
            // To simulate an unprocessed request in a batch, fault injection replaces that request with a sleep. A
            // batch sleeps for no other reason. So the end of this sleep is handled as the withheld request's reply,
            // which the injected fault supplies.
            if let Some(reply) = injection.unprocessed.as_ref().map(|it| it.reply.clone()) {
                return self.complete(index, Completion::Reply(reply));
            }
        }
        let table = match completion {
            Completion::Slept if self.operation.index_table_name().is_some() => {
                self.is_fresh = true;
                return self.begin();
            }
            Completion::Slept => return self.start(),
            Completion::Located(placement) => {
                let next = self.operation.located(&self.context, placement);
                return self.step(next, false);
            }
            Completion::Partition(first) => {
                let next = self.operation.partition_found(&self.context, first);
                return self.step(Ok(next), false);
            }
            Completion::Reply(reply)
                if let Some(arn) = self.context.arns.iter_mut().find(|it| it.refusal.is_some()) =>
            {
                let refusal = arn.refusal.take().expect("the ARN was found by it");
                return match operations::check_foreign_arn(arn, refusal, &reply) {
                    Ok(()) => self.begin(),
                    Err(error) => self.respond(error.response()),
                };
            }
            Completion::Reply(reply) if self.describing.is_some() => return self.described(&reply),
            Completion::Reply(reply) if self.resolving.is_empty() => {
                let next = self.operation.reply(&self.context, index, &reply);
                // If an error may come from a stale table id in the router's cache, the call starts over with a fresh
                // lookup. `ResourceNotFound` is one such error, and `IdempotentParameterMismatch` is another. The
                // reason is that a retried transaction is compared with the original by a digest, and that digest
                // includes the ids of the transaction's tables.
                let symptoms =
                    [Exception::ResourceNotFound, Exception::IdempotentParameterMismatch];
                let is_stale = matches!(&next, Err(error) if symptoms.contains(&error.exception));
                return self.step(next, is_stale);
            }
            Completion::Reply(error) => Err(error.exception(String::new)),
            Completion::Table(table) => Ok(table),
            Completion::Indexed(table, keys) => {
                self.context.index_keys.push((table.id, keys));
                Ok(table)
            }
            Completion::Derived(record, derived) => {
                if index == self.operation.table_names().len() {
                    self.context.index = Some(IndexTable { record: Arc::clone(&record), derived });
                }
                Ok(record)
            }
        };
        self.resolving[index] = Some(table);
        if self.resolving.iter().any(Option::is_none) {
            return Step::Wait;
        }
        // If the request reads an index, the last lookup was for the internal table that holds the index. That lookup's
        // result is dropped from `resolving`, even if it is an error, because the operation itself determines why an
        // index is missing. A successful result is already stored in `context.index`.
        self.resolving.truncate(self.operation.table_names().len());
        self.context.tables.clear();
        let is_retry = self.invocation.is_some_and(|it| it.attempt > 1);
        for table in std::mem::take(&mut self.resolving).into_iter().flatten() {
            let tables = &mut self.context.tables;
            let found = table.map(|table| tables.push(table));
            // **Rule (lookup first).** A retried write may be reported as not executed only after a leader has looked
            // up whether an earlier attempt has executed it. When a table cannot be resolved, a batch normally goes on
            // without that table, and reports the table's writes as not executed, although no leader has seen them. If
            // the request is an SDK's retry, that report could be false. So a retry fails as a whole instead, unless
            // the error is that the table does not exist.
            let go_on =
                |error: Error| match is_retry && error.exception != Exception::ResourceNotFound {
                    true => Err(error),
                    false => self.operation.lookup_failed(tables.len(), error),
                };
            if let Err(error) = found.or_else(go_on) {
                return self.objection(false).unwrap_or_else(|| self.respond(error.response()));
            }
        }
        self.start()
    }

    /// Evaluates the policies for this call. Returns None if they do not object, have already allowed the call, or need
    /// not be evaluated. Otherwise returns the call's next step: a denial, or the handling of a table whose tags the
    /// router lacks. `is_valid` tells whether the request is valid for its tables; see [`Asker::is_valid`].
    fn objection(&mut self, is_valid: bool) -> Option<Step> {
        let authority = self.authority.as_deref().filter(|_| !self.is_allowed)?;
        let (context, name, right) = (&self.context, operation_name(&self.target), self.right);
        let (steps, tagged_table_id) = Default::default();
        let asker = Asker { authority, context, name, right, is_valid, steps, tagged_table_id };
        let asked = self.operation.ask(&asker);
        self.context.tagged_table_id = asker.tagged_table_id.get();
        self.is_allowed = is_valid && asked.is_ok();
        Some(match *asked.err()? {
            Objection::Denied(error, table) => {
                self.respond(error.denial(Some(&authority.principal.name), &self.target, &table))
            }
            Objection::Statements(errors, table) => {
                let (key, first) =
                    (Some(&*authority.principal.name), errors.iter().flatten().next());
                self.denial = first.and_then(|it| it.denial(key, &self.target, &table).denial);
                let next = self.operation.deny(errors).map(|()| Next::Resolve);
                self.step(next, false)
            }
            Objection::UnknownTags(table) => self.find_tags(table),
        })
    }

    /// Returns the call's next step when a policy tests the tags of `table`, and the router does not know those tags.
    /// The router normally finds tags in its copy of the cluster's access list (access keys, policies and tags). That
    /// copy lacks a table that is new or does not exist.
    ///
    /// An operation that manages a table contacts the system group in any case, so it also asks the system group for
    /// the tags. Every call in `forebay dev` does the same, so that a test sees new tags at once. Any other call that
    /// reads or writes items does not ask the system group. Such a call fails with `ServiceUnavailable` until the
    /// router's access list and its cached metadata of the table are both current.
    fn find_tags(&mut self, table: String) -> Step {
        let has_record = self.context.tables.iter().any(|it| it.name == table);
        let must_wait = |it: &Authority| {
            has_record && !it.origin.is_dev || it.described.iter().any(|it| it.0 == table)
        };
        if self.authority.as_deref().is_some_and(must_wait) {
            let message =
                "The table's tags, which a policy depends on, have not reached this router yet";
            return self.step(Err(Error::new(Exception::ServiceUnavailable, message)), true);
        }
        let request = operations::describe_request(&table);
        self.describing = Some(table);
        self.step(Ok(request), false)
    }

    fn described(&mut self, reply: &NativeReply) -> Step {
        let table = self.describing.take().expect("the call awaits a description");
        match (operations::described_tags(reply, &table), &mut self.authority) {
            (Ok(tags), Some(authority)) => authority.described.push((table, tags)),
            (Ok(_), None) => unreachable!("only policies need tags"),
            (Err(error), _) => return self.respond(error.response()),
        }
        self.start()
    }

    fn start(&mut self) -> Step {
        let next = self.operation.start(&self.context);
        if let Some(step) = self.objection(next.is_ok()) {
            return step;
        }
        let is_stale = next.is_err();
        let mut step = self.step(next, is_stale);
        if let Some(Injection { unprocessed: Some(unprocessed), .. }) = self.injection.as_deref()
            && let Step::Submit(tasks) = &mut step
        {
            unprocessed.withhold(tasks, &self.operation.member_tables());
        }
        step
    }

    fn respond(&self, mut response: Response) -> Step {
        response.denial = response.denial.or_else(|| self.denial.clone());
        let injected = self.injection.as_ref().and_then(|it| it.after.as_ref());
        Step::Respond(self.context.namespace.hide(injected.map_or(response, Error::response)))
    }

    fn step(&mut self, next: Result<Next>, may_be_stale: bool) -> Step {
        match next {
            Ok(Next::Send(requests)) => {
                let send =
                    |request| Task::Send(NativeRequest { invocation: self.invocation, ..request });
                Step::Submit(requests.into_iter().map(send).collect())
            }
            Ok(Next::Archive(table, action)) => {
                let table_id = self.context.tagged_table_id;
                self.step(Ok(operations::archive_request(table, *action, table_id)), false)
            }
            Ok(Next::Resolve) => {
                self.is_fresh = true;
                self.begin()
            }
            Ok(Next::Locate(addresses)) => Step::Submit(vec![Task::Locate(addresses)]),
            Ok(Next::FindPartition { table, group }) => {
                Step::Submit(vec![Task::FindPartition { table, group }])
            }
            Ok(Next::Wait) => Step::Wait,
            Ok(Next::StartAfter { nanos }) => Step::Submit(vec![Task::Sleep(nanos)]),
            Ok(Next::Done(body)) => self.respond(Response::json(200, body)),
            Err(_)
                if may_be_stale && !self.is_fresh && !self.operation.table_names().is_empty() =>
            {
                self.is_fresh = true;
                self.begin()
            }
            Err(error) => self.respond(error.response()),
        }
    }
}

fn operation_name(target: &str) -> &str {
    target.rsplit('.').next().unwrap_or_default()
}
