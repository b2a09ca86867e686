//! Resolves a command to an executable as a shell would, by path or through `PATH`.

use std::ffi::CString;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use thiserror::Error;

/// The search path used when the environment has no `PATH`.
const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// A container command that is invalid or cannot be resolved.
#[derive(Debug, Error, PartialEq, Eq)]
pub(crate) enum CommandError {
    #[error("no command specified in the image or the workload")]
    Empty,
    #[error("command not found in image: {0}")]
    NotFound(String),
    #[error("command is not executable in image: {0}")]
    NotExecutable(String),
    #[error("{what} {index} contains a NUL byte")]
    Nul { what: &'static str, index: usize },
    #[error("interpreter of {path} not found in image (check the `#!` line or the dynamic linker)")]
    Interpreter { path: String },
}

impl CommandError {
    /// The exit code that a shell would give for this failure to run a command.
    pub(crate) fn exit_code(&self) -> i32 {
        match self {
            Self::NotFound(_) | Self::Interpreter { .. } => 127,
            Self::NotExecutable(_) => 126,
            Self::Empty | Self::Nul { .. } => 125,
        }
    }
}

/// Resolves `args[0]` to an executable under the calling process's root directory. Relative paths
/// start at `directory`.
pub(super) fn find(
    args: &[String],
    env: &[String],
    directory: &str,
) -> Result<CString, CommandError> {
    let name = args.first().filter(|name| !name.is_empty()).ok_or(CommandError::Empty)?;
    let mut seen_unexecutable = false;
    for candidate in command_candidates(name, env, Path::new(directory)) {
        match executable(&candidate) {
            Some(true) => return c_string("argument", 0, &candidate.to_string_lossy()),
            Some(false) => seen_unexecutable = true,
            None => {}
        }
    }

    let error =
        if seen_unexecutable { CommandError::NotExecutable } else { CommandError::NotFound };
    // Viewers read the error, and a whole command line that was given as one word may have a
    // password.
    let shown = match name.find([' ', '\t', '\n', '=']) {
        Some(end) => format!("{}...", &name[..=end]),
        None => name.clone(),
    };
    Err(error(shown))
}

/// Returns the paths to try for the command `name`, in search order. `PATH` comes from `env`, and
/// `directory` is the working directory.
#[must_use]
pub fn command_candidates(name: &str, env: &[String], directory: &Path) -> Vec<PathBuf> {
    if name.contains('/') {
        return vec![directory.join(name)];
    }

    let path = env.iter().rev().find_map(|var| var.strip_prefix("PATH=")).unwrap_or(DEFAULT_PATH);
    path.split(':')
        .filter(|dir| !dir.is_empty())
        .map(|dir| directory.join(dir).join(name))
        .collect()
}

/// Whether `path` is a regular file with any execute bit set. `None` if it does not exist.
fn executable(path: &Path) -> Option<bool> {
    let metadata = fs::metadata(path).ok()?;
    Some(metadata.is_file() && metadata.permissions().mode() & 0o111 != 0)
}

/// Converts strings to C strings, rejecting embedded NUL bytes.
pub(crate) fn c_strings(
    what: &'static str,
    texts: &[String],
) -> Result<Vec<CString>, CommandError> {
    texts.iter().enumerate().map(|(index, text)| c_string(what, index, text)).collect()
}

fn c_string(what: &'static str, index: usize, text: &str) -> Result<CString, CommandError> {
    CString::new(text).map_err(|_nul| CommandError::Nul { what, index })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(args: &[&str], env: &[&str], directory: &str, expected: Result<&str, CommandError>) {
        let owned = |texts: &[&str]| texts.iter().map(|&text| text.to_owned()).collect::<Vec<_>>();
        let found = find(&owned(args), &owned(env), directory);
        assert_eq!(
            found,
            expected.map(|path| CString::new(path).expect("no NUL")),
            "{args:?} {env:?}"
        );
    }

    #[test]
    fn resolves_commands_like_a_shell() {
        check(&["sh"], &["PATH=/nowhere:/bin"], "/", Ok("/bin/sh"));
        check(&["sh"], &["PATH=bin"], "/", Ok("/bin/sh"));
        assert!(find(&["sh".to_owned()], &[], "/").is_ok(), "the default path");
        check(&["/bin/sh"], &["PATH="], "/", Ok("/bin/sh"));
        check(&["./sh"], &[], "/bin", Ok("/bin/./sh"));
        check(&["no-such"], &[], "/", Err(CommandError::NotFound("no-such".into())));
        check(&["cli -a hunter2"], &[], "/", Err(CommandError::NotFound("cli ...".into())));
        check(&["/etc/passwd"], &[], "/", Err(CommandError::NotExecutable("/etc/passwd".into())));
        check(&["/etc"], &[], "/", Err(CommandError::NotExecutable("/etc".into())));
        check(&[], &[], "/", Err(CommandError::Empty));
        check(&[""], &[], "/", Err(CommandError::Empty));
    }

    #[test]
    fn nul_byte_error_names_position() {
        let args = ["sh".to_owned(), "a\0b".to_owned()];
        assert_eq!(
            c_strings("argument", &args),
            Err(CommandError::Nul { what: "argument", index: 1 })
        );
    }
}
