//! Reports the capacity that a request consumed, like DynamoDB's ReturnConsumedCapacity.
//!
//! ```text
//!   version 1, 2   request ──► reply
//!   version 3, 4   request ──► reply │ half units, u64, little-endian
//!   version 7      write   ──► reply │ index units, JSON │ their bytes, u32 │ half units
//! ```
//!
//! A request asks for it by adding two to its message version; its layout stays the same. The
//! reply's version is raised in the same way, and the consumed read or write capacity follows its
//! archive. Error replies report no consumed capacity.
//!
//! A Put, Delete or Update of version 7 also asks for its [`IndexUnits`]. If there are none, the reply has version 3.
//! So does a step of a transaction. Its reply has the JSON of [`StepIndexUnits`] and no half units, or else version 1.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{BUDGET_REPLY_VERSION, BUDGET_VERSION_OFFSET, EVENTUAL_VERSION, Kind};
use crate::admission::Units;
use crate::changes::BaseConfig;
use crate::item::ItemRef;
use crate::table::{from_json, to_json};

/// What is added to a layout's version where the answer says what was consumed.
const SAYS_CONSUMED: u16 = 2;
/// The version that reports the units of indexes. Every node of a cluster that has an index supports it, but for transactions only one that
/// knows cluster version 13.
pub const INDEX_UNITS_VERSION: u16 = 7;

/// What a write cost one index.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IndexUnits {
    /// The index's.
    pub name: String,
    /// See [`Index::is_local`](crate::table::Index::is_local).
    pub is_local: bool,
    /// Half units.
    pub halves: u64,
    /// What a vector index reports instead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vector_bytes: Option<u64>,
}

/// The [`IndexUnits`] of a transaction's actions, each with its position.
pub type StepIndexUnits = Vec<(u8, Vec<IndexUnits>)>;

impl IndexUnits {
    /// One for each index that replacing the item `old` by `new` changes.
    #[must_use]
    pub fn of_write(base: &BaseConfig, old: Option<&[u8]>, new: Option<&[u8]>) -> Vec<IndexUnits> {
        let (old, new) = (old.map(ItemRef::trusted), new.map(ItemRef::trusted));
        let changed = base.indexes.iter().map(|target| &target.index).filter_map(|index| {
            let (halves, vector_bytes) = match index.is_vector() {
                true => (0, Some(index.vector_write_bytes(&base.schema, old, new))),
                false => (index.write_units(&base.schema, old, new).halves, None),
            };
            let is_local = index.is_local;
            (vector_bytes.unwrap_or(halves) > 0).then(|| IndexUnits {
                name: index.name.clone(),
                is_local,
                halves,
                vector_bytes,
            })
        });
        changed.collect()
    }

    /// What follows the archive in a reply of [`INDEX_UNITS_VERSION`].
    #[must_use]
    pub fn trailer(indexes: &[impl Serialize], table: Units) -> Vec<u8> {
        let json = to_json(&indexes);
        [json.as_bytes(), &(json.len() as u32).to_le_bytes(), &consumed_bytes(table)].concat()
    }

    /// Those in a reply of any version; None if it is malformed.
    #[must_use]
    pub fn in_reply<T: DeserializeOwned>(version: u16, payload: &[u8]) -> Option<Vec<T>> {
        match version {
            INDEX_UNITS_VERSION => from_json(split_json(payload.split_last_chunk::<8>()?.0)?.1),
            _ => Some(Vec::new()),
        }
    }
}

fn split_json(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (rest, length) = bytes.split_last_chunk()?;
    Some(rest.split_at(rest.len().checked_sub(u32::from_le_bytes(*length) as usize)?))
}

/// The versions of a kind that this program reads.
#[must_use]
pub fn versions_of(kind: Kind) -> &'static [u16] {
    match kind {
        Kind::Query | Kind::Scan => &[1, EVENTUAL_VERSION, 3, 4, 5, 6],
        Kind::PageReply => &[1, EVENTUAL_VERSION, 3, 4, BUDGET_REPLY_VERSION],
        Kind::Get | Kind::BatchGet | Kind::GetReply | Kind::BatchGetReply => {
            &[1, EVENTUAL_VERSION, 3, 4]
        }
        Kind::Put | Kind::Delete | Kind::Update | Kind::WriteReply => &[1, 3, INDEX_UNITS_VERSION],
        Kind::BatchWrite | Kind::BatchWriteReply => &[1, 3],
        Kind::Transact | Kind::TransactReply => &[1, INDEX_UNITS_VERSION],
        _ => &[1],
    }
}

/// The version by which a message of this layout asks what was consumed, or says it; None if nothing ever is.
#[must_use]
pub fn asking_version(kind: Kind, layout: u16) -> Option<u16> {
    let asking = layout + SAYS_CONSUMED;
    versions_of(kind).contains(&asking).then_some(asking)
}

/// The layout of a message of this version, and whether the answer says what was consumed.
#[inline]
#[must_use]
pub fn layout_of(version: u16) -> (u16, bool) {
    match version {
        ..=SAYS_CONSUMED => (version, false),
        INDEX_UNITS_VERSION => (1, true),
        _ if has_budget(version) => (version - BUDGET_VERSION_OFFSET, false),
        _ => (version - SAYS_CONSUMED, true),
    }
}

/// Whether a request of this version begins with a [`PageBudget`](super::PageBudget).
#[inline]
#[must_use]
pub fn has_budget(version: u16) -> bool {
    matches!(version, 5 | 6)
}

/// What stands behind a reply's archive.
#[must_use]
pub fn consumed_bytes(consumed: Units) -> [u8; 8] {
    consumed.halves.to_le_bytes()
}

/// A reply's archive, and what was consumed if its version says that; None if the bytes are too few.
#[must_use]
pub fn split_consumed(version: u16, payload: &[u8]) -> Option<(&[u8], Option<Units>)> {
    if !layout_of(version).1 {
        return Some((payload, None));
    }
    let (archive, halves) = payload.split_last_chunk()?;
    let archive = if version == INDEX_UNITS_VERSION { split_json(archive)?.0 } else { archive };
    Some((archive, Some(Units { halves: u64::from_le_bytes(*halves) })))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_names_a_layout_and_whether_the_answer_says_what_was_consumed() {
        for kind in Kind::ALL {
            let versions = versions_of(kind);
            for version in versions.iter().filter(|it| **it != INDEX_UNITS_VERSION) {
                let (layout, says) = layout_of(*version);
                assert_eq!(says.then_some(*version), asking_version(kind, layout).filter(|_| says));
                assert!(versions.contains(&layout), "{kind:?} {version}");
            }
            let is_about_data =
                versions.len() > 1 && !matches!(kind, Kind::Transact | Kind::TransactReply);
            assert_eq!(asking_version(kind, 1).is_some(), is_about_data, "{kind:?}");
        }
        assert_eq!(asking_version(Kind::Put, EVENTUAL_VERSION), None);
    }

    #[test]
    fn what_was_consumed_stands_behind_the_archive() {
        let reply = [&[7, 8][..], &consumed_bytes(Units { halves: 0x0102 })].concat();
        assert_eq!(reply, [7, 8, 2, 1, 0, 0, 0, 0, 0, 0]);
        let found = split_consumed(3, &reply);
        assert_eq!(found, Some((&[7, 8][..], Some(Units { halves: 0x0102 }))));
        assert_eq!(split_consumed(1, &reply), Some((&reply[..], None)));
        assert_eq!(split_consumed(4, &reply[..7]), None);
    }

    #[test]
    fn index_units_lie_between_the_archive_and_the_tables_units() {
        let indexes = vec![IndexUnits {
            name: "i".to_owned(),
            is_local: true,
            halves: 4,
            vector_bytes: None,
        }];
        let reply = [&b"ar"[..], &IndexUnits::trailer(&indexes, Units { halves: 2 })].concat();
        let json = br#"[{"name":"i","is_local":true,"halves":4}]"#;
        assert_eq!(reply, [b"ar", &json[..], &[41, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0]].concat());
        assert_eq!(split_consumed(7, &reply), Some((&b"ar"[..], Some(Units { halves: 2 }))));
        assert_eq!(IndexUnits::in_reply(7, &reply), Some(indexes));
        assert_eq!(IndexUnits::in_reply::<IndexUnits>(3, &reply), Some(Vec::new()));
        for start in 3..=reply.len() {
            assert_eq!(split_consumed(7, &reply[start..]), None);
            assert_eq!(IndexUnits::in_reply::<IndexUnits>(7, &reply[start..]), None);
        }
    }
}
