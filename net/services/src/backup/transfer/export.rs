//! Writes a state in the archive to a bucket, in the [form](crate::formats::export) of `forebay export`.
//!
//! Each data file is a step of the job. A state always gives the same files, and their names have its time, so a node
//! that has not noticed the loss of its leadership does no harm.

use forebay_archive::{Archive, Bucket, ClusterId, JobRecords};
use forebay_core::item::ItemRef;
use forebay_dynamodb::backup::{BackupError, BackupFault};
use forebay_dynamodb::item_to_json;
use forebay_dynamodb::transfer::{Direction, Outcome, Transfer};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::watch;

use super::buckets::of_bucket;
use super::records::Transfers;
use crate::backup::{Result, Source, of_archive, time};
use crate::formats::definition::Definition;
use crate::formats::export::{DataEncoder, DataFile, Summary, manifests};
use crate::scheduler::Job;

/// The JSON in one data file, which is built in memory.
const FILE_BYTES: u64 = 64 << 20;

/// The stored form. Later releases must read it.
#[derive(Clone, Serialize, Deserialize)]
struct Step {
    source: Source,
    /// Step 0 only fixes the source, and has no file.
    number: usize,
    file: Option<DataFile>,
    last_key: Vec<u8>,
    /// With the earlier steps.
    outcome: Outcome,
}

impl Step {
    fn name(&self) -> String {
        format!("{:020}-{:07}", self.source.time_micros, self.number)
    }
}

/// An export under way.
pub(super) struct Export {
    transfer: Transfer,
    bucket: Bucket,
    files: Vec<DataFile>,
    last: Step,
}

impl Export {
    pub(super) async fn resume(
        all: &Transfers,
        transfer: Transfer,
        bucket: Bucket,
    ) -> Result<Export> {
        let steps = all.records.steps::<Step>(&transfer.id).await.map_err(of_archive)?;
        // The steps of another state begin at 0 again.
        let steps =
            steps.into_iter().enumerate().map_while(|(at, it)| (it.number == at).then_some(it));
        let mut steps = Vec::from_iter(steps);
        let files = steps.iter().filter_map(|step| step.file.clone()).collect();
        if let Some(last) = steps.pop() {
            return Ok(Export { transfer, bucket, files, last });
        }
        let source = all.source(&transfer).await?;
        let outcome =
            Outcome { unix_millis: Some(source.time_micros / 1000), ..Outcome::default() };
        let last = Step { source, number: 0, file: None, last_key: Vec::new(), outcome };
        all.records.add_step(&transfer.id, &last.name(), &last).await.map_err(of_archive)?;
        Ok(Export { transfer, bucket, files, last })
    }

    /// Returns the export with its outcome.
    pub(super) async fn write(
        mut self,
        archive: &Archive,
        cluster: ClusterId,
        progress: &watch::Sender<Outcome>,
        job: &Job,
    ) -> Result<Transfer> {
        let corrupt = |why: String| BackupError::new(BackupFault::Corrupt, why);
        let records = JobRecords::new(archive, cluster, Direction::Export.name());
        let Step { source, last_key: resume, outcome, .. } = self.last.clone();
        progress.send_replace(outcome);
        let replay = source.replay(archive, |_| {}).await?;
        let total = replay.totals().items;
        let mut items = replay.items(Some(&resume)).await.map_err(of_archive)?;
        let mut file = DataEncoder::new(Vec::new());
        while let Some(batch) = items.next_batch().await.map_err(of_archive)? {
            job.reach(&self.last.last_key);
            for (key, item) in batch.iter() {
                let item = ItemRef::validate(item).map_err(|it| corrupt(it.to_string()))?;
                file.add(&item_to_json(item)).expect("memory takes any bytes");
                key.clone_into(&mut self.last.last_key);
                if file.json_bytes >= FILE_BYTES {
                    let full = std::mem::replace(&mut file, DataEncoder::new(Vec::new()));
                    self.upload(full, &records).await?;
                    progress.send_replace(self.last.outcome.clone());
                }
            }
        }
        if file.json_bytes > 0 || self.files.is_empty() {
            self.upload(file, &records).await?;
        }
        let written = self.last.outcome.items;
        if written != total {
            return Err(corrupt(format!(
                "the files have {written} item(s), but the archive has {total}"
            )));
        }
        self.upload_manifests(archive).await?;
        Ok(Transfer { outcome: self.last.outcome, ..self.transfer })
    }

    async fn upload(&mut self, encoder: DataEncoder<Vec<u8>>, records: &JobRecords) -> Result<()> {
        let step = &mut self.last;
        step.number += 1;
        step.outcome.bytes += encoder.json_bytes;
        let key = format!("{}/data/{}.json.gz", self.transfer.folder(), step.name());
        let (bytes, file) = encoder.finish(key.clone()).expect("memory takes any bytes");
        self.bucket.upload(&key, bytes).await.map_err(of_bucket)?;
        step.outcome.items += file.item_count;
        step.file = Some(file.clone());
        self.files.push(file);
        records.add_step(&self.transfer.id, &step.name(), step).await.map_err(of_archive)
    }

    async fn upload_manifests(&self, archive: &Archive) -> Result<()> {
        let Transfer { id, table, request, begun_unix_millis, .. } = &self.transfer;
        let (source, folder) = (&self.last.source, self.transfer.folder() + "/");
        let archived = source.table(archive).await?.definition;
        let capacity = archived.record.capacity.unwrap_or_default();
        let definition = Definition::new(archived.record.schema, capacity, archived.settings);
        let times = [begun_unix_millis * 1000, archive.runtime.now_micros(), source.time_micros];
        let mut summary =
            json!(Summary::new(request.table_arn.clone(), &folder, &self.files, times.map(time)));
        summary["exportArn"] = json!(format!("{}/export/{id}", request.table_arn));
        summary["s3Bucket"] = json!(request.bucket);
        summary["s3Prefix"] = request.parameters["S3Prefix"].clone();
        summary["billedSizeBytes"] = json!(self.last.outcome.bytes);
        for (name, text) in manifests(table, &definition, &self.files, &summary) {
            self.bucket.upload(&format!("{folder}{name}"), text.into()).await.map_err(of_bucket)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_step_is_read() {
        let golden = r#"{"source":{"name":"orders","key":{"cluster":"01010101010101010101010101010101","id":7},"time_micros":5,"backup":null},"number":1,"file":{"itemCount":3,"md5Checksum":"m","dataFileS3Key":"k"},"last_key":[1,2],"outcome":{"items":3,"read_items":0,"errors":0,"bytes":9,"unix_millis":4,"failure":null}}"#;
        let step: Step = serde_json::from_str(golden).unwrap();
        assert_eq!(serde_json::to_string(&step).unwrap(), golden);
        assert_eq!(step.name(), "00000000000000000005-0000001");
    }
}
