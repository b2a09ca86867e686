//! Collects errors and warnings so that they can all be reported at once.

use crate::node::{Diagnostic, Node, Result};

/// Maximum number of errors, and of warnings. Further ones are dropped. Far more than a person
/// reads.
const DIAGNOSTICS_MAX: usize = 1000;
/// Maximum length of a diagnostic, which may quote a value. Enough for the longest advice and a
/// short quote.
const TEXT_CHARS_MAX: usize = 600;

/// The errors and warnings collected so far while reading and converting Compose files.
#[derive(Default)]
pub(crate) struct Diagnostics {
    errors: Vec<Diagnostic>,
    warnings: Vec<Diagnostic>,
}

impl Diagnostics {
    /// Returns the value of `result`, or records its error and returns `None`.
    pub(crate) fn ok_or_record<T>(&mut self, result: Result<T>) -> Option<T> {
        result.map_err(|problem| add(&mut self.errors, problem)).ok()
    }

    pub(crate) fn error(&mut self, node: &Node, text: impl Into<String>) {
        add(&mut self.errors, node.diagnostic(text));
    }

    pub(crate) fn warn(&mut self, node: &Node, text: impl Into<String>) {
        add(&mut self.warnings, node.diagnostic(text));
    }

    pub(crate) fn is_ok(&self) -> bool {
        self.errors.is_empty()
    }

    /// Whether further errors would be dropped.
    pub(crate) fn is_full(&self) -> bool {
        self.errors.len() == DIAGNOSTICS_MAX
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

fn add(diagnostics: &mut Vec<Diagnostic>, Diagnostic { location, text }: Diagnostic) {
    if diagnostics.len() < DIAGNOSTICS_MAX {
        diagnostics
            .push(Diagnostic { location, text: text.chars().take(TEXT_CHARS_MAX).collect() });
    }
}
