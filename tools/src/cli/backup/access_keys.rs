//! The part of `restore --all` that brings back the access keys.

use forebay_dynamodb::auth::AccessKey;
use forebay_net::replication::{AdminAnswer, AdminCommand, ArchiveCommand, KeyCommand};
use forebay_services::backup::SystemClient;

use super::unexpected;
use crate::common::console;
use crate::common::exit::{Exit, Failure};
use crate::server::canary::KEY_NAME as CANARY_KEY;

/// Creates the keys whose ids the target lacks.
pub(super) async fn restore(
    mut keys: Vec<AccessKey>,
    target: &SystemClient,
) -> Result<(), Failure> {
    let AdminAnswer::KeyInfos(existing) =
        target.admin(&AdminCommand::Keys(KeyCommand::List)).await?
    else {
        return Err(unexpected());
    };
    keys.retain(|key| {
        key.info.name != CANARY_KEY && existing.iter().all(|it| it.id != key.info.id)
    });
    let count = keys.len();
    for mut key in keys {
        // The installation gives every cluster keys of the same names.
        if existing.iter().any(|it| it.name == key.info.name) {
            key.info.name = format!("{:.43}-{}", key.info.name, key.info.id);
        }
        let name = key.info.name.clone();
        match target.admin(&AdminCommand::Keys(KeyCommand::Create(Box::new(key)))).await? {
            AdminAnswer::Accepted => console::note(&format!("restored the access key {name}")),
            AdminAnswer::Refused(reason) => {
                let message = format!(
                    "cannot restore the access key {name}: {reason}. Repeat the command to resume"
                );
                return Err(Failure::new(Exit::Other, message));
            }
            _ => return Err(unexpected()),
        }
    }
    let state: AdminAnswer =
        target.admin(&AdminCommand::Archive(Box::new(ArchiveCommand::Describe))).await?;
    if count > 0 && matches!(state, AdminAnswer::Archive(it) if it.encryption.key.is_none()) {
        console::note(
            "this cluster has no active cluster key, so it stores the secrets unencrypted",
        );
    }
    Ok(())
}
