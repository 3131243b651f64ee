//! Checks for restores that an older release has begun.

use forebay_core::version::ClusterVersion;
use forebay_net::admin::{AdminAnswer, AdminCommand};
use forebay_server::admin_client::transport::ask_leader;
use forebay_server::exit::{Exit, Failure};
use forebay_services::backup::SystemClient;

/// A closed table that commit 9d1ece1 has created has its source's TTL. Only newer nodes remove it when it opens.
pub(super) async fn ensure_opens_without_ttl(
    cluster: &SystemClient,
    name: &str,
) -> Result<(), Failure> {
    let settings = cluster.definition(name).await?.map(|it| it.settings);
    if settings.is_some_and(|it| it.is_restoring() && it.features.ttl_attribute.is_some())
        && let AdminAnswer::Node(leader) = ask_leader(cluster, &AdminCommand::Describe).await?
        && leader.knows < ClusterVersion::COMPLETENESS
    {
        let message = format!(
            "table {name} would open with its source's TTL, which could delete restored items; upgrade the nodes, or \
             run `forebay tables delete {name} --yes` and restore again"
        );
        return Err(Failure::new(Exit::Usage, message));
    }
    Ok(())
}
