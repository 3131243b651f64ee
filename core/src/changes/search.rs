//! Finds a feed position among the queue's rows, by their [shared positions](Record::shared_position).

use super::Record;

/// A search for the first row whose shared position is at least `target`. It keeps its progress while pages are read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Search {
    target: u64,
    /// The rows before it are below the target.
    low: u64,
    /// The rows from it on are not.
    high: u64,
    guess: u64,
    probes: u32,
}

/// Both numberings mostly rise together, so extrapolation hits within a few probes. Bisection follows.
const GUESSES_MAX: u32 = 6;

impl Search {
    /// The row at `last_position` must have reached the target.
    #[must_use]
    pub fn new(target: u64, last_position: u64) -> Search {
        Search { target, high: last_position, ..Search::default() }
    }

    /// What it looks for.
    #[must_use]
    pub fn target(&self) -> u64 {
        self.target
    }

    /// Whether the first row from [`Search::position`] on is the result.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.low >= self.high
    }

    /// Where to read next.
    #[must_use]
    pub fn position(&self) -> u64 {
        match self.probes < GUESSES_MAX && (self.low..self.high).contains(&self.guess) {
            true => self.guess,
            false => self.low.midpoint(self.high.max(self.low)),
        }
    }

    /// Takes in the first row from [`Search::position`] on.
    pub fn narrow(&mut self, row: Record<'_>) {
        let (position, shared) = (row.place().position, row.shared_position());
        if shared < self.target {
            self.low = position + 1;
        } else if shared == self.target && row.shared().is_some() {
            (self.low, self.high) = (position, position);
        } else {
            self.high = self.position();
        }
        self.guess = position.saturating_add(self.target).saturating_sub(shared);
        self.probes += 1;
    }
}
