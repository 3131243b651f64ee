//! Extrapolates measured costs to clusters of servers with 64 cores, eight drives and a generated configuration.
//!
//! It assumes an even load, cores as fast as this machine's, and no gain from hyperthreads.

use forebay_net::node::config::NodeConfig;
use forebay_net::node::hardware::Hardware;
use forebay_net::node::plan::{Settings, plan};

use super::Cost;
use crate::compare::table::{Table, whole};

const SERVERS: [f64; 3] = [3.0, 10.0, 100.0];
const CORES: usize = 64;
const DRIVES: usize = 8;
/// Of each server: 25 Gbit/s, and 1 GB/s of writes for each drive.
const NETWORK_BYTES_PER_SECOND: f64 = 25e9 / 8.0;
const DISK_BYTES_PER_SECOND: f64 = DRIVES as f64 * 1e9;
/// The measured cluster has so many MemDS and GAC servers, and a generated one so many active GAC servers.
const POLLERS: f64 = 3.0;

/// `idle` is per shard and second, the others per request.
pub(super) fn table(idle: Cost, get_item: Cost, put_item: Cost) -> Table {
    let plan = plan(&Hardware::typical(CORES, 2, DRIVES), &Settings::PLANNED);
    let [shards, routers, memds] =
        [plan.shards, plan.router_threads, plan.memds_threads].map(f64::from);
    let front_cores = (CORES - plan.service_cores) as f64 - shards;
    let mut table = Table::new(["computed", "3 servers", "10 servers", "100 servers"]);
    let mut row = |name: &str, cell: &dyn Fn(f64) -> String| {
        table.cells([name.to_owned()].into_iter().chain(SERVERS.map(cell)).collect());
    };

    let mut scarcest = Vec::new();
    for (name, [_, shard_us, router_us, memds_us, .., network, disk]) in
        [("GetItem", get_item), ("PutItem", put_item)]
    {
        let limits = [
            ("shard CPU", shards * 1e6 / shard_us),
            ("router CPU", front_cores * 1e6 / (router_us + memds_us)),
            ("MemDS threads", memds * 1e6 / memds_us),
            ("network", NETWORK_BYTES_PER_SECOND / network),
            ("drives", DISK_BYTES_PER_SECOND / disk),
        ];
        let (limit, rate) = limits.into_iter().min_by(|a, b| a.1.total_cmp(&b.1)).expect("five");
        row(&format!("million {name}/s, limited by {limit}"), &|servers| {
            format!("{:.1}", servers * rate / 1e6)
        });
        scarcest.push(limit);
    }
    scarcest.dedup();

    // Each server adds these shares, even to an idle cluster.
    let [_, _, _, memds_us, gac_us, ..] = idle;
    let connections_max = f64::from(NodeConfig::new("data".into()).connections_max);
    let shares = [
        ("a shard's connections", (routers + 1.0) / connections_max),
        ("a GAC server's thread", shards * gac_us / POLLERS / 1e6),
        ("a MemDS server's polling thread", shards * memds_us / POLLERS / 1e6),
    ];
    for (name, share) in shares {
        row(&format!("use of {name}"), &|servers| format!("{} %", whole(100.0 * servers * share)));
    }
    let (fullest, share) = shares.into_iter().max_by(|a, b| a.1.total_cmp(&b.1)).expect("three");
    row("first ceiling", &|servers| match servers * share > 1.0 {
        true => format!("{fullest}, at {} servers", (1.0 / share).floor()),
        false => scarcest.join(", "),
    });
    table
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_scarcest_resource_is_the_ceiling() {
        let idle = [0.0, 0.0, 0.0, 30.0, 300.0, 0.0, 0.0, 0.0, 0.0];
        let get_item = [0.0, 5.0, 26.0, 2.0, 0.0, 0.0, 0.0, 1000.0, 0.0];
        let put_item = [0.0, 32.0, 26.0, 2.0, 0.0, 0.0, 0.0, 1000.0, 16_000.0];
        let text = super::table(idle, get_item, put_item).render();
        let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
        for cells in [
            "GetItem/s, limited by router CPU | 3.0 | 10.0 | 100.0",
            "PutItem/s, limited by drives | 1.5 | 5.0 | 50.0",
            "GAC server's thread | 1 % | 3 % | 32 %",
            "router CPU, drives | a shard's connections, at 81 servers",
        ] {
            assert!(text.contains(cells), "{text}");
        }
    }
}
