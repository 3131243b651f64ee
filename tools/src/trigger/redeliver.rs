//! `trigger --redeliver`: posts the records in the failure table again, and removes those that the handler accepts.
//!
//! A failure's id is its shard's id and its sequence number. A shard's id begins with its creation time, so the table
//! has each item's records in order.

use std::collections::BTreeSet;

use forebay_core::plural::counted;
use forebay_server::console;
use forebay_server::exit::{Exit, Failure};

use super::Result;
use super::handler::Handler;
use super::queue::Pending;
use super::response::Fault;
use super::store::{FailureRow, Store};

#[derive(Default)]
struct Redelivery {
    delivered: u64,
    kept: u64,
    gaps: u64,
    /// The items that have a kept record. Their later records must not overtake it.
    blocked: BTreeSet<u64>,
}

/// Tries each record once. Fails if any is left.
pub(super) async fn run(store: &Store, handler: &Handler) -> Result<()> {
    let mut redelivery = Redelivery::default();
    let ended =
        store.for_each_failure(async |row| redelivery.take(store, handler, row).await).await;
    let Redelivery { delivered, kept, gaps, .. } = redelivery;
    console::print(&format!("redelivered={delivered} kept={kept} gaps={gaps}\n"));
    ended?;
    match kept {
        0 => Ok(()),
        _ => Err(Failure::new(
            Exit::Other,
            format!("the failure table still has {}", counted(kept, "record")),
        )),
    }
}

impl Redelivery {
    async fn take(&mut self, store: &Store, handler: &Handler, row: FailureRow<'_>) -> Result<()> {
        let Some(json) = &row.record else {
            self.gaps += 1;
            return Ok(());
        };
        let record = serde_json::from_str(json).ok().as_ref().and_then(Pending::new);
        let problem = match &record {
            None => "it is not a stream record".to_owned(),
            Some(_) if row.is_cut => "it was too large to be stored with its images".to_owned(),
            Some(it) if self.blocked.contains(&it.item) => {
                "an earlier record of its item is kept".to_owned()
            }
            Some(_) => match handler.post(record.as_slice()).await {
                Ok(()) => {
                    self.delivered += 1;
                    return store.remove_failure(&row).await;
                }
                Err((Fault::Unavailable, problem)) => {
                    return Err(Failure::new(
                        Exit::Unreachable,
                        format!("the handler is unavailable: {}", problem.summary),
                    ));
                }
                Err((_, problem)) => problem.summary,
            },
        };
        console::note(&format!("kept {}: {problem}", row.id));
        self.kept += 1;
        self.blocked.extend(record.map(|it| it.item));
        Ok(())
    }
}
