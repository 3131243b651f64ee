//! The size and load of the groups that a shard leads, which the system group uses to rebalance
//! replicas.
//!
//! | offset | bytes | field | meaning |
//! |---|---|---|---|
//! | 0 | 8 | group | |
//! | 8 | 8 | bytes | the size of its state, which a move must transfer |
//! | 16 | 8 | units | client load per second: read units, plus three for each write unit |
//!
//! Records are consecutive and little-endian. A message has at most [`LOADS_MAX`].

use super::error::PeerError;
use crate::ids::GroupId;

/// Groups in one message, at most.
pub const LOADS_MAX: usize = 1024;
const LOAD_BYTES: usize = 24;

/// One group's size and load, as its leader reports them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GroupLoad {
    /// Which group.
    pub group: GroupId,
    /// Of its state.
    pub bytes: u64,
    /// Used in a second.
    pub units: u64,
}

/// Puts their bytes into `to`, in place of what was there.
pub(super) fn encode(loads: &[GroupLoad], to: &mut Vec<u8>) {
    to.clear();
    for load in loads {
        for number in [load.group.0, load.bytes, load.units] {
            to.extend_from_slice(&number.to_le_bytes());
        }
    }
}

/// The loads in these bytes.
pub(super) fn decode(bytes: &[u8]) -> Result<Vec<GroupLoad>, PeerError> {
    let (count, max) = (bytes.len() / LOAD_BYTES, LOADS_MAX);
    if count > max {
        return Err(PeerError::TooMany { what: "groups' loads", count, max });
    }
    let (loads, []) = bytes.as_chunks::<LOAD_BYTES>() else {
        let (expected, found) = ((count * LOAD_BYTES) as u64, bytes.len());
        return Err(PeerError::EntryBytes { expected, found });
    };
    let number = |load: &[u8; LOAD_BYTES], at: usize| {
        u64::from_le_bytes(load[at..at + 8].try_into().expect("eight bytes"))
    };
    let load = |load| GroupLoad {
        group: GroupId(number(load, 0)),
        bytes: number(load, 8),
        units: number(load, 16),
    };
    Ok(loads.iter().map(load).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes_of_a_load_and_what_is_none_is_refused() {
        let load = GroupLoad { group: GroupId(1), bytes: 0x0203, units: 4 };
        let mut bytes = vec![9];
        encode(&[load], &mut bytes);
        let mut expected = [0; LOAD_BYTES];
        (expected[0], expected[8], expected[9], expected[16]) = (1, 3, 2, 4);
        assert_eq!(bytes, expected);
        assert_eq!(decode(&bytes), Ok(vec![load]));
        let cut = decode(&bytes[1..]);
        assert_eq!(cut, Err(PeerError::EntryBytes { expected: 0, found: LOAD_BYTES - 1 }));
        let many = vec![0; (LOADS_MAX + 1) * LOAD_BYTES];
        assert!(matches!(decode(&many), Err(PeerError::TooMany { .. })));
    }
}
