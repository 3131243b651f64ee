//! Recognises a destination that runs an older release.

/// Whether this error of `CreateTable` means that the release has no vector indexes.
pub(super) fn lacks_vector_indexes(message: &str) -> bool {
    message.contains("does not support the parameter VectorIndexes")
}
