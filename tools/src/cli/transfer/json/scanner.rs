//! Buffers a stream of JSON, finds the ends of its values, and counts its lines.

use forebay_server::exit::Failure;
use forebay_services::formats::text::{Lines, Text};

use super::super::RECORD_BYTES_MAX;
use super::super::input::Input;

pub(super) struct Scanner {
    text: Text,
    buffer: String,
    /// The consumed bytes of the buffer.
    consumed: usize,
    lines: Lines,
}

impl Scanner {
    pub(super) fn open(input: &Input) -> Result<Scanner, Failure> {
        Ok(Scanner { text: input.open()?, buffer: String::new(), consumed: 0, lines: Lines::FIRST })
    }

    pub(super) fn line(&self) -> u64 {
        self.lines.current
    }

    pub(super) fn lines(&self) -> Lines {
        self.lines
    }

    /// Skips white space, and returns the next byte without consuming it.
    pub(super) fn peek(&mut self) -> Result<Option<u8>, Failure> {
        // Concatenated files have byte-order marks in the middle; DOS ended files with Ctrl-Z.
        let is_blank = |c: char| c.is_whitespace() || c == '\u{feff}' || c == '\x1a';
        loop {
            self.consume(self.rest().len() - self.rest().trim_start_matches(is_blank).len());
            match self.rest().bytes().next() {
                None if self.fill()? => {}
                next => return Ok(next),
            }
        }
    }

    /// Consumes the next byte if it is this one.
    pub(super) fn accept(&mut self, byte: u8) -> Result<bool, Failure> {
        let is_next = self.peek()? == Some(byte);
        self.consume(usize::from(is_next));
        Ok(is_next)
    }

    /// Buffers the next value, and returns its length; None if it is too long to be an item. Only brackets and quotes
    /// are examined, so the text may be invalid or incomplete.
    pub(super) fn buffer_value(&mut self) -> Result<Option<usize>, Failure> {
        self.peek()?;
        let (mut length, mut depth) = (0, 0usize);
        let (mut is_in_string, mut is_escaped) = (false, false);
        'value: loop {
            for &byte in &self.rest().as_bytes()[length..] {
                if depth == 0 && !is_in_string && b",:]}\r\n".contains(&byte) {
                    break 'value;
                }
                length += 1;
                match (is_in_string, byte) {
                    (true, b'\r' | b'\n') => break 'value,
                    (true, _) if is_escaped => is_escaped = false,
                    (true, b'\\') => is_escaped = true,
                    (_, b'"') => is_in_string = !is_in_string,
                    (false, b'{' | b'[') => depth += 1,
                    (false, b'}' | b']') if depth == 1 => break 'value,
                    (false, b'}' | b']') => depth -= 1,
                    _ => {}
                }
            }
            if length > RECORD_BYTES_MAX {
                return Ok(None);
            }
            if !self.fill()? {
                break;
            }
        }
        Ok(Some(length))
    }

    pub(super) fn consume(&mut self, bytes: usize) {
        self.lines = self.lines.after(&self.rest()[..bytes]);
        self.consumed += bytes;
    }

    /// The buffered text that is not consumed.
    pub(super) fn rest(&self) -> &str {
        &self.buffer[self.consumed..]
    }

    fn fill(&mut self) -> Result<bool, Failure> {
        self.buffer.drain(..std::mem::take(&mut self.consumed));
        Ok(self.text.read(&mut self.buffer, |rest| self.lines.after(rest).current)?)
    }
}
