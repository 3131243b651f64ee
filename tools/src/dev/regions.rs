//! `dev --regions`: several clusters in one process, each on its own thread and in `DATA/region-N`.
//!
//! Every start pairs them again, because their ports may have changed. SIGUSR1 and SIGUSR2 go to the first.

use std::net::SocketAddr;
use std::sync::mpsc::{Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use forebay_core::size::ByteSize;
use forebay_net::admin::{Pairing, RegionCommand};
use forebay_net::node::config::HTTP_PORT;
use forebay_server::admin_client::{Cluster, resolve};
use forebay_server::config::HttpAt;
use forebay_server::config::dynamodb::DYNAMODB_PORT;
use forebay_server::exit::{Exit, Failure};
use forebay_server::logging::announce;
use forebay_server::node::lifecycle::Supervisor;
use forebay_server::signals::{USER_1, USER_2, listen_for_signals};

use super::cluster::{self, Found};
use super::{Args, local, run_cluster};

pub(super) const REGIONS_MAX: i64 = 4;
/// Between the ports of two regions.
const PORT_STEP: u16 = 100;
const POLL_INTERVAL: Duration = Duration::from_millis(20);

fn name(at: u16) -> String {
    format!("region-{}", at + 1)
}

/// The number of regions to run. A directory can get more, but not fewer.
pub(super) fn count(args: &Args) -> Result<u16, Failure> {
    let found =
        (0..REGIONS_MAX as u16).take_while(|at| args.data.join(name(*at)).is_dir()).count() as u16;
    let (count, path) = (args.regions.unwrap_or(found.max(1)), args.data.display());
    let problem = match count {
        _ if count < found => format!("{path} has {found} regions; omit --regions"),
        1 if args.delete_removed_replicas => {
            "--delete-removed-replicas is for global tables: add --regions 2".to_owned()
        }
        2.. if args.tls || args.archive.settings().is_some() => {
            format!("{path} has regions, which rule out --tls and --archive")
        }
        2.. if found == 0 && cluster::find(&args.data)? != Found::Nothing => {
            format!("{path} holds a single cluster; use another --data")
        }
        _ => return Ok(count),
    };
    Err(Failure::new(Exit::Usage, problem))
}

fn args_of(all: &Args, at: u16, count: u16) -> Args {
    let shift = |address: SocketAddr| match address.port() {
        0 => address,
        port => SocketAddr::new(address.ip(), port.saturating_add(at * PORT_STEP)),
    };
    // With --native, the defaults of the other ports are free ones.
    let port = |given: Option<HttpAt>, usual: u16| match given {
        Some(HttpAt(given)) => Some(HttpAt(given.map(shift))),
        None if at == 0 => None,
        None => {
            Some(HttpAt(Some(if all.native.is_some() { local(0) } else { shift(local(usual)) })))
        }
    };
    Args {
        data: all.data.join(name(at)),
        native: if at == 0 { all.native } else { Some(shift(all.native())) },
        http: port(all.http, HTTP_PORT),
        dynamodb: if all.routers == Some(0) {
            all.dynamodb
        } else {
            port(all.dynamodb, DYNAMODB_PORT)
        },
        memory: all.memory.map(|ByteSize(bytes)| ByteSize(bytes / u64::from(count))),
        // All would take the same cores.
        no_pin: true,
        // A table of the same name would keep the other regions from getting a replica.
        init: if at == 0 { all.init.clone() } else { Vec::new() },
        ..all.clone()
    }
}

struct Region {
    signals: Sender<&'static str>,
    thread: JoinHandle<Result<(), Failure>>,
}

/// Runs the regions until a signal, or until one fails.
pub(super) fn run(args: &Args, count: u16) -> Result<(), Failure> {
    let (signals, (announced, lines)) = (listen_for_signals()?, channel());
    let start = |at| {
        let (args, announced, (sender, signals)) =
            (args_of(args, at, count), announced.clone(), channel());
        let supervisor = Supervisor {
            signals,
            announce: Box::new(move |line| _ = announced.send((at, line))),
            file: None,
        };
        Region {
            signals: sender,
            thread: std::thread::spawn(move || run_cluster(args, supervisor)),
        }
    };
    let regions: Vec<Region> = (0..count).map(start).collect();
    let (mut ready, mut result, mut is_stopping) = (Vec::new(), Ok(()), false);
    while result.is_ok() && !is_stopping && regions.iter().all(|it| !it.thread.is_finished()) {
        if let Ok(signal) = signals.recv_timeout(POLL_INTERVAL) {
            let recipients =
                if matches!(signal, USER_1 | USER_2) { &regions[..1] } else { &regions };
            recipients.iter().for_each(|region| _ = region.signals.send(signal));
            is_stopping = matches!(signal, "SIGINT" | "SIGTERM");
        }
        ready.extend(lines.try_iter());
        if ready.len() == regions.len() && !is_stopping {
            ready.sort();
            result = pair(&std::mem::take(&mut ready), args.delete_removed_replicas);
        }
    }
    if !is_stopping {
        regions.iter().for_each(|region| _ = region.signals.send("another region has ended"));
    }
    let ended = regions
        .into_iter()
        .map(|it| it.thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
    ended.fold(result, Result::and)
}

/// Pairs every two regions, and then prints their ready lines.
fn pair(ready: &[(u16, String)], deletes_removed: bool) -> Result<(), Failure> {
    let nodes = |line: &str| -> Vec<String> {
        let list = line.split_whitespace().find_map(|field| field.strip_prefix("native="));
        list.expect("a ready line lists the nodes").split(',').map(str::to_owned).collect()
    };
    for (at, line) in ready {
        let cluster = Cluster::of(resolve(&nodes(line)[0])?)?;
        cluster.change_pairings(RegionCommand::Name(name(*at)))?;
        if deletes_removed {
            cluster.change_pairings(RegionCommand::DeleteRemoved(true))?;
        }
        for (other, line) in ready.iter().filter(|(other, _)| other != at) {
            cluster.change_pairings(RegionCommand::Add(
                name(*other),
                Pairing { nodes: nodes(line), ..Pairing::default() },
            ))?;
        }
    }
    announce(
        ready
            .iter()
            .map(|(at, line)| format!("{} region={}\n", line.trim_end(), name(*at)))
            .collect(),
    );
    tracing::info!(
        "to make a table global, try: forebay replicas add users region-2 --node {}",
        nodes(&ready[0].1)[0]
    );
    Ok(())
}
