//! A router that sends MemDS lookups only on a cache miss: the control for `figures --only
//! constant-work`.
//!
//! It shows why real routers send a lookup for every request. When all caches are empty at once,
//! routers of this kind hit MemDS with a load that it normally never sees. This is the real router
//! with one setting that `forebay` does not expose.

use std::io::Write as _;
use std::net::SocketAddr;
use std::time::Duration;

use forebay_router::router::{RouterConfig, RouterServer};

use crate::amount::millis;
use crate::error::BenchError;

/// Between two looks at whether a MemDS server knows everything, and whether the router still runs.
const LOOK: Duration = Duration::from_millis(5);

/// Arguments of `forebay-bench control-router`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ControlRouterArgs {
    /// Address of a MemDS server; repeat the flag for each server
    #[arg(long, required = true)]
    pub(crate) memds: Vec<SocketAddr>,
    /// Address for clients
    #[arg(long, default_value = "127.0.0.1:0")]
    pub(crate) native: SocketAddr,
    /// Address of the operator HTTP endpoint
    #[arg(long, default_value = "127.0.0.1:0")]
    pub(crate) http: SocketAddr,
    /// Clear the route cache at this interval
    #[arg(long, value_name = "MILLISECONDS", value_parser = millis(0..=86_400_000))]
    pub(crate) forget_routes: Option<u64>,
}

/// Serves until killed; prints `ready native=ADDR http=ADDR` when it serves.
pub(crate) fn control_router(args: &ControlRouterArgs) -> Result<(), BenchError> {
    let config = RouterConfig {
        http: Some(args.http),
        forget_routes: args.forget_routes.map(Duration::from_millis),
        asks_on_miss_only: true,
        ..RouterConfig::new(args.native, args.memds.clone())
    };
    let failed = |what| {
        move |error: forebay_router::role::RoleError| BenchError::Io {
            what,
            source: std::io::Error::other(error),
        }
    };
    let mut router = RouterServer::start(config).map_err(failed("starting a router"))?;
    let mut has_said = false;
    loop {
        if let Some(error) = router.failure() {
            return Err(failed("the router stopped")(error));
        }
        if !has_said && router.is_ready() {
            has_said = true;
            let http = router.http_addr().expect("it was asked for");
            println!("ready native={} http={http}", router.addr());
            let _ = std::io::stdout().flush();
        }
        std::thread::sleep(if has_said { 100 * LOOK } else { LOOK });
    }
}
