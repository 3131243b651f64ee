//! Dictionaries, and the decoding of packed items.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use forebay_core::digest::Digest;
use zstd::zstd_safe::{DCtx, DDict};

use super::{HEAD_BYTES, ITEM_BYTES_MAX, MAGIC, Packed, Stored, cuts, size_field};

/// A packed item's dictionary is lost, or its bytes do not give the item that its entry describes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Undecodable;

/// An immutable zstd dictionary.
pub struct Dictionary {
    number: u16,
    bytes: Vec<u8>,
    tables: Option<DDict<'static>>,
}

impl Dictionary {
    /// The dictionary is [lost](Dictionary::is_lost) if `bytes` are empty or malformed.
    #[must_use]
    pub fn new(number: u16, bytes: Vec<u8>) -> Dictionary {
        let tables = if bytes.is_empty() { None } else { DDict::try_create(&bytes) };
        Dictionary { number, bytes, tables }
    }

    /// What packed entries call it.
    #[must_use]
    pub fn number(&self) -> u16 {
        self.number
    }

    /// In zstd's format.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Whether its items cannot be decoded.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.tables.is_none()
    }
}

impl fmt::Debug for Dictionary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "dictionary {} of {} bytes", self.number, self.bytes.len())
    }
}

/// The memory for decoding. It is allocated for the first item.
#[derive(Default)]
pub(super) struct Decoder {
    context: Option<DCtx<'static>>,
    frame: Vec<u8>,
}

impl Decoder {
    /// Fills `item`, which has the plain item's length.
    pub(super) fn decode(
        &mut self,
        dictionary: &Dictionary,
        key: &[u8],
        packed: Packed<'_>,
        item: &mut [u8],
    ) -> Option<()> {
        let cuts = cuts(key, packed.offsets(), item.len())?;
        self.frame.clear();
        self.frame.extend_from_slice(&MAGIC);
        self.frame.extend_from_slice(&packed.body[HEAD_BYTES..]);
        // The rest is decoded to the item's end. The parts before each value then move to their places.
        let mut shift = cuts[0].1.len() + cuts[1].1.len();
        let (context, rest) = (self.context.get_or_insert_with(DCtx::create), &mut item[shift..]);
        let decoded =
            context.decompress_using_ddict(rest, &self.frame, dictionary.tables.as_ref()?);
        decoded.ok().filter(|bytes| *bytes == rest.len())?;
        let mut at = 0;
        for (place, value) in cuts {
            item.copy_within(at + shift..place.start + shift, at);
            (at, shift) = (place.end, shift - value.len());
            item[place].copy_from_slice(value);
        }
        let is_intact = Digest::of(key, item).0 == packed.digest();
        (is_intact && usize::from(size_field(item)) == packed.size_bytes()).then_some(())
    }
}

/// Dictionaries by their numbers, and a decoder for their items.
#[derive(Default)]
pub struct Dictionaries {
    pub(crate) by_number: BTreeMap<u16, Arc<Dictionary>>,
    /// In cells, because readers have only shared access.
    decoder: RefCell<Decoder>,
    decoded: Cell<u64>,
}

impl FromIterator<Arc<Dictionary>> for Dictionaries {
    fn from_iter<T: IntoIterator<Item = Arc<Dictionary>>>(all: T) -> Dictionaries {
        let by_number = all.into_iter().map(|it| (it.number, it)).collect();
        Dictionaries { by_number, ..Dictionaries::default() }
    }
}

impl Dictionaries {
    /// Appends the plain item to `out`.
    ///
    /// # Errors
    /// `out` is then unchanged.
    pub fn unpack(
        &self,
        key: &[u8],
        packed: Packed<'_>,
        out: &mut Vec<u8>,
    ) -> Result<(), Undecodable> {
        let dictionary = self.by_number.get(&packed.dictionary());
        let dictionary =
            dictionary.filter(|_| packed.item_bytes() <= ITEM_BYTES_MAX).ok_or(Undecodable)?;
        self.decoded.update(|count| count + 1);
        let start = out.len();
        out.resize(start + packed.item_bytes(), 0);
        let decoded = self.decoder.borrow_mut().decode(dictionary, key, packed, &mut out[start..]);
        decoded.ok_or(Undecodable).inspect_err(|_| out.truncate(start))
    }

    /// The plain item: in place, or decoded into `buffer`.
    ///
    /// # Errors
    /// See [`Undecodable`].
    #[inline]
    pub fn plain<'a>(
        &self,
        key: &[u8],
        stored: Stored<'a>,
        buffer: &'a mut Vec<u8>,
    ) -> Result<&'a [u8], Undecodable> {
        match stored {
            Stored::Plain(item) => Ok(item),
            Stored::Packed(packed) => {
                buffer.clear();
                self.unpack(key, packed, buffer).map(|()| &buffer[..])
            }
        }
    }

    /// Whether there is no dictionary.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.by_number.is_empty()
    }

    /// How many items were decoded.
    #[must_use]
    pub fn decoded(&self) -> u64 {
        self.decoded.get()
    }
}
