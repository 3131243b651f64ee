//! Compares two replicas of a global table while both change.
//!
//! Both have every value that was written up to the watermark. A key that has a later value on either side proves
//! nothing, and counts as pending. One sum crosses the link for an equal slice, and keys and hashes for any other.

use std::collections::BTreeMap;

use forebay_core::changes::check::Order;
use forebay_core::digest::Digest;
use forebay_core::global::{Members, Versioned};
use forebay_core::key::{KEY_HEADER_BYTES, hash_hint};
use forebay_core::message::GlobalRequest;
use forebay_core::planted::{self, Bug};

use super::{Remotes, global};
use crate::runtime::ClusterError;
use crate::runtime::client::{Client, Result, Walk};
use crate::runtime::scheduler::{bytes_of, hashes};
use crate::verification::ranges::{Comparer, Range};

/// Differences that one verification logs for a partition.
const LOGGED_MAX: u64 = 10;
/// No key has this length field.
const AFTER_ALL_KEYS: [u8; KEY_HEADER_BYTES] = [u8::MAX; KEY_HEADER_BYTES];

/// One replica, as far as it was read.
pub(super) struct Side<'a> {
    client: &'a Client,
    table: u64,
    walk: Option<Walk>,
    /// Of the last slice: the key before which it ended, the values that were not compared yet, and its partition's floor.
    reached: Vec<u8>,
    values: BTreeMap<Vec<u8>, Vec<u8>>,
    pub(super) floor_micros: u64,
    /// That partition may have items whose deletes it has lost.
    pub(super) prunes: bool,
    /// What the shard read for that slice.
    bytes: u64,
}

impl<'a> Side<'a> {
    /// It reads the keys after `after`.
    pub(super) fn new(client: &'a Client, table: u64, after: &[u8]) -> Side<'a> {
        let (reached, values) = Default::default();
        Side {
            client,
            table,
            walk: Some(Walk::after(after)),
            reached,
            values,
            floor_micros: 0,
            prunes: false,
            bytes: 0,
        }
    }

    /// Orders the sides by how far they are.
    pub(super) fn progress(&self) -> (bool, &[u8]) {
        (self.walk.is_none(), &self.reached)
    }

    /// Takes the values that were read, up to a key or all.
    pub(super) fn take_before(&mut self, end: Option<&[u8]>) -> BTreeMap<Vec<u8>, Vec<u8>> {
        let later = end.map(|key| self.values.split_off(key)).unwrap_or_default();
        std::mem::replace(&mut self.values, later)
    }

    /// Reads the next slice, if there is one.
    pub(super) async fn read(&mut self, members: &Members) -> Result<()> {
        let Some(walk) = self.walk.take() else { return Ok(()) };
        let (reply, partition);
        (reply, partition, self.walk) = self
            .client
            .walk(self.table, walk, |after| global(GlobalRequest::Hashes { after }))
            .await?;
        let regions =
            partition.regions().filter(|it| it.members == *members).ok_or(ClusterError::Stale)?;
        (self.floor_micros, self.prunes) =
            (regions.floor_micros, regions.resync.is_some_and(|it| it.prunes));
        self.bytes = reply.count.max(bytes_of(&reply.rows));
        // Not its last row: the absence of the keys after that is known only as of this watermark.
        self.reached = self.walk.as_ref().map(Walk::first_unread).unwrap_or_default();
        self.values.extend(reply.rows);
        Ok(())
    }
}

impl Comparer for Remotes {
    const IS_REGION: bool = true;

    async fn compare(
        &self,
        range: &mut Range<'_>,
        order: &Order,
        from: &[u8],
    ) -> Result<Option<Vec<u8>>> {
        let Order {
            table_name: table, target_name: region, up_to_micros: watermark_micros, ..
        } = order;
        let (client, partition) = (range.client, range.partition);
        let remote = self.get(client, region)?;
        let mut sides =
            [(client, order.table), (&*remote, order.pass.target)].map(|(client, table)| Side {
                walk: Some(Walk::starting_at(from)),
                ..Side::new(client, table, &[])
            });
        // The last response has the current members, so a step that fails after a change succeeds next time.
        let route = client.known(order.table, from);
        // The watermark holds for the members of its copy only.
        let regions = route
            .as_deref()
            .into_iter()
            .chain([partition])
            .filter_map(|it| it.regions())
            .find(|it| it.copy == order.pass.revision);
        let members = &regions.ok_or(ClusterError::Stale)?.members;
        sides[0].read(members).await?;
        range.job.charge(sides[0].bytes);
        let unread = sides[0].walk.as_ref().map(Walk::first_unread);
        let last = unread.clone().unwrap_or_else(|| AFTER_ALL_KEYS.to_vec());
        let sum = sides[0].values.iter().map(|(key, hashed)| Digest::of(key, hashed)).sum();
        if self.sums((&remote, order.pass.target), from, &[last]).await? == Some(vec![sum]) {
            return Ok(unread);
        }
        sides[1].read(members).await?;
        let (is_end, reached) = sides[0].progress().min(sides[1].progress());
        let unread = (!is_end).then(|| reached.to_vec());
        let [own, its] = sides.each_mut().map(|side| side.take_before(unread.as_deref()));

        let (mut pending_keys, mut differing) = (0, Vec::new());
        for key in own.keys().chain(its.keys().filter(|key| !own.contains_key(*key))) {
            let values = [own.get(key), its.get(key)].map(|it| it.map(|it| Versioned::of(it)));
            let items = values.map(|it| it.filter(|it| it.item().is_some()));
            if items[0] == items[1] || !range.reaches(key) {
                continue;
            }
            let is_late = values.iter().flatten().any(|it| it.written_micros() > *watermark_micros);
            if is_late && !planted::has(Bug::VerifyPastWatermark) {
                pending_keys += 1;
                continue;
            }
            // A later delete may have come and been purged between the two reads.
            if sides.iter().any(|side| side.floor_micros > *watermark_micros) {
                return Err(ClusterError::Stale);
            }
            differing.push(key);
        }

        let (findings, (first, last)) =
            (&mut range.findings, hashes(&partition.first, partition.end.as_deref()));
        findings.pending_keys += pending_keys;
        for key in differing {
            findings.differences += 1;
            if findings.differences <= LOGGED_MAX {
                // The log and the table's description reach those who may not read the key.
                let hash = hash_hint(key);
                let words = format!(
                    "a key with the hash {hash:016x}, in the range {first:016x} to {last:016x}"
                );
                tracing::error!(
                    "{table} differs from its replica in {region}: {words}; run `forebay replicas repair {table}`"
                );
                findings.first_difference.get_or_insert(words);
            }
        }
        Ok(unread)
    }
}
