//! Collects problems and notes, so that a user hears of all of them at once.

use crate::node::{Node, Place};
use std::fmt;

/// The result of a step that stops at its first problem.
pub(crate) type Result<T = ()> = std::result::Result<T, Remark>;

/// A problem or a note.
#[derive(Debug, Clone)]
pub struct Remark {
    /// What it is about.
    pub place: Place,
    /// What is the matter, and what to do.
    pub text: String,
}

impl fmt::Display for Remark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.place, self.text)
    }
}

/// All remarks so far.
#[derive(Default)]
pub(crate) struct Report {
    problems: Vec<Remark>,
    notes: Vec<Remark>,
}

impl Report {
    /// Returns the value of a step, or keeps its problem.
    pub(crate) fn keep<T>(&mut self, result: Result<T>) -> Option<T> {
        result.map_err(|problem| self.problems.push(problem)).ok()
    }

    pub(crate) fn refuse(&mut self, node: &Node, text: impl Into<String>) {
        self.problems.push(node.remark(text));
    }

    pub(crate) fn note(&mut self, node: &Node, text: impl Into<String>) {
        self.notes.push(node.remark(text));
    }

    pub(crate) fn is_fine(&self) -> bool {
        self.problems.is_empty()
    }

    /// The problems and the notes, in the order of their lines. A line that several services use is mentioned once.
    pub(crate) fn finish(mut self) -> (Vec<Remark>, Vec<Remark>) {
        let key = |Remark { place, text }: &Remark| {
            (place.file.name.clone(), place.line, place.column, text.clone())
        };
        for remarks in [&mut self.problems, &mut self.notes] {
            remarks.sort_by_cached_key(key);
            remarks.dedup_by_key(|remark| key(remark));
        }
        (self.problems, self.notes)
    }
}

/// Suggests the name that was probably meant, or lists the known names if they are few.
pub(crate) fn meant<'k>(written: &str, known: impl IntoIterator<Item = &'k str>) -> String {
    let known: Vec<&str> = known.into_iter().collect();
    let nearest = known.iter().map(|name| (strsim::osa_distance(written, name), name)).min();
    match nearest {
        Some((distance, name)) if distance <= 1 + written.len() / 4 => format!("; did you mean {name:?}?"),
        Some(_) if known.len() <= 12 => format!("; known here: {}", known.join(", ")),
        Some(_) | None => String::new(),
    }
}
