//! Single key presses from the terminal, for `top`.

use std::io::{self, Read as _};

use rustix::termios::{self, LocalModes, OptionalActions, SpecialCodeIndex, Termios};

/// Standard input without line buffering, echo or blocking. Dropping it restores the terminal.
pub(crate) struct Keyboard {
    saved: Termios,
}

impl Keyboard {
    /// None unless standard input is this process's terminal and the process is in its foreground.
    pub(crate) fn open() -> Option<Keyboard> {
        termios::tcgetpgrp(io::stdin()).ok().filter(|it| *it == rustix::process::getpgrp())?;
        let saved = termios::tcgetattr(io::stdin()).ok()?;
        let mut settings = saved.clone();
        settings.local_modes.remove(LocalModes::ICANON | LocalModes::ECHO);
        settings.special_codes[SpecialCodeIndex::VMIN] = 0;
        settings.special_codes[SpecialCodeIndex::VTIME] = 0;
        apply(&settings).then(|| Keyboard { saved })
    }

    /// The keys pressed since the last call.
    pub(crate) fn pressed(&self) -> Vec<u8> {
        let mut keys = [0; 64];
        let count = io::stdin().read(&mut keys).unwrap_or(0);
        keys[..count].to_vec()
    }
}

impl Drop for Keyboard {
    fn drop(&mut self) {
        apply(&self.saved);
    }
}

fn apply(settings: &Termios) -> bool {
    termios::tcsetattr(io::stdin(), OptionalActions::Now, settings).is_ok()
}
