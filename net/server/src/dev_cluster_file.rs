//! `cluster.toml`, in which `forebay dev` records its cluster. `forebay node` reads it too, so that
//! it never runs one of those directories as a standalone node.

use std::path::Path;

use forebay_net::replication::TopologyNode;
use forebay_storage::directory::replace_file;
use serde::{Deserialize, Serialize};

use crate::exit::{Exit, Failure};

const FILE: &str = "cluster.toml";
pub const FILE_NEW: &str = "cluster.toml.new";

/// The contents of DATA/cluster.toml.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterFile {
    /// 32 hexadecimal digits.
    pub cluster_id: String,
    pub nodes: u32,
    /// Shards per node; absent if an older binary created the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shards: Option<u16>,
    /// The system group exists.
    pub bootstrapped: bool,
    /// The first node was standalone before, so its directory is DATA itself.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub began_alone: bool,
    /// The nodes' ids by place, in a directory from before format 18, whose nodes have no cluster.json.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub places: Vec<String>,
}

impl ClusterFile {
    /// Migrates `places` to a node list, in which a node that is not among `nodes` is gone.
    #[must_use]
    pub fn migrate(&self, nodes: &[TopologyNode]) -> Vec<TopologyNode> {
        let name = |node_id: [u8; 16]| format!("{:032x}", u128::from_be_bytes(node_id));
        let in_place = |place: &String| {
            let found = nodes.iter().find(|node| name(node.node_id) == *place);
            found.cloned().unwrap_or_else(|| {
                let node_id = u128::from_str_radix(place, 16).unwrap_or_default().to_be_bytes();
                let (native, peer) = (Vec::new(), Vec::new());
                TopologyNode {
                    node_id,
                    az: 0,
                    certified: None,
                    native,
                    peer,
                    struck_out: None,
                    first_az: None,
                    location: Default::default(),
                    resize: Default::default(),
                    moves: 0,
                }
            })
        };
        self.places.iter().map(in_place).collect()
    }
}

/// The cluster whose nodes are in `data`, if the node with this id is one of them.
pub(crate) fn cluster_of(data: &Path, node_id: u128) -> Option<u128> {
    let file = read(data).ok()??;
    let is_one = file.places.contains(&format!("{node_id:032x}"));
    is_one.then(|| u128::from_str_radix(&file.cluster_id, 16).ok())?
}

pub fn bad_file(data: &Path, problem: &str) -> Failure {
    let path = data.join(FILE);
    Failure::new(Exit::Usage, format!("{}: {problem}; use another --data", path.display()))
}

pub fn read(data: &Path) -> Result<Option<ClusterFile>, Failure> {
    match std::fs::read_to_string(data.join(FILE)) {
        Ok(text) => {
            toml::from_str(&text).map(Some).map_err(|error| bad_file(data, error.message()))
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(bad_file(data, &error.to_string())),
    }
}

pub fn write(data: &Path, file: &ClusterFile) -> Result<(), Failure> {
    let text = toml::to_string(file).expect("plain fields serialize");
    let text = format!("# Written by forebay when it made this cluster. Do not edit.\n{text}");
    Ok(replace_file(data, FILE_NEW, FILE, text.as_bytes())?)
}
