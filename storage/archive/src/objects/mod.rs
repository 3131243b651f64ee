//! The object store: a directory or S3 ([`Bucket`]), or memory ([`MemoryObjects`]).

mod bucket;
mod memory;
pub(crate) mod retries;
mod traffic;
mod waits;

pub use bucket::{Bucket, Location, RenewableKey};
use futures_util::future::LocalBoxFuture;
pub use memory::MemoryObjects;
pub use traffic::TrafficCounter;
pub use waits::Waits;

/// The most entries that one request to S3 lists.
pub const PAGE_ENTRIES: usize = 1000;
/// Deletions that one task has in flight. They hold no memory, so there can be many.
pub(crate) const DELETIONS_MAX: usize = 64;

/// Why an operation on the object store failed. A put or delete may have taken effect nevertheless.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ObjectError {
    /// A get found no such object.
    #[error("the object does not exist")]
    NotFound,
    /// Retrying does not help until the operator acts.
    #[error("access was denied; check the credentials and their permissions: {0}")]
    Denied(String),
    /// The object is in a storage class such as Glacier. Only its readers are affected.
    #[error(
        "the object is in a cold storage class, such as Glacier; restore it there first, with S3's RestoreObject: {0}"
    )]
    Cold(String),
    /// The store is unreachable, slow or full: retry.
    #[error("the object store failed; check that it is reachable and has free space: {0}")]
    Unavailable(String),
    /// The [`Location`] is invalid, names no existing directory or bucket, or does not suit the server.
    #[error("{0}")]
    Configuration(String),
}

/// An object or a folder in a listing.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Entry {
    /// The last part of its path.
    pub name: String,
    /// An object's size; 0 for a folder.
    pub bytes: u64,
}

/// A store with read-after-write consistency. Paths have parts separated by `/`. Every call ends in bounded time.
pub trait Objects {
    /// Stores an object atomically and durably.
    fn put<'a>(
        &'a self,
        path: &'a str,
        bytes: Vec<u8>,
    ) -> LocalBoxFuture<'a, Result<(), ObjectError>>;

    /// Reads an object.
    fn get<'a>(&'a self, path: &'a str) -> LocalBoxFuture<'a, Result<Vec<u8>, ObjectError>>;

    /// The objects and folders directly in `folder`, in any order. The root is `""`; an absent folder is empty.
    fn list<'a>(&'a self, folder: &'a str) -> LocalBoxFuture<'a, Result<Vec<Entry>, ObjectError>>;

    /// Whether an object is anywhere below `folder`. A listing is no evidence of that: in a versioned bucket,
    /// MinIO also names the folders that hold only delete markers.
    fn holds_object<'a>(
        &'a self,
        folder: &'a str,
    ) -> LocalBoxFuture<'a, Result<bool, ObjectError>> {
        Box::pin(async move { Ok(!self.list(folder).await?.is_empty()) })
    }

    /// The next objects after the name `after`, in a folder without subfolders: all, or at least the first
    /// [`PAGE_ENTRIES`]. They may be in any order.
    fn list_page<'a>(
        &'a self,
        folder: &'a str,
        after: &'a str,
    ) -> LocalBoxFuture<'a, Result<Vec<Entry>, ObjectError>> {
        Box::pin(list_after(self, folder, after))
    }

    /// Deletes an object. It succeeds if there is none.
    fn delete<'a>(&'a self, path: &'a str) -> LocalBoxFuture<'a, Result<(), ObjectError>>;

    /// The deletions that one task may have in flight.
    fn deletions_max(&self) -> usize {
        DELETIONS_MAX
    }

    /// Deletes objects with few requests. After false, the caller must delete them one by one.
    fn delete_in_bulk<'a>(&'a self, _paths: &'a [String]) -> LocalBoxFuture<'a, bool> {
        Box::pin(async { false })
    }
}

async fn list_after(
    objects: &(impl Objects + ?Sized),
    folder: &str,
    after: &str,
) -> Result<Vec<Entry>, ObjectError> {
    let mut entries = objects.list(folder).await?;
    entries.retain(|it| *it.name > *after);
    Ok(entries)
}
