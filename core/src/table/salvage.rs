//! Reconstructs the tables for `forebay recover`, which creates a new cluster from one node's
//! partitions.
//!
//! ```text
//!   the system group's list   T: p0 p1 p2            T: p0 p1 p2     each partition has this node as its only
//!   the node's partitions     T: p0    p2   U: p1 ─► U: –  p1        member; missing partitions start empty
//! ```
//!
//! The list may be older than a table, or missing, if the node had no member of the system group or
//! only a lagging one. The table is then reconstructed from its partitions. If two tables have the
//! same name, one is renamed, and neither is dropped.
//!
//! Partitions split, so records from different times can overlap. Partitions on the node take
//! precedence over those that are only listed, and newer ones over older ones. Each gets the part
//! of its range that is still free. Any range that remains starts as an empty partition.

use std::collections::BTreeSet;

use super::{Founder, PartitionDescription, TableDescription, TableStatus, validate_table_name};
use crate::ids::{GroupId, ShardId};
use crate::routing::{KeyRange, PartitionRecord, Separator};

/// What a partition's name gets when another table has it.
const RENAMED: &str = "-recovered";

/// A partition that the node has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalPartition {
    /// Its group.
    pub group: GroupId,
    /// On which shard.
    pub shard: ShardId,
    /// What the shard keeps with it: the table, and this partition among others, or the one that it left.
    pub table: TableDescription,
    /// Its keys and epoch, if it was ever divided: then the table does not say it.
    pub holds: Option<(KeyRange, u64)>,
}

/// A table as it is from now on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SalvagedTable {
    /// To be written down.
    pub description: TableDescription,
    /// The exact keys of its partitions, by their places.
    pub ranges: Vec<KeyRange>,
    /// The partitions that the node does not have, by their places: they begin empty.
    pub absent: Vec<usize>,
    /// Whether it was on the list.
    pub listed: bool,
}

impl SalvagedTable {
    /// A table that stays as it was listed.
    #[must_use]
    pub fn unchanged(description: TableDescription) -> SalvagedTable {
        let ranges = description.partitions.iter().map(range_of).collect();
        SalvagedTable { description, ranges, absent: Vec::new(), listed: true }
    }

    /// What is to be written down of the partitions.
    pub fn records(&self) -> impl Iterator<Item = PartitionRecord> + '_ {
        let partitions = self.description.partitions.iter().zip(&self.ranges);
        partitions.filter_map(|(partition, range)| {
            let record = partition.to_record(self.description.id)?;
            Some(PartitionRecord { range: range.clone(), ..record })
        })
    }
}

/// A partition, its keys, and whether the node has it.
struct Piece {
    range: KeyRange,
    partition: PartitionDescription,
    is_here: bool,
}

fn range_of(partition: &PartitionDescription) -> KeyRange {
    KeyRange::of_hashes(partition.hash_first, partition.hash_last)
}

/// Rebuilds all tables. `sole` is the only founder of a group on a shard; `draw` gives candidates for new ids.
pub fn salvage_tables(
    listed: Vec<TableDescription>,
    here: &[LocalPartition],
    sole: &dyn Fn(GroupId, ShardId) -> Founder,
    draw: &mut dyn FnMut() -> GroupId,
) -> Vec<SalvagedTable> {
    // An earlier recovery may have drawn the same ids.
    let taken = listed.iter().flat_map(|table| &table.partitions).map(|it| it.group);
    let taken = BTreeSet::from_iter(taken.chain(here.iter().map(|it| it.group)));
    let draw = &mut || loop {
        let group = draw();
        if !taken.contains(&group) {
            break group;
        }
    };
    let mut tables: Vec<(TableDescription, bool)> =
        listed.into_iter().map(|table| (table, true)).collect();
    for LocalPartition { table: found, .. } in here {
        if tables.iter().all(|(table, _)| table.id != found.id) {
            let mut table = found.clone();
            (table.partitions, table.status) = (Vec::new(), TableStatus::Active);
            while tables.iter().any(|(other, _)| other.name == table.name) {
                table.name = renamed(&table.name);
            }
            tables.push((table, false));
        }
    }
    let recover = |(mut description, listed): (TableDescription, bool)| {
        let pieces = assemble(&description, here, draw);
        let absent = pieces.iter().enumerate().filter(|(_, piece)| !piece.is_here);
        let absent = absent.map(|(index, _)| index).collect();
        let ranges = pieces.iter().map(|piece| piece.range.clone()).collect();
        let partition = |piece: Piece| {
            let (hash_first, hash_last) = piece.range.hashes();
            let PartitionDescription { group, shard, epoch, .. } = piece.partition;
            let mut founders = [None; super::FOUNDERS_MAX];
            founders[0] = Some(sole(group, shard));
            let members = None;
            PartitionDescription { group, shard, founders, members, hash_first, hash_last, epoch }
        };
        description.partitions = pieces.into_iter().map(partition).collect();
        SalvagedTable { description, ranges, absent, listed }
    };
    tables.into_iter().map(recover).collect()
}

/// The table's partitions that are here, those that are listed besides, and new ones in between.
fn assemble(
    table: &TableDescription,
    here: &[LocalPartition],
    draw: &mut dyn FnMut() -> GroupId,
) -> Vec<Piece> {
    let own = |here: &LocalPartition| {
        // The list may know of a split that this member has yet to hear of.
        let known = here.table.partitions.iter().chain(&table.partitions);
        let described = known.clone().find(|partition| partition.group == here.group);
        let (range, epoch) = match &here.holds {
            Some((range, epoch)) => (range.clone(), *epoch),
            None => described.map(|partition| (range_of(partition), partition.epoch))?,
        };
        // What began by a split is described by the one that it left.
        let LocalPartition { group, shard, .. } = *here;
        let partition = described.or_else(|| known.clone().next())?;
        let partition = PartitionDescription { group, shard, epoch, ..*partition };
        Some(Piece { range, partition, is_here: true })
    };
    let mut local = Vec::from_iter(here.iter().filter(|here| here.table.id == table.id));
    // The others come last: they have yet to split, or replace a lost partition and know only its hashes.
    local.sort_by_key(|here| std::cmp::Reverse(here.holds.as_ref().map(|(_, epoch)| *epoch)));
    let mut found: Vec<Piece> = local.into_iter().filter_map(own).collect();
    let is_absent = |partition: &&PartitionDescription| {
        found.iter().all(|piece| piece.partition.group != partition.group)
    };
    let mut absent: Vec<PartitionDescription> =
        table.partitions.iter().filter(is_absent).copied().collect();
    absent.sort_by_key(|partition| std::cmp::Reverse(partition.epoch));
    let listed = |partition| Piece { range: range_of(&partition), partition, is_here: false };
    found.extend(absent.into_iter().map(listed));

    let mut pieces: Vec<Piece> = Vec::with_capacity(found.len());
    for piece in found {
        if let Some(range) = uncovered(&piece.range, &pieces).into_iter().next() {
            place(&mut pieces, Piece { range, ..piece });
        }
    }
    for range in uncovered(&KeyRange::ALL, &pieces) {
        let after = pieces.partition_point(|piece| piece.range.first() < range.first());
        let Some(beside) = pieces.get(after).or(pieces.last()) else { break };
        let partition = PartitionDescription { group: draw(), epoch: 1, ..beside.partition };
        place(&mut pieces, Piece { range, partition, is_here: false });
    }
    pieces
}

fn place(pieces: &mut Vec<Piece>, piece: Piece) {
    let at = pieces.partition_point(|other| other.range.first() < piece.range.first());
    pieces.insert(at, piece);
}

/// What nobody has of a range; `pieces` are in order.
fn uncovered(range: &KeyRange, pieces: &[Piece]) -> Vec<KeyRange> {
    let mut left = Vec::new();
    let mut from: Option<Separator> = Some(range.first().clone());
    for Piece { range: taken, .. } in pieces {
        let Some(first) = &from else { break };
        if taken.end().is_some_and(|end| end <= first) {
            continue;
        }
        if range.end().is_some_and(|end| end <= taken.first()) {
            break;
        }
        left.extend(KeyRange::new(first.clone(), Some(taken.first().clone())));
        from = taken.end().cloned();
    }
    left.extend(from.and_then(|first| KeyRange::new(first, range.end().cloned())));
    left
}

/// Another name, valid like the old one.
fn renamed(name: &str) -> String {
    let kept = &name[..name.len().min(super::TABLE_NAME_BYTES_MAX - RENAMED.len())];
    let new = if kept.len() < name.len() {
        format!("{RENAMED}{kept}")
    } else {
        format!("{kept}{RENAMED}")
    };
    debug_assert!(validate_table_name(&new).is_ok());
    new
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::TableId;
    use crate::liveness::Peer;
    use crate::paxos::{Az, MemberId};
    use crate::table::{KeySchema, KeyType, split_evenly};

    fn table(id: u64, name: &str, groups: &[u64]) -> TableDescription {
        let ranges = split_evenly(groups.len() as u64);
        let partition =
            |(group, (hash_first, hash_last)): (&u64, (u64, u64))| PartitionDescription {
                group: GroupId(*group),
                shard: ShardId((*group % 2) as u16),
                founders: [1, 2, 3].map(|n| {
                    Some(Founder { id: MemberId(n), peer: Peer(n as u32 * 256), az: Az(n as u16) })
                }),
                members: None,
                hash_first,
                hash_last,
                epoch: 1,
            };
        TableDescription {
            id: TableId(id),
            name: name.to_owned(),
            schema: KeySchema::partition_only("id", KeyType::S),
            hash_seed: [id as u8; 16],
            partitions: groups.iter().zip(ranges).map(partition).collect(),
            status: TableStatus::Active,
            created_unix_millis: 1,
        }
    }

    fn here(group: u64, table: &TableDescription) -> LocalPartition {
        LocalPartition {
            group: GroupId(group),
            shard: ShardId((group % 2) as u16),
            table: table.clone(),
            holds: None,
        }
    }

    fn groups(table: &SalvagedTable) -> Vec<(u64, u64, u64)> {
        let partitions = table.description.partitions.iter();
        partitions.map(|p| (p.group.0, p.hash_first, p.hash_last)).collect()
    }

    fn recover(listed: &[TableDescription], here: &[LocalPartition]) -> Vec<SalvagedTable> {
        let sole = |group: GroupId, shard: ShardId| Founder {
            id: MemberId(1000 + group.0),
            peer: Peer(shard.0.into()),
            az: Az(4),
        };
        let mut next = 500;
        let mut draw = || {
            next += 1;
            GroupId(next)
        };
        let tables = salvage_tables(listed.to_vec(), here, &sole, &mut draw);
        for table in &tables {
            table.description.validate().unwrap();
            for partition in &table.description.partitions {
                let founders: Vec<Founder> = partition.founders().copied().collect();
                assert_eq!(founders, [sole(partition.group, partition.shard)]);
            }
        }
        tables
    }

    #[test]
    fn a_listed_table_stays_what_it_is_and_says_what_lacks() {
        let orders = table(1, "orders", &[10, 11, 12]);
        let tables =
            recover(std::slice::from_ref(&orders), &[here(10, &orders), here(12, &orders)]);
        assert_eq!((tables.len(), &tables[0].absent[..], tables[0].listed), (1, &[1][..], true));
        assert_eq!(groups(&tables[0]), groups(&SalvagedTable::unchanged(orders)));
    }

    /// The parent is group 10, its child group 77.
    #[test]
    fn both_halves_of_a_partition_have_their_places_whatever_is_listed_or_here() {
        let (middle, end) = (1 << 60, u64::MAX / 2);
        let orders = table(1, "orders", &[10, 11]);
        let mut newer = orders.clone();
        newer.partitions[0].hash_last = middle - 1;
        newer.partitions[0].epoch = 2;
        let child = PartitionDescription {
            group: GroupId(77),
            hash_first: middle,
            ..{ orders.partitions[0] }
        };
        newer.partitions.insert(1, PartitionDescription { epoch: 2, ..child });
        let half = |group, first, last| LocalPartition {
            holds: Some((KeyRange::of_hashes(first, last), 2)),
            ..here(group, &orders)
        };
        let (lower, upper) = (half(10, 0, middle - 1), half(77, middle, end));
        let (whole, other) = (here(10, &orders), here(11, &orders));
        let both = [(10, 0, middle - 1), (77, middle, end), (11, end + 1, u64::MAX)];
        for listed in [&[][..], std::slice::from_ref(&orders), std::slice::from_ref(&newer)] {
            let all = [lower.clone(), upper.clone(), other.clone()];
            let tables = recover(listed, &all);
            assert_eq!((groups(&tables[0]), &tables[0].absent[..]), (both.to_vec(), &[][..]));
            // A parent that has not heard of the split yet, beside a child that came here later.
            let tables = recover(listed, &[whole.clone(), upper.clone(), other.clone()]);
            assert_eq!((groups(&tables[0]), &tables[0].absent[..]), (both.to_vec(), &[][..]));
            // The child is elsewhere, and lost.
            let tables = recover(listed, &[lower.clone(), other.clone()]);
            assert_eq!((groups(&tables[0])[0], &tables[0].absent[..]), (both[0], &[1][..]));
            // The parent is.
            let tables = recover(listed, &[upper.clone(), other.clone()]);
            assert_eq!((groups(&tables[0])[1], &tables[0].absent[..]), (both[1], &[0][..]));
        }
        // It has all that there is left of the upper half, whatever the list says.
        let tables = recover(&[newer], &[whole, other]);
        assert_eq!(groups(&tables[0]), groups(&SalvagedTable::unchanged(orders)));
    }

    #[test]
    fn a_partition_key_that_was_divided_keeps_its_border() {
        let orders = table(1, "orders", &[10]);
        let mut key = crate::key::KeyBuf::new();
        key.set(&orders.hash_seed, b"customer", b"m").unwrap();
        key.advance_past_key();
        let cut = Separator::from_bytes(key.as_bytes()).unwrap();
        let ranges = [
            KeyRange::new(Separator::START, Some(cut.clone())).unwrap(),
            KeyRange::new(cut, None).unwrap(),
        ];
        let half = |(group, range): (u64, &KeyRange)| {
            let holds = Some((range.clone(), 2));
            LocalPartition { holds, ..here(group, &orders) }
        };
        let halves: Vec<_> = [10, 77].into_iter().zip(&ranges).map(half).collect();
        let draw = &mut || unreachable!("nothing lacks");
        let sole = |_, _| Founder { id: MemberId(1), peer: Peer(0), az: Az(0) };
        let tables = salvage_tables(vec![orders], &halves, &sole, draw);
        let written: Vec<KeyRange> = tables[0].records().map(|record| record.range).collect();
        assert_eq!(written, ranges);
    }

    #[test]
    fn a_table_that_is_on_no_list_is_put_together_from_its_partitions() {
        for kept in [&[10, 11, 12, 13][..], &[11], &[10, 12], &[13]] {
            let orders = table(1, "orders", &[10, 11, 12, 13]);
            let found: Vec<_> = kept.iter().map(|group| here(*group, &orders)).collect();
            let tables = recover(&[], &found);
            assert_eq!((tables.len(), tables[0].listed), (1, false));
            let partitions = &tables[0].description.partitions;
            for group in kept {
                let old = orders.partitions.iter().find(|p| p.group.0 == *group).unwrap();
                let new = partitions.iter().find(|p| p.group.0 == *group).unwrap();
                assert_eq!((old.hash_first, old.hash_last), (new.hash_first, new.hash_last));
            }
            assert_eq!(partitions.len() - tables[0].absent.len(), kept.len());
        }
    }

    #[test]
    fn a_second_recovery_gives_no_partition_an_id_that_the_first_has_drawn() {
        let first = recover(&[], &[here(10, &table(1, "orders", &[10, 11]))]).remove(0);
        let drawn = groups(&first)[1].0;
        let second = recover(&[], &[here(drawn, &first.description)]).remove(0);
        assert_eq!(Vec::from_iter(groups(&second).iter().map(|it| it.0)), [drawn + 1, drawn]);
    }

    #[test]
    fn two_tables_of_one_name_both_stay() {
        let (old, new) = (table(1, "orders", &[10]), table(2, "orders", &[20]));
        let tables = recover(std::slice::from_ref(&new), &[here(10, &old), here(20, &new)]);
        let names: Vec<&str> = tables.iter().map(|table| &table.description.name[..]).collect();
        assert_eq!(names, ["orders", "orders-recovered"]);
        let longest = "x".repeat(255);
        assert_eq!(renamed(&longest).len(), 255);
        assert_ne!(renamed(&longest), longest);
    }
}
