//! Every release stores the problem of a peer region only as text.

/// In the problem of a peer that responds, but never sends a handshake.
pub(super) const NO_CONTACT: &str = "has not contacted this cluster";

pub(super) fn is_lack_of_contact(problem: &str) -> bool {
    problem.contains(NO_CONTACT)
}
