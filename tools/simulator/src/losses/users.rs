//! The process outside the cluster: [writers](super::writers), the operator with the production recovery, and the audit.

use std::cell::RefCell;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use forebay_archive::{Archive, Definition, LocalBoxFuture, Runtime, TableKey};
use forebay_core::derived::index_table_name;
use forebay_core::message::CreateTableRequest;
use forebay_core::table::{
    Features, Index, KeySchema, KeyType, Projected, StreamView, TableRecord, TableSettings,
};

use forebay_recovery::{Event, Recovery, Request};
use forebay_services::archiver::{Maintenance, MaintenanceOptions, VerifyOptions, verify};
use forebay_services::backup::SystemClient;
use futures_util::future::{join3, select};

use super::cut_off::KnownTables;
use super::ledger::Ledger;
use super::model::Model;
use super::restores::Restores;
use super::writers::Writers;
use crate::archive::CLUSTER;
use crate::indexes::Shared;
use crate::indexes::auditor::{Auditor, RETRY};
use crate::indexes::compare::{self, Rows};
use crate::process::Host;

const TABLE: &str = "ledger";
/// A command that begins this long after the last fault must succeed.
const CALM_MICROS: u64 = 5_000_000;
const NOTICE_MICROS: u64 = 1_000_000;
/// Longer than a write takes, and than the clocks differ.
const QUIET: Duration = Duration::from_secs(1);

/// What the script asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Task {
    Recover,
    /// The writers pause meanwhile.
    Audit,
}

/// What the script and this process tell each other.
#[derive(Default)]
pub(super) struct Desk {
    /// Taking it away interrupts it.
    pub(super) task: Option<Task>,
    pub(super) request: Option<Request>,
    /// Counts the steps and releases of all recoveries.
    pub(super) steps: u64,
    pub(super) ledger: Ledger,
    pub(super) model: Model,
    pub(super) known_tables: KnownTables,
    /// For the trace.
    pub(super) lines: Vec<String>,
    /// The recovery has just decided to replace the system group.
    pub(super) recreates_system: bool,
    pub(super) violation: Option<String>,
    obstacle: String,
}

impl Desk {
    pub(super) fn unfinished(&self) -> Option<String> {
        self.task.map(|task| format!("{task:?} does not end: {}", self.obstacle))
    }
}

struct Users {
    auditor: Auditor,
    archive: Option<Archive>,
    desk: Rc<RefCell<Desk>>,
    table: TableRecord,
    writers: Writers,
}

fn features() -> Features {
    let index = Index {
        name: "by-value".to_owned(),
        schema: KeySchema::partition_only("v", KeyType::N).into(),
        projected: Projected::KeysOnly,
        is_local: false,
        declared_capacity: None,
    };
    Features {
        indexes: vec![index],
        stream_view: Some(StreamView::NewAndOldImages),
        ttl_attribute: None,
    }
}

pub(super) fn tasks(
    host: Rc<Host<Shared>>,
    archive: Option<Archive>,
    desk: Rc<RefCell<Desk>>,
) -> Vec<LocalBoxFuture<'static, ()>> {
    let maintain = archive.clone().map(|archive| {
        let cluster = Rc::new(SystemClient::new(host.clone(), host.clone()).shards(CLUSTER));
        let pace = MaintenanceOptions {
            index_interval: 2 * QUIET,
            verify_interval: 8 * QUIET,
            ..Default::default()
        };
        Box::pin(async move { Maintenance::new(archive, cluster, pace).run().await })
            as LocalBoxFuture<'_, ()>
    });
    let work = async move {
        let auditor = Auditor(host);
        let create = CreateTableRequest {
            name: TABLE,
            partition_key: "id",
            partition_key_type: b'S',
            sort_key: "",
            sort_key_type: 0,
            partitions: 3,
        };
        let created = async || {
            auditor.0.offer(&create).await;
            let (table, _) = auditor.describe(TABLE).await?;
            auditor.configure(&table, &features()).await.map(|()| table)
        };
        let table = auditor.until("the table", created).await;
        let settings = TableSettings { features: features(), ..TableSettings::default() };
        let definition = Definition { record: table.clone(), settings }.to_bytes();
        desk.borrow().known_tables.borrow_mut().insert(TABLE.to_owned(), definition);
        let writers = Writers::new(Rc::clone(&auditor.0), Rc::clone(&desk), table.clone());
        let users = Users { auditor, archive, desk, table, writers };
        let watch = async {
            if let Some(restores) = users.restores() {
                restores.watch().await;
            }
        };
        join3(users.writers.run(), watch, users.serve()).await;
    };
    maintain.into_iter().chain([Box::pin(work) as _]).collect()
}

impl Users {
    fn task(&self) -> Option<Task> {
        self.desk.borrow().task
    }

    fn restores(&self) -> Option<Restores<'_>> {
        let table = TableKey { cluster: CLUSTER, id: self.table.id.0 };
        Some(Restores { archive: self.archive.as_ref()?, table, desk: &self.desk })
    }

    async fn serve(&self) {
        let (host, mut audited) = (&*self.auditor.0, Vec::new());
        loop {
            host.sleep(RETRY).await;
            match self.task() {
                Some(Task::Recover) => {
                    let interrupted = async {
                        while self.task().is_some() {
                            host.sleep(Duration::from_millis(4)).await;
                        }
                    };
                    select(pin!(self.recover()), pin!(interrupted)).await;
                }
                Some(Task::Audit) => {
                    let verdict = self.audit(&mut audited).await;
                    let mut desk = self.desk.borrow_mut();
                    (desk.task, desk.violation) = (None, desk.violation.take().or(verdict.err()));
                }
                None => {}
            }
        }
    }

    /// One run of the command.
    async fn recover(&self) {
        let (host, began_micros) = (&self.auditor.0, self.auditor.0.now_micros());
        let (archive, desk, clock) = (self.archive.clone(), Rc::clone(&self.desk), Rc::clone(host));

        let observe = move |event: Event<'_>| {
            let desk = &mut *desk.borrow_mut();
            desk.obstacle = match event {
                Event::Step(step) => step.to_owned(),
                Event::Releasing(loss) => format!("{}, {loss}", loss.table),
                Event::RecreatingSystem => {
                    desk.recreates_system = true;
                    return;
                }
                Event::Interrupted(_) | Event::Warning(_) | Event::Filled(..) => return,
            };
            desk.steps += 1;
            desk.lines.push(format!("operator: {}", desk.obstacle));
            if let Event::Releasing(loss) = event
                && loss.has_items()
            {
                desk.violation =
                    desk.violation.take().or(desk.ledger.report(loss, clock.now_micros()).err());
            }
        };
        let command = forebay_recovery::Host {
            transport: host.clone(),
            runtime: host.clone(),
            open_archive: Box::new(move |_| Ok(archive.clone())),
            observe: Box::new(observe),
        };
        let request = self.desk.borrow().request.clone().expect("the script has set it");
        let result = async { Recovery::check(command, request).await?.run().await }.await;
        let desk = &mut *self.desk.borrow_mut();
        desk.lines.push(format!("operator: {result:?}"));
        match result {
            // Until a loss is noticed, a sole voter may still give a vote to its lost learner.
            Ok(()) if began_micros > desk.ledger.fault_micros + NOTICE_MICROS => desk.task = None,
            Err(error) if began_micros > desk.ledger.fault_micros + CALM_MICROS => {
                desk.violation = Some(format!("the command fails without a fault: {error}"));
            }
            _ => {}
        }
    }

    async fn until<T>(&self, attempt: impl AsyncFn() -> Result<T, String>) -> T {
        let noted =
            async || attempt().await.map_err(|it| self.desk.borrow_mut().obstacle = it).ok();
        self.auditor.until("the audit", noted).await
    }

    /// `audited` has the items at each audit, which must stay restorable.
    async fn audit(&self, audited: &mut Vec<(u64, Rows)>) -> Result<(), String> {
        let (auditor, index) = (&self.auditor, &features().indexes[0]);
        self.until(async || {
            for _ in 0..20 {
                self.writers.add(2).await.then_some(()).ok_or("a write fails")?;
            }
            let are_over = self.writers.are_transactions_over().await;
            Ok(are_over.then_some(()).ok_or("a transaction is open")?)
        })
        .await;
        auditor.0.sleep(QUIET).await;
        let read =
            async |name: &str| auditor.read(name).await.ok_or(format!("{name} is unreadable"));
        let items = self.until(async || read(TABLE).await).await;
        {
            let (Desk { model, ledger, .. }, now_micros) =
                (&mut *self.desk.borrow_mut(), auditor.0.now_micros());
            ledger.audit(&items)?;
            model.settle(now_micros);
            model.check(&items, now_micros, ledger).map_err(|it| format!("the table {it}"))?;
        }
        self.until(async || {
            let (table, settings) = auditor.describe(TABLE).await.ok_or("the table is unknown")?;
            (table.id == self.table.id && settings.features == features())
                .then_some(())
                .ok_or("the settings differ")?;
            if !auditor.is_delivered(&table).await {
                return Err(format!(
                    "a queue is not delivered: {:?}",
                    auditor.partitions(table.id.0).await
                ));
            }
            compare::index(
                &table,
                index,
                &items,
                &read(&index_table_name(TABLE, &index.name)).await?,
            )
        })
        .await;
        let Some(restores) = self.restores() else { return Ok(()) };
        let Restores { archive, table: key, .. } = restores;
        let quiet_micros = auditor.0.now_micros();
        let reached = async || {
            let timeline = archive.timeline(key).await.map_err(|it| it.to_string())?;
            let latest = timeline.latest_micros().filter(|it| *it >= quiet_micros);
            Ok((latest.ok_or(format!("the archive has {:?}", timeline.windows()))?, timeline))
        };
        let (latest_micros, timeline) = self.until(reached).await;
        self.desk.borrow_mut().ledger.archived_micros = Some(latest_micros);
        audited.push((latest_micros, items));
        for (micros, items) in audited {
            let restored = restores.items(&timeline, *micros).await;
            if restored.map_err(|it| format!("a restore to {micros} fails: {it}"))? != *items {
                return Err(format!("a restore to {micros} differs from the table at that time"));
            }
        }
        restores.audit(&timeline).await?;
        let options = VerifyOptions { reads_everything: true, ..VerifyOptions::default() };
        let verified = verify(archive, key, options).await.map_err(|it| it.to_string())?;
        match (verified.mismatches.first(), verified.problems.first()) {
            (None, None) => Ok(()),
            found => Err(format!("verification reports {found:?}")),
        }
    }
}
