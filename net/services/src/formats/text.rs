//! An input file as UTF-8 text: decompressed, decoded and validated.
//!
//! An invalid byte is never replaced. [`Text`] returns everything before it and then an error, so that the parser
//! can name the line.

use std::fmt::Display;
use std::io::{self, BufRead as _, BufReader, Read};

use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_8, UTF_16BE, UTF_16LE};
use flate2::read::MultiGzDecoder;
use forebay_dynamodb::backup::{BackupError, BackupFault};

use super::zstd::{Frames, is_zstd};

const CHUNK_BYTES: u64 = 1 << 16;

/// Files that are brought by mistake, by their first bytes.
const UNSUPPORTED: [(&[u8], &str); 4] = [
    (b"PK\x03\x04", "this is a workbook or a ZIP archive: save it as CSV, or unpack it"),
    (b"\xd0\xcf\x11\xe0", "this is a workbook: save it as CSV"),
    (b"\xe0\x01\x00\xea", "this is binary Ion: convert it to Ion's text form"),
    (b"PAR1\x15", "this is a Parquet file: convert it to CSV or JSON"),
];

/// The error for a line of the file `name` that is invalid or ambiguous.
pub fn invalid(name: &str, line: u64, message: impl Display) -> BackupError {
    BackupError::new(BackupFault::Invalid, format!("{name}, line {line}: {message}"))
}

/// An open input.
pub struct Text {
    pub(crate) name: String,
    encoding: Option<&'static Encoding>,
    /// Messages may advise the options of `forebay import`.
    pub(crate) has_options: bool,
    bytes: Box<dyn Read>,
    /// Chosen by the first chunk.
    decoder: Option<Decoder>,
    /// Whether all chunks so far were ASCII.
    is_ascii: bool,
    /// Set when no more text follows.
    end: Option<Result<(), (BackupFault, String)>>,
}

impl Text {
    /// `name` is for messages. A byte-order mark overrides `encoding`.
    pub fn new(
        name: String,
        file: Box<dyn Read>,
        encoding: Option<&'static Encoding>,
    ) -> io::Result<Text> {
        let mut file = BufReader::new(file);
        let bytes: Box<dyn Read> = match file.fill_buf()? {
            [0x1f, 0x8b, ..] => Box::new(MultiGzDecoder::new(file)),
            start if is_zstd(start) => Box::new(Frames::new(file)),
            _ => Box::new(file),
        };
        Ok(Text {
            name,
            encoding,
            has_options: true,
            bytes,
            decoder: None,
            is_ascii: true,
            end: None,
        })
    }

    /// Appends more text, and returns false at the end. `line` gives the line on which `out` ends.
    pub fn read(
        &mut self,
        out: &mut String,
        line: impl FnOnce(&str) -> u64,
    ) -> Result<bool, BackupError> {
        let before = out.len();
        while out.len() == before {
            match &self.end {
                None => self.decode_chunk(out),
                Some(Ok(())) => return Ok(false),
                Some(Err((fault, message))) => {
                    return Err(BackupError::new(
                        *fault,
                        invalid(&self.name, line(out), message).message,
                    ));
                }
            }
        }
        Ok(true)
    }

    fn decode_chunk(&mut self, out: &mut String) {
        let mut chunk = Vec::with_capacity(CHUNK_BYTES as usize);
        self.end = match self.bytes.by_ref().take(CHUNK_BYTES).read_to_end(&mut chunk) {
            Ok(bytes) => (bytes == 0).then_some(Ok(())),
            Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                Some(Err((BackupFault::Invalid, error.to_string())))
            }
            Err(error) => {
                Some(Err((BackupFault::Corrupt, format!("truncated or corrupt: {error}"))))
            }
        };
        if let Err(message) = self.decode(&chunk, out) {
            self.end = Some(Err((BackupFault::Invalid, message)));
        }
    }

    fn decode(&mut self, mut chunk: &[u8], out: &mut String) -> Result<(), String> {
        let decoder = match &mut self.decoder {
            Some(decoder) => decoder,
            none => none.insert(encoding(chunk, self.encoding)?.new_decoder()),
        };
        let encoding = decoder.encoding();
        // Any bytes are valid in a single-byte encoding, but real text in one is hardly ever valid UTF-8.
        let is_mislabelled = self.is_ascii && encoding.is_single_byte() && is_utf8(chunk);
        self.is_ascii &= chunk.is_ascii();
        if is_mislabelled {
            chunk = &chunk[..Encoding::ascii_valid_up_to(chunk)];
        }
        let bytes_max = decoder.max_utf8_buffer_length_without_replacement(chunk.len());
        out.reserve(bytes_max.expect("a chunk is small"));
        let is_last = matches!(self.end, Some(Ok(())));
        let name = encoding.name();
        match decoder.decode_to_string_without_replacement(chunk, out, is_last).0 {
            _ if is_mislabelled => Err(format!("this is UTF-8, not {name}: omit --encoding")),
            DecoderResult::InputEmpty => Ok(()),
            _ if !self.has_options => {
                Err(format!("this is not valid {name}: save the file as UTF-8"))
            }
            _ => Err(format!(
                "this is not valid {name}: save the file as UTF-8, or name its encoding; Excel in western \
                 countries needs --encoding windows-1252"
            )),
        }
    }
}

/// The encoding of a file that begins with `start`.
fn encoding(start: &[u8], named: Option<&'static Encoding>) -> Result<&'static Encoding, String> {
    if let Some((_, advice)) = UNSUPPORTED.iter().find(|(magic, _)| start.starts_with(magic)) {
        return Err((*advice).to_owned());
    }
    // In UTF-16, every other byte of ASCII text is zero.
    let has_zeros = |first: usize| {
        let bytes = start.iter().take(16).skip(first).step_by(2);
        bytes.filter(|byte| **byte == 0).count() * 3 > start.len().min(16)
    };
    let guessed = [(1, UTF_16LE), (0, UTF_16BE)].into_iter().find(|(first, _)| has_zeros(*first));
    let marked = Encoding::for_bom(start).map(|(encoding, _)| encoding);
    Ok(marked.or(named).or(guessed.map(|(_, encoding)| encoding)).unwrap_or(UTF_8))
}

/// Whether a chunk is UTF-8 and more than ASCII. Its last character may be incomplete.
fn is_utf8(chunk: &[u8]) -> bool {
    match std::str::from_utf8(chunk) {
        Ok(text) => !text.is_ascii(),
        Err(error) => error.error_len().is_none() && !chunk[..error.valid_up_to()].is_ascii(),
    }
}

/// Counts lines that end with LF, CR LF or CR.
#[derive(Clone, Copy, Debug)]
pub struct Lines {
    pub current: u64,
    pub is_after_cr: bool,
}

impl Lines {
    pub const FIRST: Lines = Lines { current: 1, is_after_cr: false };

    pub fn count(&mut self, byte: u8) {
        self.current += u64::from(byte == b'\r' || byte == b'\n' && !self.is_after_cr);
        self.is_after_cr = byte == b'\r';
    }

    pub fn after(mut self, text: &str) -> Lines {
        text.bytes().for_each(|byte| self.count(byte));
        self
    }
}
