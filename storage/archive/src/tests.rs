//! Tests that need no cluster. Those with a model cluster are in `forebay_services::archiver`.

mod deletions;
mod encryption;
mod formats;
mod listings;
mod s3;

use std::cell::Cell;
use std::io::{self, Cursor};
use std::rc::Rc;
use std::time::Duration;

use crate::*;

/// A runtime whose time stands still.
#[derive(Default)]
struct Frozen(Cell<u64>);

impl Runtime for Frozen {
    fn now_micros(&self) -> u64 {
        1_800_000_000_000_000
    }

    fn elapsed(&self) -> Duration {
        Duration::ZERO
    }

    fn sleep(&self, _: Duration) -> LocalBoxFuture<'_, ()> {
        Box::pin(async {})
    }

    fn random(&self) -> u64 {
        self.0.replace(self.0.get() + 1)
    }

    fn scratch(&self) -> io::Result<Box<dyn Scratch>> {
        Ok(Box::new(Cursor::new(Vec::new())))
    }
}
