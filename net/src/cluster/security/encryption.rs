//! Which cluster key is active, and whether all drives are encrypted. Both are stored with the access keys.
//!
//! A key becomes active when it is the last in every node's key file, so no node writes what another cannot read.
//! Secrets are wrapped as their items are written, and unwrapped as they are loaded. A leader that lacks the key keeps
//! them wrapped: it can list and remove them, but neither send nor add any. It transfers its leadership if it can.

use forebay_core::ids::ShardId;
use forebay_core::keyring::{KeyId, Keyring, is_wrapped};
use forebay_core::liveness::Peer;
use forebay_core::time::Nanos;
use forebay_core::version::ClusterVersion;

use crate::cluster::archive::protocol::{ArchiverReport, EncryptionReport, EncryptionState};
use crate::cluster::nodes::topology::peer_of;
use crate::cluster::regions::pairings::Pairings;
use crate::cluster::security::keys::AccessKeys;
use crate::cluster::{Archiving, Context, Rejected, SystemState};

const KEY_MISSING: &str = "the system group's leader lacks the cluster key of the stored secrets; add it to the node's \
                           key file, and restart the node (see `forebay admin encryption`)";
/// The commands repeat a request after these last words.
const KEY_NOT_ACTIVE: &str = "no cluster key is active until all nodes run with the same key file (see `forebay admin \
                              encryption`); try again";

/// What a node has read at its start.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeEncryption {
    /// Its key file.
    pub keys: Keyring,
    /// All its data directories are on dm-crypt, or the operator has declared them encrypted.
    pub drives_encrypted: bool,
}

impl NodeEncryption {
    /// The same without the keys themselves.
    #[must_use]
    pub fn report(&self) -> EncryptionReport {
        EncryptionReport { keys: self.keys.ids(), drives_encrypted: self.drives_encrypted }
    }
}

/// An item with secrets.
pub(crate) trait Secrets: Clone {
    /// Calls `replace` with each owner and its secret, and keeps the secret for None.
    fn replace_secrets(&mut self, replace: impl FnMut(&str, &str) -> Option<String>);
}

impl Secrets for AccessKeys {
    fn replace_secrets(&mut self, mut replace: impl FnMut(&str, &str) -> Option<String>) {
        for key in &mut self.keys {
            if let Some(secret) = replace(&key.info.id, key.secret.expose()) {
                key.secret = secret.as_str().into();
            }
        }
    }
}

impl Secrets for Pairings {
    fn replace_secrets(&mut self, mut replace: impl FnMut(&str, &str) -> Option<String>) {
        for (region, pairing) in &mut self.peers {
            if let Some(tls) = &mut pairing.tls
                && let Some(key) = replace(region, &tls.key)
            {
                tls.key = key;
            }
        }
    }
}

/// The stored items that contain secrets, and the keys that wrap them.
#[derive(Debug, Default)]
pub(crate) struct Credentials {
    pub(crate) access_keys: AccessKeys,
    pub(crate) pairings: Pairings,
    /// Set it before the items are loaded.
    pub(crate) node: NodeEncryption,
    /// Why no key could be activated at this revision of the access keys.
    failure: Option<(u64, String)>,
}

impl Credentials {
    pub(crate) fn unwrapped<T: Secrets>(&self, mut item: T) -> T {
        item.replace_secrets(|owner, secret| self.node.keys.unwrap_secret(owner, secret));
        item
    }

    /// The item as it is stored while `key` is active.
    pub(crate) fn wrapped<T: Secrets>(&self, item: &T, key: Option<KeyId>) -> Result<T, String> {
        let (mut item, mut lacks_key) = (item.clone(), false);
        item.replace_secrets(|owner, secret| {
            let key = key.filter(|_| !is_wrapped(secret))?;
            let wrapped = self.node.keys.wrap_secret(key, owner, secret);
            lacks_key |= wrapped.is_err();
            wrapped.ok()
        });
        if lacks_key { Err(KEY_MISSING.to_owned()) } else { Ok(item) }
    }

    /// Fails if this leader could not unwrap the secrets.
    pub(crate) fn check_unwrapped(&self) -> Result<(), String> {
        let of_keys = self.access_keys.keys.iter().map(|it| it.secret.expose());
        let of_regions =
            self.pairings.peers.values().flat_map(|it| &it.tls).map(|it| it.key.as_str());
        if of_keys.chain(of_regions).any(is_wrapped) { Err(KEY_MISSING.to_owned()) } else { Ok(()) }
    }

    /// The shard that should lead instead, because its node has the active key and this one does not.
    pub(crate) fn successor_with_key(
        &self,
        context: &Context,
        report: &ArchiverReport,
    ) -> Option<Peer> {
        let key = self.access_keys.cluster_key?;
        let place = context.topology.as_ref()?.place_of(&report.node_id)?;
        (report.encryption.keys.contains(&key) && !self.node.keys.ids().contains(&key))
            .then(|| peer_of(place, ShardId(0)))
    }

    /// Fails if a new secret would reach the WAL unwrapped, although a node has a key.
    pub(crate) fn check_new_secret(
        &self,
        context: &Context,
        archiving: &Archiving,
    ) -> Result<(), Rejected> {
        let has_key = !self.node.keys.is_empty()
            || archiving.reports.values().any(|(_, it)| !it.encryption.keys.is_empty());
        let is_pending = has_key
            && self.access_keys.cluster_key.is_none()
            && context.check_version(ClusterVersion::ENCRYPTION).is_ok();
        if is_pending { Err(Rejected::temporary(KEY_NOT_ACTIVE)) } else { Ok(()) }
    }

    /// A file without the active key may be there by mistake. Once that is corrected, nobody could read the objects
    /// with its key, and the feeds would have dropped their records.
    fn may_replace_key(&self, archiving: &Archiving) -> bool {
        let own = self.node.keys.ids();
        let has_active = self.access_keys.cluster_key.is_none_or(|it| own.contains(&it));
        self.check_unwrapped().is_ok()
            && (has_active || archiving.archive().is_none_or(|it| !it.is_on))
    }

    pub(crate) fn encryption_state(&self) -> EncryptionState {
        let AccessKeys { cluster_key, drives_encrypted, revision, .. } = self.access_keys;
        let failure = self.failure.clone().filter(|(failed, _)| *failed == revision);
        let problem = self.check_unwrapped().err().or(failure.map(|(_, problem)| problem));
        EncryptionState { key: cluster_key, drives_encrypted, problem }
    }
}

impl SystemState {
    /// Stores what follows from the nodes' reports. A node without a recent report keeps both values as they are.
    pub(crate) fn settle_encryption(&mut self, now: Nanos) {
        if self.context.check_version(ClusterVersion::ENCRYPTION).is_err() {
            return;
        }
        let own = self.credentials.node.report();
        let nodes = self.context.nodes();
        let reports = nodes.map(|it| Some(&self.archiving.recent(&it.node_id, now)?.encryption));
        let reports: Vec<_> = reports.chain([Some(&own)]).collect();
        let stored = &self.credentials.access_keys;
        let drives_encrypted =
            reports.iter().all(|it| it.map_or(stored.drives_encrypted, |it| it.drives_encrypted));
        let is_agreed =
            reports.iter().all(|it| it.is_some_and(|it| it.keys.last() == own.keys.last()));
        let key =
            own.keys.last().copied().filter(|it| is_agreed && stored.cluster_key != Some(*it));
        let mut result = Ok(());
        // What has failed fails again until the keys change, and wrapping them all takes milliseconds.
        let revision = self.credentials.access_keys.revision;
        if let Some(key) = key.filter(|_| self.credentials.may_replace_key(&self.archiving))
            && self.credentials.failure.as_ref().is_none_or(|(failed, _)| *failed != revision)
        {
            result = self.activate(key, now);
        }
        // Second, because the item's first write carries the activation's audit record.
        if drives_encrypted != self.credentials.access_keys.drives_encrypted {
            let next = AccessKeys { drives_encrypted, ..self.credentials.access_keys.clone() };
            result = self.credentials.store_keys_item(&mut self.context, next, now);
        }
        if let Err(problem) = result {
            self.credentials.failure = Some((revision, problem));
        }
    }

    fn activate(&mut self, key: KeyId, now: Nanos) -> Result<(), String> {
        // The access keys come last, so that the next leader repeats an interrupted activation.
        if self.credentials.pairings.peers.values().any(|it| it.tls.is_some()) {
            self.credentials.store_pairings(
                &mut self.context,
                self.credentials.pairings.clone(),
                Some(key),
            )?;
        }
        self.credentials.store_keys_item(
            &mut self.context,
            AccessKeys { cluster_key: Some(key), ..self.credentials.access_keys.clone() },
            now,
        )?;
        self.audit.bind_own_change(&self.context, "ActivateClusterKey", &key.to_string(), now);
        tracing::info!("the cluster key {key} is active");
        Ok(())
    }
}
