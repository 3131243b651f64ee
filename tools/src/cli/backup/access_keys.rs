//! The part of `restore --all` that brings back the access keys, the policies and the rights of certificates.

use forebay_archive::{Archive, ClusterId};
use forebay_dynamodb::auth::{
    AccessCommand, AccessKey, Change, Entry, Grants, Resource, Rights, TOMBSTONES_MAX,
};
use forebay_net::admin::{AdminAnswer, AdminCommand, KeyCommand};
use forebay_net::rights::{Limit, Policy, RightsCommand};
use forebay_net::tls::Role;
use forebay_server::admin_client::transport::ask_leader;
use forebay_server::console;
use forebay_server::exit::{Exit, Failure};
use forebay_server::node::canary::KEY_NAME as CANARY_KEY;
use forebay_services::backup::SystemClient;

use super::unexpected;
use crate::cli::admin::offer_session_key;

/// The archived keys with their policies, and the other entries of the access list.
#[derive(Default)]
pub(super) struct Archived {
    keys: Vec<(AccessKey, Grants)>,
    entries: Vec<Entry>,
    /// The names of deleted entries.
    deleted: Vec<String>,
    /// The Unix time in milliseconds before which the list may have forgotten deletions.
    forgotten_millis: u64,
}

impl Archived {
    /// None if the cluster has archived no keys.
    pub(super) async fn read(
        archive: &Archive,
        cluster: ClusterId,
    ) -> Result<Option<Archived>, forebay_archive::Error> {
        let mut archived = Archived::default();
        let Some(changes) = archive.folder(cluster).access_list::<Vec<Change>>().await? else {
            let keys = archive.folder(cluster).access_keys::<Vec<AccessKey>>().await?;
            let keys =
                keys.map(|all| all.into_iter().map(|key| (key, Grants::default())).collect());
            return Ok(keys.map(|keys| Archived { keys, ..archived }));
        };
        let tombstones = Vec::from_iter(changes.iter().filter(|it| it.entry.is_none()));
        if tombstones.len() >= TOMBSTONES_MAX {
            archived.forgotten_millis = tombstones.iter().map(|it| it.revision).min().unwrap_or(0);
        }
        archived.deleted.extend(tombstones.iter().map(|it| it.name.clone()));
        for entry in changes.into_iter().filter_map(|it| it.entry) {
            match std::sync::Arc::unwrap_or_clone(entry) {
                Entry::Key(key, grants) => archived.keys.push((key, grants)),
                Entry::SessionKeys(_) => {}
                other => archived.entries.push(other),
            }
        }
        Ok(Some(archived))
    }

    /// Whether the table or its streams may have had a resource policy at this time that the archive no longer has.
    pub(super) fn has_lost_policy(&self, table: &str, time_micros: u64) -> bool {
        let name = |is_stream| Resource { table: table.to_owned(), is_stream }.entry_name();
        [false, true].map(name).iter().any(|it| self.deleted.contains(it))
            || time_micros / 1000 < self.forgotten_millis
    }

    /// Restores the policies and issuers, and the resource policies of these tables. No table or key may exist before
    /// the policies that bind it.
    pub(super) async fn restore_policies(
        &self,
        tables: &[&str],
        target: &SystemClient,
    ) -> Result<(), Failure> {
        let is_wanted = |entry: &&Entry| match entry {
            Entry::Resource(policy) => tables.contains(&policy.resource.table.as_str()),
            _ => !matches!(entry, Entry::Role(..)),
        };
        restore_entries(self.entries.iter().filter(is_wanted), target).await
    }

    /// Restores the roles and keys, which let applications in.
    pub(super) async fn restore_callers(self, target: &SystemClient) -> Result<(), Failure> {
        let roles = Vec::from_iter(self.entries.iter().filter(|it| matches!(it, Entry::Role(..))));
        restore_entries(roles.iter().copied(), target).await?;
        if !roles.is_empty() {
            submit(target, AdminCommand::Access(Box::new(offer_session_key())), "the roles")
                .await?;
        }
        let may_rename = !self.entries.iter().any(reads_key_names);
        restore(self.keys, may_rename, target).await
    }
}

/// Whether the entry has a policy that may treat a key differently under another name.
fn reads_key_names(entry: &Entry) -> bool {
    let document = match entry {
        Entry::Policy(it) => &it.document,
        Entry::Resource(it) => &it.document,
        Entry::Role(it, _) => &it.trust,
        _ => return false,
    };
    let text = document.text.to_lowercase();
    text.contains("aws:username") || text.contains("aws:principalarn")
}

async fn restore_entries(
    entries: impl Iterator<Item = &Entry>,
    target: &SystemClient,
) -> Result<(), Failure> {
    for entry in entries {
        let name = if matches!(entry, Entry::Resource(_)) {
            format!("the policy of {}", entry.name())
        } else {
            entry.name()
        };
        submit(
            target,
            AdminCommand::Access(Box::new(AccessCommand::Restore(entry.clone()))),
            &name,
        )
        .await?;
        console::note(&format!("restored {name}"));
    }
    Ok(())
}

async fn submit(target: &SystemClient, command: AdminCommand, what: &str) -> Result<(), Failure> {
    match ask_leader(target, &command).await? {
        AdminAnswer::Accepted => Ok(()),
        AdminAnswer::Refused(reason) => Err(Failure::new(
            Exit::Other,
            format!("cannot restore {what}: {reason}. Repeat the command to resume"),
        )),
        _ => Err(unexpected()),
    }
}

/// Creates the keys whose ids the target lacks.
async fn restore(
    mut keys: Vec<(AccessKey, Grants)>,
    may_rename: bool,
    target: &SystemClient,
) -> Result<(), Failure> {
    let AdminAnswer::KeyInfos(existing) =
        ask_leader(target, &AdminCommand::Keys(KeyCommand::List)).await?
    else {
        return Err(unexpected());
    };
    keys.retain(|(key, _)| {
        key.info.name != CANARY_KEY && existing.iter().all(|it| it.id != key.info.id)
    });
    let count = keys.len();
    for (mut key, grants) in keys {
        // The installation gives every cluster keys of the same names.
        if existing.iter().any(|it| it.name == key.info.name) {
            // **Rule (fail closed).** The renamed key could escape a Deny.
            if !may_rename {
                let message = format!(
                    "this cluster has another access key named {0}, and the policies depend on the names of keys; run \
                     `forebay admin keys revoke {0}`, and repeat the command to resume",
                    key.info.name
                );
                return Err(Failure::new(Exit::Usage, message));
            }
            key.info.name = format!("{:.43}-{}", key.info.name, key.info.id);
        }
        let name = key.info.name.clone();
        let create = match grants == Grants::default() {
            true => AdminCommand::Keys(KeyCommand::Create(Box::new(key))),
            false => AdminCommand::Access(Box::new(AccessCommand::CreateKey(key, grants))),
        };
        submit(target, create, &format!("the access key {name}")).await?;
        console::note(&format!("restored the access key {name}"));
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
