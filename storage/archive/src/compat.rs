//! Recovers the cause of a task's failure on a node of release 0.4.0, which sends only the error's text.

use forebay_core::archive::ObjectFault;

/// The cause that the message of an [`Error`](crate::Error) names.
#[must_use]
pub fn object_fault(message: &str) -> ObjectFault {
    if message.contains("(archive path /") {
        return ObjectFault::Store;
    }
    let path = message.split_once("archive object ").and_then(|it| it.1.split(' ').next());
    path.map_or(ObjectFault::None, |it| ObjectFault::Lost(it.to_owned()))
}
