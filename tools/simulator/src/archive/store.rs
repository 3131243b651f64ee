//! An object store that is slow, stays down for a while, fails requests, and loses replies.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use forebay_archive::{Entry, LocalBoxFuture, MemoryObjects, ObjectError, Objects, Runtime};

use super::Shared;

/// The longest delay before a request takes effect, and after it.
const DELAY_MILLIS_MAX: u64 = 60;
/// One request in so many fails without effect, and as many lose their reply.
const FAILS_ONE_IN: u64 = 60;
/// One segment of a restored table in so many is rejected, so that uploads of unlogged bases fail in most runs.
const REJECTS_RESTORED_ONE_IN: u64 = 8;

/// One process's client of the store.
pub(super) struct FaultyObjects {
    pub(super) objects: MemoryObjects,
    pub(super) host: Rc<dyn Runtime>,
    pub(super) shared: Rc<RefCell<Shared>>,
}

impl FaultyObjects {
    fn request<'a, T: 'a>(
        &'a self,
        operation: LocalBoxFuture<'a, Result<T, ObjectError>>,
    ) -> LocalBoxFuture<'a, Result<T, ObjectError>> {
        Box::pin(async move {
            self.travel().await?;
            let result = operation.await;
            self.travel().await?;
            result
        })
    }

    async fn travel(&self) -> Result<(), ObjectError> {
        let longest = if self.host.random().is_multiple_of(4) { DELAY_MILLIS_MAX } else { 3 };
        self.host.sleep(Duration::from_millis(1 + self.host.random() % longest)).await;
        let Shared { is_store_down, has_faults, .. } = *self.shared.borrow();
        match is_store_down || has_faults && self.host.random().is_multiple_of(FAILS_ONE_IN) {
            true => Err(ObjectError::Unavailable("a simulated fault".to_owned())),
            false => Ok(()),
        }
    }
}

impl Objects for FaultyObjects {
    fn put<'a>(
        &'a self,
        path: &'a str,
        bytes: Vec<u8>,
    ) -> LocalBoxFuture<'a, Result<(), ObjectError>> {
        let is_others = |id: u64| path.contains("/log/") && !path.contains(&format!("/{id:016x}/"));
        let is_own = |id: &u64| path.contains(&format!("/{id:016x}/log/"));
        let Shared { favoured_table, restored_tables, .. } = &*self.shared.borrow();
        if favoured_table.is_some_and(is_others)
            || restored_tables.iter().any(is_own)
                && self.host.random().is_multiple_of(REJECTS_RESTORED_ONE_IN)
        {
            return Box::pin(async { Err(ObjectError::Unavailable("a simulated lag".to_owned())) });
        }
        self.request(self.objects.put(path, bytes))
    }

    fn get<'a>(&'a self, path: &'a str) -> LocalBoxFuture<'a, Result<Vec<u8>, ObjectError>> {
        self.request(self.objects.get(path))
    }

    fn list<'a>(&'a self, folder: &'a str) -> LocalBoxFuture<'a, Result<Vec<Entry>, ObjectError>> {
        self.request(self.objects.list(folder))
    }

    fn delete<'a>(&'a self, path: &'a str) -> LocalBoxFuture<'a, Result<(), ObjectError>> {
        self.request(self.objects.delete(path))
    }
}
