//! The part of `restore --all` that brings back the access keys and the rights of certificates.

use forebay_dynamodb::auth::{AccessKey, Rights};
use forebay_net::replication::{AdminAnswer, AdminCommand, ArchiveCommand, KeyCommand};
use forebay_net::rights::{Limit, Policy, RightsCommand};
use forebay_net::tls::Role;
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

/// Restricts the clients that the target has not restricted itself. It revokes nothing, because that is permanent, and a
/// new CA may have issued the same names.
pub(super) async fn restore_rights(lost: Policy, target: &SystemClient) -> Result<(), Failure> {
    let AdminAnswer::Rights(own) = target.admin(&AdminCommand::Rights(RightsCommand::List)).await?
    else {
        return Err(unexpected());
    };
    for (name, limit) in lost.certificates {
        let current = own.certificates.get(&name);
        if limit == Limit::Revoked && current != Some(&limit) {
            console::note(&format!(
                "the lost cluster had revoked {name}; unless this cluster has a new CA, run `forebay admin rights \
                 revoke {name} --yes`"
            ));
        }
        if current.is_some() || !name.starts_with(Role::Client.prefix()) {
            continue;
        }
        let rights = if let Limit::Restricted(rights) = limit { rights } else { Rights::default() };
        let limit = Limit::Restricted(rights);
        let done = format!("restricted {name}: {limit}");
        let set = RightsCommand::Set { name: name.clone(), limit: Some(limit) };
        match target.admin(&AdminCommand::Rights(set)).await? {
            AdminAnswer::Accepted => console::note(&done),
            AdminAnswer::Refused(reason) => {
                return Err(Failure::new(Exit::Other, format!("cannot restrict {name}: {reason}")));
            }
            _ => return Err(unexpected()),
        }
    }
    Ok(())
}
