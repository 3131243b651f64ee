//! Archives the last writes of a deleted table, whose partitions wait for that (**Rule (archive drain)**).

use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use forebay_archive::{Archive, Error, TableKey};
use forebay_core::archive::ArchiveCommand;
use forebay_core::ids::TableId;
use futures_util::future::{Either, select};

use super::{Pump, PumpOptions, Shards, mark, wait_marked};

/// For each step. The nodes' own pumps go on between attempts.
const PATIENCE: Duration = Duration::from_secs(10);
/// A flush also waits for dead shards, which the proof does not need.
const FLUSH_PATIENCE: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// One attempt. It lets the system group drop the table once a time after all its writes is restorable. `cluster` must
/// name the shards of all nodes: a second pump serves them, so that their own need no notice.
pub async fn flush_deleted(
    archive: &Archive,
    cluster: &Rc<Shards>,
    options: PumpOptions,
    table: u64,
) -> Result<(), Error> {
    let (key, only_table) = (TableKey { cluster: cluster.id(), id: table }, Some(TableId(table)));
    // While the store is down, marks would only add to the backlog.
    archive.folder(key.cluster).claims().await?;
    let pump =
        Pump::new(archive.clone(), Rc::clone(cluster), PumpOptions { only_table, ..options });
    let prove = async {
        let time_micros = mark(cluster, &**archive.runtime(), table, PATIENCE).await?;
        let _ = pump.flush(only_table, FLUSH_PATIENCE).await;
        wait_marked(archive, key, time_micros, PATIENCE).await.map(|(_, time_micros)| time_micros)
    };
    // The system group does not know that internal tables are left out.
    let is_left_out = async {
        while pump.stats().tables.iter().all(|table| table.is_archived) {
            archive.runtime().sleep(POLL_INTERVAL).await;
        }
    };
    // The pump must be dropped before the next write, which would wait for a claim that the pump has begun.
    let proved = match select(pin!(prove), select(pin!(is_left_out), pin!(pump.run()))).await {
        Either::Left((proved, _)) => Some(proved),
        Either::Right(_) => None,
    };
    if let Some(proved) = proved {
        // The table's unfinished backups and exports may get no mark of their own (Rule (accepted backups)).
        cluster.secure(table, None, proved?).await?;
        archive.mark_deleted(key).await?;
    }
    cluster
        .ask(ArchiveCommand::Flushed { table })
        .await
        .map(drop)
        .map_err(|error| Error::Behind(error.message))
}
