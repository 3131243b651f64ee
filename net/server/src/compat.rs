//! Recovers a cause from the error of a configuration file, because serde passes errors on only as text.

/// In the error for a well-formed host name.
pub(crate) const UNRESOLVED: &str = "the host name does not resolve";

/// The line of the message that reports a host name which does not resolve.
pub(crate) fn unresolved_name(message: &str) -> Option<&str> {
    message.lines().find(|line| line.contains(UNRESOLVED))
}
