//! RocksDB as the peer of `sparse-puts` and `put-cost`: its options, and its clients, which run in this process.

use std::time::Instant;

use forebay_core::item::{Item, ItemRef, ValueRef};
use forebay_peers::Fault;
use forebay_storage::testing::order;
use rand::rngs::SmallRng;
use rand::{Rng as _, RngCore as _, SeedableRng as _};

use super::Figures;
use super::librocksdb::{Change, Database};
use super::steady::{self, Data, Gets, Outcome, Run};
use crate::error::BenchError;
use crate::fleet::process::OwnedDir;
use crate::generator::KEY_BYTES;
use crate::runner::production::ORDER_INDEX_KEY;
use crate::sys;

/// What a Put writes, and how RocksDB stores it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Variant {
    /// One row of random bytes, without a read or compression.
    Plain,
    /// Reads the old order, writes the new one, and moves its index row. Tables are compressed with LZ4.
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
        let mut run = steady::run(bench, name, data, &replica, window)?;
        if variant != Variant::Plain {
            run.add_gets(&replica, |seed| table.gets(bench, seed).map_err(failed))?;
        }
        runs.push(run);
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
                 enable_blob_garbage_collection=true;blob_compression_type=kLZ4Compression"
            ),
        ),
        _ => (memtable_kib, String::new()),
    };
    let compression = if variant == Variant::Plain { "kNoCompression" } else { "kLZ4Compression" };
    // The base level should be about as large as level 0, which has four files. With exactly four, data of ten times
    // the memory would just need one more level.
    format!(
        "create_if_missing=true;compression={compression};use_direct_reads=true;\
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
        let key = key_of(record);
        if self.variant == Variant::Plain {
            let mut value = vec![0; self.data.record_bytes as usize - KEY_BYTES];
            random.fill_bytes(&mut value);
            return self.database.write(&[(key, Some(value))], sync);
        }
        let old = self.database.get(&key)?;
        self.database.write(&indexed_put(key, old.as_deref(), order(random.next_u64()))?, sync)
    }

    /// Sends durable Puts for `--duration`, and waits for the compactions that they have made due. RocksDB commits the
    /// clients' writes in groups.
    fn window(&self, bench: &Figures<'_>, seed: u64) -> Result<Outcome, Fault> {
        let puts =
            self.run_clients(bench, seed, |record, random| self.put(record, random, true))?;
        let drain_began = Instant::now();
        self.database.settle()?;
        let drain_seconds = drain_began.elapsed().as_secs_f64();
        Ok(Outcome { puts, drain_seconds, ..Outcome::default() })
    }

    /// Sends Gets for `--duration`. With direct I/O, each of RocksDB's read calls goes to the device.
    fn gets(&self, bench: &Figures<'_>, seed: u64) -> Result<Gets, Fault> {
        let calls = || sys::read_calls(std::process::id()).ok_or("cannot read /proc/self/io");
        let before = calls()?;
        let count = self.run_clients(bench, seed, |record, _| {
            self.database.get(&key_of(record))?.map(drop).ok_or("a loaded record is missing".into())
        })?;
        Ok(Gets { count: count as f64, failed: 0.0, reads: (calls()? - before) as f64 })
    }

    /// Repeats `request` on uniform records for `--duration`, with a thread for each client. Returns the count.
    fn run_clients(
        &self,
        bench: &Figures<'_>,
        seed: u64,
        request: impl Fn(u64, &mut SmallRng) -> Result<(), Fault> + Sync,
    ) -> Result<u64, Fault> {
        let (began, duration, records) = (Instant::now(), bench.duration(), self.data.records);
        let clients = records.min(bench.args.bench.connections.into());
        let client = |number: u64| -> Result<u64, Fault> {
            let (mut random, mut count) = (SmallRng::seed_from_u64(seed << 32 | number), 0);
            while began.elapsed() < duration {
                // Each client has its own records, because concurrent Puts of one item would leave a stale index row.
                let own = random.random_range(0..(records - number).div_ceil(clients));
                request(own * clients + number, &mut random)?;
                count += 1;
            }
            Ok(count)
        };
        std::thread::scope(|scope| {
            let threads = Vec::from_iter((0..clients).map(|it| scope.spawn(move || client(it))));
            threads.into_iter().map(|it| it.join().expect("no client panics")).sum()
        })
    }
}

fn key_of(record: u64) -> Vec<u8> {
    format!("user{record:020}").into_bytes()
}

/// The changes that replace an order and its index row. Values are in Forebay's encoding of items, and omit what the
/// row's key has, so that both stores hold each attribute once per row.
fn indexed_put(key: Vec<u8>, old: Option<&[u8]>, mut new: Item) -> Result<Vec<Change>, Fault> {
    let index_key = |item| match ItemRef::validate(item)?.get(ORDER_INDEX_KEY) {
        Some(ValueRef::S(text)) => Ok([b"i", text.as_bytes(), &key].concat()),
        _ => Err(Fault::from("an order lacks the index's key")),
    };
    let item = new.to_bytes()?;
    new.0.remove(ORDER_INDEX_KEY);
    let mut changes = Vec::from_iter(old.map(index_key).transpose()?.map(|old| (old, None)));
    changes.push((index_key(&item)?, Some(new.to_bytes()?)));
    changes.push((key, Some(item)));
    Ok(changes)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn an_indexed_put_leaves_one_order_and_one_index_row_with_all_its_attributes() {
        let mut rows = BTreeMap::<Vec<u8>, Vec<u8>>::new();
        for seed in [1, 2, 2, 3] {
            let old = rows.get(&b"user"[..]).cloned();
            for (key, value) in indexed_put(b"user".to_vec(), old.as_deref(), order(seed)).unwrap()
            {
                match value {
                    Some(value) => rows.insert(key, value),
                    None => rows.remove(&key),
                };
            }
            let found = rows.iter().map(|(key, value)| (key, Item::from(ItemRef::trusted(value))));
            let [(index_key, row), (_, item)] = Vec::from_iter(found).try_into().unwrap();
            let customer = str::from_utf8(&index_key[1..index_key.len() - "user".len()]).unwrap();
            assert_eq!([row.with(ORDER_INDEX_KEY, customer), item], [order(seed), order(seed)]);
        }
    }

    #[test]
    fn only_orders_are_compressed_also_in_blob_files() {
        let variants = [Variant::Plain, Variant::Indexed, Variant::IndexedBlobs];
        assert_eq!(
            variants.map(|it| options(32, it).matches("=kLZ4Compression").count()),
            [0, 1, 2]
        );
    }
}
