//! Another region's cluster.

use std::rc::Rc;

use forebay_net::admin::{Pairing, RegionTls};
use forebay_net::tls::ClientTls;

use crate::admin_client::transport::{Identity, Nodes};

/// A paired region, and the links to its nodes.
pub struct Region {
    pairing: Pairing,
    pub nodes: Rc<Nodes>,
    tls: Option<ClientTls>,
}

impl Region {
    /// The error is a message for the user.
    pub fn new(pairing: Pairing) -> Result<Region, String> {
        let read = |it: &RegionTls| ClientTls::of_region(&it.authority, &it.certificate, &it.key);
        let tls = pairing.tls.as_ref().map(read).transpose()?;
        let nodes = Rc::new(Nodes::named(
            pairing.nodes.clone(),
            Identity::Region(tls.clone(), pairing.cluster_id),
        ));
        nodes.remembered.replace(pairing.current_nodes.clone());
        Ok(Region { pairing, nodes, tls })
    }

    /// Whether its links suit this pairing too. They learn of the region's current nodes by themselves.
    pub(crate) fn serves(&self, Pairing { nodes, tls, cluster_id, .. }: &Pairing) -> bool {
        (nodes, tls, cluster_id)
            == (&self.pairing.nodes, &self.pairing.tls, &self.pairing.cluster_id)
    }

    /// The region that the certificate is for; None in plain text.
    pub fn certified(&self) -> Option<&str> {
        self.tls.as_ref().map(ClientTls::name)
    }
}
