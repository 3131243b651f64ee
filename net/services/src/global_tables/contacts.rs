//! Keeps a copy of a region from sending to the original's peers (**Rule (clone)**).
//!
//! A copy has the original's ids, pairings and certificates. Only its addresses differ, and the peers' pairings name
//! the original's. So a process sends no write, setting or removal to a region until that region has greeted this
//! cluster. It then goes on, whatever happens to the link in the other direction.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;

use forebay_core::message::{CatalogRequest, ChangeRequest};
use forebay_core::planted::{self, Bug};

use crate::runtime::client::Client;
use crate::runtime::{Reply, Request};

/// The least time between two lookups, however many partitions wait.
const LOOKUP_PAUSE: Duration = Duration::from_millis(100);

/// The state of the check that this region is not a clone.
#[derive(Default)]
pub(super) struct Contacts {
    confirmed: RefCell<BTreeSet<String>>,
    /// The regions that the next lookup is for.
    wanted: RefCell<BTreeSet<String>>,
    lookup_at: Cell<Duration>,
}

impl Contacts {
    /// Whether this paired region has greeted the cluster.
    pub(super) async fn has(&self, local: &Client, region: &str) -> bool {
        if self.confirmed.borrow().contains(region) || planted::has(Bug::SendFromClone) {
            return true;
        }
        self.wanted.borrow_mut().insert(region.to_owned());
        if local.runtime.elapsed() >= self.lookup_at.get() {
            self.lookup_at.set(local.runtime.elapsed() + LOOKUP_PAUSE);
            let request = ChangeRequest::Catalog(CatalogRequest::Exists { table: 0 });
            if let Ok(Reply::Change(reply)) = local.call_system(Request::Change(&request)).await {
                let has_greeted =
                    |it: &String| reply.records.iter().all(|silent| silent != it.as_bytes());
                self.confirmed
                    .borrow_mut()
                    .extend(self.wanted.take().into_iter().filter(has_greeted));
            }
        }
        self.confirmed.borrow().contains(region)
    }
}
