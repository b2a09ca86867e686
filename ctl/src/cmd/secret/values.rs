//! Reads the values of a secret or config from files, arguments and stdin. Error messages never
//! include a value.

use std::fs::{self, File};
use std::io::{IsTerminal as _, Read, stdin};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use dray_model::secret::SecretEntries;
use dray_model::validate::SECRET_BYTES_MAX;
use nix::sys::termios::{LocalFlags, SetArg, SpecialCharacterIndices, tcgetattr, tcsetattr};

/// The byte that a terminal sends for Ctrl-C.
const CTRL_C: u8 = 3;
/// The bytes that a terminal sends for its other keys that normally raise a signal.
const CTRL_Z: u8 = 26;
const CTRL_BACKSLASH: u8 = 28;
/// Maximum line length of a terminal in canonical mode (termios(3)).
const MAX_TTY_LINE_BYTES: usize = 4096;

/// Flags that specify where the values of a secret or config come from: files, literals or stdin.
#[derive(Debug, clap::Args)]
#[group(id = "values", required = true)]
pub(super) struct Args {
    /// Read a value from a file, keyed by the file name unless KEY is given. A directory adds one
    /// key per file
    #[arg(long, value_name = "[KEY=]PATH")]
    from_file: Vec<String>,
    /// Read KEY=VALUE lines from a file. Quotes are part of a value, and # starts a comment line
    #[arg(long, value_name = "FILE")]
    from_env_file: Vec<PathBuf>,
    /// Set a literal value. It is visible in the shell history and to other users of this machine
    #[arg(long, value_name = "KEY=VALUE")]
    from_literal: Vec<String>,
    /// Read the value of KEY from stdin. The trailing newline of a single line is removed, and
    /// terminal input is not echoed
    #[arg(long, value_name = "KEY")]
    from_stdin: Option<String>,
}

impl Args {
    /// Reads the keys and values from all sources that the flags name.
    pub(super) fn read(&self) -> Result<SecretEntries> {
        let mut pairs = Vec::new();
        for argument in &self.from_file {
            pairs.extend(read_files(argument)?);
        }

        for path in &self.from_env_file {
            let entries = env_entries(&read_file(path)?);
            pairs.extend(entries.with_context(|| format!("failed to read {}", path.display()))?);
        }

        for literal in &self.from_literal {
            let (key, value) =
                literal.split_once('=').context("invalid --from-literal: must be KEY=VALUE")?;
            pairs.push((key.to_owned(), value.into()));
        }

        if let Some(key) = &self.from_stdin {
            let value = read_stdin(key).context("failed to read the value from stdin")?;
            pairs.push((key.clone(), value));
        }

        let mut entries = SecretEntries::new();
        for (key, value) in pairs {
            ensure!(
                !entries.contains_key(&key),
                "duplicate key {key:?}; specify each key only once"
            );
            entries.insert(key, value);
        }

        Ok(entries)
    }
}

fn read_files(argument: &str) -> Result<Vec<(String, Vec<u8>)>> {
    match argument.split_once('=') {
        Some((key, path)) => Ok(vec![(key.into(), read_file(path.as_ref())?)]),
        None if Path::new(argument).is_dir() => {
            let entries = fs::read_dir(argument)
                .with_context(|| format!("failed to read directory {argument}"))?;
            entries.map(|entry| named_file(&entry?.path())).collect()
        }
        None => Ok(vec![named_file(argument.as_ref())?]),
    }
}

/// Reads a file, and returns its name as the key.
fn named_file(path: &Path) -> Result<(String, Vec<u8>)> {
    let key = path.file_name().unwrap_or_default().to_string_lossy().into();
    Ok((key, read_file(path)?))
}

fn env_entries(bytes: &[u8]) -> Result<Vec<(String, Vec<u8>)>> {
    let mut entries = Vec::new();
    for (index, line) in dray_host::text::decode(bytes)?.lines().map(str::trim_start).enumerate() {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }

        let (key, value) = line
            .split_once('=')
            .with_context(|| format!("line {} must be KEY=VALUE", index + 1))?;
        entries.push((key.to_owned(), value.into()));
    }

    Ok(entries)
}

fn read_file(path: &Path) -> Result<Vec<u8>> {
    File::open(path)
        .map_err(Into::into)
        .and_then(read_limited)
        .with_context(|| format!("failed to read {}", path.display()))
}

fn read_limited(from: impl Read) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    from.take(SECRET_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)?;
    ensure!(
        bytes.len() <= SECRET_BYTES_MAX,
        "value exceeds the limit of {} KiB",
        SECRET_BYTES_MAX >> 10
    );
    Ok(bytes)
}

/// Reads one value of a secret or config from stdin. On a terminal, prompts for it without echo.
fn read_stdin(prompt: &str) -> Result<Vec<u8>> {
    let bytes = if stdin().is_terminal() { prompt_hidden(prompt)? } else { read_limited(stdin())? };
    let value = strip_newline(&bytes);
    // Empty input usually means that the previous command in the pipeline failed.
    ensure!(!value.is_empty(), "the value is empty");
    Ok(value.to_vec())
}

/// Prompts for a line with echo disabled. Ctrl-C ends the line instead of raising SIGINT, so the
/// terminal is always restored.
fn prompt_hidden(prompt: &str) -> Result<Vec<u8>> {
    let original = tcgetattr(stdin())?;
    let mut no_echo = original.clone();
    no_echo.local_flags.remove(LocalFlags::ECHO | LocalFlags::ISIG);
    // Without ISIG, Ctrl-C raises no signal. VEOL makes it an additional end-of-line character.
    no_echo.control_chars[SpecialCharacterIndices::VEOL as usize] = CTRL_C;
    tcsetattr(stdin(), SetArg::TCSANOW, &no_echo)?;
    eprint!("{prompt}: ");

    // Errors are returned only after the terminal is restored. Unread input means that several
    // lines were pasted.
    let mut line = vec![0; MAX_TTY_LINE_BYTES];
    let length = stdin().read(&mut line);
    let unread_bytes = rustix::io::ioctl_fionread(stdin());

    // TCSAFLUSH discards any further pasted lines, so that they don't reach the shell.
    tcsetattr(stdin(), SetArg::TCSAFLUSH, &original)?;
    eprintln!();

    line.truncate(length?);
    ensure!(line.last() != Some(&CTRL_C), "interrupted");
    // Without ISIG, these keys would silently become part of the value.
    ensure!(
        !line.contains(&CTRL_Z) && !line.contains(&CTRL_BACKSLASH),
        "Ctrl-Z and Ctrl-\\ don't work at this prompt; enter the value again without them"
    );
    ensure!(
        unread_bytes? == 0 && line.len() < MAX_TTY_LINE_BYTES,
        "terminal input must be a single short line; use a pipe or --from-file instead"
    );

    Ok(line)
}

/// Strips the trailing newline from a single line of text, such as the one `echo` adds to a
/// password. Multi-line and binary input is returned unchanged.
fn strip_newline(bytes: &[u8]) -> &[u8] {
    match str::from_utf8(bytes).map(|text| text.lines().collect::<Vec<_>>()).as_deref() {
        Ok([line]) => line.as_bytes(),
        Ok(_) | Err(_) => bytes,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn env_file_has_one_key_per_line() {
        let entries = env_entries(b"# comment\n\n A=b=c\r\nB=\n").unwrap();
        assert_eq!(entries, [("A".into(), b"b=c".to_vec()), ("B".into(), Vec::new())]);

        let error = env_entries(b"A=1\nhunter2\n").unwrap_err();
        assert_eq!(error.to_string(), "line 2 must be KEY=VALUE");
    }

    #[test]
    fn strips_newline_from_single_line_only() {
        let table: [(&[u8], &[u8]); 4] =
            [(b"a \n", b"a "), (b"a\r\n", b"a"), (b"a\nb\n", b"a\nb\n"), (b"\xff\n", b"\xff\n")];
        for (given, value) in table {
            assert_eq!(strip_newline(given), value);
        }
    }
}
