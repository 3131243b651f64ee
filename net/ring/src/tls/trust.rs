//! Checks the certificates of open connections again after a reload has changed the CAs.
//!
//! A check costs a signature verification on the shard's thread. Many connections share a certificate, so each
//! certificate is verified once.

use std::collections::HashMap;
use std::sync::Arc;

use rustls::pki_types::UnixTime;

use super::{NodeTls, Records, TlsRefusal};

/// Verdicts that are remembered.
const VERDICTS_MAX: usize = 4096;

/// One thread's view of the CAs. The default has none, for clients without certificates.
#[derive(Debug, Default)]
pub(super) struct Trust {
    tls: Option<Arc<NodeTls>>,
    ca_changes: u64,
    /// By certificate.
    verdicts: HashMap<Vec<u8>, bool>,
}

impl Trust {
    pub(super) fn of(tls: &Arc<NodeTls>) -> Trust {
        Trust { tls: Some(Arc::clone(tls)), ..Trust::default() }
    }

    /// Whether the CAs have changed since the last call.
    #[inline]
    pub(super) fn has_changed(&mut self) -> bool {
        let changes = self.tls.as_ref().map_or(0, |tls| tls.ca_changes());
        let has_changed = std::mem::replace(&mut self.ca_changes, changes) != changes;
        if has_changed {
            self.verdicts.clear();
        }
        has_changed
    }

    /// Whether the connection may stay open. A refusal is counted and logged.
    pub(super) fn allows(&mut self, records: &Records) -> bool {
        let chain = records.peer_chain().filter(|_| self.ca_changes > 0);
        let (Some(tls), Some([own, intermediates @ ..])) = (&self.tls, chain) else { return true };
        if self.verdicts.len() >= VERDICTS_MAX {
            self.verdicts.clear();
        }
        let is_trusted = *self.verdicts.entry(own.to_vec()).or_insert_with(|| {
            tls.loaded().verifier.verify_client_cert(own, intermediates, UnixTime::now()).is_ok()
        });
        if !is_trusted {
            tls.refusals().count(TlsRefusal::UnknownAuthority, || {
                "an open connection was closed: its certificate is not valid under the new CA file".to_owned()
            });
        }
        is_trusted
    }
}
