//! One-line summary of a support bundle's contents.

use std::fmt;

use crate::output::text::count;

/// Counts of each kind of content in a support bundle.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct BundleSummary {
    /// Total number of cluster objects (workloads, tasks, nodes, ...) in the support bundle.
    pub(super) objects: usize,
    pub(super) descriptions: usize,
    pub(super) task_logs: usize,
    pub(super) daemon_logs: usize,
    /// Number of parts of the support bundle that couldn't be collected.
    pub(super) missing: usize,
}

impl fmt::Display for BundleSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let BundleSummary { objects, descriptions, task_logs, daemon_logs, missing } = *self;
        write!(f, "{}, {}", count(objects, "object"), count(descriptions, "description"))?;
        write!(f, ", {}, {daemon_logs} daemon log(s)", count(task_logs, "task log"))?;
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
    fn formats_summary() {
        let parts = BundleSummary {
            objects: 12,
            descriptions: 1,
            task_logs: 3,
            daemon_logs: 6,
            missing: 0,
        };
        assert_eq!(parts.to_string(), "12 objects, 1 description, 3 task logs, 6 daemon log(s)");
        let some = BundleSummary { missing: 2, ..BundleSummary::default() }.to_string();
        assert!(some.ends_with("0 daemon log(s); 2 missing (see errors.txt)"), "{some}");
    }
}
