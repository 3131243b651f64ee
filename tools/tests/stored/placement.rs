//! What a stored directory holds beside its items: where partitions begin, the tables' limits and tags, drained
//! nodes, and access keys.

use std::collections::BTreeMap;
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use forebay_dynamodb::auth::AccessKey;
use forebay_net::admin::{AdminAnswer, AdminCommand, KeyCommand};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::addresses;
use crate::support::http;
use crate::support::nodes::{PATIENCE, ask_on};
use crate::support::process::{Node, forebay};

/// The content of CASE.json.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Placement {
    tables: BTreeMap<String, TablePlacement>,
    /// The places of the nodes that hold no replica.
    pub(crate) drained: Vec<u64>,
    /// With their secrets. From format 8 on.
    #[serde(default)]
    keys: Vec<AccessKey>,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct TablePlacement {
    capacity: Value,
    /// From format 7 on, in clusters.
    #[serde(default)]
    tags: Vec<Value>,
    /// The first key of each partition, and the key after its last.
    ranges: Vec<(String, Option<String>)>,
}

/// The output of `forebay admin COMMAND ADDRESS ARGUMENTS --json`; None if the command fails.
fn admin(node: &Node, command: &str, arguments: &[&str]) -> Option<Value> {
    let address = addresses(node, "native")[0].to_string();
    let output = forebay(&[&["admin", command, "--node", &address, "--json"], arguments].concat());
    output.status.success().then(|| serde_json::from_slice(&output.stdout).expect("JSON"))
}

pub(crate) fn dynamodb_address(node: &Node) -> SocketAddr {
    node.value("dynamodb").trim_start_matches("http://").parse().expect("an address")
}

/// Calls an operation of a cluster's DynamoDB API that names the table by its ARN.
pub(crate) fn call_on_table(
    node: &Node,
    operation: &str,
    table: &str,
    mut body: Value,
) -> Option<Value> {
    body["ResourceArn"] = format!("arn:aws:dynamodb:us-east-1:000000000000:table/{table}").into();
    http::dynamodb(dynamodb_address(node), operation, &body)
}

impl Placement {
    /// What the node reports of these tables; None while a partition has no leader.
    pub(crate) fn observe<'a>(
        node: &Node,
        tables: impl IntoIterator<Item = &'a String>,
    ) -> Option<Placement> {
        let table = |name: &String| {
            let range = |route: &Value| {
                serde_json::from_value(json!([route["first"], route["end"]])).unwrap()
            };
            let routes = admin(node, "routes", &["--table", name])?;
            let ranges: Vec<(String, Option<String>)> =
                routes.as_array().unwrap().iter().map(range).collect();
            let firsts = ranges.iter().map(|(first, _)| Some(first.as_str())).chain([None]);
            let ends = [Some("")].into_iter().chain(ranges.iter().map(|(_, end)| end.as_deref()));
            if !firsts.eq(ends) {
                return None;
            }
            let capacity = admin(node, "table", &[name])?.get("capacity").unwrap().clone();
            let mut tags = Vec::new();
            if addresses(node, "native").len() > 1 {
                let found = call_on_table(node, "ListTagsOfResource", name, json!({}))?;
                tags.clone_from(found["Tags"].as_array().unwrap());
            }
            Some((name.clone(), TablePlacement { capacity, tags, ranges }))
        };
        let tables = tables.into_iter().map(table).collect::<Option<_>>()?;
        let mut drained = Vec::new();
        if addresses(node, "native").len() > 1 {
            let nodes = admin(node, "nodes", &[])?;
            let is_empty = |node: &&Value| {
                node["roles"]["storage_members"] == 0 && node["roles"]["log_members"] == 0
            };
            let empty = nodes.as_array().unwrap().iter().filter(is_empty);
            drained.extend(empty.map(|node| node["place"].as_u64().unwrap()));
        }
        let fetch = |at: SocketAddr| {
            let command = AdminCommand::Keys(KeyCommand::Fetch { revision: None, after: None });
            match ask_on(TcpStream::connect(at).ok()?, &command) {
                Ok(AdminAnswer::Keys(list)) => list.keys,
                _ => None,
            }
        };
        let keys = addresses(node, "native").into_iter().find_map(fetch)?;
        Some(Placement { tables, drained, keys })
    }

    /// Waits until the node reports exactly this.
    pub(crate) fn check(&self, node: &Node) {
        let begun = Instant::now();
        loop {
            let found = Placement::observe(node, self.tables.keys());
            if found.as_ref() == Some(self) {
                return;
            }
            assert!(begun.elapsed() < PATIENCE, "found {found:#?}, not {self:#?}");
            std::thread::sleep(Duration::from_millis(100));
        }
    }
}
