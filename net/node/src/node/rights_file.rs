//! The file `rights`: a node's copy of the [`Policy`], so that it enforces it from its start, even without the system
//! group. It does not exist until an operator grants rights, or revokes a certificate or a key.

use std::io::ErrorKind;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Weak};
use std::time::Duration;

use forebay_storage::directory::{DataDirectory, RIGHTS};

use super::NodeError;
use crate::rights::Policy;

const RETRY_PAUSE: Duration = Duration::from_secs(5);

pub(super) fn read(directory: &DataDirectory) -> Result<Arc<Policy>, NodeError> {
    let path = directory.path().join(RIGHTS);
    let policy = match std::fs::read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Policy::default()),
        bytes => bytes.and_then(|bytes| Ok(Policy::from_json(&bytes)?)),
    };
    policy.map(Arc::new).map_err(|source| NodeError::Rights { path, source })
}

/// Writes the file on a thread of its own, because a shard must not block.
pub(super) struct Writer {
    revision: u64,
    policies: Sender<Arc<Policy>>,
}

impl Writer {
    /// `revision` is the file's.
    pub(super) fn start(
        directory: &Arc<DataDirectory>,
        revision: u64,
    ) -> Result<Writer, NodeError> {
        // The directory's lock must end with its node.
        let (directory, (policies, received)) = (Arc::downgrade(directory), channel());
        let thread = std::thread::Builder::new().name("rights".to_owned());
        thread.spawn(move || keep_writing(&directory, &received)).map_err(NodeError::Thread)?;
        Ok(Writer { revision, policies })
    }

    pub(super) fn follow(&mut self, policy: &Arc<Policy>) {
        if policy.revision > self.revision {
            self.revision = policy.revision;
            // The thread ends only with the node.
            let _ = self.policies.send(Arc::clone(policy));
        }
    }
}

fn keep_writing(directory: &Weak<DataDirectory>, policies: &Receiver<Arc<Policy>>) -> Option<()> {
    let mut policy = policies.recv().ok()?;
    loop {
        let written = directory.upgrade()?.set_file(RIGHTS, Some(&policy.to_json()));
        let Err(error) = written else {
            policy = policies.recv().ok()?;
            continue;
        };
        tracing::warn!("cannot save the certificates' rights for this node's next start: {error}");
        match policies.recv_timeout(RETRY_PAUSE) {
            Err(RecvTimeoutError::Timeout) => {}
            newer => policy = newer.ok()?,
        }
    }
}
