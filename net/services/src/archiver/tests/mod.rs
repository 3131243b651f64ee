//! Tests against a model cluster, in virtual time.

mod claims;
mod clocks;
mod corruption;
mod features;
mod histories;
mod idle;
mod increments;
mod large;
mod maintenance;
mod model;
mod outages;
mod ranges;
mod recoveries;
mod repairs;
mod stored;
mod transactions;
mod unlogged;
pub(crate) mod world;

use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use forebay_archive::*;
use futures_util::future::{Either, join_all, select};
use model::{Client, Contents, Model, NODES, TABLE};
use world::World;

use super::retention::{expire, expire_folder};
use super::*;

const INTERVAL: Duration = Duration::from_millis(500);
const PATIENCE: Duration = Duration::from_secs(20);
const KEYS: u64 = 80;
const STORE: VerifyOptions = VerifyOptions {
    reads_everything: false,
    read_since_micros: None,
    stores_result: true,
    snapshots: None,
};
const SNAPSHOT: VerifyOptions = VerifyOptions {
    snapshots: Some(SnapshotPolicy { log_bytes_min: 0, age_max: Duration::ZERO }),
    ..STORE
};
const EVERYTHING: VerifyOptions = VerifyOptions { reads_everything: true, ..STORE };

struct Setup {
    world: Rc<World>,
    model: Rc<Model>,
    archive: Archive,
    pump_options: PumpOptions,
}

impl Setup {
    /// The table has items before its first run begins.
    fn new(seed: u64) -> Setup {
        let world = Rc::new(World::new(seed));
        let model = Rc::new(Model::new(world.clone()));
        (0..2 * KEYS).for_each(|_| model.write(KEYS));
        let limits = Limits { sort_bytes: 300, chunk_bytes: 400, range_bytes: 8000, bins_max: 8 };
        let archive = Archive::new(world.clone(), world.clone()).with_limits(limits);
        let pump_options = PumpOptions {
            interval: INTERVAL,
            segment_bytes: 3000,
            copy_bytes_per_second: 2000,
            request_timeout: Duration::from_millis(200),
            ..PumpOptions::default()
        };
        Setup { world, model, archive, pump_options }
    }

    fn client(&self, nodes: impl IntoIterator<Item = u16>) -> Rc<Shards> {
        let client = Client { model: self.model.clone(), nodes: nodes.into_iter().collect() };
        Rc::new(Shards::new(TABLE.cluster, Rc::new(client), self.world.clone()))
    }

    fn pump(&self, nodes: impl IntoIterator<Item = u16>) -> Pump {
        Pump::new(self.archive.clone(), self.client(nodes), self.pump_options)
    }

    /// Runs `test` beside a pump on each node.
    fn run(&self, test: impl AsyncFnOnce(&[Pump])) {
        let pumps: Vec<_> = (0..NODES).map(|node| self.pump([node])).collect();
        self.world.block_on(beside(join_all(pumps.iter().map(Pump::run)), test(&pumps)));
    }

    /// Writes every 20 ms, and returns the time at the end.
    async fn write_for(&self, millis: u64) -> u64 {
        for _ in 0..millis / 20 {
            self.model.write(KEYS);
            self.world.pause(20).await;
        }
        self.world.now_micros()
    }

    /// Waits until the present is restorable, with a digest of every partition.
    async fn settle(&self) -> u64 {
        let now_micros = self.world.now_micros();
        wait_restorable(&self.archive, TABLE, now_micros, PATIENCE).await.unwrap();
        self.model.partitions.borrow_mut().iter_mut().for_each(model::Partition::checkpoint);
        self.world.pause(1200).await;
        wait_restorable(&self.archive, TABLE, self.world.now_micros(), PATIENCE).await.unwrap().1
    }

    /// Panics if the restore succeeds with other items than the model's.
    async fn restore(&self, time_micros: u64) -> Result<(), Error> {
        let timeline = self.archive.timeline(TABLE).await?;
        let is_in_window = timeline
            .windows()
            .iter()
            .any(|it| (it.from_micros..=it.until_micros).contains(&time_micros));
        assert_eq!(timeline.check(time_micros).is_ok(), is_in_window, "{:?}", timeline.windows());
        self.compare(&self.archive.replay(&timeline, time_micros).await?).await
    }

    async fn compare(&self, replay: &Replay) -> Result<(), Error> {
        let (expected, mut totals) =
            (self.model.contents_at(replay.time_micros()), Totals::default());
        expected.iter().for_each(|(key, item)| _ = totals.add(key, item));
        assert_eq!(replay.totals(), totals, "at {}", replay.time_micros());
        assert_eq!(read(replay, None).await?, Vec::from_iter(expected.clone()));
        let after = model::key(self.world.below(KEYS));
        let rest: Contents = expected.into_iter().filter(|(key, _)| *key > after).collect();
        assert_eq!(read(replay, Some(&after)).await?, Vec::from_iter(rest));
        Ok(())
    }

    async fn table(&self) -> ArchivedTable {
        self.archive.table(TABLE).await.unwrap()
    }

    async fn gap_causes(&self) -> Vec<GapCause> {
        self.archive.timeline(TABLE).await.unwrap().gaps().iter().map(|gap| gap.cause).collect()
    }

    /// The paths that contain `part`, in order.
    fn paths(&self, part: &str) -> Vec<String> {
        self.world.objects.contents().keys().filter(|path| path.contains(part)).cloned().collect()
    }
}

async fn beside<T>(background: impl Future, work: impl Future<Output = T>) -> T {
    match select(pin!(work), pin!(background)).await {
        Either::Left((result, _)) => result,
        Either::Right(_) => panic!("the background task has ended"),
    }
}

async fn read(replay: &Replay, after: Option<&[u8]>) -> Result<Vec<(Vec<u8>, Vec<u8>)>, Error> {
    let (mut items, mut all) = (replay.items(after).await?, Vec::new());
    while let Some(batch) = items.next_batch().await? {
        all.extend(batch.iter().map(|(key, item)| (key.to_vec(), item.to_vec())));
    }
    Ok(all)
}
