//! `forebay admin`: cluster administration.
//!
//! | module | commands |
//! |---|---|
//! | `init` | `init` (`join` is in [`forebay_server::admin_client`], because nodes use it too) |
//! | `nodes`, `groups` | `nodes`; `groups`, `move-leader` |
//! | `recover` | continues partitions without a quorum |
//! | `accept_time` | `accept-time` |
//! | `id` | the cluster's id |
//! | `routes`, `split` | `routes`; `split` |
//! | `table`, `quota`, `heat` | a table's capacity; limits for groups of tables; a table's load |
//! | `rebuild_index`, `replace_transactions` | `rebuild-index`; `replace-transactions` |
//! | `drain`, `maintenance`, `can_stop` | `drain`, `moves`; `maintenance`; `can-stop` |
//! | `leadership` | `leading-zones` |
//! | `settings` | the cluster settings |
//! | `keys` | the access keys of the DynamoDB API |
//! | `policies`, `roles` | `policies`; `roles`, `issuers` |
//! | `rights` | the rights of certificates |
//! | `regions` | the pairings with other regions |
//! | `encryption` | the cluster keys and the drives |
//! | `cluster_changes` | `finish-upgrade`, `end-plain-text`, `forget` |

mod accept_time;
mod can_stop;
mod cluster_changes;
mod drain;
mod encryption;
mod enforcement;
mod groups;
pub(super) mod heat;
mod id;
mod init;
mod keys;
mod leadership;
mod maintenance;
mod nodes;
mod policies;
mod quota;
mod rebuild_index;
mod recover;
mod regions;
mod replace_transactions;
mod rights;
mod roles;
mod routes;
mod settings;
mod split;
mod table;

pub(crate) use roles::offer_session_key;
pub(crate) use routes::standalone_partitions;
pub(crate) use table::capacity;

use forebay_server::exit::Failure;

use crate::cli::connection::Connection;
use crate::cli::help::Groups;
use crate::common::leadership::LeadershipArgs;

pub(crate) const GROUPS: &Groups = &[
    ("Inspect", &["nodes", "groups", "moves", "routes", "heat", "encryption", "id"]),
    ("Add and remove nodes", &["init", "join", "drain", "forget"]),
    (
        "Maintain and upgrade",
        &["can-stop", "maintenance", "move-leader", "accept-time", "finish-upgrade"],
    ),
    ("Tables and regions", &["table", "quota", "split", "rebuild-index", "regions"]),
    ("Configure", &["settings", "leading-zones"]),
    ("Security", &["keys", "policies", "roles", "issuers", "rights", "end-plain-text"]),
    ("After a loss", &["serve-alone", "recover", "replace-transactions"]),
];

const EXAMPLES: &str = "Examples:
  forebay admin init 10.0.0.1:4700 10.0.0.2:4700 10.0.0.3:4700
  forebay admin nodes --node 10.0.0.1:4700               list the nodes and their state
  export FOREBAY_NODE=10.0.0.1:4700                      instead of --node in each command
  forebay admin groups                                   list replicas, leaders and lag
  forebay admin join 10.0.0.4:4700                       add a node
  forebay admin drain 10.0.0.3:4700                      move all replicas off a node
  forebay admin can-stop 10.0.0.3:4700 --wait            wait until a node can stop
  forebay admin maintenance 10.0.0.3:4700 --for 15min    reboot a node without a rebuild

Each node needs a [cluster] section in its configuration; see `forebay node --print-sample-config`.";

const JOIN_EXAMPLES: &str = "Examples:
  forebay node --config node-4.toml     with an empty data directory and a [cluster] section
  forebay admin join 10.0.0.4:4700 --node 10.0.0.1:4700

The node's AZ, ports and number of shards come from its configuration. You can safely repeat the command.
A node whose data directory was deleted needs no command: if it starts at its old addresses, it rejoins
automatically as a new node. At another address, this command replaces the lost node of the same host name.";

const FINISH_EXAMPLES: &str = "Examples:
  forebay admin nodes --node 10.0.0.1:4700              show the newest version that each node supports
  forebay admin finish-upgrade --node 10.0.0.1:4700

Until you run this command, you can roll back any node to the previous binary. Afterwards you cannot, and the
cluster rejects older binaries. The command fails until every listed node, including those that are down, has
shown that it supports the version. You can safely repeat it. It requires --node, and ignores FOREBAY_NODE.";

const PLAIN_TEXT_EXAMPLES: &str = "Examples:
  forebay admin end-plain-text --node 10.0.0.1:4700 --certificates certificates

This is the last step of enabling TLS in a cluster that was created with `insecure = true`. First give every node
a [tls] section with `plain_text = true`, and give the clients certificates. The command fails until every node
has presented a certificate. It requires --node, and ignores FOREBAY_NODE.";

const FORGET_EXAMPLES: &str = "Examples:
  forebay admin forget 10.0.0.3:4700 --node 10.0.0.1:4700
  forebay admin forget 0f1e2d3c4b5a69788796a5b4c3d2e1f0 --node 10.0.0.1:4700

The command fails while the node is running or still holds a replica. The cluster replaces a dead node's replicas
automatically if another node can take them. If a removed node returns, the cluster rejects it.";

const DRAIN_EXAMPLES: &str = "Examples:
  forebay admin drain 10.0.0.1:4700                            drain a running node
  forebay admin drain 10.0.0.3:4700 --node 10.0.0.1:4700       drain an unreachable node
  forebay admin drain 10.0.0.1:4700 --keep-shards 8            before a restart with `shards = 8`
  forebay admin drain 10.0.0.1:4700 --cancel

The drain continues if you interrupt this command; repeat the command to see the progress. The cluster rejects a
drain if the other nodes are down, too few, in too few zones or short of disk space: start them, or add a node
first. The last node of one of three zones can be drained only with `share_zones = true`. After the drain,
stop the node and remove it with `forebay admin forget`.";

const MAINTENANCE_EXAMPLES: &str = "Examples:
  forebay admin maintenance 10.0.0.3:4700 --for 15min
  forebay admin maintenance 10.0.0.3:4700 --for 2h --node 10.0.0.1:4700    extend it while the node is down
  forebay admin maintenance 10.0.0.3:4700 --end

While the node is absent, log replicas on spare nodes vote in its place, and its groups have two storage replicas.
When it returns, its replicas catch up and take their places back. If it is still absent when the maintenance ends,
its replicas are rebuilt on nodes that can take them.";

const TABLE_EXAMPLES: &str = "Examples:
  forebay admin table orders                                        show the capacity
  forebay admin table orders --read-units 2000 --write-units 500    set a limit
  forebay admin table orders --unmetered                            remove the limit

Units are DynamoDB's. A read unit is one strongly consistent read of up to 4 KB, or two eventually consistent
ones. A write unit is one write of up to 1 KB. Unused capacity is saved for bursts, for up to five minutes.
By default a partition serves at most 3000 read and 1000 write units per second; the command splits the table
if it needs more partitions. UpdateTable cannot change the limit.";

const GROUPS_EXAMPLES: &str = "Examples:
  forebay admin groups
  watch -n1 forebay admin groups    watch the cluster replace a dead node's replicas

kind: a storage replica has the log and the data; a log replica has only the recent log.
role: `joining` and `filling` replicas are being added. A `removed` replica keeps its data until its group is
      fully replicated. For an `unreachable` replica, start its node, or see `forebay admin nodes`.
lag:  log entries behind the most advanced replica; `snapshot` if the replica needs one, then its progress.";

const ROUTES_EXAMPLES: &str = "Examples:
  forebay admin routes --node 10.0.0.1:4700 --table shop    ask the cluster's shards
  forebay admin routes --node 10.0.0.1:4600 --table shop    ask a MemDS server, which does not know sizes

Keys are ordered by their hashes, which are shown in hexadecimal: 80 is the middle of the key space.";

const SPLIT_EXAMPLES: &str = "Examples:
  forebay admin split --table shop                 split the largest partition in the middle
  forebay admin split --table shop --at ada        split before this partition key, in hash order
  forebay admin split --table visits --at ada 7    split within a partition key, after this item

A split is transparent to clients and routers. The command waits for any replica replacement, membership change,
checkpoint or other split that blocks it. If it times out, repeat it.";

const REBUILD_EXAMPLES: &str = "Examples:
  forebay admin rebuild-index orders                        rebuild all of the table's indexes
  forebay admin rebuild-index orders --index by-customer

Use it when a verification has found an index to differ from its table. The command returns at once. The rebuild
runs in the background, and the index serves reads meanwhile.";

/// Create, inspect and change a cluster
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(flatten)]
    connection: Connection,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Print the id of the cluster that a node, a router or a MemDS server belongs to
    Id {
        /// Print JSON, with all ids that admit the cluster
        #[arg(long)]
        json: bool,
    },
    /// Create a cluster from running nodes; the first three hold the system group
    Init {
        /// Each node's client address, separated by spaces or commas
        #[arg(required = true, num_args = 1.., value_name = "HOST:PORT", value_delimiter = ',')]
        #[arg(conflicts_with = "node")]
        nodes: Vec<String>,
        #[command(flatten)]
        leadership: LeadershipArgs,
    },
    /// Add a running, empty node to a cluster, which then rebalances data onto it
    #[command(after_help = JOIN_EXAMPLES)]
    Join {
        /// The new node's client address; the cluster keeps a host name
        #[arg(value_name = "NODE")]
        subject: String,
        /// The lost node that it replaces, by name, address or id [default: one with the same name]
        #[arg(long, value_name = "NODE")]
        replace: Option<String>,
    },
    /// List the cluster's nodes with their addresses, releases, bytes and reachability
    Nodes {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Show the active cluster key, and each node's keys and drive encryption
    Encryption {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Activate the newest cluster version after a rolling upgrade; you cannot roll back afterwards
    #[command(after_help = FINISH_EXAMPLES)]
    FinishUpgrade,
    /// Permanently require TLS for all connections, once every node has a certificate
    #[command(after_help = PLAIN_TEXT_EXAMPLES)]
    EndPlainText,
    /// Remove a permanently stopped node from the cluster
    #[command(after_help = FORGET_EXAMPLES)]
    Forget {
        /// The node's client address, or its id
        #[arg(value_name = "NODE")]
        subject: String,
    },
    /// Move all replicas off a node while it keeps serving
    #[command(after_help = DRAIN_EXAMPLES)]
    Drain {
        /// The node's client address, or its id
        #[arg(value_name = "NODE")]
        subject: String,
        /// Drain only the shards from this number on, so that the node can restart with this many
        #[arg(long, value_name = "N", conflicts_with = "cancel")]
        keep_shards: Option<u16>,
        /// Cancel the drain, and let the node receive replicas again
        #[arg(long)]
        cancel: bool,
    },
    /// Announce that a node will be absent, so that its replicas are not rebuilt elsewhere meanwhile
    #[command(after_help = MAINTENANCE_EXAMPLES)]
    #[command(group = clap::ArgGroup::new("time").required(true))]
    Maintenance {
        /// The node's client address, or its id
        #[arg(value_name = "NODE")]
        subject: String,
        /// The duration from now, such as 90s, 15min or 2h; at most 7d
        #[arg(long = "for", value_name = "TIME", group = "time", value_parser = maintenance::seconds)]
        seconds: Option<u32>,
        /// End the maintenance now
        #[arg(long, group = "time")]
        end: bool,
    },
    CanStop(can_stop::Args),
    AcceptTime(accept_time::Args),
    LeadingZones(leadership::ZonesArgs),
    Settings(settings::Args),
    Keys(keys::Args),
    Policies(policies::Args),
    Roles(roles::Args),
    Issuers(roles::IssuerArgs),
    Rights(rights::Args),
    Regions(regions::Args),
    /// Show replica moves in progress, drains and totals
    Moves {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// List every group's replicas with their role, lease and lag, and membership changes in
    /// progress
    #[command(after_help = GROUPS_EXAMPLES)]
    Groups {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// List every partition with its key range, leader and size
    #[command(after_help = ROUTES_EXAMPLES)]
    Routes {
        /// Show only this table
        #[arg(long)]
        table: Option<String>,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Show or set a table's capacity
    #[command(after_help = TABLE_EXAMPLES)]
    Table {
        /// The table's name
        table: String,
        #[command(flatten)]
        wanted: table::CapacityArgs,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    Quota(quota::Args),
    /// Show a table's load in the last second: units per partition, throttled requests and hot keys
    Heat {
        /// The table's name
        table: String,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Rebuild a table's secondary indexes from its items, online
    #[command(after_help = REBUILD_EXAMPLES)]
    RebuildIndex {
        /// The table's name
        table: String,
        /// Rebuild only this index
        #[arg(long, value_name = "NAME")]
        index: Option<String>,
    },
    Recover(recover::Args),
    ServeAlone(enforcement::Args),
    ReplaceTransactions(replace_transactions::Args),
    /// Split a partition in two, so that different shards can lead the halves
    #[command(after_help = SPLIT_EXAMPLES)]
    Split {
        /// The table's name
        #[arg(long)]
        table: String,
        /// The split point: a partition key or a full key, as for `forebay get` [default: the
        /// middle]
        #[arg(long, value_name = "KEY", num_args = 1..=2, allow_negative_numbers = true)]
        at: Vec<String>,
    },
    /// Transfer a group's leadership to another replica
    MoveLeader {
        /// The group's id, from `admin groups`
        #[arg(long)]
        group: u64,
        /// The new leader: an address from `admin groups`, or a shard number (256 times the node's
        /// index in `admin nodes`, plus the shard's number on that node)
        #[arg(long, value_name = "HOST:PORT|SHARD")]
        to: String,
    },
}

/// Runs the command.
pub(crate) fn run(Args { connection, command }: &Args) -> Result<(), Failure> {
    connection.use_operator_certificate()?;
    match command {
        Command::Init { nodes, leadership } => init::init(nodes, leadership),
        Command::Join { subject, replace } => {
            cluster_changes::join(subject, connection.named_node()?, replace.as_deref())
        }
        Command::Id { json } => id::show(connection.any_node(), *json),
        Command::Nodes { json } => nodes::show(connection.any_node(), *json),
        Command::Encryption { json } => encryption::show(connection.any_node(), *json),
        Command::FinishUpgrade => cluster_changes::finish_upgrade(connection.flagged_node()?),
        Command::EndPlainText => cluster_changes::end_plain_text(connection.flagged_node()?),
        Command::Forget { subject } => cluster_changes::forget(subject, connection.named_node()?),
        Command::Drain { subject, keep_shards, cancel } => {
            drain::drain(subject, connection, *keep_shards, *cancel)
        }
        Command::Maintenance { subject, seconds, .. } => {
            maintenance::announce(subject, connection, seconds.unwrap_or(0))
        }
        Command::Moves { json } => drain::show(connection.any_node(), *json),
        Command::Groups { json } => groups::show(connection.any_node(), *json),
        Command::Routes { table, json } => {
            routes::show(connection.any_node(), table.as_deref(), *json)
        }
        Command::Table { table, wanted, json } => {
            table::run(connection.any_node(), table, *wanted, *json)
        }
        Command::Quota(args) => quota::run(args, connection),
        Command::Heat { table, json } => heat::show(connection.any_node(), table, *json),
        Command::RebuildIndex { table, index } => {
            rebuild_index::run(connection.any_node(), table, index.as_deref())
        }
        Command::ServeAlone(args) => enforcement::serve_alone(args),
        Command::Recover(args) => recover::run(args, connection),
        Command::ReplaceTransactions(args) => replace_transactions::run(args, connection),
        Command::Split { table, at } => split::split(connection.any_node(), table, at),
        Command::MoveLeader { group, to } => groups::move_leader(connection.any_node(), *group, to),
        Command::AcceptTime(args) => accept_time::run(args, connection),
        Command::CanStop(args) => can_stop::run(args, connection),
        Command::LeadingZones(args) => leadership::leading_zones(args, connection),
        Command::Settings(args) => settings::run(args, connection),
        Command::Keys(args) => keys::run(args, connection),
        Command::Policies(args) => policies::run(args, connection),
        Command::Roles(args) => roles::run(args, connection),
        Command::Issuers(args) => roles::run_issuers(args, connection),
        Command::Rights(args) => rights::run(args, connection),
        Command::Regions(args) => regions::run(args, connection),
    }
}
