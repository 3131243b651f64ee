//! The subcommands and their help texts.

use clap::{Parser, Subcommand};

use crate::args::{LoadArgs, RunArgs, VerifyArgs};
use crate::compare::CompareArgs;
use crate::diff::DiffArgs;
use crate::disturb::DisturbArgs;
use crate::engines::EnginesArgs;
use crate::failover::FailoverArgs;
use crate::features::FeaturesArgs;
use crate::figures::control_router::ControlRouterArgs;
use crate::figures::picture::PictureArgs;
use crate::figures::{FiguresArgs, PageArgs};
use crate::floor::FloorArgs;
use crate::gameday::GamedayArgs;
use crate::heal::HealArgs;
use crate::idle::IdleArgs;
use crate::memds::MemdsArgs;
use crate::replication::ReplicationArgs;
use crate::run::workers::WorkerArgs;
use crate::selftest::SelfTestArgs;
use crate::transfers::TransfersArgs;

const EXAMPLES: &str = "\
Examples:
  forebay dev --native 127.0.0.1:7000 &
  forebay-bench load --target forebay://127.0.0.1:7000 --records 100000
  forebay-bench run  --target forebay://127.0.0.1:7000 --workload a --records 100000 \\
      --connections 64 --depth 16 --duration 30 --report reports/a

  The same against redis, for comparison:
  redis-server --port 6379 --appendonly yes --appendfsync always &
  forebay-bench load --target redis://127.0.0.1:6379 --records 100000
  forebay-bench run  --target redis://127.0.0.1:6379 --workload a --records 100000

  A report of this store on this machine, with nothing to prepare
  forebay-bench run  --spawn

  An open loop, which is what to publish: latency from the intended start of each operation
  forebay-bench run  --target forebay://127.0.0.1:7000 --workload puts --rate 50000";

const COMPARE_EXAMPLES: &str = "\
Each entry of --targets is the URL of a running store, or a store to start: redis, valkey, etcd3, memcached,
dynoxide, forebay, forebay3, forebay-api, floor, floor-echo or floor-log. etcd3 and forebay3 are three-node
clusters on one core, and forebay-api is the DynamoDB API of `forebay dev`.
A floor is a baseline server; `floor` means floor-log for workloads that write, and floor-echo otherwise.

A store that this command starts is pinned to --server-core, keeps its data in a temporary directory
under --data-dir, is paused while another store is measured, and is removed afterwards.

Examples:
  forebay-bench compare --targets redis,forebay,floor --workload puts --depth 16
  forebay-bench compare --spawn redis,etcd3,forebay --workload a
  forebay-bench compare --targets floor,forebay --workload gets --rounds 5 --report reports/gets
  forebay-bench compare --targets redis,forebay --workload a --discard-noisy --duration 10
  forebay-bench compare --targets etcd3,forebay3 --workload puts --against OLD/forebay";

const FIGURES_EXAMPLES: &str = "\
Examples:
  forebay-bench figures                                everything; `splits` loads 4 GB on three nodes
  forebay-bench figures --headline --duration 15 --report reports/headline       with charts
  forebay-bench figures --only puts,gets --rounds 5 --duration 10 --discard-noisy
  forebay-bench figures --only scale --scale-max 100000 --report reports/scale
  forebay-bench figures --only constant-work,growth --report reports/routers     with charts
  forebay-bench figures --only cores --report reports/cores        throughput against cores, as a chart
  forebay-bench figures --only splits --split-gigabytes 0.5 --splits 5";

const FAILOVER_EXAMPLES: &str = "\
Starts three `forebay node` processes and writes to them at a fixed rate with the native client. Each
trial injects a fault at the leader and measures the gap: the longest time without a successful write.
After each trial, the command verifies every acknowledged write. The target gaps are 800 ms for kill, stop
and restart (where clients must see no error), 2 s for full and freeze, and 20 ms for hand-over.

Examples:
  forebay-bench failover                                        50 trials of each kind, about 15 minutes
  forebay-bench failover --trials 5 --how kill,stop --report reports/failover
  forebay-bench failover --tls                                  TLS for node links and clients
  forebay-bench failover --how gray                             broken links: expect no gap and no election
  forebay-bench failover --how restart --trials 5               rolling restart at 3,000 Puts per second
  forebay-bench failover --how full,freeze --trials 5           leader disk faults of 40 s each (needs root)
  forebay-bench failover --against OLD/forebay                  compare with another binary

With --load, a saturating bulk load replaces the fixed-rate Puts. Each trial loads all records into three
fresh nodes, which takes minutes at the default size:
  forebay-bench failover --load                                 20 trials, each kills a leader at a random time
  forebay-bench failover --load 100k --trials 3                 a shorter version
  forebay-bench failover --load --how nothing --trials 5 --against OLD/forebay
                                                                load speed and bytes written, relative to OLD";

const HEAL_EXAMPLES: &str = "\
Starts four `forebay node` processes, loads one group, reads and writes at a fixed rate, and kills one
node permanently. A node counts as dead after 5 s without a response. The targets are: a log replica on the
fourth node within 2 s of detection, no failed operation, and a p99.9 during the repair of at most twice
its earlier value. With --case restart or drain, the command measures the time until the group has three
complete replicas again, without a time limit.

Examples:
  forebay-bench heal                                            2 GB, about six minutes
  forebay-bench heal --gigabytes 0.1 --before 10 --after 10     one minute
  forebay-bench heal --victim leader --report reports/heal
  forebay-bench heal --case restart --value-bytes 20000 --rate 400 --puts 100 --distribution uniform";

const DISTURB_EXAMPLES: &str = "\
Starts three `forebay node` processes with an archive, and loads a table with a global index. A light client
reads and writes that table and a second one through the DynamoDB API, while one phase after the other
disturbs the first table. The report gives each p99 as a ratio to calm.

Examples:
  forebay-bench disturb --report reports/disturb                all phases
  forebay-bench disturb --phases backfill,backup --records 50k
  forebay-bench disturb --phases overload --times-peak 5 --overload-duration 15
  forebay-bench disturb --phases overload --peak 2000 --forebay OLD/forebay";

const GAMEDAY_EXAMPLES: &str = "\
Starts `forebay node` processes in network namespaces in three zones, on drives that lose unflushed writes
when their power is cut. The machine's own network and disks are not affected.

Examples:
  forebay-bench gameday --report reports/gameday                two minutes of all faults
  forebay-bench gameday --previous OLD/forebay                  with upgrades and rollbacks
  forebay-bench gameday --faults power-node,power-all --rounds 50
  forebay-bench gameday --regions                               a global table in three regions
  forebay-bench gameday --faults power-all --skip-flushes       the control, which must fail";

const TRANSFERS_EXAMPLES: &str = "\
Each transfer moves a random amount between two accounts of one bank, and is retried with its request token
until it commits. Every transactional read of a bank must see a sum of 0. At the end, every account must
equal its acknowledged transfers.

Examples:
  forebay-bench transfers --target forebay://127.0.0.1:4700 --duration 1min
  forebay-bench transfers --table restored --check              check a restored table
  forebay-bench transfers --target etcd3 --target forebay3      compare the rates
  forebay-bench transfers --target forebay3 --latency           compare with a Put's latency";

const ENGINES_EXAMPLES: &str = "\
Examples:
  forebay-bench engines                                       a million items, all engines of this build
  forebay-bench engines --items 5000000 --time-limit 25 --report reports/engines
  forebay-bench engines --engines forebay,lmdb --only reads,ranges --cache 4096

Duration: on two busy cores with a virtual disk, forebay, LMDB and fjall together took under three minutes
for a million items. For five million, forebay alone took 3.5 minutes, and the loads of redb and LMDB took
two to three. --time-limit bounds the total.

Disk space: each engine's files are removed before the next engine starts. Forebay used 16 GB for five
million items with a 4 GiB cache.

RocksDB needs a build with `--features rocksdb` (C++ compiler, libclang).";

/// Load generators and latency reports for Forebay and for what it is compared with
#[derive(Debug, Parser)]
#[command(name = "forebay-bench", version, after_help = EXAMPLES)]
#[command(long_version = env!("FOREBAY_LONG_VERSION"))]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// What to do.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Write records 0..N once each; loading again overwrites them
    Load(LoadArgs),
    /// Run a workload and report latencies
    #[command(after_help = EXAMPLES)]
    Run(Box<RunArgs>),
    /// Generate a share of the load for `run --workers` or `load --workers`
    Worker(WorkerArgs),
    /// Run a baseline echo server, with or without a durable log, to measure io_uring without a
    /// store
    Floor(FloorArgs),
    /// Run one workload on several stores in alternating rounds, and show the ratios
    #[command(after_help = COMPARE_EXAMPLES)]
    Compare(CompareArgs),
    /// Serve one static HTTP page: the control for `figures --only control-flood`
    #[command(hide = true)]
    ServePage(PageArgs),
    /// Run a router that looks routes up only on a cache miss: the control for `figures --only
    /// constant-work`
    #[command(hide = true)]
    ControlRouter(ControlRouterArgs),
    /// Run the measurements behind the published results, and print them as Markdown
    #[command(after_help = FIGURES_EXAMPLES)]
    Figures(FiguresArgs),
    /// Draw the README's picture from the reports of `disturb` and `figures --only production`
    Picture(PictureArgs),
    /// Measure write outages when a leader is killed, paused or transferred, or its disk fails;
    /// exit code 1 if an acknowledged write is lost
    #[command(after_help = FAILOVER_EXAMPLES)]
    Failover(FailoverArgs),
    /// Kill, restart or drain a node under load, and measure how its replica is rebuilt; exit code 1 if an
    /// acknowledged write is lost
    #[command(after_help = HEAL_EXAMPLES)]
    Heal(HealArgs),
    /// Measure a light client's latency during overload and background work, relative to calm
    #[command(after_help = DISTURB_EXAMPLES)]
    Disturb(DisturbArgs),
    /// Power off nodes, cut links, upgrade and roll back under traffic, then verify the data (needs root); exit
    /// code 1 if a check fails
    #[command(after_help = GAMEDAY_EXAMPLES)]
    Gameday(GamedayArgs),
    /// Transfer money between accounts in transactions, and verify the sums; exit code 1 if a check fails
    #[command(after_help = TRANSFERS_EXAMPLES)]
    Transfers(TransfersArgs),
    /// Measure the lag and the throughput of a global table between two regions
    #[command(after_help = "Examples:\n  forebay-bench replication --delay 50")]
    Replication(ReplicationArgs),
    /// Measure the CPU time of every feature, and its ratio to the simplest operation on the same data
    #[command(
        after_help = "Examples:\n  forebay-bench features --only reads,bulk --report reports/features"
    )]
    Features(FeaturesArgs),
    /// Measure the network and CPU cost of idle replication groups
    Idle(IdleArgs),
    /// Measure a MemDS server with a million synthetic partitions
    Memds(MemdsArgs),
    /// Measure storage engines in-process, on the workload of redb's published table
    #[command(after_help = ENGINES_EXAMPLES)]
    Engines(EnginesArgs),
    /// Compare two reports side by side; exit code 1 if their loads differ
    Diff(DiffArgs),
    /// Check this tool's accuracy against servers with known latencies; exit code 1 if it is wrong
    SelfTest(SelfTestArgs),
    /// Read back every acknowledged write in a ledger file; exit code 1 if any is lost
    VerifyLedger(VerifyArgs),
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn the_issues_examples_parse() {
        for line in [
            "load --target forebay://h:1 --records 5 --value-bytes 10",
            "run --target redis://h:1 --workload a --records 5 --value-bytes 10 --connections 4 \
             --depth 2 --duration 3 --rate 100 --seed 7 --report d --core 0,1 --threads 2",
            "run --target forebay://h:1 --workload ledger --ledger f",
            "run --spawn",
            "run --spawn --data-dir d --workload b --rate 1000 --arrivals poisson --spin",
            "load --target redis://h:1 --workers a:1,b:2 --records 5 --connections 4",
            "load --records 1000000 --value-bytes 4000 --ledger f --verify",
            "load --target etcd://h:1,h:2 --workload x/shop.toml --value-sizes list:10x1,20x2",
            "run --workload x/shop.toml --distribution hotspot:20,80 --sort-digits 2 --eventual",
            "run --workload c --think-time 5 --value-sizes uniform:5-50",
            "run --scenario x/hot-key.toml --ignore-throttles",
            "run --workload c --find-rate --p99-us 900",
            "self-test --duration 1",
            "diff a b",
            "verify-ledger --target forebay://h:1 --ledger f",
            "compare --targets redis,forebay,floor --workload puts --records 5 --value-bytes 10 \
             --connections 64 --depth 16 --duration 3 --rounds 2 --server-core 0 --client-core 1 \
             --report d --discard-noisy",
            "compare --spawn redis,etcd3,memcached --targets forebay://h:1 --workload a",
            "engines --items 2000 --engines forebay,redb,lmdb,fjall,rocksdb --only singles,size --cache 64 \
             --rounds 2 --seed 3 --data-dir d --report r --time-limit 25 --rocksdb-ldb /usr/bin/ldb",
            "heal --gigabytes 0.1 --rate 100 --puts 10 --distribution uniform --before 1 --after 1 --report d",
            "failover --load --how kill,nothing --seed 5 --trials 3 --value-bytes 4000",
            "disturb --phases overload,many-tables --peak 2k --times-peak 2.5 --records 50k --tls",
            "failover --load 100k",
            "failover --how restart,full,freeze --hold 5 --rate 3000 --keys 100",
            "figures --only puts,gets,open-loop,control-flood,memory,scale,syscalls,log,generator",
            "figures --only hop,constant-work,memds-loss,growth,splits --split-gigabytes 0.5 --splits 2",
        ] {
            let words = std::iter::once("forebay-bench").chain(line.split_whitespace());
            if let Err(error) = Cli::try_parse_from(words) {
                panic!("{line}: {error}");
            }
        }
        for bad in [
            "run --target x --workload a",
            "run --spawn --target forebay://h:1",
            "run --spin",
            "run --rate 5 --think-time 5",
            "run --find-rate",
            "run --workload mysql",
            "run --distribution zipf",
            "run --data-dir d",
            "load --workers a:1 --core 0",
            "load --workers a:1 --ledger f",
            "load --verify",
            "load --workers a",
            "failover --load --rate 5",
            "failover --seed 5",
            "failover --against no/such/program",
            "disturb --phases earthquake",
            "disturb --times-peak 0",
            "diff a",
        ] {
            let words = std::iter::once("forebay-bench").chain(bad.split_whitespace());
            assert!(Cli::try_parse_from(words).is_err(), "{bad}");
        }
    }
}
