//! A backfill's run of rows. One that may use a temporary file lives on its own thread, because the pump's thread
//! delivers the changes of all tables, and must not wait for a disk.
//!
//! A run has up to 2 GiB of one partition's rows. Without scratch space, or while more than two tables backfill on a
//! shard, it ends when its memory is full. Sorting saves few leaves in an index that is many times larger than a run.

use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::sync::mpsc;

use forebay_archive::{RunSorter, Runtime, SortedRun};
use tokio::sync::oneshot;

use crate::runtime::client::Rows;

/// What one step writes.
const BATCH_ROWS_MAX: usize = 4096;
const BATCH_BYTES_MAX: usize = 2 << 20;

/// Rows by the id of their index's table.
pub(super) type IndexRows = BTreeMap<u64, Rows>;

pub(super) struct Sorting {
    sorter: RunSorter,
    sorted: Option<SortedRun>,
}

impl Sorting {
    fn new(runtime: Rc<dyn Runtime>, scratch_bytes: u64) -> Sorting {
        Sorting { sorter: RunSorter::new(runtime, 0, scratch_bytes), sorted: None }
    }
}

type Call = Box<dyn FnOnce(&mut Sorting) + Send>;

pub(super) enum Run {
    InMemory(Box<Sorting>),
    /// The thread ends, and its file vanishes, when the sender is dropped.
    OnThread(mpsc::Sender<Call>),
}

impl Run {
    pub(super) fn new(runtime: &Rc<dyn Runtime>, scratch_bytes: u64) -> Run {
        let (sender, calls) = mpsc::channel::<Call>();
        let serve = move || {
            crate::host::lower_priority();
            let mut sorting = Sorting::new(crate::host::runtime(), scratch_bytes);
            calls.iter().for_each(|call| call(&mut sorting));
        };
        let thread = std::thread::Builder::new().name("backfill-sort".into());
        if scratch_bytes > 0 && thread.spawn(serve).is_ok() {
            return Run::OnThread(sender);
        }
        Run::InMemory(Box::new(Sorting::new(Rc::clone(runtime), 0)))
    }

    async fn call<T: Send + 'static>(
        &mut self,
        call: impl FnOnce(&mut Sorting) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        match self {
            Run::InMemory(sorting) => call(sorting),
            Run::OnThread(calls) => {
                let (reply, result) = oneshot::channel();
                let _ = calls.send(Box::new(move |sorting| _ = reply.send(call(sorting))));
                result.await.map_err(|_| io::Error::other("the sorting thread has ended"))?
            }
        }
    }

    /// Returns whether the run takes more rows.
    pub(super) async fn add(&mut self, rows: IndexRows, memory_bytes: u64) -> io::Result<bool> {
        self.call(move |Sorting { sorter, .. }| {
            // The merge takes as much memory again.
            sorter.set_memory_bytes(memory_bytes as usize / 2);
            for (table, rows) in rows {
                for (mut key, row) in rows {
                    // The indexes share the run, so each key ends with its table.
                    key.extend(table.to_be_bytes());
                    sorter.push(&key, &row);
                }
            }
            Ok(!sorter.is_full())
        })
        .await
    }

    /// The next rows in key order, and how far they are from `first` towards `last`. None after the last.
    pub(super) async fn next_batch(
        &mut self,
        (first, last): (u64, u64),
    ) -> io::Result<Option<(IndexRows, u64)>> {
        self.call(move |Sorting { sorter, sorted }| {
            let run = match sorted {
                Some(run) => run,
                None => sorted.insert(sorter.take()?),
            };
            let mut rows = IndexRows::new();
            for (key, row) in run.next_batch(BATCH_ROWS_MAX, BATCH_BYTES_MAX)? {
                let (key, table) = key.split_last_chunk().expect("it ends with its table");
                rows.entry(u64::from_be_bytes(*table)).or_default().push((key.to_vec(), row));
            }
            Ok((!rows.is_empty()).then(|| (rows, run.progress_between(first, last))))
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Adds rows of two indexes with equal keys, and checks what comes out. Returns the rows that each could add.
    async fn fill_and_drain(scratch_bytes: u64) -> usize {
        let key = |number: usize| (number as u64 * 7_919 % 10_000).to_be_bytes().to_vec();
        let mut run = Run::new(&crate::host::runtime(), scratch_bytes);
        let (mut added, mut written) = (IndexRows::new(), IndexRows::new());
        for first in (0..10_000).step_by(100) {
            let rows =
                |table: u64| (first..first + 100).map(move |it| (key(it), vec![table as u8; 200]));
            let slice = IndexRows::from([1, 2].map(|table| (table, rows(table).collect())));
            slice.keys().for_each(|table| added.entry(*table).or_default().extend(rows(*table)));
            if !run.add(slice, 2 << 20).await.unwrap() {
                break;
            }
        }
        while let Some((batch, _)) = run.next_batch((0, 1)).await.unwrap() {
            batch
                .into_iter()
                .for_each(|(table, rows)| written.entry(table).or_default().extend(rows));
        }
        added.values_mut().for_each(|rows| rows.sort());
        assert!(written == added);
        written[&1].len()
    }

    #[test]
    fn a_run_exceeds_its_memory_only_with_scratch_space_and_yields_each_index_in_order() {
        let executor = tokio::runtime::Builder::new_current_thread().build().unwrap();
        assert_eq!([0, 1 << 30].map(|it| executor.block_on(fill_and_drain(it))), [2_100, 10_000]);
    }
}
