//! The name of a server in its log.

use std::net::SocketAddr;

/// The tracing span that labels a server's log lines with its first client address. A wildcard address is replaced
/// by the host name.
#[must_use]
pub fn log_span(native: SocketAddr) -> tracing::Span {
    tracing::error_span!("node", node = label(native))
}

/// The address, with this machine's host name in place of a wildcard.
#[must_use]
pub fn label(native: SocketAddr) -> String {
    let name = match native.ip().is_unspecified() {
        true => std::fs::read_to_string("/proc/sys/kernel/hostname").ok(),
        false => None,
    };
    match name {
        Some(name) => format!("{}:{}", name.trim(), native.port()),
        None => native.to_string(),
    }
}
