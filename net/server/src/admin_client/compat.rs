//! What the admin client does only for released binaries.

use std::net::SocketAddr;

use forebay_core::message::ErrorCode;
use forebay_core::version::ClusterVersion;

use super::Rejection;
use crate::exit::{Exit, Failure};

pub const FINISH_UPGRADE: &str = "run `forebay admin finish-upgrade`";

/// Fails where an older leader would only report an unknown command. `what` is like "regions require".
pub fn require(
    what: &str,
    required: ClusterVersion,
    active: ClusterVersion,
    advice: &str,
) -> Result<(), Failure> {
    let message = format!("{what} cluster version {required} (active: {active}); {advice}");
    if active < required { Err(Failure::new(Exit::Usage, message)) } else { Ok(()) }
}

/// Whether the server's release is older than the command.
pub(crate) fn is_unknown_command(rejection: &Rejection) -> bool {
    rejection.code == Some(ErrorCode::InvalidRequest)
}

/// `AdminAnswer::Refused` has no code, and released binaries could not read one there. They match the same two
/// phrases, so servers keep them.
pub(super) fn of_refusal(address: SocketAddr, words: &str) -> Rejection {
    match ["does not lead", "try again"].iter().any(|phrase| words.contains(phrase)) {
        true => Failure::new(Exit::Other, format!("{address} reports: {words}")).into(),
        false => Rejection::permanent(Failure::new(
            Exit::Usage,
            format!("{address} rejected the command: {words}"),
        )),
    }
}
