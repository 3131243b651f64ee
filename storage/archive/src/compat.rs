//! Recovers the details of another node's [`Error`](crate::Error), which every release sends only as text.

/// Whether the message is that of an [`Error::Store`](crate::Error::Store).
#[must_use]
pub fn is_store_error(message: &str) -> bool {
    message.contains("(archive path /")
}

/// The path in the message about a missing or corrupt object.
pub(crate) fn lost_path(message: &str) -> Option<&str> {
    message.split_once("archive object ")?.1.split(' ').next()
}
