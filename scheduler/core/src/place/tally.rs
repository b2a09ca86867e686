//! Summarizes why nodes were filtered out, for example
//! `0/3 nodes: 1 cordoned, 2 insufficient memory (needs 64Mi, 32Mi free) at best, on node-2`.

use std::collections::BTreeMap;
use std::fmt;

use dray_model::ids::NodeName;

use crate::refusal::PlacementBlocker;

/// The reasons why nodes can't take a task, counted by kind. For an insufficient resource, keeps
/// the figures of the node that has the most of it free.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FilterSummary {
    nodes: usize,
    fits: usize,
    kinds: BTreeMap<(u8, String), (usize, PlacementBlocker, NodeName)>,
}

impl FilterSummary {
    /// Counts a feasible node.
    pub fn count_fit(&mut self) {
        self.nodes += 1;
        self.fits += 1;
    }

    /// Counts a node that was filtered out.
    pub fn count(&mut self, node: &NodeName, blocker: PlacementBlocker) {
        self.nodes += 1;
        let entry = self
            .kinds
            .entry(summary_item(&blocker))
            .or_insert_with(|| (0, blocker.clone(), node.clone()));
        entry.0 += 1;

        if blocker.free() > entry.1.free() {
            entry.1 = blocker;
            entry.2 = node.clone();
        }
    }
}

/// Returns the item of a `0/3 nodes: ...` summary that a filtered node counts towards: a number
/// that only orders the items, and the item's text.
///
/// An insufficient resource is shown with the best node's amounts instead. Its text is never shown,
/// so it is empty unless it has to tell counted resources apart.
fn summary_item(blocker: &PlacementBlocker) -> (u8, String) {
    match blocker {
        PlacementBlocker::Lost => (0, "lost".into()),
        PlacementBlocker::VolumeLost { volume, node } => {
            (1, format!("lost with volume {volume} ({node})"))
        }
        PlacementBlocker::Cordoned => (2, "cordoned".into()),
        PlacementBlocker::Draining => (3, "draining".into()),
        PlacementBlocker::HostPath { path } => {
            (4, format!("without host path {path} (see `host_paths` in the node agent's config)"))
        }
        PlacementBlocker::Label { label } => (5, format!("without label {label}")),
        PlacementBlocker::NoCriu => (6, "without CRIU".into()),
        PlacementBlocker::OlderCriu { .. } => (7, "with an older CRIU".into()),
        PlacementBlocker::OtherRelease { has, needs } => {
            (7, format!("with Dray {has} instead of the source's {needs} (upgrade the older)"))
        }
        PlacementBlocker::CpuFeatures { lacks } => (8, format!("without CPU features {lacks}")),
        PlacementBlocker::NoDirtyTracking => {
            (9, "without a dirty page tracking method in common with the source".into())
        }
        PlacementBlocker::Leftover { .. } => (10, "still cleaning up an earlier migration".into()),
        PlacementBlocker::NotMounted { path } => {
            (4, format!("with shared path {path} not mounted"))
        }
        PlacementBlocker::NotShared { path } | PlacementBlocker::OtherShare { path, .. } => {
            (11, format!("not sharing host path {path} with the source"))
        }
        PlacementBlocker::Cpu { .. } => (12, String::new()),
        PlacementBlocker::Memory { .. } => (13, String::new()),
        PlacementBlocker::Pids { .. } => (14, String::new()),
        PlacementBlocker::VolumeOnOtherNode { volume, node } => {
            (15, format!("without volume {volume}, which is on {node}"))
        }
        PlacementBlocker::HostPathOnOtherNode { path, node } => {
            (15, format!("without the task's files in host path {path}, which are on {node}"))
        }
        PlacementBlocker::BoundToOtherNode { node } => {
            (16, format!("other than the daemon task's node ({node})"))
        }
        PlacementBlocker::Disk { .. } => (17, String::new()),
        PlacementBlocker::NoFirewall => {
            (18, "without a firewall, which `allowFrom` and `egress` require".into())
        }
        PlacementBlocker::DiskPressure => (19, "under disk pressure".into()),
        PlacementBlocker::Maintenance => {
            (3, "under maintenance (see `clusterctl cluster maintenance`)".into())
        }
        PlacementBlocker::Fault { probe } => (19, format!("failing the probe `{probe}`")),
        PlacementBlocker::Silent => (20, "silent".into()),
        PlacementBlocker::Selector { selector } => (21, format!("not matching `{selector}`")),
        PlacementBlocker::Taint { taint } => (22, format!("with untolerated taint {taint}")),
        PlacementBlocker::Affinity { workload } => (23, format!("without a task of {workload}")),
        PlacementBlocker::AntiAffinity { workload } => (24, format!("with a task of {workload}")),
        PlacementBlocker::Skew { key } => {
            (25, format!("in a {key} that would violate topology spread"))
        }
        PlacementBlocker::Counted { resource, .. } => (26, resource.clone()),
        PlacementBlocker::MemoryInUse { .. } => (27, String::new()),
        PlacementBlocker::NoFloatingIp { why } => (28, format!("without a floating IP ({why})")),
        PlacementBlocker::DeviceNumbers { .. } => (30, "where its device numbers are taken".into()),
        PlacementBlocker::NotOnNetwork { network } => {
            (29, format!("not on the floating IP's network {network}"))
        }
    }
}

impl fmt::Display for FilterSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.nodes == 0 {
            return write!(f, "no nodes available");
        }

        let items =
            self.kinds.iter().map(|((_, text), (count, blocker, node))| match blocker.free() {
                Some(_) if *count == 1 => format!("1 {blocker} on {node}"),
                Some(_) => format!("{count} {blocker} at best, on {node}"),
                None => format!("{count} {text}"),
            });
        write!(f, "{}/{} nodes: {}", self.fits, self.nodes, items.collect::<Vec<_>>().join(", "))
    }
}

#[cfg(test)]
mod tests {
    use dray_model::resources::MemoryBytes;

    use super::*;

    #[test]
    fn counts_blockers_and_shows_best_amount() {
        let memory = |free: u64| PlacementBlocker::Memory {
            needs: MemoryBytes(64 << 20),
            free: MemoryBytes(free << 20),
        };
        let mut tally = FilterSummary::default();
        assert_eq!(tally.to_string(), "no nodes available");

        for (node, blocker) in
            [("a", memory(16)), ("b", PlacementBlocker::Cordoned), ("c", memory(32))]
        {
            tally.count(&node.parse().unwrap(), blocker);
        }

        assert_eq!(
            tally.to_string(),
            "0/3 nodes: 1 cordoned, 2 insufficient memory (needs 64Mi, 32Mi free) at best, on c"
        );
    }
}
