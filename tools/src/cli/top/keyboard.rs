//! Single key presses from the terminal, for `top`.
#![allow(unsafe_code)]

use std::io::{self, Read as _};
use std::mem::MaybeUninit;

/// Standard input without line buffering, echo or blocking. Dropping it restores the terminal.
pub(crate) struct Keyboard {
    saved: libc::termios,
}

impl Keyboard {
    /// None unless standard input is this process's terminal and the process is in its foreground.
    pub(crate) fn open() -> Option<Keyboard> {
        let mut saved = MaybeUninit::uninit();
        // SAFETY: the pointer is valid for one termios, which tcgetattr initializes when it returns 0.
        let saved = unsafe {
            if libc::tcgetpgrp(libc::STDIN_FILENO) != libc::getpgrp()
                || libc::tcgetattr(libc::STDIN_FILENO, saved.as_mut_ptr()) != 0
            {
                return None;
            }
            saved.assume_init()
        };
        let mut settings = saved;
        settings.c_lflag &= !(libc::ICANON | libc::ECHO);
        (settings.c_cc[libc::VMIN], settings.c_cc[libc::VTIME]) = (0, 0);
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

fn apply(settings: &libc::termios) -> bool {
    // SAFETY: tcsetattr only reads the termios behind the reference.
    unsafe { libc::tcsetattr(libc::STDIN_FILENO, libc::TCSANOW, settings) == 0 }
}
