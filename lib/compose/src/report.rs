//! Collects errors and warnings so that they can all be reported at once.

use crate::node::{Diagnostic, Node, Result};

/// The errors and warnings collected so far while reading and converting Compose files.
#[derive(Default)]
pub(crate) struct Diagnostics {
    errors: Vec<Diagnostic>,
    warnings: Vec<Diagnostic>,
}

impl Diagnostics {
    /// Returns the value of `result`, or records its error and returns `None`.
    pub(crate) fn keep<T>(&mut self, result: Result<T>) -> Option<T> {
        result.map_err(|problem| self.errors.push(problem)).ok()
    }

    pub(crate) fn error(&mut self, node: &Node, text: impl Into<String>) {
        self.errors.push(node.diagnostic(text));
    }

    pub(crate) fn warn(&mut self, node: &Node, text: impl Into<String>) {
        self.warnings.push(node.diagnostic(text));
    }

    pub(crate) fn is_ok(&self) -> bool {
        self.errors.is_empty()
    }

    /// Returns the errors and the warnings, sorted by location in the Compose files. Duplicates,
    /// which arise when several services share one line, are removed.
    pub(crate) fn finish(mut self) -> (Vec<Diagnostic>, Vec<Diagnostic>) {
        let key = |Diagnostic { location, text }: &Diagnostic| {
            (location.file.name.clone(), location.line, location.column, text.clone())
        };
        for diagnostics in [&mut self.errors, &mut self.warnings] {
            diagnostics.sort_by_cached_key(key);
            diagnostics.dedup_by_key(|diagnostic| key(diagnostic));
        }
        (self.errors, self.warnings)
    }
}
