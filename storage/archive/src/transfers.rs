//! Downloads and uploads that overlap, within a share of [`Limits::sort_bytes`](crate::Limits::sort_bytes).

use std::future::poll_fn;
use std::task::Poll;

use futures_util::future::LocalBoxFuture;
use futures_util::stream::{self, FuturesOrdered, FuturesUnordered, LocalBoxStream};
use futures_util::{FutureExt, Stream, StreamExt, TryStreamExt};

use crate::archive::Archive;
use crate::error::Error;

/// Small objects in flight.
pub(crate) const TRANSFERS_MAX: usize = 32;
/// An upload holds its body, its object, and the copy that is sent or read back.
const UPLOAD_COPIES: u64 = 3;

/// A tag, a path, and about the object's size.
type Wanted<T> = (T, String, u64);
type Body = Result<Vec<u8>, Error>;

/// Reads objects in order. Each is decompressed only when its turn comes.
pub(crate) struct Downloads<'a, T> {
    archive: Archive,
    wanted: LocalBoxStream<'a, Result<Wanted<T>, Error>>,
    running: FuturesOrdered<LocalBoxFuture<'a, (Wanted<T>, Body)>>,
    bytes: u64,
    /// A reader that may stop early lowers it.
    pub(crate) count_max: usize,
}

impl<'a, T: 'a> Downloads<'a, T> {
    pub(crate) fn new(
        archive: &Archive,
        wanted: impl Stream<Item = Result<Wanted<T>, Error>> + 'a,
    ) -> Self {
        let (archive, wanted) = (archive.clone(), wanted.fuse().boxed_local());
        Downloads {
            archive,
            wanted,
            running: FuturesOrdered::new(),
            bytes: 0,
            count_max: TRANSFERS_MAX,
        }
    }

    pub(crate) fn of(archive: &Archive, wanted: impl Iterator<Item = Wanted<T>> + 'a) -> Self {
        Downloads::new(archive, stream::iter(wanted.map(Ok)))
    }

    /// The next object's tag, path and body. The outer error is the listing's.
    pub(crate) async fn next(&mut self) -> Result<Option<(T, String, Body)>, Error> {
        let bytes_max = self.archive.limits.sort_bytes as u64 / 2;
        while (self.running.len() < 2
            || self.running.len() < self.count_max && self.bytes < bytes_max)
            && let Some(wanted) = self.wanted.try_next().await?
        {
            let archive = self.archive.clone();
            self.bytes += wanted.2;
            let mut download = Box::pin(async move {
                let object = archive.store.download(&wanted.1).await;
                (wanted, object)
            });
            // The queue would not start it while an earlier one is ready.
            self.running.push_back(match download.as_mut().now_or_never() {
                Some(ended) => Box::pin(std::future::ready(ended)),
                None => download,
            });
        }
        let Some(((tag, path, bytes), object)) = self.running.next().await else { return Ok(None) };
        self.bytes -= bytes;
        let body = async { self.archive.store.open(&path, object?).await }.await;
        Ok(Some((tag, path, body)))
    }
}

/// Writes objects in any order.
pub(crate) struct Uploads<'a> {
    archive: &'a Archive,
    reads_back: bool,
    /// Each yields the sizes of its body and its object.
    running: FuturesUnordered<LocalBoxFuture<'a, Result<(u64, u64), Error>>>,
    bytes: u64,
    stored_bytes: u64,
}

impl<'a> Uploads<'a> {
    pub(crate) fn new(archive: &'a Archive, reads_back: bool) -> Uploads<'a> {
        Uploads { archive, reads_back, running: FuturesUnordered::new(), bytes: 0, stored_bytes: 0 }
    }

    /// Begins an upload, and waits until there is space for another.
    pub(crate) async fn put(&mut self, path: String, body: Vec<u8>) -> Result<(), Error> {
        let Uploads { archive, reads_back, .. } = *self;
        self.put_with(body, async move |body| match reads_back {
            true => archive.store.put_verified(&path, body).await,
            false => archive.store.put(&path, body).await,
        })
        .await
    }

    /// The same with another way to store the body, which returns the object's size.
    pub(crate) async fn put_with(
        &mut self,
        mut body: Vec<u8>,
        store: impl AsyncFnOnce(&[u8]) -> Result<u64, Error> + 'a,
    ) -> Result<(), Error> {
        body.shrink_to_fit();
        self.bytes += body.len() as u64;
        self.running.push(Box::pin(async move { Ok((body.len() as u64, store(&body).await?)) }));
        let bytes_max = self.archive.limits.sort_bytes as u64 / UPLOAD_COPIES;
        self.wait(|count, bytes| count < 2 || count < TRANSFERS_MAX && bytes < bytes_max).await
    }

    /// Waits for all, and returns their stored size.
    pub(crate) async fn finish(mut self) -> Result<u64, Error> {
        self.wait(|count, _| count == 0).await.map(|()| self.stored_bytes)
    }

    async fn wait(&mut self, is_enough: impl Fn(usize, u64) -> bool) -> Result<(), Error> {
        poll_fn(|context| {
            while let Poll::Ready(Some((bytes, stored_bytes))) =
                self.running.poll_next_unpin(context)?
            {
                self.bytes -= bytes;
                self.stored_bytes += stored_bytes;
            }
            if is_enough(self.running.len(), self.bytes) {
                Poll::Ready(Ok(()))
            } else {
                Poll::Pending
            }
        })
        .await
    }
}
