//! Collects errors and warnings so that they can all be reported at once.

use crate::node::{Node, Remark, Result};

/// The errors and warnings collected so far.
#[derive(Default)]
pub(crate) struct Report {
    problems: Vec<Remark>,
    notes: Vec<Remark>,
}

impl Report {
    /// Returns the value of `result`, or records its error and returns `None`.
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

    /// Returns the errors and the warnings, sorted by location. Duplicates from a line that several services
    /// share are removed.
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
