//! Requests for a table's [settings](crate::table::TableSettings). The system group's leader answers them.

use rkyv::with::InlineAsBox;
use rkyv::{Archive, Serialize};

use super::CreateTableRequest;
use crate::admission::Quota;
use crate::item::{ItemRef, ValueRef};
use crate::table::from_json;

/// Read a table's record and settings. The reply is a [`SettingsReply`].
#[derive(Debug, Archive, Serialize)]
pub struct DescribeSettingsRequest<'a> {
    /// The table's name.
    #[rkyv(with = InlineAsBox)]
    pub name: &'a str,
}

/// Store a table's settings.
#[derive(Debug, Archive, Serialize)]
pub struct ConfigureTableRequest<'a> {
    /// Which table.
    pub table: ConfigureTarget<'a>,
    /// An item encoding made by [`TableSettings::add_to`](crate::table::TableSettings::add_to).
    #[rkyv(with = InlineAsBox)]
    pub settings: &'a [u8],
    /// The declared capacity also becomes the enforced one.
    pub enforce_capacity: bool,
}

/// The table of a [`ConfigureTableRequest`].
#[derive(Debug, Archive, Serialize)]
pub enum ConfigureTarget<'a> {
    /// A table that is created together with its settings. The reply is a [`TableReply`](super::TableReply).
    New(CreateTableRequest<'a>),
    /// The table with this id. The reply is a [`SettingsReply`], or
    /// [`ErrorCode::ConditionFailed`](super::ErrorCode::ConditionFailed) unless the new revision follows the stored one.
    Existing(u64),
    /// A replica of a [global table](crate::global). The settings are empty except for [`ReplicaAction::Remove`], and
    /// the reply is a [`SettingsReply`].
    Replica {
        /// What to do with it.
        action: ReplicaAction,
        /// Where it is.
        #[rkyv(with = InlineAsBox)]
        region: &'a str,
        /// The id of the table in this region.
        table: u64,
    },
}

/// See [`ConfigureTarget::Replica`]. Each may be repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize)]
pub enum ReplicaAction {
    /// Creates it, and fills it.
    Add,
    /// Drains it, and leaves it as a table that rejects writes. The settings are [`ReplicaAction::NEVER_GIVE_UP`],
    /// [`ReplicaAction::GIVE_UP`] or [`ReplicaAction::RELEASE`].
    Remove,
    /// Has its next verification begin now.
    Verify,
    /// Resynchronizes all replicas. The region is the one to [trust](crate::global::Missing), empty, or
    /// [`ReplicaAction::ANY_REGION`].
    Repair,
    /// Makes the definition here that of all replicas; the region is ignored.
    ShareDefinition,
}

impl ReplicaAction {
    /// The settings of a removal that waits for an unreachable region. Empty settings mean the same, but a node of 0.5.0
    /// gives the region up for them.
    pub const NEVER_GIVE_UP: &[u8] = b"wait";
    /// The settings of a removal that gives up an unreachable region after a bounded wait.
    pub const GIVE_UP: &[u8] = b"lost";
    /// The settings that let the table of a removed replica take writes again. The region is empty.
    pub const RELEASE: &[u8] = b"release";
    /// The region of a repair that restores every item that any replica has.
    pub const ANY_REGION: &str = "*";
}

/// A table's record and settings.
#[derive(Debug, Archive, Serialize)]
pub struct SettingsReply<'a> {
    /// One item encoding, from which [`TableRecord`](crate::table::TableRecord) and
    /// [`TableSettings`](crate::table::TableSettings) each read their attributes.
    #[rkyv(with = InlineAsBox)]
    pub table: &'a [u8],
}

impl SettingsReply<'_> {
    /// One more attribute of the item: the time by which the cluster expires data, in microseconds since 1970.
    pub const NOW: &'static str = "now_micros";

    /// Another one: the table's quota in JSON, if it has one.
    pub const QUOTA: &'static str = "quota";

    /// Reads [`SettingsReply::QUOTA`].
    #[must_use]
    pub fn quota(table: ItemRef<'_>) -> Option<Quota> {
        let ValueRef::S(json) = table.get(Self::QUOTA)? else { return None };
        from_json(json.as_bytes())
    }

    /// Reads [`SettingsReply::NOW`].
    #[must_use]
    pub fn now_micros(table: ItemRef<'_>) -> Option<u64> {
        let ValueRef::N(number) = table.get(Self::NOW)? else { return None };
        number.to_number().to_u64()
    }
}
