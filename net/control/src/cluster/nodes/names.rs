//! Certificate names: how a plain-text cluster moves to TLS, node by node.
//!
//! ```text
//!   plain text        every node in turn: certificates, and plain text as well        certificates only
//!   A   B   C   ────► A: node.a  B   C ────► A: node.a  B: node.b  C: node.c ────► A: node.a  B: node.b  C: node.c
//!                     its name gets into the list of nodes                  `forebay admin end-plain-text`
//! ```
//!
//! A node's certificate name is recorded in the node list once. From then on the name belongs to that node's data
//! directory, and the node's handshakes under another name are rejected. Until its name is recorded, the node may
//! present any certificate that the cluster's CA has signed, except another node's. A recorded name can change in one
//! case only: if two nodes are listed with the same name, the node with the higher index may get a new one.
//!
//! The node list also records that plain-text connections have been disabled ([`Topology::secured`]). So a node cannot
//! enable plain text again, even if it was down when plain text was disabled, or has an old configuration.

use crate::cluster::{Topology, TopologyError, TopologyNode};

/// Why a certificate name cannot be recorded for a node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// The node is not in the cluster.
    #[error(transparent)]
    Gone(#[from] TopologyError),
    /// The node has presented a certificate with another name before.
    #[error(
        "the cluster knows this node as node.{known}, and its certificate is for node.{shown}: give it one for \
         node.{known} (`forebay certs DIR {known} --renew`)"
    )]
    Changed {
        /// The certificate name that the node list has recorded for the node.
        known: String,
        /// The name in the certificate.
        shown: String,
    },
    /// Two nodes have the same certificate.
    #[error(
        "node.{name} is the node with index {place}: each node needs a certificate of its own. Make one with \
         `forebay certs DIR NEW-NAME`, and restart this node with it"
    )]
    Taken {
        /// The name in the certificate.
        name: String,
        /// The index of the node that already has the name.
        place: usize,
    },
}

impl Topology {
    /// Whether `certified`, the certificate name that the node with the index `place` has presented, is missing from
    /// its entry or differs from the name there. False if the node has presented no certificate.
    #[must_use]
    pub fn lacks_name(&self, place: usize, certified: Option<&str>) -> bool {
        let listed = self.nodes.get(place).and_then(|node| node.certified.as_deref());
        certified.is_some() && listed != certified
    }

    /// Returns the node list with `name` recorded as the certificate name of the node `node_id`.
    pub fn named(&self, node_id: &[u8; 16], name: &str) -> Result<Topology, NameError> {
        let place = self.place_of(node_id).filter(|place| !self.nodes[*place].is_gone());
        let gone = TopologyError::Gone { node_id: u128::from_be_bytes(*node_id) };
        let place = place.ok_or(gone)?;
        if let Some(known) = self.own_name(&self.nodes[place]).filter(|known| *known != name) {
            return Err(NameError::Changed { known: known.to_owned(), shown: name.to_owned() });
        }
        let is_taken = |node: &TopologyNode| node.certified.as_deref() == Some(name);
        if let Some(other) = self.nodes.iter().position(is_taken).filter(|other| *other != place) {
            return Err(NameError::Taken { name: name.to_owned(), place: other });
        }
        let mut new = self.clone();
        let node = &mut new.nodes[place];
        let before = node.certified.replace(name.to_owned());
        // If the name has changed, increment the entry's change counter `moves`. A merge of two lists prefers the entry
        // with the higher counter, so the new name wins.
        node.moves += u32::from(before.is_some_and(|before| before != name));
        Ok(new)
    }

    /// The certificate name in the node's entry. None if it has none, or if a node with a lower index has the same
    /// name.
    fn own_name<'a>(&self, node: &'a TopologyNode) -> Option<&'a str> {
        node.certified.as_deref().filter(|_| self.check_certificate(node).is_ok())
    }

    /// The ids of the nodes that have no certificate name in the list yet.
    pub fn unnamed(&self) -> impl Iterator<Item = [u8; 16]> + '_ {
        let unnamed = |node: &&TopologyNode| !node.is_gone() && self.own_name(node).is_none();
        self.nodes.iter().filter(unnamed).map(|node| node.node_id)
    }
}

#[cfg(test)]
mod tests {
    use forebay_core::version::ClusterVersion;

    use super::*;

    fn two_nodes() -> Topology {
        let node = |number: u8| TopologyNode {
            node_id: [number; 16],
            az: 0,
            certified: None,
            native: vec![([10, 0, 0, number], 4700).into()],
            peer: vec![([10, 0, 0, number], 4800).into()],
            struck_out: None,
            first_az: None,
            location: Default::default(),
            resize: Default::default(),
            moves: 0,
        };
        let (version, nodes) = (ClusterVersion::NEWEST, vec![node(1), node(2)]);
        Topology {
            cluster_id: [9; 16],
            version,
            secured: false,
            leadership: Default::default(),
            settings: Default::default(),
            lineage: Default::default(),
            nodes,
        }
    }

    #[test]
    fn the_second_of_two_nodes_with_one_name_may_take_another() {
        let mut list = two_nodes();
        list.nodes.iter_mut().for_each(|node| node.certified = Some("x".to_owned()));
        assert_eq!(list.unnamed().collect::<Vec<_>>(), [[2; 16]]);
        assert!(matches!(list.named(&[2; 16], "x"), Err(NameError::Taken { place: 0, .. })));
        assert!(matches!(list.named(&[1; 16], "b"), Err(NameError::Changed { .. })));
        let renamed = list.named(&[2; 16], "b").unwrap();
        assert_eq!(renamed.unnamed().count(), 0);
        assert_eq!(list.merged(&renamed), Ok(renamed));
    }

    #[test]
    fn a_name_is_listed_once_and_is_no_other_node_s() {
        let list = two_nodes();
        let named = list.named(&[1; 16], "a").unwrap();
        assert!(list.lacks_name(0, Some("a")) && !named.lacks_name(0, Some("a")));
        assert!(!named.lacks_name(0, None), "it shows none at the moment");
        assert_eq!(named.unnamed().collect::<Vec<_>>(), [[2; 16]]);
        assert_eq!(named.named(&[1; 16], "a"), Ok(named.clone()));
        let (known, shown) = ("a".to_owned(), "b".to_owned());
        assert_eq!(named.named(&[1; 16], "b"), Err(NameError::Changed { known, shown }));
        let taken = NameError::Taken { name: "a".to_owned(), place: 0 };
        assert_eq!(named.named(&[2; 16], "a"), Err(taken));
        assert!(named.named(&[3; 16], "c").is_err());
        // The merge keeps the name, whichever list is older.
        assert_eq!(list.merged(&named), Ok(named.clone()));
        let ended = Topology { secured: true, ..list };
        let both = named.merged(&ended).unwrap();
        assert!(both.secured && both.nodes == named.nodes);
    }
}
