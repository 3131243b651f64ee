//! A node's archiver: it reports the node's cluster key, pumps the feeds and runs restores. On the node that leads the
//! system group, it also archives the last writes of deleted tables.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use forebay_archive::{Archive, LocalBoxFuture, Runtime};
use forebay_core::archive::{ArchiveCommand, ArchiverReport};
use forebay_core::keyring::Keyring;
use forebay_net::replication::NodeEncryption;
use forebay_services::Transport;
use forebay_services::archiver::{PumpOptions, flush_deleted};
use forebay_services::backup::restore::{Reader, run_restores};
use forebay_services::backup::{Result, Source, SystemClient};
use forebay_services::scheduler::Job;
use futures_util::future::join_all;

use super::operator::Desk;
use crate::archive::CLUSTER;
use crate::indexes::Shared;
use crate::losses::archiver::{INTERVAL, pump};
use crate::process::Host;

const DELETIONS_INTERVAL: Duration = Duration::from_millis(200);

/// Every node's key file.
pub(super) fn encryption() -> NodeEncryption {
    let keys = Keyring::parse(&"1".repeat(64), || [0; 32]).expect("it is one key");
    NodeEncryption { keys, drives_encrypted: false }
}

pub(super) fn tasks(
    host: Rc<Host<Shared>>,
    archive: Archive,
    node_id: [u8; 16],
    desk: Rc<RefCell<Desk>>,
) -> Vec<LocalBoxFuture<'static, ()>> {
    vec![
        Box::pin(pump(Rc::clone(&host), archive.clone(), node_id)),
        Box::pin(report(Rc::clone(&host), node_id, desk)),
        Box::pin(flush_deletions(Rc::clone(&host), archive.clone())),
        Box::pin(restore(host, archive)),
    ]
}

fn system(host: &Rc<Host<Shared>>) -> SystemClient {
    SystemClient::new(host.clone(), host.clone())
}

async fn report(host: Rc<Host<Shared>>, node_id: [u8; 16], desk: Rc<RefCell<Desk>>) {
    let cluster = system(&host).shards(CLUSTER);
    loop {
        let has_key = desk.borrow().is_key_installed;
        let encryption = if has_key { encryption().report() } else { Default::default() };
        let report = ArchiverReport { node_id, encryption, ..Default::default() };
        let _ = cluster.ask(ArchiveCommand::Report(report)).await;
        host.sleep(INTERVAL).await;
    }
}

async fn flush_deletions(host: Rc<Host<Shared>>, archive: Archive) {
    let cluster = Rc::new(system(&host).shards(CLUSTER));
    loop {
        if host.system_leader().is_some() {
            let state = cluster.ask(ArchiveCommand::Describe).await.unwrap_or_default();
            let flush = |table| flush_deleted(&archive, &cluster, PumpOptions::default(), table);
            join_all(state.deleting.into_iter().map(flush)).await;
        }
        host.sleep(DELETIONS_INTERVAL).await;
    }
}

async fn restore(host: Rc<Host<Shared>>, archive: Archive) {
    let read = async |source: &Source, _: &Job| {
        Reader::prepare(|feeder| feeder.run(archive.clone(), source.clone(), |_| {})).await
    };
    let ignore = |_: &str, _: &Source, _: &Result<()>| {};
    run_restores(&system(&host), (&archive, CLUSTER), read, ignore).await;
}
