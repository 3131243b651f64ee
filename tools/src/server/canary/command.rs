//! `forebay canary`: a canary in a process of its own.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::TryRecvError;

use forebay_net::metrics::ShardMetrics;
use forebay_net::node::Node;
use forebay_net::operator::{ControlConfig, ControlServer};

use super::dynamodb::ApiUrl;
use super::{Canary, CanaryConfig, Targets};
use crate::common::exit::{Exit, Failure};
use crate::common::logging::{self, Format};
use crate::common::names;
use crate::common::{address, admin_client};
use crate::server::config::HttpAt;
use crate::server::lifecycle::{self, Running};

const EXAMPLES: &str = "Examples:
  forebay canary --node 10.0.0.1:4700 --zone 2 --certificates certificates \\
      --router 10.0.0.1:4500,10.0.0.2:4500 --dynamodb https://db.example.com:8000
  forebay status --http 127.0.0.1:4680      its alarms
  forebay availability                      what all canaries have seen

--dynamodb needs AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, of a key that may read and write the table
forebay.canary. A [canary] section in a node's configuration needs neither these options nor a key.";

/// Probe a cluster continuously as a client, and raise alarms
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Any nodes of the cluster [default: $FOREBAY_NODE, or 127.0.0.1:4700]
    #[arg(long, value_name = "HOST:PORT,…")]
    #[arg(default_value_t = address::default_nodes(), hide_default_value = true)]
    node: String,
    /// The availability zone of this machine
    #[arg(long, value_name = "N")]
    zone: Option<u16>,
    /// Routers to probe
    #[arg(long, value_name = "HOST:PORT,…", value_delimiter = ',', value_parser = names::checked)]
    router: Vec<String>,
    /// Endpoints of the DynamoDB API to probe
    #[arg(long, value_name = "URL,…", value_delimiter = ',')]
    dynamodb: Vec<ApiUrl>,
    /// For TLS: the directory with authority.pem, operator.pem and operator.key from `forebay certs`
    #[arg(long, value_name = "DIR")]
    certificates: Option<PathBuf>,
    /// The file that keeps results while the cluster is unavailable
    #[arg(long, value_name = "FILE", default_value = "forebay-canary.json")]
    spool: PathBuf,
    /// The address for health, metrics and status, or "off"
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:4680")]
    http: HttpAt,
    /// The format of the log on standard error
    #[arg(long, value_name = "FORMAT", value_enum, default_value = "text")]
    log_format: Format,
}

struct Process {
    canary: Canary,
    control: Option<ControlServer>,
    certificates: Option<PathBuf>,
}

/// Runs the command until a signal.
pub(crate) fn run(args: Args) -> Result<(), Failure> {
    let nodes: Vec<_> = address::list(&args.node)
        .map(names::checked)
        .collect::<Result<_, _>>()
        .map_err(|words| Failure::new(Exit::Usage, words))?;
    if nodes.is_empty() {
        return Err(Failure::new(Exit::Usage, "--node names no node"));
    }
    let variables =
        ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"].map(|name| std::env::var(name).ok());
    let access_key = match variables {
        _ if args.dynamodb.is_empty() => None,
        [Some(id), Some(secret)] => Some((id, secret.as_str().into())),
        _ => {
            let message = "--dynamodb needs AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY: `forebay admin keys create \
                           canary --read forebay.canary --write forebay.canary` prints them";
            return Err(Failure::new(Exit::Usage, message));
        }
    };
    args.certificates.as_deref().map(admin_client::use_operator_certificate).transpose()?;
    logging::begin(args.log_format)?;
    let config = CanaryConfig {
        targets: Targets { probe: true, routers: args.router, dynamodb: args.dynamodb },
        nodes,
        zone: args.zone,
        spool: args.spool,
        authority: args.certificates.as_ref().map(|directory| directory.join("authority.pem")),
        access_key,
        host: None,
    };
    lifecycle::run_role(|| {
        let canary = Canary::start(config, tracing::Span::none())?;
        let serve = |at| ControlServer::start_role(ControlConfig::at(at), canary.source());
        let control = args.http.0.map(serve).transpose()?;
        Ok(Box::new(Process { canary, control, certificates: args.certificates }))
    })
}

impl Running for Process {
    fn native_addrs(&self) -> Vec<SocketAddr> {
        Vec::new()
    }

    fn http_addrs(&self) -> Vec<SocketAddr> {
        self.control.iter().map(ControlServer::local_addr).collect()
    }

    fn metrics(&self) -> Vec<Arc<ShardMetrics>> {
        Vec::new()
    }

    fn nodes(&self) -> Vec<&Node> {
        Vec::new()
    }

    fn reload(&mut self) -> Option<Result<(), Failure>> {
        self.certificates.as_deref().map(admin_client::use_operator_certificate)
    }

    fn failure(&mut self) -> Option<Failure> {
        let has_ended = self.canary.ended.try_recv() == Err(TryRecvError::Disconnected);
        has_ended.then(|| Failure::new(Exit::Other, "the canary's thread has ended"))
    }

    fn stop(self: Box<Self>) -> Result<(), Failure> {
        self.canary.stop();
        Ok(())
    }
}
