//! The paths of an archive's objects. Objects never change, and several clusters may share an archive.
//!
//! | path below `CLUSTER/` | contents | written by |
//! |---|---|---|
//! | `tables/TABLE/definitions/NAME` | name, schema, hash seed, settings, deletion; the newest counts | pump, maintenance |
//! | `tables/TABLE/log/HOUR/NAME` | a segment: records, none later than the time in its name | pump |
//! | `tables/TABLE/outlines/HOUR/NAME` | what the index needs of a large segment. Since cluster version 15 | pump |
//! | `tables/TABLE/indexes/NAME` | a summary of the segments so far; the newest counts | maintenance |
//! | `tables/TABLE/snapshots/NAME` | the manifest of the table at the time in its name | verification |
//! | `tables/TABLE/chunks/NAME/NUMBER` | that snapshot's items | verification |
//! | `tables/TABLE/chunks/NAME/ranges`, `…/RANGE/list`, `…/RANGE/NUMBER` | the same for a large table: its key ranges, and each one's chunks. Since cluster version 15 | verification |
//! | `tables/TABLE/chunks/NAME/abandoned` | empty; these ranges must not be published | verification |
//! | `tables/TABLE/verifications/NAME` | a verification's result; the newest counts | verification |
//! | `tables/TABLE/findings/KEY` | a mismatch, lost records, or a corrupt snapshot | verification |
//! | `tables/TABLE/expired/NAME` | nothing before the time in its name is kept; it may hold when the snapshot of that time was read | retention |
//! | `tables/TABLE/skipped/FROM-UNTIL` | a wrong clock made the timestamps skip or repeat these times | maintenance, pump |
//! | `tables/TABLE/recoveries/NAME` | a key range whose earlier runs do not count from the time in the name on, or whose recovery is pending. Since cluster version 16 | `admin recover` |
//! | `heartbeats/NAME` | a [`Heartbeat`](crate::Heartbeat): idle partitions, none vouched for beyond the time in its name. Since cluster version 14 | pump |
//! | `tables/TABLE/heartbeats/NAME` | the table's part of a deleted heartbeat, if nothing replaces it | maintenance |
//! | `claims/NUMBER-TOKEN-TIME` | empty; shows which history writes to the folder. Since cluster version 13 | every writer |
//! | `table-lists/NAME` | the cluster's tables; the newest counts. In place of a time, the name has twice a claim's number, plus one if the list is outdated. Since cluster version 13 | every writer |
//! | `access-list/NAME` | all access keys with the policies, roles and issuers, always encrypted, and named like the next. Since cluster version 17 |
//! | `access-keys/NAME` | the access keys of an archive without an access list, always encrypted; the newest counts. In place of a time, the name has their revision. Since cluster version 13 | maintenance |
//! | `rights/NAME` | the restricted and revoked certificates, named likewise. Since cluster version 13 | the system group's leader |
//! | `audit/changes/NAME`, `audit/refusals/NAME` | a JSON array of audit records. In place of a time, the name has the last one's sequence number. Since cluster version 13 | the system group's leader |
//! | `requests/KEY` | asks the pumps for a new base or a temporary run, or a node for a verification | maintenance, verification, backups |
//! | `backups/ID.begun`, `backups/ID.complete` | a backup's definition and manifest | backups |
//! | `backup-chunks/ID/NAME/NUMBER` | its items; a large table's are in ranges, as above | backups |
//! | `backups/ID.pinned`, `backup-chunks/ID/recipe-TIME` | the backup is restorable from the table's own objects; from which. Since cluster version 15, like the next two | backups |
//! | `backup-runs/ID.begun`, `….ended`, `….expired` | a run of a backup plan, with the id of each table's backup; the intent to delete it. Since cluster version 18 | plans |
//! | `catalog/HASH.ID.TABLE`, `….BYTES` | empty; the backup is of this table, whose name has this hash; it is complete, with this size. Release 0.3.0 ignores it, like the next two | backups, maintenance |
//! | `catalog/whole` | every backup has an entry, except those that this object lists. Since cluster version 16 | maintenance |
//! | `table-names/TABLE.HASH` | empty; the table's name has this hash | maintenance |
//! | `deletions/ID` | the intent to delete that backup, until its objects are gone. Release 0.3.0 ignores it | backups |
//! | `pins/TABLE-TIME-OWNER` | the table's objects from that time on must stay, also in adopted folders; it holds its own time | backups, jobs |
//! | `work/OWNER/…` | a large job's tasks, their results, and the regrouped log, until it ends | jobs |
//! | `exports/ID.begun`, `exports/ID.ended` | an export's request and outcome; `imports/` likewise. Since cluster version 13 | transfers |
//! | `rollbacks/ID.begun`, `rollbacks/ID.ended` | a rollback's request, mark and outcome. Since cluster version 18 | rollbacks |
//! | `export-steps/ID/STEP` | what it need not repeat; `import-steps/` likewise | transfers |
//!
//! `CLUSTER` and `TABLE` are ids in hexadecimal. `NAME` is a time in microseconds and a random number, so names are
//! unique and sort by time. `HOUR` counts hours since 1970, so a reader lists only the hours that it needs.

use std::fmt;

use forebay_core::digest::Digest;
pub use forebay_core::identity::ClusterId;
use serde::{Deserialize, Serialize};

pub(crate) const HOUR_MICROS: u64 = 3_600_000_000;

/// Stands for a table's name in paths, which are not encrypted.
pub(crate) fn name_hash(name: &str) -> String {
    format!("{:016x}", Digest::of(name.as_bytes(), &[]).0 as u64)
}

/// Identifies a table in an archive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TableKey {
    /// Its cluster.
    pub cluster: ClusterId,
    /// Its id in that cluster.
    pub id: u64,
}

/// The folders of a table.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Folder {
    Definitions,
    Log,
    Outlines,
    Indexes,
    Snapshots,
    Chunks,
    Verifications,
    Findings,
    Expired,
    Skipped,
    Recoveries,
    Heartbeats,
}

impl TableKey {
    pub(crate) fn folder(self, folder: Folder) -> String {
        let folder = match folder {
            Folder::Definitions => "definitions",
            Folder::Log => "log",
            Folder::Outlines => "outlines",
            Folder::Indexes => "indexes",
            Folder::Snapshots => "snapshots",
            Folder::Chunks => "chunks",
            Folder::Verifications => "verifications",
            Folder::Findings => "findings",
            Folder::Expired => "expired",
            Folder::Skipped => "skipped",
            Folder::Recoveries => "recoveries",
            Folder::Heartbeats => "heartbeats",
        };
        format!("{}/tables/{:016x}/{folder}", self.cluster, self.id)
    }

    pub(crate) fn path(self, folder: Folder, name: impl fmt::Display) -> String {
        format!("{}/{name}", self.folder(folder))
    }

    pub(crate) fn hour(self, hour: u64) -> String {
        self.path(Folder::Log, format_args!("{hour:07}"))
    }

    /// The path of a segment or an outline.
    pub(crate) fn hourly(self, folder: Folder, name: Name) -> String {
        self.path(folder, format_args!("{:07}/{name}", name.micros / HOUR_MICROS))
    }

    /// The path of one of its segments.
    pub fn segment(self, name: Name) -> String {
        self.hourly(Folder::Log, name)
    }
}

/// A unique name that sorts by time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Name {
    pub(crate) micros: u64,
    pub(crate) random: u64,
}

impl Name {
    pub(crate) fn parse(text: &str) -> Option<Name> {
        let (micros, random) = text.split_once('-')?;
        let name =
            Name { micros: micros.parse().ok()?, random: u64::from_str_radix(random, 16).ok()? };
        (name.to_string() == text).then_some(name)
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:017}-{:016x}", self.micros, self.random)
    }
}
