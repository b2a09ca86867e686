//! User-facing manifest errors, with file position, field path and source snippet.

use std::fmt;

use dray_api::tree::Position;

use super::file::ManifestFile;
use crate::output::escape::printable_except;

/// One parse or validation error in a manifest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ManifestProblem {
    /// The error's location: `file`, or `file:line:column`.
    at: String,
    /// The path of the invalid manifest field; empty if the error concerns the whole file.
    field: String,
    problem: String,
    snippet: Option<String>,
}

impl ManifestProblem {
    /// Creates a manifest error that concerns a whole file.
    pub(crate) fn in_file(name: &str, problem: &str) -> ManifestProblem {
        ManifestProblem {
            at: name.into(),
            field: String::new(),
            problem: problem.into(),
            snippet: None,
        }
    }

    /// Creates an error at a position in a Compose file. It doesn't quote the source line, because
    /// Compose files often contain passwords.
    pub(crate) fn in_compose(
        position: &dray_compose::SourceLocation,
        problem: &str,
    ) -> ManifestProblem {
        let at = match position.line {
            0 => position.file.name.clone(),
            line => format!("{}:{line}:{}", position.file.name, position.column),
        };

        ManifestProblem {
            at,
            field: position.field.clone(),
            problem: problem.into(),
            snippet: None,
        }
    }

    /// Creates an error at a line and column of a manifest file.
    pub(super) fn at(
        source: &ManifestFile,
        position: Position,
        field: &str,
        problem: &str,
    ) -> ManifestProblem {
        if let Some(manifest) = &source.compose_origin {
            return ManifestProblem::in_compose(manifest.origin(field), problem);
        }

        let line = if source.may_hold_secret() { None } else { source.line(position.line) };
        ManifestProblem {
            at: format!("{}:{}:{}", source.name, position.line, position.column),
            field: field.into(),
            problem: problem.into(),
            snippet: line.map(|line| snippet(line, position)),
        }
    }
}

impl fmt::Display for ManifestProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: ", self.at)?;
        if !self.field.is_empty() {
            write!(f, "{}: ", sanitize(&self.field))?;
        }
        write!(f, "{}", sanitize(&self.problem))?;
        self.snippet.as_ref().map_or(Ok(()), |snippet| write!(f, "\n{snippet}"))
    }
}

/// All errors in the manifests passed to one command. If there are any, the command changes nothing
/// in the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ManifestProblems(pub(crate) Vec<ManifestProblem>);

impl std::error::Error for ManifestProblems {}

impl fmt::Display for ManifestProblems {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        /// Maximum number of manifest errors to print. More would scroll the first ones, which
        /// often cause the others, out of sight.
        const SHOWN: usize = 20;

        for (i, problem) in self.0.iter().take(SHOWN).enumerate() {
            write!(f, "{}{problem}", if i > 0 { "\n" } else { "" })?;
        }

        match self.0.len() {
            0..=1 => Ok(()),
            count @ 2..=SHOWN => write!(f, "\n{count} problems; nothing was changed"),
            count => {
                write!(f, "\n{count} problems (showing the first {SHOWN}); nothing was changed")
            }
        }
    }
}

/// Renders a source line with carets under the problem's column. Long lines are cropped.
fn snippet(line: &str, position: Position) -> String {
    /// How much of a source line is shown: about a terminal's width.
    const WIDTH: usize = 100;

    let first = position.column.saturating_sub(WIDTH / 2).max(1);
    let shown: String = line.chars().skip(first - 1).take(WIDTH).collect();
    let shown = sanitize(&shown.replace('\t', " "));
    let number = position.line.to_string();
    let mark = " ".repeat(position.column - first);
    let length = word_length(line, position.column);
    format!("  {number} | {shown}\n  {} | {mark}{}", " ".repeat(number.len()), "^".repeat(length))
}

/// Returns the length in characters of the word that starts at `column`, at least 1.
fn word_length(line: &str, column: usize) -> usize {
    let word = line.chars().skip(column - 1).take(40);
    word.take_while(|c| c.is_alphanumeric() || matches!(c, '_' | '-' | '.' | '/')).count().max(1)
}

/// Replaces terminal control characters and truncates long text.
fn sanitize(text: &str) -> String {
    /// A few lines, since a message may quote a value of any size.
    const LENGTH: usize = 400;
    let mut short = printable_except(&text.chars().take(LENGTH).collect::<String>(), "\n");
    if text.chars().nth(LENGTH).is_some() {
        short.push('…');
    }
    short
}
