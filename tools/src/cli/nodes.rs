//! The arguments that name the nodes to which a command connects.

use std::net::TcpStream;
use std::time::Duration;

use forebay_server::address::{list, reachable};
use forebay_server::exit::{Exit, Failure};
use forebay_server::{admin_client, identity};

/// The nodes that a command connects to when it is given none.
pub(crate) fn default_nodes() -> String {
    let nodes = std::env::var("FOREBAY_NODE").ok().filter(|nodes| !nodes.trim().is_empty());
    nodes.unwrap_or_else(|| "127.0.0.1:4700".to_owned())
}

/// The first address of a list that responds, and has the cluster whose id was given; or else the last.
pub(crate) fn first_reachable(nodes: &str) -> &str {
    let all: Vec<&str> = list(nodes).collect();
    let Some((last, others)) = all.split_last() else { return nodes };
    let is_reachable = |node: &&&str| {
        reachable(node).is_ok_and(|at| {
            TcpStream::connect_timeout(&at, Duration::from_secs(1)).is_ok()
                && !admin_client::identify(at)
                    .is_err_and(|it| identity::given().is_some() || admin_client::is_stall(&it))
        })
    };
    others.iter().find(is_reachable).unwrap_or(last)
}

/// The positional argument of commands that can ask any node.
#[derive(Debug, clap::Args)]
pub(crate) struct AnyNode {
    /// Any nodes of the cluster [default: $FOREBAY_NODE, or 127.0.0.1:4700]
    #[arg(value_name = "HOST:PORT,…")]
    node: Option<String>,
}

impl AnyNode {
    /// The node to ask.
    pub(crate) fn choose(&self) -> String {
        first_reachable(&self.node.clone().unwrap_or_else(default_nodes)).to_owned()
    }
}

/// The positional arguments `[HOST:PORT] TABLE`. Clap's `allow_missing_positional` would reject an option between them.
#[derive(Debug, clap::Args)]
pub(crate) struct NodeAndTable {
    #[command(flatten)]
    first: AnyNode,
    /// The table's name
    table: Option<String>,
}

impl NodeAndTable {
    /// A single argument is the table.
    pub(crate) fn split(&self) -> Result<(AnyNode, &str), Failure> {
        match (&self.first.node, &self.table) {
            (node, Some(table)) => Ok((AnyNode { node: node.clone() }, table)),
            (Some(table), None) if !table.contains(':') => Ok((AnyNode { node: None }, table)),
            _ => Err(Failure::new(Exit::Usage, "the table's name is missing; see --help")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_node_before_a_table_is_optional_and_options_may_stand_anywhere() {
        #[derive(clap::Parser)]
        struct Line {
            #[command(flatten)]
            both: NodeAndTable,
            #[arg(long)]
            json: bool,
        }
        let split = |line: &str| {
            let line = <Line as clap::Parser>::parse_from(line.split(' '));
            line.both.split().ok().map(|(any, table)| (any.node, table.to_owned()))
        };
        for line in ["x a:1 shop --json", "x a:1 --json shop", "x --json a:1 shop"] {
            assert_eq!(split(line), Some((Some("a:1".to_owned()), "shop".to_owned())));
        }
        assert_eq!(split("x shop --json"), Some((None, "shop".to_owned())));
        assert_eq!((split("x a:1"), split("x")), (None, None));
    }
}
