//! A node's certificates, which it can reload while it serves.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use forebay_wire::tls::{Credentials, REGION_PREFIX, Records, ends_at, validities};
use forebay_wire::{lock, unix_seconds};
use rustls::server::danger::ClientCertVerifier;
use rustls::{ClientConfig, RootCertStore, ServerConfig};

use super::expiries::Expiries;
use super::{Refusals, Role, TlsError, TlsFiles};

/// A node's configurations, of one reading of its files.
#[derive(Debug)]
pub(super) struct Loaded {
    name: String,
    ends_at: Option<u64>,
    authority_ends_at: Option<u64>,
    roots: Arc<RootCertStore>,
    /// For checking open connections again.
    pub(super) verifier: Arc<dyn ClientCertVerifier>,
    /// For clients that dial.
    pub(super) clients: Arc<ServerConfig>,
    /// For peers that dial.
    pub(super) peers: Arc<ServerConfig>,
    /// For dialing peers.
    pub(super) dialing: Arc<ClientConfig>,
}

fn authority_ends_at(files: &TlsFiles) -> Option<u64> {
    validities(&std::fs::read_to_string(&files.authority).ok()?).iter().map(|it| it.end).min()
}

impl Loaded {
    fn read(files: &TlsFiles) -> Result<Loaded, TlsError> {
        let credentials = Credentials::read(files)?;
        Ok(Loaded {
            name: credentials.name(files, Role::PEERS)?,
            ends_at: credentials.ends_at(),
            authority_ends_at: authority_ends_at(files),
            roots: credentials.roots(),
            verifier: credentials.verifier(),
            clients: credentials.server(files, Role::DIALERS)?,
            peers: credentials.server(files, Role::PEERS)?,
            dialing: credentials.client(files)?,
        })
    }
}

/// A node's certificates, and what it counts about those of others.
#[derive(Debug)]
pub struct NodeTls {
    files: TlsFiles,
    name: String,
    loaded: RwLock<Arc<Loaded>>,
    /// How often a reload has changed the CAs.
    ca_changes: AtomicU64,
    refusals: Arc<Refusals>,
    clients: Mutex<Expiries>,
    accepts_plain_text: AtomicBool,
}

impl NodeTls {
    /// Reads a node's files.
    ///
    /// # Errors
    /// A file is wrong; the error says which and how.
    pub fn read(files: &TlsFiles) -> Result<NodeTls, TlsError> {
        let loaded = Loaded::read(files)?;
        Ok(NodeTls {
            files: files.clone(),
            name: loaded.name.clone(),
            loaded: RwLock::new(Arc::new(loaded)),
            ca_changes: AtomicU64::new(0),
            refusals: Arc::default(),
            clients: Mutex::default(),
            accepts_plain_text: AtomicBool::new(false),
        })
    }

    /// Reads the files again, for new connections. Open ones end if their CA is no longer trusted.
    ///
    /// # Errors
    /// A file is wrong, or for another node; nothing has changed.
    pub fn reload(&self) -> Result<(), TlsError> {
        let loaded = Loaded::read(&self.files)?;
        if loaded.name != self.name {
            return Err(TlsError::OtherName { expected: self.name.clone(), found: loaded.name });
        }
        let have_cas_changed = loaded.roots.roots != self.loaded().roots.roots;
        *self.loaded.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(loaded);
        self.ca_changes.fetch_add(have_cas_changed.into(), Ordering::Release);
        Ok(())
    }

    pub(super) fn ca_changes(&self) -> u64 {
        self.ca_changes.load(Ordering::Acquire)
    }

    /// The node's name in its certificate, without `node.`.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// When the node's certificate ends, in seconds since 1970.
    #[must_use]
    pub fn ends_at(&self) -> Option<u64> {
        self.loaded().ends_at
    }

    /// The same for the first of its CAs to expire.
    #[must_use]
    pub fn authority_ends_at(&self) -> Option<u64> {
        self.loaded().authority_ends_at
    }

    /// The same for the clients, operators and regions that have connected, by the names in their certificates.
    #[must_use]
    pub fn clients_end_at(&self) -> BTreeMap<String, u64> {
        lock(&self.clients).current(unix_seconds())
    }

    /// Notes the certificate of a completed handshake. A region has no role.
    pub(super) fn note_client(&self, role: Option<Role>, name: &str, records: &Records) {
        let chain = records.peer_chain().filter(|_| role != Some(Role::Node)).unwrap_or_default();
        if let Some(ends_at) = chain.iter().filter_map(|it| ends_at(it)).min() {
            lock(&self.clients).note(
                format!("{}{name}", role.map_or(REGION_PREFIX, Role::prefix)),
                ends_at,
                unix_seconds(),
            );
        }
    }

    /// Whether those that have no certificate are let in as well: on a cluster's way from plain text to
    /// certificates, until that ends.
    #[must_use]
    pub fn accepts_plain_text(&self) -> bool {
        self.accepts_plain_text.load(Ordering::Relaxed)
    }

    /// Lets them in, or no longer.
    pub fn accept_plain_text(&self, accept: bool) {
        self.accepts_plain_text.store(accept, Ordering::Relaxed);
    }

    /// What was refused so far.
    #[must_use]
    pub fn refusals(&self) -> &Refusals {
        &self.refusals
    }

    pub(super) fn shared_refusals(&self) -> Arc<Refusals> {
        Arc::clone(&self.refusals)
    }

    pub(super) fn loaded(&self) -> Arc<Loaded> {
        Arc::clone(&self.loaded.read().unwrap_or_else(PoisonError::into_inner))
    }
}

#[cfg(test)]
impl NodeTls {
    /// Serves with these files, right or wrong.
    pub(super) fn replace_unchecked(&self, files: &TlsFiles) {
        let credentials = Credentials::read(files).unwrap();
        let loaded = Loaded {
            name: self.name.clone(),
            ends_at: credentials.ends_at(),
            authority_ends_at: authority_ends_at(files),
            roots: credentials.roots(),
            verifier: credentials.verifier(),
            clients: credentials.server(files, Role::DIALERS).unwrap(),
            peers: credentials.server(files, Role::PEERS).unwrap(),
            dialing: credentials.client(files).unwrap(),
        };
        *self.loaded.write().unwrap() = Arc::new(loaded);
    }
}
