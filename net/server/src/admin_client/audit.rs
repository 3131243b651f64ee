//! Reads a cluster's audit log, for `forebay audit` and for the archiver.

use forebay_net::admin::{AdminAnswer, AdminCommand};
use forebay_net::audit::{AuditCommand, Log, Record};
use forebay_services::backup::SystemClient;

use crate::admin_client::transport::ask_leader;
use crate::exit::{Exit, Failure};

/// The records after this sequence number, until there are `enough`.
pub async fn read(
    cluster: &SystemClient,
    log: Log,
    after: u64,
    enough: usize,
) -> Result<Vec<Record>, Failure> {
    let mut records: Vec<Record> = Vec::new();
    while records.len() < enough {
        let after = records.last().map_or(after, |it| it.sequence);
        match ask_leader(cluster, &AdminCommand::Audit(AuditCommand::Read { log, after })).await? {
            AdminAnswer::Audit(page) if page.is_empty() => break,
            AdminAnswer::Audit(page) => records.extend(page),
            _ => return Err(Failure::new(Exit::Other, "a node sent an unexpected response")),
        }
    }
    Ok(records)
}
