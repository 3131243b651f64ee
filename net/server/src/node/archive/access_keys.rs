//! Keeps the cluster's access keys in the archive, for `restore --all`.

use std::time::{Duration, Instant};

use forebay_archive::{Archive, ClusterId};
use forebay_net::admin::{AdminAnswer, AdminCommand, KeyCommand, KeyList};

use super::report::Report;
use super::workers::Target;
use crate::admin_client::transport::ask_leader;

/// The source of this module's problems in the report.
pub(super) const SOURCE: &str = "access keys";
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// No verification reads the object, so it is replaced in case it was lost.
const REWRITE_INTERVAL: Duration = Duration::from_secs(3600);

/// Runs until it is dropped.
pub(super) async fn keep(target: &Target, archive: Archive, report: &Report) {
    let (cluster, id) = (target.connect(), ClusterId(target.archive.cluster_id));
    let mut stored: Option<(u64, Instant)> = None;
    loop {
        let revision = stored.filter(|(_, at)| at.elapsed() < REWRITE_INTERVAL).map(|it| it.0);
        let problem = match ask_leader(
            &cluster,
            &AdminCommand::Keys(KeyCommand::Fetch { revision }),
        )
        .await
        {
            Ok(AdminAnswer::Keys(KeyList { revision, keys: Some(keys), .. })) => {
                let result = archive.folder(id).put_access_keys(revision, &keys).await;
                stored = result.is_ok().then(|| (revision, Instant::now()));
                result.err().map(|error| error.to_string())
            }
            Ok(AdminAnswer::Keys(KeyList { remaining: Some(_), .. })) => Some(
                "the system group's leader lacks their cluster key; see `forebay admin encryption`"
                    .to_owned(),
            ),
            Ok(AdminAnswer::Refused(reason)) => Some(reason),
            Ok(_) => None,
            Err(error) => Some(error.message),
        };
        report
            .set_problem(SOURCE, problem.map(|it| format!("cannot archive the access keys: {it}")));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
