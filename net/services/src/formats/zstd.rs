//! Reads a zstd file. `ruzstd` decodes one frame at a time, and leaves the comparison of its checksum to the caller.

use std::error::Error as _;
use std::io::{self, BufRead, Read};
use std::iter::successors;

use forebay_core::size::ByteSize;
use ruzstd::decoding::errors::{FrameDecoderError, ReadFrameHeaderError};
use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder};

/// Whether a file begins with a frame, or with a skippable one as `pzstd` writes.
pub(super) fn is_zstd(start: &[u8]) -> bool {
    matches!(start, [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..])
}

/// The decoder's own messages name its internal types.
fn explain(error: FrameDecoderError) -> io::Error {
    let unsupported = |words: String| io::Error::new(io::ErrorKind::Unsupported, words);
    match error {
        FrameDecoderError::WindowSizeTooBig { requested, max } => unsupported(format!(
            "the zstd window of {} exceeds {}: compress the file without --long",
            ByteSize(requested),
            ByteSize(max)
        )),
        FrameDecoderError::DictNotProvided { .. } => unsupported(
            "zstd dictionaries are not supported: compress the file without -D".to_owned(),
        ),
        FrameDecoderError::ReadFrameHeaderError(ReadFrameHeaderError::BadMagicNumber(_)) => {
            io::Error::other("other data follows the last zstd frame")
        }
        _ => {
            let mut causes = successors(error.source(), |&it| it.source());
            match causes.find_map(|it| it.downcast_ref::<io::Error>()) {
                Some(it) if it.kind() != io::ErrorKind::UnexpectedEof => {
                    io::Error::other(it.to_string())
                }
                Some(_) => io::Error::other("the file ends within a zstd frame"),
                None => io::Error::other("a zstd frame cannot be decoded"),
            }
        }
    }
}

pub(super) struct Frames<R> {
    file: R,
    decoder: FrameDecoder,
}

impl<R: BufRead> Frames<R> {
    pub(super) fn new(file: R) -> Frames<R> {
        Frames { file, decoder: FrameDecoder::new() }
    }

    /// False at the end of the file.
    fn next_frame(&mut self) -> io::Result<bool> {
        let stored = self.decoder.get_checksum_from_data();
        if stored.is_some() && stored != self.decoder.get_calculated_checksum() {
            return Err(io::Error::other("a zstd frame's checksum differs"));
        }
        while !self.file.fill_buf()?.is_empty() {
            match self.decoder.reset(&mut self.file) {
                Err(FrameDecoderError::ReadFrameHeaderError(ReadFrameHeaderError::SkipFrame {
                    length,
                    ..
                })) => {
                    let mut skipped = self.file.by_ref().take(length.into());
                    if io::copy(&mut skipped, &mut io::sink())? < u64::from(length) {
                        return Err(io::ErrorKind::UnexpectedEof.into());
                    }
                }
                begun => return begun.map(|()| true).map_err(explain),
            }
        }
        Ok(false)
    }
}

impl<R: BufRead> Read for Frames<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.decoder.can_collect() == 0 {
            if self.decoder.is_finished() && !self.next_frame()? {
                return Ok(0);
            }
            let one = BlockDecodingStrategy::UptoBlocks(1);
            self.decoder.decode_blocks(&mut self.file, one).map_err(explain)?;
        }
        self.decoder.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use ruzstd::encoding::{CompressionLevel, compress_to_vec};

    use super::*;

    #[test]
    fn errors_name_their_cause() {
        let frame = compress_to_vec(&b"some text"[..], CompressionLevel::Fastest);
        for (file, words) in [
            (&frame[..frame.len() - 6], "ends within"),
            (&[&frame[..], b"more text"].concat(), "other data"),
            (b"\x28\xb5\x2f\xfd\0\xa0", "1 GiB exceeds 128 MiB"),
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
        let frame = compress_to_vec(text.as_bytes(), CompressionLevel::Fastest);
        let mut file = [&b"\x50\x2a\x4d\x18\x01\0\0\0x"[..], &frame, &frame].concat();
        assert!(is_zstd(&file) && read(&file) == Some(text.repeat(2)));
        assert!((1..frame.len()).step_by(7).all(|end| read(&frame[..end]).is_none()));
        *file.last_mut().unwrap() ^= 1;
        assert!(read(&file).is_none());
    }
}
