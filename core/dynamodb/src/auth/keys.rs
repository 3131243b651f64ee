//! Access keys and their rights. The system group stores them in this JSON form.

use std::fmt;

use serde::{Deserialize, Serialize};

const NAME_BYTES_MAX: usize = 64;
const PATTERN_BYTES_MAX: usize = 255;
/// Of a key's id and secret. They have the lengths of AWS's, which some tools check.
const ID_BYTES: usize = 20;
const SECRET_BYTES: usize = 40;
const ID_PREFIX: &str = "FBAK";

/// An access key with its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessKey {
    /// Everything that may be shown.
    pub info: KeyInfo,
    /// The secret access key.
    pub secret: Secret,
}

/// An access key without its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyInfo {
    /// The access key id.
    pub id: String,
    /// The operator's name for it, unique in the cluster.
    pub name: String,
    /// When it was created.
    pub created_unix_seconds: u64,
    /// What it may do.
    pub rights: Rights,
    /// Whether routers recognise the retries of its writes.
    #[serde(default, skip_serializing_if = "RetryIds::is_auto")]
    pub retry_ids: RetryIds,
}

/// Whether routers recognise an SDK's retries by their invocation ids.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RetryIds {
    /// Only for the SDKs that draw every id from the operating system.
    #[default]
    Auto,
    /// Yes, for every client.
    On,
    /// No: each retry is a new write.
    Off,
}

impl RetryIds {
    fn is_auto(&self) -> bool {
        *self == RetryIds::Auto
    }

    /// The word that commands take and print.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            RetryIds::Auto => "auto",
            RetryIds::On => "on",
            RetryIds::Off => "off",
        }
    }
}

/// A secret access key. `Debug` does not show it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Secret(String);

impl Secret {
    /// The length of a secret.
    pub const BYTES: usize = SECRET_BYTES;

    /// A new secret. `random_byte` must be a cryptographically secure source.
    pub fn generate(random_byte: impl FnMut() -> u8) -> Secret {
        AccessKey::generate(String::new(), Rights::default(), 0, random_byte).secret
    }

    /// The secret itself.
    #[must_use]
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl From<&str> for Secret {
    fn from(secret: &str) -> Secret {
        Secret(secret.to_owned())
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// Patterns of table names, in which `*` stands for any characters. No right includes another.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rights {
    /// Tables whose items may be read.
    pub read: Vec<String>,
    /// Tables whose items may be written and deleted.
    pub write: Vec<String>,
    /// Tables that may be created, changed, tagged, backed up and deleted.
    pub admin: Vec<String>,
}

/// What an operation needs for each of its tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Right {
    /// [`Rights::read`]
    Read,
    /// [`Rights::write`]
    Write,
    /// [`Rights::admin`]
    Admin,
    /// Any of the three.
    Describe,
}

impl Rights {
    /// Whether a pattern of this right matches the table.
    #[must_use]
    pub fn allow(&self, right: Right, table: &str) -> bool {
        let any = |patterns: &[String]| patterns.iter().any(|pattern| matches(pattern, table));
        match right {
            Right::Read => any(&self.read),
            Right::Write => any(&self.write),
            Right::Admin => any(&self.admin),
            Right::Describe => any(&self.read) || any(&self.write) || any(&self.admin),
        }
    }
}

impl fmt::Display for Rights {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rights = [("read", &self.read), ("write", &self.write), ("admin", &self.admin)];
        let given = rights.iter().filter(|(_, patterns)| !patterns.is_empty());
        let given = given.map(|(right, all)| format!("{right} {}", all.join(",")));
        f.write_str(&Vec::from_iter(given).join("; "))
    }
}

/// Whether some name matches both patterns.
#[must_use]
pub fn patterns_overlap(one: &str, other: &str) -> bool {
    fn ends(pattern: &str) -> Option<(&str, &str)> {
        Some((pattern.split_once('*')?.0, pattern.rsplit_once('*')?.1))
    }
    match (ends(one), ends(other)) {
        (None, _) => matches(other, one),
        (_, None) => matches(one, other),
        // A name can have the middle parts of both, one after the other.
        (Some(a), Some(b)) => {
            (a.0.starts_with(b.0) || b.0.starts_with(a.0))
                && (a.1.ends_with(b.1) || b.1.ends_with(a.1))
        }
    }
}

/// Whether a table's name matches a pattern, in which `*` stands for any characters.
#[must_use]
pub fn matches(pattern: &str, name: &str) -> bool {
    let Some((prefix, rest)) = pattern.split_once('*') else { return pattern == name };
    let (middle, suffix) = rest.rsplit_once('*').unwrap_or(("", rest));
    let between = name.strip_prefix(prefix).and_then(|name| name.strip_suffix(suffix));
    between.is_some_and(|between| {
        middle.is_empty()
            || middle
                .split('*')
                .try_fold(between, |name, part| Some(name.split_once(part)?.1))
                .is_some()
    })
}

impl AccessKey {
    /// A new key. `random_byte` must be a cryptographically secure source.
    pub fn generate(
        name: String,
        rights: Rights,
        created_unix_seconds: u64,
        mut random_byte: impl FnMut() -> u8,
    ) -> AccessKey {
        // Letters and digits only, so that no shell or URL needs quotes. The first 32 are AWS's alphabet for ids.
        const ALPHABET: &[u8; 62] =
            b"ABCDEFGHIJKLMNOPQRSTUVWXYZ234567abcdefghijklmnopqrstuvwxyz0189";
        let mut draw = |count: usize, mask: u8| -> String {
            let indexes = std::iter::repeat_with(&mut random_byte).map(|byte| byte & mask);
            let letters = indexes.filter_map(|index| ALPHABET.get(usize::from(index)));
            letters.take(count).map(|letter| char::from(*letter)).collect()
        };
        let id = format!("{ID_PREFIX}{}", draw(ID_BYTES - ID_PREFIX.len(), 31));
        let secret = Secret(draw(SECRET_BYTES, 63));
        let info = KeyInfo { id, name, created_unix_seconds, rights, retry_ids: RetryIds::Auto };
        AccessKey { info, secret }
    }

    /// Checks a key that is to be stored.
    ///
    /// # Errors
    /// What is wrong with it, for people.
    pub fn validate(&self) -> Result<(), String> {
        let KeyInfo { id, name, rights, .. } = &self.info;
        if !is_key_id(id) || self.secret.0.len() != SECRET_BYTES {
            return Err(format!(
                "a key has an id of {ID_BYTES} letters and digits, and a secret of {SECRET_BYTES} characters"
            ));
        }
        check_key_name(name)?;
        let mut patterns = rights.read.iter().chain(&rights.write).chain(&rights.admin);
        patterns.try_for_each(|pattern| check_pattern(pattern))
    }
}

/// Whether the text has the form of a key's id, which no secret has.
pub(crate) fn is_key_id(text: &str) -> bool {
    text.len() == ID_BYTES && is_made_of(text, b"")
}

/// Checks the name of a key.
///
/// # Errors
/// What a name looks like.
pub fn check_key_name(name: &str) -> Result<(), String> {
    match name.len() <= NAME_BYTES_MAX && is_made_of(name, b"_.-@") {
        true => Ok(()),
        false => Err(format!("a key's name has 1 to {NAME_BYTES_MAX} letters, digits and _ . - @")),
    }
}

/// Checks the name of a role or a policy.
///
/// # Errors
/// What a name looks like.
pub fn check_name(name: &str) -> Result<(), String> {
    match name.len() <= NAME_BYTES_MAX && is_made_of(name, b"_.-@+=") {
        true => Ok(()),
        false => Err(format!("a name has 1 to {NAME_BYTES_MAX} letters, digits and _ . - @ + =")),
    }
}

/// Checks a tag of a key, a role or a session.
///
/// # Errors
/// What a tag looks like.
pub fn check_tag(key: &str, value: &str) -> Result<(), String> {
    let is_valid = |text: &str, length_max| {
        text.chars().count() <= length_max
            && text.chars().all(|it| it.is_alphanumeric() || " _.:/=+-@".contains(it))
    };
    match !key.is_empty() && is_valid(key, 128) && is_valid(value, 256) {
        true => Ok(()),
        false => Err("a tag's key has 1 to 128 letters, digits, spaces and _ . : / = + - @, and its value up to 256".to_owned()),
    }
}

/// Checks a pattern of table names.
///
/// # Errors
/// What a pattern looks like.
pub fn check_pattern(pattern: &str) -> Result<(), String> {
    match pattern.len() <= PATTERN_BYTES_MAX && is_made_of(pattern, b"_.-*") {
        true => Ok(()),
        false => Err(format!(
            "a pattern has 1 to {PATTERN_BYTES_MAX} letters, digits and _ . -, and * for any characters"
        )),
    }
}

fn is_made_of(text: &str, punctuation: &[u8]) -> bool {
    !text.is_empty()
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || punctuation.contains(&byte))
}
