//! The embedded storage engines that `forebay-bench engines` compares Forebay with, behind one interface.
//!
//! The interface is as thin as it can be: bytes in, borrowed bytes out, and a commit is durable when the
//! call returns. One virtual call for each operation costs all engines the same nanosecond.
//!
//! This crate depends on no code of Forebay, so edits elsewhere do not compile the engines' generic code again.

pub mod fjall;
pub mod lmdb;
pub mod redb;
#[cfg(feature = "rocksdb")]
pub mod rocksdb;

use std::path::Path;

/// Bytes of a key.
pub const KEY_BYTES: usize = 24;
/// Bytes of a value.
pub const VALUE_BYTES: usize = 150;

/// A random key.
pub type Key = [u8; KEY_BYTES];
/// A key and its value.
pub type Pair = (Key, [u8; VALUE_BYTES]);

/// Whatever an engine fails with.
pub type Fault = Box<dyn std::error::Error + Send + Sync>;

/// Items of one commit of a bulk load, for engines that keep a commit in memory until it is done (the
/// published benchmark has the same limit for RocksDB).
const COMMIT_ITEMS_MAX: usize = 100_000;

/// Of an engine's directory and memory.
#[derive(Clone, Copy, Debug)]
pub struct Setting<'a> {
    /// An empty directory of its own.
    pub dir: &'a Path,
    /// Memory for what the engine itself caches; the kernel's page cache is beyond anybody's control.
    pub cache_bytes: u64,
    /// How many items it will hold, for engines that must know beforehand.
    pub items: u64,
    /// Forebay only: a checkpoint follows a write after so long at the latest.
    pub checkpoint_millis: u64,
}

/// Of the bytes on disk, those whose purpose is known; the others are kept in reserve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Parts {
    /// Pages that hold live data.
    pub live_bytes: u64,
    /// The log, whatever is in it.
    pub log_bytes: u64,
}

/// A storage engine in this process. Writes are durable (flushed to the device) when they return.
pub trait Engine {
    /// How commits are made durable and what else differs from the engine's defaults, in words.
    fn settings(&self) -> String;

    /// Writes all of `pairs` in commits of the size that suits the engine.
    fn load(&mut self, pairs: &mut dyn Iterator<Item = Pair>) -> Result<(), Fault>;

    /// Writes `pairs` in one commit.
    fn put_batch(&mut self, pairs: &[Pair]) -> Result<(), Fault>;

    /// Removes all of `keys`, in commits of the size that suits the engine.
    fn remove(&mut self, keys: &mut dyn Iterator<Item = Key>) -> Result<(), Fault>;

    /// A view to read from.
    fn reader(&mut self) -> Result<Box<dyn Reader + '_>, Fault>;

    /// Waits until the engine has done the background work that earlier writes left: checkpoints,
    /// memory tables, compactions that it starts by itself.
    fn settle(&mut self) -> Result<(), Fault>;

    /// Makes the files as small as the engine can on demand; false if it has no such operation.
    fn compact(&mut self) -> Result<bool, Fault>;

    /// What the bytes on disk are for; none if the engine does not say.
    fn parts(&self) -> Option<Parts> {
        None
    }

    /// Ends it in order.
    fn close(self: Box<Self>) -> Result<(), Fault>;

    /// Where `key` stands in the engine's order of keys.
    fn place(&self, key: &Key) -> Vec<u8> {
        key.to_vec()
    }
}

/// Reads from one view of an engine. What is seen is borrowed from the engine where it allows that.
pub trait Reader {
    /// Shows the value of `key`; false if there is none.
    fn get(&mut self, key: &Key, see: &mut dyn FnMut(&[u8])) -> Result<bool, Fault>;

    /// Shows the values of up to `items` keys from `from` on, in the engine's order.
    fn range(&mut self, from: &Key, items: usize, see: &mut dyn FnMut(&[u8])) -> Result<(), Fault>;
}
