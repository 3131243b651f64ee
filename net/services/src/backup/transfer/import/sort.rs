//! The computing thread of an import's task: parses its input, and sends the items in sorted runs.

use std::io::{self, Cursor, Read};

use forebay_archive::{Batch, RunSorter};
use forebay_dynamodb::backup::{BackupError, BackupFault};
use forebay_dynamodb::transfer::Outcome;
use tokio::sync::mpsc::{Receiver, Sender};

use super::parse::Parser;
use crate::backup::Result;
use crate::backup::transfer::pipe::abandoned;
use crate::formats::text::Text;
use crate::host;
use crate::runtime::client::Rows;

pub(super) enum Input {
    /// An object's key, and its bytes in pieces.
    Object(String, Receiver<Vec<u8>>),
    /// Items that another task has parsed.
    Items(Batch),
}

/// The size of a batch of sorted items. A download has twice as much.
pub(super) fn piece_bytes() -> usize {
    host::limits().sort_bytes / 16
}

/// Returns what it has parsed.
pub(super) fn sort(
    mut parser: Parser,
    mut inputs: Receiver<Input>,
    output: Sender<Rows>,
) -> Result<Outcome> {
    let mut sorter = RunSorter::new(host::runtime(), host::limits().sort_bytes, u64::MAX);
    let mut add = |key: &[u8], item: &[u8]| {
        sorter.push(key, item);
        if sorter.is_full() { send_run(&mut sorter, &output) } else { Ok(()) }
    };
    while let Some(input) = inputs.blocking_recv() {
        match input {
            Input::Items(batch) => batch.iter().try_for_each(|(key, item)| add(key, item))?,
            Input::Object(key, pieces) => {
                let bytes = Pieces { pieces, current: Cursor::default(), output: output.clone() };
                parser.read(Text::new(key, Box::new(bytes), None).map_err(abandoned)?, &mut add)?;
            }
        }
    }
    send_run(&mut sorter, &output).map(|()| parser.outcome)
}

fn send_run(sorter: &mut RunSorter, output: &Sender<Rows>) -> Result<()> {
    let of_scratch = |error| {
        BackupError::new(BackupFault::Unavailable, format!("cannot use a temporary file: {error}"))
    };
    let mut run = sorter.take().map_err(of_scratch)?;
    while run.next_order().is_some() {
        output
            .blocking_send(run.next_batch(usize::MAX, piece_bytes()).map_err(of_scratch)?)
            .map_err(abandoned)?;
    }
    Ok(())
}

struct Pieces {
    pieces: Receiver<Vec<u8>>,
    current: Cursor<Vec<u8>>,
    /// It closes when the task is abandoned. A compressed piece may take long to parse.
    output: Sender<Rows>,
}

impl Read for Pieces {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.output.is_closed() {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        if self.current.position() == self.current.get_ref().len() as u64 {
            self.current = Cursor::new(self.pieces.blocking_recv().unwrap_or_default());
        }
        self.current.read(buffer)
    }
}
