//! Keeps the cluster's access keys, policies, roles and issuers in the archive, for `restore --all`.

use std::time::{Duration, Instant};

use forebay_archive::{Archive, ClusterId};
use forebay_core::time::Nanos;
use forebay_dynamodb::auth::{AccessAnswer, AccessList, Entry, Follower};
use forebay_net::admin::{AdminAnswer, AdminCommand, KeyCommand};
use forebay_services::host::sleep;

use super::report::Report;
use super::workers::Target;
use crate::admin_client::transport::ask_leader;

/// The source of this module's problems in the report.
pub(super) const SOURCE: &str = "access keys";
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// No verification reads the object, so it is replaced in case it was lost.
const REWRITE_INTERVAL: Duration = Duration::from_secs(3600);

const KEY_MISSING: &str =
    "the system group's leader lacks their cluster key; see `forebay admin encryption`";

/// Runs until it is dropped.
pub(super) async fn keep(target: &Target, archive: Archive, report: &Report) {
    let (cluster, id) = (target.connect(), ClusterId(target.archive.cluster_id));
    let (mut stored, mut follower, started) =
        (None::<(u64, Instant)>, Follower::default(), Instant::now());
    loop {
        let revision = stored.filter(|(_, at)| at.elapsed() < REWRITE_INTERVAL).map(|it| it.0);
        let (after, asked_at) = (follower.after(), Nanos(started.elapsed().as_nanos() as u64));
        let fetch = AdminCommand::Keys(KeyCommand::Fetch { revision: None, after: Some(after) });
        let result = match ask_leader(&cluster, &fetch).await {
            Ok(AdminAnswer::Access(AccessAnswer::Page(page))) => {
                let is_changed = follower.take(page, asked_at, asked_at).is_some();
                match follower.list() {
                    _ if !is_changed && follower.after() > after => continue,
                    Some(list) if list.lacks_secrets() => Err(KEY_MISSING.to_owned()),
                    Some(list) if is_changed || revision != Some(list.revision()) => {
                        let result = put_list(&archive, id, list).await;
                        stored = result.is_ok().then(|| (list.revision(), Instant::now()));
                        result.map_err(|error| error.to_string())
                    }
                    _ => Ok(()),
                }
            }
            Ok(AdminAnswer::Refused(reason)) => Err(reason),
            Ok(_) => Ok(()),
            Err(error) => Err(error.message),
        };
        report.set_problem(
            SOURCE,
            result.err().map(|it| format!("cannot archive the access keys: {it}")),
        );
        sleep(POLL_INTERVAL).await;
    }
}

/// The keys that seal sessions are never archived,
/// and tags are archived with their tables. All tombstones are, because their number shows whether any were dropped.
async fn put_list(
    archive: &Archive,
    id: ClusterId,
    list: &AccessList,
) -> Result<(), forebay_archive::Error> {
    let changes = list.changes().filter(|it| {
        it.name != Entry::SESSION_KEYS && !matches!(it.entry.as_deref(), Some(Entry::Tags(_)))
    });
    let changes = Vec::from_iter(changes);
    archive.folder(id).put_access_list(list.revision(), &changes).await
}
