//! Reads a zstd file, and explains the decoder's errors.

use std::io::{self, BufRead, Read};

use zstd::stream::raw::{InBuffer, OutBuffer};
use zstd::zstd_safe::zstd_sys::ZSTD_ErrorCode as Code;
use zstd::zstd_safe::{DCtx, ErrorCode, is_error_kind};

/// Whether a file begins with a frame, or with a skippable one as `pzstd` writes.
pub(super) fn is_zstd(start: &[u8]) -> bool {
    matches!(start, [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..])
}

fn explain(code: ErrorCode) -> io::Error {
    let unsupported = |words| io::Error::new(io::ErrorKind::Unsupported, words);
    if is_error_kind(code, Code::ZSTD_error_frameParameter_windowTooLarge) {
        unsupported("the zstd window exceeds 128 MiB: compress the file without --long")
    } else if is_error_kind(code, Code::ZSTD_error_dictionary_wrong) {
        unsupported("zstd dictionaries are not supported: compress the file without -D")
    } else if is_error_kind(code, Code::ZSTD_error_prefix_unknown) {
        io::Error::other("other data follows the last zstd frame")
    } else if is_error_kind(code, Code::ZSTD_error_checksum_wrong) {
        io::Error::other("a zstd frame's checksum differs")
    } else {
        io::Error::other("a zstd frame cannot be decoded")
    }
}

/// Reads all frames of a file. The crate's own reader gives its errors only as text.
pub(super) struct Frames<R> {
    file: R,
    decoder: DCtx<'static>,
    is_within_frame: bool,
}

impl<R: BufRead> Frames<R> {
    pub(super) fn new(file: R) -> Frames<R> {
        Frames { file, decoder: DCtx::create(), is_within_frame: false }
    }
}

impl<R: BufRead> Read for Frames<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut output = OutBuffer::around(buffer);
        while output.pos() == 0 && output.capacity() > 0 {
            let mut input = InBuffer::around(self.file.fill_buf()?);
            let is_at_end = input.src.is_empty();
            if is_at_end && !self.is_within_frame {
                break;
            }
            let wanted =
                self.decoder.decompress_stream(&mut output, &mut input).map_err(explain)?;
            let taken = input.pos();
            self.file.consume(taken);
            self.is_within_frame = wanted > 0;
            if is_at_end && self.is_within_frame && output.pos() == 0 {
                return Err(io::Error::other("the file ends within a zstd frame"));
            }
        }
        Ok(output.pos())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn compress(text: &[u8]) -> Vec<u8> {
        let mut compressor = zstd::bulk::Compressor::new(1).unwrap();
        compressor.include_checksum(true).unwrap();
        compressor.compress(text).unwrap()
    }

    #[test]
    fn errors_name_their_cause() {
        let frame = compress(b"some text");
        for (file, words) in [
            (&frame[..frame.len() - 6], "ends within"),
            (&[&frame[..], b"more text"].concat(), "other data"),
            (b"\x28\xb5\x2f\xfd\0\xa0", "exceeds 128 MiB"),
            (b"\x28\xb5\x2f\xfd\x01\0\x07", "without -D"),
        ] {
            let error = io::read_to_string(Frames::new(file)).unwrap_err().to_string();
            assert!(error.contains(words), "{error}");
        }
    }

    #[test]
    fn all_frames_are_read_and_a_changed_or_missing_byte_is_an_error() {
        let read = |file: &[u8]| io::read_to_string(Frames::new(file)).ok();
        let text = "some text ".repeat(50_000);
        let frame = compress(text.as_bytes());
        let mut file = [&b"\x50\x2a\x4d\x18\x01\0\0\0x"[..], &frame, &frame].concat();
        assert!(is_zstd(&file) && read(&file) == Some(text.repeat(2)));
        assert!((1..frame.len()).step_by(7).all(|end| read(&frame[..end]).is_none()));
        *file.last_mut().unwrap() ^= 1;
        assert!(read(&file).is_none());
    }
}
