//! `forebay canary`: a canary in a process of its own.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::mpsc::TryRecvError;

use forebay_net::operator::{ControlConfig, ControlServer};

use super::{Canary, CanaryConfig};
use crate::admin_client;
use crate::config::HttpAt;
use crate::exit::{Exit, Failure};
use crate::node::lifecycle::{self, Running};

struct Process {
    canary: Canary,
    control: Option<ControlServer>,
    certificates: Option<PathBuf>,
}

/// Runs a canary until a signal. SIGHUP reloads the operator's `certificates`.
pub fn run(
    config: CanaryConfig,
    http: HttpAt,
    certificates: Option<PathBuf>,
) -> Result<(), Failure> {
    lifecycle::run_role(None, || {
        let canary = Canary::start(config, tracing::Span::none())?;
        let serve = |at| ControlServer::start_role(ControlConfig::at(at), canary.source());
        let control = http.0.map(serve).transpose()?;
        Ok(Box::new(Process { canary, control, certificates }))
    })
}

impl Running for Process {
    fn http_addrs(&self) -> Vec<SocketAddr> {
        self.control.iter().map(ControlServer::local_addr).collect()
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
