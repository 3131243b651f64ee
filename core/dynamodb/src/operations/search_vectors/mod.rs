//! SearchVectors: reads every row of a [vector index](forebay_core::vector), or of one of its hash keys.
//!
//! ```text
//!   locate 64 equal slices ─► join those of one partition ─► a page of each range, in parallel ─► merge ─► respond
//!                                                                   ▲── what is left, and the rank to beat ──┘
//! ```
//!
//! The route cache decides only how parallel a search is: a range reads on across any border.

mod request;

use forebay_core::derived::index_table_name;
use forebay_core::expression::SortKeyCondition;
use forebay_core::key::KeyBuf;
use forebay_core::limits::PAGE_ITEM_BYTES_MAX;
use forebay_core::message::transact::Address;
use forebay_core::message::{PageBudget, PageContent};
use forebay_core::table::even_range;
use forebay_core::time::Nanos;
use forebay_core::vector::Nearest;
use serde_json::json;

use super::capacity::Report;
use super::index_definition::index_name;
use super::index_read::{IndexRead, await_route};
use super::names::table_name;
use super::needs::{Asked, Asker, Need};
use super::page::Stage;
use super::page_request::PageRequest;
use super::table_description::{Table, describe_request};
use super::{Context, Next, Operation, Parsed};
use crate::auth::Right;
use crate::call::Placement;
use crate::error::{Error, Exception, Result};
use crate::json::{ObjectWriter, Params};
use crate::native::{NativeReply, unreadable};
use request::{Bound, Request};

/// At most so many pages of one search are under way.
const SLICES: u64 = 64;
/// How long a search waits for the capacity for its first page.
const FIRST_WAIT_MILLIS_MAX: u32 = 1_000;
/// It waits longer for the later pages, because a retry would pay for the same rows again.
const LATER_WAIT_MILLIS_MAX: u32 = 20_000;
const PAUSE_MILLIS_MIN: u32 = 5;
const PAUSE_MILLIS_MAX: u32 = 100;

/// Rows by the hash of their partition key or, within one partition key, by their sort key, which is a hash too.
#[derive(Debug, Default)]
struct Range {
    /// Inclusive.
    hashes: (u64, u64),
    resume: Option<Vec<u8>>,
    is_done: bool,
    /// Each throttle switches between the nearest replica and the leader. Only the leader can split the partition, and
    /// it would not see the load otherwise.
    asks_leader: bool,
}

/// A search of one derived table.
#[derive(Debug)]
struct Progress {
    table: u64,
    bound: Bound,
    ranges: Vec<Range>,
    nearest: Nearest,
    read_bytes: u64,
    read_rows: u64,
    outstanding: usize,
    /// Of this round.
    error: Option<Error>,
    /// Since the last page.
    waited_millis: u32,
}

#[derive(Debug)]
struct SearchVectors {
    table_name: [String; 1],
    index_name: String,
    derived_name: String,
    report: Report,
    request: Request,
    stage: Stage,
    lookups: u32,
    progress: Option<Progress>,
}

pub(super) fn parse(params: &mut Params<'_>) -> Parsed {
    // Unlike other operations, this one does not take null for an absent member.
    let required = ["TableName", "IndexName", "SearchVector", "TopK"];
    if let Some(name) = required.into_iter().find(|name| params.is_null(name)) {
        return Err(Error::serialization(format_args!(
            "invalid type: null, expected a value for {name}"
        )));
    }
    let (table_name, index_name) = (table_name(params)?, index_name(params)?);
    Ok(Box::new(SearchVectors {
        derived_name: index_table_name(&table_name, &index_name),
        table_name: [table_name],
        index_name,
        report: Report::read(params)?,
        request: Request::read(params)?,
        stage: Stage::Describing,
        lookups: 0,
        progress: None,
    }))
}

impl Operation for SearchVectors {
    fn ask(&self, asker: &Asker<'_>) -> Asked {
        let need =
            Need::new(asker.action(), Right::Read, &self.table_name[0]).reporting(self.report);
        let index =
            IndexRead::of_vectors(asker.context).filter(|_| asker.is_valid).map(|it| it.index);
        self.request.ask(asker, Need { part: Some(("index", &self.index_name)), ..need }, index)
    }

    fn table_names(&self) -> &[String] {
        &self.table_name
    }

    fn index_table_name(&self) -> Option<&String> {
        Some(&self.derived_name)
    }

    fn start(&mut self, context: &Context) -> Result<Next> {
        match IndexRead::of_vectors(context).filter(|it| it.is_ready()) {
            Some(index) => self.begin(context, index),
            None => {
                self.stage = Stage::Describing;
                Ok(describe_request(&self.table_name[0]))
            }
        }
    }

    fn located(&mut self, context: &Context, placement: Placement) -> Result<Next> {
        let (progress, mut slice) = (self.progress(), 0);
        for run in placement.partitions.chunk_by(|a, b| a == b) {
            let first = even_range(slice, SLICES).0;
            slice += run.len() as u64;
            progress.ranges.push(Range {
                hashes: (first, even_range(slice - 1, SLICES).1),
                ..Range::default()
            });
        }
        Ok(self.send_round(context))
    }

    fn reply(&mut self, context: &Context, at: usize, reply: &NativeReply) -> Result<Next> {
        match self.stage {
            Stage::Describing => self.described(context, reply),
            Stage::Reading => self.read(context, at, reply),
            Stage::Barrier { hash_first } => {
                let (page, _) = reply.read_page(|| context.table_arn(&self.table_name[0]))?;
                let index = IndexRead::of_vectors(context).expect("the search has begun");
                let resume = page.resume.as_ref().map(|key| key.get());
                match page.next_hash.as_ref().map(|hash| hash.to_native()) {
                    None if resume.is_none() => self.progress().locate(context),
                    next_hash => Ok(self.barrier(index, next_hash.unwrap_or(hash_first), resume)),
                }
            }
        }
    }
}

impl SearchVectors {
    fn progress(&mut self) -> &mut Progress {
        self.progress.as_mut().expect("the search has begun")
    }

    fn described(&mut self, context: &Context, reply: &NativeReply) -> Result<Next> {
        let (table, name) = (Table::from_reply(reply, &self.table_name[0])?, &self.index_name);
        let problem = match table.settings.features.index(name) {
            None => "The table does not have the specified index",
            Some(index) if !index.is_vector() => {
                "SearchVectors is not supported on this index type"
            }
            Some(index) if !table.is_ready(index) => "Cannot search backfilling vector index",
            Some(_) => {
                return match IndexRead::of_vectors(context).filter(|it| it.is_in(&table)) {
                    Some(index) => self.begin(context, index),
                    None => await_route(name, &mut self.lookups),
                };
            }
        };
        Err(Error::validation(format!("{problem}: {name}")))
    }

    /// Continues after a pause, unless the index was replaced meanwhile.
    fn begin(&mut self, context: &Context, index: IndexRead<'_>) -> Result<Next> {
        if self
            .progress
            .as_ref()
            .is_some_and(|it| it.table == index.table_id && !it.ranges.is_empty())
        {
            return Ok(self.send_round(context));
        }
        let bound = self.request.bind(&context.tables[0], index.index)?;
        let progress = self.progress.insert(Progress {
            table: index.table_id,
            nearest: Nearest::new(bound.probe.top_k),
            bound,
            ranges: Vec::new(),
            read_bytes: 0,
            read_rows: 0,
            outstanding: 0,
            error: None,
            waited_millis: 0,
        });
        if context.options.consistent_indexes {
            Ok(self.barrier(index, 0, None))
        } else {
            progress.locate(context)
        }
    }

    fn barrier(&mut self, index: IndexRead<'_>, hash_first: u64, resume: Option<&[u8]>) -> Next {
        self.stage = Stage::Barrier { hash_first };
        Next::send(index.barrier(None, hash_first, resume))
    }

    fn send_round(&mut self, context: &Context) -> Next {
        self.stage = Stage::Reading;
        let Progress { table, bound, ranges, nearest, read_bytes, outstanding, .. } =
            self.progress();
        (bound.probe.rank_bound, *outstanding) = (nearest.rank_bound(), ranges.len());
        // Shards know a read that was admitted before by its smaller budget.
        let item_bytes_max = PAGE_ITEM_BYTES_MAX as u32 - u32::from(*read_bytes > 0);
        let probe = bound.probe.to_bytes();
        let requests = ranges.iter().map(
            |&Range { hashes: (first, last), ref resume, asks_leader, .. }| {
                let request = PageRequest {
                    table: *table,
                    budget: PageBudget { item_bytes_max, content: PageContent::Nearest },
                    probe: &probe,
                    limit: 0,
                    filter: bound.filter.clone(),
                    projection: bound.projection.clone(),
                    resume: resume.as_deref(),
                    is_eventual: !context.options.consistent_indexes && !asks_leader,
                };
                let Some(key) = &bound.partition_key else { return request.scan(first, last) };
                let range = SortKeyCondition::Between(sort_key(first, 0), sort_key(last, u64::MAX));
                request.query(key, Some(range), false)
            },
        );
        Next::Send(requests.collect())
    }

    fn read(&mut self, context: &Context, at: usize, reply: &NativeReply) -> Result<Next> {
        let progress = self.progress.as_mut().expect("the search has begun");
        let arn = || context.index_arn(&self.table_name[0], &self.index_name);
        if let Err(error) = progress.take_page(at, reply, arn)
            && progress.error.as_ref().is_none_or(is_throttle)
        {
            progress.error = Some(error);
        }
        progress.outstanding -= 1;
        if progress.outstanding > 0 {
            return Ok(Next::Wait);
        }
        progress.ranges.retain(|it| !it.is_done);
        match progress.error.take() {
            Some(error) if !is_throttle(&error) => Err(error),
            Some(error) if progress.may_wait() => {
                let millis = error.retry_after_millis.max(progress.waited_millis / 4);
                let millis = millis.clamp(PAUSE_MILLIS_MIN, PAUSE_MILLIS_MAX);
                progress.waited_millis += millis;
                Ok(Next::StartAfter { nanos: u64::from(millis) * Nanos::PER_MILLI })
            }
            // The operation's model has no other throttle.
            Some(Error { member, retry_after_millis, .. }) => Err(Error {
                member: member.map(|(_, reasons)| ("throttlingReasons", reasons)),
                retry_after_millis,
                ..Error::new(
                    Exception::Throttling,
                    "The searches exceed the vector index's limit of bytes a second",
                )
            }),
            None if !progress.ranges.is_empty() => Ok(self.send_round(context)),
            None => {
                let mut body = ObjectWriter::new();
                self.request.write(&progress.bound.probe, &progress.nearest, &mut body)?;
                if self.report.is_wanted() {
                    let Progress { bound, nearest, read_bytes, read_rows, .. } = progress;
                    let row_bytes = *read_bytes / (*read_rows).max(1);
                    let bytes =
                        self.request.reported_bytes(&bound.probe, nearest.items().len(), row_bytes);
                    body.literal(
                        "ConsumedCapacity",
                        json!({ "VectorSearchRequestBytes": bytes as f64 }),
                    );
                }
                Ok(Next::Done(body.finish()))
            }
        }
    }
}

impl Progress {
    fn may_wait(&self) -> bool {
        self.waited_millis
            < if self.read_bytes > 0 { LATER_WAIT_MILLIS_MAX } else { FIRST_WAIT_MILLIS_MAX }
    }

    /// Asks for the partition of each slice's middle.
    fn locate(&self, context: &Context) -> Result<Next> {
        let address = |slice| {
            let (hash, mut key) = (even_range(2 * slice + 1, 2 * SLICES).0, KeyBuf::new());
            match &self.bound.partition_key {
                Some(value) => key
                    .set(&context.tables[0].hash_seed, value, &sort_key(hash, 0))
                    .map_err(|_| unreadable())?,
                None => key.set_encoded(&hash.to_be_bytes()),
            }
            Ok(Address { table: self.table, key: key.as_bytes().to_vec() })
        };
        (0..SLICES).map(address).collect::<Result<_>>().map(Next::Locate)
    }

    fn take_page(
        &mut self,
        at: usize,
        reply: &NativeReply,
        arn: impl FnOnce() -> String,
    ) -> Result<()> {
        let range = &mut self.ranges[at];
        let (page, read_bytes) =
            reply.read_page(arn).inspect_err(|error| range.asks_leader ^= is_throttle(error))?;
        self.nearest.merge(&page.items).ok_or_else(unreadable)?;
        self.read_bytes = self.read_bytes.saturating_add(read_bytes);
        self.read_rows += u64::from(page.scanned_count.to_native());
        self.waited_millis = 0;
        range.resume = page.resume.as_ref().map(|key| key.to_vec());
        match page.next_hash.as_ref().filter(|_| self.bound.partition_key.is_none()) {
            Some(hash) => range.hashes.0 = hash.to_native(),
            None => range.is_done = range.resume.is_none(),
        }
        Ok(())
    }
}

/// The sort key of the row whose item's key has a hash of these halves.
fn sort_key(high: u64, low: u64) -> Vec<u8> {
    [high.to_be_bytes(), low.to_be_bytes()].concat()
}

fn is_throttle(error: &Error) -> bool {
    matches!(error.exception, Exception::ProvisionedThroughputExceeded | Exception::Throttling)
}
