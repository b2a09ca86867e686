//! Terminal handling: window size, hidden input, and the raw mode that `exec -it` needs.

use std::io::{self, Read};

use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};

/// A guard that keeps the terminal in raw mode, and restores the previous mode on drop.
pub(crate) struct RawMode {
    before: Termios,
}

impl RawMode {
    /// Puts the terminal on stdin into raw mode.
    pub(crate) fn enter() -> io::Result<RawMode> {
        let before = tcgetattr(io::stdin())?;
        let mut raw = before.clone();
        raw.make_raw();
        tcsetattr(io::stdin(), OptionalActions::Flush, &raw)?;
        Ok(RawMode { before })
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        // Ignore errors: the terminal may already be closed.
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &self.before);
    }
}

/// Reads a line from the terminal without echo. Raw mode delivers Ctrl-C as input, so the terminal
/// is restored even on interrupt.
pub(crate) fn read_hidden() -> io::Result<String> {
    const CTRL_C: u8 = 3;
    const CTRL_D: u8 = 4;
    const BACKSPACE: u8 = 8;
    const DELETE: u8 = 127;

    let _raw = RawMode::enter()?;
    let mut line = Vec::new();
    for key in io::stdin().lock().bytes() {
        match key? {
            b'\r' | b'\n' => return String::from_utf8(line).map_err(io::Error::other),
            CTRL_C | CTRL_D => break,
            BACKSPACE | DELETE => pop_utf8_char(&mut line),
            key => line.push(key),
        }
    }

    Err(io::ErrorKind::Interrupted.into())
}

/// Removes the last character of UTF-8 text, which may have several bytes.
fn pop_utf8_char(text: &mut Vec<u8>) {
    while let Some(byte) = text.pop() {
        let is_continuation = byte & 0b1100_0000 == 0b1000_0000;
        if !is_continuation {
            break;
        }
    }
}

/// Returns the terminal size as rows and columns.
pub(crate) fn size() -> Option<(u32, u32)> {
    let size = tcgetwinsize(io::stdout()).or_else(|_| tcgetwinsize(io::stdin())).ok()?;
    (size.ws_row > 0 && size.ws_col > 0).then(|| (size.ws_row.into(), size.ws_col.into()))
}
