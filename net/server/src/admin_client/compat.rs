//! What the admin client does only for released binaries.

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

/// Whether a released server's refusal is temporary. Its reply has no cause, so two phrases mark such refusals. Released
/// clients match the same phrases, so servers keep them.
pub(super) fn is_temporary_refusal(reason: &str) -> bool {
    ["does not lead", "try again"].iter().any(|phrase| reason.contains(phrase))
}
