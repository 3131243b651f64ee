//! What a recovery tells the operator, before and afterwards.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use forebay_control::recover::{OpenTransaction, ReplicaId, Seal, Source};
use forebay_core::archive::retired_name;
use forebay_core::calendar::utc;
use forebay_core::ids::TableId;
use forebay_core::routing::KeyRange;
use forebay_core::table::TableStatus;
use forebay_core::transaction::HOME_TABLE;

use crate::origin::Origin;
use crate::quorums::{Quorum, is_new};
use crate::ranges::describe;
use crate::view::View;

/// A key range that has lost its quorum.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loss {
    /// Its table's id.
    pub table_id: TableId,
    /// Its table's name.
    pub table: String,
    /// Its keys.
    pub range: KeyRange,
    /// Its source, and until when that is complete.
    pub seal: Seal,
}

impl Loss {
    /// Whether the table is a user's, and not an index, a stream or another internal one.
    #[must_use]
    pub fn has_items(&self) -> bool {
        !is_internal(&self.table)
    }

    pub(crate) fn loses_all_items(&self) -> bool {
        self.has_items() && self.seal.source == Source::Empty
    }
}

pub(crate) fn is_internal(table: &str) -> bool {
    forebay_client::availability::is_internal_table(table)
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let source = match self.seal.source {
            Source::Replica => "continues from a surviving replica",
            Source::Archive => "is refilled from the archive",
            Source::Empty => "starts empty",
        };
        write!(f, "{}: {source}", describe(&self.range))?;
        let about = if self.seal.is_estimate { "about " } else { "" };
        match self.seal.complete_micros {
            _ if !self.has_items() => Ok(()),
            _ if self.loses_all_items() => write!(f, "; all its items are lost"),
            Some(micros) => {
                write!(f, "; writes after {about}{} may be lost", utc(micros / 1_000_000))
            }
            None => write!(f, "; its last writes may be lost, and it is unknown since when"),
        }
    }
}

/// A transaction's start, in microseconds since 1970, and the id of its attempt.
pub type Transaction = (u64, u64);

/// A plan, or what was done.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The source of the system group, if that has lost its quorum.
    pub system: Option<Source>,
    /// By table and key.
    pub losses: Vec<Loss>,
    /// The transactions that the loss has interrupted, each with the tables and encoded keys of its surviving locks.
    pub transactions: BTreeMap<Transaction, BTreeSet<(String, Vec<u8>)>>,
    /// What else the operator has to know or do.
    pub warnings: BTreeSet<String>,
}

impl Report {
    /// Whether every group has a quorum.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.system.is_none() && self.losses.is_empty()
    }

    /// What needs [`Request::may_start_empty`](crate::Request::may_start_empty).
    #[must_use]
    pub fn emptied(&self) -> BTreeSet<&str> {
        let tables = self.losses.iter().filter(|it| it.loses_all_items()).map(|it| &it.table[..]);
        tables.chain((self.system == Some(Source::Empty)).then_some("the system group")).collect()
    }

    pub(crate) fn add_system(&mut self, view: &View, survivor: Option<ReplicaId>, has_donor: bool) {
        let has_survivor =
            has_donor || survivor.and_then(|it| view.replica(it)).is_some_and(|it| !is_new(it));
        self.system = Some(if has_survivor { Source::Replica } else { Source::Empty });
        let always = "The last changes of tables, access keys, policies and regions may be lost, and a table that was just \
                      deleted may return. Revocations that `revoke` has confirmed stay. Check `forebay admin keys list`.";
        let emptied = "The region's name and its pairings with other regions are lost. So are the access keys, unless an encrypted archive \
                       has them.";
        self.warnings.extend(view.warnings.iter().cloned().chain([always.to_owned()]));
        let copied = "The newest replica of the system group cannot vote, so a new group gets its tables, access keys, \
                      rights and regions. Drains, maintenance and the audit records that no archive has are lost.";
        self.warnings.extend(has_donor.then(|| copied.to_owned()));
        self.warnings.extend((!has_survivor).then(|| emptied.to_owned()));
    }

    /// Adds what waits for lost ranges: transactions in other partitions, and deletions.
    pub(crate) fn add_waiting(&mut self, view: &View) {
        for replica in
            view.groups.values().flat_map(|it| &it.replicas).filter(|_| !view.lost.is_empty())
        {
            if let Some(table) = view.catalog.tables.get(&replica.table) {
                self.add_transactions(&table.record.name, &replica.transactions);
            }
        }
        for group in view.groups.values().filter(|it| it.quorum == Quorum::Lost) {
            let id = group.newest().table;
            if let Some(table) =
                view.catalog.tables.get(&id).filter(|it| it.record.status == TableStatus::Deleting)
            {
                let (name, retired) = (&table.record.name, retired_name(id.0));
                self.warnings.insert(format!("The deleted table {name} is not recovered. If its deletion does not end, delete the table {retired}."));
            }
        }
    }

    /// Adds a loss, in place of an earlier attempt's.
    pub(crate) fn add_range(&mut self, view: &View, loss: &Loss, origin: &Origin) {
        origin
            .survivor
            .iter()
            .for_each(|it| self.add_transactions(&loss.table, &it.1.transactions));
        let table = &view.catalog.tables[&loss.table_id];
        let derived = table.settings.derived.as_ref();
        let base =
            derived.and_then(|it| view.catalog.tables.get(&TableId(it.table))).unwrap_or(table);
        let (name, features) = (&base.record.name, &base.settings.feature_state);
        let [is_index, is_stream] =
            [true, false].map(|it| derived.is_some_and(|of| of.index.is_some() == it));
        let warnings = [
view.replicas_in(loss.table_id, &loss.range).iter().any(|it| it.0.is_corrupt && loss.has_items()).then(|| format!("A corrupt replica of table {name} is discarded. To save its readable items, first run \
                     `forebay recover` on a copy of its node's data; `forebay admin groups` shows the node.")),
            (features.stream().is_some() && !is_index && !is_internal(name)).then(|| {
                format!("Table {name} gets a new stream. Its consumers must read the table again.")
            }),
            (!features.indexes.is_empty() && !is_stream && !is_internal(name)).then(|| {
                match derived.and_then(|it| it.index.as_ref()).filter(|_| loss.seal.source == Source::Empty) {
Some(index) => format!("Index {} of table {name} serves no reads until it is rebuilt.", index.name),
None => format!("Indexes of table {name} may differ from it until they are rebuilt."),
}
            }),
            base.settings.is_restoring().then(|| {
                format!("Table {name} was being restored or imported. Delete it, and start again.")
            }),
            loss.has_items().then(|| {
                "A completed transaction is torn if one of its writes is lost.".to_owned()
            }),
            (loss.table == HOME_TABLE).then(|| {
                "A retry of one of the last transactions may be applied a second time.".to_owned()
            }),
        ];
        self.warnings.extend(warnings.into_iter().flatten());
        let loss = loss.clone();
        let key = |it: &Loss| (!it.has_items(), it.table.clone(), it.range.first().clone());
        match self.losses.binary_search_by_key(&key(&loss), key) {
            Ok(at) => self.losses[at] = loss,
            Err(at) => self.losses.insert(at, loss),
        }
    }

    fn add_transactions(&mut self, table: &str, all: &[OpenTransaction]) {
        for open in all {
            let keys = open.keys.iter().map(|key| (table.to_owned(), key.0.clone()));
            self.transactions.entry((open.start_micros, open.id)).or_default().extend(keys);
        }
    }
}

/// A recovery's progress.
#[derive(Clone, Copy, Debug)]
pub enum Event<'a> {
    /// A step begins.
    Step(&'a str),
    /// The system group has no survivor that can vote, so a new one takes its id.
    RecreatingSystem,
    /// One of the report's warnings about the system group.
    Warning(&'a str),
    /// The report has the transactions that wait for lost ranges. They end after the first release.
    Interrupted(&'a Report),
    /// So many items are in the range's new group.
    Filled(&'a Loss, u64),
    /// The range is about to serve again. A later run does not report it any more.
    Releasing(&'a Loss),
}
