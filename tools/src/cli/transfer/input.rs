//! A file that an import reads.

use std::cell::Cell;
use std::fmt::Display;
use std::fs::File;
use std::io::{self, Read};
use std::path::PathBuf;
use std::rc::Rc;

use encoding_rs::Encoding;
use forebay_server::exit::{Failure, of_file};
use forebay_services::formats::text::{Text, invalid};

/// A regular file, which can be read several times.
#[derive(Debug)]
pub(crate) struct Input {
    pub(crate) path: PathBuf,
    /// For messages.
    pub(crate) name: String,
    /// A byte-order mark overrides it.
    pub(crate) encoding: Option<&'static Encoding>,
    read_bytes: Rc<Cell<u64>>,
}

impl Input {
    pub(crate) fn new(path: PathBuf) -> Input {
        Input { name: path.display().to_string(), path, encoding: None, read_bytes: Rc::default() }
    }

    pub(crate) fn open(&self) -> Result<Text, Failure> {
        let file = File::open(&self.path).map_err(of_file(&self.path))?;
        self.read_bytes.set(0);
        let file = Box::new(Counted { file, bytes: Rc::clone(&self.read_bytes) });
        Text::new(self.name.clone(), file, self.encoding).map_err(of_file(&self.path))
    }

    /// Bytes of the file that were read since it was last opened.
    pub(crate) fn read_bytes(&self) -> u64 {
        self.read_bytes.get()
    }

    /// The failure for a line that is invalid or ambiguous.
    pub(crate) fn invalid(&self, line: u64, message: impl Display) -> Failure {
        invalid(&self.name, line, message).into()
    }
}

struct Counted {
    file: File,
    bytes: Rc<Cell<u64>>,
}

impl Read for Counted {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let bytes = self.file.read(buffer)?;
        self.bytes.set(self.bytes.get() + bytes as u64);
        Ok(bytes)
    }
}
