//! The access list in the form in which a router uses it: every policy is parsed once, when it arrives.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, LazyLock};

use forebay_core::archive::retired_name;
use forebay_policy::{ACCOUNT, Kind, Policy, Values};

use super::decision::{Caller, Principal};
use super::session::{Claims, Source};
use super::verifier::Credential;
use super::{
    AccessKey, Change, Document, Entry, Grants, Issuer, KeyInfo, RetryIds, Rights, Role,
    SessionKeys,
};
use super::{DeletedStreams, TableTags};
use crate::sts::IssuerKeys;

/// **Rule (fail closed).** This stands in for a policy that is missing, or that this release cannot parse.
static DENY_ALL: LazyLock<Arc<Policy>> = LazyLock::new(|| {
    let text = r#"{"Statement": {"Effect": "Deny", "Action": "*", "Resource": "*"}}"#;
    Arc::new(Policy::parse(text, Kind::Identity).expect("the policy is valid"))
});

/// What decisions need to know of tables, by their names.
#[derive(Clone, Debug, Default)]
pub(crate) struct Resources {
    /// The policy of the table, and that of its streams.
    pub(super) policies: HashMap<String, [Option<Arc<Policy>>; 2]>,
    pub(super) tags: HashMap<String, Arc<Tags>>,
    /// For each deleted table whose streams are left, by its entry's name: those streams, and what applies to them.
    deleted: HashMap<String, Arc<(DeletedStreams, Arc<Resources>)>>,
}

/// How a request names a stream of its table.
#[derive(Clone, Copy, Debug)]
pub(crate) enum StreamId<'a> {
    Label(&'a str),
    OfTable(u64),
}

impl Resources {
    /// What applies to this stream instead, if its table is deleted. A successor's policy and tags do not.
    pub(super) fn of_deleted(&self, table: &str, stream: StreamId<'_>) -> Option<&Arc<Resources>> {
        let found = match stream {
            StreamId::OfTable(id) => self.deleted.get(&retired_name(id)),
            StreamId::Label(label) => (self.deleted.values())
                .find(|it| it.0.table == table && it.0.labels.iter().any(|it| it == label)),
        };
        found.filter(|it| it.0.table == table).map(|it| &it.1)
    }

    fn set_tags(&mut self, name: &str, entry: Option<&TableTags>) {
        self.deleted.remove(name);
        self.tags.remove(name);
        let Some(TableTags { id, tags, deleted, .. }) = entry else { return };
        let tags = Tags { is_deleted: deleted.is_some(), ..Tags::new(*id, tags) };
        let Some(streams) = deleted.as_deref() else {
            self.tags.insert(name.to_owned(), Arc::new(tags));
            return;
        };
        let mut own = Resources::default();
        own.tags.insert(streams.table.clone(), Arc::new(tags));
        if let Some(policy) = &streams.policy {
            own.policies
                .insert(streams.table.clone(), [None, Some(compile(policy, Kind::Resource))]);
        }
        self.deleted.insert(name.to_owned(), Arc::new((streams.clone(), Arc::new(own))));
    }
}

/// A table's tags, as policies see them.
#[derive(Debug)]
pub(crate) struct Tags {
    pub(crate) table_id: u64,
    /// The table is deleted, so a table of its name may have another id.
    pub(crate) is_deleted: bool,
    /// By key, in lower case. None if several keys differ only in case.
    values: BTreeMap<String, Option<String>>,
}

impl Tags {
    pub(crate) fn new(table_id: u64, tags: &BTreeMap<String, String>) -> Tags {
        let mut values = BTreeMap::new();
        for (key, value) in tags {
            values
                .entry(key.to_lowercase())
                .and_modify(|it| *it = None)
                .or_insert(Some(value.clone()));
        }
        Tags { table_id, is_deleted: false, values }
    }

    pub(crate) fn get(&self, key: &str) -> Values<'_> {
        match self.values.get(key) {
            Some(None) => Values::Unbounded,
            found => found.and_then(Option::as_deref).into(),
        }
    }
}

/// The keys, roles, policies and issuers of a cluster.
#[derive(Default)]
pub struct Directory {
    /// By id.
    pub(super) keys: HashMap<String, Key>,
    /// By name, with their ids.
    policies: HashMap<String, (u64, Arc<Policy>)>,
    /// By name, with their trust policies.
    pub(crate) roles: HashMap<String, (Role, Grants, Arc<Policy>)>,
    /// By [name](Issuer::name_of), with their URLs.
    pub(crate) issuers: HashMap<String, (u64, String, IssuerKeys)>,
    /// A running call keeps the version that it began with.
    pub(super) resources: Arc<Resources>,
    pub(crate) session_keys: Option<SessionKeys>,
}

pub(super) struct Key {
    pub(super) signer: Credential,
    info: KeyInfo,
    grants: Grants,
}

impl std::fmt::Debug for Directory {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set().entries(self.keys.keys()).finish()
    }
}

fn compile(document: &Document, kind: Kind) -> Arc<Policy> {
    let Ok(mut policy) = Policy::stored(&document.text, kind) else { return Arc::clone(&DENY_ALL) };
    policy.bind(|name| document.principals.get(name).cloned());
    Arc::new(policy)
}

impl Directory {
    /// Applies changes of the access list.
    pub fn apply<'c>(&mut self, changes: impl Iterator<Item = &'c Change> + Clone) {
        let mut changed_policies = Vec::new();
        for change in changes.clone() {
            let (kind, name) = change.name.split_once('/').unwrap_or((&change.name, ""));
            // A wrapped secret must never verify a signature: the stored items hold it in the clear.
            match (kind, change.entry.as_deref().filter(|it| !it.lacks_secret())) {
                ("key", _) => _ = self.keys.remove(name),
                ("policy", entry) => {
                    self.policies.remove(name);
                    if let Some(Entry::Policy(it)) = entry {
                        self.add_policy(name, it.id, compile(&it.document, Kind::Identity));
                    }
                    changed_policies.push(name);
                }
                (_, Some(Entry::Role(role, grants))) => {
                    let trust = compile(&role.trust, Kind::Trust);
                    self.roles.insert(name.to_owned(), (role.clone(), grants.clone(), trust));
                }
                ("role", _) => _ = self.roles.remove(name),
                (_, Some(Entry::Issuer(Issuer { id, url, keys, .. }))) => {
                    let keys = IssuerKeys::parse(keys).unwrap_or_default();
                    self.issuers.insert(name.to_owned(), (*id, url.clone(), keys));
                }
                ("issuer", _) => _ = self.issuers.remove(name),
                ("table", entry) => self.set_resource(name, entry),
                (_, Some(Entry::Tags(it))) => {
                    Arc::make_mut(&mut self.resources).set_tags(name, Some(it))
                }
                ("tags", _) => Arc::make_mut(&mut self.resources).set_tags(name, None),
                (_, Some(Entry::SessionKeys(keys))) => self.session_keys = Some(keys.clone()),
                (Entry::SESSION_KEYS, _) => self.session_keys = None,
                _ => {}
            }
        }
        if !changed_policies.is_empty() {
            let mut keys = std::mem::take(&mut self.keys);
            for key in keys.values_mut() {
                if key.grants.policies.iter().any(|it| changed_policies.contains(&it.as_str())) {
                    key.signer.principal = Arc::new(self.user(&key.info, &key.grants));
                }
            }
            self.keys = keys;
        }
        for entry in changes.filter_map(|it| it.entry.as_deref()).filter(|it| !it.lacks_secret()) {
            if let Entry::Key(key, grants) = entry {
                self.add_key(key, grants);
            }
        }
    }

    pub(super) fn add_policy(&mut self, name: &str, id: u64, policy: Arc<Policy>) {
        self.policies.insert(name.to_owned(), (id, policy));
    }

    pub(crate) fn policy_id(&self, name: &str) -> Option<u64> {
        self.policies.get(name).map(|it| it.0)
    }

    pub(super) fn add_key(&mut self, key: &AccessKey, grants: &Grants) {
        let signer = Credential::new(key.secret.clone(), self.user(&key.info, grants));
        self.keys.insert(
            key.info.id.clone(),
            Key { signer, info: key.info.clone(), grants: grants.clone() },
        );
    }

    fn set_resource(&mut self, name: &str, entry: Option<&Entry>) {
        let (table, is_stream) =
            name.strip_suffix("/stream").map_or((name, false), |it| (it, true));
        let resources = &mut Arc::make_mut(&mut self.resources).policies;
        let both = resources.entry(table.to_owned()).or_default();
        both[usize::from(is_stream)] = match entry {
            Some(Entry::Resource(it)) => Some(compile(&it.document, Kind::Resource)),
            _ => None,
        };
        if both.iter().all(Option::is_none) {
            resources.remove(table);
        }
    }

    /// The policy with this name, and with this id if one is given.
    fn policy(&self, name: &str, id: Option<u64>) -> (String, Arc<Policy>) {
        let found = self.policies.get(name).filter(|it| id.is_none_or(|id| id == it.0));
        (name.to_owned(), Arc::clone(found.map_or(&DENY_ALL, |it| &it.1)))
    }

    pub(crate) fn user(&self, info: &KeyInfo, grants: &Grants) -> Principal {
        let arn = format!("arn:aws:iam::{ACCOUNT}:user/{}", info.name);
        Principal {
            id: info.id.clone(),
            name: info.name.clone(),
            caller_arn: arn.clone(),
            arn,
            user_id: info.id.clone(),
            retry_scope: info.id.clone(),
            retry_ids: info.retry_ids,
            rights: info.rights.clone(),
            policies: grants.policies.iter().map(|name| self.policy(name, None)).collect(),
            tags: grants
                .tags
                .iter()
                .map(|(key, value)| (key.to_lowercase(), value.clone()))
                .collect(),
            session: None,
        }
    }

    /// The principal of a session. None once its role, its source key or its issuer is gone.
    pub(crate) fn session(&self, claims: Claims) -> Option<Principal> {
        let (_, grants, _) = self.roles.get(&claims.role).filter(|it| it.0.id == claims.role_id)?;
        let retry_ids = match &claims.source {
            Source::Key(id) => self.keys.get(id)?.info.retry_ids,
            Source::Web { issuer, issuer_id, .. } => {
                self.issuers.get(issuer).filter(|it| it.0 == *issuer_id).map(|_| RetryIds::Auto)?
            }
        };
        Some(self.role_session(claims, grants, retry_ids))
    }

    pub(crate) fn role_session(
        &self,
        claims: Claims,
        grants: &Grants,
        retry_ids: RetryIds,
    ) -> Principal {
        let Claims { role, role_id, name, .. } = &claims;
        let mut limits =
            Vec::from_iter(claims.policy_ids.iter().map(|(name, id)| self.policy(name, Some(*id))));
        limits.extend(claims.policy.iter().map(|text| {
            let document = Document { text: text.clone(), ..Document::default() };
            ("Policy".to_owned(), compile(&document, Kind::Identity))
        }));
        let tags = grants.tags.iter().chain(&claims.tags);
        Principal {
            id: role_id.clone(),
            name: format!("{role}/{name}"),
            arn: format!("arn:aws:iam::{ACCOUNT}:role/{role}"),
            caller_arn: claims.caller_arn(),
            user_id: format!("{role_id}:{name}"),
            // SDKs choose a new session name at each refresh, and a retry may follow one.
            retry_scope: match &claims.source {
                Source::Key(id) => format!("{role_id} {id}"),
                Source::Web { issuer, subject, .. } => format!("{role_id} {issuer} {subject}"),
            },
            retry_ids,
            rights: Rights::default(),
            policies: grants.policies.iter().map(|name| self.policy(name, None)).collect(),
            tags: tags.map(|(key, value)| (key.to_lowercase(), value.clone())).collect(),
            session: Some(Box::new((claims, limits))),
        }
    }

    /// The key with this name or id, as the sender of a request.
    #[must_use]
    pub fn key(&self, name: &str) -> Option<Caller<'_>> {
        let key = self.keys.values().find(|it| it.info.name == name || it.info.id == name)?;
        Some(Caller::new(Arc::clone(&key.signer.principal), &self.resources))
    }

    /// A session of the role with this name, without tags or policies of its own, as the sender of a request.
    #[must_use]
    pub fn role(&self, name: &str) -> Option<Caller<'_>> {
        let (role, grants, _) = self.roles.get(name)?;
        let claims = Claims::new(role, "session", Source::Key(String::new()));
        Some(Caller::owned(
            self.role_session(claims, grants, RetryIds::Auto),
            Some(&self.resources),
        ))
    }
}
