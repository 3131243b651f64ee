//! Tracks the active *cluster key*, which encrypts stored secrets and the archive, and whether all drives are
//! encrypted. Both facts are stored in the system group's item `/keys`.
//!
//! A cluster key becomes active when it is the last key in every node's key file, so no node writes what another cannot
//! read. In a cluster of three or more nodes, the activation may proceed although one node is silent. If that node
//! returns without the key, it still serves reads and writes, but uploads nothing to the archive. Secrets are *wrapped*
//! (encrypted with the cluster key) when their items are written, and unwrapped when they are loaded. A system group
//! leader that lacks the cluster key keeps the secrets wrapped. Such a leader can list and remove the entries that have
//! secrets, but it can neither send a secret nor add one. It transfers its leadership to a node with the key if it can.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use forebay_core::ids::ShardId;
use forebay_core::keyring::{KeyId, Keyring, is_wrapped};
use forebay_core::liveness::Peer;
use forebay_core::time::Nanos;
use forebay_dynamodb::auth::{AccessList, Change};

use crate::cluster::archive::protocol::{ArchiverReport, EncryptionReport, EncryptionState};
use crate::cluster::nodes::topology::peer_of;
use crate::cluster::regions::pairings::Pairings;
use crate::cluster::security::keys::AccessKeys;
use crate::cluster::{Archiving, Context, Rejected};
use crate::rights::Policy;

const KEY_MISSING: &str = "the system group's leader lacks the cluster key of the stored secrets; add it to the node's \
                           key file, and restart the node (see `forebay admin encryption`)";
/// The error for a request that would store a secret while the nodes have key files, but no cluster key is active yet.
/// The message ends in "try again", because the operator's commands retry a request whose error ends that way.
const KEY_NOT_ACTIVE: &str = "no cluster key is active until all nodes run with the same key file (see `forebay admin \
                              encryption`); try again";

/// How long the activation of a cluster key waits for a node that has not reported its keys, before it proceeds without
/// that node. At most one node may be left out. The wait is needed because a new leader of the system group has no
/// reports yet, even from healthy nodes.
const SILENCE_NANOS: u64 = 10 * Nanos::PER_SECOND;

/// A node's encryption settings, as it read them at its start.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeEncryption {
    /// The keys in the node's key file.
    pub keys: Keyring,
    /// Whether all the node's data directories are on dm-crypt, or the operator has declared them encrypted.
    pub drives_encrypted: bool,
}

impl NodeEncryption {
    /// The settings as a report, with the keys' ids instead of the keys.
    #[must_use]
    pub fn report(&self) -> EncryptionReport {
        EncryptionReport { keys: self.keys.ids(), drives_encrypted: self.drives_encrypted }
    }
}

/// An item of the system group that contains secrets, which are encrypted with the cluster key when the item is stored.
pub(crate) trait Secrets: Clone {
    /// Calls `replace` with each secret's owner (an access key's id, or a region's name) and the secret, and stores the
    /// result. A secret stays unchanged if `replace` returns None.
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

impl Secrets for Change {
    fn replace_secrets(&mut self, mut replace: impl FnMut(&str, &str) -> Option<String>) {
        let Some(entry) = self.entry.as_mut().filter(|it| !it.secrets().is_empty()) else { return };
        let (owner, secrets) = Arc::make_mut(entry).secrets_mut();
        for secret in secrets {
            if let Some(replaced) = replace(owner, secret.expose()) {
                *secret = replaced.as_str().into();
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

/// The system group's security state: the access keys and policies, the connection details of other regions
/// (*pairings*), and the rights of certificates. It also has the cluster keys, which encrypt the stored secrets.
#[derive(Debug, Default)]
pub struct Credentials {
    pub(crate) access_keys: AccessKeys,
    pub(super) access: AccessList,
    pub(crate) pairings: Pairings,
    /// The other regions that have contacted this leader of the system group. The cluster sends writes to a region only
    /// after that region has contacted it. A clone of the cluster that runs at other addresses is never contacted, and
    /// so sends nothing. The set is kept only in memory, because a clone would inherit a stored set.
    pub(in crate::cluster) contacts: BTreeSet<String>,
    /// The rights of certificates, including changes that are not chosen yet.
    pub policy: Arc<Policy>,
    /// The encryption settings of the leader's own node. They must be set before the system group's items are loaded,
    /// because loading decrypts the secrets.
    pub node: NodeEncryption,
    /// The last failure to activate a cluster key: the revision of the access keys at that time, and the error.
    failure: Option<(u64, String)>,
    /// The ids of the nodes from which this leader has no recent report, each with the time at which the leader first
    /// noticed that.
    silent_since: BTreeMap<[u8; 16], Nanos>,
}

impl Credentials {
    pub(crate) fn unwrapped<T: Secrets>(&self, mut item: T) -> T {
        item.replace_secrets(|owner, secret| self.node.keys.unwrap_secret(owner, secret));
        item
    }

    /// Returns the item in the form in which it is stored: with its secrets encrypted (*wrapped*) by the active cluster
    /// key `key`, if there is one. Fails if this node lacks that key.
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

    /// Fails if any secret is still encrypted, because this leader lacked its cluster key when it loaded the secret.
    pub fn check_unwrapped(&self) -> Result<(), String> {
        let of_keys = self.access_keys.keys.iter().map(|it| it.secret.expose());
        let of_regions =
            self.pairings.peers.values().flat_map(|it| &it.tls).map(|it| it.key.as_str());
        if self.access.lacks_secrets() || of_keys.chain(of_regions).any(is_wrapped) {
            Err(KEY_MISSING.to_owned())
        } else {
            Ok(())
        }
    }

    /// The shard that should take over the system group's leadership: shard 0 of the node that sent `report`, if that
    /// node has the active cluster key and this node does not.
    pub fn successor_with_key(&self, context: &Context, report: &ArchiverReport) -> Option<Peer> {
        let key = self.access_keys.cluster_key?;
        let place = context.topology.as_ref()?.place_of(&report.node_id)?;
        (report.encryption.keys.contains(&key) && !self.node.keys.ids().contains(&key))
            .then(|| peer_of(place, ShardId(0)))
    }

    /// Checks that a new secret may be stored now. Fails if some node has a cluster key, but no key is active yet,
    /// because the secret would then be written to the WAL unencrypted.
    pub(crate) fn check_new_secret(&self, archiving: &Archiving) -> Result<(), Rejected> {
        let has_key = !self.node.keys.is_empty()
            || archiving.reports.values().any(|(_, it)| !it.encryption.keys.is_empty());
        let is_pending = has_key && self.access_keys.cluster_key.is_none();
        if is_pending { Err(Rejected::temporary(KEY_NOT_ACTIVE)) } else { Ok(()) }
    }

    /// Whether another cluster key may become active. No other key may while this leader cannot decrypt some secret.
    /// Nor may one while the archive is on and this node's key file lacks the active key, because that file may have
    /// been installed by mistake. If a key from a wrong file became active, new archive objects would be encrypted with
    /// it, and would be unreadable once the operator put the right file back. Those objects could not be written again,
    /// because partitions discard their change records once the records are archived.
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

    /// Activates a cluster key and updates `drives_encrypted`, according to the nodes' reports. A node without a recent
    /// report does not change `drives_encrypted`.
    pub fn settle_encryption(&mut self, context: &mut Context, archiving: &Archiving, now: Nanos) {
        let own = self.node.report();
        let nodes = context.nodes();
        let reports = nodes.map(|it| Some(&archiving.recent(&it.node_id, now)?.encryption));
        let reports: Vec<_> = reports.chain([Some(&own)]).collect();
        let stored = &self.access_keys;
        let drives_encrypted =
            reports.iter().all(|it| it.map_or(stored.drives_encrypted, |it| it.drives_encrypted));
        let is_same = reports.iter().flatten().all(|it| it.keys.last() == own.keys.last());
        let silent = context.nodes().zip(&reports).filter(|(_, report)| report.is_none());
        let since = |id| (id, self.silent_since.get(&id).copied().unwrap_or(now));
        self.silent_since = silent.map(|(node, _)| since(node.node_id)).collect();
        let is_agreed = is_same
            && self.silent_since.len() <= usize::from(context.nodes().count() > 2)
            && self.silent_since.values().all(|at| now.since(*at) >= SILENCE_NANOS);
        let key =
            own.keys.last().copied().filter(|it| is_agreed && stored.cluster_key != Some(*it));
        let mut result = Ok(());
        // Do not retry a failed activation until the access keys change, because each attempt encrypts all their
        // secrets, which takes milliseconds.
        let revision = self.access_keys.revision;
        if let Some(key) = key.filter(|_| self.may_replace_key(archiving))
            && self.failure.as_ref().is_none_or(|(failed, _)| *failed != revision)
        {
            result = self.activate(context, key, now);
        }
        // Update `drives_encrypted` only after the activation of the cluster key. Both changes write the item `/keys`.
        // The first write of that item carries the activation's audit record, so it must be the activation's own write.
        if drives_encrypted != self.access_keys.drives_encrypted {
            let next = AccessKeys { drives_encrypted, ..self.access_keys.clone() };
            result = self.store_keys_item(context, next, now);
        }
        if let Err(problem) = result {
            self.failure = Some((revision, problem));
        }
    }

    fn activate(&mut self, context: &mut Context, key: KeyId, now: Nanos) -> Result<(), String> {
        // Write the access keys' item last, because it records which key is active. If the activation is interrupted
        // before that write, the next leader repeats it.
        if self.pairings.peers.values().any(|it| it.tls.is_some()) {
            self.store_pairings(context, self.pairings.clone(), Some(key))?;
        }
        self.rewrap_entries(context, key, now)?;
        self.store_keys_item(
            context,
            AccessKeys { cluster_key: Some(key), ..self.access_keys.clone() },
            now,
        )?;
        context.bind_own_change("ActivateClusterKey", &key.to_string(), now);
        tracing::info!("the cluster key {key} is active");
        Ok(())
    }
}
