//! Makes retried writes take effect once. A router attaches an id to a write, which makes it a [stamped
//! write](forebay_core::retry). If a write with that id was executed before, the shard repeats the earlier response
//! instead of executing the write again.
//!
//! The check for an earlier execution runs every time that the write's handler runs, also after a wait. The check and
//! the write's proposal therefore always happen in the same turn, and no other attempt of the write can be proposed
//! between them.

use forebay_core::admission::Units;
use forebay_core::digest::Digest;
use forebay_core::item::ItemRef;
use forebay_core::message::{self, ErrorCode, Kind, Message as _, WriteReply};
use forebay_core::planted::{self, Bug};
use forebay_core::retry::{Absent, LeaderTerm, RecentWrites, RetryRecord, Returned, Stamp};
use forebay_storage::store::{Current, GroupOrdinal};

use super::Items;
use crate::frame::{self, Header};
use crate::refusal::Refusal;
use crate::shard::Caller;
use crate::shard::groups::Groups;
use crate::shard::request::Requests;
use crate::shard::request::dispatch::Outcome;
use crate::shard::request::waiting::Wait;

/// The memory, in bytes, in which the shard remembers the retried writes that it has received. It is enough for the
/// last 30,000 retries.
pub(super) const RETRIES_BYTES: usize = 1 << 20;

/// A function that picks, from an item, the attributes that a write's response returns.
type Select<'a> = &'a dyn Fn(ItemRef<'_>) -> Result<Option<Vec<u8>>, Refusal>;

/// The [`Select`] function for a Put or a Delete, which returns the whole item.
pub(super) fn all_attributes(item: ItemRef<'_>) -> Result<Option<Vec<u8>>, Refusal> {
    Ok(Some(item.bytes().to_vec()))
}

impl Items {
    /// Checks whether the write of `self.key` was executed before, if the write has a *stamp*: the id and leader term
    /// that a router attaches. Returns None if the write is to be executed, and otherwise the request's outcome.
    #[inline(always)]
    pub(super) fn check_stamp(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        caller: Caller,
        group: GroupOrdinal,
        select: Select<'_>,
    ) -> Result<Option<Outcome>, Refusal> {
        if !caller.is_stamped() || self.is_new(groups, group) {
            return Ok(None);
        }
        self.look_up(groups, requests, caller, group, select)
    }

    /// Whether the write can be executed without a search for an earlier attempt, which is the usual case. The write
    /// must be a first attempt, and no retry of it may have arrived before it. Its stamp (the id and leader term that
    /// the router has attached) must name the leader's current term.
    fn is_new(&self, groups: &Groups, group: GroupOrdinal) -> bool {
        let (Stamp { attempt, term }, replica) = (self.stamp, groups.replica(group));
        let lacks =
            |it: &RecentWrites| !it.has_retries() || it.find(attempt).retry_record.is_none();
        !attempt.is_retry()
            && (replica.leader_term() == Some(term)
                || planted::has(Bug::ExecuteInAnyTerm) && term != LeaderTerm::NONE)
            && lacks(&groups.store.memtable.recent)
            && lacks(&self.retries)
    }

    /// Searches the applied and in-flight entries for an earlier attempt of the write. Returns None if the write is to
    /// be executed, and otherwise the request's outcome. **Rule (lookup first).** This search must come before the
    /// write is executed, so that a retry is not executed a second time.
    #[cold]
    fn look_up(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        caller: Caller,
        group: GroupOrdinal,
        select: Select<'_>,
    ) -> Result<Option<Outcome>, Refusal> {
        let (attempt, key) = (self.stamp.attempt, self.key.as_bytes());
        groups.readable_key(group, key)?;
        let term = groups.replica(group).leader_term().ok_or_else(|| groups.not_leader(group))?;
        if groups.store.is_in_flight(group, key)
            && groups
                .replication
                .as_deref()
                .is_some_and(|it| it.has_proposed(&groups.store, group, attempt))
            && !planted::has(Bug::LookupSkipsInFlight)
        {
            return Ok(Some(Outcome::Wait(Wait::Chosen(groups.last_mark(group)), None)));
        }
        let found = groups.store.memtable.recent.find(attempt);
        let is_absent = found.retry_record.is_none() && !found.is_cut_short;
        let latest_number = found.latest_number.max(self.retries.find(attempt).latest_number);
        if let Some(bytes) = found.retry_record.map(|it| it.bytes().to_vec())
            && let outcome @ Some(_) = self.repeat_response(
                groups,
                requests,
                caller,
                group,
                RetryRecord::trusted(&bytes),
                select,
            )?
        {
            return Ok(outcome);
        }
        if attempt.number < latest_number {
            return Ok(Some(respond_absent(requests, caller, Absent::SUPERSEDED)));
        }
        let since =
            groups.store.memtable.ids_since(group, &groups.store.groups).filter(|_| is_absent);
        if attempt.is_retry() && attempt.number > latest_number {
            self.retries.append(RetryRecord::new(
                attempt,
                Units::ZERO,
                Returned::Nothing,
                &mut self.retry_record,
            ));
        }
        let absent = Absent { term, complete_nanos: since.map_or(0, |at| groups.now.since(at)) };
        Ok((self.stamp.term != term).then(|| respond_absent(requests, caller, absent)))
    }

    /// Repeats the response of an earlier attempt of the write. `retry_record` is the summary of that response which
    /// was logged with the earlier attempt. Returns None if the response cannot be rebuilt, because it returned
    /// attributes of an item that has changed since then.
    fn repeat_response(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        caller: Caller,
        group: GroupOrdinal,
        retry_record: RetryRecord<'_>,
        select: Select<'_>,
    ) -> Result<Option<Outcome>, Refusal> {
        let attributes = match retry_record.returned() {
            Returned::Nothing => None,
            Returned::Attributes(bytes) => Some(bytes.to_vec()),
            Returned::FromItem(digest) => {
                let key = self.key.as_bytes();
                self.old.clear();
                match groups.store.current_visible(group, key, &mut self.old) {
                    Current::Item { .. } if Digest::of(key, &self.old) == digest => {
                        select(ItemRef::trusted(&self.old))?
                    }
                    Current::Item { .. } | Current::Absent { .. } => return Ok(None),
                    Current::Wait(page) => return Ok(Some(Outcome::Fetch(page, None))),
                    Current::Damaged => return Err(Refusal::damaged()),
                }
            }
        };
        groups.context.metrics.retries_recognised.add(1);
        // The repeated response is valid even if the leader's lease has expired. It describes an applied entry, and
        // such an entry stays chosen whichever member leads.
        groups.has_checked_lease = false;
        let reply = WriteReply { attributes: attributes.as_deref() };
        requests.connections.answer(caller.consumed(retry_record.consumed()), &reply);
        requests.answered(caller);
        Ok(Some(Outcome::Done))
    }
}

fn respond_absent(requests: &mut Requests, caller: Caller, absent: Absent) -> Outcome {
    let header = Header {
        kind: Kind::WriteReply as u16,
        version: WriteReply::VERSION,
        correlation: caller.correlation,
    };
    let envelope = message::Envelope { absent: Some(absent), ..message::Envelope::EMPTY };
    requests
        .connections
        .reply_by(caller.conn, |out| frame::append_payload(out, header, &envelope, |_| {}));
    // This response tells the router that the leader has no record of the write. The router reacts by sending the write
    // again, so the metrics count the response as a redirect.
    requests.count_refusal(caller, ErrorCode::NotLeader);
    Outcome::Done
}
