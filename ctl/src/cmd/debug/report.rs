//! One-line summary of a support bundle's contents.

use std::fmt;

use crate::output::text::count;

/// Counts of each kind of content in a support bundle.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Parts {
    /// Total number of objects of all kinds.
    pub(super) objects: usize,
    pub(super) described: usize,
    pub(super) logs: usize,
    pub(super) daemons: usize,
    /// Number of parts that couldn't be collected.
    pub(super) missing: usize,
}

impl fmt::Display for Parts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Parts { objects, described, logs, daemons, missing } = *self;
        write!(f, "{}, {}", count(objects, "object"), count(described, "description"))?;
        write!(f, ", {}, {daemons} daemon log(s)", count(logs, "task log"))?;
        if missing > 0 {
            write!(f, "; {missing} missing (see errors.txt)")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_line() {
        let parts = Parts { objects: 12, described: 1, logs: 3, daemons: 6, missing: 0 };
        assert_eq!(parts.to_string(), "12 objects, 1 description, 3 task logs, 6 daemon log(s)");
        let some = Parts { missing: 2, ..Parts::default() }.to_string();
        assert!(some.ends_with("0 daemon log(s); 2 missing (see errors.txt)"), "{some}");
    }
}
