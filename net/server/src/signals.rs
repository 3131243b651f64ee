//! Delivers Unix signals through a channel.

use std::sync::mpsc::{Receiver, channel};

use tokio::runtime::{Builder, Runtime};
use tokio::signal::unix::{SignalKind, signal};

use crate::exit::{Exit, Failure};

/// Reloads the certificates.
pub(crate) const HANGUP: &str = "SIGHUP";
/// `dev` uses these to stop and restart a node. They stop any other server.
pub const USER_1: &str = "SIGUSR1";
pub const USER_2: &str = "SIGUSR2";

fn cannot(error: std::io::Error) -> Failure {
    Failure::new(Exit::Other, format!("cannot install signal handlers: {error}"))
}

fn runtime() -> Result<Runtime, Failure> {
    Builder::new_current_thread().enable_all().build().map_err(cannot)
}

/// Keeps a SIGHUP from killing a server that is still reading its configuration.
pub fn ignore_hangups() -> Result<(), Failure> {
    // Tokio never removes a handler.
    runtime()?.block_on(async { signal(SignalKind::hangup()).map(drop).map_err(cannot) })
}

/// Starts a thread that forwards each SIGHUP, SIGUSR1 and SIGUSR2, and the first SIGINT or SIGTERM.
/// A second one of those two exits the process.
pub fn listen_for_signals() -> Result<Receiver<&'static str>, Failure> {
    let runtime = runtime()?;
    let (mut interrupt, mut terminate, mut hangup, mut user_1, mut user_2) = {
        let _inside = runtime.enter();
        (
            signal(SignalKind::interrupt()).map_err(cannot)?,
            signal(SignalKind::terminate()).map_err(cannot)?,
            signal(SignalKind::hangup()).map_err(cannot)?,
            signal(SignalKind::user_defined1()).map_err(cannot)?,
            signal(SignalKind::user_defined2()).map_err(cannot)?,
        )
    };
    let (sender, receiver) = channel();
    let watch = async move {
        loop {
            // Of several pending signals, the ones that stop the process are handled last.
            let name = tokio::select! {
                biased;
                _ = hangup.recv() => {
                    let _ = sender.send(HANGUP);
                    continue;
                }
                _ = user_1.recv() => {
                    let _ = sender.send(USER_1);
                    continue;
                }
                _ = user_2.recv() => {
                    let _ = sender.send(USER_2);
                    continue;
                }
                _ = interrupt.recv() => "SIGINT",
                _ = terminate.recv() => "SIGTERM",
            };
            static SEEN: std::sync::atomic::AtomicBool = std::sync::atomic::AtomicBool::new(false);
            if SEEN.swap(true, std::sync::atomic::Ordering::Relaxed) {
                // What is acknowledged is durable; recovery does the rest.
                std::process::exit(130);
            }
            let _ = sender.send(name);
        }
    };
    std::thread::Builder::new()
        .name("signals".into())
        .spawn(move || runtime.block_on(watch))
        .map_err(cannot)?;
    Ok(receiver)
}
