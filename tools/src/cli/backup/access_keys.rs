//! The part of `restore --all` that brings back the access keys and the rights of certificates.

use forebay_dynamodb::auth::{AccessKey, Rights};
use forebay_net::admin::{AdminAnswer, AdminCommand, KeyCommand};
use forebay_net::rights::{Limit, Policy, RightsCommand};
use forebay_net::tls::Role;
use forebay_server::admin_client::transport::ask_leader;
use forebay_server::console;
use forebay_server::exit::{Exit, Failure};
use forebay_server::node::canary::KEY_NAME as CANARY_KEY;
use forebay_services::backup::SystemClient;

use super::unexpected;

/// Creates the keys whose ids the target lacks.
pub(super) async fn restore(
    mut keys: Vec<AccessKey>,
    target: &SystemClient,
) -> Result<(), Failure> {
    let AdminAnswer::KeyInfos(existing) =
        ask_leader(target, &AdminCommand::Keys(KeyCommand::List)).await?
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
        match ask_leader(target, &AdminCommand::Keys(KeyCommand::Create(Box::new(key)))).await? {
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
    if count > 0 && target.archive_state().await?.encryption.key.is_none() {
        console::note(
            "this cluster has no active cluster key, so it stores the secrets unencrypted",
        );
    }
    Ok(())
}

/// Restricts the clients that the target has not restricted itself. It revokes nothing, because that is permanent, and a
/// new CA may have issued the same names.
pub(super) async fn restore_rights(lost: Policy, target: &SystemClient) -> Result<(), Failure> {
    let AdminAnswer::Rights(own) =
        ask_leader(target, &AdminCommand::Rights(RightsCommand::List)).await?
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
        match ask_leader(target, &AdminCommand::Rights(set)).await? {
            AdminAnswer::Accepted => console::note(&done),
            AdminAnswer::Refused(reason) => {
                return Err(Failure::new(Exit::Other, format!("cannot restrict {name}: {reason}")));
            }
            _ => return Err(unexpected()),
        }
    }
    Ok(())
}
