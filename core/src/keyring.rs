//! The cluster keys, which encrypt the archive's objects and wrap the system group's secrets.
//!
//! The key file has one key on each line, as 64 hexadecimal digits, oldest first. It may also have `#` comments and
//! the line [`ACCEPT_UNENCRYPTED`]. An encrypted message is:
//!
//! | bytes | field |
//! |---|---|
//! | 8 | the key's id: the start of the SHA-256 of `forebay key id` and the key |
//! | 32 | a random salt |
//! | n + 16 | AES-256-GCM with its tag. The nonce is zero, and the caller's context is the associated data |
//!
//! Each message has its own AES key, from HKDF-SHA256 of the salt and the cluster key with the info `forebay message`.
//! Random nonces under one key are safe for only 2^32 messages, which a large cluster uploads within weeks.

use std::fmt;

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::{digest, hkdf};
use serde::{Deserialize, Serialize};

/// Without this line in the key file, nobody can pass off an unencrypted object as the cluster's.
pub const ACCEPT_UNENCRYPTED: &str = "accept-unencrypted";
/// Precedes the hexadecimal digits of a wrapped secret.
const WRAPPED: &str = "wrapped:";
/// The id, the salt and the tag.
const OVERHEAD_BYTES: usize = 8 + 32 + 16;

/// Names a key without revealing it. It is shown as 16 hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyId(pub [u8; 8]);

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&to_hex(&self.0))
    }
}

/// Why a message cannot be encrypted or decrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CipherError {
    /// The keyring lacks this key.
    NoKey(KeyId),
    /// The message was altered, or has another context.
    NotAuthentic,
}

/// The contents of a key file. The default stands for no file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Keyring {
    keys: Vec<Key>,
    /// The file lacks the line [`ACCEPT_UNENCRYPTED`].
    pub requires_encryption: bool,
}

#[derive(Clone)]
struct Key {
    id: KeyId,
    secret: [u8; 32],
    random: fn() -> [u8; 32],
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Key({})", self.id)
    }
}

impl PartialEq for Key {
    fn eq(&self, other: &Key) -> bool {
        self.id == other.id
    }
}

impl Eq for Key {}

impl Key {
    fn for_message(&self, salt: &[u8]) -> (LessSafeKey, Nonce) {
        let extracted = hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(&self.secret);
        let info: [&[u8]; 1] = [b"forebay message"];
        let key = extracted.expand(&info, &AES_256_GCM).expect("32 bytes are within HKDF's limit");
        (LessSafeKey::new(UnboundKey::from(key)), Nonce::assume_unique_for_key([0; 12]))
    }
}

impl Keyring {
    /// Reads a key file. `random` draws the salts, and must be a cryptographically secure source.
    ///
    /// # Errors
    /// What is wrong with the text, without quoting it.
    pub fn parse(text: &str, random: fn() -> [u8; 32]) -> Result<Keyring, String> {
        let mut keyring = Keyring { keys: Vec::new(), requires_encryption: true };
        for (number, line) in (1..).zip(text.lines()) {
            match line.split('#').next().unwrap_or_default().trim() {
                "" => {}
                ACCEPT_UNENCRYPTED => keyring.requires_encryption = false,
                digits => {
                    let secret = from_hex(digits).and_then(|it| <[u8; 32]>::try_from(it).ok());
                    let secret = secret.ok_or_else(|| {
                        format!("line {number} is not a key of 64 hexadecimal digits")
                    })?;
                    let hash = digest::digest(
                        &digest::SHA256,
                        &[&b"forebay key id"[..], &secret].concat(),
                    );
                    let id = KeyId(*hash.as_ref().first_chunk().expect("it has 32 bytes"));
                    keyring.keys.push(Key { id, secret, random });
                }
            }
        }
        if keyring.is_empty() { Err("the file has no key".to_owned()) } else { Ok(keyring) }
    }

    /// Whether there is no key file.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Oldest first.
    #[must_use]
    pub fn ids(&self) -> Vec<KeyId> {
        self.keys.iter().map(|key| key.id).collect()
    }

    fn key(&self, id: KeyId) -> Result<&Key, CipherError> {
        self.keys.iter().find(|key| key.id == id).ok_or(CipherError::NoKey(id))
    }

    /// Encrypts `plain`, and binds it to `context`, which is not stored.
    pub fn encrypt(&self, id: KeyId, context: &[u8], plain: &[u8]) -> Result<Vec<u8>, CipherError> {
        let key = self.key(id)?;
        let (salt, mut message) =
            ((key.random)(), Vec::with_capacity(OVERHEAD_BYTES + plain.len()));
        message.extend(id.0.iter().chain(&salt));
        let ((cipher, nonce), start) = (key.for_message(&salt), message.len());
        message.extend_from_slice(plain);
        let tag =
            cipher.seal_in_place_separate_tag(nonce, Aad::from(context), &mut message[start..]);
        message.extend_from_slice(tag.expect("a message is below 64 GiB").as_ref());
        Ok(message)
    }

    /// Authenticates and decrypts a message, with the key that it names.
    pub fn decrypt(&self, context: &[u8], message: &[u8]) -> Result<Vec<u8>, CipherError> {
        let (id, rest) = message.split_first_chunk().ok_or(CipherError::NotAuthentic)?;
        let (salt, rest) = rest.split_first_chunk::<32>().ok_or(CipherError::NotAuthentic)?;
        let ((cipher, nonce), mut plain) = (self.key(KeyId(*id))?.for_message(salt), rest.to_vec());
        let opened = cipher.open_in_place(nonce, Aad::from(context), &mut plain);
        let bytes = opened.map_err(|_| CipherError::NotAuthentic)?.len();
        plain.truncate(bytes);
        Ok(plain)
    }

    /// A secret as it is stored: `wrapped:`, and a message with `owner` as its context.
    pub fn wrap_secret(&self, id: KeyId, owner: &str, secret: &str) -> Result<String, CipherError> {
        Ok(format!("{WRAPPED}{}", to_hex(&self.encrypt(id, owner.as_bytes(), secret.as_bytes())?)))
    }

    /// None if the text is not wrapped, or not for this owner with one of these keys.
    #[must_use]
    pub fn unwrap_secret(&self, owner: &str, text: &str) -> Option<String> {
        let message = from_hex(text.strip_prefix(WRAPPED)?)?;
        String::from_utf8(self.decrypt(owner.as_bytes(), &message).ok()?).ok()
    }
}

/// An access key's secret is too short to be mistaken for a wrapped one.
#[must_use]
pub fn is_wrapped(text: &str) -> bool {
    text.starts_with(WRAPPED) && text.len() > 2 * OVERHEAD_BYTES
}

/// Two lowercase digits for each byte.
#[must_use]
pub fn to_hex(bytes: &[u8]) -> String {
    let digits = bytes.iter().flat_map(|byte| [byte >> 4, byte & 15]);
    digits.filter_map(|digit| char::from_digit(digit.into(), 16)).collect()
}

/// The reverse of [`to_hex`].
#[must_use]
pub fn from_hex(text: &str) -> Option<Vec<u8>> {
    let byte = |at| u8::from_str_radix(text.get(at..at + 2)?, 16).ok();
    (0..text.len()).step_by(2).map(byte).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Keyring, String> {
        Keyring::parse(text, || [7; 32])
    }

    #[test]
    fn a_wrapped_secret_has_its_golden_bytes_and_needs_its_key_and_owner() {
        // Computed from the module's docs with Python's `cryptography`.
        let golden = "wrapped:cb6376ad08e091d80707070707070707070707070707070707070707070707070707070707070707\
        4365a95aa444136cbabf0a24b0b6e36c6e91f54f4a63";
        let [keys, other] = ["01", "02"].map(|byte| parse(&byte.repeat(32)).unwrap());
        assert_eq!(keys.wrap_secret(keys.ids()[0], "owner", "secret").unwrap(), golden);
        assert_eq!(keys.unwrap_secret("owner", golden).unwrap(), "secret");
        assert_eq!(keys.unwrap_secret("other", golden), None);
        assert_eq!(other.unwrap_secret("owner", golden), None);
        assert!(is_wrapped(golden) && !is_wrapped(&golden[..40]));
    }

    #[test]
    fn a_key_file_is_read_or_rejected_and_never_shown() {
        let key = "aB".repeat(32);
        let keys = parse(&format!("# old\r\n{}\r\n\r\n {key} # new", "01".repeat(32))).unwrap();
        assert!(keys.requires_encryption && keys.ids()[1..] == parse(&key).unwrap().ids());
        assert!(!format!("{keys:?}").contains("171, 171"));
        assert!(!parse(&format!("{key}\naccept-unencrypted")).unwrap().requires_encryption);
        assert_eq!(parse("accept-unencrypted").unwrap_err(), "the file has no key");
        for bad in [&key[1..], &key[2..], "aé"] {
            assert_eq!(
                parse(&format!("\n{bad}")).unwrap_err(),
                "line 2 is not a key of 64 hexadecimal digits"
            );
        }
    }
}
