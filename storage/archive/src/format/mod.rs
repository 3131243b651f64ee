//! The bytes of objects. Every object is an envelope around a body:
//!
//! | offset | bytes | field | meaning |
//! |---|---|---|---|
//! | 0 | 4 | magic | `FBAR` |
//! | 4 | 8 | checksum | XXH3-64 of everything after it |
//! | 12 | 2 | version | 1, or 2 if the body is encrypted (since cluster version 13). 3 and 4 are the same, for objects that releases before cluster version 15 must not use; 5 and 6 likewise for cluster version 18 |
//! | 14 | 2 | n | bytes of the path |
//! | 16 | 4 | body bytes | before compression |
//! | 20 | n | path | the object's own, which names its cluster, table and kind |
//! | 20 + n | the rest | body | one LZ4 block; in the even versions, that block as an [encrypted message](forebay_core::keyring) whose context is the bytes from 12 to 20 + n |
//!
//! Integers are little-endian. The body of a segment is a list of [`Section`]s, and that of a chunk is a [`Batch`]. Apart
//! from the sorted writes in a work folder, all other bodies are JSON, with keys and digests in hexadecimal.

mod batch;
mod heartbeat;
pub(crate) mod json;
mod segment;

pub use batch::Batch;
use forebay_core::keyring::{ACCEPT_UNENCRYPTED, CipherError, KeyId, Keyring};
pub use heartbeat::{Heartbeat, Heartbeats, Idle};
pub use segment::{Mark, RunId, Section};
use xxhash_rust::xxh3::xxh3_64;

const MAGIC: &[u8; 4] = b"FBAR";
const VERSION: u16 = 1;
const VERSION_ENCRYPTED: u16 = 2;
const CHECKSUM_END: usize = 12;
/// LZ4 cannot compress better, which bounds what a wrong length can allocate.
const RATIO_MAX: usize = 255;

/// What a reader must know to use an object. It is added to the version, so that an earlier release fails as too old,
/// instead of misreading the object or recording it as corrupt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Needs {
    Nothing = 0,
    /// And pins.
    Ranges = 2,
    UnloggedBases = 4,
}

/// Why bytes are not the object that was asked for.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FormatError {
    /// Truncated or changed.
    #[error("its checksum is wrong")]
    Checksum,
    /// Intact, but in a format that this release does not know.
    #[error("it has format version {0}")]
    Version(u16),
    /// Intact, but renamed, or another table's or cluster's.
    #[error("it was written as {0}")]
    Misplaced(String),
    /// The checksum is right, but no release writes these contents.
    #[error("its contents are malformed")]
    Malformed,
    /// The checksum is right, but no holder of the key wrote these bytes.
    #[error("it fails authentication, so it was altered after it was encrypted")]
    NotAuthentic,
    /// The object may be intact.
    #[error(transparent)]
    Key(KeyError),
}

/// Why an object cannot be read or written with these [`Keys`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// The key file is absent, outdated or another cluster's.
    #[error(
        "the cluster key {0} is missing; name a key file that has it, with --cluster-key or in a node's [encryption]"
    )]
    Missing(KeyId),
    /// Anyone with access to the store could have written it.
    #[error(
        "it is not encrypted, so it may be forged; if it is older than the cluster key, add the line {} to the key file",
        ACCEPT_UNENCRYPTED
    )]
    Unencrypted,
    /// The key file allows no unencrypted object, and the cluster encrypts none yet.
    #[error("no cluster key is active yet; see `forebay admin encryption`")]
    NotActive,
}

/// The keys of an archive. The default reads and writes only unencrypted objects.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Keys {
    /// What decrypts objects.
    pub keyring: Keyring,
    /// What encrypts new objects. The cluster chooses it.
    pub active: Option<KeyId>,
}

impl Keys {
    /// Fails if no object can be written.
    pub fn check(&self) -> Result<(), KeyError> {
        match self.active {
            Some(id) if !self.keyring.ids().contains(&id) => Err(KeyError::Missing(id)),
            None if self.keyring.requires_encryption => Err(KeyError::NotActive),
            _ => Ok(()),
        }
    }

    /// The object that holds `body` at `path`.
    ///
    /// # Panics
    /// If the body has 4 GiB or more.
    pub fn seal(&self, path: &str, body: &[u8]) -> Result<Vec<u8>, KeyError> {
        self.seal_as(path, body, Needs::Nothing)
    }

    pub(crate) fn seal_as(
        &self,
        path: &str,
        body: &[u8],
        needs: Needs,
    ) -> Result<Vec<u8>, KeyError> {
        self.check()?;
        let body_bytes = u32::try_from(body.len()).expect("a body is below 4 GiB");
        let version = if self.active.is_some() { VERSION_ENCRYPTED } else { VERSION };
        let version = version + needs as u16;
        let header = [
            &version.to_le_bytes()[..],
            &(path.len() as u16).to_le_bytes(),
            &body_bytes.to_le_bytes(),
            path.as_bytes(),
        ]
        .concat();
        let mut block = lz4_flex::block::compress(body);
        if let Some(id) = self.active {
            block = self.keyring.encrypt(id, &header, &block).map_err(|_| KeyError::Missing(id))?;
        }
        let mut object = [&MAGIC[..], &[0; 8], &header, &block].concat();
        let checksum = xxh3_64(&object[CHECKSUM_END..]);
        object[MAGIC.len()..CHECKSUM_END].copy_from_slice(&checksum.to_le_bytes());
        Ok(object)
    }

    /// The body of the object that was read from `path`.
    pub fn unseal(&self, path: &str, object: &[u8]) -> Result<Vec<u8>, FormatError> {
        let mut rest = object;
        let (magic, checksum) = (take(&mut rest), take(&mut rest).map(u64::from_le_bytes));
        if magic != Some(*MAGIC) || checksum != Some(xxh3_64(rest)) {
            return Err(FormatError::Checksum);
        }
        let version = take(&mut rest).map(u16::from_le_bytes).ok_or(FormatError::Malformed)?;
        if !(VERSION..=VERSION_ENCRYPTED + Needs::UnloggedBases as u16).contains(&version) {
            return Err(FormatError::Version(version));
        }
        let (own_path, body_bytes) = take_header(&mut rest).ok_or(FormatError::Malformed)?;
        if own_path != path.as_bytes() {
            return Err(FormatError::Misplaced(own_path.escape_ascii().to_string()));
        }
        let decrypted;
        if version.is_multiple_of(VERSION_ENCRYPTED) {
            let header = &object[CHECKSUM_END..object.len() - rest.len()];
            decrypted = self.keyring.decrypt(header, rest).map_err(|error| match error {
                CipherError::NoKey(id) => FormatError::Key(KeyError::Missing(id)),
                CipherError::NotAuthentic => FormatError::NotAuthentic,
            })?;
            rest = &decrypted;
        } else if self.keyring.requires_encryption {
            return Err(FormatError::Key(KeyError::Unencrypted));
        }
        let body = lz4_flex::block::decompress(rest, body_bytes).ok();
        body.filter(|body| body.len() == body_bytes).ok_or(FormatError::Malformed)
    }
}

/// [`Keys::seal`] without keys.
#[must_use]
pub fn seal(path: &str, body: &[u8]) -> Vec<u8> {
    Keys::default().seal(path, body).expect("it needs no key")
}

/// [`Keys::unseal`] without keys.
pub fn unseal(path: &str, object: &[u8]) -> Result<Vec<u8>, FormatError> {
    Keys::default().unseal(path, object)
}

fn take_header<'a>(rest: &mut &'a [u8]) -> Option<(&'a [u8], usize)> {
    let path_bytes = u16::from_le_bytes(take(rest)?);
    let body_bytes = u32::from_le_bytes(take(rest)?) as usize;
    let path = rest.split_off(..usize::from(path_bytes))?;
    (body_bytes <= rest.len() * RATIO_MAX).then_some((path, body_bytes))
}

pub(crate) fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    bytes.split_off(..N)?.try_into().ok()
}
