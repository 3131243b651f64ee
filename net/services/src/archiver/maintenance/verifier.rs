//! Does the verifications, and with them the snapshots, that maintenance requests of one node.
//!
//! A request stays in the archive until its work is done, so a new leader of the system group interrupts nothing.
//! The node only coordinates: all nodes share the work.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use forebay_archive::{
    Archive, Error, LocalBoxFuture, Meter, Owner, Request, Runtime, TableKey, TableView,
};
use futures_util::future::join;

use super::MaintenanceOptions;
use crate::archiver::time::ClusterTime;
use crate::archiver::{Coordinator, Shards, VerifyOptions, verify_with};
use crate::runtime::scheduler::{Job, JobSet};

/// One verification of a table.
#[derive(Clone, Copy, Debug)]
pub(super) struct VerificationTask {
    table: TableKey,
    options: VerifyOptions,
    /// About what it downloads.
    pub(super) bytes: u64,
}

impl VerificationTask {
    pub(super) fn new(
        table: TableKey,
        view: &TableView,
        options: &MaintenanceOptions,
        time: &dyn Runtime,
    ) -> VerificationTask {
        let options = options.verify_options(view, time.now_micros());
        VerificationTask {
            table,
            options,
            bytes: view.verification_bytes(options.reads_everything),
        }
    }

    /// Verifies at the job's rate, with all nodes for whatever is large, and stores the result.
    pub(super) async fn coordinate(
        self,
        archive: &Archive,
        coordinator: &Coordinator,
    ) -> Result<(), Error> {
        let work =
            coordinator.work(archive, self.table.cluster, Owner::Verification(self.table.id));
        let archive = metered(archive.clone(), coordinator.job.clone(), self.bytes);
        verify_with(&archive, self.table, self.options, Some(&work)).await.map(drop)
    }
}

struct JobMeter {
    job: Job,
    total_bytes: u64,
}

impl Meter for JobMeter {
    fn pay(&self, bytes: u64, read_bytes: u64) -> LocalBoxFuture<'_, ()> {
        self.job.set_done(read_bytes.min(self.total_bytes), self.total_bytes);
        Box::pin(self.job.pay(bytes))
    }
}

/// The archive for a job that downloads about `total_bytes`.
pub(super) fn metered(archive: Archive, job: Job, total_bytes: u64) -> Archive {
    archive.metered(Rc::new(JobMeter { job, total_bytes }))
}

/// A node's name in a [`Request::Verify`].
pub(super) fn short_id(node_id: [u8; 16]) -> u64 {
    u128::from_be_bytes(node_id) as u64
}

/// The service that runs the verifications assigned to one node.
pub struct Verifier {
    archive: Archive,
    time: Rc<ClusterTime>,
    cluster: Rc<Shards>,
    options: MaintenanceOptions,
    node: u64,
    /// By table.
    errors: RefCell<BTreeMap<u64, String>>,
}

impl Verifier {
    /// It does nothing until [`Verifier::run`] is polled.
    pub fn new(
        mut archive: Archive,
        cluster: Rc<Shards>,
        options: MaintenanceOptions,
        node_id: [u8; 16],
    ) -> Verifier {
        let (time, node) = (ClusterTime::install(&mut archive), short_id(node_id));
        Verifier { archive, time, cluster, options, node, errors: RefCell::default() }
    }

    /// Never returns.
    pub async fn run(&self) {
        let tables = &JobSet::default();
        let search = async {
            loop {
                // The pump reports a failing store.
                if let Ok(requests) = self.archive.folder(self.cluster.id()).requests().await {
                    let own = requests.into_iter().filter_map(|request| match request {
                        Request::Verify { table, node } if node == self.node => Some(table),
                        _ => None,
                    });
                    let own: Vec<u64> = own.collect();
                    self.errors.borrow_mut().retain(|table, _| own.contains(table));
                    own.into_iter().for_each(|table| tables.start(table));
                }
                self.time.sleep(self.options.index_interval).await;
            }
        };
        let serve = tables.run(|table| async move {
            match self.verify(table).await {
                Ok(()) => self.errors.borrow_mut().remove(&table),
                Err(error) => self.errors.borrow_mut().insert(table, error),
            };
        });
        let _: ((), ()) = join(search, serve).await;
    }

    /// Why a requested verification has failed.
    #[must_use]
    pub fn last_error(&self) -> Option<String> {
        self.errors.borrow().values().next().cloned()
    }

    async fn verify(&self, id: u64) -> Result<(), String> {
        let (key, text) = (TableKey { cluster: self.cluster.id(), id }, |it: Error| it.to_string());
        let table = self.archive.table(key).await.map_err(text)?;
        let coordinator =
            Coordinator::new(Rc::clone(&self.cluster), self.options.job(table.name()));
        let step = coordinator.job.step(async {
            self.time.synchronize(&self.cluster).await.map_err(text)?;
            let view = self.archive.view(key).await.map_err(text)?;
            // Another node may have done it meanwhile.
            if self.options.due_micros(&view, self.time.now_micros()).is_some() {
                let task = VerificationTask::new(key, &view, &self.options, &*self.time);
                task.coordinate(&self.archive, &coordinator).await.map_err(text)?;
            }
            let request = Request::Verify { table: id, node: self.node };
            self.archive.folder(key.cluster).delete_request(request).await.map_err(text)
        });
        step.await.map_err(|error| format!("cannot verify table {}: {error}", table.name()))
    }
}
