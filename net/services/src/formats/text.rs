//! An input file as UTF-8 text: decompressed, decoded and validated.
//!
//! An invalid byte is never replaced. [`Text`] returns everything before it and then an error, so that the parser
//! can name the line.

use std::fmt::Display;
use std::io::{self, BufRead as _, BufReader, Read};

use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_8};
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
    /// Messages may advise the options of `forebay import`.
    pub(crate) has_options: bool,
    bytes: Box<dyn Read>,
    decoder: Decoder,
    is_at_start: bool,
    /// Set when no more text follows.
    end: Option<Result<(), (BackupFault, String)>>,
}

impl Text {
    /// `name` is for messages. A byte-order mark decides the encoding, else `encoding`, else it is UTF-8.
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
        let decoder = encoding.unwrap_or(UTF_8).new_decoder();
        Ok(Text { name, has_options: true, bytes, decoder, is_at_start: true, end: None })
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

    fn decode(&mut self, chunk: &[u8], out: &mut String) -> Result<(), String> {
        if std::mem::take(&mut self.is_at_start)
            && let Some((_, advice)) = UNSUPPORTED.iter().find(|it| chunk.starts_with(it.0))
        {
            return Err((*advice).to_owned());
        }
        let bytes_max = self.decoder.max_utf8_buffer_length_without_replacement(chunk.len());
        out.reserve(bytes_max.expect("a chunk is small"));
        let is_last = matches!(self.end, Some(Ok(())));
        let (result, _) = self.decoder.decode_to_string_without_replacement(chunk, out, is_last);
        let name = self.decoder.encoding().name();
        match result {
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
        let (bytes, mut counted) = (text.as_bytes(), 0);
        for at in memchr::memchr2_iter(b'\r', b'\n', bytes) {
            self.is_after_cr &= at == counted;
            self.count(bytes[at]);
            counted = at + 1;
        }
        self.is_after_cr &= counted == bytes.len();
        self
    }
}
