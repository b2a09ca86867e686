//! Reads the values of a secret from files, arguments and standard input. No error here contains a value.

use anyhow::{Context as _, Result, ensure};
use dray_model::secret::Entries;
use dray_model::validate::SECRET_BYTES_MAX;
use nix::sys::termios::{LocalFlags, SetArg, SpecialCharacterIndices, tcgetattr, tcsetattr};
use std::fs::{self, File};
use std::io::{IsTerminal as _, Read, stdin};
use std::path::Path;

/// What a terminal sends for Ctrl-C.
const CTRL_C: u8 = 3;
/// The longest line that a terminal passes on (termios(3)).
const LINE_BYTES_MAX: usize = 4096;

/// Where the values come from.
#[derive(Debug, clap::Args)]
#[group(id = "values", required = true)]
pub(super) struct Args {
    /// A file, byte for byte; its name is the key unless you give one. A directory gives a key for each file
    #[arg(long, value_name = "[KEY=]PATH")]
    from_file: Vec<String>,
    /// A value on the command line, where the shell's history and other users of this machine see it
    #[arg(long, value_name = "KEY=VALUE")]
    from_literal: Vec<String>,
    /// Standard input. A single line loses its line break; a terminal doesn't show what you type
    #[arg(long, value_name = "KEY")]
    from_stdin: Option<String>,
}

impl Args {
    pub(super) fn read(&self) -> Result<Entries> {
        let mut pairs = Vec::new();
        for argument in &self.from_file {
            pairs.extend(files(argument)?);
        }
        for literal in &self.from_literal {
            let (key, value) = literal.split_once('=').context("write --from-literal KEY=VALUE")?;
            pairs.push((key.to_owned(), value.into()));
        }
        if let Some(key) = &self.from_stdin {
            pairs.push((key.clone(), input(key).context("read standard input")?));
        }
        let mut entries = Entries::new();
        for (key, value) in pairs {
            ensure!(entries.insert(key.clone(), value).is_none(), "the key {key:?} is given twice");
        }
        Ok(entries)
    }
}

fn files(argument: &str) -> Result<Vec<(String, Vec<u8>)>> {
    let named =
        |path: &Path| Ok((path.file_name().unwrap_or_default().to_string_lossy().into(), file(path)?));
    match argument.split_once('=') {
        Some((key, path)) => Ok(vec![(key.into(), file(path.as_ref())?)]),
        None if Path::new(argument).is_dir() => {
            let entries = fs::read_dir(argument).with_context(|| format!("list {argument}"))?;
            entries.map(|entry| named(&entry?.path())).collect()
        }
        None => Ok(vec![named(argument.as_ref())?]),
    }
}

fn file(path: &Path) -> Result<Vec<u8>> {
    File::open(path).map_err(Into::into).and_then(limited).with_context(|| format!("read {}", path.display()))
}

fn limited(from: impl Read) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    from.take(SECRET_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)?;
    ensure!(bytes.len() <= SECRET_BYTES_MAX, "a value has at most {} KiB", SECRET_BYTES_MAX >> 10);
    Ok(bytes)
}

/// Reads one value from standard input.
fn input(prompt: &str) -> Result<Vec<u8>> {
    let bytes = if stdin().is_terminal() { typed(prompt)? } else { limited(stdin())? };
    let value = without_line_break(&bytes);
    // Most often the command before the pipe has failed.
    ensure!(!value.is_empty(), "the value is empty");
    Ok(value.to_vec())
}

/// Reads a line that the terminal doesn't show. Ctrl-C ends the line instead of the program, so the terminal is always restored.
fn typed(prompt: &str) -> Result<Vec<u8>> {
    let before = tcgetattr(stdin())?;
    let mut silent = before.clone();
    silent.local_flags.remove(LocalFlags::ECHO | LocalFlags::ISIG);
    silent.control_chars[SpecialCharacterIndices::VEOL as usize] = CTRL_C;
    tcsetattr(stdin(), SetArg::TCSANOW, &silent)?;
    eprint!("{prompt}: ");
    let mut line = vec![0; LINE_BYTES_MAX];
    let length = stdin().read(&mut line);
    let unread = rustix::io::ioctl_fionread(stdin());
    // Further lines that were pasted must not reach the shell.
    tcsetattr(stdin(), SetArg::TCSAFLUSH, &before)?;
    eprintln!();
    line.truncate(length?);
    ensure!(line.last() != Some(&CTRL_C), "interrupted");
    ensure!(unread? == 0 && line.len() < LINE_BYTES_MAX, "type one short line, or use a pipe or a file");
    Ok(line)
}

/// `echo` ends a password with a line break that nobody means. Several lines, or what isn't text, are a file and stay whole.
fn without_line_break(bytes: &[u8]) -> &[u8] {
    match str::from_utf8(bytes).map(|text| text.lines().collect::<Vec<_>>()).as_deref() {
        Ok([line]) => line.as_bytes(),
        Ok(_) | Err(_) => bytes,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_single_line_of_text_loses_its_line_break() {
        let table: [(&[u8], &[u8]); 4] =
            [(b"a \n", b"a "), (b"a\r\n", b"a"), (b"a\nb\n", b"a\nb\n"), (b"\xff\n", b"\xff\n")];
        for (given, value) in table {
            assert_eq!(without_line_break(given), value);
        }
    }
}
