//! The output of `--print-sample-config`, for each role.

use crate::config::roles::{GAC_PORT, MEMDS_PORT};

/// The values of `role` in a configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum RoleName {
    Node,
    Router,
    Memds,
    Gac,
}

/// A node's configuration, without the sections `[archive]` and `[dynamodb]`.
pub(super) const NODE: &str = r#"# Configuration of `forebay node`. A value that is commented out is the default, unless it is an example (a path, a
# URL, an id, the peer address) or its comment names another default.

# What runs here. For a separate router, MemDS or GAC server: `forebay node --print-sample-config router`.
# role = "node"

# The data directory: ext4 or xfs on a local disk. Required. For several drives, list an existing directory on
# each: ["/mnt/a/forebay", "/mnt/b/forebay"].
data = "/var/lib/forebay"

# Shards (event loops), one per core. "auto" suits a new directory to the machine, and keeps an existing one's number.
# `forebay check` shows what each "auto" means here. Default: the directory's number, or 1.
shards = "auto"

# The client address of shard 0; shard n listens on this port plus n.
# native = "127.0.0.1:4700"

# The port at which clients reach shard 0 if ports are mapped (a container's -p, an ssh tunnel); shard n has this
# port plus n. Default: the port of native.
# advertise_port = 14700

# Operator HTTP (health, metrics, status), or "off". It has no authentication.
# http = "127.0.0.1:4690"

# Memory for the recent writes and page caches of all shards. The process uses up to 84 MiB more per shard.
# With "auto", the node takes three quarters of the memory of the machine or the container. Default: 512MiB.
memory = "auto"

# The part of that for each shard's recent writes (the overlay, or memtable). Default: a quarter of the shard's
# share, at most 4GiB.
# overlay_bytes = "128MiB"

# Where background jobs sort, and how much they may store there. Default: the data drives, and 64GiB.
# scratch = "/mnt/scratch"
# scratch_bytes = "64GiB"

# Each shard's write-ahead log (WAL). Fixed when the directory is created. Default: twice overlay_bytes, but at
# least 256MiB and at most 4GiB, in segments of 16MiB.
# log_segment_bytes = "16MiB"
# log_segments = 16

# How WAL writes are made durable, "dsync" or "linked_fdatasync", and how many may be in flight.
# Default: the result of `forebay probe-disk` in the data directory; without one, "dsync" and 8.
# durable_mode = "dsync"
# batches_in_flight = 8

# Pin each shard to a core, if there are more cores than shards.
# pin_cores = true

# One core for each shard, then more for all other threads. Give each node on a server its own cores. Default: the
# lowest cores that the process may use, or with any "auto" a physical core near each shard's drive. Under a CPU
# quota, nothing is pinned.
# cores = []

# How long an idle shard polls before it sleeps. Polling saves the wake-up latency, but uses the whole core.
# busy_poll_microseconds = 0

# The most connections per shard. A low limit on open files (`ulimit -n`) reduces it.
# connections_max = 4096

# Registered disk buffers per shard. They count against the memlock limit (`ulimit -l`); a low limit reduces them.
# registered_bytes = "2MiB"

# A checkpoint starts after this time, or when the WAL or the overlay is this full.
# checkpoint_seconds = 240
# checkpoint_log_fill_percent = 50
# checkpoint_overlay_fill_percent = 75

# The longest slice of checkpoint work between requests.
# checkpoint_slice_microseconds = 200

# While clients write, a non-urgent checkpoint pauses this long between its steps; 0 disables the pauses.
# checkpoint_rest_microseconds = 4000

# In a cluster, the most that the node sends and receives per second, in total, to rebuild or move replicas.
# rebuild_bytes_per_second = "512MiB"

# In a cluster, the most that each shard sends, and receives, per second to rebuild or move replicas. Default: the
# rate adapts to the need. A low limit leaves groups short of a replica for longer.
# snapshot_bytes_per_second = "64MiB"

# Checkpoints compress each new item, once cluster version 18 is active. That about halves the space of typical
# items, and costs CPU time in reads and writes. With false, items that are compressed already stay readable.
# compress = true

# The scrubber verifies every page once in this time (two weeks), to find corruption while other replicas are
# intact; 0 disables it.
# scrub_seconds = 1209600

# In a cluster, each group compares its replicas at most once in this time, and replaces one that differs from
# the others. Each shard compares up to 64 groups at a time; 0 disables comparisons.
# compare_seconds = 60

# Cluster setting. A partition that grows beyond this size is split in two while it serves; 0 disables splits by size.
# split_bytes = "10GiB"

# Cluster setting. Split a partition that is near its throughput limit or dominates its shard, at the key that halves
# its load. On-demand tables need this to grow. If it is false, `forebay admin heat` only shows the split.
# split_by_load = true

# An overloaded shard throttles the DynamoDB API's writes that would take longer than this. Keep it at about half of
# your applications' timeout; from 10 to 60000.
# write_queue_milliseconds = 500

# A busy table's changes go to each global index at most once in this time, so that they share WAL writes.
# A table with few writes does not wait.
# index_linger_milliseconds = 60

# Cluster settings. A partition's throughput limit in DynamoDB's units per second, unless its table is unmetered
# (`forebay admin table`).
# partition_read_units = 3000
# partition_write_units = 1000

# Cluster setting. The bytes per second that vector searches may read from each replica of a partition, unless its
# table is unmetered.
# partition_search_bytes = 1000000000

# Cluster setting. Partitions may use their saved burst capacity while their shard serves fewer read units per second
# than this. A write unit counts as three.
# shard_units = 30000

# Run without TLS in a cluster or beyond loopback: traffic is unencrypted, and clients and peers are not
# authenticated. Only for benchmarks, on a private machine or network.
# insecure = false

# The format of the log on standard error: "text", or "json" for one object per line.
# log_format = "text"

# TLS for clients and peers, with certificates from `forebay certs`. SIGHUP reloads the files. Required in a
# cluster, and for a node that listens beyond loopback.
# [tls]
# This node's certificate and key, and the certificate of the cluster's CA.
# certificate = "/etc/forebay/a.pem"
# key = "/etc/forebay/a.key"
# authority = "/etc/forebay/authority.pem"
# Also accept clients and peers without certificates, while you enable TLS node by node in an existing cluster.
# `forebay admin end-plain-text` ends that phase.
# plain_text = false

# Encryption of the archive and of stored secrets. The node reads the keys when it starts.
# [encryption]
# The file from `forebay generate key`, the same on all nodes. The archive is useless without it. Default: none.
# key_file = "/etc/forebay/cluster-key"
# In place of key_file, the name of a systemd credential with that file's contents.
# key_credential = "cluster-key"
# Declares that this node's drives are encrypted, where `forebay check` finds no dm-crypt.
# drives_encrypted = false

# With this section the node can be part of a cluster (`forebay admin init`). Without it, the node is standalone.
# [cluster]
# An id that clients can expect, if it is set before `forebay admin init`; `openssl rand -hex 16` makes one. An empty
# node rejoins no other cluster automatically. Default: none.
# id = "0123456789abcdef0123456789abcdef"
# The peer address of shard 0, for the other nodes; shard n listens on this port plus n. Required.
# peer = "0.0.0.0:4800"
# The address at which other nodes reach that port, behind NAT or a port mapping. Default: peer, with 0.0.0.0
# replaced by the IP address given to `forebay admin init` or `join`.
# advertise = "192.0.2.1:4800"
# The availability zone. A group's replicas are placed in different zones if there are enough.
# az = 0
# Cluster setting. After a node has been unreachable for this long, log replicas on other nodes vote in place of its
# replicas.
# replace_after_seconds = 5
# Cluster setting. After this long, its data is copied too (but see `forebay admin maintenance`); 0 disables the delay.
# rebuild_after_seconds = 600
# Cluster setting. If false, groups run on two replicas while fewer than three zones have a usable node, so that every
# acknowledged write is in two zones. If true, they get their third replica in the remaining zones after
# rebuild_after_seconds, and the loss of a second zone can lose acknowledged writes.
# share_zones = false
# Cluster setting. Rebalance replicas and leadership across the nodes automatically, so that a new node gets its share.
# rebuild_bytes_per_second limits the transfers.
# balance = true
# After a stop signal, the node keeps serving until its groups can continue without it, for at most this long;
# 0 disables the wait. A second signal stops the node immediately.
# stop_wait_seconds = 60

# Each section below runs a role in the node's process, off the shards' cores and with the node's certificate.
# Remove a section to turn its role off. By default a role listens at the node's IP address.

# The router forwards each request to the shard that serves its key. It needs [memds].
[router]
# Where its first thread listens; thread n takes this port plus n. Default: the node's port minus 200.
# native = "127.0.0.1:4500"
# Event loops. Default: 1.
threads = "auto"
# As for a shard, but per thread.
# connections_max = 4096
# busy_poll_microseconds = 0

# The MemDS (in-memory metadata service) server tells routers which shard serves a key.
[memds]
# Default: the node's port minus 100. Keep that distance the same on all nodes: routers find the servers by it.
# native = "127.0.0.1:4600"
# Event loops, which share that port. Default: 1.
threads = "auto"

# The GAC (global admission control) server distributes each table's capacity among the shards.
[gac]
# Default: the node's port minus 50.
# native = "127.0.0.1:4650"
# Cluster setting. Only so many of the cluster's nodes have an active server, in different zones; the others are on
# standby. Then every node needs this section. Default: every server is active.
servers = 3

# The canary probes every node, and each node's router and DynamoDB API, as a client in this zone. It raises alarms,
# and stores its results and this node's own counts for `forebay availability`.
# [canary]
# If false, it only stores the counts and shows the alarms of others. The canaries of a zone share its probes.
# probe = true
# Further endpoints to probe, such as separate routers ("10.0.0.4:4500") or a load balancer ("https://db:8000").
# routers = []
# dynamodb = []
"#;

pub(super) const ARCHIVE: &str = r#"
# With this section the cluster archives every table, for backups and restores to any second. The cluster stores the
# location, and all nodes follow it. The keys from interval_seconds on are cluster settings.
# [archive]
# s3://BUCKET/PREFIX, or a directory that all nodes share. To change it, run `forebay archive stop` first.
# url = "s3://my-bucket/forebay"
# For an S3-compatible server. Defaults: $AWS_ENDPOINT_URL, or AWS; $AWS_REGION, or us-east-1; true with an endpoint.
# endpoint = "https://s3.example.com"
# region = "us-east-1"
# path_style = true
# A file with aws_access_key_id and aws_secret_access_key; changes apply at once. Default: the AWS_* variables.
# credentials = "/etc/forebay/aws-credentials"
# Without other credentials, use those of the EC2 instance's role.
# instance_credentials = false
# How often each table's writes are uploaded: 0.1 to 120. The loss of the whole cluster loses about this much.
# interval_seconds = 10
# How far back a table can be restored.
# retention_days = 35
# While the archive is unreachable, each partition keeps this much for it. Beyond that, the archive gets a gap.
# A change applies to new tables, and after a gap.
# backlog_bytes = "4GiB"
# The rate at which each node copies existing items into the archive.
# copy_bytes_per_second = "16MiB"
# How often at most each table is rebuilt from the archive and compared with the live replicas, and at what rate.
# verify_seconds = 3600
# verify_bytes_per_second = "32MiB"
# How often all objects are downloaded and checked, backups included. `forebay archive status` shows the cost.
# full_read_days = 7
# Where the DynamoDB API may export and import tables. Default: nowhere.
# allowed_buckets = ["s3://my-exports", "s3://my-bucket/imports"]
"#;

const ROUTER: &str = r#"# A router in a process of its own. Commented values are defaults or examples.
role = "router"

# All MemDS servers; the router uses two at a time. Required.
memds = ["127.0.0.1:4600"]

# Use only this cluster and its successors (`forebay admin id`). Default: the first cluster that responds.
# cluster_id = "0123456789abcdef0123456789abcdef"

# Where the first thread listens for clients; thread n takes this port plus n.
# native = "127.0.0.1:4500"

# Operator HTTP (health, metrics, status), or "off". It has no authentication.
# http = "127.0.0.1:4490"

# Event loops, one for each CPU. Default: 1.
threads = "auto"

# Eventually consistent reads stay in this availability zone if it has a replica. Default: none.
# az = 1

# Connections of each thread.
# connections_max = 4096

# How long an idle thread polls before it sleeps. Polling uses the whole core.
# busy_poll_microseconds = 0
"#;

/// The end of a node's file and of a router's.
const DYNAMODB: &str = r#"
# With this section the router serves the DynamoDB API, to requests signed with a key of `forebay admin keys create`.
# [dynamodb]
# One port for all threads of the router.
# listen = "127.0.0.1:8000"
# For HTTPS. Default: those of [tls], which must name the host that clients use (`forebay certs --host`).
# certificate = "/etc/forebay/https.pem"
# key = "/etc/forebay/https.key"
# Serve plain HTTP, behind a proxy that terminates TLS.
# plain_text = false
# Enforce the capacity that CreateTable and UpdateTable declare.
# enforce_capacity = true
# How old a replica may be that serves an eventually consistent read; 0 allows any age. Below about 300, most such
# reads go to the leader.
# staleness_max_millis = 1000
# How long a stopping router serves while its health check fails. Default: 5 if it gets health checks, else 0.
# drain_seconds = 5
# Browsers let pages from these origins call the API, such as "https://app.example.com".
# allowed_origins = []
"#;

/// The file with every value, its default and its meaning.
pub fn sample(role: RoleName) -> String {
    match role {
        RoleName::Node => format!("{NODE}{DYNAMODB}{ARCHIVE}"),
        RoleName::Router => format!("{ROUTER}{}{DYNAMODB}", common("router")),
        RoleName::Memds => server("memds", "MemDS", MEMDS_PORT),
        RoleName::Gac => server("gac", "GAC", GAC_PORT),
    }
}

fn server(role: &str, title: &str, port: u16) -> String {
    let (http_port, common) = (port - 10, common(role));
    let threads = match role {
        "memds" => {
            "\n# Event loops, which share that port, or \"auto\" for one on each CPU.\n# threads = 1\n"
        }
        _ => "",
    };
    format!(
        r#"# A {title} server in a process of its own. Commented values are defaults or examples.
role = "{role}"

# Some nodes of the cluster; the server learns the others from them. Required.
nodes = ["127.0.0.1:4700"]

# Use only this cluster and its successors (`forebay admin id`). Default: the first cluster that responds.
# cluster_id = "0123456789abcdef0123456789abcdef"

# Where it listens.
# native = "127.0.0.1:{port}"
{threads}
# Operator HTTP (health, metrics, status), or "off". It has no authentication.
# http = "127.0.0.1:{http_port}"
{common}"#
    )
}

fn common(role: &str) -> String {
    format!(
        r#"
# Listen beyond loopback without TLS, in a cluster that does the same.
# insecure = false

# The format of the log on standard error: "text" or "json".
# log_format = "text"

# A node certificate with a name of its own: `forebay certs DIR {role}-1`. SIGHUP reloads the files.
# [tls]
# certificate = "/etc/forebay/{role}-1.pem"
# key = "/etc/forebay/{role}-1.key"
# authority = "/etc/forebay/authority.pem"
"#
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_commented_values_are_the_defaults() {
        let parsed =
            |text: &str| format!("{:?}", crate::config::roles::parse(text).unwrap().unwrap());
        for role in [RoleName::Router, RoleName::Memds, RoleName::Gac] {
            let sample = sample(role);
            let is_setting = |line: &&str| line.split(' ').nth(1) == Some("=");
            let settings = sample.lines().map(|line| line.trim_start_matches("# "));
            let settings = settings.filter(|line| is_setting(line) || line.starts_with('['));
            let all: Vec<&str> = settings.collect();
            assert!(parsed(&all.join("\n")).contains("authority.pem"));
            let defaults = all.into_iter().take_while(|line| *line != "[tls]");
            let is_example =
                |line: &str| line.starts_with("az ") || line.starts_with("cluster_id ");
            let defaults: Vec<&str> = defaults.filter(|line| !is_example(line)).collect();
            assert_eq!(parsed(&defaults.join("\n")), parsed(&sample));
        }
    }
}
