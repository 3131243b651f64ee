//! How every command names a cluster: `--node` and `--certificates`, or their environment variables.

use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::Duration;

use forebay_core::message::ErrorCause;
use forebay_server::address::{list, reachable};
use forebay_server::exit::{Exit, Failure};
use forebay_server::{admin_client, identity};

const LOCAL_NODE: &str = "127.0.0.1:4700";

static NODE_VARIABLE: LazyLock<Option<String>> =
    LazyLock::new(|| std::env::var("FOREBAY_NODE").ok().filter(|it| !it.trim().is_empty()));
static CERTIFICATES_VARIABLE: LazyLock<Option<PathBuf>> = LazyLock::new(|| {
    std::env::var_os("FOREBAY_CERTIFICATES").filter(|it| !it.is_empty()).map(PathBuf::from)
});

/// The options for connecting to a cluster.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Connection {
    /// Any nodes of the cluster [default: $FOREBAY_NODE, or 127.0.0.1:4700]
    #[arg(long, value_name = "HOST:PORT,…", global = true)]
    node: Option<String>,
    /// For TLS: the directory with the certificates from `forebay certs` [default: $FOREBAY_CERTIFICATES]
    #[arg(long, value_name = "DIR", global = true)]
    certificates: Option<PathBuf>,
}

/// The released spelling of `--node` in the commands that took it as an argument. The help does not show it.
#[derive(Debug, clap::Args)]
pub(crate) struct NodeArgument {
    #[arg(value_name = "HOST:PORT", hide = true, conflicts_with = "node")]
    address: Option<String>,
}

/// A table's name. In the released spelling, the nodes come before it.
#[derive(Debug, clap::Args)]
pub(crate) struct TableArgument {
    /// The table's name
    #[arg(value_name = "TABLE")]
    first: String,
    // Clap's `allow_missing_positional` would reject an option between the two.
    #[arg(value_name = "TABLE", hide = true, conflicts_with = "node")]
    second: Option<String>,
}

impl Connection {
    /// The same, with the nodes of the argument if that was given.
    pub(crate) fn with(&self, NodeArgument { address }: &NodeArgument) -> Connection {
        Connection { node: address.clone().or_else(|| self.node.clone()), ..self.clone() }
    }

    /// The node to contact about a table, and the table's name.
    pub(crate) fn node_and_table<'a>(
        &'a self,
        TableArgument { first, second }: &'a TableArgument,
    ) -> Result<(&'a str, &'a str), Failure> {
        match second {
            Some(table) => Ok((first_reachable(list(first)), table)),
            None if !first.contains(':') => Ok((self.any_node(), first)),
            None => Err(Failure::new(Exit::Usage, "the table's name is missing; see --help")),
        }
    }

    /// Whether the command line itself names nodes.
    pub(crate) fn has_node_flag(&self) -> bool {
        self.node.is_some()
    }

    fn named(&self) -> Option<&str> {
        self.node.as_deref().or(NODE_VARIABLE.as_deref())
    }

    /// All addresses, from the flag, the environment or the default.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = &str> + Clone {
        list(self.named().unwrap_or(LOCAL_NODE))
    }

    /// The node to contact.
    pub(crate) fn any_node(&self) -> &str {
        first_reachable(self.nodes())
    }

    /// The node to contact for a change that cannot be undone, which the command line itself must name.
    pub(crate) fn flagged_node(&self) -> Result<&str, Failure> {
        let advice =
            "this change cannot be undone, so name a node of the cluster with --node HOST:PORT";
        self.has_node_flag()
            .then(|| self.any_node())
            .ok_or_else(|| Failure::new(Exit::Usage, advice))
    }

    /// The node to contact for a change of the node list. Such a command does not assume the local node.
    pub(crate) fn named_node(&self) -> Result<&str, Failure> {
        let advice = "name a node of the cluster with --node HOST:PORT, or in FOREBAY_NODE";
        self.named().map(|_| self.any_node()).ok_or_else(|| Failure::new(Exit::Usage, advice))
    }

    /// The node to contact for a command about the node `subject`: that of the flag, or else the subject itself if it
    /// responds, or else that of the environment.
    pub(crate) fn node_about<'a>(&'a self, subject: &'a str) -> &'a str {
        match &self.node {
            Some(_) => self.any_node(),
            None => {
                first_reachable(list(subject).chain(NODE_VARIABLE.iter().flat_map(|it| list(it))))
            }
        }
    }

    pub(crate) fn certificates(&self) -> Option<&Path> {
        self.certificates.as_deref().or(CERTIFICATES_VARIABLE.as_deref())
    }

    /// With TLS, makes this process's admin requests present `operator.pem`.
    pub(crate) fn use_operator_certificate(&self) -> Result<(), Failure> {
        self.certificates().map_or(Ok(()), admin_client::use_operator_certificate)
    }
}

/// The first address that responds, and has the cluster whose id was given; or else the last.
fn first_reachable<'a>(nodes: impl Iterator<Item = &'a str>) -> &'a str {
    let all = Vec::from_iter(nodes);
    let Some((last, others)) = all.split_last() else { return "" };
    let is_reachable = |node: &&&str| {
        reachable(node).is_ok_and(|at| {
            TcpStream::connect_timeout(&at, Duration::from_secs(1)).is_ok()
                && !admin_client::identify(at)
                    .is_err_and(|it| identity::given().is_some() || it.cause == ErrorCause::Stalled)
        })
    };
    others.iter().find(is_reachable).unwrap_or(last)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_node_of_a_table_command_is_a_flag_or_a_first_argument_and_options_may_stand_anywhere() {
        #[derive(clap::Parser)]
        struct Line {
            #[command(flatten)]
            connection: Connection,
            #[command(flatten)]
            table: TableArgument,
            #[arg(long)]
            json: bool,
        }
        let parse = |words: &str| {
            let line = <Line as clap::Parser>::try_parse_from(words.split(' ')).ok()?;
            let (node, table) = line.connection.node_and_table(&line.table).ok()?;
            Some(format!("{node} {table}"))
        };
        for words in
            ["x shop --node a:1", "x a:1 shop --json", "x a:1 --json shop", "x --json a:1 shop"]
        {
            assert_eq!(parse(words).as_deref(), Some("a:1 shop"), "{words}");
        }
        assert_eq!(["x", "x a:1", "x a:1 shop --node b:1"].map(parse), [None, None, None]);
    }
}
