//! The canaries' alarms, which `top` reads from the availability history.

use std::net::SocketAddr;
use std::time::Duration;

use forebay_net::client::availability::{History, unix_seconds};
use forebay_net::client::{ClientConfig, ClientError};
use forebay_server::admin_client::certificates;
use forebay_server::availability::{add_firing, first_fresh_bucket, printable};
use forebay_server::exit::Failure;
use forebay_server::identity;
use tokio::runtime::Runtime;

use super::COLUMNS;
use crate::cli::data::runtime;

/// The most alarms to show.
const ALARMS_MAX: usize = 4;
/// The screen waits for the history.
const TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct AlarmReader {
    node: SocketAddr,
    runtime: Runtime,
    history: Option<History>,
}

impl AlarmReader {
    pub(super) fn new(node: SocketAddr) -> Result<AlarmReader, Failure> {
        Ok(AlarmReader { node, runtime: runtime()?, history: None })
    }

    /// Nothing if no alarm is firing.
    pub(super) fn lines(&mut self) -> Vec<String> {
        let (mut alarms, now) = (Vec::new(), unix_seconds());
        let read: Result<(), ClientError> = self.runtime.block_on(async {
            if self.history.is_none() {
                let config = ClientConfig {
                    tls: certificates(),
                    request_timeout: TIMEOUT,
                    ..ClientConfig::default()
                };
                self.history = Some(History::new(&identity::connect(self.node, config).await?));
            }
            let history = self.history.as_ref().expect("it was just set");
            history
                .read(first_fresh_bucket(now), |report| add_firing(&mut alarms, &report, now))
                .await
        });
        if read.is_err() {
            return vec![
                "alarms are unknown: the cluster does not serve them; see `forebay status`"
                    .to_owned(),
            ];
        }
        let shown = alarms.iter().take(ALARMS_MAX);
        let mut lines: Vec<String> = shown.flat_map(|alarm| wrapped(&alarm.message)).collect();
        if alarms.len() > ALARMS_MAX {
            lines.push(format!(
                "{} more alarms: see `forebay availability`",
                alarms.len() - ALARMS_MAX
            ));
        }
        lines
    }
}

fn wrapped(message: &str) -> Vec<String> {
    let (mut lines, mut line) = (Vec::new(), "ALARM".to_owned());
    for word in printable(message).split_whitespace() {
        if line.chars().count() + 1 + word.chars().count() > COLUMNS {
            lines.push(std::mem::replace(&mut line, " ".repeat("ALARM".len())));
        }
        line = format!("{line} {word}").chars().take(COLUMNS).collect();
    }
    lines.push(line);
    lines
}
