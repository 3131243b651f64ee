//! A node's archiver: it keeps the node's copy of the definitions, resolves transactions, and pumps the feeds if
//! the run has an archive.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use forebay_archive::{Archive, LocalBoxFuture, Runtime};
use forebay_core::archive::{ArchiveCommand, ArchiveSettings, ArchiverReport};
use forebay_net::definitions::Definitions;
use forebay_net::metrics::ShardMetrics;
use forebay_services::archiver::{Pump, PumpOptions, Shards, claiming};
use forebay_services::backup::SystemClient;
use forebay_services::backup::tasks::run_tasks;
use forebay_services::{RecoveryOptions, TransactionRecovery};
use futures_util::future::join;

use crate::archive::CLUSTER;
use crate::indexes::Shared;
use crate::process::Host;

pub(crate) const INTERVAL: Duration = Duration::from_secs(1);

pub(super) fn tasks(
    host: Rc<Host<Shared>>,
    archive: Option<Archive>,
    node_id: [u8; 16],
    metrics: Arc<ShardMetrics>,
) -> Vec<LocalBoxFuture<'static, ()>> {
    let pump =
        archive.map(|it| Box::pin(pump(Rc::clone(&host), it, node_id)) as LocalBoxFuture<'_, ()>);
    let transactions =
        TransactionRecovery::new(host.clone(), host.clone(), RecoveryOptions::default());
    let resolve: LocalBoxFuture<'_, ()> = Box::pin(async move { transactions.run().await });
    let keep: LocalBoxFuture<'_, ()> = Box::pin(async move {
        let cluster = SystemClient::new(host.clone(), host.clone()).shards(CLUSTER);
        loop {
            if let Some(definitions) = definitions(&cluster, node_id).await {
                metrics.publish_definitions(definitions);
            }
            host.sleep(INTERVAL).await;
        }
    });
    pump.into_iter().chain([keep, resolve]).collect()
}

async fn definitions(cluster: &Shards, node_id: [u8; 16]) -> Option<Definitions> {
    let state = cluster
        .ask(ArchiveCommand::Report(ArchiverReport { node_id, ..Default::default() }))
        .await
        .ok()?;
    let all = cluster
        .ask(ArchiveCommand::Definitions { known: Default::default(), after: 0 })
        .await
        .ok()?;
    let tables =
        all.definitions.into_iter().map(|(id, item)| Some((id, item?))).collect::<Option<_>>()?;
    Some(Definitions { archive: state.archive, tables })
}

/// It never leaves the first folder, so a recovery that looks like a fork stops the archive.
pub(crate) async fn pump(host: Rc<Host<Shared>>, archive: Archive, node_id: [u8; 16]) {
    let system = SystemClient::new(host.clone(), host.clone());
    let start = ArchiveCommand::Start { settings: ArchiveSettings::default(), node_id };
    while system.shards(CLUSTER).ask(start.clone()).await.is_err() {
        host.sleep(INTERVAL).await;
    }
    let own = Rc::new(Shards::new(CLUSTER, host.clone(), host.clone()));
    let archive = claiming(archive, Rc::clone(&own));
    let pump = Pump::new(
        archive.clone(),
        Rc::clone(&own),
        PumpOptions { interval: INTERVAL, ..Default::default() },
    );
    join(pump.run(), run_tasks(&own, &system, &archive)).await;
}
