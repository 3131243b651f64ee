//! `canary`: checks its options, and runs a canary in this process.

use std::path::PathBuf;

use forebay_server::config::HttpAt;
use forebay_server::config::canary::{ApiUrl, Targets};
use forebay_server::exit::{Exit, Failure};
use forebay_server::logging::{self, Format};
use forebay_server::names;
use forebay_server::node::canary::{CanaryConfig, process};

use crate::cli::connection::Connection;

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
    #[command(flatten)]
    connection: Connection,
    /// The availability zone of this machine
    #[arg(long, value_name = "N")]
    zone: Option<u16>,
    /// Routers to probe
    #[arg(long, value_name = "HOST:PORT,…", value_delimiter = ',', value_parser = names::checked)]
    router: Vec<String>,
    /// Endpoints of the DynamoDB API to probe
    #[arg(long, value_name = "URL,…", value_delimiter = ',')]
    dynamodb: Vec<ApiUrl>,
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

/// Runs the command until a signal.
pub(crate) fn run(args: Args) -> Result<(), Failure> {
    let nodes: Vec<_> = args
        .connection
        .nodes()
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
    args.connection.use_operator_certificate()?;
    let certificates = args.connection.certificates().map(PathBuf::from);
    logging::begin(args.log_format)?;
    let config = CanaryConfig {
        targets: Targets { probe: true, routers: args.router, dynamodb: args.dynamodb },
        nodes,
        zone: args.zone,
        spool: args.spool,
        authority: certificates.as_ref().map(|directory| directory.join("authority.pem")),
        access_key,
        host: None,
    };
    process::run(config, args.http, certificates)
}
