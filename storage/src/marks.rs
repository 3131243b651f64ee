//! The marks file: records the WAL's progress outside the WAL, to detect a lost end or a stale restore.
//!
//! ```text
//!   shard-N/marks    ┌──────────────── slot 0 ────────────────┬──────────────── slot 1 ───────────────┐
//!                    │ mark 6, as many blocks as it needs │ … │ mark 5                            │ … │
//!                    └────────────────────────────────────────┴───────────────────────────────────────┘
//!   log     … ═══════════════════════════════╪══════════╡
//!                                        durable_lsn    end: if this lies before it, the end was lost
//! ```
//!
//! A WAL that has lost its end, or was restored from an older backup, still looks intact. So the shard
//! periodically writes a *mark*: the WAL's `durable_lsn`, its incarnations (each recovery begins one), and the
//! identities of the files, which differ in a copied directory. A mark also holds the WAL positions that peers
//! have reported, which a peer requests when it restarts.
//!
//! Recovery uses `durable_lsn`, the last incarnation, and the reach.
//!
//! A mark states what is already true, so nothing waits for it and it is not flushed. Two slots alternate, and if one
//! is torn the other counts. Missing marks, or marks of another WAL, mean that nothing is known, and never prevent a
//! start. If the WAL's incarnation is higher than the last one in the marks, the list of incarnations restarts.
//!
//! **Reach.** The reach is a promise that nothing is written to the WAL from that position on, so recovery need
//! not search the entire ring. The writer gets a new reach only when both slots hold it durably.
//!
//! Mark *n* is in slot *n mod 2*. Integers are little-endian. A *life* is an incarnation with its first lsn,
//! and *forgotten* describes a rollback that a peer has revealed.
//!
//! | offset | bytes | field | meaning |
//! |---|---|---|---|
//! | 0 | 4 | crc | crc32 of the mark's blocks from offset 4 |
//! | 4 | 4 | magic | "FBmk" |
//! | 8 | 2 | version | 2; 1 without a reach |
//! | 10 | 2 | shard | the shard whose log it is about |
//! | 12 | 2 | blocks | length of the mark, 1 to 16 |
//! | 14 | 2 | lives | how many, 1 to 200 |
//! | 16 | 2 | peers | how many, up to 2500 |
//! | 18 | 6 | reach | in blocks of 4 KiB: no batch lies, or ever lay, from there on; 0 in version 1 |
//! | 24 | 8 | log_id | drawn when the log was created |
//! | 32 | 8 | number | of the mark, from 1; its parity is the slot's number |
//! | 40 | 8 | durable_lsn | everything below was durable when this was written |
//! | 48 | 8 | forgotten.incarnation | of a life that a peer remembers and the log has lost; 0: none |
//! | 56 | 8 | forgotten.durable_lsn | up to where that was durable |
//! | 64 | 48 | files | of log, pages and marks: inode (8), birth in nanoseconds since 1970 (8); 0: unknown |
//! | 112 | 16 each | life | incarnation (8), lsn where it began (8); oldest first |
//! | | 24 each | peer | its number (4), zero (4), incarnation (8), durable_lsn (8); by number |
//! | | | reserved | zero, to the end of the last block |
//!
//! Incarnations before the first in the list are *unknown*, which does not mean that they never existed.

use forebay_core::ids::{Lsn, ShardId};
use forebay_core::liveness::Peer;

use crate::block::BLOCK_BYTES;
use crate::tree::page::{put, u16_at, u32_at, u64_at};

const MAGIC: u32 = u32::from_le_bytes(*b"FBmk");
/// Version that this program writes, and the newest that it reads.
pub const VERSION: u16 = 2;
/// Bytes of one of the two places for a mark.
pub const SLOT_BYTES: usize = 16 * BLOCK_BYTES;
/// Length of the file.
pub const FILE_BYTES: u64 = 2 * SLOT_BYTES as u64;
/// Lives that are remembered.
pub const LIVES_MAX: usize = 200;
/// Peers that are remembered on disk, the first by number; in larger clusters the others are remembered
/// in memory only.
pub const PEERS_MAX: usize = 2500;

const REACH: usize = 18;
const LOG_ID: usize = 24;
const NUMBER: usize = 32;
const DURABLE_LSN: usize = 40;
const FORGOTTEN: usize = 48;
const FILES: usize = 64;
const LIVES: usize = 112;
const FILE_ID_BYTES: usize = 16;
const LIFE_BYTES: usize = 16;
const PEER_BYTES: usize = 24;
const _: () = assert!(LOG_ID == REACH + 6 && NUMBER == LOG_ID + 8 && DURABLE_LSN == NUMBER + 8);
const _: () = assert!(FORGOTTEN == DURABLE_LSN + 8 && FILES == FORGOTTEN + 16);
const _: () = assert!(LIVES == FILES + 3 * FILE_ID_BYTES);
const _: () = assert!(LIVES + LIVES_MAX * LIFE_BYTES + PEERS_MAX * PEER_BYTES <= SLOT_BYTES);

/// A place in a shard's past: everything below `durable_lsn` was durable in this life of its log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Seen {
    /// Of the log.
    pub incarnation: u64,
    /// How far the log was durable.
    pub durable_lsn: Lsn,
}

/// What goes on from a recovery to the next.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Life {
    /// Of the log; each recovery gives it a higher one.
    pub incarnation: u64,
    /// Where the recovery found the log's end.
    pub start: Lsn,
}

/// Which file it is. A copy is another one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FileId {
    /// Its number on its file system.
    pub inode: u64,
    /// Nanoseconds since 1970; 0 where the file system does not say.
    pub born_at: u64,
}

impl FileId {
    /// Whether `now` is another file. Numbers of files may change with a mount, births do not.
    fn differs(self, now: FileId) -> bool {
        match (self.born_at, now.born_at) {
            (0, _) | (_, 0) => self.inode != 0 && now.inode != 0 && self.inode != now.inode,
            (noted, found) => noted != found,
        }
    }
}

/// The shard's log, pages and marks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FileIds(pub [FileId; 3]);

impl FileIds {
    /// Whether any of the files is not the one that was noted.
    #[must_use]
    pub fn differ(&self, now: &FileIds) -> bool {
        self.0.iter().zip(now.0).any(|(noted, now)| noted.differs(now))
    }
}

/// Why a slot holds no mark. Never a reason not to start: the other one counts, or nothing is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MarkError {
    /// Nothing but zeros.
    #[error("never written")]
    Blank,
    /// Torn or damaged.
    #[error("stored checksum {stored:#010x}, found {found:#010x}")]
    Checksum {
        /// What it says of itself.
        stored: u32,
        /// What its bytes give.
        found: u32,
    },
    /// Written by a later program.
    #[error("format version {found}, this binary supports up to {VERSION}")]
    Newer {
        /// Its version.
        found: u16,
    },
    /// About another log.
    #[error("about log {log_id:016x} of shard {shard}")]
    Foreign {
        /// As it says.
        log_id: u64,
        /// As it says.
        shard: u16,
    },
    /// The checksum holds, but a field cannot be right.
    #[error("malformed at byte {at}")]
    Malformed {
        /// Offset of the field.
        at: usize,
    },
}

/// The contents of the marks file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Marks {
    /// The shard whose log it is about.
    pub shard: ShardId,
    /// The log's own.
    pub log_id: u64,
    /// From 1.
    pub number: u64,
    /// Everything below was durable.
    pub durable_lsn: Lsn,
    /// Nothing is written from there on; a multiple of the block.
    pub reach: Option<Lsn>,
    /// A position beyond the WAL that a peer has seen: the WAL must be abandoned.
    pub forgotten: Option<Seen>,
    /// The identities of the original files.
    pub files: FileIds,
    /// Oldest first, the present one last.
    pub lives: Vec<Life>,
    /// What was heard last of each other shard, by its number.
    pub peers: Vec<(Peer, Seen)>,
}

impl Marks {
    /// Of a log about which nothing is known.
    #[must_use]
    pub fn new(shard: ShardId, log_id: u64) -> Marks {
        Marks {
            shard,
            log_id,
            number: 0,
            durable_lsn: Lsn(0),
            reach: None,
            forgotten: None,
            files: FileIds::default(),
            lives: Vec::new(),
            peers: Vec::new(),
        }
    }

    /// The present life, or the last one.
    #[must_use]
    pub fn last_life(&self) -> Life {
        self.lives.last().copied().unwrap_or_default()
    }

    /// A recovery has found the log's end, and `named` as the highest incarnation that the log itself
    /// names. If no life here has it, others were lived that are not in the list, and it begins anew.
    pub fn begin_life(&mut self, life: Life, named: u64) {
        assert!(
            life.incarnation > named.max(self.last_life().incarnation),
            "lives follow each other"
        );
        if named > self.last_life().incarnation {
            self.lives.clear();
        }
        if self.lives.len() == LIVES_MAX {
            self.lives.remove(0);
        }
        self.lives.push(life);
        self.durable_lsn = self.durable_lsn.max(life.start);
    }

    /// Whether the log, durable up to `durable_lsn`, has lost something of what a peer has seen of it:
    /// a life that it never had, or a later position in one that it had.
    #[must_use]
    pub fn has_forgotten(&self, seen: Seen, durable_lsn: Lsn) -> bool {
        let next = self.lives.partition_point(|life| life.incarnation <= seen.incarnation);
        let never_was = next > 0 && self.lives[next - 1].incarnation != seen.incarnation;
        let end = self.lives.get(next).map_or(durable_lsn, |next| next.start);
        never_was || seen.durable_lsn > end
    }

    /// Takes note of what another shard says of itself. The newest life counts, and in it the last place.
    /// Whether that life was not known.
    pub fn remember(&mut self, peer: Peer, seen: Seen) -> bool {
        match self.peers.binary_search_by_key(&peer, |(known, _)| *known) {
            Ok(at) => {
                let known = &mut self.peers[at].1;
                let is_later =
                    (seen.incarnation, seen.durable_lsn) > (known.incarnation, known.durable_lsn);
                let is_new = seen.incarnation > known.incarnation;
                if is_later {
                    *known = seen;
                }
                is_new
            }
            Err(at) => {
                self.peers.insert(at, (peer, seen));
                true
            }
        }
    }

    /// What was heard last of another shard.
    #[must_use]
    pub fn remembered(&self, peer: Peer) -> Option<Seen> {
        let at = self.peers.binary_search_by_key(&peer, |(known, _)| *known).ok()?;
        Some(self.peers[at].1)
    }

    /// Which of the two slots it belongs to.
    #[must_use]
    pub fn slot(&self) -> u64 {
        self.number % 2
    }

    /// Writes the mark to the start of a slot's bytes; how many of them it takes, in whole blocks.
    pub fn encode(&self, slot: &mut [u8]) -> usize {
        assert_eq!(slot.len(), SLOT_BYTES);
        assert!(self.number > 0 && !self.lives.is_empty() && self.lives.len() <= LIVES_MAX);
        let peers = &self.peers[..self.peers.len().min(PEERS_MAX)];
        let end = LIVES + self.lives.len() * LIFE_BYTES + peers.len() * PEER_BYTES;
        let bytes = end.next_multiple_of(BLOCK_BYTES);
        let slot = &mut slot[..bytes];
        slot.fill(0);
        put(slot, 4, &MAGIC.to_le_bytes());
        let version = if self.reach.is_some() { VERSION } else { 1 };
        put(slot, 8, &version.to_le_bytes());
        put(slot, 10, &self.shard.0.to_le_bytes());
        put(slot, 12, &((bytes / BLOCK_BYTES) as u16).to_le_bytes());
        put(slot, 14, &(self.lives.len() as u16).to_le_bytes());
        put(slot, 16, &(peers.len() as u16).to_le_bytes());
        let reach_blocks = self.reach.map_or(0, |reach| reach.0 / BLOCK_BYTES as u64);
        put(slot, REACH, &reach_blocks.to_le_bytes()[..LOG_ID - REACH]);
        put(slot, LOG_ID, &self.log_id.to_le_bytes());
        put(slot, NUMBER, &self.number.to_le_bytes());
        put(slot, DURABLE_LSN, &self.durable_lsn.0.to_le_bytes());
        let forgotten = self.forgotten.unwrap_or_default();
        put(slot, FORGOTTEN, &forgotten.incarnation.to_le_bytes());
        put(slot, FORGOTTEN + 8, &forgotten.durable_lsn.0.to_le_bytes());
        for (at, file) in (FILES..).step_by(FILE_ID_BYTES).zip(self.files.0) {
            put(slot, at, &file.inode.to_le_bytes());
            put(slot, at + 8, &file.born_at.to_le_bytes());
        }
        let mut at = LIVES;
        for life in &self.lives {
            put(slot, at, &life.incarnation.to_le_bytes());
            put(slot, at + 8, &life.start.0.to_le_bytes());
            at += LIFE_BYTES;
        }
        for (peer, seen) in peers {
            put(slot, at, &peer.0.to_le_bytes());
            put(slot, at + 8, &seen.incarnation.to_le_bytes());
            put(slot, at + 16, &seen.durable_lsn.0.to_le_bytes());
            at += PEER_BYTES;
        }
        let crc = crc32fast::hash(&slot[4..]);
        put(slot, 0, &crc.to_le_bytes());
        bytes
    }

    /// Reads slot `number` (0 or 1) of a shard's marks.
    ///
    /// # Errors
    /// Why it holds none of this log.
    pub fn decode(
        slot: &[u8],
        number: u64,
        shard: ShardId,
        log_id: u64,
    ) -> Result<Marks, MarkError> {
        assert_eq!(slot.len(), SLOT_BYTES);
        if slot[..BLOCK_BYTES].iter().all(|&byte| byte == 0) {
            return Err(MarkError::Blank);
        }
        let bytes = usize::from(u16_at(slot, 12)).clamp(1, SLOT_BYTES / BLOCK_BYTES) * BLOCK_BYTES;
        let slot = &slot[..bytes];
        let (stored, found) = (u32_at(slot, 0), crc32fast::hash(&slot[4..]));
        if stored != found {
            return Err(MarkError::Checksum { stored, found });
        }
        let check = |sound: bool, at: usize| {
            if sound { Ok(()) } else { Err(MarkError::Malformed { at }) }
        };
        check(u32_at(slot, 4) == MAGIC, 4)?;
        let version = u16_at(slot, 8);
        if version > VERSION {
            return Err(MarkError::Newer { found: version });
        }
        check(version > 0, 8)?;
        let (found_shard, found_log) = (u16_at(slot, 10), u64_at(slot, LOG_ID));
        if (found_shard, found_log) != (shard.0, log_id) {
            return Err(MarkError::Foreign { log_id: found_log, shard: found_shard });
        }
        let (lives, peers) = (usize::from(u16_at(slot, 14)), usize::from(u16_at(slot, 16)));
        check((1..=LIVES_MAX).contains(&lives), 14)?;
        check(peers <= PEERS_MAX, 16)?;
        let peers_at = LIVES + lives * LIFE_BYTES;
        let end = peers_at + peers * PEER_BYTES;
        check(
            usize::from(u16_at(slot, 12)) * BLOCK_BYTES == end.next_multiple_of(BLOCK_BYTES),
            12,
        )?;
        // Six of the eight bytes; two are of the log's id.
        let reach_blocks = u64_at(slot, REACH) & ((1 << 48) - 1);
        check((version > 1) == (reach_blocks > 0), REACH)?;
        let seen_at =
            |at| Seen { incarnation: u64_at(slot, at), durable_lsn: Lsn(u64_at(slot, at + 8)) };
        let file_at = |at| FileId { inode: u64_at(slot, at), born_at: u64_at(slot, at + 8) };
        let forgotten = seen_at(FORGOTTEN);
        check(forgotten.incarnation > 0 || forgotten.durable_lsn == Lsn(0), FORGOTTEN)?;
        let lives: Vec<Life> = (LIVES..peers_at)
            .step_by(LIFE_BYTES)
            .map(|at| Life { incarnation: u64_at(slot, at), start: Lsn(u64_at(slot, at + 8)) })
            .collect();
        let follow = |pair: &[Life]| {
            pair[0].incarnation < pair[1].incarnation && pair[0].start <= pair[1].start
        };
        check(lives[0].incarnation > 0 && lives.windows(2).all(follow), LIVES)?;
        let zeros = (peers_at..end).step_by(PEER_BYTES).all(|at| u32_at(slot, at + 4) == 0);
        let peers: Vec<(Peer, Seen)> = (peers_at..end)
            .step_by(PEER_BYTES)
            .map(|at| (Peer(u32_at(slot, at)), seen_at(at + 8)))
            .collect();
        check(zeros && peers.windows(2).all(|pair| pair[0].0 < pair[1].0), peers_at)?;
        check(slot[end..].iter().all(|&byte| byte == 0), end)?;
        let marks = Marks {
            shard,
            log_id,
            number: u64_at(slot, NUMBER),
            durable_lsn: Lsn(u64_at(slot, DURABLE_LSN)),
            reach: (reach_blocks > 0).then_some(Lsn(reach_blocks * BLOCK_BYTES as u64)),
            forgotten: (forgotten.incarnation > 0).then_some(forgotten),
            files: FileIds([0, 1, 2].map(|file| file_at(FILES + file * FILE_ID_BYTES))),
            lives,
            peers,
        };
        check(marks.number > 0 && marks.slot() == number, NUMBER)?;
        let durable = marks.durable_lsn;
        check(durable >= marks.last_life().start && durable.0 <= u64::MAX / 2, DURABLE_LSN)?;
        Ok(marks)
    }
}

/// The newer of a file's two marks, if there is one of this log.
#[must_use]
pub fn choose(slots: [&[u8]; 2], shard: ShardId, log_id: u64) -> Option<Marks> {
    let marks = (0..)
        .zip(slots)
        .filter_map(|(number, slot)| Marks::decode(slot, number, shard, log_id).ok());
    marks.max_by_key(|marks| marks.number)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOG: u64 = 0x1122_3344_5566_7788;
    const SHARD: ShardId = ShardId(3);

    fn seen(incarnation: u64, durable_lsn: u64) -> Seen {
        Seen { incarnation, durable_lsn: Lsn(durable_lsn) }
    }

    fn life(incarnation: u64, start: u64) -> Life {
        Life { incarnation, start: Lsn(start) }
    }

    fn marks(number: u64) -> Marks {
        let file = |inode| FileId { inode, born_at: 0x0102_0304_0506_0708 };
        Marks {
            number,
            durable_lsn: Lsn(0x9000),
            reach: Some(Lsn(0x4_0506_7000)),
            files: FileIds([file(11), file(12), file(13)]),
            lives: vec![life(1, 0), life(70, 0x4000)],
            peers: vec![(Peer(0), seen(5, 0x2000)), (Peer(256), seen(9, 0x3000))],
            ..Marks::new(SHARD, LOG)
        }
    }

    fn slot_of(marks: &Marks) -> Vec<u8> {
        let mut slot = vec![0xee; SLOT_BYTES];
        marks.encode(&mut slot);
        slot
    }

    #[test]
    fn golden_bytes() {
        let slot = slot_of(&Marks { forgotten: Some(seen(0x55, 0xa000)), ..marks(6) });
        let hex: String = slot[..192].iter().map(|b| format!("{b:02x}")).collect();
        assert_eq!(
            hex,
            concat!(
                "b28678ea",
                "46426d6b",
                "0200",
                "0300",
                "0100",
                "0200",
                "0200",
                "675040000000",
                "8877665544332211",
                "0600000000000000",
                "0090000000000000",
                "5500000000000000",
                "00a0000000000000",
                "0b00000000000000",
                "0807060504030201",
                "0c00000000000000",
                "0807060504030201",
                "0d00000000000000",
                "0807060504030201",
                "0100000000000000",
                "0000000000000000",
                "4600000000000000",
                "0040000000000000",
                "0000000000000000",
                "0500000000000000",
                "0020000000000000",
                "0001000000000000",
                "0900000000000000",
                "0030000000000000",
            )
        );
        assert!(slot[192..BLOCK_BYTES].iter().all(|&b| b == 0));
    }

    #[test]
    fn marks_of_any_length_are_read_as_they_were_written() {
        for (lives, peers) in [(1, 0), (LIVES_MAX, 0), (3, 170), (LIVES_MAX, PEERS_MAX)] {
            let written = Marks {
                lives: (1..=lives as u64).map(|n| life(3 * n, 4096 * (n / 50))).collect(),
                peers: (0..peers as u32).map(|n| (Peer(n), seen(n.into(), 1))).collect(),
                ..marks(7)
            };
            let read = Marks::decode(&slot_of(&written), 1, SHARD, LOG);
            assert_eq!(read, Ok(written));
        }
    }

    #[test]
    fn the_newer_whole_one_counts_and_none_of_another_log() {
        let (five, six) = (slot_of(&marks(5)), slot_of(&marks(6)));
        let number = |slots| choose(slots, SHARD, LOG).map(|marks| marks.number);
        assert_eq!(number([&six, &five]), Some(6));
        let mut torn = six.clone();
        torn[100] ^= 1;
        assert_eq!(number([&torn, &five]), Some(5));
        let blank = vec![0; SLOT_BYTES];
        assert_eq!(number([&blank, &five]), Some(5));
        assert_eq!(number([&blank, &blank]), None);
        assert_eq!(number([&five, &six]), None, "in each other's place");
        assert_eq!(choose([&six, &five], SHARD, LOG + 1), None);
        assert_eq!(choose([&six, &five], ShardId(4), LOG), None);
    }

    #[test]
    fn a_log_has_forgotten_what_it_never_had_or_has_no_more() {
        let marks = Marks { lives: vec![life(10, 100), life(20, 200), life(30, 300)], ..marks(6) };
        let forgotten = |incarnation, lsn| marks.has_forgotten(seen(incarnation, lsn), Lsn(400));
        // In each life up to where the next one began.
        assert!(!forgotten(10, 200) && !forgotten(20, 300) && !forgotten(30, 400));
        assert!(forgotten(10, 201) && forgotten(20, 301) && forgotten(30, 401));
        // Lives between and after those of the list never were.
        assert!(forgotten(15, 0) && forgotten(31, 0));
        // Those before it are not known, but the log reached as far as the first one's start.
        assert!(!forgotten(9, 100) && forgotten(9, 101));
    }

    #[test]
    fn a_list_goes_on_unless_the_log_has_lived_without_it() {
        let mut marks = marks(6);
        marks.begin_life(life(75, 0x9000), 70);
        assert_eq!(marks.lives.len(), 3);
        // An opening that was cut off before it wrote to its log is in the list alone.
        marks.begin_life(life(80, 0x9000), 70);
        assert_eq!(marks.lives.len(), 4);
        marks.begin_life(life(90, 0xa000), 81);
        assert_eq!((&marks.lives[..], marks.durable_lsn), (&[life(90, 0xa000)][..], Lsn(0xa000)));
        (91..400).for_each(|n| marks.begin_life(life(n, 0xa000), n - 1));
        assert_eq!((marks.lives.len(), marks.last_life().incarnation), (LIVES_MAX, 399));
    }

    #[test]
    fn copies_of_files_are_known_by_their_births() {
        let file = |inode, born_at| FileIds([FileId { inode, born_at }; 3]);
        let noted = file(5, 1000);
        assert!(!noted.differ(&file(5, 1000)) && noted.differ(&file(5, 1001)));
        assert!(!noted.differ(&file(6, 1000)), "numbers may change with a mount");
        assert!(file(5, 0).differ(&file(6, 0)) && !file(5, 0).differ(&file(5, 9)));
        assert!(!FileIds::default().differ(&noted), "nothing was noted");
    }

    #[test]
    fn every_flipped_bit_is_found() {
        let slot = slot_of(&marks(6));
        for at in 0..BLOCK_BYTES {
            let mut flipped = slot.clone();
            flipped[at] ^= 1 << (at % 8);
            assert!(Marks::decode(&flipped, 0, SHARD, LOG).is_err(), "byte {at}");
        }
    }
}
