//! `/overview`: the cluster as one HTML page, without scripts or other resources. `/quorums` is a part of it, as text.
//!
//! A request starts a thread that asks the cluster ([`facts`]) and writes the page ([`html`]). Only one such thread runs
//! at a time, and only its request waits for it, so browsers can neither load the cluster nor delay `/health`.

mod facts;
mod html;

use crate::address::local;
use crate::admin_client::quorums::{render, unserved};

use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use forebay_net::client::availability::lock;
use forebay_net::node::Node;
use forebay_net::operator::ClusterPage;

/// A page of this age is served without asking the cluster.
const FRESH: Duration = Duration::from_secs(2);
/// An older page is not served at all.
const STALE: Duration = Duration::from_secs(60);
/// Below the operator port's timeout.
const WAIT: Duration = Duration::from_secs(3);

#[derive(Default)]
struct Cache {
    page: Option<(Instant, String)>,
    refresh: Option<JoinHandle<()>>,
}

/// Lets the node's operator port serve the page, unless it does already.
pub(super) fn show(node: &Node) {
    let Some(control) = node.control() else { return };
    let shows_keys = control.shows_keys();
    control.show_overview(|| {
        let (native, (pages, lists)) = (node.native_addrs()[0], Default::default());
        let quorums = move || {
            let list = cached(&lists, move || render(&unserved(local(native))));
            list.unwrap_or_else(|| "The partitions' quorums are still being checked.\n".to_owned())
        };
        let last_poll = Arc::<facts::LastPoll>::default();
        Box::new(move |page| {
            let (quorums, last_poll) = (quorums.clone(), Arc::clone(&last_poll));
            match page {
                ClusterPage::Quorums => quorums(),
                ClusterPage::Overview => cached(&pages, move || {
                    html::page(&facts::gather(native, quorums(), &last_poll, shows_keys))
                })
                .unwrap_or_else(html::loading),
            }
        })
    });
}

/// None if `write` takes long, and the cache has no recent page.
fn cached(
    cache: &Arc<Mutex<Cache>>,
    write: impl FnOnce() -> String + Send + 'static,
) -> Option<String> {
    let younger = |cache: &Cache, age| {
        cache.page.as_ref().filter(|(at, _)| at.elapsed() < age).map(|(_, page)| page.clone())
    };
    let (done, finished) = channel::<()>();
    let (mut held, own) = (lock(cache), Arc::clone(cache));
    if let Some(page) = younger(&held, FRESH) {
        return Some(page);
    }
    let refresh = move || {
        let page = write();
        lock(&own).page = Some((Instant::now(), page));
        drop(done);
    };
    match held.refresh.as_ref().is_none_or(JoinHandle::is_finished) {
        true => {
            held.refresh = std::thread::Builder::new().name("overview".into()).spawn(refresh).ok()
        }
        false => drop(refresh),
    }
    drop(held);
    // This ends as soon as `refresh` has run or was dropped.
    let _ = finished.recv_timeout(WAIT);
    younger(&lock(cache), STALE)
}
