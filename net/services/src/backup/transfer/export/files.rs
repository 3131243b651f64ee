//! An export's task: writes the data files of one key range. Later releases must read it, and its result.

use std::io;

use forebay_archive::{
    Archive, Batch, ClusterId, Definition, Difference, Items, JobRecords, Limits, ObjectError,
    Part, Totals,
};
use forebay_core::item::{Item, ItemRef};
use forebay_core::table::KeySchema;
use forebay_dynamodb::backup::{BackupError, BackupFault};
use forebay_dynamodb::transfer::{Direction, Transfer};
use futures_util::{StreamExt as _, TryStreamExt as _};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc::{Receiver, Sender};

use crate::backup::system::unexpected;
use crate::backup::transfer::Progress;
use crate::backup::transfer::buckets::{Buckets, of_bucket, open_for_task};
use crate::backup::transfer::pipe::{abandoned, pipe};
use crate::backup::{Result, of_archive, of_job};
use crate::formats::export::{DataEncoder, DataFile};

/// An empty object that the coordinator writes first, as DynamoDB does.
pub(super) const STARTED: &str = "_started";

type Encoder = DataEncoder<Vec<u8>>;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ExportTask {
    pub(super) files: Files,
    pub(super) part: Part,
    /// The same keys at the beginning of an increment.
    pub(super) earlier: Option<Part>,
}

impl ExportTask {
    pub(crate) async fn perform(
        self,
        archive: &Archive,
        buckets: &Buckets,
    ) -> Result<serde_json::Value> {
        // The files under way take the other half of the task's memory.
        let sort_bytes = archive.limits.sort_bytes / if self.earlier.is_some() { 4 } else { 2 };
        let archive = &archive.patient().with_limits(Limits { sort_bytes, ..archive.limits });
        let earlier = match &self.earlier {
            Some(part) => Some(part.items(archive).await.map_err(of_job)?),
            None => None,
        };
        let items = self.part.items(archive).await.map_err(of_job)?;
        Ok(serde_json::json!(
            self.files.write(archive, buckets, items, earlier, Progress::default()).await?
        ))
    }
}

/// A numbered series of data files.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Files {
    pub(super) cluster: ClusterId,
    pub(super) export: Transfer,
    pub(super) time_micros: u64,
    /// What precedes the number in each key.
    pub(super) stem: String,
    /// A file ends with the line that reaches so much text.
    pub(super) file_bytes: u64,
    /// Without items, it has one empty file.
    pub(super) needs_one: bool,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Written {
    pub(super) files: Vec<DataFile>,
    pub(super) text_bytes: u64,
    /// What the task has read of the exported state's snapshot.
    pub(super) snapshot_totals: Totals,
}

pub(super) fn count(progress: &Progress, files: &[DataFile], text_bytes: u64) {
    progress.send_modify(|it| {
        it.items += files.iter().map(|file| file.item_count).sum::<u64>();
        it.bytes += text_bytes;
    });
}

/// A file's entry, its bytes, and the size of its text.
type Finished = (DataFile, Vec<u8>, u64);

enum Lines {
    Items(Batch),
    Changes(Vec<Difference>),
}

impl Files {
    /// Writes the items, or their differences from the `earlier` ones.
    pub(super) async fn write(
        &self,
        archive: &Archive,
        buckets: &Buckets,
        mut items: Items,
        mut earlier: Option<Items>,
        progress: Progress,
    ) -> Result<Written> {
        let (bucket, runtime) = (
            &open_for_task(buckets, Direction::Export, &self.export.request)?,
            &**archive.runtime(),
        );
        let started = format!("{}/{STARTED}", self.export.folder());
        if bucket.download(runtime, &started, None).await == Err(ObjectError::NotFound) {
            let message =
                format!("a node does not see {started}; a directory must be the same on all nodes");
            return Err(BackupError::new(BackupFault::Unavailable, message));
        }
        let read = async |output: Sender<Lines>| loop {
            let lines = match &mut earlier {
                Some(earlier) => {
                    items.next_differences(earlier).await.map(|it| it.map(Lines::Changes))
                }
                None => items.next_batch().await.map(|it| it.map(Lines::Items)),
            };
            let Some(lines) = lines.map_err(of_job)? else { return Ok(()) };
            if output.send(lines).await.is_err() {
                return Ok(());
            }
        };
        let records = &JobRecords::new(archive, self.cluster, Direction::Export.name());
        let progress = &progress;
        let upload = |(file, bytes, text_bytes): Finished| async move {
            let key = file.key.clone();
            bucket.upload(runtime, &key, bytes).await.map_err(of_bucket)?;
            count(progress, &[file], text_bytes);
            // The coordinator stores a failure before it lists the files, so one of the two deletes this file.
            let export = records.get::<Transfer>(&self.export.id).await.map_err(of_archive)?;
            match export.is_some_and(|it| it.outcome.failure.is_some()) {
                true => Err(abandoned(bucket.remove(runtime, &key).await)),
                false => Ok(()),
            }
        };
        let own = self.clone();
        let encode = move |lines, files| own.encode(lines, &files);
        let (written, ()) =
            pipe(read, encode, async |files| files.map(Ok).try_for_each(upload).await).await?;
        Ok(Written { snapshot_totals: items.snapshot_totals(), ..written })
    }

    fn encode(&self, mut input: Receiver<Lines>, output: &Sender<Finished>) -> Result<Written> {
        let schema =
            Definition::from_bytes(&self.export.record).ok_or_else(unexpected)?.record.schema;
        let corrupt = |error| {
            BackupError::new(BackupFault::Corrupt, format!("an archived item is invalid: {error}"))
        };
        let (mut written, mut file) = (Written::default(), Encoder::new(Vec::new()));
        let mut add = |line: &dyn Fn(&mut Encoder) -> io::Result<()>| {
            line(&mut file).map_err(corrupt)?;
            match file.json_bytes < self.file_bytes {
                true => Ok(()),
                false => self.send(
                    std::mem::replace(&mut file, Encoder::new(Vec::new())),
                    &mut written,
                    output,
                ),
            }
        };
        while let Some(lines) = input.blocking_recv() {
            match lines {
                Lines::Items(batch) => {
                    batch.iter().try_for_each(|(_, it)| add(&|file| self.add_item(it, file)))?
                }
                Lines::Changes(all) => {
                    all.iter().try_for_each(|it| add(&|file| self.add_change(it, &schema, file)))?
                }
            }
        }
        if file.json_bytes > 0 || self.needs_one && written.files.is_empty() {
            self.send(file, &mut written, output)?;
        }
        Ok(written)
    }

    fn send(&self, file: Encoder, written: &mut Written, output: &Sender<Finished>) -> Result<()> {
        let extension = if self.export.request.is_ion { "ion" } else { "json" };
        let key = format!("{}-{:07}.{extension}.gz", self.stem, written.files.len() + 1);
        let text_bytes = file.json_bytes;
        written.text_bytes += text_bytes;
        let (bytes, entry) = file.finish(key).expect("memory takes any bytes");
        written.files.push(entry.clone());
        output.blocking_send((entry, bytes, text_bytes)).map_err(abandoned)
    }

    fn add_item(&self, item: &[u8], file: &mut Encoder) -> io::Result<()> {
        let item = ItemRef::validate(item).map_err(io::Error::other)?;
        if self.export.request.is_ion { file.add_ion(item) } else { file.add(item) }
    }

    fn add_change(
        &self,
        change: &Difference,
        schema: &KeySchema,
        file: &mut Encoder,
    ) -> io::Result<()> {
        let increment = self.export.request.increment.expect("only an increment has changes");
        let [old, new] =
            [&change.old, &change.new].map(|it| it.as_deref().map(ItemRef::validate).transpose());
        let (old, new) = (old.map_err(io::Error::other)?, new.map_err(io::Error::other)?);
        let keys = schema
            .keys()
            .filter_map(|key| Some((key.name.clone(), new.or(old)?.get(&key.name)?.to_value())));
        // A write during a gap of the archive has no time, and a transaction's record may follow its commit.
        let period = increment.from_unix_millis * 1000..self.time_micros;
        let micros =
            change.written_micros.filter(|it| period.contains(it)).unwrap_or(period.end - 1);
        let metadata = Item::new()
            .with("WriteTimestampMicros", micros)
            .to_bytes()
            .map_err(io::Error::other)?;
        let keys = Item(keys.collect()).to_bytes().map_err(io::Error::other)?;
        let mut members =
            vec![("Metadata", ItemRef::trusted(&metadata)), ("Keys", ItemRef::trusted(&keys))];
        members.extend(old.filter(|_| increment.has_old_images).map(|it| ("OldImage", it)));
        members.extend(new.map(|it| ("NewImage", it)));
        file.add_change(&members, self.export.request.is_ion)
    }
}
