//! Maintains the [access list](AccessList) on the system group's leader. The list has an entry for each access key,
//! role, policy and OIDC issuer, and each entry is stored as an item of the system group.
//!
//! Formats before 17 store all access keys together in the item `/keys`. The system group's leader
//! moves each key into an item of its own.

use std::collections::BTreeMap;
use std::sync::Arc;

use forebay_core::archive::retired_name;
use forebay_core::derived::stream;
use forebay_core::ids::TableId;
use forebay_core::keyring::{KeyId, to_hex};
use forebay_core::table::DeletedBase;
use forebay_core::time::Nanos;
use forebay_core::transaction::HOME_TABLE;
use forebay_dynamodb::auth::{
    AccessAnswer, AccessCommand, AccessKey, AccessList, AccessPage, Change, DeletedStreams,
    Document, Entry, Grants, Issuer, IssuerKeys, NamedPolicy, Owner, Policy, PolicyKind, Resource,
    ResourcePolicy, Role, SESSION_SECONDS_MAX, Secret, SessionKeys, TableTags, check_name,
    check_tag,
};

use super::encryption::NodeEncryption;
use super::keys::AccessKeys;
use crate::cluster::items::{Known, access_item, access_key};
use crate::cluster::tables::kept_streams::KeptStreams;
use crate::cluster::{Catalog, Context, Credentials, Rejected, SystemState, Write};

/// The most entries that the access list may have, not counting the entries with tables' tags. The limit exists because
/// every router thread holds all entries.
const ENTRIES_MAX: usize = 50_000;
/// The most policies that one access key or role may have. This limit and `TAGS_MAX` bound the work of authorizing a
/// request.
const POLICIES_MAX: usize = 20;
const TAGS_MAX: usize = 50;
const URL_BYTES_MAX: usize = 255;
/// The interval at which the secret key that seals session tokens is replaced. Only the newest key and its predecessor
/// are kept. By the time a rotation discards a key, all sessions that were sealed with that key have expired.
const ROTATION_SECONDS: u64 = 2 * SESSION_SECONDS_MAX;
/// How long a resource policy that was sent with CreateTable is kept while its table does not exist yet. The policy is
/// stored before the table, so that the table is never without it.
const CREATION_MILLIS: u64 = 60_000;
/// How long a resource policy that one CreateTable has stored for its future table cannot be replaced by another
/// CreateTable for the same table name.
const RESERVED_MILLIS: u64 = 10_000;
/// The most tables whose tags one call of [`settle`] copies from the table catalog into the access list.
const TAGGED_AT_ONCE: usize = 256;
/// How long a resource policy that was restored from the archive is kept while its table does not exist yet.
const RESTORE_MILLIS: u64 = 7 * 86_400_000;
const SESSION_SECONDS_DEFAULT: u64 = 3600;

impl Credentials {
    /// The access list: all access keys, roles, policies and OIDC issuers, including changes that are not chosen yet.
    pub fn access(&self) -> &AccessList {
        &self.access
    }

    /// All access keys, oldest first.
    pub fn keys(&self) -> Vec<&AccessKey> {
        let shared = self.access_keys.keys.iter().filter(|it| !self.has_moved(it));
        let mut keys = Vec::from_iter(shared.chain(self.access.keys().map(|it| it.0)));
        keys.sort_by_key(|it| it.info.created_unix_seconds);
        keys
    }

    /// A number that grows whenever an access key, a policy, or a setting that routers receive with them changes.
    pub fn revision(&self) -> u64 {
        self.access.revision().max(self.access_keys.revision)
    }

    /// Returns the first page of the access list's changes whose revisions are greater than `after`.
    pub fn page(&self, after: u64) -> AccessPage {
        AccessPage {
            drives_encrypted: self.access_keys.drives_encrypted,
            ..self.access.page(after)
        }
    }

    /// Whether the access list has a role or an OIDC issuer. If so, issuers' public keys must be refreshed
    /// ([`AccessCommand::Sources`]) and the key for session tokens must be rotated ([`AccessCommand::OfferSessionKey`])
    /// from time to time.
    pub fn needs_upkeep(&self) -> bool {
        ["role/", "issuer/"].iter().any(|kind| self.access.entries(kind).next().is_some())
    }

    /// Whether routers are sent the access list. That is the case once all access keys have moved out of the old item
    /// `/keys`.
    pub fn has_access_list(&self) -> bool {
        self.access_keys.keys.is_empty()
    }

    fn has_moved(&self, key: &AccessKey) -> bool {
        self.access.change(&format!("key/{}", key.info.id)).is_some()
    }

    pub(crate) fn load_change(&mut self, change: Change) {
        self.access.apply(self.unwrapped(change));
    }

    /// Encodes `change`, an entry of the access list from the archive, as an item of the system group for a restore.
    /// `stored` is the entry's existing item, if any. Returns None if that item is at least as new. `keys` is the
    /// system group's item `/keys`. That item names the active *cluster key*, the encryption key with which the entry's
    /// secrets are stored.
    pub fn restored_change(
        node: &NodeEncryption,
        [keys, stored]: [Option<Known>; 2],
        change: &Change,
    ) -> Result<Option<Vec<u8>>, String> {
        if matches!(stored, Some(Known::Access(it)) if it.revision >= change.revision) {
            return Ok(None);
        }
        let active = if let Some(Known::AccessKeys(it)) = keys { it.cluster_key } else { None };
        let mut credentials = Credentials::default();
        credentials.node.clone_from(node);
        Ok(access_item(&credentials.wrapped(change, active.or(node.keys.ids().last().copied()))?))
    }

    fn write_change(
        &self,
        context: &mut Context,
        change: &Change,
        key: Option<KeyId>,
    ) -> Result<(), String> {
        let item =
            access_item(&self.wrapped(change, key)?).ok_or("the entry must fit into 400 KB")?;
        context.write(TableId(0), None, item, access_key(&change.name));
        Ok(())
    }

    /// Rewrites every entry of the access list that has secrets, so that the secrets are encrypted with the new cluster
    /// key `key`. Each entry gets a new revision, which causes the access list to be uploaded to the archive again.
    pub(super) fn rewrap_entries(
        &mut self,
        context: &mut Context,
        key: KeyId,
        now: Nanos,
    ) -> Result<(), String> {
        let has_secrets =
            |it: &&Change| it.entry.as_ref().is_some_and(|it| !it.secrets().is_empty());
        for change in Vec::from_iter(self.access.changes().filter(has_secrets).cloned()) {
            let change = Change { revision: self.next_revision(context, now), ..change };
            self.write_change(context, &change, Some(key))?;
            self.access.apply(change);
        }
        Ok(())
    }

    fn is_full(&self) -> bool {
        let count = self.access.entry_count();
        count >= ENTRIES_MAX && count - self.access.entries(Entry::TAGS).count() >= ENTRIES_MAX
    }

    /// Returns the changes that bring the access list's copy of the tables' tags up to date with the table catalog.
    /// Each change has an entry's name and its new content, or None to delete the entry. A cluster without policies and
    /// roles needs no tags in its access list. This function runs whenever a router polls for access keys, so it must
    /// be cheap: it walks the catalog and the access list only once, both in the order of table names.
    fn changed_tags(&self, catalog: &Catalog) -> Vec<(String, Option<Entry>)> {
        let is_needed = ["policy/", "role/", "table/"]
            .iter()
            .any(|it| self.access.entries(it).next().is_some());
        let tables = catalog.names().iter().take_while(|_| is_needed).filter_map(|(name, id)| {
            let settings = catalog.settings(*id)?;
            let is_hidden =
                name == HOME_TABLE || settings.derived.is_some() || catalog.is_retired(*id);
            (!is_hidden).then_some((name, id.0, &settings.tags))
        });
        let listed = self.access.entries(Entry::TAGS);
        let mut listed = listed
            .filter_map(|it| if let Entry::Tags(it) = it { Some(it) } else { None })
            .filter(|it| it.deleted.is_none())
            .peekable();
        let deletion = |it: &TableTags| (format!("{}{}", Entry::TAGS, it.table), None);
        let mut changes = Vec::new();
        for (name, id, tags) in tables {
            changes
                .extend(std::iter::from_fn(|| listed.next_if(|it| it.table < *name)).map(deletion));
            if listed
                .next_if(|it| it.table == *name)
                .is_none_or(|it| it.id != id || it.tags != *tags)
            {
                let entry = Entry::Tags(TableTags {
                    table: name.clone(),
                    id,
                    tags: tags.clone(),
                    deleted: None,
                });
                changes.push((entry.name(), Some(entry)));
            }
            if changes.len() >= TAGGED_AT_ONCE {
                return changes;
            }
        }
        changes.extend(listed.take(TAGGED_AT_ONCE).map(deletion));
        changes
    }

    /// Like [`Credentials::changed_tags`], for the last policies and tags of the deleted tables whose streams are left.
    fn changed_streams(
        &self,
        catalog: &Catalog,
        kept: &KeptStreams,
    ) -> Vec<(String, Option<Entry>)> {
        let added = kept.all().filter_map(|id| {
            let settings = catalog.settings(id)?;
            let (id, base) = (settings.derived.as_ref()?.table, settings.deleted_base.as_ref()?);
            let (table, tags) = (retired_name(id), &settings.tags);
            if self.access.get(&format!("{}{table}", Entry::TAGS)).is_some() {
                return None;
            }
            let policy =
                self.resource_policy(&Resource { table: base.name.clone(), is_stream: true });
            let policy =
                policy.filter(|it| it.owner == Owner::Table(id)).map(|it| it.document.clone());
            let labels = base.streams.iter().map(|it| stream::label(it.created)).collect();
            let deleted =
                Some(Box::new(DeletedStreams { table: base.name.clone(), labels, policy }));
            let entry = Entry::Tags(TableTags { table, id, tags: tags.clone(), deleted });
            Some((entry.name(), Some(entry)))
        });
        let is_gone = |it: &TableTags| {
            it.deleted.is_some() && catalog.named(&DeletedBase::stream_table_name(it.id)).is_none()
        };
        let gone = self
            .access
            .entries(Entry::TAGS)
            .filter(|it| matches!(it, Entry::Tags(it) if is_gone(it)));
        added.chain(gone.map(|it| (it.name(), None))).collect()
    }

    /// Stores `entry` in the access list under `name`. If `entry` is None, deletes the existing entry by storing a
    /// tombstone. Writes nothing if the list would not change.
    pub(super) fn set_entry(
        &mut self,
        context: &mut Context,
        name: String,
        entry: Option<Entry>,
        now: Nanos,
    ) -> Result<(), String> {
        match self.access.get(&name) {
            stored if stored == entry.as_ref() => return Ok(()),
            None if !name.starts_with(Entry::TAGS) && self.is_full() => {
                return Err(format!(
                    "a cluster has at most {ENTRIES_MAX} keys, roles and policies; delete some first"
                ));
            }
            _ => {}
        }
        let change =
            Change { name, revision: self.next_revision(context, now), entry: entry.map(Arc::new) };
        self.write_change(context, &change, self.access_keys.cluster_key)?;
        if let Some(displaced) = self.access.apply(change) {
            let key = access_key(&displaced);
            context.writes.push_back(Write {
                key,
                item: None,
                table: TableId(0),
                then: None,
                shows: false,
            });
        }
        Ok(())
    }

    pub(super) fn next_revision(&self, context: &Context, now: Nanos) -> u64 {
        context.unix_millis(now).max(self.revision() + 1)
    }

    pub(super) fn put(
        &mut self,
        context: &mut Context,
        entry: Entry,
        now: Nanos,
    ) -> Result<(), String> {
        self.set_entry(context, entry.name(), Some(entry), now)
    }

    /// Moves each access key from the shared item `/keys` into an item of its own. The emptied `/keys` is written last.
    /// So if the move is interrupted, the next leader still finds keys there, and repeats the move.
    pub(super) fn move_keys(&mut self, context: &mut Context, now: Nanos) -> Result<(), String> {
        if self.access_keys.keys.is_empty() {
            return Ok(());
        }
        for key in self.access_keys.keys.clone() {
            if !self.has_moved(&key) {
                self.put(context, Entry::Key(key, Grants::default()), now)?;
            }
        }
        self.store_keys_item(context, AccessKeys { keys: Vec::new(), ..self.access_keys }, now)
    }

    pub(super) fn check_grants(&self, grants: &Grants) -> Result<(), String> {
        if let Some(name) =
            grants.policies.iter().find(|it| self.access.get(&format!("policy/{it}")).is_none())
        {
            return Err(format!(
                "no policy has the name {name}; see `forebay admin policies list`"
            ));
        }
        if grants.policies.len() > POLICIES_MAX || grants.tags.len() > TAGS_MAX {
            return Err(format!(
                "a key or role has at most {POLICIES_MAX} policies and {TAGS_MAX} tags"
            ));
        }
        let distinct =
            std::collections::BTreeSet::from_iter(grants.tags.keys().map(|it| it.to_lowercase()));
        if distinct.len() < grants.tags.len() {
            return Err("the keys of two tags must differ in more than case".to_owned());
        }
        grants.tags.iter().try_for_each(|(key, value)| check_tag(key, value))
    }

    /// Parses a policy, and records the current id of each user and role that it names as a principal. Fails if a
    /// principal does not exist. `own` is set if the policy belongs to a role that is not stored yet. It has that
    /// role's entry name and id, so that the policy can name the role itself.
    fn document(
        &self,
        text: String,
        kind: PolicyKind,
        own: Option<(&str, &str)>,
    ) -> Result<Document, String> {
        let mut policy =
            Policy::parse(&text, kind).map_err(|it| format!("invalid policy document: {it}"))?;
        let (mut principals, mut unknown) = (BTreeMap::new(), None);
        policy.bind(|name| {
            let id = match (name.strip_prefix("user/"), self.access.get(name)) {
                (Some(user), _) => {
                    self.access.keys().find(|it| it.0.info.name == user).map(|it| &*it.0.info.id)
                }
                (_, Some(Entry::Role(role, _))) => Some(&*role.id),
                _ => own.filter(|it| it.0 == name).map(|it| it.1),
            };
            match id {
                Some(id) => _ = principals.insert(name.to_owned(), id.to_owned()),
                None => {
                    unknown =
                        Some(format!("invalid principal in policy document: {name} does not exist"))
                }
            }
            None
        });
        unknown.map_or(Ok(Document { text, has_deny: policy.has_deny(), principals }), Err)
    }

    fn new_policy(
        &self,
        context: &Context,
        name: String,
        text: String,
        now: Nanos,
    ) -> Result<Entry, String> {
        check_name(&name)?;
        let id = match self.access.get(&format!("policy/{name}")) {
            Some(Entry::Policy(stored)) => stored.id,
            _ => self.next_revision(context, now),
        };
        Ok(Entry::Policy(NamedPolicy {
            id,
            name,
            document: self.document(text, PolicyKind::Identity, None)?,
        }))
    }

    fn new_role(
        &self,
        id: String,
        name: String,
        trust: Option<String>,
        seconds: Option<u64>,
    ) -> Result<Entry, String> {
        check_name(&name).and(check_name(&id))?;
        let path = format!("role/{name}");
        let (mut role, grants) = match self.access.get(&path) {
            Some(Entry::Role(role, grants)) => (role.clone(), grants.clone()),
            _ if trust.is_none() => {
                return Err(format!("no role has the name {name}; a new one needs a trust policy"));
            }
            _ => (
                Role {
                    id,
                    name,
                    trust: Document::default(),
                    session_seconds_max: SESSION_SECONDS_DEFAULT,
                },
                Grants::default(),
            ),
        };
        if let Some(text) = trust {
            role.trust = self.document(text, PolicyKind::Trust, Some((&path, &role.id)))?;
        }
        role.session_seconds_max = seconds.unwrap_or(role.session_seconds_max);
        match (SESSION_SECONDS_DEFAULT..=SESSION_SECONDS_MAX).contains(&role.session_seconds_max) {
            true => Ok(Entry::Role(role, grants)),
            false => Err("a role's longest session is from 1 to 12 hours".to_owned()),
        }
    }

    fn granted(
        &self,
        to: &str,
        add: Grants,
        detach: &[String],
        untag: &[String],
    ) -> Result<Entry, String> {
        let mut entry = self.access.get(to).cloned();
        let Some(Entry::Key(_, grants) | Entry::Role(_, grants)) = &mut entry else {
            return Err(format!("{to} does not exist"));
        };
        grants.policies.extend(add.policies);
        grants.policies.retain(|it| !detach.contains(it));
        grants.policies.sort();
        grants.policies.dedup();
        grants.tags.extend(add.tags);
        grants.tags.retain(|key, _| !untag.contains(key));
        self.check_grants(grants)?;
        Ok(entry.expect("the entry was found"))
    }

    fn check_unused(&self, name: &str) -> Result<(), String> {
        let Some(policy) = name.strip_prefix("policy/") else { return Ok(()) };
        let has_it =
            |it: &&Entry| it.grants().is_some_and(|it| it.policies.iter().any(|it| it == policy));
        match self.access.entries("").find(has_it) {
            Some(Entry::Key(key, _)) => {
                Err(format!("the key {} has the policy; detach it first", key.info.name))
            }
            Some(Entry::Role(role, _)) => {
                Err(format!("the role {} has the policy; detach it first", role.name))
            }
            _ => Ok(()),
        }
    }

    /// Returns the access list's entry with the keys that seal session tokens, after a rotation that makes `secret` the
    /// newest key. None if no rotation is due, or if no role exists.
    fn rotated(&self, context: &Context, secret: Secret, now: Nanos) -> Option<Entry> {
        let cluster =
            context.topology.as_ref().map_or("standalone".to_owned(), |it| to_hex(&it.cluster_id));
        let (rotated_unix_seconds, mut secrets) = (context.unix_millis(now) / 1000, vec![secret]);
        self.access.entries("role/").next()?;
        match self.access.get(Entry::SESSION_KEYS) {
            // Keep the previous key only if it was stored under this cluster's id. A cluster that was recovered from
            // another cluster's data must not accept that cluster's sessions.
            Some(Entry::SessionKeys(stored)) if stored.cluster == cluster => {
                if rotated_unix_seconds < stored.rotated_unix_seconds + ROTATION_SECONDS {
                    return None;
                }
                secrets.extend(stored.secrets.first().cloned());
            }
            _ => {}
        }
        Some(Entry::SessionKeys(SessionKeys { cluster, rotated_unix_seconds, secrets }))
    }

    /// Checks an access list entry that is being restored from the archive, and returns the entry to store. Returns
    /// None if the cluster already has an equal entry. Fails if the cluster has a different entry of that name.
    fn restored(
        &self,
        context: &Context,
        mut entry: Entry,
        now: Nanos,
    ) -> Result<Option<Entry>, String> {
        let name = entry.name();
        let is_equal = match (&entry, self.access.get(&name)) {
            (Entry::Key(..) | Entry::SessionKeys(_) | Entry::Tags(_), _) => {
                return Err(format!("{name} cannot be restored"));
            }
            (_, None) => {
                entry.grants().map(|it| self.check_grants(it)).transpose()?;
                if let Entry::Resource(policy) = &mut entry {
                    policy.owner = Owner::Awaited(context.unix_millis(now) + RESTORE_MILLIS);
                }
                return Ok(Some(entry));
            }
            (Entry::Policy(new), Some(Entry::Policy(old))) => new.document == old.document,
            (Entry::Resource(new), Some(Entry::Resource(old))) => new.document == old.document,
            (Entry::Issuer(new), Some(Entry::Issuer(old))) => {
                new.source == old.source && (new.source.is_some() || new.keys == old.keys)
            }
            (new, Some(old)) => new == old,
        };
        // Fail if the cluster has a different entry of this name. Silently keeping that entry could give the restored
        // access keys other permissions than they had when they were archived.
        if is_equal {
            Ok(None)
        } else {
            Err(format!("this cluster has another {name}; delete it first"))
        }
    }

    fn resource_policy(&self, resource: &Resource) -> Option<&ResourcePolicy> {
        if let Entry::Resource(policy) = self.access.get(&resource.entry_name())? {
            Some(policy)
        } else {
            None
        }
    }

    fn resource_answer(&self, resource: &Resource) -> AccessAnswer {
        AccessAnswer::ResourcePolicy(
            self.resource_policy(resource).map(|it| (it.document.text.clone(), it.revision_id)),
        )
    }
}

fn check_issuer(Issuer { url, keys, source, .. }: &Issuer) -> Result<(), String> {
    let is_valid = |url: &str| {
        url.starts_with("https://")
            && url.len() <= URL_BYTES_MAX
            && url.is_ascii()
            && !url.contains(char::is_whitespace)
    };
    if !is_valid(url)
        || url.contains(['?', '#', '*', '$'])
        || source.as_ref().is_some_and(|it| !is_valid(&it.url))
    {
        return Err(format!(
            "an issuer's URLs begin with https://, and have at most {URL_BYTES_MAX} characters"
        ));
    }
    IssuerKeys::parse(keys).map(drop)
}

fn table_id(catalog: &Catalog, resource: &Resource) -> Option<u64> {
    catalog.named(&resource.table).map(|it| it.id.0)
}

/// Whether a table called `name` may be created now, because it would get exactly the resource policy that its creator
/// intends. CreateTable stores its policy under the table's name before it creates the table. `revision` is the
/// revision of that policy, or None if the request has no policy. Returns false if the table would inherit the policy
/// of another CreateTable, or would lack its own. A policy that was restored from the archive is meant for any table of
/// its name, so a request without a policy may inherit it.
pub fn may_create(
    state: &SystemState,
    name: &str,
    revision: Option<u64>,
    unix_millis: u64,
) -> bool {
    let resource = Resource { table: name.to_owned(), is_stream: false };
    match state.credentials.resource_policy(&resource).map(|it| (it.owner, it.revision_id)) {
        Some((Owner::Awaited(until), stored)) if unix_millis < until => {
            let is_restored = until > stored + CREATION_MILLIS;
            revision.map_or(is_restored, |it| it == stored)
        }
        _ => revision.is_none(),
    }
}

/// Brings the access list up to date. Moves any access keys out of the item `/keys`, where earlier cluster versions
/// stored them. Copies the tables' tags into the access list. Attaches each resource policy that was stored before its
/// table to that table, once the table exists. Deletes a resource policy if its table is gone, or was not created in
/// time.
pub fn settle(state: &mut SystemState, now: Nanos) {
    let SystemState { credentials, context, catalog, creations, kept_streams, .. } = state;
    // Moving the access keys fails if this leader lacks the *cluster key*, the encryption key for their stored secrets.
    // A later leader that has the cluster key then moves them.
    if credentials.move_keys(context, now).is_err() {
        return;
    }
    let changed = credentials.access.entries("table/").filter_map(|entry| {
        let Entry::Resource(policy) = entry else { return None };
        let owner = match (policy.owner, catalog.named(&policy.resource.table)) {
            (Owner::Table(id), Some(table)) if table.id.0 == id => return None,
            (Owner::Awaited(until), None) if context.unix_millis(now) < until => return None,
            (Owner::Awaited(_), None) if creations.is_creating(&policy.resource.table) => {
                return None;
            }
            (Owner::Awaited(until), Some(table)) if table.created_unix_millis < until => {
                Some(Owner::Table(table.id.0))
            }
            _ => None,
        };
        Some((
            entry.name(),
            owner.map(|owner| Entry::Resource(ResourcePolicy { owner, ..policy.clone() })),
        ))
    });
    // A router learns of a deleted table's streams before it loses that table's policy and tags.
    let streams = credentials.changed_streams(catalog, kept_streams).into_iter();
    for (name, entry) in
        Vec::from_iter(streams.chain(changed).chain(credentials.changed_tags(catalog)))
    {
        credentials
            .set_entry(context, name, entry, now)
            .expect("the entry fits as the table or policy does, and has no secret");
    }
}

/// Executes a command that reads or changes the access list. The caller must call [`settle`] first. Commands are
/// idempotent. Returns None if the command has succeeded and has no data to return.
pub fn run(
    state: &mut SystemState,
    command: AccessCommand,
    now: Nanos,
) -> Result<Option<AccessAnswer>, Rejected> {
    let SystemState { credentials, context, catalog, creations, archiving, .. } = state;
    let respond = |answer| Ok(Some(answer));
    let entry = match command {
        AccessCommand::List(after) => {
            return respond(AccessAnswer::Page(credentials.page(after).without_secrets()));
        }
        AccessCommand::Sources => {
            let issuers = credentials.access.entries("issuer/").filter_map(|entry| match entry {
                Entry::Issuer(issuer) if issuer.source.is_some() => Some(issuer.clone()),
                _ => None,
            });
            return respond(AccessAnswer::Sources(issuers.collect()));
        }
        AccessCommand::CreateKey(key, grants) => {
            credentials.create_key_with(context, archiving, key, grants, now)?;
            None
        }
        AccessCommand::PutPolicy { name, text } => {
            Some(credentials.new_policy(context, name, text, now)?)
        }
        AccessCommand::PutRole { id, name, trust, session_seconds_max } => {
            Some(credentials.new_role(id, name, trust, session_seconds_max)?)
        }
        AccessCommand::PutIssuer(issuer) => {
            check_issuer(&issuer)?;
            let id =
                match credentials.access.get(&format!("issuer/{}", Issuer::name_of(&issuer.url))) {
                    Some(Entry::Issuer(stored)) => stored.id,
                    _ => credentials.next_revision(context, now),
                };
            Some(Entry::Issuer(Issuer { id, ..issuer }))
        }
        AccessCommand::RefreshIssuer(issuer) => {
            check_issuer(&issuer)?;
            let stored =
                credentials.access.get(&format!("issuer/{}", Issuer::name_of(&issuer.url)));
            matches!(stored, Some(Entry::Issuer(it)) if it.id == issuer.id && it.source == issuer.source)
                .then_some(Entry::Issuer(issuer))
        }
        AccessCommand::Grant { to, add, detach, untag } => {
            Some(credentials.granted(&to, add, &detach, &untag)?)
        }
        AccessCommand::Delete(name) => {
            credentials.check_unused(&name)?;
            credentials.set_entry(context, name, None, now)?;
            None
        }
        AccessCommand::OfferSessionKey(secret) => {
            if secret.expose().len() != Secret::BYTES {
                return Err("the key for sessions has the wrong length".into());
            }
            let rotated = credentials.rotated(context, secret, now);
            rotated.iter().try_for_each(|_| credentials.check_new_secret(archiving))?;
            rotated
        }
        AccessCommand::Restore(entry) => credentials.restored(context, entry, now)?,
        AccessCommand::GetResourcePolicy(resource) => {
            return respond(match table_id(catalog, &resource) {
                Some(_) => credentials.resource_answer(&resource),
                None => AccessAnswer::NoTable,
            });
        }
        AccessCommand::PutResourcePolicy { resource, text, expected, is_new } => {
            let awaited = Owner::Awaited(context.unix_millis(now) + CREATION_MILLIS);
            let owner = match (table_id(catalog, &resource), is_new) {
                (Some(id), false) => Owner::Table(id),
                (None, true) if !creations.is_creating(&resource.table) => awaited,
                (_, true) => return respond(AccessAnswer::TableExists),
                (None, false) => return respond(AccessAnswer::NoTable),
            };
            let document = credentials.document(text, PolicyKind::Resource, None)?;
            let stored = credentials.resource_policy(&resource);
            // Whether another CreateTable has just stored the policy `it` for a table of the same name. That policy
            // must not be replaced yet, or the other request's table would get this request's policy.
            let is_reserved = |it: &ResourcePolicy| {
                matches!(it.owner, Owner::Awaited(_))
                    && context.unix_millis(now) < it.revision_id + RESERVED_MILLIS
            };
            if is_new && stored.is_some_and(|it| it.document != document && is_reserved(it)) {
                return respond(AccessAnswer::TableExists);
            }
            // An earlier attempt of CreateTable may have stored the same policy, which expires unless its table is
            // created in time. If less than half of that time is left, store the policy again to extend it.
            let lasts = |it: Owner| !matches!(it, Owner::Awaited(until) if until < context.unix_millis(now) + CREATION_MILLIS / 2);
            if !stored.is_some_and(|it| it.document == document && lasts(it.owner)) {
                let revision =
                    stored.map_or("NO_POLICY".to_owned(), |it| it.revision_id.to_string());
                if expected.is_some_and(|it| it != revision) {
                    return respond(AccessAnswer::OtherRevision);
                }
                let revision_id = credentials.next_revision(context, now);
                let policy =
                    ResourcePolicy { resource: resource.clone(), owner, document, revision_id };
                credentials.put(context, Entry::Resource(policy), now)?;
            }
            return respond(credentials.resource_answer(&resource));
        }
        AccessCommand::DeleteResourcePolicy { resource, revision_id } => {
            if credentials
                .resource_policy(&resource)
                .is_some_and(|it| it.revision_id != revision_id)
            {
                return respond(AccessAnswer::OtherRevision);
            }
            credentials.set_entry(context, resource.entry_name(), None, now)?;
            return respond(AccessAnswer::ResourcePolicy(None));
        }
    };
    entry.map(|entry| credentials.put(context, entry, now)).transpose()?;
    Ok(None)
}
