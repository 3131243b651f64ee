//! Separate tables for each access key and region, as DynamoDB Local has them. It is no access control.
//!
//! A table's name gets a prefix when a request is parsed, and the prefix is removed from the response.

use std::fmt;

use memchr::memmem;
use ring::digest::{SHA256, digest};

use crate::http::{Request, Response};

/// The default is the cluster's own, whose prefix is empty.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Namespace(Option<[u8; 6]>);

/// The prefix.
impl fmt::Display for Namespace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(hash) = self.0 else { return Ok(()) };
        hash.iter().try_for_each(|byte| write!(f, "{byte:02x}"))?;
        f.write_str(".")
    }
}

impl Namespace {
    /// Stored names depend on this hash.
    pub(crate) fn of(request: &Request) -> Namespace {
        let key_id = request.key_id().unwrap_or_default();
        let name = format!("{key_id}/{}", request.region.as_deref().unwrap_or_default());
        Namespace(digest(&SHA256, name.as_bytes()).as_ref().first_chunk().copied())
    }

    /// The name in the cluster.
    pub(crate) fn qualify(self, name: &str) -> String {
        if self.0.is_none() { name.to_owned() } else { format!("{self}{name}") }
    }

    /// The name that the API shows.
    pub(crate) fn unqualified(self, name: &str) -> &str {
        if self.0.is_none() { name } else { name.strip_prefix(&self.to_string()).unwrap_or(name) }
    }

    pub(crate) fn contains(self, name: &str) -> bool {
        name.starts_with(&self.to_string())
    }

    /// Removes the prefix from names, ARNs and messages. No item has it, because the API never shows it.
    pub(crate) fn hide(self, response: Response) -> Response {
        if self.0.is_none() {
            return response;
        }
        let (prefix, mut body, mut from) = (self.to_string(), Vec::new(), 0);
        for at in memmem::find_iter(&response.body, &prefix) {
            body.extend_from_slice(&response.body[from..at]);
            from = at + prefix.len();
        }
        body.extend_from_slice(&response.body[from..]);
        Response { body, ..response }
    }
}
