//! Packed items and their dictionaries. Input: a dictionary and a key, each after its length in 2 bytes, and a packed
//! entry. The entry's bytes are then also packed as an item.

use std::sync::Arc;

use forebay_core::digest::Digest;
use forebay_storage::testing::order;
use forebay_storage::tree::pack::{Dictionaries, Dictionary, Packed, Packer, Sample};

fn part<'a>(data: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (length, rest) = data.split_first_chunk()?;
    *data = rest;
    data.split_off(..usize::from(u16::from_le_bytes(*length)))
}

fn pack(dictionary: &Arc<Dictionary>, key: &[u8], item: &[u8]) -> Option<Vec<u8>> {
    let mut packer = Packer::default();
    packer.set_dictionary(Some(dictionary.clone()));
    packer.pack(key, item, Digest::of(key, item).0).map(<[u8]>::to_vec)
}

/// An entry gives an item of its stored length and digest, or nothing. What is packed comes back.
pub fn run(mut data: &[u8]) {
    let (Some(dictionary), Some(key)) = (part(&mut data), part(&mut data)) else { return };
    let dictionary = Arc::new(Dictionary::new(0, dictionary.to_vec()));
    let (all, mut item) = (Dictionaries::from_iter([dictionary.clone()]), Vec::new());
    match Packed::parse(data).filter(|packed| all.unpack(key, *packed, &mut item).is_ok()) {
        Some(packed) => {
            assert_eq!(item.len(), packed.item_bytes());
            assert_eq!(Digest::of(key, &item).to_bytes(), data[..16]);
        }
        None => assert!(item.is_empty()),
    }
    let plain = data.repeat(2);
    if let Some(entry) = pack(&dictionary, key, &plain) {
        let (packed, mut item) = (Packed::parse(&entry).expect("it was packed"), Vec::new());
        assert!(all.unpack(key, packed, &mut item).is_ok() && item == plain);
    }
}

/// Orders with a trained dictionary, and with one that has no tables.
pub fn seeds() -> Vec<Vec<u8>> {
    let row = |number: u64| {
        let mut item = Vec::new();
        order(number).with("pk", "customer").with("sk", "order").encode(&mut item);
        ([&(!number).to_be_bytes()[..], b"\0\x08customerorder"].concat(), item)
    };
    let mut sample = Sample::new(usize::MAX);
    (0..12).map(row).for_each(|(key, item)| sample.add(&key, &item));
    let seed = |dictionary: Vec<u8>| {
        let ((key, item), dictionary) = (row(99), Arc::new(Dictionary::new(0, dictionary)));
        let part = |bytes: &[u8]| [&(bytes.len() as u16).to_le_bytes(), bytes].concat();
        let entry = pack(&dictionary, &key, &item).expect("an order shrinks");
        [part(dictionary.bytes()), part(&key), entry].concat()
    };
    vec![seed(sample.train(None).expect("orders share strings")), seed(row(0).1)]
}
