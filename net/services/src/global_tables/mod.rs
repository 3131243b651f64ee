//! The work for [global tables](forebay_core::global).
//!
//! | module | job |
//! |---|---|
//! | `shipper` | on every node: sends the writes and the copies of the partitions that it leads |
//! | `sums`, `filling` | keep a copy from sending what the peer has, or is getting from another region |
//! | `overseer` | on the system leader's node: greets the peers, and raises the floor |
//! | `greeting` | sends a table's definition to a peer |
//! | `round` | what one round of the overseer has found, and what follows from it |
//! | `drain` | decides when a replica that is being removed can go |
//! | `disposal` | deletes the table of a removed replica, in a region that is set to do so |
//! | `expiry` | on every node: limits a TTL to what the peers' settings and clocks confirm |
//! | `clocks` | on every node: reports a region whose clocks differ |
//! | `verify` | compares two replicas while both change |
//! | `prune` | deletes the items whose deletes a replica has lost |
//! | `contacts` | keeps a copy of a region from sending to the original's peers |

pub(crate) mod clocks;
mod contacts;
pub(crate) mod copies;
mod disposal;
mod drain;
mod expiry;
mod filling;
mod greeting;
mod overseer;
mod prune;
mod round;
mod shipper;
mod sums;
mod turns;
mod verify;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use forebay_core::message::{GlobalRequest, PartitionRequest};

use crate::runtime::ClusterError;
use crate::runtime::client::{Client, Result};

pub(crate) use expiry::TtlChecks;
pub(crate) use overseer::Overseer;
pub use shipper::PeerStats;
pub(crate) use shipper::{Shipper, Task, add_stats};

/// A client is replaced at this age, so that the routes of deleted tables do not add up.
const CLIENT_AGE_MAX: Duration = Duration::from_secs(86_400);

/// A client for each other region.
#[derive(Default)]
pub(crate) struct Remotes {
    /// Each with the time of its creation.
    clients: RefCell<BTreeMap<String, (Rc<Client>, Duration)>>,
}

impl Remotes {
    fn get(&self, local: &Client, region: &str) -> Result<Rc<Client>> {
        let unpaired =
            || ClusterError::failed(format!("this cluster is not paired with the region {region}"));
        let cluster = local.cluster.region(region).ok_or_else(unpaired)?;
        let mut clients = self.clients.borrow_mut();
        let now = local.runtime.elapsed();
        clients.retain(|_, it| now < it.1 + CLIENT_AGE_MAX);
        if clients.get(region).is_none_or(|it| !Rc::ptr_eq(&it.0.cluster, &cluster)) {
            clients.insert(region.to_owned(), (Rc::new(local.remote(cluster)), now));
        }
        Ok(Rc::clone(&clients[region].0))
    }
}

fn global(request: GlobalRequest) -> PartitionRequest {
    PartitionRequest::Global(Box::new(request))
}
