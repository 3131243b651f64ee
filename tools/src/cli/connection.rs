//! How every command names a cluster: `--node` and `--certificates`, or their environment variables.

use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::Duration;

use forebay_core::message::ErrorCause;
use forebay_net::admin::NodeDescription;
use forebay_server::address::{list, reachable};
use forebay_server::exit::{Exit, Failure};
use forebay_server::{admin_client, identity};

const LOCAL_NODE: &str = "127.0.0.1:4700";

static NODE_VARIABLE: LazyLock<Option<String>> =
    LazyLock::new(|| std::env::var("FOREBAY_NODE").ok().filter(|it| !it.trim().is_empty()));
static CERTIFICATES_VARIABLE: LazyLock<Option<PathBuf>> = LazyLock::new(|| {
    std::env::var_os("FOREBAY_CERTIFICATES").filter(|it| !it.is_empty()).map(PathBuf::from)
});

/// The nodes in a command's `--node`, or else in the environment. It assumes no local node.
pub(crate) fn named_nodes(flag: Option<&str>) -> Option<impl Iterator<Item = &str>> {
    flag.or(NODE_VARIABLE.as_deref()).map(list)
}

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

impl Connection {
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

/// The first address that responds, and has the cluster whose id was given; or else the last. A node that is cut off, or
/// cannot store its node list, may not know where the others are, so it is chosen only if no other responds.
fn first_reachable<'a>(nodes: impl Iterator<Item = &'a str>) -> &'a str {
    let all = Vec::from_iter(nodes);
    if all.len() < 2 {
        return all.first().unwrap_or(&"");
    }
    let responds = |at: &SocketAddr| {
        TcpStream::connect_timeout(at, Duration::from_secs(1)).is_ok()
            && !admin_client::identify(*at)
                .is_err_and(|it| identity::given().is_some() || it.cause == ErrorCause::Stalled)
    };
    let is_outdated = |it: NodeDescription| {
        it.clustered && (it.instance.is_list_unstored || it.reached_leader().is_none())
    };
    let mut fallback = None;
    for node in &all {
        let Some(at) = reachable(node).ok().filter(responds) else { continue };
        if !admin_client::describe(at).is_ok_and(is_outdated) {
            return node;
        }
        fallback.get_or_insert(node);
    }
    fallback.unwrap_or(&all[all.len() - 1])
}
