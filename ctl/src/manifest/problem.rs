//! Problems with manifests, as text for people.

use super::source::Source;
use crate::output::escape::printable;
use std::fmt;

/// A place in a file, counted from one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Place {
    /// The line.
    pub(crate) line: usize,
    /// The column, in characters.
    pub(crate) column: usize,
}

/// A problem with a manifest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Problem {
    /// `file`, or `file:line:column`.
    at: String,
    /// The path of the field; empty if the problem is with the whole file.
    field: String,
    problem: String,
    snippet: Option<String>,
}

impl Problem {
    /// A problem with a whole file.
    pub(super) fn of(name: &str, problem: &str) -> Problem {
        Problem { at: name.into(), field: String::new(), problem: problem.into(), snippet: None }
    }

    /// A problem in a Compose file. The line isn't quoted, because such files often contain passwords.
    pub(crate) fn in_compose(place: &dray_compose::Place, problem: &str) -> Problem {
        let at = match place.line {
            0 => place.file.name.clone(),
            line => format!("{}:{line}:{}", place.file.name, place.column),
        };
        Problem { at, field: place.field.clone(), problem: problem.into(), snippet: None }
    }

    /// A problem at a place in a file.
    pub(super) fn at(source: &Source, place: Place, field: &str, problem: &str) -> Problem {
        if let Some(manifest) = &source.made_from {
            return Problem::in_compose(manifest.origin(field), problem);
        }
        Problem {
            at: format!("{}:{}:{}", source.name, place.line, place.column),
            field: field.into(),
            problem: problem.into(),
            snippet: source
                .line(place.line)
                .filter(|_| !source.may_hold_secret())
                .map(|line| snippet(line, place)),
        }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: ", self.at)?;
        if !self.field.is_empty() {
            write!(f, "{}: ", shortened(&self.field))?;
        }
        write!(f, "{}", shortened(&self.problem))?;
        self.snippet.as_ref().map_or(Ok(()), |snippet| write!(f, "\n{snippet}"))
    }
}

/// All problems with the manifests of a command. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Problems(pub(crate) Vec<Problem>);

impl std::error::Error for Problems {}

impl fmt::Display for Problems {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        /// How many problems are printed at most.
        const SHOWN: usize = 20;
        for (i, problem) in self.0.iter().take(SHOWN).enumerate() {
            write!(f, "{}{problem}", if i > 0 { "\n" } else { "" })?;
        }
        match self.0.len() {
            0..=1 => Ok(()),
            count @ 2..=SHOWN => write!(f, "\n{count} problems; nothing was changed"),
            count => write!(f, "\n{count} problems, the first {SHOWN} shown; nothing was changed"),
        }
    }
}

/// The line of a problem, with a mark under its column. Only a part of a long line is shown.
fn snippet(line: &str, place: Place) -> String {
    const WIDTH: usize = 100;
    let first = place.column.saturating_sub(WIDTH / 2).max(1);
    let shown: String = line.chars().skip(first - 1).take(WIDTH).collect();
    let shown = shortened(&shown.replace('\t', " "));
    let number = place.line.to_string();
    let mark = " ".repeat(place.column - first);
    let length = word_length(line, place.column);
    format!("  {number} | {shown}\n  {} | {mark}{}", " ".repeat(number.len()), "^".repeat(length))
}

/// How many characters the word at a column has, at least one.
fn word_length(line: &str, column: usize) -> usize {
    let word = line.chars().skip(column - 1).take(40);
    word.take_while(|c| c.is_alphanumeric() || matches!(c, '_' | '-' | '.' | '/')).count().max(1)
}

/// Replaces characters that would control the terminal, and cuts long texts.
fn shortened(text: &str) -> String {
    const LENGTH: usize = 400;
    let mut short = printable(&text.chars().take(LENGTH).collect::<String>(), "\n");
    if text.chars().nth(LENGTH).is_some() {
        short.push('…');
    }
    short
}
