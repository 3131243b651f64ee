//! The list of MemDS servers, which changes while a router runs as nodes join and leave its cluster.

use std::sync::Arc;

use super::Router;
use crate::role::AddressList;

impl Router {
    /// The list that replaces its MemDS servers when it is set.
    #[must_use]
    pub fn configured(&self) -> Arc<AddressList> {
        Arc::clone(&self.memds_list)
    }

    /// Connects to the servers that are new in the list, and drops those that have left it.
    pub(super) fn follow_memds_list(&mut self) {
        let Some(mut wanted) = self.memds_list.changed(&mut self.memds_list_version) else {
            return;
        };
        for at in self.lookups.servers().to_vec() {
            match wanted.iter().position(|addr| *addr == self.upstreams.address(at)) {
                Some(index) => _ = wanted.remove(index),
                None => {
                    let ended = self.upstreams.retire(at, self.now);
                    self.ended(ended);
                    self.lookups.remove_server(at);
                }
            }
        }
        for addr in wanted {
            let at = self.upstreams.server(addr);
            self.lookups.add_server(at);
            self.complete.resize(at as usize + 1, false);
        }
    }
}
