//! Delays GetShardIterator or GetRecords until the stream has all earlier writes to its table.

use forebay_core::changes::Consumer;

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
}

/// Adds the barrier, if the request reads a stream and it or the router wants one.
pub(crate) fn await_stream(
    read: Box<dyn Operation>,
    request: &Request,
    options: Options,
) -> Box<dyn Operation> {
    if !request.target.ends_with(".GetShardIterator") && !request.target.ends_with(".GetRecords") {
        return read;
    }
    let is_required = request.has_header(AWAIT_STREAM);
    match is_required || options.consistent_indexes {
        true => Box::new(Barrier { read, hash_first: Some(0), is_required }),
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
    fn table_names(&self) -> &[String] {
        if self.hash_first.is_some() { self.resources() } else { self.read.table_names() }
    }

    fn resources(&self) -> &[String] {
        self.read.resources()
    }

    fn lookup_failed(&mut self, index: usize, error: Error) -> Result<()> {
        match self.hash_first {
            None => self.read.lookup_failed(index, error),
            Some(_) if self.is_required => Err(error),
            Some(_) => Ok(()),
        }
    }

    fn start(&mut self, context: &Context) -> Result<Next> {
        match self.hash_first {
            Some(_) => Ok(self.wait(context, 0, None)),
            None => self.read.start(context),
        }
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
            None if resume.is_none() => self.pass(),
            next_hash => self.wait(context, next_hash.unwrap_or(hash_first), resume),
        })
    }
}
