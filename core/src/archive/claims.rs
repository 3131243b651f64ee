//! The *claims* with which a cluster proves that it is the only history that writes to its folder in the archive.
//!
//! The system group numbers the claims, and each of its leaders adds a random token. A copy of the cluster's data
//! knows the claims from before the copy, and none that another history has made since (**Rule (fork)**).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

/// Terms that are remembered in any case, and at most.
const TERMS_KEPT: (usize, usize) = (8, 1024);

/// One claim. Its text is the name of an empty object.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Claim {
    /// Counts a history's claims, from 1.
    pub number: u64,
    /// Of the leader's term.
    pub token: u64,
    /// When it was logged, in microseconds since 1970. It decides nothing about ownership.
    pub micros: u64,
}

impl Claim {
    /// The inverse of its `Display`.
    #[must_use]
    pub fn parse(name: &str) -> Option<Claim> {
        let numbers: Option<Vec<u64>> = name.split('-').map(|it| it.parse().ok()).collect();
        let [number, token, micros] = numbers?.try_into().ok()?;
        Some(Claim { number, token, micros })
    }
}

impl fmt::Display for Claim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016}-{}-{}", self.number, self.token, self.micros)
    }
}

/// What a history knows of its own claims.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claims {
    /// The newest.
    pub last: Claim,
    /// The newest that a listing has shown without a foreign one. Until then, the folder holds this history alone.
    pub checked: Claim,
    /// The first number and the token of each recent term, oldest first.
    terms: Vec<(u64, u64)>,
    /// The [directory ids](super::ArchiverReport::directory_id) of some nodes, by the low halves of the nodes' ids.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub directories: BTreeMap<u64, u64>,
}

impl Claims {
    /// Adds the next claim.
    pub fn draw(&mut self, token: u64, micros: u64, checked: Claim) {
        self.last = Claim { number: self.last.number + 1, token, micros };
        self.checked = self.checked.max(checked);
        if self.terms.last().is_none_or(|(_, last)| *last != token) {
            self.terms.push((self.last.number, token));
        }
        while self.terms.len() > TERMS_KEPT.0
            && (self.terms[1].0 <= self.checked.number || self.terms.len() > TERMS_KEPT.1)
        {
            self.terms.remove(0);
        }
    }

    /// Takes the later ones of the listed claims as its own, after the system group has lost their entries.
    pub fn adopt(&mut self, listed: &[Claim]) {
        for claim in BTreeSet::from_iter(listed) {
            // A survivor's own last claims may never have been chosen.
            if claim.number > self.checked.number && self.foreign(&[*claim]).next().is_some() {
                self.terms.retain(|(first, _)| *first < claim.number);
                self.last.number = claim.number - 1;
                self.draw(claim.token, claim.micros, Claim::default());
            }
        }
    }

    /// Those of the listed claims that another history has made, unless they are newer than `self`.
    pub fn foreign(&self, listed: &[Claim]) -> impl Iterator<Item = Claim> {
        let newest = listed.iter().max().copied();
        listed.iter().copied().filter(move |claim| {
            match self.terms.iter().rfind(|(first, _)| *first <= claim.number) {
                Some((_, token)) => claim.number > self.last.number || claim.token != *token,
                // Behind a newer claim, one from a forgotten term is harmless: its author sees the newer one.
                None => Some(*claim) == newest,
            }
        })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.terms.is_empty() && self.directories.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_knows_only_the_claims_from_before_it() {
        let mut original = Claims::default();
        original.draw(7, 100, Claim::default());
        let (shared, mut copy) = (original.last, original.clone());
        original.draw(7, 200, shared);
        for token in 8..40 {
            assert_eq!(Vec::from_iter(copy.foreign(&[shared, original.last])), [original.last]);
            copy.draw(token, 300, copy.last);
            assert_eq!(Vec::from_iter(original.foreign(&[shared, copy.last])), [copy.last]);
            assert_eq!(copy.foreign(&[shared, copy.last]).next(), None);
        }
        assert_eq!(copy.terms.len(), TERMS_KEPT.0);
    }

    #[test]
    fn claims_that_never_reach_the_store_do_not_displace_the_one_that_is_there() {
        let mut claims = Claims::default();
        claims.draw(1, 100, Claim::default());
        let stored = claims.last;
        (2..100).for_each(|token| claims.draw(token, 200, stored));
        assert_eq!(claims.foreign(&[stored]).next(), None);
    }

    #[test]
    fn a_recovered_system_group_adopts_the_claims_of_its_lost_entries() {
        let mut lost = Claims::default();
        lost.draw(7, 100, Claim::default());
        let mut recovered = lost.clone();
        (0..5).for_each(|_| recovered.draw(7, 150, Claim::default()));
        let listed = [7, 8, 9].map(|token| {
            lost.draw(token, 200, Claim::default());
            lost.last
        });
        recovered.adopt(&listed[1..]);
        assert_eq!((recovered.last, recovered.foreign(&listed).next()), (lost.last, None));
    }

    #[test]
    fn golden_name_and_json() {
        let mut claims = Claims::default();
        claims.draw(7, 100, Claim::default());
        claims.directories.insert(3, 4);
        assert_eq!(claims.last.to_string(), "0000000000000001-7-100");
        assert_eq!(Claim::parse("0000000000000001-7-100"), Some(claims.last));
        assert_eq!(
            serde_json::to_string(&claims).unwrap(),
            r#"{"last":{"number":1,"token":7,"micros":100},"checked":{"number":0,"token":0,"micros":0},"terms":[[1,7]],"directories":{"3":4}}"#
        );
    }
}
