//! Keeps the encoded items of an import from its check until they are stored, so that no item is converted twice.
//!
//! The items are collected in a block of memory. Full blocks move to a temporary file without a name, so a small
//! import needs no file. A block is a sequence of items, each after its length in 4 bytes.

use std::cell::RefCell;
use std::io;

use forebay_archive::Scratch;
use forebay_core::item::ItemRef;
use forebay_server::exit::{Exit, Failure};
use forebay_services::host;

const BLOCK_BYTES: usize = 16 << 20;

/// Valid items, in the order of their source.
pub(super) struct Spool {
    items: u64,
    block_bytes: usize,
    last_block: Vec<u8>,
    file: Option<RefCell<Box<dyn Scratch>>>,
    /// The length and the checksum of each block in the file.
    blocks: Vec<(usize, u32)>,
}

impl Spool {
    pub(super) fn new() -> Spool {
        let (last_block, blocks) = Default::default();
        Spool { items: 0, block_bytes: BLOCK_BYTES, last_block, file: None, blocks }
    }

    pub(super) fn items(&self) -> u64 {
        self.items
    }

    pub(super) fn push(&mut self, item: ItemRef<'_>) -> Result<(), Failure> {
        if self.last_block.len() + size_of::<u32>() + item.bytes().len() > self.block_bytes {
            self.spill().map_err(unwritable)?;
        }
        self.last_block.extend_from_slice(&(item.bytes().len() as u32).to_le_bytes());
        self.last_block.extend_from_slice(item.bytes());
        self.items += 1;
        Ok(())
    }

    fn spill(&mut self) -> io::Result<()> {
        let file = match &mut self.file {
            Some(file) => file,
            None => self.file.insert(RefCell::new(host::runtime().scratch()?)),
        };
        file.get_mut().write_all(&self.last_block)?;
        self.blocks.push((self.last_block.len(), crc32fast::hash(&self.last_block)));
        self.last_block.clear();
        Ok(())
    }

    /// Passes each item with its number, from 1. No item may be pushed afterwards.
    pub(super) fn read(
        &self,
        visit: &mut dyn FnMut(u64, ItemRef<'_>) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let mut number = 0;
        let mut visit_block = |mut block: &[u8]| {
            while let Some((length, rest)) = block.split_first_chunk() {
                let (item, rest) = rest.split_at(u32::from_le_bytes(*length) as usize);
                (number, block) = (number + 1, rest);
                visit(number, ItemRef::trusted(item))?;
            }
            Ok(())
        };
        if let Some(file) = &self.file {
            let (mut file, mut block) = (file.borrow_mut(), Vec::new());
            file.rewind().map_err(unreadable)?;
            for &(bytes, checksum) in &self.blocks {
                block.resize(bytes, 0);
                file.read_exact(&mut block).map_err(unreadable)?;
                if crc32fast::hash(&block) != checksum {
                    return Err(unreadable(io::Error::other("its checksum differs")));
                }
                visit_block(&block)?;
            }
        }
        visit_block(&self.last_block)
    }
}

fn unwritable(error: io::Error) -> Failure {
    let (exit, advice) = match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => (
            Exit::DiskFull,
            "; it needs about the size of the uncompressed input, so free some space, or set TMPDIR to another drive",
        ),
        _ => (Exit::Other, ""),
    };
    let file = "the temporary file of checked items in $TMPDIR or /var/tmp";
    Failure::new(exit, format!("cannot write {file}: {error}{advice}"))
}

fn unreadable(error: io::Error) -> Failure {
    Failure::new(Exit::Other, format!("cannot read the temporary file of checked items: {error}"))
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::io::SeekFrom;

    use forebay_core::item::Item;

    use super::*;

    fn item(number: u64) -> Item {
        Item::new().with("id", number).with("text", "x".repeat(number as usize * 7))
    }

    /// Pushes 50 items, of which the last ones are larger than a block.
    fn filled(file: Option<Box<dyn Scratch>>) -> Result<Spool, Failure> {
        let mut spool = Spool { block_bytes: 300, file: file.map(RefCell::new), ..Spool::new() };
        (1..=50).try_for_each(|it| spool.push(ItemRef::trusted(&item(it).to_bytes().unwrap())))?;
        Ok(spool)
    }

    fn read(spool: &Spool) -> Result<Vec<(u64, Item)>, String> {
        let mut items = Vec::new();
        let read = spool.read(&mut |number, item| {
            items.push((number, item.into()));
            Ok(())
        });
        read.map(|()| items).map_err(|failure| failure.message)
    }

    #[test]
    fn items_return_from_the_file_in_order_unless_it_is_corrupt() {
        let spool = filled(None).unwrap();
        assert!(spool.blocks.len() > 20);
        assert_eq!(read(&spool), Ok(Vec::from_iter((1..=50).map(|it| (it, item(it))))));
        let mut file = spool.file.as_ref().unwrap().borrow_mut();
        file.seek(SeekFrom::End(-1)).and_then(|_| file.write_all(b"y")).unwrap();
        drop(file);
        assert!(read(&spool).unwrap_err().ends_with("its checksum differs"));
    }

    #[test]
    fn a_full_disk_is_reported_with_its_exit_code_and_a_remedy() {
        let full = File::options().write(true).open("/dev/full").unwrap();
        let failure = filled(Some(Box::new(full))).err().unwrap();
        assert_eq!(failure.exit, Exit::DiskFull);
        assert!(failure.message.ends_with("set TMPDIR to another drive"), "{}", failure.message);
    }
}
