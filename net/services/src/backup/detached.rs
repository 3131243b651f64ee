//! Runs a bucket's requests on a thread of their own, so that they go on while their caller sorts or compresses.

use std::io;

use forebay_archive::{Bucket, Entry, LocalBoxFuture, ObjectError, Objects};
use tokio::sync::{mpsc, oneshot};

use crate::host::block_on;

type Request = Box<dyn FnOnce(Bucket) + Send>;
type Response<'a, T> = LocalBoxFuture<'a, Result<T, ObjectError>>;

/// Dropping it ends the thread and its requests.
pub(super) struct Detached {
    sender: mpsc::UnboundedSender<Request>,
    deletions_max: usize,
}

impl Detached {
    pub(super) fn start(bucket: Bucket) -> io::Result<Detached> {
        let (sender, mut requests) = mpsc::unbounded_channel::<Request>();
        let deletions_max = bucket.deletions_max();
        let serve = async move {
            while let Some(request) = requests.recv().await {
                request(bucket.clone());
            }
        };
        std::thread::Builder::new().name("archive-io".to_owned()).spawn(|| block_on(serve))?;
        Ok(Detached { sender, deletions_max })
    }

    fn send<T: Send + 'static>(
        &self,
        path: &str,
        request: impl for<'a> FnOnce(&'a Bucket, &'a str) -> Response<'a, T> + Send + 'static,
    ) -> Response<'_, T> {
        let (path, (sender, receiver)) = (path.to_owned(), oneshot::channel());
        Box::pin(async move {
            let _ = self.sender.send(Box::new(move |bucket| {
                tokio::task::spawn_local(async move {
                    drop(sender.send(request(&bucket, &path).await))
                });
            }));
            receiver.await.unwrap_or_else(|_| {
                Err(ObjectError::Unavailable("the request's thread has failed".into()))
            })
        })
    }
}

impl Objects for Detached {
    fn put<'a>(&'a self, path: &'a str, bytes: Vec<u8>) -> Response<'a, ()> {
        self.send(path, |bucket, path| bucket.put(path, bytes))
    }

    fn get<'a>(&'a self, path: &'a str) -> Response<'a, Vec<u8>> {
        self.send(path, Objects::get)
    }

    fn list<'a>(&'a self, folder: &'a str) -> Response<'a, Vec<Entry>> {
        self.send(folder, Objects::list)
    }

    fn holds_object<'a>(&'a self, folder: &'a str) -> Response<'a, bool> {
        self.send(folder, Objects::holds_object)
    }

    fn list_page<'a>(&'a self, folder: &'a str, after: &'a str) -> Response<'a, Vec<Entry>> {
        let after = after.to_owned();
        self.send(folder, |bucket, folder| {
            Box::pin(async move { bucket.list_page(folder, &after).await })
        })
    }

    fn delete<'a>(&'a self, path: &'a str) -> Response<'a, ()> {
        self.send(path, Objects::delete)
    }

    fn deletions_max(&self) -> usize {
        self.deletions_max
    }

    fn delete_in_bulk<'a>(&'a self, paths: &'a [String]) -> LocalBoxFuture<'a, bool> {
        let paths = paths.to_vec();
        let is_deleted = self
            .send("", |bucket, _| Box::pin(async move { Ok(bucket.delete_in_bulk(&paths).await) }));
        Box::pin(async { is_deleted.await.unwrap_or(false) })
    }
}
