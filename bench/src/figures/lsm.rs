//! RocksDB as the peer of `sparse-puts` and `put-cost`: its options, and its clients, which run in this process.

use std::time::Instant;

use forebay_peers::Fault;
use rand::rngs::SmallRng;
use rand::{Rng as _, RngCore as _, SeedableRng as _};

use super::Figures;
use super::librocksdb::{Change, Database};
use super::steady::{self, Data, Outcome, Run};
use crate::error::BenchError;
use crate::fleet::process::OwnedDir;
use crate::generator::KEY_BYTES;
use crate::runner::production::VALUE_BYTES;

/// What a Put writes, and how RocksDB stores it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Variant {
    /// One row, without a read.
    Plain,
    /// Reads the old item, writes the new one, and moves its index row.
    Indexed,
    /// The same, with the values in blob files.
    IndexedBlobs,
}

/// Loads a new database for each variant, and runs it to a steady state. Returns no runs without `--rocksdb`.
pub(super) fn measure(
    bench: &mut Figures<'_>,
    data: Data,
    variants: &[Variant],
) -> Result<Vec<Run>, BenchError> {
    let (args, mut runs) = (bench.args, Vec::new());
    let Some(library) = &args.rocksdb else {
        bench.say("RocksDB is skipped: pass its library with `--rocksdb`.\n");
        return Ok(runs);
    };
    let failed = |source| BenchError::Engine { engine: "rocksdb", source };
    for &variant in variants {
        let name = if variant == Variant::IndexedBlobs { "rocksdb-blobs" } else { "rocksdb" };
        let (file, options) =
            (library.file_name().unwrap_or_default(), options(args.memory_mib, variant));
        bench.say(&format!("`{name}` is `{}`, with `{options}`.\n", file.display()));
        let dir = OwnedDir::create(&args.bench.data_dir, name)?;
        let database = Database::open(library, dir.path(), &options).map_err(failed)?;
        let table = Table { database, data, variant };
        bench.runner.log(&format!("{name}: loading {} records", data.records));
        table.load().map_err(failed)?;
        let replica = [(std::process::id(), dir.path().to_owned())];
        let window = |seed| table.window(bench, seed).map_err(failed);
        runs.push(steady::run(bench, name, data, &replica, window)?);
    }
    Ok(runs)
}

fn options(memory_mib: u64, variant: Variant) -> String {
    // Two memtables and the cache share the memory.
    let memtable_kib = memory_mib * 1024 / 4;
    let (file_kib, blobs) = match variant {
        // The levels then hold only keys and references, which are about an eighth of a memtable.
        Variant::IndexedBlobs => (
            memtable_kib / 8,
            format!(
                ";enable_blob_files=true;min_blob_size=512;blob_file_size={memtable_kib}K;\
                 enable_blob_garbage_collection=true"
            ),
        ),
        _ => (memtable_kib, String::new()),
    };
    // The base level should be about as large as level 0, which has four files. With exactly four, data of ten times
    // the memory would just need one more level.
    format!(
        "create_if_missing=true;compression=kNoCompression;use_direct_reads=true;\
         use_direct_io_for_flush_and_compaction=true;write_buffer_size={memtable_kib}K;\
         target_file_size_base={file_kib}K;max_bytes_for_level_base={}K;\
         block_based_table_factory={{block_cache={}K;filter_policy=bloomfilter:10}}{blobs}",
        5 * file_kib,
        2 * memtable_kib
    )
}

struct Table {
    database: Database,
    data: Data,
    variant: Variant,
}

impl Table {
    fn load(&self) -> Result<(), Fault> {
        let mut random = SmallRng::seed_from_u64(0);
        (0..self.data.records).try_for_each(|record| self.put(record, &mut random, false))?;
        self.database.settle()
    }

    fn put(&self, record: u64, random: &mut SmallRng, sync: bool) -> Result<(), Fault> {
        let rows = if self.variant == Variant::Plain { 1 } else { 2 };
        let key = format!("user{record:020}").into_bytes();
        let mut value = vec![0; self.data.record_bytes as usize / rows - KEY_BYTES];
        random.fill_bytes(&mut value);
        if self.variant == Variant::Plain {
            return self.database.write(&[(key, Some(&value))], sync);
        }
        let old = self.database.get(&key)?;
        self.database.write(&indexed_put(key, old.as_deref(), &value), sync)
    }

    /// Sends durable Puts for `--duration`, and waits for the compactions that they have made due. Each client is a
    /// thread, and RocksDB commits their writes in groups.
    fn window(&self, bench: &Figures<'_>, seed: u64) -> Result<Outcome, Fault> {
        let (began, duration, records) = (Instant::now(), bench.duration(), self.data.records);
        let clients = records.min(bench.args.bench.connections.into());
        let client = |number: u64| -> Result<u64, Fault> {
            let (mut random, mut puts) = (SmallRng::seed_from_u64(seed << 32 | number), 0);
            while began.elapsed() < duration {
                // Each client has its own records, because concurrent Puts of one item would leave a stale index row.
                let own = random.random_range(0..(records - number).div_ceil(clients));
                self.put(own * clients + number, &mut random, true)?;
                puts += 1;
            }
            Ok(puts)
        };
        let puts = std::thread::scope(|scope| {
            let threads = Vec::from_iter((0..clients).map(|it| scope.spawn(move || client(it))));
            threads.into_iter().map(|it| it.join().expect("no client panics")).sum::<Result<_, _>>()
        })?;
        let drain_began = Instant::now();
        self.database.settle()?;
        let drain_seconds = drain_began.elapsed().as_secs_f64();
        Ok(Outcome { puts, drain_seconds, ..Outcome::default() })
    }
}

/// The changes that replace an item and its index row. The value's first attribute is the index key.
fn indexed_put<'a>(key: Vec<u8>, old: Option<&[u8]>, new: &'a [u8]) -> Vec<Change<'a>> {
    let attribute = VALUE_BYTES as usize;
    let index_key = |value: &[u8]| [b"i", &value[..attribute], &key].concat();
    let mut changes = Vec::from_iter(old.map(|old| (index_key(old), None)));
    changes.extend([(index_key(new), Some(&new[attribute..])), (key, Some(new))]);
    changes
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn an_indexed_put_leaves_one_item_and_one_index_row_of_the_same_size() {
        let mut rows = BTreeMap::<Vec<u8>, Vec<u8>>::new();
        for byte in [1, 2, 2, 3] {
            let (key, new) = (b"user".to_vec(), [byte; 996]);
            let old = rows.get(&key).cloned();
            for (key, value) in indexed_put(key, old.as_deref(), &new) {
                match value {
                    Some(value) => rows.insert(key, value.to_vec()),
                    None => rows.remove(&key),
                };
            }
            let found = rows.iter().map(|(key, value)| (key.len() + value.len(), value[0]));
            assert_eq!(Vec::from_iter(found), [(1001, byte), (1000, byte)]);
        }
    }
}
