//! `forebay dev`: a development cluster in one process, configured on the command line.
//!
//! | module | job |
//! |---|---|
//! | `cluster` | runs several nodes, each in its own directory and zone |
//! | `driver` | chooses between io_uring and the portable driver |
//! | `ephemeral` | creates and removes the directory of `--ephemeral` |
//! | `init` | creates the tables of `--init`, and resets them |
//! | `local_flags` | translates DynamoDB Local's command line |
//! | `regions` | runs several clusters, and pairs them |
//! | `routers` | adds routers, MemDS and GAC servers, and the DynamoDB API |

mod cluster;
mod driver;
mod ephemeral;
mod init;
mod local_flags;
mod regions;
mod routers;

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use forebay_core::admission::Caps;
use forebay_core::size::ByteSize;
use forebay_dynamodb::auth::{Policy, PolicyKind};
use forebay_net::node::config::{ConfigError, HTTP_PORT, NodeConfig};
use forebay_net::ring;
use forebay_net::tls::TlsFiles;
use forebay_router::router::DynamoDbConfig;
use forebay_server::config::archive::{ArchiveConfig, bucket_url};
use forebay_server::config::dynamodb::DYNAMODB_PORT;
use forebay_server::config::roles::ROUTER_PORT;
use forebay_server::config::{HttpAt, apply_profile};
use forebay_server::disk_profile::DiskProfile;
use forebay_server::exit::{Exit, Failure};
use forebay_server::logging::{self, Format};
use forebay_server::node::lifecycle::{self, Running, Supervisor};
use forebay_server::node::standalone;
use forebay_server::{address, archive};
use forebay_storage::directory::DataDirectory;
use forebay_storage::log::SEGMENTS_MIN;

use crate::cli::transfer::declared;
use crate::common::{ArchiveArgs, certs, read_policy};
use cluster::{Found, NODES_MAX};
use local_flags::LocalFlags;
pub(crate) use local_flags::translate_local_flags;

const EXAMPLES: &str = "When it is ready, `dev` prints one line on standard output: 'ready native=ADDR,…' lists the nodes, 'router=ADDR,…'
the routers, and 'dynamodb=URL' the endpoint for AWS SDKs, which accepts any credentials. Native clients can use
the nodes or the routers. SIGINT (Ctrl-C) or SIGTERM stops the cluster; the data is kept for the next start.

Where io_uring or O_DIRECT is missing, as in most containers, `dev` uses a slower, portable driver and logs why.
FOREBAY_DRIVER=io_uring makes that an error; FOREBAY_DRIVER=portable always uses it.

To simulate a failure, send SIGUSR1, which stops the third node (then the second); SIGUSR2 starts it again.
With a spare node, `forebay admin groups` shows log replicas replacing the lost replicas after five seconds, and
then being rebuilt as storage replicas.

`dev` also takes DynamoDB Local's flags: -port N, -inMemory, -dbPath DIR, -sharedDb and -cors ORIGINS. They imply
--like-dynamodb-local, one node, and free ports except for the DynamoDB API. To inject throttles, errors or latency,
post rules to /faults on that API's port. POST /reset puts back the tables of --init, and deletes all others. See
docs/guides/test-suites.md.

Examples:
  forebay dev                                        three nodes on ports 4700 to 4702, two routers on
                                                     4500 and 4501, the DynamoDB API on 8000
  forebay dev --ephemeral --native 127.0.0.1:0       for tests: take free ports, and keep no data
  forebay dev -inMemory -sharedDb -port 8001         in place of DynamoDB Local
  forebay dev --ephemeral --init template.yaml       start with the tables of a template
  forebay dev --throttle                             throttle tables at their declared capacity
  forebay dev --archive ./archive                    archive every table, for backups and restores;
                                                     later starts keep that archive
  forebay dev --data /mnt/nvme/fb --memory 4GiB      use another disk and more memory
  forebay dev --nodes 1 --data ./one                 run a standalone node
  forebay dev --nodes 3 --data ./one                 later, turn it into a cluster with its data
  forebay dev --nodes 4 --data ./four                add a spare node, which can replace a lost one
  forebay dev --regions 2 --data ./global            run two paired clusters, for global tables
  forebay dev --data ./other --native 127.0.0.1:0    run a second cluster, on free ports";

/// The lifetime of the certificates that `--tls` creates.
const CERTIFICATE_DAYS: u64 = 3650;
/// The hash seed of `--like-dynamodb-local`. Users' tests depend on the Scan order that it gives, so it never changes.
const LOCAL_HASH_SEED: [u8; 16] = *b"forebay-dev-seed";

/// Run a development cluster in one process, without configuration
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = EXAMPLES, args_override_self = true)]
pub(crate) struct Args {
    /// The data directory; created if it does not exist
    #[arg(long, value_name = "DIR", default_value = "./forebay-data")]
    data: PathBuf,
    /// Use a new data directory in $TMPDIR or /tmp, and remove it at exit
    #[arg(long, conflicts_with = "data")]
    ephemeral: bool,
    /// The number of nodes, each with its own directory and zone; 1 runs a standalone node
    /// [default: as before, 3 for a new directory]
    #[arg(long, value_name = "N")]
    nodes: Option<u32>,
    /// The number of clusters, named region-1 and so on, each with its own directory and ready line. Each further one
    /// adds 100 to the ports [default: as before, 1 for a new directory]
    #[arg(long, value_name = "N", conflicts_with_all = ["tls", "archive"])]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=regions::REGIONS_MAX))]
    regions: Option<u16>,
    /// Delete the table of a replica that is removed, as DynamoDB does; later starts keep this setting
    #[arg(long)]
    delete_removed_replicas: bool,
    /// The number of routers, which come with two MemDS and two GAC servers. They listen on ports
    /// 4500 and up, or on free ports if --native names a port other than 4700 [default: 2]
    #[arg(long, value_name = "N")]
    routers: Option<u16>,
    /// Shards (event loops) per node [default: as before, 1 for a new directory]
    #[arg(long, value_name = "N")]
    shards: Option<u16>,
    /// The client address of the first shard; further shards and nodes take the following ports,
    /// and port 0 takes free ports [default: 127.0.0.1:4700]
    #[arg(long, value_name = "ADDR", value_parser = address::parse)]
    native: Option<SocketAddr>,
    /// Where the DynamoDB API is served, or 'off'; not with --tls or --routers 0 [default: 127.0.0.1:8000, or a free
    /// port if that is taken or --native is given]
    #[arg(long, value_name = "ADDR")]
    dynamodb: Option<HttpAt>,
    /// Create the tables of a CloudFormation or SAM template, a create-table file, a Workbench model, or a directory
    /// of those, with the items of files such as TABLE.csv beside them; see docs/guides/test-suites.md
    #[arg(long, value_name = "PATH")]
    init: Vec<PathBuf>,
    /// The value of a template's parameter, or of a name such as AWS::StackName
    #[arg(long, value_name = "NAME=VALUE", value_parser = declared::parameter, requires = "init")]
    parameter: Vec<(String, String)>,
    /// Log every request of the DynamoDB API, instead of only those that fail
    #[arg(long)]
    log_requests: bool,
    /// Enforce the capacity that CreateTable and UpdateTable declare
    #[arg(long)]
    throttle: bool,
    /// Enforce this IAM policy on every access key and session but the key id `admin`; see docs/operate/policies.md
    #[arg(long, value_name = "FILE")]
    policy: Option<PathBuf>,
    /// Keep separate tables for each access key and region, scan equal tables in equal order, accept unused attribute
    /// definitions beside indexes, and respond to `GET /` with status 400
    #[arg(long, conflicts_with = "regions")]
    like_dynamodb_local: bool,
    /// As DynamoDB Local's -sharedDb: the same, but keep one set of tables
    #[arg(long)]
    shared_db: bool,
    /// Let the DynamoDB API export to and import from s3://BUCKET/PREFIX, or a directory as the bucket of its name
    #[arg(long, value_name = "DIR_OR_URL", value_parser = bucket_url)]
    allow_bucket: Vec<String>,
    /// Let web pages from this origin, such as `http://localhost:3000`, call the DynamoDB API
    #[arg(long, value_name = "ORIGIN", value_delimiter = ',')]
    allow_origin: Vec<forebay_dynamodb::http::Origin>,
    /// Where health, metrics and status are served, or 'off'; the next node takes the next port [default:
    /// 127.0.0.1:4690, or with --native a free port if that is taken or --ephemeral is given]
    #[arg(long, value_name = "ADDR")]
    http: Option<HttpAt>,
    /// Memory for all nodes' recent writes and page caches, allocated at startup as in production;
    /// the process uses up to 84 MiB more per shard [default: 512MiB, allocated as needed]
    #[arg(long, value_name = "BYTES")]
    pub(crate) memory: Option<ByteSize>,
    /// The WAL size per shard, for a new directory; a multiple of 16MiB [default: 64MiB; with
    /// --memory, half of a shard's memory, 256MiB to 4GiB]
    #[arg(long, value_name = "BYTES")]
    log: Option<ByteSize>,
    /// The longest time between two checkpoints
    #[arg(long, value_name = "SECONDS", default_value_t = 30)]
    checkpoint_seconds: u32,
    /// Split partitions that grow beyond this size; 0 disables that
    #[arg(long, value_name = "BYTES", default_value = "10GiB")]
    split_bytes: ByteSize,
    /// Split partitions that are near their throughput limit or dominate their shard
    #[arg(long)]
    split_by_load: bool,
    /// A partition's limit in read units per second, unless its table is unmetered
    #[arg(long, value_name = "N", default_value_t = Caps::default().partition_read_units)]
    partition_read_units: u64,
    /// A partition's limit in write units per second, unless its table is unmetered
    #[arg(long, value_name = "N", default_value_t = Caps::default().partition_write_units)]
    partition_write_units: u64,
    /// The bytes per second that vector searches may read from a partition, unless its table is unmetered [default:
    /// 1000000000]
    #[arg(long, value_name = "BYTES")]
    partition_search_bytes: Option<ByteSize>,
    /// For benchmarks only: with 'off', the WAL fills up and writes then fail
    #[arg(long, value_name = "on|off", default_value = "on", hide = true)]
    checkpoint: Switch,
    /// Compress items; `off` is the control run of measurements
    #[arg(long, value_name = "on|off", default_value = "on", hide = true)]
    compress: Switch,
    /// How long an idle shard polls before it sleeps; polling uses the whole core
    #[arg(long, value_name = "MICROSECONDS", default_value_t = 0)]
    busy_poll_microseconds: u32,
    /// Use TLS for clients and between nodes, with certificates created in the data directory
    #[arg(long)]
    tls: bool,
    #[command(flatten)]
    archive: ArchiveArgs,
    /// Do not pin shards to cores
    #[arg(long)]
    no_pin: bool,
    /// The format of the log on standard error
    #[arg(long, value_name = "FORMAT", value_enum, default_value_t)]
    log_format: Format,
    #[command(flatten)]
    local_flags: LocalFlags,
}

/// Reads the policy of `--policy`, which the routers use until the process ends.
fn leak_policy(file: &Path) -> Result<&'static Arc<Policy>, Failure> {
    Ok(Box::leak(Box::new(Arc::new(read_policy(file, PolicyKind::Identity)?.1))))
}

/// Where the certificates of `--tls` are.
fn certificates(data: &Path) -> PathBuf {
    data.join("certificates")
}

/// Creates any missing certificates, and logs how clients use them.
fn make_certificates(data: &Path, nodes: u32) -> Result<(), Failure> {
    let directory = certificates(data);
    let names: Vec<String> = (1..=nodes).map(|place| format!("node-{place}")).collect();
    certs::make(&directory, &names, CERTIFICATE_DAYS, false)?;
    let shown = directory.display();
    tracing::info!(
        "the client certificates are in {shown}: use forebay … --certificates {shown}, or \
         forebay-bench … --target 'forebay+tls://HOST:PORT?certificates={shown}'"
    );
    Ok(())
}

/// Runs the command.
pub(crate) fn run(mut args: Args) -> Result<(), Failure> {
    logging::begin(args.log_format)?;
    args.apply_local_flags()?;
    let ephemeral = args.ephemeral.then(ephemeral::Ephemeral::create).transpose()?;
    if let Some(ephemeral) = &ephemeral {
        args.data = ephemeral.data();
    }
    driver::choose(&args.data)?;
    ring::skip_stalls();
    forebay_services::host::pause_timers_with(ring::now);
    match regions::count(&args)? {
        1 => run_cluster(args, Supervisor::of_process()?),
        count => regions::run(&args, count),
    }
}

fn run_cluster(args: Args, supervisor: Supervisor) -> Result<(), Failure> {
    let has_usual_ports = args.native.is_none();
    let place_option = if args.ephemeral { "TMPDIR" } else { "--data" };
    let archive = ArchiveConfig {
        settings: args.archive.settings(),
        credentials: None,
        allowed_buckets: args.allow_bucket.clone(),
        on_demand: args.local_archive().map(archive::default_settings),
    };
    if let Some(settings) = &archive.settings {
        archive::bucket(settings, None, true)?;
    }
    let (link, supervisor) = init::start(&args, supervisor)?;
    let (plan, router_plan) = args.resolve()?;
    if let Some(api) = router_plan.dynamodb.as_ref().filter(|api| !api.may_move) {
        ring::check_port(api.listen)?;
    }
    let ended = match plan {
        Plan::One(config) => {
            lifecycle::run_node(*config, archive, supervisor, |config, directory| {
                if config.tls.is_some() {
                    make_certificates(&config.data_dir, 1)?;
                }
                router_plan.add_to(standalone::start(config, directory)?, link)
            })
        }
        Plan::Several(data, configs) => {
            lifecycle::run_nodes(configs, archive, supervisor, |opened| {
                router_plan.add_to(cluster::start(&data, opened)?, link)
            })
        }
    };
    ended.map_err(|mut failure| {
        if failure.exit == Exit::PortTaken && has_usual_ports {
            failure.message += "; `--native 127.0.0.1:0` takes free ports";
        }
        if failure.exit == Exit::DiskFull {
            failure.message += "; each shard of each node needs a log of at least 64 MiB: use fewer nodes \
                                or shards, or choose another file system with ";
            failure.message += place_option;
        }
        failure
    })
}

/// Logs what to type next.
fn suggest_commands(running: &dyn Running) {
    let native = running.native_addrs()[0];
    let node =
        if native == local(NATIVE_PORT) { String::new() } else { format!(" --node {native}") };
    // With TLS, an earlier line names the certificates.
    if running.nodes()[0].certificate_ends_at().is_none() {
        tracing::info!("in another terminal, try: forebay tables create users --key name:S{node}");
    }
    let Some(endpoint) = running.dynamodb_endpoint() else { return };
    tracing::info!(
        "or the DynamoDB API, with any credentials: AWS_ACCESS_KEY_ID=dev AWS_SECRET_ACCESS_KEY=dev \
         aws dynamodb list-tables --region us-east-1 --endpoint-url {endpoint}"
    );
    if !endpoint.addr.ip().is_loopback() {
        tracing::warn!("anyone who can reach {endpoint} can read, change and delete every table");
    }
}

/// On or off.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Switch {
    On,
    Off,
}

/// Translates a configuration error to the option's name and the problem.
fn in_options(error: &ConfigError) -> (String, String) {
    match error.field {
        "log_segments" => {
            let least = NodeConfig::NEW_DIRECTORY.log_segment_bytes * u64::from(SEGMENTS_MIN);
            let problem = format!("the WAL size must be between {} and 1 TiB", ByteSize(least));
            ("log".to_owned(), problem)
        }
        field => (field.replace('_', "-"), error.problem.clone()),
    }
}

/// What `dev` is to run.
#[derive(Debug)]
enum Plan {
    /// A standalone node.
    One(Box<NodeConfig>),
    /// The nodes of a cluster, with their common directory.
    Several(PathBuf, Vec<NodeConfig>),
}

/// Routers in front of several nodes.
const ROUTERS: u16 = 2;
const ROUTERS_MAX: u16 = 16;
/// The default port of the first node.
const NATIVE_PORT: u16 = 4700;

/// The default for a new directory: the smallest cluster that survives the loss of a node.
const NODES_NEW: u32 = 3;

fn local(port: u16) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, port))
}

impl Args {
    /// Combines the arguments with the setup of an existing data directory.
    fn resolve(self) -> Result<(Plan, routers::Plan), Failure> {
        let mut router_plan = self.router_plan()?;
        let has_routers = self.routers.is_some_and(|routers| routers > 0);
        let plan = self.plan()?;
        if matches!(plan, Plan::One(_)) && has_routers {
            let message = "--routers needs a cluster: add --nodes 3";
            return Err(Failure::new(Exit::Usage, message));
        }
        if matches!(plan, Plan::One(_)) {
            router_plan.is_standalone = true;
            (router_plan.routers, router_plan.listen) =
                (router_plan.dynamodb.is_some().into(), local(0));
        }
        Ok((plan, router_plan))
    }

    /// The archive that starts when a call first needs one.
    fn local_archive(&self) -> Option<String> {
        let url = archive::absolute_url(self.data.join("archive").to_str()?).ok();
        url.filter(|_| self.archive.settings().is_none())
    }

    fn native(&self) -> SocketAddr {
        self.native.unwrap_or(local(NATIVE_PORT))
    }

    /// `--native` alone moves a second `dev` out of the way of the first.
    fn http(&self, usual: SocketAddr) -> Option<SocketAddr> {
        match self.http {
            Some(HttpAt(given)) => given,
            // Several that start at once would all find the usual port free.
            None if self.native.is_some() && self.ephemeral => Some(local(0)),
            None if self.native.is_some() && TcpListener::bind(usual).is_err() => Some(local(0)),
            None => Some(usual),
        }
    }

    fn dynamodb(&self) -> Result<Option<DynamoDbConfig>, Failure> {
        let obstacle = match self.dynamodb {
            Some(HttpAt(None)) => Some("--dynamodb off disables it"),
            // Its port would bypass the certificates.
            _ if self.tls => {
                Some("in `dev` it accepts any credentials and cannot be combined with --tls")
            }
            _ if self.routers == Some(0) => {
                Some("it needs a router and cannot be combined with --routers 0")
            }
            _ => None,
        };
        let given = self.dynamodb.and_then(|HttpAt(at)| at);
        match obstacle {
            Some(obstacle) if given.is_some() || self.throttle || self.policy.is_some() => {
                let option = match (given, self.throttle) {
                    (Some(_), _) => "--dynamodb",
                    (None, true) => "--throttle",
                    (None, false) => "--policy",
                };
                Err(Failure::new(
                    Exit::Usage,
                    format!("{option} is for the DynamoDB API, but {obstacle}"),
                ))
            }
            Some(_) => Ok(None),
            None => Ok(Some(DynamoDbConfig {
                listen: given.unwrap_or(local(if self.native.is_some() {
                    0
                } else {
                    DYNAMODB_PORT
                })),
                may_move: given.is_none(),
                enforce_capacity: self.throttle,
                staleness_max_millis: None,
                is_dev: true,
                is_like_local: self.like_dynamodb_local || self.shared_db,
                // The tables of `--init` belong to no access key.
                separates_tables: self.like_dynamodb_local
                    && !self.shared_db
                    && self.init.is_empty(),
                starts_archive: self.local_archive().is_some(),
                allowed_origins: self.allow_origin.clone(),
                policy: self.policy.as_deref().map(leak_policy).transpose()?,
                https: None,
                drain: None,
            })),
        }
    }

    fn router_plan(&self) -> Result<routers::Plan, Failure> {
        let routers = self.routers.unwrap_or(ROUTERS);
        if routers > ROUTERS_MAX {
            let message = format!("--routers {routers}: the value must be 0 to {ROUTERS_MAX}");
            return Err(Failure::new(Exit::Usage, message));
        }
        let port = if self.native().port() == NATIVE_PORT { ROUTER_PORT } else { 0 };
        let listen = SocketAddr::new(self.native().ip(), port);
        let tls = self.tls.then(|| TlsFiles::in_directory(&certificates(&self.data), "node-1"));
        let may_move = self.routers.is_none();
        Ok(routers::Plan {
            routers,
            listen,
            may_move,
            tls,
            dynamodb: self.dynamodb()?,
            is_standalone: false,
        })
    }

    fn plan(self) -> Result<Plan, Failure> {
        let asked = self.nodes;
        if let Some(nodes) = asked.filter(|nodes| !(1..=NODES_MAX).contains(nodes)) {
            let message = format!("--nodes {nodes}: the value must be 1 to {NODES_MAX}");
            return Err(Failure::new(Exit::Usage, message));
        }
        let mut config = self.config()?;
        let data = config.data_dir.clone();
        let found = cluster::find(&data)?;
        let nodes = match (&found, asked) {
            (Found::Nothing, asked) => asked.unwrap_or(NODES_NEW),
            (Found::One, None) => {
                let path = data.display();
                tracing::info!(
                    "{path} holds a standalone node; --nodes 3 turns it into a cluster with three \
                     replicas of every item"
                );
                1
            }
            (Found::Several { nodes, .. }, None) => *nodes,
            // It grows.
            (Found::One, Some(asked)) => asked,
            (Found::Several { nodes, .. }, Some(asked)) => cluster::same(&data, *nodes, asked)?,
        };
        if nodes == 1 && !matches!(found, Found::Several { .. }) {
            return Ok(Plan::One(Box::new(config)));
        }
        let (shards, began_alone) = match found {
            Found::Several { shards, began_alone, .. } => (shards, began_alone),
            Found::One => (DataDirectory::shards_of(&data)?, true),
            Found::Nothing => (None, false),
        };
        if let Some(shards) = shards {
            config.shards.get_or_insert(shards);
        }
        let configs = cluster::configs(&config, nodes, began_alone);
        cluster::refuse_recovered(&config.data_dir, &configs)?;
        for config in &configs {
            config.validate().map_err(|error| {
                let (option, problem) = in_options(&error);
                let message = match error.field {
                    "memory" => {
                        format!("--memory is divided among {nodes} nodes: {problem} per node")
                    }
                    _ => format!("--{option}, for each of {nodes} nodes: {problem}"),
                };
                Failure::new(Exit::Usage, message)
            })?;
        }
        Ok(Plan::Several(data, configs))
    }

    /// The configuration of a node that has everything.
    fn config(self) -> Result<NodeConfig, Failure> {
        let profile = DiskProfile::read(&self.data)?;
        let (native, http) = (self.native(), self.http(local(HTTP_PORT)));
        let archives_on_demand = self.local_archive().is_some();
        let mut config = NodeConfig::new(self.data);
        config.archives_on_demand = archives_on_demand;
        config.encryption.keys = self.archive.keys()?.keyring;
        apply_profile(&mut config, profile.as_ref());
        config.has_start_allowance = self.throttle;
        config.hash_seed = (self.like_dynamodb_local || self.shared_db).then_some(LOCAL_HASH_SEED);
        config.shards = self.shards;
        config.native = native;
        (config.http, config.http_shows_keys) = (http, true);
        match self.memory {
            Some(ByteSize(bytes)) => config.memory_bytes = bytes,
            // Registered buffers would exceed an ordinary user's memlock limit, and cause a warning.
            None => (config.starts_light, config.registered_bytes) = (true, 0),
        }
        config.checkpoint.interval_seconds = self.checkpoint_seconds;
        config.checkpoint.enabled = self.checkpoint == Switch::On;
        config.compress = self.compress == Switch::On;
        config.pin_cores = !self.no_pin;
        if self.tls {
            config.tls = Some(TlsFiles::in_directory(&certificates(&config.data_dir), "node-1"));
        }
        config.split_bytes = self.split_bytes.0;
        config.split_by_load = self.split_by_load;
        // Reads of an index wait for its deliveries here.
        config.index_linger_millis = 0;
        config.caps.partition_read_units = self.partition_read_units;
        config.caps.partition_write_units = self.partition_write_units;
        if let Some(ByteSize(bytes)) = self.partition_search_bytes {
            config.caps.partition_search_bytes = bytes;
        }
        config.busy_poll_microseconds = self.busy_poll_microseconds;
        if let Some(ByteSize(bytes)) = self.log {
            let segment_bytes = NodeConfig::NEW_DIRECTORY.log_segment_bytes;
            let segments = u32::try_from(bytes / segment_bytes).unwrap_or(u32::MAX);
            if !bytes.is_multiple_of(segment_bytes) {
                let message = format!("--log: {bytes} is not a multiple of 16MiB");
                return Err(Failure::new(Exit::Usage, message));
            }
            config.log_segments = Some(segments);
        }
        config.validate().map_err(|error| {
            let (option, problem) = in_options(&error);
            Failure::new(Exit::Usage, format!("--{option}: {problem}"))
        })?;
        Ok(config)
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(clap::Parser)]
    struct Line {
        #[command(flatten)]
        args: Args,
    }

    #[test]
    fn with_native_alone_a_second_dev_moves_its_operator_port_too() {
        let first = TcpListener::bind(local(0)).unwrap();
        let taken = first.local_addr().unwrap();
        let http = |line: &str| Line::parse_from(line.split(' ')).args.http(taken);
        assert_eq!(http("dev --native 127.0.0.1:5700"), Some(local(0)));
        assert_eq!(http("dev --native 127.0.0.1:5700 --http 127.0.0.1:9"), Some(local(9)));
        assert_eq!(http("dev"), Some(taken), "`forebay status` looks there");
    }
}
