//! Compares two replicas of a global table while both change.
//!
//! Both have every value that was written up to the watermark. A key that has a later value on either side proves
//! nothing, and counts as pending. Only hashes cross the link.

use std::collections::BTreeMap;

use forebay_archive::Throttle;
use forebay_core::changes::Lag;
use forebay_core::global::{Coverage, Members, Versioned};
use forebay_core::message::GlobalRequest;
use forebay_core::planted::{self, Flaw};

use super::global;
use crate::runtime::ClusterError;
use crate::runtime::client::{Client, Result, Walk};

/// What the throttle counts for a slice, whose items' size the hashes do not show.
const SLICE_BYTES: u64 = 256 << 10;

/// A key whose items differ, and the range of its partition.
pub(super) struct Difference {
    pub(super) key: Vec<u8>,
    pub(super) range: (Vec<u8>, Option<Vec<u8>>),
}

/// One replica, as far as it was read.
pub(super) struct Side<'a> {
    client: &'a Client,
    table: u64,
    walk: Option<Walk>,
    /// Of the last slice: the key before which it ended, the values that were not compared yet, and its partition's range and floor.
    reached: Vec<u8>,
    values: BTreeMap<Vec<u8>, Vec<u8>>,
    range: (Vec<u8>, Option<Vec<u8>>),
    pub(super) floor_micros: u64,
    /// That partition may have items whose deletes it has lost.
    pub(super) prunes: bool,
    /// From before that slice was read.
    watermark_micros: u64,
    /// By group: what each partition had yet to send to its peers when it was last read.
    lags: BTreeMap<u64, BTreeMap<u64, Lag>>,
}

impl<'a> Side<'a> {
    /// It reads the keys after `after`.
    pub(super) fn new(client: &'a Client, table: u64, after: &[u8]) -> Side<'a> {
        let (reached, values, range) = Default::default();
        Side {
            client,
            table,
            walk: Some(Walk::after(after)),
            reached,
            values,
            range,
            floor_micros: 0,
            prunes: false,
            watermark_micros: 0,
            lags: BTreeMap::new(),
        }
    }

    fn backlog_bytes(&self, to: &Side<'_>) -> u64 {
        self.lags.values().filter_map(|it| it.get(&to.table)).map(|lag| lag.bytes).sum()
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
        self.range = (partition.first.clone(), partition.end.clone());
        // Not its last row: the absence of the keys after that is known only as of this watermark.
        self.reached = self.walk.as_ref().map(Walk::first_unread).unwrap_or_default();
        self.values.extend(reply.rows);
        self.lags.extend(partition.status.as_ref().map(|it| (partition.group, it.peers.clone())));
        Ok(())
    }
}

/// Reports the differences. The first side is this region's. `watermark` is the latest one for these members.
pub(super) async fn compare(
    mut sides: [Side<'_>; 2],
    members: &Members,
    watermark: impl Fn() -> Option<u64>,
    throttle: &Throttle,
    mut report: impl FnMut(Difference),
) -> Result<Coverage> {
    let mut coverage = Coverage { up_to_micros: u64::MAX, ..Coverage::default() };
    loop {
        let behind = &mut sides[usize::from(sides[1].progress() < sides[0].progress())];
        if behind.walk.is_none() {
            let [own, its] = &sides;
            return Ok(Coverage {
                backlog_bytes: own.backlog_bytes(its) + its.backlog_bytes(own),
                ..coverage
            });
        }
        behind.watermark_micros = watermark().ok_or(ClusterError::Stale)?;
        behind.read(members).await?;
        coverage.up_to_micros = coverage.up_to_micros.min(behind.watermark_micros);
        throttle.pay(&*behind.client.runtime, SLICE_BYTES).await;

        let (is_end, reached) = sides[0].progress().min(sides[1].progress());
        let unread = (!is_end).then(|| reached.to_vec());
        let [own, its] = sides.each_mut().map(|side| side.take_before(unread.as_deref()));
        let watermark_micros = sides[0].watermark_micros.min(sides[1].watermark_micros);

        for key in own.keys().chain(its.keys().filter(|key| !own.contains_key(*key))) {
            let values = [own.get(key), its.get(key)].map(|it| it.map(|it| Versioned::of(it)));
            let items = values.map(|it| it.filter(|it| it.item().is_some()));
            if items[0] == items[1] {
                continue;
            }
            let is_late = values.iter().flatten().any(|it| it.written_micros() > watermark_micros);
            if is_late && !planted::has(Flaw::VerifyPastWatermark) {
                coverage.pending_keys += 1;
                continue;
            }
            // A later delete may have come and been purged between the two reads.
            if sides.iter().any(|side| side.floor_micros > watermark_micros) {
                return Err(ClusterError::Stale);
            }
            report(Difference { key: key.clone(), range: sides[0].range.clone() });
        }
    }
}
