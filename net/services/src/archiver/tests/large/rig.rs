//! Three nodes, a store in files, a generated table, and a model of the table that it is restored to. Nothing here
//! holds the items, so the process's memory is the jobs'.

use std::cell::{Cell, RefCell};
use std::fs;
use std::io::{self, Read, Seek, SeekFrom};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use forebay_archive::format::{RunId, Section};
use forebay_archive::{
    Archive, Entry, Limits, LocalBoxFuture, ObjectError, Objects, Runtime, Scratch,
};
use forebay_core::archive::{ArchiveCommand, ArchiveState, ArchiverReport, Board};
use forebay_core::changes::feed::{Base, Feed, RecordStamp, RunUpdate, Times, push_record};
use forebay_core::digest::Digest;
use forebay_core::entry::Write;
use forebay_core::ids::{GroupId, ShardId, Slot};
use forebay_core::message::{FeedReply, RestoreRequest};
use forebay_core::routing::KeyRange;
use forebay_core::table::PartitionDescription;
use forebay_core::time::Nanos;
use forebay_dynamodb::restore::{RestoreCommand, RestoreState, StoredJob};
use serde_json::{Value, from_value, json};

use crate::archiver::tests::model::{TABLE, definition};
use crate::archiver::tests::world::World;
use crate::{CallError, Reply, Request, Transport};

pub(super) const ITEM_BYTES: u64 = 1000;
const PARTITIONS: u64 = 4;

pub(super) struct Rig {
    pub(super) world: World,
    root: tempfile::TempDir,
    range_bytes: u64,
    /// Each item's version in the source, and in the restored table; 0 if it is absent.
    pub(super) versions: [RefCell<Vec<u8>>; 2],
    feeds: RefCell<[Feed; PARTITIONS as usize]>,
    pub(super) board: RefCell<Board>,
    pub(super) job: RefCell<StoredJob>,
    /// Each request takes 100 ms, and one in twenty fails after its transfer.
    pub(super) is_stormy: Cell<bool>,
    /// Uploads whose paths contain the text fail like this, until then. If all do, a node reports a problem.
    pub(super) fault: RefCell<Option<(&'static str, ObjectError, Duration)>>,
    /// By node.
    pub(super) downloaded: RefCell<[u64; 3]>,
    pub(super) uploaded: Cell<u64>,
    pub(super) requests: Cell<u64>,
    /// Of all nodes: now, and at most.
    pub(super) scratch_bytes: Cell<(u64, u64)>,
}

/// Half of it compresses.
fn item(number: u64, version: u8) -> Vec<u8> {
    let (mut item, mut state) = (vec![version], number << 8 | u64::from(version));
    item.extend_from_slice(&number.to_le_bytes());
    (0..ITEM_BYTES / 16).for_each(|_| {
        item.extend_from_slice(&forebay_core::random::next(&mut state).to_le_bytes())
    });
    item.resize(ITEM_BYTES as usize, 0);
    item
}

impl Rig {
    pub(super) fn new(ranges: u64, range_bytes: u64) -> Rc<Rig> {
        let items = (ranges * range_bytes / ITEM_BYTES) as usize;
        let (feeds, board, is_stormy, downloaded, uploaded, requests, scratch_bytes) =
            Default::default();
        Rc::new(Rig {
            world: World::new(ranges),
            root: tempfile::tempdir().unwrap(),
            range_bytes,
            versions: [1, 0].map(|version| vec![version; items].into()),
            job: StoredJob { table: TABLE.id, name: "restored".into(), revision: 0, job: None }
                .into(),
            fault: RefCell::default(),
            feeds,
            board,
            is_stormy,
            downloaded,
            uploaded,
            requests,
            scratch_bytes,
        })
    }

    pub(super) fn node(self: &Rc<Rig>, number: usize) -> (Rc<Node>, Archive) {
        let (node, range_bytes) = (Rc::new(Node(Rc::clone(self), number)), self.range_bytes);
        let (sort_bytes, chunk_bytes) = (range_bytes as usize / 4, range_bytes as usize * 2);
        let limits = Limits { sort_bytes, chunk_bytes, range_bytes, bins_max: 32 };
        (node.clone(), Archive::new(node.clone(), node).with_limits(limits))
    }

    pub(super) fn items(&self) -> u64 {
        self.versions[0].borrow().len() as u64
    }

    pub(super) fn key(&self, number: u64) -> Vec<u8> {
        [&(number * (u64::MAX / self.items())).to_be_bytes()[..], b"\0\x01k"].concat()
    }

    fn numbers(&self, (first, last): (u64, u64)) -> std::ops::Range<u64> {
        let step = u64::MAX / self.items();
        first.div_ceil(step)..self.items().min(last / step + 1)
    }

    pub(super) fn digest(&self, table: usize, hashes: (u64, u64)) -> (u32, Digest) {
        let versions = self.versions[table].borrow();
        let present = self.numbers(hashes).filter(|it| versions[*it as usize] > 0);
        let digests = present.map(|it| Digest::of(&self.key(it), &item(it, versions[it as usize])));
        digests.fold((0, Digest::EMPTY), |sum, it| (sum.0 + 1, sum.1 + it))
    }

    /// Archives the table's base, or random writes of half its size. Returns a restorable time after them.
    pub(super) async fn archive(&self, archive: &Archive, is_base: bool) -> u64 {
        let (mut feeds, batch) = (self.feeds.take(), self.range_bytes / ITEM_BYTES / 4);
        let range = |group: u64| KeyRange::of_hashes(group << 62, group << 62 | u64::MAX >> 2);
        for (group, feed) in (0..).zip(&mut feeds) {
            let numbers = self.numbers(range(group).hashes());
            if is_base {
                self.log(archive, group, feed.begin(range(group), 1, u64::MAX), feed, &[]).await;
            }
            for first in numbers.clone().step_by(if is_base { batch } else { 2 * batch } as usize) {
                let (end, width) = (numbers.end.min(first + batch), numbers.end - numbers.start);
                let base = if end < numbers.end {
                    Base::Copying(self.key(end - 1))
                } else {
                    Base::Complete
                };
                let pick =
                    |next| if is_base { next } else { numbers.start + self.world.below(width) };
                let copy = is_base.then(|| feed.copy(range(group), base));
                self.log(archive, group, copy, feed, &Vec::from_iter((first..end).map(pick))).await;
            }
        }
        let time_micros = self.world.next_micros();
        for (group, feed) in (0..).zip(&mut feeds) {
            let live = (Slot(time_micros), self.digest(0, range(group).hashes()).1);
            self.log(archive, group, Some(feed.tick(range(group), Some(live))), feed, &[]).await;
        }
        self.feeds.replace(feeds);
        time_micros
    }

    /// Archives a write of each of these items. Returns a restorable time after them.
    pub(super) async fn write(&self, archive: &Archive, numbers: &[u64]) -> u64 {
        let mut feeds = self.feeds.take();
        let range = |group: u64| KeyRange::of_hashes(group << 62, group << 62 | u64::MAX >> 2);
        for (group, feed) in (0..).zip(&mut feeds) {
            for number in numbers.iter().filter(|it| range(group).contains(&self.key(**it))) {
                let version = self.versions[0].borrow()[*number as usize];
                while self.versions[0].borrow()[*number as usize] == version {
                    self.log(archive, group, None, feed, &[*number]).await;
                }
            }
        }
        let time_micros = self.world.next_micros();
        for (group, feed) in (0..).zip(&mut feeds) {
            self.log(archive, group, Some(feed.tick(range(group), None)), feed, &[]).await;
        }
        self.feeds.replace(feeds);
        time_micros
    }

    /// Stores a segment with a control record and these items, or else with a write of each.
    async fn log(
        &self,
        archive: &Archive,
        group: u64,
        control: Option<RunUpdate>,
        feed: &mut Feed,
        numbers: &[u64],
    ) {
        let stamp = || RecordStamp {
            slot: Slot(self.world.next_micros()),
            now_micros: self.world.now_micros(),
            times: Times::default(),
        };
        let rows = Vec::from_iter(numbers.iter().map(|&number| {
            let version = if control.is_some() { 1 } else { self.world.below(50) as u8 };
            self.versions[0].borrow_mut()[number as usize] = version;
            (self.key(number), (version > 0).then(|| item(number, version)))
        }));
        let mut writes = rows.iter().map(|(key, item)| Write { key, item: item.as_deref() });
        let (mut records, mut body) = (Vec::new(), Vec::new());
        for _ in 0..if control.is_some() { 1 } else { rows.len() } {
            let mut bytes = Vec::new();
            let record = match &control {
                Some(control) => feed.control(stamp(), control, &mut writes, &mut bytes),
                None => feed.write(stamp(), writes.next().unwrap(), &mut bytes),
            };
            feed.proposed(record);
            push_record(record.bytes(), &mut records);
        }
        Section::encode(RunId { group, incarnation: 1 }, &records, &mut body);
        archive
            .store
            .put_verified(&TABLE.segment(archive.store.name_at(self.world.now_micros())), &body)
            .await
            .unwrap();
    }

    fn admin(&self, mut command: Value) -> Reply {
        let reply = |state: Value| Reply::Admin(state.to_string().into_bytes());
        if let Ok(command) = from_value(command["archive"].take()) {
            let mut state = ArchiveState::default();
            if self.fault.borrow().as_ref().is_some_and(|it| it.0.is_empty()) {
                state
                    .reports
                    .push(ArchiverReport { problems: vec!["denied".into()], ..Default::default() });
            }
            if let ArchiveCommand::Board(call) = command {
                state.board = self
                    .board
                    .borrow_mut()
                    .call(call, Nanos(self.world.elapsed().as_nanos() as u64));
            }
            return reply(json!({ "archive": state }));
        }
        let mut stored = self.job.borrow_mut();
        match from_value(command["restore"].take()).unwrap() {
            RestoreCommand::Describe { .. } => {
                let all = PartitionDescription {
                    group: GroupId(1),
                    shard: ShardId(0),
                    founders: Default::default(),
                    members: None,
                    hash_first: 0,
                    hash_last: u64::MAX,
                    epoch: 1,
                };
                let table = definition().record.with_partitions(vec![all]);
                return Reply::Table(table.to_item().to_bytes().unwrap());
            }
            RestoreCommand::Store { revision, job, .. }
                if revision == stored.revision && stored.job.is_some() =>
            {
                (stored.revision, stored.job) = (revision + 1, job);
            }
            _ => {}
        }
        let (unix_millis, jobs) = (self.world.now_micros() / 1000, vec![stored.clone()]);
        reply(json!({ "restore": RestoreState { unix_millis, jobs, ..Default::default() } }))
    }
}

pub(super) struct Node(Rc<Rig>, usize);

impl Transport for Node {
    fn own_shards(&self) -> Vec<SocketAddr> {
        vec![([127, 0, 0, 1], 1).into()]
    }

    fn all_shards(&self) -> Vec<SocketAddr> {
        self.own_shards()
    }

    fn call<'a>(
        &'a self,
        _: SocketAddr,
        request: Request<'a>,
    ) -> LocalBoxFuture<'a, Result<Reply, CallError>> {
        let rig = &self.0;
        let reply = match request {
            Request::Admin(json) => rig.admin(serde_json::from_slice(json).unwrap()),
            Request::Feed(_) => {
                Reply::Feed(FeedReply { now_micros: self.now_micros(), ..FeedReply::default() })
            }
            Request::Restore(RestoreRequest::Load { batch, deadline_unix_millis }) => {
                assert!(
                    rig.job.borrow().job.is_some()
                        && *deadline_unix_millis > self.now_micros() / 1000
                );
                for bytes in batch.operations.iter().map(|it| it.bytes) {
                    let number = u64::from_le_bytes(bytes[1..9].try_into().unwrap());
                    rig.versions[1].borrow_mut()[number as usize] = bytes[0];
                }
                Reply::Outcomes(vec![0; batch.operations.len()])
            }
            Request::Restore(RestoreRequest::Digest(scan)) => {
                let (count, digest) = rig.digest(1, (scan.hash_first, scan.hash_last));
                Reply::Page {
                    count,
                    bytes: digest.to_bytes().to_vec(),
                    resume: None,
                    next_hash: None,
                }
            }
            Request::Settings(_) => Reply::Settings(definition().to_bytes()),
            other => panic!("{other:?}"),
        };
        Box::pin(std::future::ready(Ok(reply)))
    }
}

type Response<'a, T> = LocalBoxFuture<'a, Result<T, ObjectError>>;

impl Node {
    fn request<'a, T: 'a>(
        &'a self,
        path: &str,
        perform: impl FnOnce(&std::path::Path) -> Option<T> + 'a,
    ) -> Response<'a, T> {
        let (rig, path) = (&self.0, self.0.root.path().join(path));
        Box::pin(async move {
            rig.requests.update(|it| it + 1);
            rig.world.pause(if rig.is_stormy.get() { 100 } else { 20 }).await;
            let result = perform(&path).ok_or(ObjectError::NotFound);
            match rig.is_stormy.get() && rig.world.below(20) == 0 {
                true => Err(ObjectError::Unavailable("503 Slow Down".into())),
                false => result,
            }
        })
    }
}

impl Objects for Node {
    fn put<'a>(&'a self, path: &'a str, bytes: Vec<u8>) -> Response<'a, ()> {
        if let Some((part, error, until)) = self.0.fault.borrow().clone()
            && path.contains(part)
            && self.elapsed() < until
        {
            return Box::pin(async { Err(error) });
        }
        self.0.uploaded.update(|it| it + bytes.len() as u64);
        self.request(path, |path| {
            fs::create_dir_all(path.parent()?).and_then(|()| fs::write(path, bytes)).ok()
        })
    }

    fn get<'a>(&'a self, path: &'a str) -> Response<'a, Vec<u8>> {
        self.request(path, |path| {
            fs::read(path)
                .ok()
                .inspect(|it| self.0.downloaded.borrow_mut()[self.1] += it.len() as u64)
        })
    }

    fn list<'a>(&'a self, folder: &'a str) -> Response<'a, Vec<Entry>> {
        let entry = |it: fs::DirEntry| {
            let bytes = it.metadata().ok().filter(|it| it.is_file()).map_or(0, |it| it.len());
            Entry { name: it.file_name().into_string().unwrap(), bytes }
        };
        self.request(folder, move |path| {
            Some(fs::read_dir(path).into_iter().flatten().flatten().map(entry).collect())
        })
    }

    fn delete<'a>(&'a self, path: &'a str) -> Response<'a, ()> {
        self.request(path, |path| {
            let _ = fs::remove_file(path);
            // The table's definition keeps the root from becoming empty.
            let _ = path.ancestors().skip(1).try_for_each(fs::remove_dir);
            Some(())
        })
    }
}

impl Runtime for Node {
    fn now_micros(&self) -> u64 {
        self.0.world.now_micros()
    }

    fn elapsed(&self) -> Duration {
        self.0.world.elapsed()
    }

    fn sleep(&self, duration: Duration) -> LocalBoxFuture<'_, ()> {
        self.0.world.sleep(duration)
    }

    fn random(&self) -> u64 {
        self.0.world.random()
    }

    fn scratch(&self) -> io::Result<Box<dyn Scratch>> {
        Ok(Box::new(Counted(Rc::clone(&self.0), tempfile::tempfile()?)))
    }
}

struct Counted(Rc<Rig>, fs::File);

impl io::Write for Counted {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let added = bytes.len() as u64;
        self.0.scratch_bytes.update(|(now, most)| (now + added, most.max(now + added)));
        self.1.write_all(bytes).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Read for Counted {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        self.1.read(bytes)
    }
}

impl Seek for Counted {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.1.seek(to)
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.scratch_bytes.update(|(now, most)| (now - self.1.metadata().unwrap().len(), most));
    }
}
