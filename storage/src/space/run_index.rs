//! Finds the next region that may have a free run of some length, in logarithmic time.
//!
//! It holds an upper bound of each region's longest free run. Freeing raises a bound, and a failed search of the
//! region lowers it to the exact length. So a fragmented region is searched once, not once for every page.

/// A binary tree of maxima: node `n` has the children `2n` and `2n + 1`, and the second half holds the regions.
#[derive(Default)]
pub(super) struct RunIndex(Vec<u16>);

impl RunIndex {
    fn leaves(&self) -> usize {
        self.0.len() / 2
    }

    pub(super) fn get(&self, region: usize) -> u64 {
        self.0.get(self.leaves() + region).map_or(0, |blocks| u64::from(*blocks))
    }

    pub(super) fn set(&mut self, region: usize, blocks: u64) {
        if region >= self.leaves() {
            let larger = RunIndex(vec![0; 2 * (region + 1).next_power_of_two()]);
            let old = std::mem::replace(self, larger);
            (0..old.leaves()).for_each(|region| self.set(region, old.get(region)));
        }
        let mut node = self.leaves() + region;
        self.0[node] = u16::try_from(blocks).expect("a run ends with its region");
        while node > 1 {
            node /= 2;
            self.0[node] = self.0[2 * node].max(self.0[2 * node + 1]);
        }
    }

    /// The first region from `from` on whose bound is at least `blocks`.
    pub(super) fn next(&self, from: usize, blocks: u64) -> Option<usize> {
        let fits = |node: usize| u64::from(self.0[node]) >= blocks;
        if from >= self.leaves() || !fits(1) {
            return None;
        }
        let mut node = self.leaves() + from;
        while !fits(node) {
            // The largest subtree that begins after this one.
            node = (node + 1) >> (node + 1).trailing_zeros();
            if node == 1 {
                return None;
            }
        }
        while node < self.leaves() {
            node = 2 * node + usize::from(!fits(2 * node));
        }
        Some(node - self.leaves())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim_disk::SimRandom;

    #[test]
    fn it_finds_what_a_scan_finds() {
        let (mut random, mut index, mut model) = (SimRandom::new(1), RunIndex::default(), [0; 70]);
        for round in 0..5_000 {
            let (from, blocks) = (random.below(72), 1 + random.below(40) as u64);
            assert_eq!(index.next(from, blocks), (from..70).find(|at| model[*at] >= blocks));
            let region = random.below(70.min(1 + round / 20));
            model[region] = random.below(40) as u64;
            index.set(region, model[region]);
        }
    }
}
