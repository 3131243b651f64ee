//! Delays GetShardIterator or GetRecords until the stream has the earlier writes to its table.
//!
//! `dev` waits only for the partition of the shard that is read. If that partition's route is not cached, it waits for
//! all of them, which fills the cache. A request with the header [`AWAIT_STREAM`] always waits for all.

use forebay_core::changes::Consumer;
use forebay_core::routing::Separator;

use super::needs::{Asked, Asker};
use super::page_request::PageRequest;
use super::{Context, Next, Operation};
use crate::call::Options;
use crate::error::{Error, Exception, Result};
use crate::http::{AWAIT_STREAM, Request};
use crate::native::NativeReply;

#[derive(Debug)]
struct Barrier {
    read: Box<dyn Operation>,
    /// Where the awaited partition begins. None once all have delivered their writes.
    hash_first: Option<u64>,
    /// Otherwise a stream that cannot catch up is read as it is.
    is_required: bool,
    /// The awaited partition is the shard's own, so no other follows.
    is_own_partition: bool,
}

/// Adds the barrier, if the request reads a stream and it or the router wants one.
pub(crate) fn await_stream(
    read: Box<dyn Operation>,
    request: &Request,
    options: Options,
) -> Box<dyn Operation> {
    if read.stream_group().is_none() {
        return read;
    }
    let is_required = request.has_header(AWAIT_STREAM);
    match is_required || options.consistent_indexes {
        true => {
            Box::new(Barrier { read, hash_first: Some(0), is_required, is_own_partition: false })
        }
        false => read,
    }
}

impl Barrier {
    fn wait(&mut self, context: &Context, hash_first: u64, resume: Option<&[u8]>) -> Next {
        // The read reports a missing table in its own words.
        let Some(table) = context.tables.first() else { return self.pass() };
        self.hash_first = Some(hash_first);
        let request = PageRequest::barrier(table.id.0, Consumer::Stream, resume);
        Next::send(request.scan(hash_first, u64::MAX))
    }

    fn pass(&mut self) -> Next {
        self.hash_first = None;
        Next::Resolve
    }
}

impl Operation for Barrier {
    fn ask(&self, asker: &Asker<'_>) -> Asked {
        self.read.ask(asker)
    }

    fn table_names(&self) -> &[String] {
        if self.hash_first.is_some() { self.resources() } else { self.read.table_names() }
    }

    fn resources(&self) -> &[String] {
        self.read.resources()
    }

    fn lookup_failed(&mut self, index: usize, error: Error) -> Result<()> {
        match self.hash_first {
            None => self.read.lookup_failed(index, error),
            Some(_) if self.is_required && error.exception != Exception::ResourceNotFound => {
                Err(error)
            }
            Some(_) => Ok(()),
        }
    }

    fn start(&mut self, context: &Context) -> Result<Next> {
        if self.hash_first.is_none() {
            return self.read.start(context);
        }
        Ok(match context.tables.first().zip(self.read.stream_group()) {
            Some((table, group)) if !self.is_required => {
                Next::FindPartition { table: table.id.0, group }
            }
            _ => self.wait(context, 0, None),
        })
    }

    fn partition_found(&mut self, context: &Context, first: Option<Separator>) -> Next {
        self.is_own_partition = first.is_some();
        let Some(first) = first else { return self.wait(context, 0, None) };
        self.wait(context, first.hash(), first.key_before().map(|key| key.as_bytes()))
    }

    fn reply(&mut self, context: &Context, index: usize, reply: &NativeReply) -> Result<Next> {
        let Some(hash_first) = self.hash_first else {
            return self.read.reply(context, index, reply);
        };
        let (page, _) = match reply.read_page(String::new) {
            // After a stale lookup, the call starts again.
            Err(error) if !self.is_required && error.exception != Exception::ResourceNotFound => {
                return Ok(self.pass());
            }
            page => page?,
        };
        let resume = page.resume.as_ref().map(|key| key.get());
        Ok(match page.next_hash.as_ref().map(|hash| hash.to_native()) {
            _ if self.is_own_partition => self.pass(),
            None if resume.is_none() => self.pass(),
            next_hash => self.wait(context, next_hash.unwrap_or(hash_first), resume),
        })
    }
}
