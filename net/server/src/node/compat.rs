//! Before cluster version 15 there is no [locator](forebay_net::locator), so a node also joins again to correct its
//! address. With NAT, peers reach a node at another address than it listens on, so it does that only if its
//! configuration names an IP address; otherwise it logs what to do.

use std::net::SocketAddr;

use forebay_net::replication::TopologyNode;

use crate::address::is_local;
use crate::admin_client::join;

pub(super) struct OwnAddress {
    /// The configuration names the address, and not only the port.
    pub(super) is_named: bool,
    /// The warning about a changed address has been logged.
    pub(super) has_warned: bool,
}

impl OwnAddress {
    pub(super) fn correct(&mut self, own: SocketAddr, listed: &TopologyNode, now: &TopologyNode) {
        let ports = |node: &TopologyNode| -> Vec<u16> {
            node.native.iter().chain(&node.peer).map(SocketAddr::port).collect()
        };
        let differs = match self.is_named {
            true => !listed.is_where(now),
            false => {
                ports(listed) != ports(now)
                    || listed.native.first().is_some_and(|at| !is_local(at.ip()))
            }
        };
        let Some(address) = listed.native.first().copied().filter(|_| differs) else {
            return;
        };
        if join::responds_at_listed_address(listed) {
            return;
        }
        let is_news = !std::mem::replace(&mut self.has_warned, true);
        if !self.is_named && is_news {
            tracing::warn!(
                "the cluster lists this node at {address}, where it no longer responds, so \
                 clients and peers cannot find it. Update its address with `forebay admin join \
                 THIS-NODE --node ANOTHER-NODE`"
            );
        }
        if !self.is_named {
            return;
        }
        match join::join(own, own, None, None) {
            Ok(_) => {
                tracing::info!("this node's listed address changed from {address} to {own}")
            }
            Err(failure) if is_news => {
                tracing::warn!(
                    "the cluster lists this node at {address}, and updating that address failed: \
                     {}",
                    failure.message
                );
            }
            Err(_) => {}
        }
    }
}
